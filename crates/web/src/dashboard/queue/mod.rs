//! The jobs that wait, each with its reason and latest start, and those that run; or the jobs that the reader chose.

pub(super) mod queue_summary;

use api_model::view::{self, Clock, Ran};
use axum::body::Body;
use axum::http::Response;
use maud::{Markup, html};
use proto::v1;
use vocabulary::{JobState, hostlist};

use super::layout::{self, Tab, View, table};
use super::query::{self, Query};
use super::request::PageRequest;
use super::{format, job};
use crate::problem::Problem;
use crate::rpc::{RpcClient, call};
use crate::theme::grouped;
use reports::overview as summary;

/// Jobs per filtered page.
const PAGE_SIZE: usize = 100;
/// A filtered call returns partial results after a time limit, so a page may need several.
const MAX_CALLS_PER_PAGE: usize = 8;
const MAX_FILTERED_NODES: usize = 1 << 15;
/// The fields of the form, which are the options of `ares queue`.
const FILTER_FIELDS: [(&str, &str); 4] = [("user", "User"), ("tenant", "Tenant"), ("name", "Name"), ("node", "Node")];

pub(super) fn view(overview: &v1::Overview) -> View {
    let section = |title: &str, none: &str, list: Option<&v1::JobsGlance>| {
        let list = list.filter(|list| !list.first.is_empty());
        html! {
            section.card {
                h2 { (title) @if let Some(list) = list { " " span.soft { (grouped(list.count)) } } }
                @if let Some(list) = list {
                    (jobs(title, list.first.iter(), overview.now_unix_ms, Clock::of_overview(overview)))
                    (further(&Query::default(), &list.next_page))
                } @else {
                    p.soft { (none) }
                }
            }
        }
    };
    let main = html! {
        (head(&Query::default()))
        (section("Waiting", "No jobs are waiting.", overview.waiting.as_ref()))
        (section("Running", "No jobs are running.", overview.running.as_ref()))
    };
    View { title: "Queue".into(), tab: Tab::Queue, command: "ares queue".into(), unix_ms: overview.now_unix_ms, main }
}

/// Redirects to the user's own jobs, since a shared page cannot name the user.
pub(super) fn mine(visit: &PageRequest<'_>) -> Response<Body> {
    layout::see_other(&match visit.user() {
        Some(user) => query::of_user(&user),
        None => query::address("/login", [("next", visit.address())]),
    })
}

/// The filter that the form's fields stand for. Like the command's options, each is a list.
pub(super) fn filter(query: &Query) -> Result<v1::JobFilter, Problem> {
    let named =
        |field| query.get(field).split(',').map(str::trim).filter(|it| !it.is_empty()).map(str::to_owned).collect();
    let list = query.get("node").replace(' ', "");
    let nodes = if list.is_empty() { Some(Vec::new()) } else { hostlist::expand(&list, MAX_FILTERED_NODES) };
    Ok(v1::JobFilter {
        users: named("user"),
        tenants: named("tenant"),
        names: named("name"),
        nodes: nodes
            .ok_or_else(|| Problem::bad_request(format!("{list:?} is not a list of nodes such as gpu[01-04]")))?,
        states: named("state"),
        ..Default::default()
    })
}

/// The `ares queue` command with the same options as the page.
pub(super) fn command(query: &Query) -> String {
    let mut words = vec!["ares".to_owned(), "queue".to_owned()];
    let fields = FILTER_FIELDS.map(|(field, _)| field).into_iter().chain(["state", "by"]);
    for field in fields.filter(|field| !query.get(field).is_empty()) {
        words.extend([format!("--{field}"), query.get(field).to_owned()]);
    }
    words.extend((!query.get("all").is_empty() && query.get("by").is_empty()).then(|| "--all".to_owned()));
    format::command(words.iter().map(String::as_str))
}

pub(super) async fn chosen(visit: &PageRequest<'_>) -> Result<View, Problem> {
    let query = &visit.query;
    let state = JobState::parse(query.get("state"));
    let ended = !query.get("all").is_empty() || state.has_ended();
    // The filter also matches a running array, whose row stands for tasks that are waiting.
    let is_shown = |job: &v1::Job| state != JobState::Running || job.state == view::listed_state(job);
    let page = query.get("page").to_owned();
    let request = v1::ListJobsRequest { filter: Some(filter(query)?), ended, page, ..Default::default() };
    let reply = list(visit, request, is_shown).await?;
    let status = |rpc: RpcClient| async move { rpc.cluster().status(v1::StatusRequest {}).await };
    let status = visit.rpc.read(status).await?;
    let now = format::now();
    let main = html! {
        (head(query))
        section.card aria-label="Jobs" {
            @if !reply.jobs.is_empty() { (jobs("Matching jobs", reply.jobs.iter(), now, Some(Clock::of(&status)))) }
            @else if !reply.next_page.is_empty() { p.soft { "No matching jobs found so far." } }
            @else if ended { p.soft { "No jobs match." } }
            @else { p.soft { "No waiting or running jobs match. " a href=(query.with("/queue", "all", "true")) { "Include finished jobs" } } }
            (further(query, &reply.next_page))
        }
    };
    Ok(View { title: "Queue".into(), tab: Tab::Queue, command: command(query), unix_ms: now, main })
}

