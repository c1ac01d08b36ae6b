//! `sacct`: jobs in a time range, including finished ones.

pub mod fields;
pub mod json;

use std::process::ExitCode;

use client::connect::follow::Follower;
use client::connect::{client, runtime, shown_user};
use client::global::Global;
use client::output;
use proto::Client;

use super::common::{COMMON, print_all};
use crate::error::SlurmError;
use crate::format::json::{document, element, is_requested};
use crate::format::table::Table;
use crate::format::times;
use crate::options::getopt::Arity::{Nothing, Perhaps, Value};
use crate::options::getopt::Support::{But, Idle, No, Yes};
use crate::options::getopt::{Line, Opt, Program, opt};
use crate::query::filters::{Filter, is_on, nodes, passes, users};
use crate::query::job_view::{SlurmJob, Unit};
use crate::query::lookup::{self, SlurmJobQuery, SlurmJobRef};
use crate::query::states::{self, State};
use crate::query::steps;
use fields::{COLUMNS, OF_BODY, Row};

const NORMAL: &str = "jobid,jobname,partition,account,alloccpus,state,exitcode";
const BRIEF: &str = "jobid,state,exitcode";
const LONG: &str =
    "jobid,jobidraw,jobname,partition,maxrss,ntasks,alloccpus,elapsed,state,exitcode,totalcpu,reqmem,alloctres";
const NO_CHOICE: &str = "print the column with --format and filter on that instead";
const HERE: &str = "job records are stored only in the cluster itself";

const OPTIONS: &[Opt] = &[
    opt("accounts", 'A', Value, Yes),
    opt("allclusters", 'L', Nothing, Idle),
    opt("allocations", 'X', Nothing, Yes),
    opt("allusers", 'a', Nothing, Yes),
    opt("array", '\0', Nothing, Yes),
    opt("associations", 'x', Value, No(NO_CHOICE)),
    opt("batch-script", 'B', Nothing, Yes),
    opt("brief", 'b', Nothing, Yes),
    opt("clusters", 'M', Value, But("ares is the only cluster")),
    opt("completion", 'c', Nothing, No(HERE)),
    opt("constraints", 'C', Value, No(NO_CHOICE)),
    opt("delimiter", '\0', Value, Yes),
    opt("duplicates", 'D', Nothing, Yes),
    opt("endtime", 'E', Value, Yes),
    opt("env-vars", '\0', Nothing, No("a job's environment is visible only to its nodes")),
    opt("expand-patterns", '\0', Nothing, But("file name patterns are always expanded")),
    opt("federation", '\0', Nothing, Idle),
    opt("file", 'f', Value, No(HERE)),
    opt("flags", 'F', Value, No(NO_CHOICE)),
    opt("format", 'o', Value, But("columns that Ares does not measure are empty")),
    opt("gid", 'g', Value, No(NO_CHOICE)),
    opt("group", '\0', Value, No(NO_CHOICE)),
    opt("help", 'h', Nothing, Yes),
    opt("helpformat", 'e', Nothing, Yes),
    opt("jobs", 'j', Value, Yes),
    opt("json", '\0', Perhaps, Yes),
    opt("local", '\0', Nothing, Idle),
    opt("long", 'l', Nothing, But("with the columns that Ares measures")),
    opt("name", '\0', Value, Yes),
    opt("ncpus", 'I', Value, No(NO_CHOICE)),
    opt("nnodes", 'i', Value, No(NO_CHOICE)),
    opt("noconvert", '\0', Nothing, Yes),
    opt("nodelist", 'N', Value, Yes),
    opt("noheader", 'n', Nothing, Yes),
    opt("parsable", 'p', Nothing, Yes),
    opt("parsable2", 'P', Nothing, Yes),
    opt("partition", 'r', Value, Yes),
    opt("qos", 'q', Value, Yes),
    opt("reason", 'R', Value, No(NO_CHOICE)),
    opt("starttime", 'S', Value, Yes),
    opt("state", 's', Value, Yes),
    opt("timelimit-max", 'K', Value, No(NO_CHOICE)),
    opt("timelimit-min", 'k', Value, No(NO_CHOICE)),
    opt("truncate", 'T', Nothing, Yes),
    opt("uid", '\0', Value, Yes),
    opt("units", '\0', Value, Yes),
    opt("usage", 'U', Nothing, Yes),
    opt("use-local-uid", '\0', Nothing, Idle),
    opt("user", 'u', Value, Yes),
    opt("wckeys", 'W', Value, No(NO_CHOICE)),
    opt("whole-hetjob", '\0', Perhaps, Idle),
    opt("yaml", '\0', Perhaps, No("use --json")),
];

