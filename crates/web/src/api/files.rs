//! The files that an attempt left in its directory, relayed from its agent.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use api_model::view;
use axum::http::HeaderValue;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_SECURITY_POLICY};
use axum::response::Response;
use futures::stream;
use proto::v1;
use proto::v1::agent_files_client::AgentFilesClient;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tonic::Streaming;

use super::agent::{self, ATTEMPT_HEADER, RankAgent};
use super::params::{MAX_JOB_ID, MAX_PAGE_SIZE};
use crate::extract::{Context, Params};
use crate::problem::Problem;
use crate::response::{self, Json};
use crate::state::Host;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct FileParams {
    #[schemars(range(max = MAX_JOB_ID))]
    id: u64,
    /// The path from the file listing. Slashes need no escaping.
    #[schemars(length(min = 1, max = 4_096))]
    path: String,
    /// The rank. Defaults to 0.
    rank: u32,
    /// Defaults to the latest attempt.
    #[schemars(range(min = 1))]
    attempt: Option<u32>,
    /// If the final files of a job with `persist` are unreachable, read a copy from before its end.
    allow_stale: bool,
}

async fn open(cx: &Context, params: &FileParams, list: bool) -> Result<(RankAgent, Streaming<v1::FilePiece>), Problem> {
    if params.path.contains('\0') {
        return Err(Problem::invalid_field(
            "path",
            format!("{:?}; a file name cannot contain a NUL byte", params.path),
        ));
    }
    let (job, _) = agent::watch_with_permit(&cx.rpc, params.id).await?;
    let source = RankAgent::find_files(&job, params.attempt, params.rank, params.allow_stale)?;
    let pieces = request(&*cx.state.host, &source, &params.path, list).await?;
    Ok((source, pieces))
}

/// The files below `path`, or with `list` only their names.
pub(crate) async fn request(
    host: &dyn Host,
    source: &RankAgent,
    path: &str,
    list: bool,
) -> Result<Streaming<v1::FilePiece>, Problem> {
    let (path, permit) = (path.to_owned().into(), source.permit.clone());
    let request = v1::FetchFilesRequest {
        token: source.token,
        path,
        list,
        permit,
        shard: source.shard,
        removed_paths: source.removed_paths.clone(),
        ..Default::default()
    };
    let mut agent = AgentFilesClient::new(source.agent(host)?);
    Ok(source.call(agent.fetch_files(request)).await?.into_inner())
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct ListParams {
    #[schemars(range(max = MAX_JOB_ID))]
    id: u64,
    /// The rank. Defaults to 0.
    rank: u32,
    /// Defaults to the latest attempt.
    #[schemars(range(min = 1))]
    attempt: Option<u32>,
    /// If the final files of a job with `persist` are unreachable, read a copy from before its end.
    allow_stale: bool,
    /// Only files under this directory.
    #[schemars(length(max = 4_096))]
    path: String,
    /// Maximum number of results.
    #[schemars(range(min = 1, max = MAX_PAGE_SIZE))]
    limit: Option<u32>,
    /// The next_page value from the previous response.
    #[schemars(length(max = 1_024))]
    page: String,
}

/// An attempt's files on one node.
#[derive(Serialize, JsonSchema)]
pub(super) struct Files {
    attempt: u32,
    node: String,
    files: Vec<File>,
    next_page: Option<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct File {
    path: String,
    /// In bytes.
    size: u64,
    modified: Option<view::Timestamp>,
    executable: bool,
}

pub(super) async fn list(cx: Context, Params(params): Params<ListParams>) -> Result<Json<Files>, Problem> {
    let ListParams { id, rank, attempt, allow_stale, path, limit, page } = params;
    let _permit = cx.state.stream_permit()?;
    let wrong = |_| Problem::invalid_field("page", format!("{page:?}; expected the next_page value of a response"));
    let before: usize = if page.is_empty() { 0 } else { page.parse().map_err(wrong)? };
    let (source, mut pieces) = open(&cx, &FileParams { id, path, rank, attempt, allow_stale }, true).await?;
    let (mut files, mut seen, mut next_page) = (Vec::new(), 0, None);
    while let Some(piece) = source.call(pieces.message()).await? {
        let Some(file) = piece.file else { continue };
        if files.len() == limit.unwrap_or(MAX_PAGE_SIZE) as usize {
            next_page = Some(seen.to_string());
            break;
        }
        seen += 1;
        if seen > before {
            files.push(File {
                path: String::from_utf8_lossy(&file.path).into_owned(),
                size: file.size,
                modified: view::Timestamp::optional(file.modified_unix_ms.try_into().unwrap_or(0)),
                executable: file.executable,
            });
        }
    }
    Ok(Json(Files { attempt: source.attempt, node: source.node, files, next_page }))
}

pub(super) async fn fetch(cx: Context, Params(params): Params<FileParams>) -> Result<Response, Problem> {
    let permit = cx.state.stream_permit()?;
    let (source, mut pieces) = open(&cx, &params, false).await?;
    // Of a directory the agent sends the files below it.
    let is_named = |file: &v1::LeftFile| {
        let (named, sent) = (Path::new(&params.path), Path::new(OsStr::from_bytes(&file.path)));
        named.ends_with(sent)
    };
    let first = source.call(pieces.message()).await?;
    let Some(file) = first.and_then(|piece| piece.file).filter(is_named) else {
        let what = format!("{:?} is a directory; /v1/jobs/{}/files lists the files", params.path, params.id);
        return Err(Problem::invalid_field("path", what));
    };
    if file.unsynced {
        let message = "the node lost power or rebooted before the file was synced; ares fetch saves what is left of it";
        return Err(proto::error::refusal(proto::reason::NOT_FOUND, message).into());
    }
    let attempt = source.attempt;
    // If fewer bytes come than were announced, the reader sees the connection break.
    let data = stream::try_unfold((source, pieces, permit), |(source, mut pieces, permit)| async move {
        let piece = source.call(pieces.message()).await?.filter(|piece| !piece.end);
        Ok::<_, Problem>(piece.map(|piece| (piece.data, (source, pieces, permit))))
    });
    let mut response = response::streamed("application/octet-stream", data);
    let headers = response.headers_mut();
    headers.insert(CONTENT_LENGTH, file.size.into());
    // HTML that a job wrote must not run in the replica's origin.
    headers.insert(CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox; default-src 'none'"));
    headers.insert(ATTEMPT_HEADER, attempt.into());
    Ok(response)
}
