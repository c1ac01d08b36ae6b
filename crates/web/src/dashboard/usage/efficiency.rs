//! The usage page's sections on efficiency and budgets.

use api_model::view;
use maud::{Markup, PreEscaped, html};
use proto::v1;

use super::{DAY_MS, MAX_ROWS, hours, more};
use crate::dashboard::layout::{beneath, table};
use crate::dashboard::nodes::map;
use crate::theme::grouped;
use crate::theme::plots::{Axis, Series, rounded_up, stacked};

/// From the bottom of a column to its top. Their colours are in page.css.
const PARTS: [&str; 6] = [
    "Busy",
    "Assumed busy (no load data)",
    "Held but idle",
    "Lost to failures and preemptions",
    "Free",
    "Out of service",
];

fn parts(time: Option<v1::GpuTime>) -> [u64; 6] {
    let time = time.unwrap_or_default();
    let measured_ms = time.busy_gpu_ms.saturating_sub(time.unmeasured_gpu_ms);
    [
        measured_ms,
        time.unmeasured_gpu_ms,
        time.idle_gpu_ms,
        time.lost_gpu_ms,
        time.free_gpu_ms,
        time.out_of_service_gpu_ms,
    ]
}

pub(super) fn breakdown(report: &v1::EfficiencyReport, since_unix_ms: i64, days: i64) -> Markup {
    let capacity_ms = report.total.unwrap_or_default().capacity_gpu_ms;
    if capacity_ms == 0 {
        return html! { p.soft { "No GPU time was recorded in this period." } };
    }
    let totals = html! {
        @for (index, (name, ms)) in PARTS.iter().zip(parts(report.total)).enumerate() {
            tr { th.legend scope="row" { i class={ "s" (index) } {} (name) } td.n { (hours(ms)) } td { (map::share(ms, capacity_ms)) } }
        }
        tr { th scope="row" { "Capacity" } td.n { (hours(capacity_ms)) } td {} }
    };
    let daily = html! { @for row in &report.rows {
        tr { td { (row.period) } @for ms in parts(row.time) { td.n { (hours(ms)) } } }
    } };
    html! {
        div.pair.efficiency {
            div.plots { (PreEscaped(plot(report, since_unix_ms, days))) }
            div { (table("Efficiency", &["State", "#GPU hours", "Share"], totals)) }
        }
        (beneath("Daily efficiency", &["Day", "#Busy", "#Assumed busy", "#Idle", "#Lost", "#Free", "#Out of service"], daily))
    }
}

fn plot(report: &v1::EfficiencyReport, since_unix_ms: i64, days: i64) -> String {
    let mut series = PARTS.map(|name| Series { name: name.to_owned(), points: Vec::new() });
    let mut highest = 5.0f64;
    for day in 0..days {
        let date = view::time(since_unix_ms + day * DAY_MS);
        let Some(row) = report.rows.iter().find(|row| date.get(..10) == Some(&row.period)) else { continue };
        let column = parts(row.time).map(|ms| ms as f64 / 3_600_000.0);
        highest = highest.max(column.iter().sum());
        for (series, hours) in series.iter_mut().zip(column) {
            series.points.push(((day + 1 - days) as f64, hours));
        }
    }
    let write = |value: f64| grouped(value.abs() as u64);
    let x = Axis { label: "days ago".to_owned(), from: 0.5 - days as f64, to: 0.5, log: false, write };
    let y = Axis { label: String::new(), from: 0.0, to: rounded_up(highest), log: false, write };
    stacked("All GPU hours", "per day (UTC)", &x, &y, &series)
}

/// Empty if no tenant has a budget.
pub(super) fn budgets(tenants: &[v1::Tenant]) -> Markup {
    let budgets = view::BudgetReport::new(tenants).tenants;
    let rows = html! { @for budget in budgets.iter().take(MAX_ROWS) {
        tr {
            th scope="row" { (budget.tenant) }
            @for ms in [budget.budget_gpu_ms, budget.used_gpu_ms, budget.committed_gpu_ms] { td.n { (hours(ms)) } }
            td.n { @if budget.balance_gpu_ms < 0 { "-" } (hours(budget.balance_gpu_ms.unsigned_abs())) }
        }
    } };
    html! { @if let Some(first) = budgets.first() {
        section.card {
            div.head { h2 { "GPU-hour budgets for " (first.month) } code { "ares report budget" } }
            (table("Budgets", &["Tenant", "#Budget", "#Used", "#Committed", "#Balance"], rows))
            (more(budgets.len()))
        }
    } }
}
