//! The home page's list of the viewer's running, waiting and recently ended jobs.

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
    let running = list(visit, user, &JobState::STARTED, 0).await?;
    let mut waiting = list(visit, user, &JobState::WAITING, 0).await?;
    let ended = list(visit, user, &JobState::OUTCOMES, now - RECENT_MS).await?;
    // An array can be both running and waiting, and any job may change between the calls.
    let is_among = |jobs: &[v1::Job], job: &v1::Job| jobs.iter().any(|other| other.id == job.id);
    waiting.retain(|job| !is_among(&running, job));
    let has_more = running.len().max(waiting.len()) > MAX_LISTED_JOBS;
    let unfinished = [running, waiting].into_iter().flat_map(|jobs| jobs.into_iter().take(MAX_LISTED_JOBS));
    let mut jobs: Vec<v1::Job> = unfinished.filter(|job| !is_among(&ended, job)).collect();
    jobs.extend(ended.into_iter().take(MAX_LISTED_JOBS));
    let errors = join_all(jobs.iter().map(|job| cache.errors.get(visit, job, now))).await;
    let rows: Vec<_> = jobs.iter().zip(errors).collect();
    let card = card(user, &rows, has_more, now, Clock::of_overview(overview));
    let rules = super::my_rules::card(visit, user).await?;
    let view = overview::view(overview, card);
    Ok(View { unix_ms: now, main: html! { (view.main) (rules) }, ..view })
}

/// The user's jobs in these states, the newest first, with arrays in place of their tasks. Ended jobs need a start time.
async fn list(
    visit: &PageRequest<'_>,
    user: &str,
    states: &[JobState<'_>],
    since_unix_ms: i64,
) -> Result<Vec<v1::Job>, Problem> {
    let (users, states) = (vec![user.to_owned()], JobState::names(states));
    let filter = v1::JobFilter { users, states, since_unix_ms, whole: true, ..Default::default() };
    // In a filter, * would match other users.
    let is_own = |job: &v1::Job| job.user == user;
    let mut jobs = queue::list(visit, filter, since_unix_ms > 0, "", queue::PAGE_SIZE, is_own).await?.jobs;
    jobs.sort_by_key(|job| std::cmp::Reverse((job.ended_unix_ms, job.id)));
    Ok(jobs)
}

/// `jobs` come with their diagnosed errors.
fn card(user: &str, jobs: &[(&v1::Job, Option<String>)], has_more: bool, now: i64, clock: Option<Clock>) -> Markup {
    let rows = html! {
        @for (job, error) in jobs {
            tr {
                th.job scope="row" { a href=(query::of_job(job.id)) { span.soft { (job.id) } " " bdi { (job::name(job)) } } }
                td { (format::badge(if job.stalled_since_unix_ms == 0 { &job.state } else { "STALLED" })) }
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
