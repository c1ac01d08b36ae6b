//! Serves the files that jobs left in their attempts' work directories: only regular files strictly below such a
//! directory, whatever links a job made there, and only with the rights of the job's account. Also
//! tells replicas whether a job would find here what it needs.

use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;
use proto::v1::agent_files_server::AgentFiles;
use proto::v1::{FetchFilesRequest, FilePiece, LeftFile, LookReply, LookRequest};
use proto::{error, reason};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat, openat2};
use rustix::io::Errno;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use trust::{PeerInfo, Role, Via};

use super::logs::{NodeService, missing};
use crate::agent::data_dir::attempts::Attempts;
use crate::agent::uploads::manifest::Manifest;
use crate::sys::credentials::{Credentials, as_user};
use crate::sys::dir_tree::names;

/// Largest piece of a file in one message.
const MAX_CHUNK_BYTES: usize = 256 << 10;
/// Pieces buffered for a slow client.
const MAX_BUFFERED_CHUNKS: usize = 4;
/// Lookups of a path whose names change meanwhile.
const MAX_LOOKUP_ATTEMPTS: usize = 8;
/// The bits of a mode that are sent.
const PERMISSIONS: u32 = 0o777;
/// Characters of a path in an error message, which travels in a header of limited size.
const MAX_PATH_CHARS: usize = 300;
/// Opens for reading, without waiting for the other end of a pipe.
const READ: OFlags = OFlags::RDONLY.union(OFlags::NONBLOCK).union(OFlags::NOCTTY);

type Pieces = mpsc::Sender<Result<FilePiece, Status>>;

#[tonic::async_trait]
impl AgentFiles for NodeService {
    type FetchFilesStream = ReceiverStream<Result<FilePiece, Status>>;

    async fn fetch_files(
        &self,
        request: Request<FetchFilesRequest>,
    ) -> Result<Response<Self::FetchFilesStream>, Status> {
        self.check_cluster(&request)?;
        let caller = request.extensions().get::<PeerInfo>().cloned();
        let request = request.into_inner();
        self.check_reader(request.token, request.permit.as_ref(), caller.as_ref())?;
        let attempts = self.attempts.clone();
        let (pieces, stream) = mpsc::channel(MAX_BUFFERED_CHUNKS);
        tokio::task::spawn_blocking(move || {
            if let Err(status) = serve(&attempts, &request, &pieces) {
                let _ = pieces.blocking_send(Err(status));
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn look(&self, request: Request<LookRequest>) -> Result<Response<LookReply>, Status> {
        self.check_cluster(&request)?;
        let via = request.extensions().get::<PeerInfo>().map(|met| met.via);
        if self.readers.tls.is_some() && via != Some(Via::Tls(Some(Role::Replica))) {
            return Err(error::refusal(reason::ROLE_NEEDED, "only replicas may query this node's prerequisites"));
        }
        let body = request.into_inner().body.unwrap_or_default();
        Ok(Response::new(LookReply { has_all: self.needs.meets_requirements(&body).await }))
    }
}

fn serve(attempts: &Attempts, request: &FetchFilesRequest, pieces: &Pieces) -> Result<(), Status> {
    let token = request.token;
    let work = attempts.work(token);
    let failed = |error: io::Error| Status::internal(format!("{}: {error}", work.display()));
    let path = Path::new(OsStr::from_bytes(&request.path));
    // The job may have printed an absolute path.
    let path = path.strip_prefix(&work).unwrap_or(path);
    let path: PathBuf = path.components().filter(|part| *part != Component::CurDir).collect();
    let below = match WorkDir::open(&work) {
        Ok(below) => WorkDir { uploaded: Manifest::read(attempts, token), ..below },
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
        Err(_) if attempts.is_packed(token) => {
            return if path.as_os_str().is_empty() { Ok(()) } else { Err(not_found(&path)) };
        }
        Err(_) if attempts.dir(token).exists() && attempts.removed(token).is_none() => {
            return Err(error::refusal(reason::NOT_FOUND, "its files were deleted on this machine"));
        }
        Err(_) => return Err(missing(attempts, token)),
    };
    let user = match attempts.read_record(token).ok().and_then(|kept| kept.credentials) {
        Some(recorded) => recorded,
        None => {
            let owner = below.root.metadata().map_err(failed)?;
            // Removal begins by making root the owner.
            if attempts.removed(token).is_some() {
                return Err(missing(attempts, token));
            }
            Credentials { uid: owner.uid(), gid: owner.gid(), groups: Vec::new() }
        }
    };
    as_user(Some(user), || send(&below, path, request.list, pieces)).map_err(failed)?
}

fn not_found(path: &Path) -> Status {
    error::refusal(reason::NOT_FOUND, format!("there is no {} in the attempt's own directory", path.display()))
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
    fn open(dir: &Path) -> io::Result<Self> {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::PATH | OFlags::CLOEXEC;
        Ok(Self { root: openat(CWD, dir, flags, Mode::empty())?.into(), uploaded: Manifest::default() })
    }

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
            let names = names(self.file(path, READ | OFlags::DIRECTORY)?)?;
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
fn send(below: &WorkDir, requested: PathBuf, list: bool, pieces: &Pieces) -> Result<(), Status> {
    let mut waiting = vec![(requested, 0)];
    // Of the directories above the current entry.
    let mut modes = Vec::new();
    let (mut first_failure, mut failures) = (None, 0);
    while let Some((path, depth)) = waiting.pop().filter(|_| !pieces.is_closed()) {
        modes.truncate(depth);
        let is_requested = depth == 0;
        let invalid = |what: &str| Status::invalid_argument(format!("{} {what}", path.display()));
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
                let _ = pieces.blocking_send(Ok(FilePiece { left_out, ..Default::default() }));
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

fn unreadable(path: &Path, error: &io::Error, others: usize) -> Status {
    let path: String = Path::new(".").join(path).to_string_lossy().chars().take(MAX_PATH_CHARS).collect();
    let others = if others > 0 { format!(" and {others} more") } else { String::new() };
    let message = format!("{path}{others} can't be read: {error}");
    // Clients take PERMISSION_DENIED for an expired permit.
    if error.kind() == io::ErrorKind::PermissionDenied {
        Status::invalid_argument(message)
    } else {
        Status::internal(message)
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
fn send_file(header: LeftFile, file: Option<File>, pieces: &Pieces) -> io::Result<()> {
    let send = |piece| pieces.blocking_send(Ok(piece)).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe));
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
        let below = WorkDir::open(&work).unwrap();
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
        let (pieces, mut sent) = mpsc::channel(99);
        send(below, PathBuf::new(), true, &pieces).unwrap();
        drop(pieces);
        let (mut files, mut left_out) = (Vec::new(), Vec::new());
        while let Some(piece) = sent.blocking_recv() {
            let piece = piece.unwrap();
            files.extend(piece.file.map(|file| file.path));
            left_out.extend(Some(piece.left_out).filter(|link| !link.is_empty()));
        }
        files.sort_unstable();
        left_out.sort_unstable();
        (files, left_out)
    }
}
