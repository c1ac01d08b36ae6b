//! `sprio`: the priorities of jobs that wait, in the order of the queue.

use std::process::ExitCode;

use client::connect::{client, runtime};
use client::global::Global;

use super::common::{COMMON, print_all};
use super::squeue::field_values::FIELDS;
use crate::error::SlurmError;
use crate::format::columns::{by_letters, line as printed};
use crate::options::getopt::Arity::{Nothing, Value};
use crate::options::getopt::Support::{But, Idle, No, Yes};
use crate::options::getopt::{Line, Opt, Program, opt};
use crate::query::filters::{Filter, passes, users};
use crate::query::job_view::SlurmJob;
use crate::query::lookup::{self, SlurmJobQuery, SlurmJobRef};
use crate::query::states::State;

const NO_FACTORS: &str =
    "priority is not a sum of factors; see ares policy show for the rules, and ares why JOB for a job's position";

const OPTIONS: &[Opt] = &[
    opt("clusters", 'M', Value, But("ares is the only cluster")),
    opt("federation", '\0', Nothing, Idle),
    opt("format", 'o', Value, No(NO_FACTORS)),
    opt("jobs", 'j', Value, Yes),
    opt("local", '\0', Nothing, Idle),
    opt("long", 'l', Nothing, Idle),
    opt("noheader", 'h', Nothing, Yes),
    opt("norm", 'n', Nothing, No(NO_FACTORS)),
    opt("partition", 'p', Value, Yes),
    opt("sibling", '\0', Nothing, Idle),
    opt("sort", 'S', Value, No("jobs are listed in queue order")),
    opt("user", 'u', Value, Yes),
    opt("weights", 'w', Nothing, No(NO_FACTORS)),
];

pub static PROGRAM: Program = Program {
    name: "sprio",
    operands: "",
    about: "Lists the priorities of pending jobs in queue order.",
    options: &[OPTIONS, COMMON],
    aliases: &[("cluster", "clusters"), ("users", "user")],
    variables: &[],
    runs_a_command: false,
};

pub fn run(line: Line, global: &Global) -> Result<ExitCode, SlurmError> {
    let jobs = line.list("jobs").join(",");
    let jobs = SlurmJobRef::read_all(&jobs).map_err(|text| SlurmError::new(format!("Invalid job id: {text}")))?;
    let client = client(global)?;
    let query = SlurmJobQuery {
        users: users(&line),
        partitions: line.list("partition"),
        states: vec![State::Pending],
        ..SlurmJobQuery::default()
    };
    let seen = runtime()?.block_on(async {
        match jobs.is_empty() {
            true => lookup::all(&client, &query).await,
            false => lookup::named(&client, &jobs, false).await,
        }
    })?;
    let filters: [Filter; 2] =
        [(users(&line), |seen| seen.job.user.clone()), (line.list("partition"), SlurmJob::partition)];
    let waits = |seen: &&SlurmJob| seen.state() == State::Pending && filters.iter().all(|filter| passes(filter, seen));
    let (pieces, _) = by_letters("%.15i %9P %8u %.10Q %.7y %8a %8q", FIELDS);
    let heads = (!line.has("noheader")).then(|| printed(&pieces, None));
    let rows = seen.iter().filter(waits).map(|seen| printed(&pieces, Some(seen)));
    print_all(&heads.into_iter().chain(rows).collect::<Vec<_>>());
    Ok(ExitCode::SUCCESS)
}
