//! Notices a checkpoint that looks unfinished: it is empty, or it changes while it is being recorded.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The job waits for the scan, which may be on a network file system. A larger tree is not checked.
const MAX_ENTRIES: usize = 10_000;

#[derive(PartialEq)]
struct Version {
    bytes: u64,
    modified: (i64, i64),
    is_link: bool,
}

/// The files and links at or below a path, at one time.
pub(super) struct Listing {
    root: PathBuf,
    files: BTreeMap<PathBuf, Version>,
}

impl Listing {
    /// `None` if the path is no readable file or directory, or has too many entries.
    pub fn of(root: &Path) -> Option<Self> {
        let (mut files, mut pending, mut entries) = (BTreeMap::new(), vec![root.to_owned()], 0);
        while let Some(path) = pending.pop() {
            let meta = match fs::symlink_metadata(&path) {
                Ok(meta) => meta,
                // It was deleted during the scan.
                Err(_) if path != root => continue,
                Err(_) => return None,
            };
            if !meta.is_dir() {
                let modified = (meta.mtime(), meta.mtime_nsec());
                files.insert(path, Version { bytes: meta.len(), modified, is_link: meta.is_symlink() });
                continue;
            }
            for entry in fs::read_dir(&path).ok()?.flatten() {
                entries += 1;
                if entries > MAX_ENTRIES {
                    return None;
                }
                pending.push(entry.path());
            }
        }
        Some(Self { root: root.to_owned(), files })
    }

    pub fn is_empty(&self) -> bool {
        self.files.values().all(|file| file.bytes == 0 && !file.is_link)
    }

    /// Scans the path again, and names a file that has changed. It may be only a log beside the checkpoint.
    pub fn warning(&self) -> Option<String> {
        let now = Self::of(&self.root)?;
        let mut paths = self.files.keys().chain(now.files.keys());
        let changed = paths.find(|path| self.files.get(*path) != now.files.get(*path))?;
        Some(format!(
            "{changed:?} changed while the checkpoint was being recorded; record it once the save is complete"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_or_changing_checkpoint_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let (list, file) = (|| Listing::of(dir.path()).unwrap(), dir.path().join("step/state"));
        fs::create_dir(dir.path().join("step")).unwrap();
        assert!(list().is_empty());
        fs::write(&file, "").unwrap();
        assert!(list().is_empty());
        fs::write(&file, "part").unwrap();
        let before = list();
        assert_eq!((before.is_empty(), before.warning()), (false, None));
        fs::write(&file, "complete").unwrap();
        assert!(before.warning().is_some());
        assert!(Listing::of(Path::new("s3://runs/7")).is_none());
    }
}
