//! Lists and copies the files of one attempt, directly from the agent that has them.

use std::collections::{BTreeMap, HashMap};
use std::fs::{DirBuilder, File, Metadata, Permissions};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use api_model::gang_files::path_of;
use proto::{Client, v1};
use tempfile::NamedTempFile;

use super::nodes::Nodes;
use super::paths::{Transfer, Wanted};
use crate::agents::files::{open, refused};
use crate::agents::source::Source;
use crate::exit::{CONFLICT, FAILURE, Failure, NOT_FOUND, UNAVAILABLE};
use crate::output::progress::bar;

/// The bits of a mode that copies keep: never setuid, setgid or sticky, whatever the agent sends.
const PERMISSIONS: u32 = 0o777;

/// What a download tells its caller.
pub(super) enum Event<'a> {
    /// Makes the text of a progress line.
    Progress(&'a dyn Fn() -> String),
    Copied {
        path: PathBuf,
        bytes: u64,
    },
    Remark(String),
}

/// What could be listed, and why the rest could not.
#[derive(Default)]
pub(super) struct Listing {
    pub files: Vec<v1::LeftFile>,
    /// For a gang, the first rank on the node of each file. Otherwise empty.
    pub ranks: Vec<u32>,
    pub remarks: Vec<String>,
    pub failure: Option<Failure>,
}

pub(super) async fn list(client: &Client, source: &Source, path: &Path) -> Listing {
    let (mut listing, mut left_out) = (Listing::default(), Vec::new());
    let read = async {
        let mut pieces = open(client, source, path, true).await?;
        while let Some(piece) = pieces.message().await.map_err(|status| refused(source, status))? {
            left_out.extend(link(&piece));
            listing.remarks.extend(skipped_cache(&piece));
            listing.files.extend(piece.file);
        }
        Ok(())
    };
    listing.failure = read.await.err();
    listing.remarks.extend(without(&left_out));
    listing
}

