//! Lists and reads the files that a job left: only regular files strictly below its work directory, whatever links it made.

use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use job_runtime::steps::SCRATCH_DIR;
use proto::Message;
use proto::v1::{FilePiece, LeftFile};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use vocabulary::removal::is_removed;

use super::disposable::Disposable;
use super::file_map::FileMap;
use super::manifest::{Manifest, SEALED_FILE};
use super::transfer::{INDEX_FILE, is_reserved, unchanged_files};
use super::work_dir::{Entry, PERMISSIONS, WorkDir};
use super::{Channel, Class, Operation, descriptors, remove, work_place};

/// Largest piece of a file in one message.
const MAX_CHUNK_BYTES: usize = 256 << 10;
/// Characters of a path in an error message, which travels in a header of limited size.
const MAX_PATH_CHARS: usize = 300;

type Pieces<'a> = &'a mut dyn FnMut(FilePiece) -> io::Result<()>;

/// Sends a [`FilePiece`] in each data frame.
#[derive(Serialize, Deserialize)]
pub struct Fetch {
    pub work: PathBuf,
    /// The absolute paths by which the job knows `work`.
    pub aliases: Vec<PathBuf>,
    /// Empty if `work` is a stored shard.
    pub manifest: PathBuf,
    /// Relative to `work`.
    pub path: OsString,
    pub list: bool,
    /// These three are as in `FetchFilesRequest`.
    pub accepts_holes: bool,
    pub removed_paths: Vec<String>,
    pub only_checks_path: bool,
}

impl Fetch {
    fn is_shard(&self) -> bool {
        self.manifest.as_os_str().is_empty()
    }

    /// The handles, as [`Operation::next`] receives them.
    pub fn descriptors((root, manifest): <Self as Operation>::Handles) -> Vec<OwnedFd> {
        std::iter::once(root).chain(manifest.map(OwnedFd::from)).collect()
    }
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
    const READS_INPUT: bool = true;
    type Handles = (OwnedFd, Option<File>);
    type Output = Result<(), FetchError>;

    fn open(&self) -> io::Result<Self::Handles> {
        let open = |path: &Path| Manifest::open(path).or_else(|_| Manifest::open(&path.with_file_name(SEALED_FILE)));
        let manifest = (!self.is_shard()).then(|| open(&self.manifest).ok()).flatten();
        Ok((work_place::open(&self.work)?, manifest))
    }

    fn run(self, (root, manifest): Self::Handles, channel: &mut Channel) -> io::Result<Self::Output> {
        let path = PathBuf::from(&self.path);
        if self.only_checks_path {
            return Ok(remove::find(&root, &path)?.map(drop).ok_or_else(|| not_found(&path)));
        }
        let below = WorkDir::results(root, manifest).with_aliases(self.aliases.clone());
        let unchanged = if self.list && self.is_shard() { unchanged_files(&below) } else { Default::default() };
        Ok(send(&below, (path, &self.removed_paths), self.list, self.accepts_holes, &mut |mut piece| {
            piece.file.iter_mut().for_each(|file| file.restored |= unchanged.contains(&file.path));
            channel.send(&piece.encode_to_vec())
        }))
    }

    fn next(channel: &mut Channel) -> io::Result<Option<(Self, Self::Handles)>> {
        let mut received = descriptors::receive(channel.input.get_ref())?.into_iter().flatten();
        let Some(root) = received.next() else { return Ok(None) };
        Ok(Some((channel.read_json()?, (root, received.next().map(File::from)))))
    }
}

pub fn not_found(path: &Path) -> FetchError {
    FetchError::NotFound(format!("there is no {} in the attempt's own directory", path.display()))
}

