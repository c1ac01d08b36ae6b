//! Streams a tree of this node, for another agent or for this one.

use std::io::{self, ErrorKind};

use futures::stream::{self, BoxStream, StreamExt};
use proto::v1::{ReadTreeRequest, Tree, TreeChunk};
use rustix::io::Errno;
use tokio::task::block_in_place;
use tonic::Status;
use vocabulary::checkpoint::INPUT_PREFIX;

use super::stored_dir;
use crate::agent::data_dir::attempts::Attempts;
use crate::agent::data_dir::results::UNSYNCED;
use crate::agent::workers::{Frame, Owner, Worker};
use crate::worker::transfer::{Holes, Pack, Packed, Source, Wanted};

pub type Chunks = BoxStream<'static, Result<TreeChunk, Status>>;

/// Reads from the worker only as fast as the caller does. Dropping the stream kills the worker.
pub async fn read(attempts: &Attempts, request: ReadTreeRequest) -> Result<Chunks, Status> {
    let tree = request.tree.unwrap_or_default();
    // A work directory has no catalog that could be trusted.
    if request.wanted_files.is_some() && tree.name.is_empty() {
        return Err(Status::invalid_argument("only a stored tree has a catalog"));
    }
    // The cluster knows the digests of checkpoints.
    let with_digest = tree.name.is_empty() || tree.name.starts_with(INPUT_PREFIX);
    let holes = if with_digest { Holes::Any } else { Holes::Recorded };
    let tails = request.wanted_tails.as_chunks().0.iter().map(|&[position, offset]| (position, offset)).collect();
    let wanted = request.wanted_files.map(|files| Wanted { files: files.into(), tails });
    let (owner, source) = block_in_place(|| prepare(attempts, tree))?;
    let pack = Pack { source, with_digest, holes, wanted };
    let worker = attempts.workers().start(&owner, pack).await.map_err(status)?;
    Ok(stream::try_unfold(Some(worker), next_chunk).boxed())
}

fn prepare(attempts: &Attempts, Tree { name, token, path }: Tree) -> Result<(Owner, Source), Status> {
    if !name.is_empty() {
        let root = stored_dir(attempts, &name).ok_or_else(|| Status::invalid_argument("invalid tree name"))?;
        let owner = Owner::of_dir(&root).map_err(status)?;
        return Ok((owner, Source { root, ..Source::default() }));
    }
    if attempts.has_files(token).is_err_and(|error| error.kind() == ErrorKind::NotFound) && !attempts.is_packed(token) {
        return Err(Status::data_loss("the job's files were removed"));
    }
    if attempts.has_unsynced_results(token) {
        return Err(Status::data_loss(UNSYNCED));
    }
    Ok((attempts.owner(token).map_err(status)?, attempts.source(token, path)))
}

async fn next_chunk(worker: Option<Worker<Pack>>) -> Result<Option<(TreeChunk, Option<Worker<Pack>>)>, Status> {
    let Some(mut worker) = worker else { return Ok(None) };
    Ok(Some(match worker.receive().await.map_err(status)? {
        Frame::Data(data) => (TreeChunk { data: data.into(), ..Default::default() }, Some(worker)),
        Frame::Done(Packed { digest, is_file }) => {
            let digest = digest.map(Vec::from).unwrap_or_default().into();
            (TreeChunk { digest, is_file, ..Default::default() }, None)
        }
    }))
}

fn status(error: io::Error) -> Status {
    match error.kind() {
        ErrorKind::NotFound => Status::not_found("no such file or directory"),
        ErrorKind::Other | ErrorKind::PermissionDenied => Status::invalid_argument(error.to_string()),
        _ if Errno::from_io_error(&error) == Some(Errno::IO) => Status::data_loss(error.to_string()),
        _ => Status::unavailable(error.to_string()),
    }
}
