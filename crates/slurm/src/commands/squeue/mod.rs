//! `squeue`: the jobs that wait and run.

pub mod field_values;
pub mod json;
pub mod step_fields;

use std::cmp::Ordering;
use std::collections::HashSet;
use std::process::ExitCode;

use client::connect::calls::named;
use client::connect::follow::Follower;
use client::connect::{client, runtime, shown_user};
use client::global::Global;
use proto::Client;

use super::common::{COMMON, print_each_time};
use crate::error::SlurmError;
use crate::format::columns::{Field, Piece, by_letters, by_names, line};
use crate::format::json::{document, element, is_requested};
use crate::options::getopt::Arity::{Nothing, Perhaps, Value};
use crate::options::getopt::Support::{But, Idle, No, Yes};
use crate::options::getopt::{Line, Opt, Program, opt};
use crate::query::filters::{Filter, is_on, nodes, passes, users};
use crate::query::job_view::{SlurmJob, Unit};
use crate::query::lookup::{self, MIN_JOB_AGE_MS, SlurmJobQuery, SlurmJobRef};
use crate::query::nodes::{GpuTypes, gpu_types};
use crate::query::states::{self, State};
use crate::query::steps::{self, JobStep};
use field_values::{FIELDS, OF_BODY};

const SHORT: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";
const LONG: &str = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R";
const STARTS: &str = "%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R";

const OPTIONS: &[Opt] = &[
    opt("account", 'A', Value, Yes),
    opt("all", 'a', Nothing, Idle),
    opt("array", 'r', Nothing, Yes),
    opt("array-unique", '\0', Nothing, Yes),
    opt("clusters", 'M', Value, But("ares is the only cluster")),
    opt("expand-patterns", '\0', Nothing, But("file name patterns are always expanded")),
    opt("federation", '\0', Nothing, Idle),
    opt("format", 'o', Value, Yes),
    opt("Format", 'O', Value, Yes),
    opt("hide", '\0', Nothing, Idle),
    opt("iterate", 'i', Value, Yes),
    opt("jobs", 'j', Perhaps, Yes),
    opt("json", '\0', Perhaps, But("the options that select jobs apply")),
    opt("licenses", 'L', Value, Yes),
    opt("local", '\0', Nothing, Idle),
    opt("long", 'l', Nothing, Yes),
    opt("me", '\0', Nothing, Yes),
    opt("name", 'n', Value, Yes),
    opt("noconvert", '\0', Nothing, Yes),
    opt("nodelist", 'w', Value, Yes),
    opt("noheader", 'h', Nothing, Yes),
    opt("notme", '\0', Nothing, Yes),
    opt("only-job-state", '\0', Nothing, Idle),
    opt("partition", 'p', Value, Yes),
    opt("priority", 'P', Nothing, Idle),
    opt("qos", 'q', Value, Yes),
    opt("reservation", 'R', Value, Yes),
    opt("running-over", '\0', Value, No("ares queue --long shows run times")),
    opt("running-under", '\0', Value, No("ares queue --long shows run times")),
    opt("sibling", '\0', Nothing, Idle),
    opt("sort", 'S', Value, Yes),
    opt("start", '\0', Nothing, But("the latest start, if all other jobs keep to their time limits")),
    opt("states", 't', Value, Yes),
    opt("steps", 's', Perhaps, But("lists only the steps of srun, in the order of their IDs")),
    opt("user", 'u', Value, Yes),
    opt("yaml", '\0', Perhaps, No("use --json")),
];

pub static PROGRAM: Program = Program {
    name: "squeue",
    operands: "",
    about: "Lists pending and running jobs.",
    options: &[OPTIONS, COMMON],
    aliases: &[
        ("accounts", "account"),
        ("cluster", "clusters"),
        ("nodes", "nodelist"),
        ("node", "nodelist"),
        ("partitions", "partition"),
        ("users", "user"),
        ("sib", "sibling"),
    ],
    variables: &[
        ("SQUEUE_ACCOUNT", "account"),
        ("SQUEUE_ARRAY", "array"),
        ("SQUEUE_LICENSES", "licenses"),
        ("SQUEUE_NAMES", "name"),
        ("SQUEUE_PARTITION", "partition"),
        ("SQUEUE_QOS", "qos"),
        ("SQUEUE_SORT", "sort"),
        ("SQUEUE_STATES", "states"),
        ("SQUEUE_USERS", "user"),
    ],
    runs_a_command: false,
};