/// Sends a file, or a directory with all below it, with one file open at a time. Entries that can't be read don't keep
/// the others from being sent, and make the result an error.
fn send(
    below: &WorkDir,
    (requested, removed): (PathBuf, &[String]),
    list: bool,
    accepts_holes: bool,
    pieces: Pieces<'_>,
) -> Result<(), FetchError> {
    // Of the directories above the current entry.
    let mut modes = Vec::new();
    let (mut first_failure, mut failures) = (None, 0);
    // The files of `srun` are no results, so they are sent only if the request names them.
    let names_reserved = requested.ancestors().any(is_reserved);
    // The steps' scratch directory may hold the user's password for a registry. A request can reach it through `..`.
    let is_internal = |path: &Path| path == Path::new(INDEX_FILE) || path.iter().any(|name| name == SCRATCH_DIR);
    let is_hidden = |path: &Path| is_internal(path) || !names_reserved && path.ancestors().any(is_reserved);
    for (path, depth, entry) in
        below.walk(&requested).filter(|(path, ..)| !is_hidden(path) && !is_removed(removed, path))
    {
        modes.truncate(depth);
        let is_requested = depth == 0;
        let invalid = |what: &str| FetchError::Invalid(format!("{} {what}", path.display()));
        let name = || Bytes::copy_from_slice(path.as_os_str().as_bytes());
        let sent = match entry.and_then(|entry| open(below, &path, entry, list)) {
            Ok((Entry::Directory { mode }, _)) => {
                modes.push(mode);
                continue;
            }
            Ok((Entry::File(meta), file)) => {
                let restored = list && below.manifest().is_some_and(|manifest| manifest.is_restored(&path, &meta));
                send_file(LeftFile { restored, ..header(&path, &meta, &modes) }, file, accepts_holes, pieces)
            }
            Ok(_) if is_requested => return Err(invalid("is not a regular file")),
            Ok((Entry::Link(_), _)) => pieces(FilePiece { left_out: name(), ..Default::default() }),
            Ok((Entry::Disposable(Disposable::Skip), _)) => {
                pieces(FilePiece { skipped_cache: name(), ..Default::default() })
            }
            Ok((Entry::Special | Entry::Staged | Entry::Disposable(Disposable::Delete), _)) => continue,
            Err(error) => match Errno::from_io_error(&error) {
                Some(Errno::XDEV) if is_requested => return Err(invalid("is outside the attempt's own directory")),
                Some(Errno::NOENT | Errno::NOTDIR) if is_requested => return Err(not_found(&path)),
                _ => {
                    failures += 1;
                    first_failure.get_or_insert((path, error));
                    continue;
                }
            },
        };
        sent.map_err(|error| unreadable(&path, &error, 0))?;
    }
    first_failure.map_or(Ok(()), |(path, error)| Err(unreadable(&path, &error, failures - 1)))
}

/// Replaces a link to a file by that file, and opens a file unless it is only listed.
fn open(below: &WorkDir, path: &Path, mut entry: Entry, list: bool) -> io::Result<(Entry, Option<File>)> {
    if matches!(entry, Entry::Link(_)) {
        entry = below.follow(path)?.map_or(entry, Entry::File);
    }
    if list || !matches!(entry, Entry::File(_)) {
        return Ok((entry, None));
    }
    Ok(below.open_regular(path)?.map_or((Entry::Special, None), |(file, meta)| (Entry::File(meta), Some(file))))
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
        unsynced: false,
        restored: false,
    }
}

