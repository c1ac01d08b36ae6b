//! Records what was unpacked, to tell uploaded, input and restored files from those that the job created or changed.

use std::collections::{BTreeSet, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, BufWriter, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use proto::v1;
use rustix::fs::OFlags;

use super::work_dir::WorkDir;
use crate::sys::dir_tree;

/// In the attempt's directory.
pub const FILE: &str = "upload-manifest";
/// Its name once the attempt is sealed. It is kept only if it has restored entries, or lists deletions.
pub const SEALED_FILE: &str = "restored-manifest";
const RESTORED_PREFIX: &[u8] = b"restored:";
const EARLIER_PREFIX: &[u8] = b"earlier:";
pub const ORIGIN_PREFIX: &[u8] = b"origin:";
const TREE_PREFIX: &[u8] = b"tree:";
const MOUNT_POINT_PREFIX: &[u8] = b"mount ";
const MISSING_PREFIX: &[u8] = b"missing ";
/// Ends the list of the paths that were missing when the attempt ended. Only then may staged files be pruned.
const END_OF_MISSING: &[u8] = b"missing:end\0";
const MAX_BYTES: u64 = 128 << 20;

/// A fingerprint, a space, the relative path and a NUL.
pub fn entry(path: &Path, meta: &Metadata) -> Vec<u8> {
    let fingerprint = format!("{}:{}:{}.{} ", meta.ino(), meta.len(), meta.mtime(), meta.mtime_nsec());
    [fingerprint.as_bytes(), path.as_os_str().as_bytes(), b"\0"].concat()
}

/// A file from a checkpoint is a result even while it is unchanged.
pub fn restored_entry(path: &Path, meta: &Metadata) -> Vec<u8> {
    [RESTORED_PREFIX, &entry(path, meta)].concat()
}

/// Says that a restored path is a directory, which its fingerprint does not.
pub fn directory_entry(path: &Path) -> Vec<u8> {
    [b"directory ".as_slice(), path.as_os_str().as_bytes(), b"\0"].concat()
}

/// A staged path that the restore deleted.
pub fn deleted_entry(path: &Path) -> Vec<u8> {
    [b"deleted ".as_slice(), path.as_os_str().as_bytes(), b"\0"].concat()
}

/// A staged or restored path that the ended attempt's directory lacked.
fn missing_entry(path: &Path) -> Vec<u8> {
    [MISSING_PREFIX, path.as_os_str().as_bytes(), b"\0"].concat()
}

/// A restored path at which other nodes of the gang have other contents. It counts as written even while it is unchanged,
/// or the next version would have only the first node's.
pub fn own_entry(path: &Path, meta: &Metadata) -> Vec<u8> {
    [RESTORED_PREFIX, b"own:", &entry(path, meta)].concat()
}

/// An empty directory or file on which the job sees a read-only input.
pub fn mount_point_entry(path: &Path) -> Vec<u8> {
    [MOUNT_POINT_PREFIX, path.as_os_str().as_bytes(), b"\0"].concat()
}

/// Identifies a job's upload and inputs, which a resubmission may replace. It has no path.
pub fn origin_entry(upload: Option<&v1::JobUpload>, inputs: &[v1::JobInput]) -> Vec<u8> {
    let digest = upload.and_then(|it| Some(it.upload.as_ref()?.digest.clone()));
    let name = |input: &v1::JobInput| match input.pin {
        0 => format!("{}:{}", input.job_id, input.path),
        pin => format!("{}@{pin}:{}", input.job_id, input.path),
    };
    let sources: Vec<_> = digest.into_iter().chain(inputs.iter().map(name)).collect();
    [ORIGIN_PREFIX, blake3::hash(sources.join("\0").as_bytes()).to_hex().as_bytes(), b"\0"].concat()
}

/// Names the stored tree of the restored checkpoint version, or none if that had several shards. It has no path.
pub fn restored_tree_entry(name: &str) -> Vec<u8> {
    [TREE_PREFIX, name.as_bytes(), b"\0"].concat()
}

fn path_of(entry: &[u8]) -> Option<&Path> {
    Some(Path::new(OsStr::from_bytes(entry.strip_suffix(b"\0")?.splitn(2, |byte| *byte == b' ').nth(1)?)))
}

#[derive(Default)]
pub struct Manifest(HashSet<Vec<u8>>);

impl Manifest {
    pub fn open(path: &Path) -> io::Result<File> {
        // A job with the agent's own account can put a link or a pipe in its place.
        File::options().read(true).custom_flags((OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed()).open(path)
    }

    /// Like [`Self::open`], for [`Self::record_missing`].
    pub fn open_to_append(path: &Path) -> io::Result<File> {
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
        File::options().read(true).append(true).custom_flags(flags).open(path)
    }

    pub fn read(file: File) -> Self {
        let mut bytes = Vec::new();
        let _ = file.take(MAX_BYTES).read_to_end(&mut bytes);
        Self(bytes.split_inclusive(|byte| *byte == 0).map(<[u8]>::to_vec).collect())
    }

    pub fn insert(&mut self, path: &Path, meta: &Metadata) {
        self.0.insert(entry(path, meta));
    }

    /// Adds the entries of the attempt's earlier saves whose files `exists` still finds.
    pub fn keep_earlier(&mut self, earlier: Self, exists: impl Fn(&Path) -> bool) {
        for entry in earlier.0 {
            let plain = entry.strip_prefix(EARLIER_PREFIX).unwrap_or(&entry);
            if !self.0.contains(plain) && path_of(plain).is_some_and(&exists) {
                self.0.insert([EARLIER_PREFIX, plain].concat());
            }
        }
    }

    pub fn overwrite(&self, mut file: File) -> io::Result<()> {
        file.rewind()?;
        file.set_len(0)?;
        let mut writer = BufWriter::new(file);
        self.0.iter().try_for_each(|entry| writer.write_all(entry))?;
        writer.flush()
    }

    pub fn is_unchanged(&self, path: &Path, meta: &Metadata) -> bool {
        !self.0.is_empty() && !meta.is_dir() && self.0.contains(&entry(path, meta))
    }

    pub fn is_restored(&self, path: &Path, meta: &Metadata) -> bool {
        self.0.contains(&restored_entry(path, meta))
    }

    pub fn is_earlier(&self, path: &Path, meta: &Metadata) -> bool {
        self.0.contains(&[EARLIER_PREFIX, &entry(path, meta)].concat())
    }

    /// Whether the path has an [`own_entry`], and is still as it was restored.
    pub fn is_own(&self, path: &Path, meta: &Metadata) -> bool {
        self.0.contains(&own_entry(path, meta))
    }

    pub fn is_mount_point(&self, path: &Path) -> bool {
        self.0.contains(&mount_point_entry(path))
    }

    /// The name in the [`restored_tree_entry`].
    pub fn restored_tree(&self) -> Option<OsString> {
        let name = self.0.iter().find_map(|entry| entry.strip_prefix(TREE_PREFIX)?.strip_suffix(b"\0"))?;
        Some(OsStr::from_bytes(name).to_owned())
    }

    pub fn was_directory(&self, path: &Path) -> bool {
        self.0.contains(&directory_entry(path))
    }

    pub fn was_deleted(&self, path: &Path) -> bool {
        self.0.contains(&deleted_entry(path)) || self.0.contains(&missing_entry(path))
    }

    /// The staged and restored paths that the attempt has deleted. The directory must not have been pruned, unless
    /// [`Self::record_missing`] came first.
    pub fn missing_paths(&self, work: &WorkDir) -> Vec<PathBuf> {
        if self.has_recorded_missing() {
            let entries = self.0.iter().filter(|entry| entry.starts_with(MISSING_PREFIX));
            return entries.filter_map(|entry| path_of(entry)).map(Path::to_owned).collect();
        }
        let is_missing = |path: &&Path| {
            let opened = work.file(path, OFlags::PATH | OFlags::NOFOLLOW);
            opened.is_err_and(|error| matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory))
        };
        self.paths_and_parents().into_iter().filter(is_missing).map(Path::to_owned).collect()
    }

    pub fn has_recorded_missing(&self) -> bool {
        self.0.contains(END_OF_MISSING)
    }

    /// Appends the [`Self::missing_paths`] to the manifest's file, once.
    pub fn record_missing(&self, missing: &[PathBuf], mut file: &File) -> io::Result<()> {
        if self.has_recorded_missing() {
            return Ok(());
        }
        let mut entries: Vec<u8> = missing.iter().flat_map(|path| missing_entry(path)).collect();
        entries.extend(END_OF_MISSING);
        file.write_all(&entries)
    }

    /// The [`origin_entry`], or nothing.
    pub fn origin(&self) -> &[u8] {
        self.0.iter().map(Vec::as_slice).find(|entry| entry.starts_with(ORIGIN_PREFIX)).unwrap_or_default()
    }

    pub fn paths_and_parents(&self) -> BTreeSet<&Path> {
        let mut paths = BTreeSet::new();
        for path in self.paths() {
            for ancestor in path.ancestors() {
                if !paths.insert(ancestor) {
                    break;
                }
            }
        }
        paths
    }

    fn paths(&self) -> impl Iterator<Item = &Path> {
        self.0.iter().map(Vec::as_slice).filter_map(path_of)
    }

    pub fn has_restored(&self) -> bool {
        self.restored_entries().next().is_some()
    }

    fn restored_entries(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(Vec::as_slice).filter(|entry| entry.starts_with(RESTORED_PREFIX))
    }

    pub fn restored_paths(&self) -> BTreeSet<&Path> {
        self.restored_entries().filter_map(path_of).collect()
    }

    /// Removes the unchanged files of an ended attempt, or an array would keep a copy of them for each task.
    pub fn prune(&self, work: &Path) -> io::Result<()> {
        self.remove_files(work, Self::is_unchanged)?;
        self.remove_mount_points(work)
    }

    /// Those that are directories, and the parents that this leaves empty.
    fn remove_mount_points(&self, work: &Path) -> io::Result<()> {
        let work = work.canonicalize()?;
        let root = WorkDir::everything(dir_tree::open_dir(&work)?);
        let entries = self.0.iter().filter(|entry| entry.starts_with(MOUNT_POINT_PREFIX));
        for path in entries.filter_map(|entry| path_of(entry)) {
            if root.plain_directory(path).is_ok() {
                let _ = work.join(path).ancestors().take_while(|dir| *dir != work).try_for_each(fs::remove_dir);
            }
        }
        Ok(())
    }

    /// Removes the files that are still as a checkpoint restored them.
    pub fn prune_restored(&self, work: &Path) -> io::Result<()> {
        self.remove_files(work, Self::is_restored)
    }

    /// Also removes the directories that this leaves empty.
    fn remove_files(&self, work: &Path, matches: fn(&Self, &Path, &Metadata) -> bool) -> io::Result<()> {
        let work = work.canonicalize()?;
        let root = WorkDir::everything(dir_tree::open_dir(&work)?);
        for path in self.paths() {
            let file = work.join(path);
            // The job may have moved a directory elsewhere, and left a link in its place.
            let is_in_place = path.parent().is_some_and(|dir| root.plain_directory(dir).is_ok());
            if is_in_place && file.symlink_metadata().is_ok_and(|meta| !meta.is_dir() && matches(self, path, &meta)) {
                remove_file(&file)?;
                let _ = file.ancestors().skip(1).take_while(|dir| *dir != work).try_for_each(fs::remove_dir);
            }
        }
        Ok(())
    }
}

/// Also from a directory that the job has made read-only.
fn remove_file(file: &Path) -> io::Result<()> {
    match (fs::remove_file(file), file.parent()) {
        (Err(error), Some(dir)) if error.kind() == io::ErrorKind::PermissionDenied => {
            let permissions = dir.metadata()?.permissions();
            fs::set_permissions(dir, Permissions::from_mode(permissions.mode() | 0o200))?;
            fs::remove_file(file).and(fs::set_permissions(dir, permissions))
        }
        (result, _) => result,
    }
}