/// What is listed, and how.
struct SqueueQuery {
    jobs: Vec<SlurmJobRef>,
    /// `None` = all.
    states: Option<Vec<State>>,
    users: Vec<String>,
    is_of_others: bool,
    filters: [Filter; 6],
    nodes: Vec<String>,
    pieces: Vec<Piece<SlurmJob>>,
    /// Sort fields by letter, and whether each is reversed.
    sort: Vec<(char, bool)>,
    unit: Unit,
    with_heads: bool,
    /// A line for each task of an array.
    is_apart: bool,
    is_json: bool,
    /// Only JSON shows them.
    gpu_types: GpuTypes,
}

/// A line, and what it is sorted by.
struct Row {
    keys: Vec<(i64, String)>,
    line: String,
}

pub fn run(line: Line, global: &Global) -> Result<ExitCode, SlurmError> {
    let client = client(global)?;
    let runtime = runtime()?;
    let mut wanted = SqueueQuery::of(&line)?;
    if line.has("me") || line.has("notme") {
        wanted.users = vec![runtime.block_on(shown_user(&client)).map_err(load)?];
    }
    if wanted.is_json {
        wanted.gpu_types = runtime.block_on(gpu_types(&client)).map_err(load)?;
    }
    if !wanted.nodes.is_empty() {
        runtime.block_on(wanted.check_nodes(&client))?;
    }
    let follower = Follower::new(&client, global);
    if line.has("steps") {
        let pieces = pieces(&line, step_fields::DEFAULT_FORMAT, step_fields::FIELDS)?;
        return print_each_time(&line, || runtime.block_on(wanted.list_steps(&follower, &pieces)));
    }
    print_each_time(&line, || runtime.block_on(wanted.list(&follower)))
}

fn load(error: impl Into<SlurmError>) -> SlurmError {
    error.into().of_call("slurm_load_jobs")
}

impl SqueueQuery {
    fn of(line: &Line) -> Result<Self, SlurmError> {
        let mut operands = line.operands.iter();
        // Only `--jobs` and `--steps` accept a space before their optional value.
        let behind = operands.next().filter(|_| ["jobs", "steps"].iter().any(|name| line.value(name) == Some("")));
        if let Some(stray) = line.operands.get(usize::from(behind.is_some())) {
            return Err(SlurmError::new(format!("Unrecognized option: {stray}")));
        }
        let named = line
            .values("jobs")
            .chain(line.values("steps"))
            .chain(behind.map(String::as_str))
            .collect::<Vec<_>>()
            .join(",");
        let jobs = SlurmJobRef::read_all(&named).map_err(|text| SlurmError::new(format!("Invalid job id: {text}")))?;
        let states = match (line.list("states"), line.has("start")) {
            (named, false) if named.is_empty() => Some(states::LIVE.to_vec()),
            (named, true) if named.is_empty() => Some(vec![State::Pending]),
            (named, _) => states::read(&named)?,
        };
        Ok(Self {
            jobs,
            states,
            users: users(line),
            is_of_others: line.has("notme"),
            filters: [
                (line.list("account"), SlurmJob::account),
                (line.list("name"), |seen| seen.spec.name.clone()),
                (line.list("partition"), SlurmJob::partition),
                (line.list("qos"), SlurmJob::qos),
                (line.list("reservation"), |seen| seen.spec.reservation.clone()),
                (line.list("licenses"), |seen| seen.spec.devices.keys().cloned().collect::<Vec<_>>().join(",")),
            ],
            nodes: nodes(line)?,
            pieces: if line.has("steps") { Vec::new() } else { pieces(line, job_format(line), FIELDS)? },
            sort: order(line.value("sort").unwrap_or(if line.has("start") { "S" } else { "P,t,-p" })),
            unit: Unit::from_options(line)?,
            with_heads: !line.has("noheader"),
            is_apart: line.has("array") || line.has("array-unique"),
            is_json: is_requested(line)?,
            gpu_types: GpuTypes::new(),
        })
    }

