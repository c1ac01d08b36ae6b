//! Numbers the srun steps of an attempt. The counter is a file of the job's user on the job's first node.

use std::fs::{File, read_to_string, write};
use std::io;
use std::path::{Path, PathBuf};

use crate::steps::retry_on_disk_fault;

/// In an attempt's work directory: the counter, and the locks of steps on cores and GPUs.
pub const DIR: &str = ".srun";

pub fn dir(attempt_dir: &Path) -> PathBuf {
    attempt_dir.join("work").join(DIR)
}

/// Holds the lock under which a step takes its resource locks and its number. Without it, two steps could each get
/// some of their resources, and deadlock.
pub struct StepCounter {
    path: PathBuf,
    _lock: File,
}

impl StepCounter {
    pub fn lock(dir: &Path) -> io::Result<Self> {
        let lock = retry_on_disk_fault(|| File::create(dir.join("choice")))?;
        lock.lock()?;
        Ok(Self { path: dir.join("steps"), _lock: lock })
    }

    pub fn take_number(&self) -> io::Result<u32> {
        let number: u32 = read_to_string(&self.path).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
        retry_on_disk_fault(|| write(&self.path, format!("{}\n", number.saturating_add(1))))?;
        Ok(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_numbered_from_zero_across_holders_of_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let numbers = [(); 3].map(|()| StepCounter::lock(dir.path()).unwrap().take_number().unwrap());
        assert_eq!(numbers, [0, 1, 2]);
    }
}
