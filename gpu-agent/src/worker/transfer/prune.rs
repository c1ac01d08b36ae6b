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

/// Deletes what was saved or restored, unless the job has changed it since. The saves before the attempt's last one, such as
/// its best epoch, stay as results.
#[derive(Serialize, Deserialize)]
pub struct Prune {
    pub work: Source,
    /// See [`super::SaveVersion::saved`].
    pub saved: PathBuf,
}

impl Operation for Prune {
    const NAME: &'static str = "prune";
    const CLASS: Class = Class::Cleanup;
    /// The attempt's manifest, and the list of saved files.
    type Handles = (Option<File>, File);
    type Output = ();

    fn open(&self) -> io::Result<Self::Handles> {
        Ok((self.work.open()?.1, Manifest::open(&self.saved)?))
    }

    fn run(self, (manifest, saved): Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        Manifest::read(saved).prune(&self.work.root)?;
        manifest.map(Manifest::read).unwrap_or_default().prune_restored(&self.work.root)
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
    /// New links and directories count too.
    pub includes_all_kinds: bool,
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
        let initial_paths = work.manifest().map(Manifest::paths_and_parents).unwrap_or_default();
        for (path, depth, entry) in work.walk(Path::new("")) {
            let is_unsaved = match entry {
                Ok(Entry::File(meta)) => {
                    let is_restored = work.manifest().is_some_and(|manifest| manifest.is_restored(&path, &meta));
                    !is_restored && !saved.is_unchanged(&path, &meta) && !saved.is_earlier(&path, &meta)
                }
                Ok(Entry::Link(_) | Entry::Directory { .. }) => {
                    self.includes_all_kinds && depth > 0 && !initial_paths.contains(path.as_path())
                }
                _ => false,
            };
            let is_persistent = self.persistent.as_ref().is_some_and(|directory| path.starts_with(directory));
            if is_unsaved && !is_persistent && !path.ancestors().any(is_reserved) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