/// Sends the file up to the size in its header, since a job may still append. Fails also if the client is gone.
fn send_file(header: LeftFile, file: Option<File>, accepts_holes: bool, send: Pieces<'_>) -> io::Result<()> {
    let length = header.size;
    send(FilePiece { file: Some(header), end: file.is_none(), ..Default::default() })?;
    let Some(file) = file else { return Ok(()) };
    let map = if accepts_holes { FileMap::find(&file, length) } else { FileMap::dense(length) };
    let mut offset = 0;
    // The empty range ends a hole at the end of the file.
    for range in map.data().chain(std::iter::once(length..length)) {
        if offset < range.start {
            send(FilePiece { hole_bytes: range.start - offset, ..Default::default() })?;
            offset = range.start;
        }
        while offset < range.end {
            let mut data = vec![0; (range.end - offset).min(MAX_CHUNK_BYTES as u64) as usize];
            file.read_exact_at(&mut data, offset).map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => io::Error::other("it was truncated while being read: try again"),
                _ => error,
            })?;
            offset += data.len() as u64;
            send(FilePiece { data: data.into(), ..Default::default() })?;
        }
    }
    send(FilePiece { end: true, ..Default::default() })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use rustix::fs::OFlags;

    use super::*;
    use crate::worker::work_dir::READ;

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
        let below = WorkDir::results(File::open(&work).unwrap(), None);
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

    #[test]
    fn absolute_links_are_followed_only_into_the_directory_itself() {
        let top = tempfile::tempdir().unwrap();
        let work = top.path().join("work");
        std::fs::create_dir_all(work.join("out/step")).unwrap();
        std::fs::write(work.join("out/step/model"), "m").unwrap();
        std::fs::write(top.path().join("part"), "secret").unwrap();
        for (link, target) in [
            ("out/last", "/seen/out/step"),
            ("best", "/other/name/out/last/model"),
            ("relative", "best"),
            ("up", "/seen/../part"),
            ("circle", "/seen/circle"),
            ("sibling", "/seen2/out/step/model"),
        ] {
            symlink(target, work.join(link)).unwrap();
        }
        let aliases = vec!["/seen".into(), "/other/name".into()];
        let below = WorkDir::results(File::open(&work).unwrap(), None).with_aliases(aliases);
        let (files, left_out) = listed(&below);
        assert_eq!(files, ["best", "out/step/model", "relative"]);
        assert_eq!(left_out, ["circle", "out/last", "sibling", "up"]);
        let walked: Vec<_> = below.walk(Path::new("out/last")).map(|(path, _, entry)| (path, entry.is_ok())).collect();
        assert_eq!(walked, [("out/last".into(), true), ("out/last/model".into(), true)]);
    }

    #[test]
    fn the_files_of_srun_are_not_listed_as_results() {
        let work = tempfile::tempdir().unwrap();
        for path in [".srun/steps", ".ares-steps/1/script", "out/.srun/own"].map(|path| work.path().join(path)) {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
        }
        let (files, _) = listed(&WorkDir::results(File::open(work.path()).unwrap(), None));
        assert_eq!(files, ["out/.srun/own"]);

        let below = WorkDir::results(File::open(work.path()).unwrap(), None);
        for named in [".ares-steps", ".ares-steps/1/script", "out/../.ares-steps/1/script", "out/.."] {
            let mut check = |piece: FilePiece| {
                assert!(piece.file.is_none_or(|file| !file.path.ends_with(b"script")), "{named}");
                Ok(())
            };
            send(&below, (named.into(), &[]), false, false, &mut check).unwrap();
        }
    }

    #[test]
    fn holes_are_sent_as_zeros_only_to_a_client_that_knows_none() {
        const LENGTH: u64 = 4 << 20;
        let work = tempfile::tempdir().unwrap();
        let file = File::create(work.path().join("sparse")).unwrap();
        file.write_all_at(b"data", LENGTH / 2).and_then(|()| file.set_len(LENGTH)).unwrap();
        let below = WorkDir::results(File::open(work.path()).unwrap(), None);
        for accepts_holes in [false, true] {
            let (mut content, mut sent) = (Vec::new(), 0);
            let mut collect = |piece: FilePiece| {
                content.extend_from_slice(&vec![0; piece.hole_bytes as usize]);
                content.extend_from_slice(&piece.data);
                sent += piece.data.len() as u64;
                Ok(())
            };
            send(&below, (PathBuf::new(), &[]), false, accepts_holes, &mut collect).unwrap();
            assert!(content == std::fs::read(work.path().join("sparse")).unwrap());
            assert_eq!(sent < LENGTH, accepts_holes);
        }
    }

    /// The files that a client is sent, and what it is told to be left out.
    fn listed(below: &WorkDir) -> (Vec<Bytes>, Vec<Bytes>) {
        let (mut files, mut left_out) = (Vec::new(), Vec::new());
        let mut collect = |piece: FilePiece| {
            files.extend(piece.file.map(|file| file.path));
            left_out.extend(Some(piece.left_out).filter(|link| !link.is_empty()));
            Ok(())
        };
        send(below, (PathBuf::new(), &[]), true, false, &mut collect).unwrap();
        files.sort_unstable();
        left_out.sort_unstable();
        (files, left_out)
    }
}
