//! The programs of Slurm's names: `ares` is one of them if a link of that name calls it.

mod links;
mod sacct;
mod sacct_fields;
mod sacctmgr;
mod salloc;
mod sbatch;
mod scancel;
mod scontrol;
mod scontrol_show;
mod seff;
mod sinfo;
mod sinfo_fields;
mod sprio;
mod squeue;
mod squeue_fields;
mod srun;
mod sshare;
mod sstat;

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use gpu_agent::job::slurm_env::CLUSTER;

use crate::Global;
use crate::exit::{Failure, in_one_line};
use crate::logging;
use crate::slurm::fault::SlurmError;
use crate::slurm::getopt::{Line, Program};
use crate::slurm::listed::{Arity, Opt, Support, help, opt};
use crate::slurm::times::moment;

pub use links::{Args, run};

/// Newer versions make some clients ask for what older ones lack.
const VERSION: &str = "slurm 23.02.0";

/// Options of every program.
const COMMON: &[Opt] = &[
    opt("help", '\0', Arity::Nothing, Support::Yes),
    opt("usage", '\0', Arity::Nothing, Support::Yes),
    opt("version", 'V', Arity::Nothing, Support::Yes),
    opt("verbose", 'v', Arity::Nothing, Support::Idle),
];

type Run = fn(Line, &Global) -> Result<ExitCode, SlurmError>;

static ALL: [(&Program, Run); 13] = [
    (&sbatch::PROGRAM, sbatch::run),
    (&srun::PROGRAM, srun::run),
    (&salloc::PROGRAM, salloc::run),
    (&squeue::PROGRAM, squeue::run),
    (&sinfo::PROGRAM, sinfo::run),
    (&scancel::PROGRAM, scancel::run),
    (&scontrol::PROGRAM, scontrol::run),
    (&sacct::PROGRAM, sacct::run),
    (&sacctmgr::PROGRAM, sacctmgr::run),
    (&sprio::PROGRAM, sprio::run),
    (&sshare::PROGRAM, sshare::run),
    (&sstat::PROGRAM, sstat::run),
    (&seff::PROGRAM, seff::run),
];

/// The environment says what `ares` takes as options.
#[derive(Parser)]
struct Environment {
    #[command(flatten)]
    global: Global,
}

/// Runs the program by whose name this one was called, if Slurm has one of that name.
pub fn main(args: &[OsString]) -> Option<ExitCode> {
    let name = args.first()?.to_str()?.rsplit('/').next()?;
    let (program, run) = ALL.iter().find(|(program, _)| program.name == name)?;
    let words = args[1..].iter().map(|word| word.to_string_lossy().into_owned()).collect();
    Some(start(program, *run, words).unwrap_or_else(|fault| {
        eprintln!("{}", fault.lines(name));
        ExitCode::FAILURE
    }))
}

fn start(program: &Program, run: Run, words: Vec<String>) -> Result<ExitCode, SlurmError> {
    let line = program.read(words)?;
    if line.has("version") {
        println!("{VERSION}");
        return Ok(ExitCode::SUCCESS);
    }
    if line.has("help") || line.has("usage") {
        print!("{}", help(program));
        return Ok(ExitCode::SUCCESS);
    }
    let line = line.over(program.said_by(|name| std::env::var(name).ok()));
    let named = line.list("clusters");
    if let Some(other) = named.iter().find(|name| ![CLUSTER, "all"].contains(&name.as_str())) {
        return Err(SlurmError::new(format!("No cluster {other:?} known by database.")));
    }
    run(line, &global()?)
}

/// Prints lines, many with each write.
fn print_all(lines: &[String]) {
    lines.chunks(1_024).for_each(|some| println!("{}", some.join("\n")));
}

/// Prints lines once, or again and again with `--iterate`.
fn print_each_time(line: &Line, lines: impl Fn() -> Result<Vec<String>, SlurmError>) -> Result<ExitCode, SlurmError> {
    let every = line.number("iterate")?;
    loop {
        if every.is_some() {
            println!("{}", moment(jiff::Timestamp::now().as_millisecond(), ""));
        }
        print_all(&lines()?);
        let Some(every) = every else { return Ok(ExitCode::SUCCESS) };
        std::thread::sleep(Duration::from_secs(every.max(1).into()));
    }
}

fn global() -> Result<Global, SlurmError> {
    let environment = Environment::try_parse_from(["ares"]);
    let global = environment.map_err(|error| Failure::usage(in_one_line(&error)))?.global;
    drop(logging::start(&global.log, false));
    Ok(global)
}
