//! What GPUs were used for, which ones are held and do nothing, how long jobs waited, and what the tenants hold now.

mod efficiency;

use api_model::view;
use maud::{Markup, PreEscaped, html};
use proto::v1;
use proto::v1::reports_client::ReportsClient;
use proto::v1::tenants_client::TenantsClient;

use super::layout::{Tab, View, beneath, table};
use super::nodes::map;
use super::request::PageRequest;
use super::{format, query};
use crate::problem::Problem;
use crate::rpc::{RpcClient, call};
use crate::theme::grouped;
use crate::theme::plots::{Axis, Series, lines, rounded_up};

/// Most rows of a table.
pub(super) const MAX_ROWS: usize = 100;
/// The selectable periods and groupings; the first of each is the default.
const PERIOD_DAYS: [i64; 3] = [30, 7, 90];
const GROUPINGS: [(&str, &str); 3] = [("tenant", "Tenant"), ("user", "User"), ("gpu-type", "GPU type")];
pub(super) const DAY_MS: i64 = 86_400_000;

fn reports(rpc: RpcClient) -> ReportsClient<RpcClient> {
    ReportsClient::new(rpc).max_decoding_message_size(proto::client::MAX_MESSAGE)
}

pub(super) async fn view(visit: &PageRequest<'_>) -> Result<View, Problem> {
    let (rpc, query, read, now) = (&visit.rpc, &visit.query, v1::ReadMode::Stale.into(), format::now());
    let days = PERIOD_DAYS.into_iter().find(|days| days.to_string() == query.get("days")).unwrap_or(PERIOD_DAYS[0]);
    let (by, head) = GROUPINGS.into_iter().find(|(by, _)| *by == query.get("by")).unwrap_or(GROUPINGS[0]);
    let since_unix_ms = (now / DAY_MS - days + 1) * DAY_MS;
    let list = |rpc| async move {
        let mut tenants = TenantsClient::new(rpc).max_decoding_message_size(proto::client::MAX_MESSAGE);
        tenants.list_tenants(v1::ListTenantsRequest { read }).await
    };
    let tenants = rpc.read(list).await?.tenants;
    let of = |by: &str| v1::GetUsageRequest { read, since_unix_ms, by: vec![by.to_owned()], ..Default::default() };
    let (rows, daily) = (&of(by), &of("day"));
    let used = rpc.read(|rpc| async move { reports(rpc).get_usage(rows.clone()).await }).await;
    let daily = rpc.read(|rpc| async move { reports(rpc).get_usage(daily.clone()).await }).await;
    let request = &v1::GetServiceRequest { read, since_unix_ms, ..Default::default() };
    let service = rpc.read(|rpc| async move { reports(rpc).get_service(request.clone()).await }).await;
    let request = v1::GetEfficiencyRequest { read, since_unix_ms, until_unix_ms: 0 };
    let gpu_time = rpc.read(|rpc| async move { reports(rpc).get_efficiency(request).await }).await;
    let idle = rpc.read(|rpc| async move { reports(rpc).get_idle(v1::GetIdleRequest::default()).await }).await;
    let request = v1::SummarizeQueueRequest { read, by: "tenant".to_owned(), filter: None };
    let queue = rpc.read(call!(jobs, summarize_queue, request)).await?;
    let since = view::time(since_unix_ms).chars().take(10).collect::<String>();
    let main = html! {
        div.head {
            h1 { "Usage" }
            nav.tabs aria-label="Days" { @for its in [7, 30, 90] {
                a href=(query.with("/usage", "days", &its.to_string())) aria-current=[(its == days).then_some("true")] { (its) " days" }
            } }
        }
        @if let Ok(used) = &used { p.lead { (summary(used, days)) } }
        section.card {
            div.head { h2 { "Efficiency" } code { "ares report efficiency --since " (since) } }
            (render_report(&gpu_time, |report| efficiency::breakdown(report, since_unix_ms, days)))
        }
        (efficiency::budgets(&tenants))
        section.card {
            div.head {
                h2 { "GPU hours" }
                nav.tabs aria-label="Rows" { @for (its, name) in GROUPINGS {
                    a href=(query.with("/usage", "by", its)) aria-current=[(its == by).then_some("true")] { (name) }
                } }
            }
            (render_report(&used, |used| of_rows(used, head)))
        }
        div.pair {
            section.card { (render_report(&daily, |daily| of_days(daily, since_unix_ms, days))) }
            section.card { div.head { h2 { "Held and idle now" } code { "ares report idle" } } (render_report(&idle, of_idle)) }
        }
        section.card { div.head { h2 { "Waits" } code { "ares report waits --since " (since) } } (render_report(&service, of_service)) }
        section.card id="tenants" { div.head { h2 { "Tenants now" } code { "ares report share" } } (of_tenants(&tenants, &queue)) }
    };
    let command = format!("ares report usage --by {by} --since {since}");
    Ok(View { title: "Usage".into(), tab: Tab::Usage, command, unix_ms: now, main })
}

