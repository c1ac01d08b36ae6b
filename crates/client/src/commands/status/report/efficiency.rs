//! `ares report efficiency`.

use std::process::ExitCode;

use api_model::view;
use proto::v1;
use serde_json::Value;

use super::usage::hours;
use super::{Days, RenderedReport, from_to, sheet_of, texts};
use crate::connect::calls::read_mode;
use crate::connect::{client, runtime};
use crate::exit::Outcome;
use crate::global::Global;
use crate::output::{self, RequestedFormat, Row};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    days: Days,
    /// Show a row for each day instead of the totals; CSV and JSON always include the days
    #[arg(long)]
    daily: bool,
}

const HEADS: [&str; 8] = ["DAY", "CAPACITY", "BUSY", "(NO LOAD DATA)", "IDLE", "LOST", "FREE", "OUT OF SERVICE"];
const KEYS: [&str; 8] = [
    "period",
    "capacity_gpu_ms",
    "busy_gpu_ms",
    "unmeasured_gpu_ms",
    "idle_gpu_ms",
    "lost_gpu_ms",
    "free_gpu_ms",
    "out_of_service_gpu_ms",
];

pub fn run(args: Args, global: &Global) -> Outcome {
    let (since_unix_ms, until_unix_ms) = args.days.span()?;
    let client = client(global)?;
    let request = v1::GetEfficiencyRequest { read: read_mode(false), since_unix_ms, until_unix_ms };
    let reply = runtime()?.block_on(client.get_efficiency(request))?;
    let report = view::EfficiencyReport::new(&reply);
    let is_table = global.requested_format == RequestedFormat::Table;
    if is_table && !args.daily && !report.rows.is_empty() {
        output::rows(global.output, &["STATE", "GPU HOURS", "SHARE"], total_rows(&report.total));
    } else {
        let rows: Vec<Row> = report.rows.iter().map(daily_row).collect();
        RenderedReport { document: view::to_json(&report), heads: texts(&HEADS), sheet: sheet_of(&KEYS, &rows), rows }
            .print(global)?;
    }
    if is_table {
        let period = from_to(reply.since_unix_ms, reply.until_unix_ms);
        match reply.rows.first() {
            Some(first) => eprintln!("{period}; the first record is from {}.", first.period),
            None => eprintln!("{period}, no GPU time was recorded."),
        }
        if report.total.unmeasured_gpu_ms > 0 {
            eprintln!(
                "Time without load data may have been idle: those jobs are still running, or their GPUs reported no load."
            );
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn total_rows(time: &view::GpuTime) -> Vec<Row> {
    let unmeasured = Some(("  of which assumed (no load data)", time.unmeasured_gpu_ms)).filter(|(_, ms)| *ms > 0);
    let rest = [
        ("Held but idle", time.idle_gpu_ms),
        ("Lost to failures and preemptions", time.lost_gpu_ms),
        ("Free", time.free_gpu_ms),
        ("Out of service", time.out_of_service_gpu_ms),
        ("Capacity", time.capacity_gpu_ms),
    ];
    let row = |(name, ms): (&str, u64)| {
        let share = 100.0 * ms as f64 / time.capacity_gpu_ms.max(1) as f64;
        let cells = vec![name.to_owned(), format!("{:.2}", hours(ms)), format!("{share:.1} %")];
        Row { name: name.to_owned(), cells, json: Value::Null }
    };
    std::iter::once(("Busy", time.busy_gpu_ms)).chain(unmeasured).chain(rest).map(row).collect()
}

fn daily_row(time: &view::GpuTime) -> Row {
    let (name, json) = (time.period.clone().unwrap_or_default(), view::to_json(time));
    let cell = |key: &&str| json[*key].as_u64().map_or_else(|| name.clone(), |ms| format!("{:.2}", hours(ms)));
    Row { cells: KEYS.iter().map(cell).collect(), name, json }
}
