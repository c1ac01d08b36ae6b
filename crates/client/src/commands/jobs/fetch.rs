//! `ares fetch`: copies files that a job left in its attempt's own directory, directly from the agent that has them.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{DirBuilder, Permissions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use proto::{Client, v1};
use tempfile::NamedTempFile;

use crate::agents::files::{open, refused};
use crate::agents::source::{OutputSelector, Source, check_rank, ranks, readable, source};
use crate::connect::calls::known;
use crate::connect::follow::Follower;
use crate::connect::{client, runtime};
use crate::exit::{CONFLICT, FAILURE, Failure, NOT_FOUND, Outcome, UNAVAILABLE};
use crate::global::Global;
use crate::output::humanize::{moment, quoted};
use crate::output::progress::{Progress, bar};
use crate::output::{self, Row};
use crate::selectors::JobRef;

/// The bits of a mode that copies keep: never setuid, setgid or sticky, whatever the agent sends.
const PERMISSIONS: u32 = 0o777;

/// Arguments of `ares fetch`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// ID of a running or finished job
    #[arg(value_name = "JOB")]
    job: JobRef,
    /// Files or directories to download, recursively; "." downloads everything [default: list the files]
    #[arg(value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Destination directory [default: the current directory]
    #[arg(long, value_name = "DIR", requires = "paths")]
    to: Option<PathBuf>,
    /// Overwrite existing files
    #[arg(long, requires = "paths")]
    force: bool,
    /// Fetch from the node of this rank (process number)
    #[arg(long, short = 'r', default_value_t = 0, value_name = "N")]
    rank: u32,
    /// Fetch from this attempt [default: the latest]
    #[arg(long, value_name = "N")]
    attempt: Option<u32>,
}

pub const AFTER_HELP: &str = "\
If a job has no working directory, each attempt starts in a new one on its node.
Files there are kept for 30 days after it ends (`ares agent --keep-output`), or
less if the node runs low on disk space.

EXAMPLES:
  ares fetch 17                        # list the files of job 17
  ares fetch 17 model.pt               # download model.pt to the current directory
  ares fetch 17 checkpoints --to /tmp  # download a directory to /tmp/checkpoints
  ares fetch 17_5 .                    # download all files of task 5 of array 17";

pub fn run(args: Args, global: Global) -> Outcome {
    let follower = Follower::new(&client(&global)?, &global);
    let outcome: Outcome = runtime()?.block_on(async {
        let job_id = args.job.resolve(&follower.client).await?;
        let job = readable(&follower.client, job_id).await.map_err(|error| known(error, job_id))?;
        if let Some(array) = job.spec.as_ref().and_then(|spec| spec.array.as_ref()) {
            return Err(of_array(job_id, array, &args.paths));
        }
        check_rank(&job, args.rank)?;
        let which = OutputSelector { rank: args.rank, attempt: args.attempt, ..Default::default() };
        let Some(source) = source(&follower, &job, which).await? else {
            return Err(Failure::new(
                NOT_FOUND,
                format!("job {job_id} left no files: it has not started, and is {}", job.state),
            )
            .advise(format!("see ares why {job_id} for the reason")));
        };
        let per_node = job.spec.as_ref().and_then(|spec| spec.shape.as_ref()).map_or(1, |it| it.ranks_per_node.max(1));
        if args.rank == 0 && ranks(&job) > per_node {
            eprintln!("Job {job_id} has several nodes. This reads only the first; use --rank {per_node} for the next.");
        }
        if args.paths.is_empty() {
            return list(&follower.client, job_id, &source, &global).await;
        }
        let to = args.to.unwrap_or_else(|| PathBuf::from("."));
        let paths: Vec<PathBuf> = args
            .paths
            .iter()
            .map(|path| path.components().filter(|part| *part != Component::CurDir).collect())
            .collect();
        if paths.len() > 1 {
            check_collisions(&follower.client, &source, &paths, &to).await?;
        }
        for path in &paths {
            if copy(&follower.client, &source, path, &to, args.force).await? == 0 {
                eprintln!("There are no files in {}.", Path::new(".").join(path).display());
            }
        }
        Ok(ExitCode::SUCCESS)
    });
    // Messages contain file names that the job chose.
    outcome.map_err(|failure| Failure { message: output::visible(&failure.message), ..failure })
}