/// Copies what is wanted into `to`.
pub(super) async fn download(
    client: &Client,
    nodes: &Nodes,
    wanted: &[Wanted],
    to: &Path,
    force: bool,
    report: &mut dyn FnMut(Event<'_>),
) -> Result<(), Failure> {
    let mut transfers = Vec::new();
    for wanted in wanted {
        transfers.extend(expand(client, nodes, wanted).await?);
    }
    let mut seen = std::collections::HashSet::new();
    transfers.retain(|transfer| seen.insert((transfer.path.clone(), transfer.above.clone())));
    if wanted.len() > 1 {
        check_collisions(client, nodes, &transfers, to).await?;
    }
    for transfer in &transfers {
        if nodes.copy(client, transfer, (to, force), report).await? == 0 {
            report(Event::Remark(format!("There are no files in {}.", Path::new(".").join(&transfer.path).display())));
        }
    }
    Ok(())
}

/// The agent knows no patterns, so they are matched against its listing.
pub(super) async fn expand(client: &Client, nodes: &Nodes, wanted: &Wanted) -> Result<Vec<Transfer>, Failure> {
    let Some(base) = wanted.base() else { return Ok(vec![wanted.literal()]) };
    let listing = nodes.list(client, base).await;
    if let Some(failure) = listing.failure.filter(|failure| failure.code != NOT_FOUND) {
        return Err(failure);
    }
    let mut transfers = wanted.select(&listing.files.iter().map(path_of).collect::<Vec<_>>());
    if transfers.is_empty() {
        let place = if nodes.others.is_empty() { format!("node {}: ", nodes.first.node) } else { String::new() };
        let what = format!("{place}no file matches {}", wanted.literal().path.display());
        return Err(Failure::new(NOT_FOUND, what));
    }
    let modes: BTreeMap<&Path, &[u32]> =
        listing.files.iter().map(|it| (path_of(it), &it.directory_modes[..])).collect();
    for transfer in transfers.iter_mut().filter(|transfer| transfer.is_match) {
        let depth = transfer.path.components().count() - base.components().count();
        // The first file from the match on is the match itself, or is within it.
        if let Some((_, of_file)) = modes.range(transfer.path.as_path()..).next() {
            transfer.modes_above = of_file.iter().take(depth).copied().collect();
        }
    }
    Ok(transfers)
}

fn skipped_cache(piece: &v1::FilePiece) -> Option<String> {
    let path = String::from_utf8_lossy(&piece.skipped_cache);
    (!path.is_empty()).then(|| format!("Skipped the cache {path}; name it to fetch it."))
}

/// The link that this message names as left out.
fn link(piece: &v1::FilePiece) -> Option<String> {
    (!piece.left_out.is_empty()).then(|| String::from_utf8_lossy(&piece.left_out).into_owned())
}

/// The remark on links that are not copied.
fn without(links: &[String]) -> Option<String> {
    const MAX_SHOWN: usize = 10;
    let names = links.iter().take(MAX_SHOWN).map(String::as_str).collect::<Vec<_>>().join(", ");
    let more = links.len().saturating_sub(MAX_SHOWN);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    (!links.is_empty())
        .then(|| format!("Skipped symlinks that point to a directory or outside the job's directory: {names}{more}."))
}

/// Refuses different files with the same destination. Errors in listing them are left for the copy to report.
async fn check_collisions(client: &Client, nodes: &Nodes, transfers: &[Transfer], to: &Path) -> Result<(), Failure> {
    let mut origins = HashMap::<PathBuf, PathBuf>::new();
    for Transfer { path, above, .. } in transfers {
        let Listing { files, failure, .. } = nodes.list(client, path).await;
        for file in files {
            let name = path_of(&file).to_owned();
            let target = place(to, above, &name)?;
            if let Some(other) = origins.insert(target.clone(), name.clone()).filter(|other| *other != name) {
                return Err(Failure::usage(format!("{other:?} and {name:?} would both be copied to {target:?}"))
                    .advise("fetch them separately, each with its own --to DIR"));
            }
        }
        if failure.is_some_and(|failure| failure.code == UNAVAILABLE) {
            break;
        }
    }
    Ok(())
}

/// Copies a file or directory, without the files for which `select` returns `None`. Returns the number of files.
pub(super) async fn copy(
    client: &Client,
    source: &Source,
    Transfer { path, above, modes_above, .. }: &Transfer,
    (to, force): (&Path, bool),
    select: &dyn Fn(v1::LeftFile) -> Option<v1::LeftFile>,
    report: &mut dyn FnMut(Event<'_>),
) -> Result<usize, Failure> {
    let mut pieces = open(client, source, path, false).await?;
    let mut coming: Option<PartialFile> = None;
    let (mut copied, mut left_out) = (0, Vec::new());
    while let Some(piece) = pieces.message().await.map_err(|status| refused(source, status))? {
        left_out.extend(link(&piece));
        skipped_cache(&piece).into_iter().for_each(|remark| report(Event::Remark(remark)));
        if let Some(file) = piece.file {
            let begin = |mut file: v1::LeftFile| {
                file.directory_modes.splice(..0, modes_above.iter().copied());
                PartialFile::begin(file, above, to, force)
            };
            coming = select(file).map(begin).transpose()?;
        }
        let Some(file) = &mut coming else { continue };
        file.append(piece.hole_bytes, &piece.data).map_err(|error| unwritten(&file.path, &error))?;
        report(Event::Progress(&|| file.so_far()));
        if piece.end
            && let Some(file) = coming.take()
        {
            let bytes = file.bytes;
            report(Event::Copied { path: file.finish(force)?, bytes });
            copied += 1;
        }
    }
    without(&left_out).into_iter().for_each(|remark| report(Event::Remark(remark)));
    match coming {
        Some(file) => Err(Failure::new(
            UNAVAILABLE,
            format!("the download of {} was incomplete and has been discarded", file.path.display()),
        )),
        None => Ok(copied),
    }
}

/// A file in transfer. It gets its name once it is complete.
struct PartialFile {
    path: PathBuf,
    temporary: NamedTempFile,
    left: v1::LeftFile,
    /// Bytes received so far, with holes.
    bytes: u64,
}

impl PartialFile {
    fn begin(left: v1::LeftFile, above: &Path, to: &Path, force: bool) -> Result<Self, Failure> {
        let mut path = place(to, above, path_of(&left))?;
        if left.unsynced {
            path.add_extension("unverified");
        }
        if !force && path.symlink_metadata().is_ok_and(|meta| !may_be_copy(&meta, &left)) {
            return Err(exists(&path));
        }
        let dir = path.parent().unwrap_or(to);
        let made = create_directories(dir, to, &left.directory_modes)
            .and_then(|()| NamedTempFile::with_prefix_in(".ares-fetch-", dir));
        let temporary = made.map_err(|error| unwritten(&path, &error))?;
        Ok(Self { path, temporary, left, bytes: 0 })
    }

    fn append(&mut self, hole_bytes: u64, data: &[u8]) -> io::Result<()> {
        if hole_bytes > 0 {
            self.bytes = self.bytes.saturating_add(hole_bytes);
            self.temporary.as_file().set_len(self.bytes)?;
            self.temporary.seek(SeekFrom::End(0))?;
        }
        self.bytes += data.len() as u64;
        self.temporary.write_all(data)
    }

    fn so_far(&self) -> String {
        let mib = |bytes: u64| bytes.div_ceil(1 << 20);
        bar(mib(self.bytes), mib(self.left.size), &format!("MiB of {}", self.path.to_string_lossy()))
    }

    fn finish(self, force: bool) -> Result<PathBuf, Failure> {
        let Self { path, temporary, left, bytes: _ } = self;
        let modified = UNIX_EPOCH + Duration::from_millis(left.modified_unix_ms);
        let mode = left.mode() & PERMISSIONS;
        let file = temporary.as_file();
        let whole = file.set_modified(modified).and_then(|()| file.set_permissions(Permissions::from_mode(mode)));
        whole.map_err(|error| unwritten(&path, &error))?;
        let named = if force { temporary.persist(&path) } else { temporary.persist_noclobber(&path) };
        match named {
            Ok(_) => Ok(path),
            // An array includes the reruns of its tasks, so a script that fetches both gets those files twice.
            Err(error) if error.error.kind() == io::ErrorKind::AlreadyExists => {
                let is_copy = path.symlink_metadata().is_ok_and(|meta| may_be_copy(&meta, &left));
                if is_copy && are_equal(error.file.path(), &path).unwrap_or(false) {
                    Ok(path)
                } else {
                    Err(exists(&path))
                }
            }
            Err(error) => Err(unwritten(&path, &error.error)),
        }
    }
}

/// Whether an existing file has the size and time that a download gives it.
fn may_be_copy(meta: &Metadata, left: &v1::LeftFile) -> bool {
    let modified = UNIX_EPOCH + Duration::from_millis(left.modified_unix_ms);
    meta.is_file() && meta.len() == left.size && meta.modified().is_ok_and(|time| time == modified)
}

fn are_equal(one: &Path, other: &Path) -> io::Result<bool> {
    let (mut one, mut other) = (BufReader::with_capacity(1 << 20, File::open(one)?), File::open(other)?);
    let mut expected = Vec::new();
    loop {
        let block = one.fill_buf()?;
        expected.resize(block.len(), 0);
        other.read_exact(&mut expected)?;
        if block.is_empty() || block != expected {
            return Ok(block.is_empty() && other.read(&mut [0])? == 0);
        }
        one.consume(expected.len());
    }
}

/// Creates the missing directories down to `dir`, whose mode is the last of `modes`. Those below `to` are no more open
/// to others than their originals.
fn create_directories(dir: &Path, to: &Path, modes: &[u32]) -> io::Result<()> {
    let mut builder = DirBuilder::new();
    if let Some((parent, (mode, above))) = dir.parent().zip(modes.split_last()).filter(|_| dir != to && !dir.is_dir()) {
        create_directories(parent, to, above)?;
        builder.mode((mode & PERMISSIONS) | 0o700);
    }
    builder.recursive(true).create(dir)
}

/// The path of a copy. It stays below `to`, whatever name the agent sends.
fn place(to: &Path, above: &Path, name: &Path) -> Result<PathBuf, Failure> {
    let name = name.strip_prefix(above).unwrap_or(name);
    if name.as_os_str().is_empty() || !name.components().all(|part| matches!(part, Component::Normal(_))) {
        return Err(Failure::new(FAILURE, format!("the agent sent an invalid file path: {}", name.display())));
    }
    Ok(to.join(name))
}

fn exists(path: &Path) -> Failure {
    Failure::new(CONFLICT, format!("{} already exists", path.display()))
        .advise("use --force to overwrite it, or --to DIR to choose another directory")
}

fn unwritten(path: &Path, error: &io::Error) -> Failure {
    Failure::new(FAILURE, format!("cannot write {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use proto::v1::agent_files_server::{AgentFiles, AgentFilesServer};
    use proto::{Identity, error, reason};
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::{Request, Response, Status};

    use super::*;

    /// Has a few files, and breaks off the transfer of `half`.
    struct Agent;

    #[tonic::async_trait]
    impl AgentFiles for Agent {
        type FetchFilesStream = tokio_stream::Iter<std::vec::IntoIter<Result<v1::FilePiece, Status>>>;

        async fn fetch_files(
            &self,
            request: Request<v1::FetchFilesRequest>,
        ) -> Result<Response<Self::FetchFilesStream>, Status> {
            let request = request.into_inner();
            let head = |path: &'static str| v1::LeftFile {
                path: path.into(),
                size: 4,
                mode: Some(0o644),
                ..Default::default()
            };
            let begin = |path| v1::FilePiece { file: Some(head(path)), ..Default::default() };
            let data = |data: &'static str| v1::FilePiece { data: data.into(), ..Default::default() };
            let hole = |hole_bytes| v1::FilePiece { hole_bytes, ..Default::default() };
            let end = || v1::FilePiece { end: true, ..Default::default() };
            let pieces = match &request.path[..] {
                b"out/ckpt" => {
                    vec![begin("out/ckpt/a"), data("mo"), data("re"), end(), begin("out/ckpt/3/empty"), end()]
                }
                b"sparse" if request.accepts_holes => vec![begin("sparse"), hole(2), data("x"), hole(1), end()],
                b"half" => vec![begin("half"), data("ha")],
                _ => return Err(error::refusal(reason::NOT_FOUND, "there is no such file")),
            };
            Ok(Response::new(tokio_stream::iter(pieces.into_iter().map(Ok).collect::<Vec<_>>())))
        }

        async fn look(&self, _: Request<v1::LookRequest>) -> Result<Response<v1::LookReply>, Status> {
            Err(Status::unimplemented("it only has files"))
        }
    }

    #[tokio::test]
    async fn fetch_copies_a_whole_directory_and_discards_partial_files() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = tonic::transport::Server::builder().add_service(AgentFilesServer::new(Agent));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        let source = Source {
            job_id: 17,
            token: 7,
            node: "gpu1".into(),
            address,
            permit: None,
            shard: None,
            removed_paths: Vec::new(),
            log_end: None,
        };
        let client = Client::new(vec!["127.0.0.1:1".to_owned()], Identity::default());
        let to = tempfile::tempdir().unwrap();
        let fetch = async |source: &Source, path: &str| {
            copy(&client, source, &Wanted::new(Path::new(path)).literal(), (to.path(), false), &Some, &mut |_| {}).await
        };
        assert_eq!(fetch(&source, "out/ckpt").await.unwrap(), 2);
        assert_eq!(fs::read(to.path().join("ckpt/a")).unwrap(), b"more");
        assert_eq!(fs::read(to.path().join("ckpt/3/empty")).unwrap(), b"");
        assert_eq!(fetch(&source, "out/ckpt").await.unwrap_err().code, CONFLICT);
        assert_eq!(fetch(&source, "none").await.unwrap_err().code, NOT_FOUND);
        assert_eq!(fetch(&source, "half").await.unwrap_err().code, UNAVAILABLE);
        assert_eq!(fs::read_dir(to.path()).unwrap().count(), 1, "nothing is left of half a file");
        fetch(&source, "sparse").await.unwrap();
        assert_eq!(fs::read(to.path().join("sparse")).unwrap(), b"\0\0x\0");
    }

    #[test]
    fn skipped_symlinks_are_reported() {
        let piece = v1::FilePiece { left_out: "data".into(), ..Default::default() };
        let message = without(&link(&piece).into_iter().collect::<Vec<_>>()).unwrap();
        assert!(message.ends_with("the job's directory: data."), "{message}");
        assert!(without(&vec!["x".to_owned(); 12]).unwrap().ends_with("x and 2 more."));
        assert_eq!((without(&[]), link(&v1::FilePiece::default())), (None, None));
    }

    #[test]
    fn fetched_files_stay_inside_the_destination_directory() {
        let place = |requested: &str, name: &str| {
            let above = Path::new(requested).parent().unwrap_or(Path::new(""));
            super::place(Path::new("/to"), above, Path::new(name)).ok()
        };
        assert_eq!(place("model.pt", "model.pt"), Some("/to/model.pt".into()));
        assert_eq!(place("ckpt/model.pt", "ckpt/model.pt"), Some("/to/model.pt".into()));
        assert_eq!(place("out/ckpt", "out/ckpt/3/model.pt"), Some("/to/ckpt/3/model.pt".into()));
        assert_eq!(place(".", "out/ckpt"), Some("/to/out/ckpt".into()));
        assert_eq!(place("x", "../x"), None);
        assert_eq!(place("x", "/etc/x"), None);
    }

    #[test]
    fn fetch_overwrites_only_with_force_and_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("model.pt");
        let begin = |force| PartialFile::begin(left(), Path::new(""), dir.path(), force);
        fn left() -> v1::LeftFile {
            v1::LeftFile { path: "model.pt".into(), mode: Some(0o755), modified_unix_ms: 1_000, ..Default::default() }
        }
        let mut first = begin(false).unwrap();
        first.temporary.write_all(b"new").unwrap();
        assert!(!path.exists());
        // Another command creates the file in the meantime.
        fs::write(&path, "old").unwrap();
        assert_eq!(first.finish(false).unwrap_err().code, CONFLICT);
        assert_eq!(begin(false).map(|_| ()).unwrap_err().code, CONFLICT);
        let mut second = begin(true).unwrap();
        second.temporary.write_all(b"new").unwrap();
        second.finish(true).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o755);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "nothing is left beside it");
    }

    #[test]
    fn an_existing_file_is_accepted_only_if_it_is_an_earlier_copy() {
        let dir = tempfile::tempdir().unwrap();
        let fetch = |content: &str, modified_unix_ms| {
            let left = v1::LeftFile { path: "loss".into(), size: 3, modified_unix_ms, ..Default::default() };
            let mut file = PartialFile::begin(left, Path::new(""), dir.path(), false)?;
            file.append(0, content.as_bytes()).unwrap();
            file.finish(false)
        };
        let codes = [("0.1", 7_000), ("0.1", 7_000), ("0.2", 7_000), ("0.1", 8_000)]
            .map(|(content, time)| fetch(content, time).err().map(|failure| failure.code));
        assert_eq!(codes, [None, None, Some(CONFLICT), Some(CONFLICT)]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_fetched_file_is_never_setuid_or_setgid() {
        let dir = tempfile::tempdir().unwrap();
        let left = v1::LeftFile { path: "tool".into(), mode: Some(0o7750), ..Default::default() };
        let path = PartialFile::begin(left, Path::new(""), dir.path(), false).unwrap().finish(false).unwrap();
        assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o7777, 0o750);
    }
}
