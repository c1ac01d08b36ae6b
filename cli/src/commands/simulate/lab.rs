//! `ares simulate --lab`: prints a synthetic lab's week under each scenario.

use std::process::ExitCode;

use client::exit::{Failure, Outcome};
use client::global::Global;
use client::output::{self, Format, Row};
use serde_json::json;
use trace_simulator::lab::{self, Report};

const HEADERS: [&str; 10] =
    ["FEATURES", "BUSY", "IDLE", "LOST", "FREE", "MEAN WAIT", "P90 WAIT", "FINISHED", "RECLAIMS", "HARMFUL"];

pub(super) fn run(seed: u64, global: &Global) -> Outcome {
    let format = global.requested_format.format().ok_or_else(|| Failure::usage("--lab does not support -o html"))?;
    let mut rows = Vec::new();
    for (name, features) in lab::SCENARIOS {
        let report = lab::simulate_week(seed, features).map_err(|error| Failure::usage(error.to_string()))?;
        rows.push(row(name, &report));
    }
    output::rows(format, &HEADERS, rows);
    if format == Format::Table {
        println!();
        println!("BUSY, IDLE, LOST and FREE are GPU hours. The workload is synthetic (seed {seed}) and assumes:");
        for assumption in lab::assumptions() {
            output::data_line(format!("- {}", output::wrapped(&assumption, 98).join("\n  ")));
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn row(name: &str, report: &Report) -> Row {
    let hours @ [busy, idle, lost, free] =
        [report.busy, report.idle, report.lost, report.free].map(|hours| hours.round() as u64);
    let (mean_s, p90_s, jobs) = (report.mean_wait_s(), report.p90_wait_s(), report.waits_min.len());
    let mut cells = vec![name.to_owned()];
    cells.extend(hours.map(|hours| hours.to_string()));
    cells.extend([mean_s, p90_s].map(|seconds| format!("{} min", seconds / 60)));
    cells.push(format!("{}/{jobs}", report.finished));
    cells.extend([report.reclaims, report.harmful_reclaims].map(|count| count.to_string()));
    let json = json!({
        "features": name,
        "gpu_hours": { "busy": busy, "idle": idle, "lost": lost, "free": free },
        "wait_mean_s": mean_s,
        "wait_p90_s": p90_s,
        "jobs": jobs,
        "finished": report.finished,
        "reclaims": report.reclaims,
        "harmful_reclaims": report.harmful_reclaims,
    });
    Row { name: name.to_owned(), cells, json }
}