    /// A mistyped node must not look like an idle one.
    async fn check_nodes(&self, client: &Client) -> Result<(), SlurmError> {
        let known = client.list_nodes(named(&self.nodes)).await.map_err(load)?.nodes;
        let known: HashSet<&String> =
            known.iter().flat_map(|node| node.former_names.iter().chain([&node.name])).collect();
        match self.nodes.iter().any(|name| known.contains(name)) {
            true => Ok(()),
            false => Err(SlurmError::new(format!("Invalid node name {}", self.nodes[0]))),
        }
    }

    /// The lines to print.
    async fn list(&self, follower: &Follower) -> Result<Vec<String>, SlurmError> {
        let client = &follower.client;
        let since_ms = jiff::Timestamp::now().as_millisecond() - MIN_JOB_AGE_MS;
        let with_ended = self.states.as_ref().is_none_or(|states| states.iter().any(|state| state.has_ended()));
        let is_recent = |ended_ms: i64| ended_ms == 0 || ended_ms >= since_ms;
        let rows = |seen: SlurmJob| if is_recent(seen.ended_ms()) { self.rows(seen) } else { Vec::new() };
        if self.jobs.is_empty() {
            let sought = self.sought(with_ended.then_some(since_ms));
            let rows = lookup::each(client, &sought, rows).await.map_err(load)?;
            return Ok(self.lines(rows.into_iter().flatten().collect()));
        }
        let mut seen = lookup::named(client, &self.jobs, with_ended).await.map_err(load)?;
        if self.pieces.iter().any(|piece| matches!(piece, Piece::Column { field, .. } if field.name == "DerivedEC")) {
            steps::read(follower, &mut seen, PROGRAM.name).await;
        }
        if let ([one], false) = (self.jobs.as_slice(), seen.iter().any(|seen| is_recent(seen.ended_ms()))) {
            let job = lookup::job(client, one.id).await.map_err(load)?;
            if job.is_none_or(|job| !is_recent(job.ended_unix_ms)) {
                return Err(load(SlurmError::new("Invalid job id specified")));
            }
        }
        Ok(self.lines(seen.into_iter().flat_map(rows).collect()))
    }

    async fn list_steps(&self, follower: &Follower, pieces: &[Piece<JobStep>]) -> Result<Vec<String>, SlurmError> {
        // A task's raw ID depends on its array being listed, which is on no node.
        let states = vec![State::Running, State::Completing];
        let query = SlurmJobQuery { states, nodes: Vec::new(), ..self.sought(None) };
        let jobs = match self.jobs.is_empty() {
            true => lookup::all(&follower.client, &query).await,
            false => lookup::named(&follower.client, &self.jobs, false).await,
        };
        let jobs = jobs.map_err(load)?.into_iter().filter(|seen| self.has(seen)).collect();
        let steps = steps::running(follower, jobs, &self.jobs, PROGRAM.name).await;
        let is_on_nodes =
            |it: &&JobStep| self.nodes.is_empty() || it.step.nodes.iter().any(|node| self.nodes.contains(node));
        if self.is_json {
            return Ok(document("steps", steps.iter().filter(is_on_nodes).map(json::step).map(element).collect()));
        }
        let heads = self.with_heads.then(|| line(pieces, None));
        Ok(heads.into_iter().chain(steps.iter().filter(is_on_nodes).map(|step| line(pieces, Some(step)))).collect())
    }