/// The refusal for an array, with what to type for one of its tasks.
fn of_array(job_id: u64, array: &v1::Array, paths: &[PathBuf]) -> Failure {
    let first = array.ranges.first().map_or(0, |range| range.first);
    let paths: String = paths.iter().map(|path| format!(" {}", quoted([&path.display().to_string()]))).collect();
    let what = format!("job {job_id} is an array: each of its tasks has files of its own");
    Failure::new(NOT_FOUND, what)
        .advise(format!("use ares fetch {job_id}_{first}{paths} for the files of task {first}"))
}

async fn list(client: &Client, job_id: u64, source: &Source, global: &Global) -> Outcome {
    let mut pieces = open(client, source, Path::new(""), true).await?;
    let (mut rows, mut left_out) = (Vec::new(), Vec::new());
    let outcome = loop {
        let piece = match pieces.message().await {
            Ok(Some(piece)) => piece,
            Ok(None) => break Ok(ExitCode::SUCCESS),
            Err(status) if rows.is_empty() => return Err(refused(source, status)),
            // What could be read is still listed.
            Err(status) => break Err(refused(source, status)),
        };
        left_out.extend(link(&piece));
        report_cache(&piece);
        let Some(file) = piece.file else { continue };
        let name = String::from_utf8_lossy(&file.path).into_owned();
        let modified = i64::try_from(file.modified_unix_ms).unwrap_or(0);
        rows.push(Row {
            cells: vec![name.clone(), file.size.to_string(), moment(modified)],
            json: serde_json::json!({ "path": name, "bytes": file.size, "modified": output::time(modified) }),
            name,
        });
    };
    if rows.is_empty() {
        eprintln!("Job {job_id} left no files in its own directory on {}.", source.node);
    }
    output::rows(global.output, &["FILE", "BYTES", "MODIFIED"], rows);
    without(&left_out).iter().for_each(|message| eprintln!("{message}"));
    outcome
}

fn report_cache(piece: &v1::FilePiece) {
    if !piece.skipped_cache.is_empty() {
        let path = output::visible(&String::from_utf8_lossy(&piece.skipped_cache));
        eprintln!("Skipped the cache {path}; name it to fetch it.");
    }
}

/// The link that this message names as left out.
fn link(piece: &v1::FilePiece) -> Option<String> {
    (!piece.left_out.is_empty()).then(|| String::from_utf8_lossy(&piece.left_out).into_owned())
}

/// The remark on links that are not copied.
fn without(links: &[String]) -> Option<String> {
    const MAX_SHOWN: usize = 10;
    let names = links.iter().take(MAX_SHOWN).map(|link| output::visible(link)).collect::<Vec<_>>().join(", ");
    let more = links.len().saturating_sub(MAX_SHOWN);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    (!links.is_empty())
        .then(|| format!("Skipped symlinks that point to a directory or outside the job's directory: {names}{more}."))
}

/// Refuses different files with the same destination. Errors in listing them are left for the copy to report.
async fn check_collisions(client: &Client, source: &Source, paths: &[PathBuf], to: &Path) -> Result<(), Failure> {
    let mut origins = HashMap::<PathBuf, PathBuf>::new();
    for path in paths {
        let Ok(mut pieces) = open(client, source, path, true).await else { break };
        while let Ok(Some(piece)) = pieces.message().await {
            let Some(file) = piece.file else { continue };
            let name = PathBuf::from(OsStr::from_bytes(&file.path));
            let target = place(to, path.parent().unwrap_or(Path::new("")), &name)?;
            if let Some(other) = origins.insert(target.clone(), name.clone()).filter(|other| *other != name) {
                return Err(Failure::usage(format!("{other:?} and {name:?} would both be copied to {target:?}"))
                    .advise("fetch them separately, each with its own --to DIR"));
            }
        }
    }
    Ok(())
}