pub static PROGRAM: Program = Program {
    name: "sacct",
    operands: "",
    about: "Lists the jobs of a period, including finished ones; without --starttime, today's.",
    options: &[OPTIONS, COMMON],
    aliases: &[("cluster", "clusters"), ("fields", "format"), ("help-fields", "helpformat")],
    variables: &[("SACCT_FORMAT", "format")],
    runs_a_command: false,
};

/// Which jobs are listed.
struct SacctQuery {
    jobs: Vec<SlurmJobRef>,
    /// Unix ms.
    from_ms: i64,
    to_ms: i64,
    /// Whether `states` refers to the period rather than to the present.
    is_historical: bool,
    /// `None` = all.
    states: Option<Vec<State>>,
    nodes: Vec<String>,
    filters: [Filter; 5],
}

pub fn run(line: Line, global: &Global) -> Result<ExitCode, SlurmError> {
    if line.has("helpformat") {
        for columns in COLUMNS.chunks(4) {
            let names: Vec<String> = columns.iter().map(|column| format!("{:<19}", column.name)).collect();
            println!("{}", names.join(" ").trim_end());
        }
        return Ok(ExitCode::SUCCESS);
    }
    if !line.operands.is_empty() {
        return Err(SlurmError::new("Unknown arguments:").with_line(format!(" {}", line.operands.join(" "))));
    }
    let format = match line.value("format") {
        Some(format) => format,
        None if line.has("long") => LONG,
        None if line.has("brief") => BRIEF,
        None => NORMAL,
    };
    let table = Table::new(format, COLUMNS, &line)?;
    let mut chosen = SacctQuery::of(&line)?;
    let unit = Unit::from_options(&line)?;
    let is_json = is_requested(&line)?;
    let client = client(global)?;
    if line.has("batch-script") {
        runtime()?.block_on(print_scripts(&client, &chosen.jobs))?;
        return Ok(ExitCode::SUCCESS);
    }
    // By default users see their own jobs, and root sees all.
    let is_own = !line.has("user") && !line.has("uid") && !line.has("allusers") && chosen.jobs.is_empty();
    let is_own = is_own && !nix::unistd::getuid().is_root();
    let runtime = runtime()?;
    let mut seen = runtime.block_on(async {
        if is_own {
            chosen.filters[0].0 = vec![shown_user(&client).await?];
        }
        let [users, accounts, names, partitions, qos] = chosen.filters.clone().map(|(wanted, _)| wanted);
        let mut sought = SlurmJobQuery {
            ended_since_ms: Some(chosen.from_ms),
            users,
            accounts,
            names,
            partitions,
            qos,
            with_bodies: is_json || table.has_any(&OF_BODY),
            ..SlurmJobQuery::default()
        };
        // A replica matches a job's present state and nodes, and a task's raw ID depends on its array being listed.
        if !(chosen.is_historical || line.has("duplicates") || is_json || table.has_any(&["JobIDRaw"])) {
            sought.states = chosen.states.clone().unwrap_or_default();
            sought.nodes.clone_from(&chosen.nodes);
        }
        match chosen.jobs.is_empty() {
            true => lookup::all(&client, &sought).await,
            false => lookup::named(&client, &chosen.jobs, true).await,
        }
    })?;
    // The oldest first, and in an array the tasks that have not started last.
    seen.sort_by_cached_key(|seen| (seen.base_id(), !seen.tasks.is_empty(), seen.job.id));
    let mut seen: Vec<SlurmJob> =
        seen.into_iter().flat_map(|seen| apart(seen, &line)).filter(|seen| chosen.has(seen)).collect();
    let needs_steps = !line.has("allocations") || is_json || table.has_any(&["DerivedExitCode"]);
    let follower = Follower::new(&client, global);
    let steps =
        if needs_steps { runtime.block_on(steps::read(&follower, &mut seen, PROGRAM.name)) } else { Vec::new() };
    let (mut steps, mut rows, mut elements) = (steps.into_iter(), Vec::<Row>::new(), Vec::new());
    for mut seen in seen {
        seen.unit = unit;
        if line.has("truncate") {
            seen.truncate(chosen.from_ms, chosen.to_ms);
        }
        let mut rows_of =
            |seen| Row::for_job(seen, steps.next().unwrap_or_default(), &chosen.jobs, line.has("allocations"));
        if is_json {
            elements.push(element(json::job(&seen, &rows_of(seen.clone()))));
        } else {
            rows.extend(rows_of(seen));
        }
    }
    print_all(&if is_json { document("jobs", elements) } else { table.lines(&rows) });
    Ok(ExitCode::SUCCESS)
}