    fn sought(&self, ended_since_ms: Option<i64>) -> SlurmJobQuery {
        let shown = self.pieces.iter().filter_map(|piece| match piece {
            Piece::Column { field, .. } => Some(*field),
            Piece::Text(_) => None,
        });
        let sorted = FIELDS.iter().filter(|field| self.sort.iter().any(|(letter, _)| field.letter == Some(*letter)));
        let with_bodies = self.is_json || shown.chain(sorted).any(|field| OF_BODY.contains(&field.name));
        let users = self.users.clone();
        let (users, except_users) = if self.is_of_others { (Vec::new(), users) } else { (users, Vec::new()) };
        let [accounts, names, partitions, qos, reservations, licenses] = self.filters.clone().map(|(wanted, _)| wanted);
        // A replica lists faster without a filter, and the default states are those of all unfinished jobs.
        let states = self.states.clone().filter(|wanted| *wanted != states::LIVE).unwrap_or_default();
        SlurmJobQuery {
            ended_since_ms,
            users,
            except_users,
            names,
            accounts,
            partitions,
            qos,
            reservations,
            licenses,
            nodes: self.nodes.clone(),
            states,
            with_bodies,
        }
    }

    /// The rows in their order, below the heads.
    fn lines(&self, mut rows: Vec<Row>) -> Vec<String> {
        rows.sort_by(|a, b| {
            let pairs = a.keys.iter().zip(&b.keys).zip(&self.sort);
            let mut orders = pairs.map(|((a, b), (_, is_reversed))| if *is_reversed { b.cmp(a) } else { a.cmp(b) });
            orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
        });
        if self.is_json {
            return document("jobs", rows.into_iter().map(|row| row.line).collect());
        }
        let heads = self.with_heads.then(|| line(&self.pieces, None));
        heads.into_iter().chain(rows.into_iter().map(|row| row.line)).collect()
    }

    fn has(&self, seen: &SlurmJob) -> bool {
        self.states.as_ref().is_none_or(|states| states.contains(&seen.state()))
            && (self.users.is_empty() || self.users.contains(&seen.job.user) != self.is_of_others)
            && is_on(seen, &self.nodes)
            && self.filters.iter().all(|filter| passes(filter, seen))
    }

    /// The job's row if it matches, or one row per task if requested.
    fn rows(&self, mut seen: SlurmJob) -> Vec<Row> {
        seen.unit = self.unit;
        let row = |seen: &SlurmJob| Row {
            keys: self.sort.iter().map(|(letter, _)| key(seen, *letter)).collect(),
            line: if self.is_json { element(json::job(seen, &self.gpu_types)) } else { line(&self.pieces, Some(seen)) },
        };
        match (self.has(&seen), self.is_apart && !seen.tasks.is_empty()) {
            (false, _) => Vec::new(),
            (true, false) => vec![row(&seen)],
            (true, true) => seen.each_task().map(|task| row(&task)).collect(),
        }
    }
}

fn job_format(line: &Line) -> &'static str {
    match (line.has("long"), line.has("start")) {
        (true, _) => LONG,
        (_, true) => STARTS,
        _ => SHORT,
    }
}

/// `default`: the format unless the options or variables give one.
fn pieces<T>(line: &Line, default: &str, fields: &'static [Field<T>]) -> Result<Vec<Piece<T>>, SlurmError> {
    let set = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let (letters, names) = (line.value("format"), line.value("Format"));
    let is_plain = letters.is_none() && names.is_none() && default == SHORT;
    let (pieces, unknown) = match (letters, names) {
        (Some(_), Some(_)) => return Err(SlurmError::new("-O (--Format) is incompatible with -o (--format)")),
        (Some(letters), None) => by_letters(letters, fields),
        (None, Some(names)) => by_names(names, fields),
        (None, None) => match (set("SQUEUE_FORMAT").filter(|_| is_plain), set("SQUEUE_FORMAT2").filter(|_| is_plain)) {
            (Some(letters), _) => by_letters(&letters, fields),
            (None, Some(names)) => by_names(&names, fields),
            (None, None) => by_letters(default, fields),
        },
    };
    unknown.iter().for_each(|name| eprintln!("squeue: error: Invalid job format specification: {name}"));
    Ok(pieces)
}

