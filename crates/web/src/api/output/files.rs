//! The files that an attempt left in its directory, relayed from its agent.

use std::path::Path;

use api_model::gang_files::{FileUnion, first_ranks, path_of};
use api_model::view;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_SECURITY_POLICY};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use futures::stream;
use proto::v1;
use proto::v1::agent_files_client::AgentFilesClient;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tonic::Streaming;

use super::agent::{self, ATTEMPT_HEADER, RankAgent};
use crate::api::params::{MAX_JOB_ID, MAX_PAGE_SIZE};
use crate::extract::{Context, Params};
use crate::problem::Problem;
use crate::response::{self, Json};
use crate::state::Host;

/// The most files of a gang that a replica merges for one request.
const MAX_MERGED_FILES: usize = 250_000;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct FileParams {
    #[schemars(range(max = MAX_JOB_ID))]
    id: u64,
    /// The path from the file listing. Slashes need no escaping.
    #[schemars(length(min = 1, max = 4_096))]
    path: String,
    /// Only the node of this rank. Defaults to all nodes, of which the lowest rank that wrote a file wins.
    rank: Option<u32>,
    /// Defaults to the latest attempt.
    #[schemars(range(min = 1))]
    attempt: Option<u32>,
    /// If the final files of a job with `persist` are unreachable, read a copy from before its end.
    allow_stale: bool,
}

/// The agents that a request reads, in the order of their ranks. One that cannot be found matters only if it is needed.
async fn sources(cx: &Context, params: &FileParams) -> Result<(RankAgent, Vec<Result<RankAgent, Problem>>), Problem> {
    if params.path.contains('\0') {
        return Err(Problem::invalid_field(
            "path",
            format!("{:?}; a file name cannot contain a NUL byte", params.path),
        ));
    }
    let (job, _) = agent::watch_with_permit(&cx.rpc, params.id).await?;
    let find = |rank| RankAgent::find_files(&job, params.attempt, rank, params.allow_stale);
    let others = if params.rank.is_none() { first_ranks(&job, params.attempt).split_off(1) } else { Vec::new() };
    Ok((find(params.rank.unwrap_or(0))?, others.into_iter().map(find).collect()))
}

/// The files below `path` on a gang's nodes, and the agents that were asked. A node that cannot be read is an error.
async fn merge(
    host: &dyn Host,
    (first, others): (RankAgent, Vec<Result<RankAgent, Problem>>),
    path: &str,
) -> Result<(FileUnion, Vec<RankAgent>), Problem> {
    let (mut union, mut sources) = (FileUnion::default(), vec![first]);
    let missing = add_node(host, &sources[0], path, (&mut union, 0)).await?;
    for other in others {
        if union.is_settled(Path::new(path)) {
            break;
        }
        let advise = |problem: Problem| problem.with_advice("rank=0 reads only the job's first node");
        let source = other?;
        add_node(host, &source, path, (&mut union, sources.len())).await.map_err(advise)?;
        sources.push(source);
    }
    match missing {
        Some(problem) if union.files().len() == 0 => Err(problem),
        _ => Ok((union, sources)),
    }
}

/// Returns the node's refusal if it has the attempt's directory, but not the path.
async fn add_node(
    host: &dyn Host,
    source: &RankAgent,
    path: &str,
    (union, node): (&mut FileUnion, usize),
) -> Result<Option<Problem>, Problem> {
    let listed = async {
        let mut pieces = request(host, source, path, true).await?;
        while let Some(piece) = source.call(pieces.message()).await? {
            piece.file.into_iter().for_each(|file| union.add(node, file));
            if union.files().len() > MAX_MERGED_FILES {
                let what =
                    format!("the job's nodes have more than {MAX_MERGED_FILES} files there: name a path or a rank");
                return Err(Problem::from(proto::error::refusal(proto::reason::TOO_LARGE, what)));
            }
        }
        Ok(())
    };
    match listed.await {
        Err(missing) if missing.status == StatusCode::NOT_FOUND => {
            source.call(request(host, source, "", true).await?.message()).await?;
            Ok(Some(missing))
        }
        listed => listed.map(|()| None),
    }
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
    /// Only the node of this rank. Defaults to all nodes, of which the lowest rank that wrote a file wins.
    rank: Option<u32>,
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

/// An attempt's files.
#[derive(Serialize, JsonSchema)]
pub(super) struct Files {
    attempt: u32,
    /// The first node that was read.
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
    /// The node that it is read from.
    node: String,
}

impl File {
    fn new(file: &v1::LeftFile, source: &RankAgent) -> Self {
        Self {
            path: String::from_utf8_lossy(&file.path).into_owned(),
            size: file.size,
            modified: view::Timestamp::optional(file.modified_unix_ms.try_into().unwrap_or(0)),
            executable: file.executable,
            node: source.node.clone(),
        }
    }
}

pub(super) async fn list(cx: Context, Params(params): Params<ListParams>) -> Result<Json<Files>, Problem> {
    let ListParams { id, rank, attempt, allow_stale, path, limit, page } = params;
    let _permit = cx.state.stream_permit()?;
    let wrong = |_| Problem::invalid_field("page", format!("{page:?}; expected the next_page value of a response"));
    let before: usize = if page.is_empty() { 0 } else { page.parse().map_err(wrong)? };
    let (host, limit) = (&*cx.state.host, limit.unwrap_or(MAX_PAGE_SIZE) as usize);
    let params = FileParams { id, path, rank, attempt, allow_stale };
    let (first, others) = sources(&cx, &params).await?;
    let (attempt, node) = (first.attempt, first.node.clone());
    // One more than the page has, if there are that many.
    let mut files = Vec::new();
    if others.is_empty() {
        let (mut pieces, mut seen) = (request(host, &first, &params.path, true).await?, 0);
        while files.len() <= limit
            && let Some(piece) = first.call(pieces.message()).await?
        {
            let Some(file) = piece.file else { continue };
            seen += 1;
            files.extend((seen > before).then(|| File::new(&file, &first)));
        }
    } else {
        let (union, sources) = merge(host, (first, others), &params.path).await?;
        files.extend(union.files().skip(before).take(limit + 1).map(|it| File::new(&it.file, &sources[it.node])));
    }
    let next_page = (files.len() > limit).then(|| (before + limit).to_string());
    files.truncate(limit);
    Ok(Json(Files { attempt, node, files, next_page }))
}

pub(super) async fn fetch(cx: Context, Params(params): Params<FileParams>) -> Result<Response, Problem> {
    let permit = cx.state.stream_permit()?;
    let (host, named) = (&*cx.state.host, Path::new(&params.path));
    let (mut source, others) = sources(&cx, &params).await?;
    if !others.is_empty() {
        let (union, mut sources) = merge(host, (source, others), &params.path).await?;
        // The node of any file will tell that the path is a directory.
        source = sources.swap_remove(union.files().next().map_or(0, |file| file.node));
    }
    let mut pieces = request(host, &source, &params.path, false).await?;
    // Of a directory the agent sends the files below it.
    let is_named = |file: &v1::LeftFile| named.ends_with(path_of(file));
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
