//! The files that a job left in its attempt's own directory.

use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use api_model::request::site_defaults::is_persist_off;
use api_model::view::persisted_copy;
use proto::v1::agent_files_client::AgentFilesClient;
use proto::{Client, v1};
use tonic::{Code, Status, Streaming};
use vocabulary::checkpoint::SEQUENCE_AFTER_EXIT;

use super::source::{OutputSelector, Source, agent_timeout, gone, is_refusal, readable, source};
use crate::connect::calls::named;
use crate::connect::follow::Follower;
use crate::exit::{CONFLICT, FAILURE, Failure, NOT_FOUND, UNAVAILABLE};

/// Most files that are counted after a job's end, and the time limit for counting.
const MAX_COUNTED_FILES: usize = 1_000;
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// Like [`source`], but names a copy of the job's persistent directory if its own node cannot serve that. Also returns
/// a remark on such a copy. One from before the job's end is an error, unless `allows_stale` is set.
pub async fn source_of_files(
    follower: &Follower,
    job: &v1::Job,
    which: OutputSelector,
    allows_stale: bool,
) -> Result<Option<(Source, Option<String>)>, Failure> {
    let copy = match which.attempt {
        Some(_) => None,
        None => persisted_copy(job, which.rank, allows_stale).map_err(|message| {
            Failure::new(CONFLICT, message).advise("bring the node back, or add --allow-stale to read that copy")
        })?,
    };
    let Some(copy) = copy else {
        let Some(own) = source(follower, job, which).await? else { return Ok(None) };
        return Ok(Some(match stand_in(&follower.client, job, which, &own).await {
            Some((copy, remark)) => (copy, Some(remark)),
            None => (own, None),
        }));
    };
    let (node, address, shard) = (copy.node.clone(), copy.address.clone(), copy.shard);
    let mut remark = remark_on_copy(&node, copy.attempt, copy.saved_unix_ms);
    if job.stale_copies.contains(copy) {
        remark.push_str(" It lacks what the job wrote afterwards.");
    }
    let token = shard.unwrap_or_default().token;
    let (permit, removed_paths) = (job.permit.clone(), api_model::view::removed_paths(job, token));
    Ok(Some((
        Source { job_id: job.id, token, node, address, permit, shard, removed_paths, log_end: None },
        Some(remark),
    )))
}

/// The only part of the job's directory that a copy has. `None` if that is all of it.
pub fn copied_part(job: &v1::Job) -> Option<PathBuf> {
    let body = job.spec.as_ref()?.body.as_ref().filter(|body| !matches!(body.persist.as_str(), "" | "."))?;
    let in_upload = body.upload.as_ref().map_or("", |upload| &upload.directory);
    let start = body.parent.as_ref().map_or(in_upload, |parent| &parent.directory);
    let path = Path::new(start).join(&body.persist);
    Some(path.components().filter(|part| *part != Component::CurDir).collect())
}

fn remark_on_copy(node: &str, attempt: u32, saved_unix_ms: i64) -> String {
    let moment = crate::output::humanize::moment(saved_unix_ms);
    format!("Reading the copy of the persistent directory on {node}, from attempt {attempt} at {moment}.")
}

/// A copy and its remark, if the attempt's own node does not respond. The cluster names a copy only once it has noticed
/// that. Only the version after the exit will do, since the node's own files are newer than any other.
async fn stand_in(client: &Client, job: &v1::Job, which: OutputSelector, own: &Source) -> Option<(Source, String)> {
    let spec = job.spec.as_ref()?;
    let (last, newest) = (job.attempts.last()?, job.checkpoint_snapshots.first()?);
    let is_of_last_attempt = which.attempt.is_none() && last.token == own.token && newest.attempt == last.attempt;
    let others: Vec<&String> = newest.nodes.iter().filter(|node| **node != own.node).collect();
    if is_persist_off(spec) || !is_of_last_attempt || others.is_empty() {
        return None;
    }
    if probe(client, own).await != Err(UNAVAILABLE) {
        return None;
    }
    let index = which.rank / spec.shape.as_ref()?.ranks_per_node.max(1);
    let shard = Some(v1::ShardId { token: own.token, sequence: SEQUENCE_AFTER_EXIT, index });
    for node in client.list_nodes(named(others)).await.ok()?.nodes {
        let copy = Source { node: node.name, address: node.address, shard, ..own.clone() };
        if probe(client, &copy).await.is_ok() {
            let remark = remark_on_copy(&copy.node, newest.attempt, newest.saved_unix_ms);
            return Some((copy, remark));
        }
    }
    None
}

