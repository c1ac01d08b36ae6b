//! `ares report usage`.

use std::process::ExitCode;

use api_model::view::{self, usage_key, usage_name};
use proto::v1;

use super::{Days, RenderedReport, from_to, texts};
use crate::connect::calls::read_mode;
use crate::connect::{client, runtime, shown_user};
use crate::exit::{Failure, Outcome};
use crate::global::Global;
use crate::output::{RequestedFormat, Row};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Fields to group by, comma-separated
    #[arg(long, value_delimiter = ',', default_value = "tenant", value_name = "WHAT")]
    #[arg(value_parser = ["day", "month", "tenant", "user", "gpu-type"])]
    by: Vec<String>,
    #[command(flatten)]
    days: Days,
    /// Show only this tenant and its subtenants
    #[arg(long, value_name = "TENANT")]
    tenant: Option<String>,
    /// Show only this user
    #[arg(long, short = 'u', value_name = "USER")]
    user: Option<String>,
    /// Show only your own usage
    #[arg(long, conflicts_with = "user")]
    me: bool,
    /// Show only this GPU type
    #[arg(long, value_name = "TYPE")]
    gpu_type: Option<String>,
}

const HEADS: [&str; 6] = ["GPU HOURS", "BUSY", "LOST HOURS", "CORE HOURS", "JOBS", "FAILED"];
const KEYS: [&str; 9] = [
    "held_gpu_hours",
    "measured_gpu_hours",
    "busy_gpu_hours",
    "lost_gpu_hours",
    "core_hours",
    "succeeded",
    "failed",
    "timed_out",
    "cancelled",
];

pub fn run(args: Args, global: &Global) -> Outcome {
    let (since_unix_ms, until_unix_ms) = args.days.span()?;
    let mut request = v1::GetUsageRequest {
        read: read_mode(false),
        since_unix_ms,
        until_unix_ms,
        by: args.by,
        tenant: args.tenant.unwrap_or_default(),
        user: args.user.unwrap_or_default(),
        gpu_type: args.gpu_type.unwrap_or_default(),
    };
    let client = client(global)?;
    let report = runtime()?.block_on(async {
        if args.me {
            request.user = shown_user(&client).await?;
        }
        Ok::<_, Failure>(client.get_usage(request).await?)
    })?;
    printed(&report).print(global)?;
    if global.requested_format == RequestedFormat::Table {
        eprintln!("{}", summary(&report));
    }
    Ok(ExitCode::SUCCESS)
}

fn printed(report: &v1::UsageReport) -> RenderedReport {
    let names = |row: &v1::UsageRow| report.by.iter().map(|by| usage_name(row, by).to_owned()).collect::<Vec<_>>();
    let row = |row: &v1::UsageRow| {
        let shown = names(row).into_iter().map(|name| if name.is_empty() { "-".to_owned() } else { name });
        Row {
            name: names(row).join(" "),
            cells: shown.chain(cells(&row.usage.unwrap_or_default())).collect(),
            json: view::to_json(view::Usage::new(row, &report.by)),
        }
    };
    let keys = report.by.iter().map(|by| usage_key(by)).chain(texts(&KEYS)).collect();
    let lines = report.rows.iter().map(|row| [names(row), figures(&row.usage.unwrap_or_default())].concat());
    RenderedReport {
        document: view::to_json(view::UsageReport::new(report)),
        heads: report.by.iter().map(|by| by.replace('-', " ").to_ascii_uppercase()).chain(texts(&HEADS)).collect(),
        rows: report.rows.iter().map(row).collect(),
        sheet: std::iter::once(keys).chain(lines).collect(),
    }
}

pub(super) fn hours(ms: u64) -> f64 {
    ms as f64 / 3_600_000.0
}

/// How busy the GPUs were that were measured.
fn busy(usage: &v1::Usage) -> Option<String> {
    let share = usage.busy_gpu_ms as f64 / usage.measured_gpu_ms as f64;
    (usage.measured_gpu_ms > 0).then(|| format!("{:.0} %", 100.0 * share))
}

fn cells(usage: &v1::Usage) -> [String; 6] {
    [
        format!("{:.2}", hours(usage.held_gpu_ms)),
        busy(usage).unwrap_or("-".to_owned()),
        format!("{:.2}", hours(usage.lost_gpu_ms)),
        format!("{:.2}", hours(usage.core_ms)),
        (usage.succeeded + usage.failed + usage.timed_out + usage.cancelled).to_string(),
        usage.failed.to_string(),
    ]
}

/// For a spreadsheet, as `KEYS` names them.
fn figures(usage: &v1::Usage) -> Vec<String> {
    let times = [usage.held_gpu_ms, usage.measured_gpu_ms, usage.busy_gpu_ms, usage.lost_gpu_ms, usage.core_ms];
    let jobs = [usage.succeeded, usage.failed, usage.timed_out, usage.cancelled];
    times.iter().map(|ms| format!("{:.6}", hours(*ms))).chain(jobs.iter().map(u64::to_string)).collect()
}

fn summary(report: &v1::UsageReport) -> String {
    let (days, total) = (from_to(report.since_unix_ms, report.until_unix_ms), report.total.unwrap_or_default());
    if report.rows.is_empty() {
        return format!("{days} no matching job ran.");
    }
    let busy = busy(&total).map(|busy| format!("; {:.2} were measured, and {busy} busy", hours(total.measured_gpu_ms)));
    let (held, lost) = (hours(total.held_gpu_ms), hours(total.lost_gpu_ms));
    format!("{days}: {held:.2} GPU hours, of which {lost:.2} were lost{}.", busy.unwrap_or_default())
}