/// A report, or why there is none.
fn render_report<T>(report: &Result<T, Problem>, write: impl FnOnce(&T) -> Markup) -> Markup {
    report.as_ref().map_or_else(|problem| html! { p.soft { (format::sentence(&problem.detail)) } }, write)
}

pub(super) fn hours(ms: u64) -> String {
    match ms as f64 / 3_600_000.0 {
        few @ ..100.0 => format!("{few:.1}"),
        many => grouped(many.round() as u64),
    }
}

fn summary(report: &v1::UsageReport, days: i64) -> String {
    let total = report.total.unwrap_or_default();
    let busy = total.busy_gpu_ms.saturating_mul(100).checked_div(total.measured_gpu_ms);
    let busy = busy.map(|busy| format!("; where measured, their GPUs were busy {busy} % of the time"));
    format!("Jobs held {} GPU hours in {days} days{}.", hours(total.held_gpu_ms), busy.unwrap_or_default())
}

fn of_rows(report: &v1::UsageReport, head: &str) -> Markup {
    let all = report.total.unwrap_or_default().held_gpu_ms;
    let rows = html! {
        @for row in report.rows.iter().take(MAX_ROWS) {
            @let usage = row.usage.unwrap_or_default();
            tr {
                th scope="row" { ([&row.tenant, &row.user, &row.gpu_type].into_iter().find(|name| !name.is_empty()).map_or("none", String::as_str)) }
                td.n { (hours(usage.held_gpu_ms)) }
                td { (map::share(usage.held_gpu_ms, all)) }
                td { @if usage.measured_gpu_ms == 0 { span.soft { "unknown" } } @else { (map::share(usage.busy_gpu_ms, usage.measured_gpu_ms)) } }
                td.n { (hours(usage.lost_gpu_ms)) }
                td.n { (grouped(usage.succeeded)) }
                td.n { (grouped(usage.failed + usage.timed_out)) }
            }
        }
    };
    html! {
        @if report.rows.is_empty() { p.soft { "No job ran in this period." } }
        @else { (table("GPU hours", &[head, "#Held", "Share", "Busy", "#Lost", "#Jobs succeeded", "#Failed"], rows)) }
        (more(report.rows.len()))
    }
}

pub(super) fn more(rows: usize) -> Markup {
    html! { @if rows > MAX_ROWS { p.soft { "And " (rows - MAX_ROWS) " more." } } }
}

fn of_days(report: &v1::UsageReport, since_unix_ms: i64, days: i64) -> Markup {
    let of_day = |day: i64| {
        let time = view::time(since_unix_ms + day * DAY_MS);
        let row = report.rows.iter().find(|row| row.period.len() == 10 && time.starts_with(&row.period));
        ((day + 1 - days) as f64, row.and_then(|row| row.usage).unwrap_or_default().held_gpu_ms as f64 / 3_600_000.0)
    };
    let points: Vec<(f64, f64)> = (0..days).map(of_day).collect();
    let to = rounded_up(points.iter().map(|(_, hours)| *hours).fold(5.0, f64::max));
    let write = |value: f64| grouped(value.abs() as u64);
    let x = Axis { label: "days ago".to_owned(), from: (1 - days) as f64, to: 0.0, log: false, write };
    let y = Axis { label: String::new(), from: 0.0, to, log: false, write };
    let plot = lines("GPU hours held", "per day (UTC)", &x, &y, &[Series { name: "held".to_owned(), points }]);
    html! {
        div.plots { (PreEscaped(plot)) }
        (beneath("The plot", &["Day", "#GPU hours"], html! { @for row in &report.rows {
            tr { td { (row.period) } td.n { (hours(row.usage.unwrap_or_default().held_gpu_ms)) } }
        } }))
    }
}