/// Parses sort fields such as `P,t,-p`, where `-` reverses the order.
fn order(fields: &str) -> Vec<(char, bool)> {
    let one = |field: &str| Some((field.trim_start_matches(['+', '-']).chars().next()?, field.starts_with('-')));
    fields.split(',').map(str::trim).filter_map(one).collect()
}

/// By what a field is sorted: a number, then a text.
fn key(seen: &SlurmJob, letter: char) -> (i64, String) {
    let number = match letter {
        't' | 'T' => seen.state() as i64,
        'p' | 'Q' => seen.spec.priority.into(),
        'i' | 'A' | 'F' => i64::try_from(seen.job.id).unwrap_or(i64::MAX),
        'M' => seen.run_s(),
        'l' => seen.limit_s(),
        'S' => seen.starts_ms(),
        'e' => seen.ends_ms(),
        'V' => seen.job.submitted_unix_ms,
        'D' => seen.node_count().into(),
        'C' => seen.cpus().into(),
        letter => {
            let field = FIELDS.iter().find(|field| field.letter == Some(letter));
            return (0, field.map(|field| (field.of)(seen)).unwrap_or_default());
        }
    };
    (number, String::new())
}

#[cfg(test)]
mod tests {
    use api_model::view::Ran;
    use proto::v1;

    use super::*;

    /// The jobs of the design's example.
    fn jobs() -> Vec<SlurmJob> {
        let job = |id, name: &str, state: &str, nodes: &[&str]| {
            let part = |node: &&str| v1::PlacedPart { node: (*node).to_owned(), ..Default::default() };
            let spec = Some(v1::JobSpec { name: name.into(), ..Default::default() });
            let parts = nodes.iter().map(part).collect();
            let (user, reason_code) = ("ana".to_owned(), "GPUS_BUSY".to_owned());
            v1::Job { id, spec, user, state: state.into(), parts, reason_code, ..Default::default() }
        };
        let ran = Some(Ran { started_unix_ms: 1_000, run_ms: 65_000 });
        let waits = SlurmJob::rows(job(1003, "sweep", "PENDING", &[]), None, 0);
        waits.into_iter().chain(SlurmJob::rows(job(1002, "train", "RUNNING", &["n01", "n02"]), ran, 0)).collect()
    }

    fn printed(words: &[&str]) -> Vec<String> {
        let read = PROGRAM.read(words.iter().map(|word| (*word).to_owned())).unwrap_or_default();
        let wanted = SqueueQuery::of(&read).expect("good options");
        wanted.lines(jobs().into_iter().flat_map(|seen| wanted.rows(seen)).collect())
    }

    #[test]
    fn squeue_prints_slurms_default_columns() {
        assert_eq!(
            printed(&[]),
            [
                "             JOBID PARTITION     NAME     USER ST       TIME  NODES NODELIST(REASON)",
                "              1003      main    sweep      ana PD       0:00      1 (Resources)",
                "              1002      main    train      ana  R       1:05      2 n[01-02]",
            ]
        );
    }

    #[test]
    fn squeue_applies_format_filter_and_sort_options() {
        for (words, wanted) in [
            (["--noheader", "-o", "%i %t", "-t", "all", "-u", "ana"].as_slice(), "1003 PD;1002 R"),
            (&["-h", "-t", "R", "-o", "%T %B"], "RUNNING n01"),
            (&["--format=%i|%T", "--states=all", "--noheader", "--name", "train"], "1002|RUNNING"),
            (
                &["--array", "--noheader", "--Format", "jobid:\u{1f},StateCompact:\u{1f}", "-S", "i"],
                "1002\u{1f}R\u{1f};1003\u{1f}PD\u{1f}",
            ),
            (&["-h", "-w", "n[02-03]", "-o", "%A"], "1002"),
            (&["-h", "-p", "other"], ""),
            (&["-ho", "%i", "-S", "u,-t"], "1002;1003"),
        ] {
            assert_eq!(printed(words).join(";"), wanted, "{words:?}");
        }
    }
}