/// Asks for the start of a listing. The error is an exit code.
pub async fn probe(client: &Client, source: &Source) -> Result<(), u8> {
    let first_piece = async {
        let mut pieces = open(client, source, Path::new(""), true).await.map_err(|failure| failure.code)?;
        pieces.message().await.map(drop).map_err(|status| refused(source, status).code)
    };
    tokio::time::timeout(agent_timeout(client), first_piece).await.unwrap_or(Err(UNAVAILABLE))
}

/// The files below a path, or with `list` only their names.
pub async fn open(
    client: &Client,
    source: &Source,
    path: &Path,
    list: bool,
) -> Result<Streaming<v1::FilePiece>, Failure> {
    let transport = client.transport_to_agent(&source.address)?;
    let path = path.as_os_str().as_bytes().to_vec().into();
    let mut request = v1::FetchFilesRequest {
        token: source.token,
        path,
        list,
        permit: source.permit.clone(),
        shard: source.shard,
        accepts_holes: true,
        removed_paths: source.removed_paths.clone(),
        only_checks_path: false,
    };
    let mut files = AgentFilesClient::new(transport).max_decoding_message_size(proto::client::MAX_MESSAGE);
    let mut answer = files.fetch_files(request.clone()).await;
    if source.permit.is_some() && answer.as_ref().is_err_and(is_refusal) {
        // The permit expired while earlier files were copied.
        request.permit = readable(client, source.job_id).await?.permit;
        answer = files.fetch_files(request).await;
    }
    Ok(answer.map_err(|status| refused(source, status))?.into_inner())
}

/// Why the agent hands out no files.
pub fn refused(source: &Source, status: Status) -> Failure {
    match status.code() {
        Code::NotFound => Failure::new(NOT_FOUND, format!("node {}: {}", source.node, status.message())),
        Code::InvalidArgument | Code::Internal => {
            Failure::new(FAILURE, format!("node {}: {}", source.node, status.message()))
        }
        _ => gone(source, Some(status)),
    }
}

/// The hint of `ares run` about files in a fresh directory, if there are any and their node answers in time.
pub async fn artifacts_hint(follower: &Follower, job: &v1::Job) -> Option<String> {
    let is_fresh = job.spec.as_ref()?.body.as_ref()?.cwd.is_empty();
    if !is_fresh {
        return None;
    }
    let counted = async {
        let source = source(follower, job, OutputSelector::default()).await.ok()??;
        let mut pieces = open(&follower.client, &source, Path::new(""), true).await.ok()?;
        let mut count = 0;
        while let Some(piece) = pieces.message().await.ok()?.filter(|_| count <= MAX_COUNTED_FILES) {
            count += usize::from(piece.file.is_some());
        }
        Some((count, source.node))
    };
    let (count, node) = tokio::time::timeout(COUNT_TIMEOUT, counted).await.ok()??;
    format_hint(count, &node, job.id)
}

fn format_hint(count: usize, node: &str, job_id: u64) -> Option<String> {
    let files = match count {
        0 => return None,
        1 => "1 file".to_owned(),
        2..=MAX_COUNTED_FILES => format!("{count} files"),
        _ => format!("more than {MAX_COUNTED_FILES} files"),
    };
    Some(format!("It left {files} on {node}: ares fetch {job_id}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fetch_hint_gives_the_file_count_and_node() {
        assert_eq!(format_hint(0, "n1", 2_055), None);
        assert_eq!(format_hint(1, "n1", 2_055).unwrap(), "It left 1 file on n1: ares fetch 2055");
        assert_eq!(format_hint(1_001, "n1", 2_055).unwrap(), "It left more than 1000 files on n1: ares fetch 2055");
    }
}