fn of_idle(report: &v1::IdleReport) -> Markup {
    let report = api_model::view::IdleReport::new(report);
    let gpus = api_model::view::format_gpus;
    let rows = html! {
        @for job in report.jobs.iter().take(MAX_ROWS) {
            tr {
                th scope="row" { (format::job(job.id)) }
                td { (format::user(&job.user)) }
                td.n { (gpus(job.idle_gpus_milli)) " of " (gpus(job.gpus_milli)) }
                td.n { (format::span(job.idle_ms as i64)) }
            }
        }
    };
    html! {
        p {
            "Idle for " (format::span(report.for_ms as i64)) " or more: " (gpus(report.idle_gpus_milli)) " of "
            (gpus(report.held_gpus_milli)) " held GPU" @if report.held_gpus_milli != 1_000 { "s" } "."
            @if report.unmeasured_gpus > 0 { " No load data for " (gpus(report.unmeasured_gpus_milli)) "." }
        }
        @if !report.jobs.is_empty() { (table("Idle GPUs", &["Job", "User", "#Idle GPUs", "#For"], rows)) }
        (more(report.jobs.len()))
    }
}

fn of_service(report: &v1::ServiceReport) -> Markup {
    let span = |ms: Option<u64>| ms.map_or("unknown".to_owned(), |ms| format::span(ms as i64));
    let percent = |ppm: u32| format!("{} %", f64::from(ppm / 100) / 100.0);
    let rows = html! {
        @for tenant in report.tenants.iter().take(MAX_ROWS) {
            tr {
                th scope="row" { (tenant.tenant) }
                td.n { (grouped(tenant.started)) }
                td.n { (span(tenant.median_within_ms)) }
                td.n { (span(tenant.p95_within_ms)) }
                td { @if tenant.target_ppm == 0 { span.soft { "none" } } @else { (percent(tenant.target_ppm)) " within " (span(Some(tenant.within_ms))) } }
                td { @if let Some(share) = tenant.share_ppm.filter(|_| tenant.target_ppm > 0) {
                    (percent(share)) " " (format::badge(if share >= tenant.target_ppm { "OK" } else { "MISSED" }))
                } }
            }
        }
    };
    let heads = ["Tenant", "#Jobs started", "#50 % within", "#95 % within", "Target", "On time"];
    html! {
        @if report.tenants.is_empty() { p.soft { "No job started in this period." } } @else { (table("Waits", &heads, rows)) }
        (more(report.tenants.len()))
    }
}

fn of_tenants(tenants: &[v1::Tenant], queue: &v1::QueueSummary) -> Markup {
    let sum =
        |gpus: &std::collections::HashMap<String, u32>| grouped(gpus.values().map(|count| u64::from(*count)).sum());
    let rows = html! {
        @for tenant in tenants.iter().take(MAX_ROWS) {
            @let jobs = queue.groups.iter().find(|group| group.name == tenant.name);
            tr {
                th scope="row" { a href=(query::address("/queue", [("tenant", &*tenant.name)])) { (tenant.name) } }
                td.n { (sum(&tenant.used_gpus)) }
                td.n { (sum(&tenant.guaranteed)) }
                td.n { (grouped(jobs.map_or(0, |jobs| jobs.running_jobs))) }
                td.n { (grouped(jobs.map_or(0, |jobs| jobs.waiting_jobs))) }
                td { (map::share(tenant.fair_ppm.into(), 1_000_000)) }
                td { (map::share(tenant.used_ppm.into(), 1_000_000)) }
            }
        }
    };
    let heads = ["Tenant", "#GPUs held", "#Guaranteed", "#Running jobs", "#Waiting jobs", "Fair share", "Recent usage"];
    html! {
        (table("Tenants", &heads, rows))
        (more(tenants.len()))
    }
}