/// Copies a file or directory; returns the number of files.
async fn copy(client: &Client, source: &Source, path: &Path, to: &Path, force: bool) -> Result<usize, Failure> {
    let mut pieces = open(client, source, path, false).await?;
    // `ckpt/model.pt` is copied to `model.pt`, and `out/ckpt` to the directory `ckpt`.
    let above = path.parent().unwrap_or(Path::new("")).to_owned();
    let mut coming: Option<PartialFile> = None;
    let (mut copied, mut progress) = (0, Progress::new());
    let mut left_out = Vec::new();
    while let Some(piece) = pieces.message().await.map_err(|status| refused(source, status))? {
        left_out.extend(link(&piece));
        report_cache(&piece);
        if let Some(file) = piece.file {
            coming = Some(PartialFile::begin(file, &above, to, force)?);
        }
        let Some(file) = &mut coming else { continue };
        file.temporary.write_all(&piece.data).map_err(|error| unwritten(&file.path, &error))?;
        file.bytes += piece.data.len() as u64;
        progress.now_and_then(|| file.so_far());
        if piece.end
            && let Some(file) = coming.take()
        {
            println!("{}", file.finish(force)?.display());
            copied += 1;
        }
    }
    without(&left_out).iter().for_each(|message| eprintln!("{message}"));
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
    /// Bytes received so far.
    bytes: u64,
}

impl PartialFile {
    fn begin(left: v1::LeftFile, above: &Path, to: &Path, force: bool) -> Result<Self, Failure> {
        let mut path = place(to, above, Path::new(OsStr::from_bytes(&left.path)))?;
        if left.unsynced {
            path.add_extension("unverified");
        }
        if !force && path.symlink_metadata().is_ok() {
            return Err(exists(&path));
        }
        let dir = path.parent().unwrap_or(to);
        let made = create_directories(dir, to, &left.directory_modes)
            .and_then(|()| NamedTempFile::with_prefix_in(".ares-fetch-", dir));
        let temporary = made.map_err(|error| unwritten(&path, &error))?;
        Ok(Self { path, temporary, left, bytes: 0 })
    }

    fn so_far(&self) -> String {
        let mib = |bytes: u64| bytes.div_ceil(1 << 20);
        bar(mib(self.bytes), mib(self.left.size), &format!("MiB of {}", output::visible(&self.path.to_string_lossy())))
    }

