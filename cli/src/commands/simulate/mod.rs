//! `ares simulate`: runs job traces under named policies, in virtual time. This module has the files, clocks and
//! options; `trace_simulator` simulates, `report` and `page` present the results. `slurm` has all of this for a log of
//! Slurm.

mod experiment;
mod page;
mod report;
mod slurm;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use client::exit::{Failure, Outcome};
use client::global::Global;
use client::input::file;
use client::output::Format;
use trace_simulator::course::Course;
use trace_simulator::dice::Dice;
use trace_simulator::policy::Policy;
use trace_simulator::saturation::saturate;
use trace_simulator::trace::{Trace, read, read_untimed};
use trace_simulator::{Options, run as simulate, shares};

use experiment::{Experiment, Made, Tried};

#[derive(Debug, clap::Args)]
#[command(after_help = after_help())]
pub struct Args {
    /// Jobs: id, submit_s, duration_s, gpus and, where known, gpu_milli, cpus, mem_mib, tenant, requested_s, gpu_type
    #[arg(long, value_name = "FILE", required_unless_present = "sacct")]
    jobs: Option<PathBuf>,
    /// Machines: name, gpus and, where known, gpu_type, cpus, mem_mib
    #[arg(long, value_name = "FILE", required_unless_present = "sacct")]
    nodes: Option<PathBuf>,
    /// What sacct -a -P prints of a Slurm cluster: shows what happened there beside what Ares would have done
    #[arg(long, value_name = "FILE")]
    #[arg(conflicts_with_all = ["jobs", "nodes", "policies", "seed", "saturate", "pooled", "window", "jitter"])]
    sacct: Option<PathBuf>,
    /// With --sacct: what scontrol show node -o prints; else the machines are those on which jobs ran
    #[arg(long, requires = "sacct", value_name = "FILE")]
    scontrol_nodes: Option<PathBuf>,
    /// A policy; several are printed side by side [default: default]
    #[arg(long = "policy", value_name = "NAME", value_parser = policy)]
    policies: Vec<Policy>,
    /// For all that is drawn
    #[arg(long, default_value_t = 0, value_name = "N")]
    seed: u64,
    /// Write the results also as a page that stands alone
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Write each job's wait as id,wait_s; with several policies wait_s:POLICY, with --sacct both waits
    #[arg(long, value_name = "FILE", conflicts_with = "saturate")]
    waits: Option<PathBuf>,
    /// Fill the cluster with jobs drawn from the list until their demand is so many times its GPUs; nothing ends
    #[arg(long, value_name = "TIMES", value_parser = times)]
    saturate: Option<u64>,
    /// With --saturate: the machines in the order of the list, not in one drawn by the seed
    #[arg(long, requires = "saturate")]
    listed_order: bool,
    /// All machines serve all jobs, also where tenants are named as types of machines
    #[arg(long, conflicts_with = "saturate")]
    pooled: bool,
    /// Only jobs submitted from the first second on and before the second one
    #[arg(long, value_name = "FROM..UNTIL", value_parser = window, conflicts_with = "saturate")]
    window: Option<(u64, u64)>,
    /// Move each submission by 0 to so many seconds, drawn by the seed
    #[arg(long, default_value_t = 0, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(..=86_400))]
    #[arg(conflicts_with = "saturate")]
    jitter: u64,
}

fn after_help() -> String {
    let policies = Policy::ALL.iter().map(|policy| format!("  {:<15} {}", policy.name, policy.about));
    format!(
        "Policies:\n{}\n\nFiles are tables with a head line, as programs and spreadsheets save them as text, plain or gzip; an \
         empty field is unknown. A tenant whose name is a type of machines has these for itself. docs/reference/simulator.md explains the figures.",
        policies.collect::<Vec<_>>().join("\n")
    )
}

fn policy(name: &str) -> Result<Policy, String> {
    let names = || Policy::ALL.map(|policy| policy.name).join(", ");
    Policy::by_name(name).ok_or_else(|| format!("no policy has this name; there are {}", names()))
}

/// Percent from a multiple such as 1.3.
fn times(text: &str) -> Result<u64, String> {
    let wanted = "it is not a number from 0.01 to 10 with at most two decimals, such as 1.3";
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let digits = |text: &str| (1..=2).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit());
    let number = |text: &str| digits(text).then(|| text.parse::<u64>().ok()).flatten();
    let hundredths = number(fraction).map(|value| if fraction.len() == 1 { value * 10 } else { value });
    let percent = number(whole).zip(hundredths).map(|(whole, hundredths)| whole * 100 + hundredths);
    percent.filter(|percent| (1..=1_000).contains(percent)).ok_or_else(|| wanted.to_owned())
}

