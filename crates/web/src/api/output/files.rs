//! The files that an attempt left in its directory, relayed from its agent.

use std::collections::BTreeMap;
use std::path::Path;

use api_model::gang_files::{Digests, FileUnion, first_ranks, path_of};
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
/// The most that a replica reads to compare the versions of a file, since the client waits for its response meanwhile.
const MAX_COMPARED_BYTES: u64 = 512 << 20;

/// The agents that a request reads. The key is the first rank on each one's node, or the rank that was requested.
type Sources = BTreeMap<u32, RankAgent>;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct FileParams {
    #[schemars(range(max = MAX_JOB_ID))]
    id: u64,
    /// The path from the file listing. Slashes need no escaping.
    #[schemars(length(min = 1, max = 4_096))]
    path: String,
    /// Only the node of this rank. Defaults to all nodes, which must not have written different files at this path.
    rank: Option<u32>,
    /// Defaults to the latest attempt.
    #[schemars(range(min = 1))]
    attempt: Option<u32>,
    /// If the final files of a job's persistent directory are unreachable, read a copy from before its end.
    allow_stale: bool,
}

async fn sources(cx: &Context, params: &FileParams) -> Result<Sources, Problem> {
    if params.path.contains('\0') {
        return Err(Problem::invalid_field(
            "path",
            format!("{:?}; a file name cannot contain a NUL byte", params.path),
        ));
    }
    let (job, _) = agent::watch_with_permit(&cx.rpc, params.id).await?;
    let ranks = params.rank.map_or_else(|| first_ranks(&job, params.attempt), |rank| vec![rank]);
    let find = |rank| Ok((rank, RankAgent::find_files(&job, params.attempt, rank, params.allow_stale)?));
    ranks.into_iter().map(find).collect()
}

/// The files below `path` on a gang's nodes. A node that cannot be read is an error.
async fn merge(host: &dyn Host, sources: &Sources, path: &str) -> Result<FileUnion, Problem> {
    let mut union = FileUnion::default();
    let mut missing = None;
    for (&rank, source) in sources {
        match add_node(host, source, path, (&mut union, rank)).await {
            Ok(refusal) => missing = missing.or(refusal),
            Err(problem) if rank == 0 => return Err(problem),
            Err(problem) => return Err(problem.with_advice("rank=0 reads only the job's first node")),
        }
    }
    match missing {
        Some(problem) if union.is_empty() => Err(problem),
        _ => Ok(union),
    }
}

/// The rank whose node has the file at `path`. Refuses to choose among different versions.
async fn rank_with_file(host: &dyn Host, sources: &Sources, path: &str) -> Result<u32, Problem> {
    let mut union = merge(host, sources, path).await?;
    let Some(named) = union.named(Path::new(path)).map(Path::to_owned) else {
        // The node of any file will tell that the path is a directory.
        return Ok(union.files().next().map_or(0, |file| file.rank));
    };
    let is_comparable = union.bytes_to_compare() <= MAX_COMPARED_BYTES;
    if is_comparable {
        let digests = digests(host, sources, &union, path).await?;
        union.merge_equal(&digests);
    }
    if union.is_ambiguous(&named) {
        let finding = if is_comparable { "differs between" } else { "is too large to compare between" };
        let detail = format!("{path:?} {finding} the nodes of ranks {}", union.ranks_at(&named));
        let problem = Problem::new(StatusCode::CONFLICT, proto::reason::CONFLICT, detail);
        return Err(problem.with_advice("choose one with rank=N"));
    }
    Ok(union.versions(&named)[0].rank)
}

/// Reads the versions of the file at `path`, if they may be equal.
async fn digests(host: &dyn Host, sources: &Sources, union: &FileUnion, path: &str) -> Result<Digests, Problem> {
    let mut digests = Digests::default();
    for (&rank, source) in sources {
        if union.requests_to_compare(rank, Path::new(path)).is_empty() {
            continue;
        }
        let mut pieces = request(host, source, path, false).await?;
        while let Some(piece) = source.call(pieces.message()).await? {
            digests.add(rank, &piece);
        }
    }
    Ok(digests)
}

/// Returns the node's refusal if it has the attempt's directory, but not the path.
async fn add_node(
    host: &dyn Host,
    source: &RankAgent,
    path: &str,
    (union, rank): (&mut FileUnion, u32),
) -> Result<Option<Problem>, Problem> {
    let listed = async {
        let mut pieces = request(host, source, path, true).await?;
        while let Some(piece) = source.call(pieces.message()).await? {
            piece.file.into_iter().for_each(|file| union.add(rank, file));
            if union.len() > MAX_MERGED_FILES {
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
    /// Only the node of this rank. Defaults to all nodes: a path is listed for each one that wrote it.
    rank: Option<u32>,
    /// Defaults to the latest attempt.
    #[schemars(range(min = 1))]
    attempt: Option<u32>,
    /// If the final files of a job's persistent directory are unreachable, read a copy from before its end.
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
    /// Its permission bits, such as 420 for 0644.
    mode: u32,
    /// Those of the directories above it, from the requested one down to its parent.
    directory_modes: Vec<u32>,
    /// The node that it is read from.
    node: String,
    /// The rank with which to request this version of the file.
    rank: u32,
}

impl File {
    fn new(file: &v1::LeftFile, rank: u32, source: &RankAgent) -> Self {
        Self {
            path: String::from_utf8_lossy(&file.path).into_owned(),
            size: file.size,
            modified: view::Timestamp::optional(file.modified_unix_ms.try_into().unwrap_or(0)),
            executable: file.executable,
            mode: file.mode(),
            directory_modes: file.directory_modes.clone(),
            node: source.node.clone(),
            rank,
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
    let sources = sources(&cx, &params).await?;
    let first_rank = rank.unwrap_or(0);
    let first = &sources[&first_rank];
    let (attempt, node) = (first.attempt, first.node.clone());
    // One more than the page has, if there are that many.
    let mut files = Vec::new();
    if sources.len() == 1 {
        let mut pieces = request(host, first, &params.path, true).await?;
        let mut seen = 0;
        while files.len() <= limit
            && let Some(piece) = first.call(pieces.message()).await?
        {
            let Some(file) = piece.file else { continue };
            seen += 1;
            files.extend((seen > before).then(|| File::new(&file, first_rank, first)));
        }
    } else {
        let union = merge(host, &sources, &params.path).await?;
        let page = union.files().skip(before).take(limit + 1);
        files.extend(page.map(|it| File::new(&it.file, it.rank, &sources[&it.rank])));
    }
    let next_page = (files.len() > limit).then(|| (before + limit).to_string());
    files.truncate(limit);
    Ok(Json(Files { attempt, node, files, next_page }))
}

pub(super) async fn fetch(cx: Context, Params(params): Params<FileParams>) -> Result<Response, Problem> {
    let permit = cx.state.stream_permit()?;
    let (host, named) = (&*cx.state.host, Path::new(&params.path));
    let sources = sources(&cx, &params).await?;
    let rank = if sources.len() == 1 {
        params.rank.unwrap_or(0)
    } else {
        rank_with_file(host, &sources, &params.path).await?
    };
    let source = sources[&rank].clone();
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
