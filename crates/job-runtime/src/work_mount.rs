//! The path at which a job sees its own directory. It is the same on every node and in the resubmissions that continue the
//! job, because frameworks store absolute paths in their checkpoints. No other job has it, because caches go by path.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::variables::ATTEMPT_DIR;

/// Holds `RUN/work` for each run on the node.
pub const RUNS: &str = "/var/lib/ares/work";

/// The mount point for jobs from before runs had names. It is empty outside an attempt's mount namespace.
pub const OLD_PATH: &str = "/run/ares/work";

const WORK: &str = "work";

pub fn run_path(run: impl AsRef<Path>) -> PathBuf {
    Path::new(RUNS).join(run).join(WORK)
}

/// The part of `path` below a work directory that has these names.
pub fn relative<'a, 'b>(path: &'a Path, names: impl IntoIterator<Item = &'b PathBuf>) -> Option<&'a Path> {
    let below = names.into_iter().find_map(|name| path.strip_prefix(name).ok());
    below.or_else(|| path.strip_prefix(OLD_PATH).ok())
}

/// The part of `path` below the directory of any run.
pub fn below_any_run(path: &Path) -> Option<&Path> {
    let run = path.strip_prefix(RUNS).ok()?.iter().next()?;
    path.strip_prefix(run_path(run)).ok()
}

/// A path in a job's own directory.
#[derive(Debug, PartialEq, Eq)]
pub struct OwnPath {
    /// As from [`own_dir`].
    pub root: PathBuf,
    /// Leads through no link. Empty for the directory itself.
    pub relative: PathBuf,
}

/// In a job: its own directory, by the name that the agent gave the job.
pub fn own_dir() -> Option<PathBuf> {
    Some(seen_path(&real_own_dir()?))
}

/// In a job: the node's path of its own directory, to which `$ARES_ATTEMPT_DIR/work` leads.
pub fn real_own_dir() -> Option<PathBuf> {
    Path::new(&std::env::var_os(ATTEMPT_DIR)?).join(WORK).canonicalize().ok()
}

/// In a job: where `path` lies in its own directory, once links are resolved. The path need not exist.
pub fn in_own_dir(path: &Path) -> Option<OwnPath> {
    locate(&std::path::absolute(path).ok()?, &real_own_dir()?)
}

fn seen_path(real: &Path) -> PathBuf {
    let id = |path: &Path| path.metadata().ok().map(|meta| (meta.dev(), meta.ino()));
    let of_run = real.parent().and_then(Path::file_name).map(run_path);
    let mut names = of_run.into_iter().chain([PathBuf::from(OLD_PATH)]);
    names.find(|name| id(name).is_some_and(|found| Some(found) == id(real))).unwrap_or_else(|| real.to_owned())
}

fn locate(path: &Path, real: &Path) -> Option<OwnPath> {
    let (existing, resolved) = path.ancestors().find_map(|part| Some((part, part.canonicalize().ok()?)))?;
    let root = seen_path(real);
    let below = resolved.strip_prefix(root.canonicalize().ok()?).or_else(|_| resolved.strip_prefix(real)).ok()?;
    let missing = path.strip_prefix(existing).ok()?;
    if missing.iter().any(|name| name == "..") {
        return None;
    }
    Some(OwnPath { root, relative: below.iter().chain(missing).collect() })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_path_is_in_the_jobs_directory_only_if_its_links_end_there() {
        let top = tempfile::tempdir().unwrap();
        let top = top.path().canonicalize().unwrap();
        let work = top.join("no-such-run/work");
        std::fs::create_dir_all(work.join("out")).unwrap();
        symlink(&work, top.join("link")).unwrap();
        symlink(&top, work.join("outside")).unwrap();
        for (path, expected) in [
            ("link", Some("")),
            ("link/out/new/file", Some("out/new/file")),
            ("no-such-run/work/out/..", Some("")),
            ("link/outside/file", None),
            ("link/new/../../file", None),
            ("no-such-run/work2", None),
        ] {
            let expected = expected.map(|relative| OwnPath { root: work.clone(), relative: relative.into() });
            assert_eq!(locate(&top.join(path), &work), expected, "{path}");
        }
    }
}
