//! Makes and copies the trees of persistent directories, which have a catalog and share their files.

use std::path::PathBuf;

use proto::v1;
use tokio::task::block_in_place;

use super::{Summary, Temporary, TreeError, Trees};
use crate::agent::workers::Owner;
use crate::worker::transfer::{
    Assemble, Assembly, BackgroundCapture, Capture, CatalogChecksum, FindMissing, Layout, Moment, Purpose, Wanted,
};

/// In the attempt's directory. See [`Capture::baseline`].
const BASELINE_FILE: &str = "recorded-checkpoint";

pub struct CaptureOrder<'a> {
    pub shard: &'a v1::Shard,
    pub name: &'a str,
    pub moment: Moment,
    /// The names of the job's earlier trees.
    pub bases: &'a [String],
    pub max_bytes: u64,
    pub saved: Option<PathBuf>,
}

impl Trees {
    fn dirs(&self, names: &[String]) -> Vec<PathBuf> {
        names.iter().map(|name| self.dir(name)).collect()
    }

    /// Stores an attempt's persistent directory, without syncing it. Returns its size, or `None` if it has nothing to keep.
    pub async fn capture(&self, order: CaptureOrder<'_>) -> Result<Option<u64>, TreeError> {
        let CaptureOrder { shard, name, moment, bases, max_bytes, saved } = order;
        let v1::ShardId { token, index, .. } = shard.id.unwrap_or_default();
        let refusal = |why: &str| TreeError::Refused(why.to_owned());
        let directory = block_in_place(|| self.attempts().path_to_capture(token));
        let directory = directory.ok_or_else(|| refusal("the node does not have the attempt's directory"))?;
        if block_in_place(|| self.attempts().may_have_lost_writes(token)) {
            return Err(refusal("the node lost power or rebooted before the attempt's files were synced"));
        }
        self.await_deletions().await;
        let owner = block_in_place(|| self.attempts().owner(token)).map_err(TreeError::local)?;
        let tree = block_in_place(|| self.temporary(&owner)).map_err(TreeError::local)?;
        let (source, alias) = block_in_place(|| self.recorded(token, &shard.path));
        // With a damaged record, links to the mount point are made relative when they are restored.
        let seen_root = block_in_place(|| self.attempts().work_as_seen(token)).unwrap_or_else(|_| source.root.clone());
        let (is_background, is_first_node) = (matches!(moment, Moment::Quiet { .. }), index == 0);
        // A job that has exited with 0 is not in the middle of a save.
        let is_final =
            matches!(moment, Moment::AfterExit) && block_in_place(|| self.attempts().has_exited_cleanly(token));
        let baseline = (!is_final).then(|| self.attempts().dir(token).join(BASELINE_FILE));
        let (bases, target) = (self.dirs(bases), tree.dir.clone());
        let capture = Capture {
            source,
            alias,
            baseline,
            directory,
            seen_root,
            moment,
            token,
            is_first_node,
            bases,
            target,
            max_bytes,
            saved,
        };
        let workers = self.attempts().workers();
        let bytes = match is_background {
            true => workers.run(&owner, BackgroundCapture(capture)).await?,
            false => workers.run(&owner, capture).await?,
        };
        if bytes.is_some() {
            block_in_place(|| self.publish(&tree, name))?;
        }
        Ok(bytes)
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
