//! Reduces a directory to its results, and syncs them.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{OFlags, renameat, syncfs};
use serde::{Deserialize, Serialize};

use super::disposable::{DELETING, Disposable};
use super::manifest::Manifest;
use super::work_dir::{Entry, READ, WorkDir};
use super::{Channel, Class, Operation};
use crate::sys::dir_tree;

/// For more entries, syncing the whole file system is faster.
const MAX_SINGLE_SYNCS: usize = 1_000;

#[derive(Serialize, Deserialize)]
pub struct Seal {
    pub dir: PathBuf,
    /// Nothing is deleted unless this exists.
    pub manifest: Option<PathBuf>,
    /// The absolute paths by which the job knew `dir`.
    pub aliases: Vec<PathBuf>,
    /// The node has rebooted since the attempt began, so a missing file need not have been deleted by the job.
    pub may_be_incomplete: bool,
}

impl Operation for Seal {
    const NAME: &'static str = "seal";
    const CLASS: Class = Class::Sync;
    /// The directory, its parent, and the manifest.
    type Handles = (OwnedFd, File, Option<File>);
    /// Whether to keep the manifest, because `--input` needs it to recognize restored and deleted files.
    type Output = bool;

    fn open(&self) -> io::Result<Self::Handles> {
        let manifest = self.manifest.as_ref().and_then(|path| Manifest::open_to_append(path).ok());
        let dir = dir_tree::open_dir(&self.dir)?;
        Ok((dir, File::open(self.dir.parent().unwrap_or(&self.dir))?, manifest))
    }

    fn run(self, (dir, parent, manifest): Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        let mut keeps_manifest = false;
        if let Some(manifest) = manifest {
            let work = WorkDir::results(dir.try_clone()?, Some(manifest.try_clone()?)).with_aliases(self.aliases);
            let staged = work.manifest().ok_or(io::ErrorKind::NotFound)?;
            // A child that reads these results must not get back what the job deleted, and pruning hides what that was.
            let is_unknown = self.may_be_incomplete && !staged.has_recorded_missing();
            let missing = if is_unknown { Vec::new() } else { staged.missing_paths(&work) };
            // Files that stay only cost space.
            if staged.record_missing(&missing, &manifest).is_ok() {
                delete_disposable(&WorkDir::results(dir.try_clone()?, None));
                let _ = prune(&work, &self.dir);
            }
            keeps_manifest = staged.has_restored() || !missing.is_empty();
            if keeps_manifest {
                manifest.sync_all()?;
            }
        }
        if !sync_each(&WorkDir::everything(dir))? {
            syncfs(&parent)?;
        }
        parent.sync_all().map(|()| keeps_manifest)
    }
}

/// Removes the staged files. The job's symbolic links to them become hard links first, or they would dangle.
fn prune(work: &WorkDir, dir: &Path) -> io::Result<()> {
    let (Some(manifest), root) = (work.manifest(), dir.canonicalize()?) else { return Ok(()) };
    for (path, _, entry) in work.walk(Path::new("")) {
        if let Ok(Entry::Link(_)) = entry
            && let Ok(file) = work.resolve(&path)
            && let Ok(Some(meta)) = work.follow(&file)
            && manifest.is_unchanged(&file, &meta)
            && !manifest.is_mount_point(&file)
        {
            let temporary = root.join(DELETING);
            fs::hard_link(root.join(file), &temporary)?;
            fs::rename(&temporary, root.join(&path)).inspect_err(|_| _ = fs::remove_file(&temporary))?;
        }
    }
    manifest.prune(dir)
}

fn delete_disposable(work: &WorkDir) {
    for (path, _, entry) in work.walk(Path::new("")) {
        if matches!(entry, Ok(Entry::Disposable(Disposable::Delete)))
            && let Some((parent, name)) = path.parent().zip(path.file_name())
            && let Ok(parent) = work.file(parent, OFlags::PATH)
            && renameat(&parent, name, &parent, DELETING).is_ok()
        {
            let _ = dir_tree::remove_at(&parent.into(), Path::new(DELETING));
        }
    }
}

/// False if there are too many entries, or one cannot be opened.
fn sync_each(work: &WorkDir) -> io::Result<bool> {
    let entries: Vec<_> = work.walk(Path::new("")).take(MAX_SINGLE_SYNCS + 1).collect();
    if entries.len() > MAX_SINGLE_SYNCS {
        return Ok(false);
    }
    for (path, _, entry) in entries {
        if !matches!(entry, Ok(Entry::Link(_) | Entry::Special)) {
            let Ok(file) = entry.and_then(|_| work.file(&path, READ)) else { return Ok(false) };
            file.sync_all()?;
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtual_environments_and_caches_are_left_out_of_a_jobs_results() {
        let root = tempfile::tempdir().unwrap();
        let deleted = [".venv/pyvenv.cfg", "a/env/conda-meta/x", "a/__pycache__/x.pyc", ".ruff_cache/CACHEDIR.TAG"];
        let skipped = [".cache/model", "target/CACHEDIR.TAG"];
        let results = ["a/model", "a/pyvenv.cfg", "pyvenv.cfg", "venv/notes"];
        for path in deleted.iter().chain(&skipped).chain(&results).map(|path| root.path().join(path)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        let work = WorkDir::results(File::open(root.path()).unwrap(), None);
        let list = |start: &str| -> Vec<_> {
            let files = work.walk(Path::new(start)).filter(|(.., entry)| matches!(entry, Ok(Entry::File(_))));
            files.map(|(path, ..)| path.display().to_string()).collect()
        };
        assert_eq!(list(""), results);
        delete_disposable(&work);
        assert_eq!(deleted.map(|path| root.path().join(path).exists()), [false; 4]);
        assert_eq!([list(".cache"), list("target")].concat(), skipped);
        assert_eq!(list(""), results);
    }
}
