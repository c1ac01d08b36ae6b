//! `ares report idle`.

use std::process::ExitCode;

use api_model::view;
use proto::v1;

use super::{RenderedReport, sheet_of, texts};
use crate::connect::{client, runtime};
use crate::exit::Outcome;
use crate::global::Global;
use crate::output::{self, RequestedFormat, Row};
use crate::values::duration_or_none_ms;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Count a GPU as idle once its utilization has been below 1% for this long; 0 shows those idle right now
    #[arg(long = "for", default_value = "10m", value_name = "TIME")]
    lasting: String,
    /// Show only this tenant and its subtenants
    #[arg(long, value_name = "TENANT")]
    tenant: Option<String>,
    /// Show only this user
    #[arg(long, short = 'u', value_name = "USER")]
    user: Option<String>,
}

const HEADS: [&str; 8] = ["JOB", "NAME", "USER", "TENANT", "GPU TYPE", "IDLE GPUS", "IDLE FOR", "NODES"];
const KEYS: [&str; 11] = [
    "id",
    "name",
    "user",
    "tenant",
    "gpu_type",
    "gpus",
    "idle_gpus",
    "idle_ms",
    "nodes",
    "gpus_milli",
    "idle_gpus_milli",
];

pub fn run(args: Args, global: &Global) -> Outcome {
    let request = v1::GetIdleRequest {
        for_ms: Some(duration_or_none_ms("--for", &args.lasting)?),
        tenant: args.tenant.unwrap_or_default(),
        user: args.user.unwrap_or_default(),
    };
    let report = runtime()?.block_on(client(global)?.get_idle(request))?;
    // A list of names is input for commands such as `ares cancel`.
    let listed = report.jobs.iter().filter(|job| !job.exempt || global.requested_format != RequestedFormat::Name);
    let rows: Vec<Row> = listed.map(row).collect();
    RenderedReport {
        document: view::to_json(view::IdleReport::new(&report)),
        heads: texts(&HEADS),
        sheet: sheet_of(&KEYS, &rows),
        rows,
    }
    .print(global)?;
    if global.requested_format == RequestedFormat::Table {
        eprintln!("{}", summary(&report));
    }
    Ok(ExitCode::SUCCESS)
}

fn row(job: &v1::IdleJob) -> Row {
    let job = view::IdleJob::new(job);
    let [idle, held] = [job.idle_gpus_milli, job.gpus_milli].map(view::format_gpus);
    Row {
        name: job.id.to_string(),
        cells: vec![
            job.id.to_string(),
            job.name.clone(),
            job.user.clone(),
            job.tenant.clone(),
            job.gpu_type.clone(),
            format!("{idle} of {held}{}", if job.exempt { " (exempt)" } else { "" }),
            output::age(i64::try_from(job.idle_ms).unwrap_or(i64::MAX)),
            job.nodes.join(","),
        ],
        json: view::to_json(job),
    }
}

fn summary(report: &v1::IdleReport) -> String {
    let report = view::IdleReport::new(report);
    let [idle, held] = [report.idle_gpus_milli, report.held_gpus_milli].map(view::format_gpus);
    if report.held_gpus == 0 {
        return "No matching job holds a GPU.".to_owned();
    }
    let lasting =
        if report.for_ms == 0 { "at present".to_owned() } else { format!("for {}", view::spelled(report.for_ms)) };
    let unknown = match report.unmeasured_gpus_milli {
        0 => String::new(),
        milli => format!("; utilisation is unknown for {} of them", view::format_gpus(milli)),
    };
    format!("Idle {lasting}: {idle} of {held} held GPUs{unknown}.")
}
