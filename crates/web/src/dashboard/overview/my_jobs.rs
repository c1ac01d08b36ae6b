//! The home page's list of the viewer's running, waiting and recently ended jobs.

use api_model::sweep;
use api_model::view::{self, Clock};
use futures::future::join_all;
use maud::{Markup, html};
use proto::v1;
use vocabulary::JobState;

use crate::dashboard::cache::PageCache;
use crate::dashboard::layout::{View, table};
use crate::dashboard::request::PageRequest;
use crate::dashboard::{format, job, overview, query, queue};
use crate::problem::Problem;
use crate::rpc::call;

/// Of running jobs, and again of waiting and of ended ones.
const MAX_LISTED_JOBS: usize = 8;
const RECENT_MS: i64 = 7 * 86_400_000;

pub(crate) fn sign_in_hint() -> Markup {
    html! { p.soft id="mine" { a href="/login" { "Sign in" } " to see your own jobs here." } }
}

pub(crate) async fn view(
    visit: &PageRequest<'_>,
    cache: &PageCache,
    overview: &v1::Overview,
    user: &str,
) -> Result<View, Problem> {
    let now = format::now();
    let unfinished = list(visit, user, None).await?;
    let mut ended = list(visit, user, Some(now - RECENT_MS)).await?;
    // Any job may end between the calls.
    ended.retain(|job| unfinished.iter().all(|other| other.id != job.id));
    let (running, mut waiting): (Vec<_>, Vec<_>) =
        unfinished.into_iter().partition(|job| JobState::STARTED.contains(&JobState::parse(&job.state)));
    add_start_estimates(visit, user, &mut waiting).await?;
    let has_more = running.len().max(waiting.len()) > MAX_LISTED_JOBS;
    let listed = [running, waiting, ended].into_iter().flat_map(|jobs| jobs.into_iter().take(MAX_LISTED_JOBS));
    let mut jobs = join_all(listed.map(|job| as_sweep(visit, job))).await;
    let reruns: Vec<u64> = jobs.iter().flat_map(sweep::reruns).map(|rerun| rerun.job_id).collect();
    jobs.retain(|job| !reruns.contains(&job.id));
    let errors = join_all(jobs.iter().map(|job| cache.errors.get(visit, job, now))).await;
    let rows: Vec<_> = jobs.iter().zip(errors).collect();
    let card = card(user, &rows, has_more, now, Clock::of_overview(overview));
    let rules = super::my_rules::card(visit, user).await?;
    let view = overview::view(overview, card);
    Ok(View { unix_ms: now, main: html! { (view.main) (rules) }, ..view })
}

/// The user's unfinished jobs, or those that have ended since a time. The newest come first, and arrays stand for their
/// tasks.
async fn list(visit: &PageRequest<'_>, user: &str, ended_since: Option<i64>) -> Result<Vec<v1::Job>, Problem> {
    let mut filter = v1::JobFilter { users: vec![user.to_owned()], whole: true, ..Default::default() };
    if let Some(since_unix_ms) = ended_since {
        filter = v1::JobFilter { states: JobState::names(&JobState::OUTCOMES), since_unix_ms, ..filter };
    }
    // The queue's order has no row for an array whose tasks have all started.
    let request = v1::ListJobsRequest {
        filter: Some(filter),
        ended: ended_since.is_some(),
        by_id: ended_since.is_none(),
        ..Default::default()
    };
    // In a filter, * would match other users.
    let mut jobs = queue::list(visit, request, |job| job.user == user).await?.jobs;
    jobs.sort_by_key(|job| std::cmp::Reverse((job.ended_unix_ms, job.id)));
    Ok(jobs)
}

/// Only a list in the queue's order has them.
async fn add_start_estimates(visit: &PageRequest<'_>, user: &str, waiting: &mut [v1::Job]) -> Result<(), Problem> {
    if waiting.is_empty() {
        return Ok(());
    }
    let ids = waiting.iter().take(MAX_LISTED_JOBS).map(|job| v1::IdRange { first: job.id, last: job.id }).collect();
    let states = JobState::names(&[JobState::Pending]);
    let filter = Some(v1::JobFilter { users: vec![user.to_owned()], ids, states, ..Default::default() });
    for queued in queue::list(visit, v1::ListJobsRequest { filter, ..Default::default() }, |_| true).await?.jobs {
        if let Some(job) = waiting.iter_mut().find(|job| job.id == queued.id) {
            job.latest_start_unix_ms = queued.latest_start_unix_ms;
        }
    }
    Ok(())
}

/// An array with its reruns, if it may have some.
async fn as_sweep(visit: &PageRequest<'_>, job: v1::Job) -> v1::Job {
    if job.array.is_none_or(|tasks| tasks.failed + tasks.timed_out + tasks.cancelled + tasks.skipped == 0) {
        return job;
    }
    let request = v1::GetJobRequest { job_id: job.id, read: v1::ReadMode::Stale.into(), with_reruns: true };
    visit.rpc.read(call!(jobs, get_job, request)).await.unwrap_or(job)
}

/// `jobs` come with their diagnosed errors.
fn card(user: &str, jobs: &[(&v1::Job, Option<String>)], has_more: bool, now: i64, clock: Option<Clock>) -> Markup {
    let rows = html! {
        @for (job, error) in jobs {
            tr {
                th.job scope="row" { a href=(query::of_job(job.id)) { span.soft { (job.id) } " " bdi { (job::name(job)) } } }
                td { (format::badges(job, &job.state)) }
                td {
                    @if job.result.is_some() { span.soft { "ended " } (format::moment(job.ended_unix_ms, false)) }
                    @else { span.soft { "submitted " } (format::moment(job.submitted_unix_ms, false)) }
                }
                td { (queue::time(job, now, clock)) }
                td.text {
                    @if let Some(tasks) = &job.array { div { (job::progress(tasks)) } }
                    @if let Some(error) = error { code { (error) } }
                    @else if job.array.is_none() || view::listed_state(job) == JobState::Pending { (queue::place_or_reason(job)) }
                }
            }
        }
    };
    html! {
        section.card id="mine" {
            div.head {
                h2 { "My jobs" }
                a href=(query::address("/queue", [("user", user), ("all", "true")])) { "View all" }
            }
            @if jobs.is_empty() { p.soft { "You have no unfinished jobs, and none has ended in the last seven days." } }
            @else { div.jobs { (table("My jobs", &["Job", "State", "Date", "Time", "Error, reason or nodes"], rows)) } }
            @if has_more { p.soft { "You have " a href=(query::of_user(user)) { "more unfinished jobs" } "." } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_job_shows_its_date_and_its_error_as_text() {
        let result = Some(v1::Result::default());
        let job =
            v1::Job { id: 7, state: "FAILED".into(), result, ended_unix_ms: 1_800_000_000_000, ..Default::default() };
        let page = card("ann", &[(&job, Some("KeyError: <img>".into()))], false, 0, None).into_string();
        for text in ["href=\"/jobs/7\"", "2027-01-15 08:00 UTC", "KeyError: &lt;img&gt;"] {
            assert!(page.contains(text), "no {text:?} in {page}");
        }
    }
}