    fn finish(self, force: bool) -> Result<PathBuf, Failure> {
        let Self { path, temporary, left, bytes: _ } = self;
        let modified = UNIX_EPOCH + Duration::from_millis(left.modified_unix_ms);
        let mode = left.mode.unwrap_or(if left.executable { 0o755 } else { 0o644 }) & PERMISSIONS;
        let file = temporary.as_file();
        let whole = file.set_modified(modified).and_then(|()| file.set_permissions(Permissions::from_mode(mode)));
        whole.map_err(|error| unwritten(&path, &error))?;
        let named = if force { temporary.persist(&path) } else { temporary.persist_noclobber(&path) };
        match named {
            Ok(_) => Ok(path),
            Err(error) if error.error.kind() == io::ErrorKind::AlreadyExists => Err(exists(&path)),
            Err(error) => Err(unwritten(&path, &error.error)),
        }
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

    /// Has two files, and breaks off the transfer of `half`.
    struct Agent;

    #[tonic::async_trait]
    impl AgentFiles for Agent {
        type FetchFilesStream = tokio_stream::Iter<std::vec::IntoIter<Result<v1::FilePiece, Status>>>;

        async fn fetch_files(
            &self,
            request: Request<v1::FetchFilesRequest>,
        ) -> Result<Response<Self::FetchFilesStream>, Status> {
            let request = request.into_inner();
            let head = |path: &'static str| v1::LeftFile { path: path.into(), size: 4, ..Default::default() };
            let begin = |path| v1::FilePiece { file: Some(head(path)), ..Default::default() };
            let data = |data: &'static str| v1::FilePiece { data: data.into(), ..Default::default() };
            let end = || v1::FilePiece { end: true, ..Default::default() };
            let pieces = match &request.path[..] {
                b"out/ckpt" => {
                    vec![begin("out/ckpt/a"), data("mo"), data("re"), end(), begin("out/ckpt/3/empty"), end()]
                }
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
    async fn a_directory_comes_whole_and_half_a_file_is_not_kept() {
        let serve = async |knows_files: bool| {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let files = knows_files.then(|| AgentFilesServer::new(Agent));
            let server = tonic::transport::Server::builder().add_optional_service(files);
            tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
            Source { job_id: 17, token: 7, node: "gpu1".into(), address, permit: None }
        };
        let (source, older) = (serve(true).await, serve(false).await);
        let client = Client::new(vec!["127.0.0.1:1".to_owned()], Identity::default());
        let to = tempfile::tempdir().unwrap();
        let fetch = async |source: &Source, path: &str| copy(&client, source, Path::new(path), to.path(), false).await;
        assert_eq!(fetch(&source, "out/ckpt").await.unwrap(), 2);
        assert_eq!(fs::read(to.path().join("ckpt/a")).unwrap(), b"more");
        assert_eq!(fs::read(to.path().join("ckpt/3/empty")).unwrap(), b"");
        assert_eq!(fetch(&source, "out/ckpt").await.unwrap_err().code, CONFLICT);
        assert_eq!(fetch(&source, "none").await.unwrap_err().code, NOT_FOUND);
        assert_eq!(fetch(&source, "half").await.unwrap_err().code, UNAVAILABLE);
        assert_eq!(fs::read_dir(to.path()).unwrap().count(), 1, "nothing is left of half a file");
        assert!(fetch(&older, "a").await.unwrap_err().advice.contains("upgrade and restart the agent"));
    }

    #[test]
    fn links_that_are_left_out_are_named_and_an_array_has_tasks() {
        let piece = v1::FilePiece { left_out: "data".into(), ..Default::default() };
        let message = without(&link(&piece).into_iter().collect::<Vec<_>>()).unwrap();
        assert!(message.ends_with("the job's directory: data."), "{message}");
        assert!(without(&vec!["x".to_owned(); 12]).unwrap().ends_with("x and 2 more."));
        assert_eq!((without(&[]), link(&v1::FilePiece::default())), (None, None));
        let array = v1::Array { ranges: vec![v1::IndexRange { first: 3, last: 9 }], throttle: 0 };
        let advice = of_array(17, &array, &["a b".into()]).advice;
        assert_eq!(advice, "use ares fetch 17_3 'a b' for the files of task 3");
    }

    #[test]
    fn a_copy_lands_below_the_directory_that_was_named() {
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
    fn a_file_is_replaced_only_by_force_and_never_by_half() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("model.pt");
        let begin = |force| PartialFile::begin(left(), Path::new(""), dir.path(), force);
        fn left() -> v1::LeftFile {
            v1::LeftFile { path: "model.pt".into(), executable: true, modified_unix_ms: 1_000, ..Default::default() }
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
    fn a_copy_is_never_setuid_or_setgid() {
        let dir = tempfile::tempdir().unwrap();
        let left = v1::LeftFile { path: "tool".into(), mode: Some(0o7750), ..Default::default() };
        let path = PartialFile::begin(left, Path::new(""), dir.path(), false).unwrap().finish(false).unwrap();
        assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o7777, 0o750);
    }
}
