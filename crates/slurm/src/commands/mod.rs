//! The Slurm commands. `ares` acts as one when it is called through a link of that name.

mod ares_submit;
mod common;
#[cfg(test)]
mod field_tests;
mod links;
#[cfg(test)]
mod manual_tests;
mod sacct;
mod sacctmgr;
mod salloc;
pub(crate) mod sbatch;
mod sbcast;
mod scancel;
mod scontrol;
mod sdiag;
mod seff;
mod sinfo;
mod sprio;
mod squeue;
mod srun;
mod sshare;
mod sstat;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser;
use client::exit::{Failure, in_one_line};
use client::global::Global;
use client::output::{self, logging};
use job_runtime::slurm_env::CLUSTER;

use crate::error::SlurmError;
use crate::node_process::SUBCOMMAND;
use crate::options::getopt::{Line, Program};
use crate::options::help::help;
use crate::options::{input_variables, spellings};
use crate::stepd;
use common::VERSION;

pub use ares_submit::job as script_job;
pub use links::{Args, run};

type Run = fn(Line, &Global) -> Result<ExitCode, SlurmError>;

static ALL: [(&Program, Run); 15] = [
    (&sbatch::PROGRAM, sbatch::run),
    (&srun::PROGRAM, srun::run),
    (&salloc::PROGRAM, salloc::run),
    (&sbcast::PROGRAM, sbcast::run),
    (&squeue::PROGRAM, squeue::run),
    (&sinfo::PROGRAM, sinfo::run),
    (&scancel::PROGRAM, scancel::run),
    (&scontrol::PROGRAM, scontrol::run),
    (&sacct::PROGRAM, sacct::run),
    (&sacctmgr::PROGRAM, sacctmgr::run),
    (&sdiag::PROGRAM, sdiag::run),
    (&sprio::PROGRAM, sprio::run),
    (&sshare::PROGRAM, sshare::run),
    (&sstat::PROGRAM, sstat::run),
    (&seff::PROGRAM, seff::run),
];

/// In these a repeated filter selects more. In the others the last one counts.
const ADDING_FILTERS: [&str; 3] = ["sacct", "sshare", "sstat"];

/// Reads the global options of `ares` from the environment only.
#[derive(Parser)]
struct Environment {
    #[command(flatten)]
    global: Global,
}

/// Runs the Slurm command that `argv[0]` names, if any.
pub fn main(args: &[OsString]) -> Option<ExitCode> {
    let name = args.first()?.to_str()?.rsplit('/').next()?;
    if args.get(1).is_some_and(|word| word == SUBCOMMAND) && ALL.iter().all(|(it, _)| it.name != name) {
        return Some(stepd::main(&args[2..]));
    }
    let (program, run) = ALL.iter().find(|(program, _)| program.name == name)?;
    let words = args[1..].iter().map(|word| word.to_string_lossy().into_owned()).collect();
    Some(start(program, *run, words).unwrap_or_else(|fault| {
        fault.report(name);
        let code = std::env::var("SLURM_EXIT_ERROR").ok().and_then(|code| code.parse::<u8>().ok());
        code.filter(|code| program.runs_a_command && *code != 0).map_or(ExitCode::FAILURE, ExitCode::from)
    }))
}

fn start(program: &Program, run: Run, words: Vec<String>) -> Result<ExitCode, SlurmError> {
    let line = if program.runs_a_command { spellings::parse(program, words)? } else { program.read(words)? };
    if line.has("version") {
        println!("{VERSION}");
        return Ok(ExitCode::SUCCESS);
    }
    if line.has("help") || line.has("usage") {
        output::data(&help(program));
        return Ok(ExitCode::SUCCESS);
    }
    let line = if program.runs_a_command {
        apply_umask_variable();
        spellings::expand_node_lists(line)?.over(spellings::parse_variables(program, input_variables::lookup)?)
    } else {
        let line = if ADDING_FILTERS.contains(&program.name) { line } else { line.without_repeats() };
        line.over(program.options_from_env(|name| std::env::var(name).ok()))
    };
    check_clusters(&line)?;
    run(line, &global()?)
}

fn check_clusters(line: &Line) -> Result<(), SlurmError> {
    match line.list("clusters").iter().find(|name| ![CLUSTER, "all"].contains(&name.as_str())) {
        Some(other) => Err(SlurmError::new(format!(
            "No cluster {other:?} known by database. Remove --clusters, and unset variables such as SLURM_CLUSTERS"
        ))),
        None => Ok(()),
    }
}

/// Jobs and steps inherit this process's umask. In a task, SLURM_UMASK only records srun's and may be outdated.
fn apply_umask_variable() {
    let text = std::env::var("SLURM_UMASK").ok().filter(|_| std::env::var_os("SLURM_STEP_ID").is_none());
    if let Some(mask) = text.as_deref().and_then(proto::umask::parse) {
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(mask as _));
    }
}

fn global() -> Result<Global, SlurmError> {
    let environment = Environment::try_parse_from(["ares"]);
    let global = environment.map_err(|error| Failure::usage(in_one_line(&error)))?.global;
    drop(logging::start(&global.log, false));
    Ok(global)
}
