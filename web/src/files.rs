//! The files that an attempt left in its own directory, passed on from the agent that has them.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use futures::stream;
use proto::v1;
use proto::v1::agent_files_client::AgentFilesClient;
use serde::Deserialize;
use serde_json::json;
use tonic::Streaming;
use tonic::body::Body;
use tonic::codegen::http::header::{CONTENT_DISPOSITION, CONTENT_LENGTH};
use tonic::codegen::http::{HeaderValue, Response, StatusCode};

use crate::answer;
use crate::asked::Asked;
use crate::events::place;
use crate::layer::Common;
use crate::problem::Problem;
use crate::source::{self, ATTEMPT, Source};

/// Files of a page, unless the request names fewer.
const PAGE: usize = 1_000;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Wanted {
    id: u64,
    rank: u32,
    attempt: Option<u32>,
    path: String,
    limit: Option<usize>,
    page: String,
}

async fn open(
    asked: &Asked,
    common: &Common,
    wanted: &Wanted,
    list: bool,
) -> Result<(Source, Streaming<v1::FilePiece>), Problem> {
    if wanted.path.contains('\0') {
        return Err(Problem::of_field("path", format!("{:?}; no name has the character 0", wanted.path)));
    }
    let (job, _) = source::readable(&asked.calls, wanted.id).await?;
    let source = Source::of(&job, wanted.attempt, wanted.rank)?;
    let (path, permit) = (wanted.path.clone().into(), source.permit.clone());
    let request = v1::FetchFilesRequest { token: source.token, path, list, permit };
    let mut agent = AgentFilesClient::new(source.agent(&*common.host)?);
    let pieces = source.answer(agent.fetch_files(request)).await?.into_inner();
    Ok((source, pieces))
}

pub(crate) async fn list(asked: &Asked, common: &Common) -> Result<Response<Body>, Problem> {
    let (wanted, _place): (Wanted, _) = (asked.parameters()?, place(common)?);
    let wrong = |_| Problem::of_field("page", format!("{:?}; it takes the next_page of an answer", wanted.page));
    let before: usize = if wanted.page.is_empty() { 0 } else { wanted.page.parse().map_err(wrong)? };
    let (source, mut pieces) = open(asked, common, &wanted, true).await?;
    let (mut files, mut seen, mut next_page) = (Vec::new(), 0, None);
    while let Some(piece) = source.answer(pieces.message()).await? {
        let Some(file) = piece.file else { continue };
        if files.len() == wanted.limit.unwrap_or(PAGE) {
            next_page = Some(seen.to_string());
            break;
        }
        seen += 1;
        if seen > before {
            let modified = proto::json::time(file.modified_unix_ms.try_into().unwrap_or(0));
            files.push(json!({
                "path": String::from_utf8_lossy(&file.path),
                "size": file.size,
                "modified": Some(modified).filter(|time| !time.is_empty()),
                "executable": file.executable,
            }));
        }
    }
    let document = json!({ "attempt": source.attempt, "node": source.node, "files": files, "next_page": next_page });
    Ok(answer::json(StatusCode::OK, &document))
}

pub(crate) async fn fetch(asked: &Asked, common: &Common) -> Result<Response<Body>, Problem> {
    let (wanted, place): (Wanted, _) = (asked.parameters()?, place(common)?);
    let (source, mut pieces) = open(asked, common, &wanted, false).await?;
    // Of a directory the agent sends the files below it.
    let is_named = |file: &v1::LeftFile| {
        let (named, sent) = (Path::new(&wanted.path), Path::new(OsStr::from_bytes(&file.path)));
        named.ends_with(sent)
    };
    let first = source.answer(pieces.message()).await?;
    let Some(file) = first.and_then(|piece| piece.file).filter(is_named) else {
        let what =
            format!("{:?} is a directory; it takes a file: /v1/jobs/{}/files lists them", wanted.path, wanted.id);
        return Err(Problem::of_field("path", what));
    };
    let attempt = source.attempt;
    // If fewer bytes come than were announced, the reader sees the connection break.
    let data = stream::try_unfold((source, pieces, place), |(source, mut pieces, place)| async move {
        let piece = source.answer(pieces.message()).await?.filter(|piece| !piece.end);
        Ok::<_, Problem>(piece.map(|piece| (piece.data, (source, pieces, place))))
    });
    let mut answer = answer::streamed("application/octet-stream", data);
    let headers = answer.headers_mut();
    headers.insert(CONTENT_LENGTH, file.size.into());
    // A page that a job wrote must not run as one of the replica's.
    headers.insert(CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
    headers.insert(ATTEMPT, attempt.into());
    Ok(answer)
}
