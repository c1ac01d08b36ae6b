//! `sdiag`: counts of jobs. Slurm's other statistics describe threads and cycles that Ares does not have.

use std::process::ExitCode;

use client::connect::{client, runtime};
use client::global::Global;

use super::common::COMMON;
use crate::error::SlurmError;
use crate::format::times::moment;
use crate::options::getopt::Arity::{Nothing, Perhaps, Value};
use crate::options::getopt::Support::{But, Idle, No};
use crate::options::getopt::{Line, Opt, Program, opt};
use crate::query::job_view::SlurmJob;
use crate::query::lookup::{self, SlurmJobQuery};
use crate::query::states::State;

const DAY_MS: i64 = 86_400_000;
const AS_JSON: &str = "ares cluster status -o json";

const OPTIONS: &[Opt] = &[
    opt("all", 'a', Nothing, Idle),
    opt("clusters", 'M', Value, But("ares is the only cluster")),
    opt("json", '\0', Perhaps, No(AS_JSON)),
    opt("reset", 'r', Nothing, No("the counts start at midnight UTC")),
    opt("sort-by-id", 'i', Nothing, Idle),
    opt("sort-by-time", 't', Nothing, Idle),
    opt("sort-by-time2", 'T', Nothing, Idle),
    opt("yaml", '\0', Perhaps, No(AS_JSON)),
];

pub static PROGRAM: Program = Program {
    name: "sdiag",
    operands: "",
    about: "Counts the jobs since midnight UTC, and those that are pending or running.",
    options: &[OPTIONS, COMMON],
    aliases: &[("cluster", "clusters")],
    variables: &[],
    runs_a_command: false,
};

/// The part of a row that the counts need.
struct Counted {
    jobs: u64,
    state: State,
    submitted_ms: i64,
    started_ms: i64,
}

impl Counted {
    fn of(seen: SlurmJob) -> Self {
        let tasks: u64 = seen.tasks.iter().map(|range| u64::from(range.last - range.first) + 1).sum();
        let (submitted_ms, started_ms) = (seen.job.submitted_unix_ms, seen.started_ms());
        Self { jobs: tasks.max(1), state: seen.recorded(), submitted_ms, started_ms }
    }
}

pub fn run(_: Line, global: &Global) -> Result<ExitCode, SlurmError> {
    let now_ms = jiff::Timestamp::now().as_millisecond();
    let since_ms = now_ms - now_ms % DAY_MS;
    let query = SlurmJobQuery { ended_since_ms: Some(since_ms), ..SlurmJobQuery::default() };
    let rows = runtime()?.block_on(lookup::each(&client(global)?, &query, Counted::of))?;
    let count =
        |counts: &dyn Fn(&Counted) -> bool| rows.iter().filter(|row| counts(row)).map(|row| row.jobs).sum::<u64>();
    let in_states = |states: &[State]| count(&|row| states.contains(&row.state));

    println!("sdiag output at {} ({})", moment(now_ms, ""), now_ms / 1_000);
    println!("Data since      {} ({})", moment(since_ms, ""), since_ms / 1_000);
    println!();
    println!("Jobs submitted: {}", count(&|row| row.submitted_ms >= since_ms));
    println!("Jobs started:   {}", count(&|row| row.started_ms >= since_ms));
    // As in Slurm, only a failure of the cluster counts as one.
    let completed = [State::Completed, State::Failed, State::OutOfMemory, State::Timeout];
    println!("Jobs completed: {}", in_states(&completed));
    println!("Jobs canceled:  {}", in_states(&[State::Cancelled, State::Deadline, State::Preempted]));
    println!("Jobs failed:    {}", in_states(&[State::NodeFail]));
    println!();
    println!("Jobs pending:   {}", in_states(&[State::Pending]));
    println!("Jobs running:   {}", in_states(&[State::Running]));
    Ok(ExitCode::SUCCESS)
}
