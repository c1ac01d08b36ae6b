//! Measures and deletes a job's directory tree.

use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{Channel, Class, Operation};
use crate::sys::dir_tree::{self, Usage};

#[derive(Serialize, Deserialize)]
pub struct Measure(pub PathBuf);

impl Operation for Measure {
    const NAME: &'static str = "measure";
    const CLASS: Class = Class::Cleanup;
    type Handles = OwnedFd;
    type Output = Usage;

    fn open(&self) -> io::Result<Self::Handles> {
        dir_tree::open_dir(&self.0)
    }

    fn run(self, dir: Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        Ok(dir_tree::usage_below(&dir))
    }
}

/// Deletes one entry of a directory, or all of them.
#[derive(Serialize, Deserialize)]
pub struct Delete {
    pub dir: PathBuf,
    pub entry: Option<PathBuf>,
}

impl Operation for Delete {
    const NAME: &'static str = "delete";
    const CLASS: Class = Class::Cleanup;
    type Handles = OwnedFd;
    type Output = ();

    fn open(&self) -> io::Result<Self::Handles> {
        dir_tree::open_dir(&self.dir)
    }

    fn run(self, dir: Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        match self.entry {
            Some(name) => dir_tree::remove_at(&dir, &name),
            None => dir_tree::clear(&dir),
        }
    }
}
