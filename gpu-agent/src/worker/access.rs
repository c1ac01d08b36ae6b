//! Checks whether an account can reach a directory.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{Channel, Class, Operation};
use crate::preflight::fs_probe::first_inaccessible_dir;

/// See `first_inaccessible_dir`.
#[derive(Serialize, Deserialize)]
pub struct FindInaccessible(pub PathBuf);

impl Operation for FindInaccessible {
    const NAME: &'static str = "access";
    const CLASS: Class = Class::Query;
    type Handles = ();
    type Output = Option<PathBuf>;

    fn open(&self) -> io::Result<Self::Handles> {
        Ok(())
    }

    fn run(self, (): Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        Ok(first_inaccessible_dir(&self.0).map(Path::to_owned))
    }
}
