//! Verifies and copies the trees of persistent directories, which have a catalog and share their files.

use std::path::PathBuf;

use proto::v1;
use tokio::task::block_in_place;

use super::{Summary, Temporary, TreeError, Trees};
use crate::agent::workers::Owner;
use crate::worker::transfer::{Assemble, Assembly, CatalogChecksum, FindMissing, Layout, Purpose, Wanted};

impl Trees {
    pub(super) fn dirs(&self, names: &[String]) -> Vec<PathBuf> {
        names.iter().map(|name| self.dir(name)).collect()
    }

    /// With `reads_files`, also compares each file with the catalog.
    pub async fn catalog_digest(&self, name: &str, reads_files: bool) -> Result<Summary, TreeError> {
        let root = self.dir(name);
        let owner = block_in_place(|| Owner::of_dir(&root))?;
        Ok(self.attempts().workers().run(&owner, CatalogChecksum { root, reads_files }).await?)
    }

    /// Like [`Self::pull`], but transfers only what the trees named in `bases` lack.
    pub async fn pull_persisted(
        &self,
        owner: &Owner,
        source: &v1::TreeSource,
        expected: &Summary,
        bases: &[String],
        layout: &Layout,
    ) -> Result<Temporary, TreeError> {
        match self.assemble(owner, source, expected, bases, layout).await {
            // One of this node's trees may be the damaged one, or may have been deleted meanwhile.
            Err(TreeError::Corrupt) if !bases.is_empty() => self.assemble(owner, source, expected, &[], layout).await,
            result => result,
        }
    }

    async fn assemble(
        &self,
        owner: &Owner,
        source: &v1::TreeSource,
        expected: &Summary,
        bases: &[String],
        layout: &Layout,
    ) -> Result<Temporary, TreeError> {
        let purpose = if matches!(layout, Layout::Stored) { Purpose::Store } else { Purpose::Restore };
        let (catalog, ..) = self.receive(owner, source, Some(Wanted::default()), None, purpose).await?;
        let tree = block_in_place(|| self.temporary(owner)).map_err(TreeError::local)?;
        let assembly = Assembly {
            catalog: catalog.dir.clone(),
            digest: expected.digest,
            bases: self.dirs(bases),
            target: tree.dir.clone(),
            layout: layout.clone(),
        };
        let workers = self.attempts().workers();
        let wanted = workers.run(owner, FindMissing(assembly.clone())).await.map_err(TreeError::local)?;
        let files = match wanted.files.is_empty() {
            true => None,
            false => Some(self.receive(owner, source, Some(wanted), None, purpose).await?.0),
        };
        let received = files.as_ref().unwrap_or(&catalog).dir.clone();
        workers.run(owner, Assemble { assembly, received }).await.map_err(TreeError::local)?;
        Ok(tree)
    }
}
