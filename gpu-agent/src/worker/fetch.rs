//! Lists and reads the files that a job left: only regular files strictly below its work directory, whatever links it made.

use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;
use proto::Message;
use proto::v1::{FilePiece, LeftFile};
use rustix::fs::{Mode, OFlags, ResolveFlags, openat, openat2};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::manifest::Manifest;
use super::{Channel, Class, Operation};
use crate::sys::dir_tree;

/// Largest piece of a file in one message.
const MAX_CHUNK_BYTES: usize = 256 << 10;
/// Lookups of a path whose names change meanwhile.
const MAX_LOOKUP_ATTEMPTS: usize = 8;
/// The bits of a mode that are sent.
const PERMISSIONS: u32 = 0o777;
/// Characters of a path in an error message, which travels in a header of limited size.
const MAX_PATH_CHARS: usize = 300;
/// Opens for reading, without waiting for the other end of a pipe.
const READ: OFlags = OFlags::RDONLY.union(OFlags::NONBLOCK).union(OFlags::NOCTTY);

type Pieces<'a> = &'a mut dyn FnMut(FilePiece) -> io::Result<()>;

/// Sends a [`FilePiece`] in each data frame.
#[derive(Serialize, Deserialize)]
pub struct Fetch {
    pub work: PathBuf,
    pub manifest: PathBuf,
    /// Relative to `work`.
    pub path: OsString,
    pub list: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum FetchError {
    NotFound(String),
    Invalid(String),
    Unreadable(String),
}

impl Operation for Fetch {
    const NAME: &'static str = "fetch";
    const CLASS: Class = Class::Download;
    type Handles = (OwnedFd, Option<File>);
    type Output = Result<(), FetchError>;

    fn open(&self) -> io::Result<Self::Handles> {
        Ok((dir_tree::open_dir(&self.work)?, Manifest::open(&self.manifest).ok()))
    }

    fn run(self, (root, manifest): Self::Handles, channel: &mut Channel) -> io::Result<Self::Output> {
        let below = WorkDir { root: root.into(), uploaded: manifest.map(Manifest::read).unwrap_or_default() };
        Ok(send(&below, self.path.into(), self.list, &mut |piece| channel.send(&piece.encode_to_vec())))
    }
}

pub fn not_found(path: &Path) -> FetchError {
    FetchError::NotFound(format!("there is no {} in the attempt's own directory", path.display()))
}

/// An attempt's work directory. No file outside it can be opened through this.
struct WorkDir {
    root: File,
    uploaded: Manifest,
}

/// What a name in the work directory stands for.
enum Entry {
    Directory {
        mode: u32,
        names: Vec<PathBuf>,
    },
    /// Without a handle if it is only listed.
    File(Metadata, Option<File>),
    /// A link that is not followed.
    Link,
    /// A pipe, a socket or a device.
    Special,
    /// An unchanged file of the job's upload.
    Uploaded,
}

impl WorkDir {
    /// Follows links.
    fn target(&self, path: &Path, list: bool) -> io::Result<Entry> {
        self.read(path, self.file(path, OFlags::PATH)?.metadata()?, list)
    }

    /// Follows no link to a directory, which could form a loop.
    fn child(&self, path: &Path, list: bool) -> io::Result<Entry> {
        let meta = self.file(path, OFlags::PATH | OFlags::NOFOLLOW)?.metadata()?;
        if self.uploaded.is_unchanged(path, &meta) {
            return Ok(Entry::Uploaded);
        }
        if !meta.is_symlink() {
            return self.read(path, meta, list);
        }
        match self.file(path, OFlags::PATH).and_then(|target| target.metadata()) {
            Ok(meta) if meta.is_file() => self.read(path, meta, list),
            Ok(_) => Ok(Entry::Link),
            Err(error) => match Errno::from_io_error(&error) {
                Some(Errno::XDEV | Errno::LOOP | Errno::NOENT | Errno::NOTDIR) => Ok(Entry::Link),
                _ => Err(error),
            },
        }
    }

