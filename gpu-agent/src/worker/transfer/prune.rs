//! Tells an ended attempt's checkpoint files from its other results: to delete the first once they are superseded, and to
//! warn that the next attempt lacks the second.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::selection::is_reserved;
use super::source::{Handles, Source};
use crate::worker::manifest::Manifest;
use crate::worker::work_dir::{Entry, WorkDir};
use crate::worker::{Channel, Class, Operation};

/// Deletes what was saved or restored, unless the job has changed it since. Returns whether earlier saves are left.
#[derive(Serialize, Deserialize)]
pub struct Prune {
    pub work: Source,
    /// See [`super::SaveVersion::saved`].
    pub saved: PathBuf,
    /// Also deletes the saves before the attempt's last one.
    pub includes_earlier: bool,
}

impl Operation for Prune {
    const NAME: &'static str = "prune";
    const CLASS: Class = Class::Cleanup;
    /// The attempt's manifest, and the list of saved files.
    type Handles = (Option<File>, File);
    type Output = bool;

    fn open(&self) -> io::Result<Self::Handles> {
        Ok((self.work.open()?.1, Manifest::open(&self.saved)?))
    }

    fn run(self, (manifest, saved): Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        let saved = Manifest::read(saved);
        saved.prune(&self.work.root)?;
        manifest.map(Manifest::read).unwrap_or_default().prune_restored(&self.work.root)?;
        if self.includes_earlier {
            saved.prune_earlier(&self.work.root)?;
        }
        Ok(saved.has_earlier() && !self.includes_earlier)
    }
}

/// Returns whether the attempt wrote a file that none of its checkpoints has.
#[derive(Serialize, Deserialize)]
pub struct FindUnsaved {
    pub work: Source,
    /// As in [`Prune`]. It need not exist.
    pub saved: PathBuf,
    /// What lies here is saved by other means.
    pub persistent: Option<PathBuf>,
}

impl Operation for FindUnsaved {
    const NAME: &'static str = "find-unsaved";
    const CLASS: Class = Class::Query;
    type Handles = (Handles, Option<File>);
    type Output = bool;

    fn open(&self) -> io::Result<Self::Handles> {
        Ok((self.work.open()?, Manifest::open(&self.saved).ok()))
    }

    fn run(self, ((root, manifest), saved): Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        let (work, saved) = (WorkDir::results(root, manifest), saved.map(Manifest::read).unwrap_or_default());
        for (path, _, entry) in work.walk(Path::new("")) {
            let Ok(Entry::File(meta)) = entry else { continue };
            let is_restored = work.manifest().is_some_and(|manifest| manifest.is_restored(&path, &meta));
            let is_saved = saved.is_unchanged(&path, &meta) || saved.is_earlier(&path, &meta);
            let is_persistent = self.persistent.as_ref().is_some_and(|directory| path.starts_with(directory));
            if !is_restored && !is_saved && !is_persistent && !path.ancestors().any(is_reserved) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