fn window(text: &str) -> Result<(u64, u64), String> {
    let bounds = text.split_once("..").and_then(|(from, until)| from.parse().ok().zip(until.parse().ok()));
    bounds.filter(|(from, until)| from < until).ok_or_else(|| "it is not two seconds such as 0..86400".to_owned())
}

pub fn run(args: Args, global: Global) -> Outcome {
    let (jobs, nodes) = match (&args.jobs, &args.nodes, &args.sacct) {
        (_, _, Some(log)) => return slurm::run(log, &args, &global),
        (Some(jobs), Some(nodes), None) => (jobs, nodes),
        _ => return Err(Failure::usage("no list of jobs and machines is named").advise("write --jobs and --nodes")),
    };
    let mut trace = load(jobs, nodes, &args)?;
    if let Some((from, until)) = args.window {
        trace.jobs.retain(|job| (from..until).contains(&job.submit_s));
    }
    if args.jitter > 0 {
        let mut dice = Dice::new(args.seed);
        trace.jobs.iter_mut().for_each(|job| job.submit_s += dice.below(args.jitter as usize + 1) as u64);
    }
    if trace.jobs.is_empty() {
        return Err(Failure::usage(format!("{} has no job to run", jobs.display()))
            .advise("write a job a line, or a wider --window"));
    }
    let policies = if args.policies.is_empty() { vec![Policy::ALL[0]] } else { args.policies.clone() };
    let results = policies.iter().map(|policy| one(&trace, policy, &args)).collect();
    let experiment = Experiment { trace, seed: args.seed, results };
    if let Some(path) = &args.waits {
        write_waits(path, &experiment)?;
    }
    if let Some(path) = &args.html {
        write_file(path, &page::page(&experiment))?;
    }
    match global.asked.format() {
        None => client::output::raw(page::page(&experiment).as_bytes()),
        Some(Format::Json) => client::output::json(&report::document(&experiment)),
        Some(Format::Jsonl) => report::documents(&experiment).iter().for_each(|document| println!("{document}")),
        Some(Format::Name) => experiment.results.iter().for_each(|result| println!("{}", result.policy.name)),
        Some(Format::Table) => report::table(&experiment),
    }
    Ok(ExitCode::SUCCESS)
}

fn one(trace: &Trace, policy: &Policy, args: &Args) -> Tried {
    let began = Instant::now();
    let made = match args.saturate {
        Some(percent) => Made::Filled(saturate(trace, policy.score, percent, args.seed, !args.listed_order)),
        None => {
            let course = simulate(trace, policy, Options { seed: args.seed, pooled: args.pooled });
            let shortfall = args.pooled.then(|| course.shortfall(trace, &shares(trace, true)));
            Made::OverTime { figures: course.figures(trace), shortfall, course }
        }
    };
    Tried { policy: *policy, made, planner_s: began.elapsed().as_secs_f64() }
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
    let courses: Vec<&Course> = results.iter().filter_map(Tried::course).collect();
    let heads = match results.as_slice() {
        [_] => vec!["wait_s".to_owned()],
        several => several.iter().map(|result| format!("wait_s:{}", result.policy.name)).collect(),
    };
    let rows = trace.jobs.iter().enumerate().map(|(at, job)| {
        let waits =
            courses.iter().map(|course| course.wait_s(trace, at).map_or(String::new(), |wait| wait.to_string()));
        std::iter::once(job.id.clone()).chain(waits).collect()
    });
    write_table(path, std::iter::once([vec!["id".to_owned()], heads].concat()).chain(rows))
}

fn write_table(path: &Path, rows: impl Iterator<Item = Vec<String>>) -> Result<(), Failure> {
    let unwritten = |error: csv::Error| unwritten(path, &error);
    let mut table = csv::Writer::from_path(path).map_err(unwritten)?;
    for row in rows {
        table.write_record(row).map_err(unwritten)?;
    }
    table.flush().map_err(|error| unwritten(error.into()))
}

fn write_file(path: &Path, text: &str) -> Result<(), Failure> {
    std::fs::write(path, text).map_err(|error| unwritten(path, &error))
}

fn unwritten(path: &Path, error: &dyn std::fmt::Display) -> Failure {
    Failure::new(client::exit::FAILURE, format!("{} can't be written: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multiples_and_windows() {
        assert_eq!((times("1.3"), times("2"), times("0.95"), times("10")), (Ok(130), Ok(200), Ok(95), Ok(1_000)));
        for wrong in ["", "-1", "1.333", "x", "0", "11", "1."] {
            assert!(times(wrong).is_err(), "{wrong}");
        }
        assert_eq!(window("5..9"), Ok((5, 9)));
        assert!(window("9..5").is_err() && window("5").is_err());
    }
}
