//! Who holds GPUs and who waits: the table of `ares queue --by`.

use api_model::view::{self, format_gpus};
use maud::{Markup, html};
use proto::v1;

use crate::dashboard::layout::{Tab, View, table};
use crate::dashboard::query::Query;
use crate::dashboard::request::PageRequest;
use crate::dashboard::{format, query, queue};
use crate::problem::Problem;
use crate::rpc::call;
use crate::theme::grouped;

/// In the order of `QUEUE_GROUPINGS`.
const TITLES: [&str; view::QUEUE_GROUPINGS.len()] = ["User", "Tenant", "Partition", "GPU type"];

pub(crate) async fn view(visit: &PageRequest<'_>) -> Result<View, Problem> {
    let (query, by) = (&visit.query, visit.query.get("by"));
    let read = v1::ReadMode::Stale.into();
    let filter = Some(queue::filter(query)?);
    let request = v1::SummarizeQueueRequest { read, by: by.to_owned(), filter };
    let summary = visit.rpc.read(call!(jobs, summarize_queue, request)).await?;
    let total = summary.total.unwrap_or_default();

    let groupings = || view::QUEUE_GROUPINGS.into_iter().zip(TITLES);
    let title = groupings().find(|(name, _)| *name == by).map_or("", |(_, title)| title);
    let has_limits = view::grouping_has_limits(by);
    let last_head = if has_limits { "Nearest limit" } else { "#GPUs free" };
    let heads = [title, "#Running", "#GPUs held", "#Waiting", "#Blocked", "#GPUs waiting", "#Longest wait", last_head];
    let rows = html! {
        @for group in &summary.groups {
            tr {
                th scope="row" { (name(query, &group.name)) }
                (counts(group))
                td.n[!has_limits] { (view::limit_or_free(group)) }
            }
        }
        tr.total {
            th scope="row" { "Total" }
            (counts(&total))
            td.n { @if !has_limits { (view::limit_or_free(&total)) } }
        }
    };
    let main = html! {
        (queue::head(query))
        section.card {
            div.head {
                h2 { "Running and waiting jobs" }
                nav.tabs aria-label="Group by" {
                    @for (name, title) in groupings() {
                        a href=(query.with("/queue", "by", name)) aria-current=[(name == by).then_some("true")] { (title) }
                    }
                }
            }
            (table("Totals", &heads, rows))
            p.soft {
                "Each task of an array counts as a job. A waiting job is blocked by a hold, a dependency, a begin time, "
                "a retry delay or its array's limit; the longest wait is that of the others."
            }
        }
    };
    Ok(View { title: "Queue".into(), tab: Tab::Queue, command: queue::command(query), unix_ms: format::now(), main })
}

/// Users and tenants link to their jobs.
fn name(query: &Query, name: &str) -> Markup {
    match query.get("by") {
        field @ ("user" | "tenant") => html! { a href=(query::address("/queue", [(field, name)])) { bdi { (name) } } },
        _ => html! { bdi { (name) } },
    }
}

fn counts(group: &v1::QueueGroup) -> Markup {
    let wait = group.longest_wait_ms.map(|ms| format::span(i64::try_from(ms).unwrap_or(i64::MAX)));
    html! {
        td.n { (grouped(group.running_jobs)) }
        td.n { (format_gpus(group.held_gpu_milli)) }
        td.n { (grouped(group.waiting_jobs)) }
        td.n { (grouped(group.blocked_jobs)) }
        td.n { (format_gpus(group.waiting_gpu_milli)) }
        td.n { (wait.as_deref().unwrap_or("-")) }
    }
}
