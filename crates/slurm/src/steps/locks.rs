//! Tracks the cores and GPUs that a job's steps hold. File locks release them however srun exits.

use std::fs::{File, create_dir_all};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::path::{Path, PathBuf};

use job_runtime::steps::gpu_locks::{ResourceLock, try_lock};
use job_runtime::steps::retry_on_disk_fault;
use job_runtime::steps::step_counter::{self, StepCounter};
use job_runtime::variables::ATTEMPT_DIR;
use tempfile::TempDir;

/// Names the lock directory of a salloc job.
pub const STEPS_DIR: &str = "ARES_STEPS_DIR";

/// The lock directory that a job's steps share.
pub struct LockDir {
    dir: PathBuf,
    /// A private directory, deleted on drop.
    _own: Option<TempDir>,
}

impl LockDir {
    /// The locks of the enclosing job or salloc shell.
    pub fn here() -> io::Result<Self> {
        let named = |name| std::env::var_os(name).map(PathBuf::from);
        let Some(dir) = named(STEPS_DIR).or_else(|| Some(step_counter::dir(&named(ATTEMPT_DIR)?))) else {
            return Self::alone();
        };
        retry_on_disk_fault(|| create_dir_all(&dir))?;
        Ok(Self { dir, _own: None })
    }

    /// Private locks, shared with no other step.
    pub fn alone() -> io::Result<Self> {
        let own = tempfile::tempdir()?;
        Ok(Self { dir: own.path().to_owned(), _own: Some(own) })
    }

    /// Hold this while taking locks.
    pub fn lock(&self) -> io::Result<StepCounter> {
        StepCounter::lock(&self.dir)
    }

    /// Notes that a step writes to this file. Returns false if one has before.
    pub fn note_output(&self, path: &Path) -> bool {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(path);
        let created = File::create_new(self.dir.join(format!("output.{hash:x}")));
        !created.is_err_and(|error| error.kind() == io::ErrorKind::AlreadyExists)
    }

    /// Locks `count` of these cores or GPUs; `None` if too few are free.
    pub fn take(&self, all: &[String], count: u32) -> io::Result<Option<ResourceLock>> {
        retry_on_disk_fault(|| try_lock(&self.dir, &all.iter().map(String::as_str).collect::<Vec<_>>(), count as usize))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_locked_by_one_step_are_unavailable_to_others_until_released() {
        let locks = LockDir::alone().expect("a directory");
        let cores = ["a", "b", "c"].map(str::to_owned);
        let first = locks.take(&cores, 2).expect("its files").expect("all are free");
        assert_eq!(first.gpus, ["a", "b"]);
        assert!(locks.take(&cores, 2).expect("its files").is_none(), "one is left");
        drop(first);
        assert!(locks.take(&cores, 3).expect("its files").is_some());
    }
}