/// Expands a row into its tasks or attempts, if the options request that.
fn apart(seen: SlurmJob, line: &Line) -> Vec<SlurmJob> {
    if line.has("array") && !seen.tasks.is_empty() {
        return seen.each_task().collect();
    }
    let mut rows = if line.has("duplicates") { seen.earlier() } else { Vec::new() };
    rows.push(seen);
    rows
}

async fn print_scripts(client: &Client, jobs: &[SlurmJobRef]) -> Result<(), SlurmError> {
    if jobs.is_empty() {
        return Err(SlurmError::new("Option --batch-script requires --jobs to be set"));
    }
    for named in jobs {
        let Some(job) = lookup::job(client, named.id).await? else { continue };
        let script = job.spec.and_then(|spec| spec.body?.attached).unwrap_or_default().script;
        let script = if script.is_empty() { "NONE" } else { &script };
        output::data_line(format!("Batch Script for {}\n{}\n{script}", named.id, "-".repeat(80)));
    }
    Ok(())
}

impl SacctQuery {
    fn of(line: &Line) -> Result<Self, SlurmError> {
        let named = line.list("jobs").join(",");
        let jobs = SlurmJobRef::read_all(&named)
            .map_err(|text| SlurmError::new(format!("Invalid job id {text:?} specified")))?;
        let time = |name: &str, default: i64| match line.value(name) {
            Some(text) => {
                times::read(text, true).ok_or_else(|| SlurmError::new(format!("Invalid time specification {text}")))
            }
            None => Ok(default),
        };
        let today = if jobs.is_empty() { times::read("today", true).unwrap_or_default() } else { 0 };
        let users = users(line);
        let states = line.list("state");
        Ok(Self {
            jobs,
            from_ms: time("starttime", today)?,
            // A job that was submitted just now counts, whatever this machine's clock says.
            to_ms: if line.value("endtime") == Some("now") { i64::MAX } else { time("endtime", i64::MAX)? },
            is_historical: line.has("endtime"),
            states: if states.is_empty() { None } else { states::read(&states)? },
            nodes: nodes(line)?,
            filters: [
                (users, |seen| seen.job.user.clone()),
                (line.list("accounts"), SlurmJob::account),
                (line.list("name"), |seen| seen.spec.name.clone()),
                (line.list("partition"), SlurmJob::partition),
                (line.list("qos"), SlurmJob::qos),
            ],
        })
    }

    fn has(&self, seen: &SlurmJob) -> bool {
        let ended_ms = seen.ended_ms();
        let has_state = |state: &State| {
            if self.is_historical {
                seen.had_state(*state, self.from_ms, self.to_ms)
            } else {
                *state == seen.recorded()
            }
        };
        (ended_ms == 0 || ended_ms >= self.from_ms)
            && seen.job.submitted_unix_ms <= self.to_ms
            && self.states.as_ref().is_none_or(|states| states.iter().any(has_state))
            && is_on(seen, &self.nodes)
            && self.filters.iter().all(|filter| passes(filter, seen))
    }
}
