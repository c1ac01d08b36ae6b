//! Reserves disk space in the file `reserve`. It is released when the disk fills, so that the log can finish its
//! pending writes. Meanwhile [`super::Log::disk_full`] makes the replica hand over leadership and reject new writes.
//! The disk counts as full until the reserve can be allocated again.

use std::io;
use std::sync::Arc;

use rustix::fs::{FallocateFlags, fallocate};

use super::disk_space::{is_ample, is_full, write_zeros};
use crate::data_dir::handle::OpenDir;

pub(super) const FILE: &str = "reserve";

/// Releases the space that an earlier run left in reserve; false if there was none.
pub(super) fn release(dir: &OpenDir) -> bool {
    dir.remove(FILE).is_ok()
}

pub(super) struct Reserve {
    dir: Arc<OpenDir>,
    bytes: u64,
    held: bool,
}

impl Reserve {
    pub(super) fn new(dir: Arc<OpenDir>, bytes: u64) -> Reserve {
        Reserve { dir, bytes, held: false }
    }

    pub(super) fn held(&self) -> bool {
        self.held
    }

    /// Allocates the reserve. Fails if there is not enough space.
    pub(super) fn take(&mut self) -> io::Result<()> {
        let taken = self.fill();
        self.held = taken.is_ok();
        if !self.held {
            release(&self.dir);
        }
        taken
    }

    /// Takes the space again. Twice as much must be free; otherwise a disk at its limit would switch between full and
    /// not full, and leadership would move each time.
    pub(super) fn take_again(&mut self) -> io::Result<()> {
        if !is_ample(&self.dir, self.bytes)? {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.take()
    }

    fn fill(&self) -> io::Result<()> {
        let file = self.dir.open_or_create(FILE)?;
        match fallocate(&file, FallocateFlags::empty(), 0, self.bytes) {
            Ok(()) => Ok(()),
            Err(error) if is_full(&error.into()) => Err(error.into()),
            // The file system lacks `fallocate`, so allocate by writing zeros.
            Err(_) => write_zeros(&file, 0..self.bytes),
        }
    }

    /// Releases the space; false if it was released before.
    pub(super) fn give_up(&mut self) -> bool {
        std::mem::take(&mut self.held) && release(&self.dir)
    }
}