    fn read(&self, path: &Path, meta: Metadata, list: bool) -> io::Result<Entry> {
        if meta.is_dir() {
            let mut names =
                dir_tree::names(&self.file(path, READ | OFlags::DIRECTORY)?.into())?.collect::<io::Result<Vec<_>>>()?;
            names.sort_unstable_by(|a, b| b.cmp(a));
            return Ok(Entry::Directory { mode: meta.mode() & PERMISSIONS, names });
        }
        let file = (meta.is_file() && !list).then(|| self.file(path, READ)).transpose()?;
        // A running job may have replaced it meanwhile.
        let meta = file.as_ref().map_or(Ok(meta), File::metadata)?;
        Ok(if meta.is_file() { Entry::File(meta, file) } else { Entry::Special })
    }

    fn file(&self, path: &Path, flags: OFlags) -> io::Result<File> {
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        let flags = flags | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
        for _ in 0..MAX_LOOKUP_ATTEMPTS {
            match openat2(&self.root, path, flags, Mode::empty(), resolve) {
                Err(Errno::AGAIN | Errno::INTR) => {}
                Err(Errno::NOSYS) => return self.by_components(path, flags),
                opened => return Ok(opened?.into()),
            }
        }
        Err(io::ErrorKind::ResourceBusy.into())
    }

