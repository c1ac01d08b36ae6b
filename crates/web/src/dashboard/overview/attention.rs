//! "Needs attention": failing nodes and services, and jobs that are stalled, idle or unable to run.

use maud::{Markup, html};
use proto::v1;

use crate::dashboard::nodes::map;
use crate::dashboard::{format, query};
use reports::overview::{self as summary, Mark, counted};

/// Items of each kind that are visible without a click, and that are listed at all.
const MAX_EXPANDED: usize = 4;
const MAX_LISTED: usize = 100;

pub(super) fn card(overview: &v1::Overview) -> Markup {
    let nodes = summary::troubled(&overview.machines);
    let services = &overview.failing_services;
    let content = html! {
        (group(nodes.iter().copied().map(node), nodes.len() as u64, "more node", "ares node health"))
        (group(services.iter().map(service), services.len() as u64, "more service", "ares service list"))
        @if let Some(stalled) = &overview.stalled {
            @let jobs = stalled.first.iter().map(|job| stalled_job(job, overview.now_unix_ms));
            (group(jobs, stalled.count, "more stalled job", "ares queue"))
        }
        (group(overview.idle.iter().map(idle_job), overview.idle_count, "more idle job", "ares report idle"))
        @if overview.hopeless > 0 {
            ul.marked { (item(Mark::Gone, html! {
                (counted(overview.hopeless, "job")) " cannot run even on an empty cluster: "
                a href="/queue" { "the queue" } " shows why."
            })) }
        }
    };
    html! { @if !content.0.is_empty() { section.card id="attention" { h2 { "Needs attention" } (content) } } }
}

/// The first of `count` items, with the others collapsed.
fn group(items: impl Iterator<Item = Markup>, count: u64, more: &str, command: &str) -> Markup {
    let items: Vec<Markup> = items.take(MAX_LISTED).collect();
    let (first, rest) = items.split_at(items.len().min(MAX_EXPANDED));
    html! {
        @if !first.is_empty() { ul.marked { @for item in first { (item) } } }
        @if !rest.is_empty() {
            details {
                summary { (counted(count.saturating_sub(MAX_EXPANDED as u64), more)) }
                ul.marked { @for item in rest { (item) } }
                p.soft { "For details, run " code { (command) } "." }
            }
        }
    }
}

fn item(mark: Mark, text: Markup) -> Markup {
    html! { li { (map::cell(mark)) span { (text) } } }
}

fn node(node: &v1::MachineGlance) -> Markup {
    let mark = Mark::of_machine(node);
    item(mark, html! { (format::machine(&node.name)) " is " (mark.word()) ": " bdi { (summary::trouble(node)) } })
}

fn service(service: &v1::ServiceGlance) -> Markup {
    let link = html! { a href=(query::of_service(&service.name)) { "Service " (service.name) } };
    item(Mark::Sick, html! { (link) " is failing: " bdi { (service.reason) } })
}

fn job_link(id: u64, name: &str, user: &str) -> Markup {
    html! { a href=(query::of_job(id)) { "Job " (id) } " (" bdi { (name) } ", " bdi { (user) } ")" }
}

fn stalled_job(job: &v1::Job, now: i64) -> Markup {
    let link = job_link(job.id, crate::dashboard::job::name(job), &job.user);
    let span = format::span(now.saturating_sub(job.stalled_since_unix_ms));
    item(Mark::Silent, html! { (link) " is stalled: no output for " (span) })
}

fn idle_job(job: &v1::IdleGlance) -> Markup {
    let (link, span) = (job_link(job.job_id, &job.name, &job.user), format::span(job.idle_ms as i64));
    item(Mark::Idle, html! { (link) " has left " (counted(job.gpus, "GPU")) " idle for " (span) })
}
