//! Deletes the files of superseded checkpoints from an ended attempt's work directory.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::source::Source;
use crate::worker::manifest::Manifest;
use crate::worker::{Channel, Class, Operation};

/// Deletes what was saved or restored, unless the job has changed it since.
#[derive(Serialize, Deserialize)]
pub struct Prune {
    pub work: Source,
    /// See [`super::Snapshot::saved`].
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