    /// For kernels without openat2: follows no links.
    fn by_components(&self, path: &Path, flags: OFlags) -> io::Result<File> {
        let mut at: OwnedFd = self.root.try_clone()?.into();
        for component in path.components() {
            match component {
                Component::Normal(name) => at = openat(&at, name, flags | OFlags::NOFOLLOW, Mode::empty())?,
                Component::CurDir => at = openat(&at, ".", flags, Mode::empty())?,
                _ => return Err(Errno::XDEV.into()),
            }
        }
        Ok(at.into())
    }
}

/// Sends a file, or a directory with all below it, with one file open at a time. Entries that can't be read don't keep
/// the others from being sent, and make the result an error.
fn send(below: &WorkDir, requested: PathBuf, list: bool, pieces: Pieces<'_>) -> Result<(), FetchError> {
    let mut waiting = vec![(requested, 0)];
    // Of the directories above the current entry.
    let mut modes = Vec::new();
    let (mut first_failure, mut failures) = (None, 0);
    while let Some((path, depth)) = waiting.pop() {
        modes.truncate(depth);
        let is_requested = depth == 0;
        let invalid = |what: &str| FetchError::Invalid(format!("{} {what}", path.display()));
        let entry = if is_requested { below.target(&path, list) } else { below.child(&path, list) };
        match entry {
            Ok(Entry::Directory { mode, names }) => {
                modes.push(mode);
                waiting.extend(names.into_iter().map(|name| (path.join(name), depth + 1)));
            }
            Ok(Entry::File(meta, file)) => {
                send_file(header(&path, &meta, &modes), file, pieces).map_err(|error| unreadable(&path, &error, 0))?;
            }
            Ok(Entry::Link) => {
                let left_out = Bytes::copy_from_slice(path.as_os_str().as_bytes());
                pieces(FilePiece { left_out, ..Default::default() }).map_err(|error| unreadable(&path, &error, 0))?;
            }
            Ok(Entry::Special) if is_requested => return Err(invalid("is not a regular file")),
            Ok(Entry::Special | Entry::Uploaded) => {}
            Err(error) => match Errno::from_io_error(&error) {
                Some(Errno::XDEV) if is_requested => return Err(invalid("is outside the attempt's own directory")),
                Some(Errno::NOENT | Errno::NOTDIR) if is_requested => return Err(not_found(&path)),
                // A running job has deleted it.
                Some(Errno::NOENT) => {}
                _ => {
                    failures += 1;
                    first_failure.get_or_insert((path, error));
                }
            },
        }
    }
    first_failure.map_or(Ok(()), |(path, error)| Err(unreadable(&path, &error, failures - 1)))
}

fn unreadable(path: &Path, error: &io::Error, others: usize) -> FetchError {
    let path: String = Path::new(".").join(path).to_string_lossy().chars().take(MAX_PATH_CHARS).collect();
    let others = if others > 0 { format!(" and {others} more") } else { String::new() };
    let message = format!("{path}{others} can't be read: {error}");
    // Clients take PERMISSION_DENIED for an expired permit.
    if error.kind() == io::ErrorKind::PermissionDenied {
        FetchError::Invalid(message)
    } else {
        FetchError::Unreadable(message)
    }
}

fn header(path: &Path, meta: &Metadata, directory_modes: &[u32]) -> LeftFile {
    let modified = meta.mtime().saturating_mul(1_000).saturating_add(meta.mtime_nsec() / 1_000_000);
    LeftFile {
        path: Bytes::copy_from_slice(path.as_os_str().as_bytes()),
        size: meta.len(),
        modified_unix_ms: u64::try_from(modified).unwrap_or(0),
        executable: meta.mode() & 0o100 != 0,
        mode: Some(meta.mode() & PERMISSIONS),
        directory_modes: directory_modes.to_vec(),
    }
}

/// Sends the file up to the size in its header, since a job may still append. Fails also if the client is gone.
fn send_file(header: LeftFile, file: Option<File>, send: Pieces<'_>) -> io::Result<()> {
    let mut left = header.size;
    send(FilePiece { file: Some(header), end: file.is_none(), ..Default::default() })?;
    let Some(file) = file else { return Ok(()) };
    while left > 0 {
        let mut data = Vec::new();
        (&file).take(left.min(MAX_CHUNK_BYTES as u64)).read_to_end(&mut data)?;
        if data.is_empty() {
            return Err(io::Error::other("it was truncated while being read: try again"));
        }
        left -= data.len() as u64;
        send(FilePiece { data: data.into(), ..Default::default() })?;
    }
    send(FilePiece { end: true, ..Default::default() })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn nothing_outside_the_directory_is_opened() {
        let root = tempfile::tempdir().unwrap();
        let work = root.path().join("work");
        std::fs::create_dir_all(work.join("out")).unwrap();
        std::fs::write(root.path().join("part"), "secret").unwrap();
        std::fs::write(work.join("out/model"), "m").unwrap();
        symlink("../part", work.join("up")).unwrap();
        symlink("/proc/self/environ", work.join("absolute")).unwrap();
        symlink("out/model", work.join("newest")).unwrap();
        let below = WorkDir { root: File::open(&work).unwrap(), uploaded: Manifest::default() };
        let is_open = |path: &str| below.file(Path::new(path), READ).is_ok();
        assert!(is_open("out/model") && is_open("newest") && is_open("out/../out/model"));
        for path in ["up", "absolute", "../part", "out/../../part", "/etc/hostname"] {
            assert!(!is_open(path), "{path}");
            let flags = OFlags::RDONLY | OFlags::CLOEXEC;
            assert!(below.by_components(Path::new(path), flags).is_err(), "{path}, component by component");
        }
        symlink("out", work.join("loop")).unwrap();
        let (files, left_out) = listed(&below);
        assert_eq!(files, ["newest", "out/model"]);
        assert_eq!(left_out, ["absolute", "loop", "up"], "links are not left out silently");
    }

    /// The files that a client is sent, and what it is told to be left out.
    fn listed(below: &WorkDir) -> (Vec<Bytes>, Vec<Bytes>) {
        let (mut files, mut left_out) = (Vec::new(), Vec::new());
        let mut collect = |piece: FilePiece| {
            files.extend(piece.file.map(|file| file.path));
            left_out.extend(Some(piece.left_out).filter(|link| !link.is_empty()));
            Ok(())
        };
        send(below, PathBuf::new(), true, &mut collect).unwrap();
        files.sort_unstable();
        left_out.sort_unstable();
        (files, left_out)
    }
}
