//! `ares simulate --jobs`: runs a job trace under each named policy.

mod experiment;
mod html;
mod report;

use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use client::exit::{Failure, Outcome};
use client::global::Global;
use client::output::progress::{Progress, bar};
use client::output::{self, Format};
use client::user_text::file;
use trace_simulator::placement::saturation::saturate;
use trace_simulator::policy::Policy;
use trace_simulator::rng::Rng;
use trace_simulator::schedule::Schedule;
use trace_simulator::trace::{Trace, read, read_untimed};
use trace_simulator::{Options, run as simulate, shares};

use super::args::Args;
use super::export::{write_file, write_table};
use experiment::{Experiment, Measurement, PolicyResult};

pub(super) fn run(jobs: &Path, nodes: &Path, args: &Args, global: &Global) -> Outcome {
    let mut trace = load(jobs, nodes, args)?;
    if let Some((from, until)) = args.window {
        trace.jobs.retain(|job| (from..until).contains(&job.submit_s));
    }
    if args.jitter > 0 {
        let mut rng = Rng::new(args.seed);
        trace.jobs.iter_mut().for_each(|job| job.submit_s += rng.below(args.jitter as usize + 1) as u64);
    }
    if trace.jobs.is_empty() {
        return Err(Failure::usage(format!("{} has no job to run", jobs.display()))
            .advise("list one job per line, or use a wider --window"));
    }
    let policies = if args.policies.is_empty() { vec![Policy::ALL[0]] } else { args.policies.clone() };
    let results = policies.iter().map(|policy| run_policy(&trace, policy, args)).collect::<Result<_, _>>()?;
    let experiment = Experiment { trace, seed: args.seed, results };
    if let Some(path) = &args.waits {
        write_waits(path, &experiment)?;
    }
    if let Some(path) = &args.html {
        write_file(path, &html::page(&experiment))?;
    }
    match global.requested_format.format() {
        None => client::output::raw(html::page(&experiment).as_bytes()),
        Some(Format::Json) => client::output::json(&report::document(&experiment)),
        Some(Format::Jsonl) => report::documents(&experiment).iter().for_each(output::data_line),
        Some(Format::Name) => experiment.results.iter().for_each(|result| output::data_line(result.policy.name)),
        Some(Format::Table) => report::table(&experiment),
    }
    Ok(ExitCode::SUCCESS)
}

fn run_policy(trace: &Trace, policy: &Policy, args: &Args) -> Result<PolicyResult, Failure> {
    let began = Instant::now();
    let measurement = match args.saturate {
        Some(percent) => Measurement::Filled(
            saturate(trace, policy, percent, args.seed, !args.listed_order)
                .map_err(|error| Failure::usage(error.to_string()))?,
        ),
        None => {
            let (mut progress, mut ended) = (Progress::new(), 0);
            let mut on_job_end = || {
                ended += 1;
                progress.now_and_then(|| bar(ended, trace.jobs.len() as u64, "jobs simulated"));
            };
            let schedule = simulate(trace, policy, Options { seed: args.seed, pooled: args.pooled }, &mut on_job_end)
                .map_err(|error| Failure::usage(error.to_string()))?;
            let shortfall = args.pooled.then(|| schedule.shortfall(trace, &shares(trace, true)));
            Measurement::OverTime { metrics: schedule.metrics(trace), shortfall, schedule }
        }
    };
    Ok(PolicyResult { policy: *policy, measurement, planner_s: began.elapsed().as_secs_f64() })
}

fn load(jobs: &Path, nodes: &Path, args: &Args) -> Result<Trace, Failure> {
    let (jobs_name, nodes_name) = (jobs.display().to_string(), nodes.display().to_string());
    let (jobs, nodes) = (file::text(jobs)?, file::text(nodes)?);
    let read = if args.saturate.is_some() { read_untimed } else { read };
    read((&jobs_name, &jobs), (&nodes_name, &nodes)).map_err(|error| Failure::usage(error.to_string()))
}

/// A job that never starts has an empty field.
fn write_waits(path: &Path, experiment: &Experiment) -> Result<(), Failure> {
    let Experiment { trace, results, .. } = experiment;
    let schedules: Vec<&Schedule> = results.iter().filter_map(PolicyResult::schedule).collect();
    let heads = match results.as_slice() {
        [_] => vec!["wait_s".to_owned()],
        several => several.iter().map(|result| format!("wait_s:{}", result.policy.name)).collect(),
    };
    let rows = trace.jobs.iter().enumerate().map(|(at, job)| {
        let waits =
            schedules.iter().map(|schedule| schedule.wait_s(trace, at).map_or(String::new(), |wait| wait.to_string()));
        std::iter::once(job.id.clone()).chain(waits).collect()
    });
    write_table(path, std::iter::once([vec!["id".to_owned()], heads].concat()).chain(rows))
}
