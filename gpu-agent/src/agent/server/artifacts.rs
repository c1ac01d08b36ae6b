//! Serves the files that jobs left in their work directories, through a worker. Also tells replicas whether this node
//! meets a job's requirements.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use job_runtime::work_mount;
use proto::v1::agent_files_server::AgentFiles;
use proto::v1::{FetchFilesRequest, FilePiece, LookReply, LookRequest};
use proto::{Message, error, reason};
use tokio::task::block_in_place;
use tonic::{Request, Response, Status};
use trust::{PeerInfo, Role, Via};
use vocabulary::checkpoint::tree_name;
use vocabulary::removal::{is_everything, is_removed};

use super::logs::{NodeService, missing};
use crate::agent::data_dir::attempts::Attempts;
use crate::agent::data_dir::results::UNSYNCED;
use crate::agent::fetch_workers::{Download, FetchWorkers, Next};
use crate::agent::files::trees::stored_dir;
use crate::agent::workers::Owner;
use crate::worker::fetch::{Fetch, FetchError, not_found};
use crate::worker::manifest;

type Pieces = BoxStream<'static, Result<FilePiece, Status>>;

#[tonic::async_trait]
impl AgentFiles for NodeService {
    type FetchFilesStream = Pieces;

    async fn fetch_files(
        &self,
        request: Request<FetchFilesRequest>,
    ) -> Result<Response<Self::FetchFilesStream>, Status> {
        self.check_cluster(&request)?;
        let caller = request.extensions().get::<PeerInfo>().cloned();
        let request = request.into_inner();
        self.check_reader(request.token, request.permit.as_ref(), caller.as_ref())?;
        let (is_unsynced, prepared) = block_in_place(|| {
            let is_unsynced = request.shard.is_none() && self.attempts.has_unsynced_results(request.token);
            (is_unsynced, prepare(&self.attempts, &request))
        });
        let pieces = pieces(self.attempts.clone(), self.fetch_workers.clone(), prepared);
        Ok(Response::new(if is_unsynced { unsynced(pieces) } else { pieces }))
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

/// `None` if the attempt left no files.
fn prepare(attempts: &Attempts, request: &FetchFilesRequest) -> Result<Option<(Owner, Fetch)>, Status> {
    let token = request.token;
    let work = attempts.home(token);
    let aliases = attempts.work_names(token);
    let failed = |error: io::Error| Status::internal(format!("{}: {error}", work.display()));
    let path = Path::new(OsStr::from_bytes(&request.path));
    // The job may have printed an absolute path.
    let mut relative = work_mount::relative(path, &aliases);
    if relative.is_none() && request.shard.is_some() {
        // This node may have only a copy, and no record of the attempt.
        relative = work_mount::below_any_run(path);
    }
    let path = relative.unwrap_or(path);
    let path: PathBuf = path.components().filter(|part| *part != Component::CurDir).collect();
    if is_removed(&request.removed_paths, &path) {
        let what = if is_everything(&request.removed_paths) { "the job's files were" } else { "that path was" };
        return Err(error::refusal(reason::NOT_FOUND, format!("{what} removed with ares rm")));
    }
    let fetch = |work, manifest| Fetch {
        work,
        aliases: aliases.clone(),
        manifest,
        path: path.clone().into(),
        list: request.list,
        accepts_holes: request.accepts_holes,
        removed_paths: request.removed_paths.clone(),
        only_checks_path: request.only_checks_path,
    };
    if let Some(shard) = request.shard {
        // The permit is for the attempt, so the shard must be one of its own.
        let tree = stored_dir(attempts, &tree_name(token, shard.sequence, shard.index)).unwrap_or_default();
        let gone = |_| error::refusal(reason::NOT_FOUND, "its copy of the persistent directory has been deleted");
        return Ok(Some((Owner::of_dir(&tree).map_err(gone)?, fetch(tree, PathBuf::new()))));
    }
    match attempts.has_files(token) {
        Ok(true) => {
            let manifest = attempts.dir(token).join(manifest::FILE);
            let owner = attempts.owner(token).map_err(failed)?;
            Ok(Some((owner, fetch(work, manifest))))
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(error)),
        Err(_) if !attempts.is_packed(token) => {
            Err(if attempts.dir(token).exists() && attempts.removed(token).is_none() {
                error::refusal(reason::NOT_FOUND, "its files were deleted on this machine")
            } else {
                missing(attempts, token)
            })
        }
        _ if path.as_os_str().is_empty() => Ok(None),
        _ => Err(status(not_found(&path))),
    }
}

/// Reads from the worker only as fast as the client does. Dropping the stream kills the worker.
fn pieces(attempts: Attempts, pool: FetchWorkers, prepared: Result<Option<(Owner, Fetch)>, Status>) -> Pieces {
    let start = async move {
        let Some((owner, fetch)) = prepared? else { return Ok(None) };
        pool.start(attempts.workers(), owner, fetch).await.map(Some).map_err(worker_failure)
    };
    stream::once(start).map_ok(|download| stream::try_unfold(download, next_piece)).try_flatten().boxed()
}

/// Sends what is there, since it may well be intact, and then fails. Clients show the message of `INTERNAL`.
fn unsynced(pieces: Pieces) -> Pieces {
    let flag = |mut piece: FilePiece| {
        piece.file.iter_mut().for_each(|file| file.unsynced = true);
        piece
    };
    let explain = |status: Status| Status::internal(format!("{}; {UNSYNCED}", status.message()));
    pieces.map_ok(flag).map_err(explain).chain(stream::iter([Err(Status::internal(UNSYNCED))])).boxed()
}

async fn next_piece(download: Option<Download>) -> Result<Option<(FilePiece, Option<Download>)>, Status> {
    let Some(download) = download else { return Ok(None) };
    match download.next().await.map_err(worker_failure)? {
        Next::Piece(data, download) => {
            let piece = FilePiece::decode(Bytes::from(data)).map_err(|error| Status::internal(error.to_string()))?;
            Ok(Some((piece, Some(download))))
        }
        Next::End(result) => result.map(|()| None).map_err(status),
    }
}

fn worker_failure(error: io::Error) -> Status {
    match error.kind() {
        io::ErrorKind::ResourceBusy => error::refusal(reason::BUSY, error.to_string()),
        _ => Status::internal(format!("cannot read the job's files: {error}")),
    }
}

fn status(error: FetchError) -> Status {
    match error {
        FetchError::NotFound(message) => error::refusal(reason::NOT_FOUND, message),
        FetchError::Invalid(message) => Status::invalid_argument(message),
        FetchError::Unreadable(message) => Status::internal(message),
    }
}
