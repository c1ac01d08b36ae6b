//! The job page's list of results. Its links lead to the API, which sends every file as an attachment.

use std::time::Duration;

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
/// An unreachable agent must not hold up the rest of the page.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);

/// A listing starts a process on the node, so a refresh repeats it only when an attempt has ended or begun.
pub(super) async fn card(visit: &PageRequest<'_>, job: &v1::Job, attempt: u32, rank: u32) -> Markup {
    let is_live = job.token != 0 && attempt == job.attempt;
    let version = attempt.saturating_mul(2).saturating_add((!is_live).into());
    if visit.has_part(PART, version) {
        return layout::kept(PART, version, None);
    }
    let listing = tokio::time::timeout(AGENT_TIMEOUT, list(visit, job.id, attempt, rank)).await;
    let listing = listing.map_err(|_| "the node did not respond in time".to_owned());
    let listing = listing.and_then(|listing| listing.map_err(|problem| problem.detail.clone()));
    layout::kept(PART, version, Some(render(job, attempt, rank, &listing)))
}

/// One more file than is shown, if there are that many.
async fn list(visit: &PageRequest<'_>, job_id: u64, attempt: u32, rank: u32) -> Result<Vec<v1::LeftFile>, Problem> {
    let (job, _) = agent::watch_with_permit(&visit.rpc, job_id).await?;
    let source = RankAgent::find(&job, Some(attempt), rank)?;
    let mut pieces = files::request(visit.host, &source, "", true).await?;
    let mut files = Vec::new();
    while files.len() <= MAX_LISTED_FILES
        && let Some(piece) = source.call(pieces.message()).await?
    {
        files.extend(piece.file);
    }
    files.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(files)
}

fn render(job: &v1::Job, attempt: u32, rank: u32, listing: &Result<Vec<v1::LeftFile>, String>) -> Markup {
    let directory = job.spec.as_ref().and_then(|spec| spec.body.as_ref()).map_or("", |body| &body.cwd);
    let names_rank = rank > 0 || api_model::gang_files::first_ranks(job, Some(attempt)).len() > 1;
    let row = |file: &v1::LeftFile| {
        let path = String::from_utf8_lossy(&file.path);
        html! {
            tr {
                td.text { a href=(query::of_file(job.id, attempt, rank, &path)) download { bdi { (path) } } }
                td.n { (grouped(file.size)) }
                td { (format::moment(file.modified_unix_ms.try_into().unwrap_or(0), false)) }
            }
        }
    };
    html! {
        section.card {
            div.head {
                h2 { "Results " span.soft { "attempt " (attempt) @if names_rank { ", rank " (rank) } } }
                code {
                    "ares fetch " (job::label(job))
                    @if attempt != job.attempt { " --attempt " (attempt) } @if names_rank { " --rank " (rank) }
                }
            }
            @match listing {
                Ok(files) if !files.is_empty() => {
                    (table("Results", &["File", "#Bytes", "Modified"], html! { @for file in files.iter().take(MAX_LISTED_FILES) { (row(file)) } }))
                    @if files.len() > MAX_LISTED_FILES { p.soft { "There are more files. The command lists all of them." } }
                }
                _ if !directory.is_empty() => p.soft { "The job was submitted to run in " code { (directory) } ", so look for its files there." },
                Ok(_) if job.token != 0 => p.soft { "It had written no files when this page was loaded." },
                Ok(_) => p.soft { "It left no files." },
                Err(error) => p.soft { (format::sentence(error)) },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_are_html_escaped_and_url_encoded() {
        let file = v1::LeftFile { path: "out/<b>?#.html".into(), ..Default::default() };
        let page = render(&v1::Job { id: 7, ..Default::default() }, 2, 0, &Ok(vec![file])).into_string();
        assert!(page.contains("href=\"/v1/jobs/7/files/out/%3Cb%3E%3F%23.html?attempt=2&amp;rank=0\""), "{page}");
        assert!(page.contains("out/&lt;b&gt;?#.html") && !page.contains("<b>"), "{page}");
    }
}
