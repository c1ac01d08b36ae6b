//! The path at which a job with `--persist` sees its work directory, on every node and in every resubmission. Frameworks
//! store absolute paths in their checkpoints, and compare them when they resume.

use std::path::{Path, PathBuf};

use crate::variables::ATTEMPT_DIR;

/// The mount point. It is empty outside an attempt's mount namespace.
pub const PATH: &str = "/run/ares/work";

/// The part of `path` below the work directory `work`, which a job may have named in either way.
pub fn relative<'a>(path: &'a Path, work: &Path) -> Option<&'a Path> {
    path.strip_prefix(work).or_else(|_| path.strip_prefix(PATH)).ok()
}

/// In a job: the name that `path` has outside the job's mount namespace.
pub fn on_node(path: PathBuf) -> PathBuf {
    let translated = || {
        let rest = path.strip_prefix(PATH).ok()?;
        let work = Path::new(&std::env::var_os(ATTEMPT_DIR)?).join("work").canonicalize().ok()?;
        Some(work.iter().chain(rest).collect())
    };
    translated().unwrap_or(path)
}
