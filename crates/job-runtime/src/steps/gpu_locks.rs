//! Exclusive GPU locks among the steps of an attempt. Each is a file lock in the attempt's directory, so the kernel
//! releases it however the step's supervisor exits.

use std::fs::OpenOptions;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::file_lock::FileLock;

/// Serialises selection, so that two steps never each hold part of what both need.
const SELECTION_LOCK: &str = "gpus";

#[derive(Debug, Default)]
pub struct ResourceLock {
    /// The GPUs, named as in the rank's device list.
    pub gpus: Vec<String>,
    locks: Vec<FileLock>,
}

impl ResourceLock {
    /// The locked files. Another process that gets them keeps the lock if this one is killed.
    pub fn files(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.locks.iter().map(|FileLock(file)| file.as_fd())
    }
}

/// Locks `count` of the rank's `gpus`. Returns `None` if too few are free.
pub fn try_lock(attempt: &Path, gpus: &[&str], count: usize) -> io::Result<Option<ResourceLock>> {
    if count == 0 {
        return Ok(Some(ResourceLock::default()));
    }
    let _choice = lock(attempt, SELECTION_LOCK, FlockOperation::LockExclusive)?;
    let (mut names, mut locks) = (Vec::new(), Vec::new());
    for gpu in gpus {
        if names.len() == count {
            break;
        }
        // Older drivers name a slice by a path.
        let name = format!("{SELECTION_LOCK}.{}", gpu.replace('/', "_"));
        if let Some(lock) = lock(attempt, &name, FlockOperation::NonBlockingLockExclusive)? {
            names.push((*gpu).to_owned());
            locks.push(lock);
        }
    }
    Ok((names.len() == count).then_some(ResourceLock { gpus: names, locks }))
}

/// Returns `None` if another process holds the lock.
fn lock(attempt: &Path, name: &str, how: FlockOperation) -> io::Result<Option<FileLock>> {
    let file =
        OpenOptions::new().create(true).truncate(false).read(true).write(true).mode(0o600).open(attempt.join(name))?;
    match flock(&file, how) {
        Ok(()) => Ok(Some(FileLock(file))),
        Err(Errno::AGAIN) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_is_locked_by_one_step_at_a_time() {
        let attempt = tempfile::tempdir().unwrap();
        let take = |count| {
            let held = try_lock(attempt.path(), &["GPU-a", "GPU-b", "GPU-c"], count).unwrap();
            held.map(|held| (held.gpus.join(" "), held))
        };
        let (first, _held) = take(2).unwrap();
        assert_eq!(first, "GPU-a GPU-b");
        assert!(take(2).is_none(), "one is left, and stays free");
        let (second, third) = take(1).unwrap();
        assert_eq!(second, "GPU-c");
        assert!(take(1).is_none());
        drop(third);
        assert!(take(1).is_some());
    }
}
