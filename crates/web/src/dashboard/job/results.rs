//! The job page's list of results, as `ares fetch` lists them. Its links lead to the API, which sends every file as an
//! attachment.

use std::time::Duration;

use api_model::gang_files::{FileUnion, NodeFile, first_ranks};
use futures::{StreamExt, stream};
use maud::{Markup, html};
use proto::v1;

use crate::api::output::agent::{self, RankAgent};
use crate::api::output::files;
use crate::dashboard::layout::{self, table};
use crate::dashboard::request::PageRequest;
use crate::dashboard::{format, job, query};
use crate::problem::Problem;
use crate::theme::grouped;

const PART: &str = "results";
const MAX_LISTED_FILES: usize = 100;
const MAX_LISTED_ERRORS: usize = 4;
const MAX_CONCURRENT_NODES: usize = 32;
/// An unreachable agent must not hold up the rest of the page.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a refresh keeps a listing that lacks a node.
const RETRY_INTERVAL_MS: i64 = 15_000;

#[derive(Default)]
struct Listing {
    files: FileUnion,
    errors: Vec<String>,
}

/// `attempt` is the one that the reader chose. A listing starts a process on each node, so a refresh repeats it only when
/// the files or their place have changed.
pub(super) async fn card(visit: &PageRequest<'_>, job: &v1::Job, attempt: Option<u32>) -> Markup {
    let complete = layout::version((job.attempt, job.token, job.persisted_copies.len(), job.removals.len()));
    let incomplete = layout::version((complete, format::now() / RETRY_INTERVAL_MS));
    if let Some(version) = [complete, incomplete].into_iter().find(|version| visit.has_part(PART, *version)) {
        return layout::kept(PART, version, None);
    }
    let listing = list(visit, job.id, attempt).await;
    let version = if listing.errors.is_empty() { complete } else { incomplete };
    layout::kept(PART, version, Some(render(job, attempt, &listing)))
}

async fn list(visit: &PageRequest<'_>, job_id: u64, attempt: Option<u32>) -> Listing {
    let job = match agent::watch_with_permit(&visit.rpc, job_id).await {
        Ok((job, _)) => job,
        Err(problem) => return Listing { errors: vec![problem.detail.clone()], ..Listing::default() },
    };
    let job = &job;
    let deadline = tokio::time::Instant::now() + AGENT_TIMEOUT;
    let nodes = stream::iter(first_ranks(job, attempt)).map(|rank| async move {
        (rank, tokio::time::timeout_at(deadline, list_node(visit, job, attempt, rank)).await)
    });
    let mut nodes = nodes.buffered(MAX_CONCURRENT_NODES);
    let mut listing = Listing::default();
    while let Some((rank, found)) = nodes.next().await {
        match found {
            Ok(Ok(files)) => files.into_iter().for_each(|file| listing.files.add(rank, file)),
            Ok(Err(problem)) => listing.errors.push(problem.detail.clone()),
            Err(_) => listing.errors.push(format!("the node of rank {rank} did not respond in time")),
        }
    }
    listing
}

/// One more file than is shown, if there are that many.
async fn list_node(
    visit: &PageRequest<'_>,
    job: &v1::Job,
    attempt: Option<u32>,
    rank: u32,
) -> Result<Vec<v1::LeftFile>, Problem> {
    let source = RankAgent::find_files(job, attempt, rank, false)?;
    let mut pieces = files::request(visit.host, &source, "", true).await?;
    let mut files = Vec::new();
    while files.len() <= MAX_LISTED_FILES
        && let Some(piece) = source.call(pieces.message()).await?
    {
        files.extend(piece.file);
    }
    Ok(files)
}

fn render(job: &v1::Job, attempt: Option<u32>, listing: &Listing) -> Markup {
    let directory = job.spec.as_ref().and_then(|spec| spec.body.as_ref()).map_or("", |body| &body.cwd);
    let is_gang = first_ranks(job, attempt).len() > 1;
    let row = |NodeFile { rank, file, .. }: &NodeFile| {
        let path = String::from_utf8_lossy(&file.path);
        html! {
            tr {
                td.text {
                    a href=(query::of_file(job.id, attempt, *rank, &path)) download { bdi { (path) } }
                    @if is_gang { " " span.soft { "rank " (rank) } }
                }
                td.n { (grouped(file.size)) }
                td { (format::moment(file.modified_unix_ms.try_into().unwrap_or(0), false)) }
            }
        }
    };
    let files: Vec<&NodeFile> = listing.files.files().take(MAX_LISTED_FILES + 1).collect();
    html! {
        section.card {
            div.head {
                h2 { "Results " span.soft { "attempt " (attempt.unwrap_or(job.attempt)) } }
                code { "ares fetch " (job::label(job)) @if let Some(attempt) = attempt { " --attempt " (attempt) } }
            }
            @if !files.is_empty() {
                (table("Results", &["File", "#Bytes", "Modified"], html! { @for file in files.iter().take(MAX_LISTED_FILES) { (row(file)) } }))
                @if files.len() > MAX_LISTED_FILES { p.soft { "There are more files. The command lists all of them." } }
            } @else if !directory.is_empty() {
                p.soft { "The job was submitted to run in " code { (directory) } ", so look for its files there." }
            } @else if listing.errors.is_empty() {
                p.soft { @if job.token != 0 { "It had written no files when this page was loaded." } @else { "It left no files." } }
            }
            @if directory.is_empty() || !files.is_empty() {
                @for error in listing.errors.iter().take(MAX_LISTED_ERRORS) { p.soft { (format::sentence(error)) } }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_are_html_escaped_and_url_encoded() {
        let mut listing = Listing::default();
        listing.files.add(0, v1::LeftFile { path: "out/<b>?#.html".into(), ..Default::default() });
        let page = render(&v1::Job { id: 7, ..Default::default() }, Some(2), &listing).into_string();
        assert!(page.contains("href=\"/v1/jobs/7/files/out/%3Cb%3E%3F%23.html?attempt=2&amp;rank=0\""), "{page}");
        assert!(page.contains("out/&lt;b&gt;?#.html") && !page.contains("<b>"), "{page}");
    }
}