/// A page of the jobs that match the request and `is_shown`.
pub(super) async fn list(
    visit: &PageRequest<'_>,
    request: v1::ListJobsRequest,
    is_shown: impl Fn(&v1::Job) -> bool,
) -> Result<v1::ListJobsReply, Problem> {
    let mut request = v1::ListJobsRequest { read: v1::ReadMode::Stale.into(), brief: true, ..request };
    let mut jobs = Vec::new();
    for _ in 0..MAX_CALLS_PER_PAGE {
        request.limit = (PAGE_SIZE - jobs.len()) as u32;
        let reply = visit.rpc.read(call!(jobs, list_jobs, request)).await?;
        jobs.extend(reply.jobs.into_iter().filter(&is_shown));
        request.page = reply.next_page;
        if jobs.len() >= PAGE_SIZE || request.page.is_empty() {
            break;
        }
    }
    Ok(v1::ListJobsReply { jobs, next_page: request.page, ..Default::default() })
}

fn further(query: &Query, page: &str) -> Markup {
    html! { @if !page.is_empty() { p { a href=(query.with("/queue", "page", page)) { "Next page" } } } }
}

pub(super) fn head(query: &Query) -> Markup {
    let by = query.get("by");
    let chosen = JobState::parse(query.get("state"));
    let states = JobState::ALL.iter().filter(|state| by.is_empty() || !state.has_ended());
    html! {
        div.head {
            h1 { "Queue" }
            nav.tabs aria-label="Jobs" {
                a href="/queue" aria-current=[query.is_empty().then_some("true")] { "All" }
                a href="/queue?mine=true" { "Mine" }
                a href="/queue?state=FAILED" aria-current=[(chosen == JobState::Failed).then_some("true")] { "Failed" }
                a href="/queue?by=user" aria-current=[(!by.is_empty()).then_some("true")] { "Totals" }
            }
        }
        form.fields action="/queue" {
            @for (field, label) in FILTER_FIELDS { label.grow { (label) input name=(field) value=(query.get(field)); } }
            label.grow {
                "State"
                select name="state" {
                    option value="" { "any" }
                    @for state in states {
                        option value=(state.name()) selected[chosen == *state] { (state.name().to_lowercase().replace('_', " ")) }
                    }
                }
            }
            @if by.is_empty() {
                label.check { input type="checkbox" name="all" value="true" checked[!query.get("all").is_empty()]; "Include finished" }
            } @else {
                input type="hidden" name="by" value=(by);
            }
            button { "Show" }
        }
    }
}

pub(super) fn jobs<'a>(label: &str, jobs: impl Iterator<Item = &'a v1::Job>, now: i64, clock: Option<Clock>) -> Markup {
    let rows = html! {
        @for job in jobs {
            tr {
                th.job scope="row" {
                    a href=(query::of_job(job.id)) { span.soft { (job::label(job)) } " " bdi { (job::name(job)) } }
                    @if let Some(tasks) = job.array.as_ref().filter(|tasks| tasks.left > 0) {
                        div.soft { (summary::counted(tasks.left.into(), "task")) " waiting" }
                    }
                }
                td { (format::user(&job.user)) }
                td { (format::badges(job, view::listed_state(job).name())) }
                td.n data-unit="GPUs" { (summary::gpu_count(job)) }
                td { (time(job, now, clock)) @if job.result.is_some() { div.soft { "ended " (format::moment(job.ended_unix_ms, false)) } } }
                td.text { (place_or_reason(job)) }
            }
        }
    };
    html! { div.jobs { (table(label, &["Job", "User", "State", "#GPUs", "Time", "Reason or nodes"], rows)) } }
}

/// The elapsed time of a job that has started, or else its latest start.
pub(super) fn time(job: &v1::Job, now: i64, clock: Option<Clock>) -> Markup {
    let running = clock.filter(|_| job.token != 0).and_then(|clock| clock.ran(job));
    html! {
        @if let Some(ran) = running { (format::span(ran.run_ms)) span.soft { " elapsed" } }
        @else if let Some(ran) = Ran::of_ended(job) { span.soft { "ran " } (format::span(ran.run_ms)) }
        @else if job.latest_start_unix_ms != 0 { span.soft { "starts " } (summary::within(job.latest_start_unix_ms, now)) }
        @else if !job.reason_code.is_empty() { span.soft { "start unknown" } }
    }
}

pub(super) fn place_or_reason(job: &v1::Job) -> Markup {
    let last = job.attempts.last().filter(|_| job.result.is_some());
    html! {
        @if !job.reason.is_empty() { (job.reason) }
        @else if let Some(last) = last {
            (format::machines(last.nodes.iter()))
            @if !last.text.is_empty() && job.state != JobState::Succeeded { ": " bdi { (last.text) } }
        }
        @else { (format::machines(job.parts.iter().map(|part| &part.node))) }
    }
}
