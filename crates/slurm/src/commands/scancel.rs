//! `scancel`: ends jobs, or sends them a signal.

use std::io;
use std::process::ExitCode;

use client::agents::signal::{self, Target as SignalTarget};
use client::connect::calls::kill;
use client::connect::follow::Follower;
use client::connect::{client, runtime, shown_user, user};
use client::exit::{Failure, NOT_ALLOWED, NOT_FOUND};
use client::global::Global;
use client::output;
use client::output::humanize::{signal_name, signal_number};
use client::selectors::reruns_of;
use futures::stream::{self, StreamExt};
use proto::{Client, reason, v1};

use super::common::COMMON;
use crate::error::SlurmError;
use crate::options::getopt::Arity::{Nothing, Value};
use crate::options::getopt::Support::{But, Idle, No, Yes};
use crate::options::getopt::{Line, Opt, Program, opt};
use crate::query::filters::{Filter, is_on, nodes, passes, users};
use crate::query::job_view::SlurmJob;
use crate::query::lookup::{self, SlurmJobQuery, SlurmJobRef};
use crate::query::states;

const OPTIONS: &[Opt] = &[
    opt("account", 'A', Value, Yes),
    opt("admin-comment", '\0', Value, No("ares audit shows who cancelled a job")),
    opt("batch", 'b', Nothing, Yes),
    opt("clusters", 'M', Value, But("ares is the only cluster")),
    opt("cron", 'c', Nothing, No("there are no cron jobs")),
    opt("ctld", '\0', Nothing, Idle),
    opt("full", 'f', Nothing, Yes),
    opt("hurry", 'H', Nothing, Idle),
    opt("interactive", 'i', Nothing, Yes),
    opt("me", '\0', Nothing, Yes),
    opt("name", 'n', Value, Yes),
    opt("nodelist", 'w', Value, Yes),
    opt("partition", 'p', Value, Yes),
    opt("qos", 'q', Value, Yes),
    opt("quiet", 'Q', Nothing, Yes),
    opt("reservation", 'R', Value, Yes),
    opt("sibling", '\0', Value, No("ares is the only cluster")),
    opt("signal", 's', Value, Yes),
    opt("state", 't', Value, Yes),
    opt("user", 'u', Value, Yes),
    opt("verbose", 'v', Nothing, Yes),
    opt("wckey", '\0', Value, No("jobs do not have this attribute")),
];

pub static PROGRAM: Program = Program {
    name: "scancel",
    operands: " [JOB]...",
    about: "Cancels jobs, or sends a signal to their srun steps.",
    options: &[OPTIONS, COMMON],
    aliases: &[("cluster", "clusters"), ("jobname", "name")],
    variables: &[
        ("SCANCEL_ACCOUNT", "account"),
        ("SCANCEL_INTERACTIVE", "interactive"),
        ("SCANCEL_NAME", "name"),
        ("SCANCEL_PARTITION", "partition"),
        ("SCANCEL_QOS", "qos"),
        ("SCANCEL_STATE", "state"),
        ("SCANCEL_USER", "user"),
    ],
    runs_a_command: false,
};
/// Only this signal cancels a job. Others are just delivered: submitit simulates preemption with SIGTERM.
const ENDING: [&str; 2] = ["KILL", "9"];
/// Cancels that are under way at a time.
const MAX_CONCURRENT: usize = 64;

/// Options that choose jobs.
const CHOICES: [&str; 9] = ["account", "me", "name", "nodelist", "partition", "qos", "reservation", "state", "user"];

/// A job, or tasks of an array.
type Target = (u64, Vec<v1::IndexRange>);

pub fn run(line: Line, global: &Global) -> Result<ExitCode, SlurmError> {
    let named = line.operands.join(",");
    let named = SlurmJobRef::read_all(&named).map_err(|text| SlurmError::new(format!("Invalid job id {text}")))?;
    if named.iter().any(|job| job.id == 0) {
        return Err(SlurmError::new("Invalid job id 0"));
    }
    let chooses = CHOICES.iter().any(|option| line.has(option));
    if named.is_empty() && !chooses {
        return Err(SlurmError::new("No job identification provided"));
    }
    named.iter().try_for_each(|job| client::connect::refuse_home_array(global, job.id))?;
    // An unset shell variable must not select every job.
    if let Some(option) = CHOICES.iter().find(|name| **name != "me" && line.has(name) && line.list(name).is_empty()) {
        return Err(SlurmError::new(format!("--{option} is empty")));
    }
    let client = client(global)?;
    let (runtime, follower) = (runtime()?, Follower::new(&client, global));
    let signal = line.value("signal").map(|signal| signal.to_ascii_uppercase());
    let signal = signal.as_deref().map(|signal| signal.trim_start_matches("SIG"));
    // Cancelling a step leaves its job running.
    let (steps, named): (Vec<SlurmJobRef>, Vec<SlurmJobRef>) =
        named.into_iter().partition(|one| one.step.as_deref().is_some_and(|step| step != "batch"));
    for one in &steps {
        let step = one.step.as_deref().unwrap_or_default();
        let number = step.parse().map_err(|_| SlurmError::new(format!("Invalid job id {}.{step}", one.id)))?;
        let seen = runtime.block_on(choose(&client, &line, std::slice::from_ref(one)))?;
        let seen = confirmed(&line, seen, signal, Some(number))?;
        runtime.block_on(send_all(
            &follower,
            &line,
            &seen,
            signal.unwrap_or("KILL"),
            SignalTarget::Tasks,
            Some(number),
        ))?;
    }
    if named.is_empty() && !steps.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    let is_verbose = line.has("verbose");
    let chosen = || {
        let seen = runtime.block_on(choose(&client, &line, &named))?;
        if seen.is_empty() && (is_verbose || line.has("interactive")) {
            eprintln!("scancel: error: No active jobs match ALL job filters");
        }
        confirmed(&line, seen, signal, None)
    };
    if let Some(signal) = signal.filter(|signal| !ENDING.contains(signal)) {
        let whom = match (line.has("full"), line.has("batch") || named.iter().any(|one| one.step.is_some())) {
            (true, _) => SignalTarget::All,
            (_, true) => SignalTarget::First,
            _ => SignalTarget::Tasks,
        };
        let seen = chosen()?;
        runtime.block_on(send_all(&follower, &line, &seen, signal, whom, None))?;
        return Ok(ExitCode::SUCCESS);
    }
    let targets: Vec<Target> = match chooses || line.has("interactive") {
        true => chosen()?.into_iter().map(target).collect(),
        false => named.iter().map(|named| (named.id, named.indexes.clone())).collect(),
    };
    let kills = signal.is_some();
    // Some programs take this line as the proof that it worked.
    for (job_id, _) in targets.iter().filter(|_| is_verbose) {
        eprintln!("scancel: Terminating job {job_id}");
    }
    let ends = stream::iter(targets).map(|target| end(&client, target, kills, is_verbose)).buffered(MAX_CONCURRENT);
    let faults: Vec<SlurmError> = runtime.block_on(ends.filter_map(async |ended| ended.err()).collect());
    faults.iter().for_each(|fault| fault.report(PROGRAM.name));
    Ok(if faults.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Without filters, the replica adds the reruns of an array.
async fn with_reruns(client: &Client, named: &[SlurmJobRef]) -> Result<Vec<SlurmJobRef>, SlurmError> {
    let mut all = named.to_vec();
    for one in named {
        for part in reruns_of(client, one.id, &one.indexes).await? {
            let indexes = if part.is_lone_task { Vec::new() } else { part.indexes };
            all.push(SlurmJobRef { id: part.job_id, indexes, step: one.step.clone() });
        }
    }
    Ok(all)
}

/// The jobs for which the user answers yes, if the line has `--interactive`. The end of the input means no.
fn confirmed(
    line: &Line,
    jobs: Vec<SlurmJob>,
    signal: Option<&str>,
    step: Option<u32>,
) -> Result<Vec<SlurmJob>, SlurmError> {
    if !line.has("interactive") {
        return Ok(jobs);
    }
    let action = signal.map_or_else(|| "Cancel".to_owned(), |signal| format!("Send signal {signal} to"));
    let mut accepted = Vec::new();
    for job in jobs {
        let id = step.map_or_else(|| format!("job_id={}", job.id()), |step| format!("step_id={}.{step}", job.id()));
        let question = format!("{action} {id} name={} partition={} [y/n]? ", job.spec.name, job.partition());
        if ask(&question)? {
            accepted.push(job);
        }
    }
    Ok(accepted)
}

fn ask(question: &str) -> io::Result<bool> {
    loop {
        output::prompt(question);
        let mut answer = String::new();
        let is_at_end = io::stdin().read_line(&mut answer)? == 0;
        match answer.trim().to_ascii_lowercase().as_str() {
            "y" | "yes" => return Ok(true),
            "n" | "no" => return Ok(false),
            _ if is_at_end => return Ok(false),
            _ => {}
        }
    }
}

/// Sends a signal on each node of these jobs. A row only names its job, so all ways of selecting one have the same effect.
async fn send_all(
    follower: &Follower,
    line: &Line,
    jobs: &[SlurmJob],
    signal: &str,
    whom: SignalTarget,
    step: Option<u32>,
) -> Result<(), SlurmError> {
    let number = signal_number(signal).filter(|number| signal_name(*number).is_some());
    let number = number.ok_or_else(|| SlurmError::new(format!("Unknown job signal: {signal}")))?;
    for row in jobs {
        let Some(job) = lookup::job(&follower.client, row.job.id).await? else { continue };
        if line.has("verbose") {
            let recipient = match (step, whom) {
                (Some(step), _) => format!("step {}.{step}", row.id()),
                (None, SignalTarget::First) => format!("batch job {}", row.id()),
                (None, _) => format!("job {}", row.id()),
            };
            eprintln!("scancel: Signal {number} to {recipient}");
        }
        match send_to(follower, &job, signal::request(number, whom, step)).await {
            Ok(0) if step.is_none() => {
                let why = match (job.parts.is_empty(), whom) {
                    (false, SignalTarget::Tasks) => {
                        "it has no running srun step; use --batch to signal the script, or --full for all processes"
                    }
                    _ => "it is not running",
                };
                eprintln!("scancel: no process of job {} got the signal: {why}", row.id());
            }
            Ok(_) => {}
            Err(_) if has_attempt_ended(&follower.client, &job).await? => {}
            Err(failure) => {
                return Err(SlurmError::new(format!("Kill job error on job id {}: {}", job.id, failure.message)));
            }
        }
    }
    Ok(())
}

/// The signal for one node may end the job before the next node is asked.
async fn has_attempt_ended(client: &Client, job: &v1::Job) -> Result<bool, SlurmError> {
    Ok(lookup::job(client, job.id).await?.is_none_or(|now| now.token != job.token || !now.ending.is_empty()))
}

/// Returns how many processes of the job got the signal.
async fn send_to(follower: &Follower, job: &v1::Job, request: v1::SignalRequest) -> Result<u32, Failure> {
    let body = job.spec.as_ref().and_then(|spec| spec.body.as_ref());
    let v1::Attached { slurm, once, .. } = body.and_then(|body| body.attached.clone()).unwrap_or_default();
    let on_each_node = async |whom: SignalTarget| {
        let mut count = 0;
        for part in &job.parts {
            let whom = match (whom, part.first_rank) {
                // Other nodes run only a placeholder process, whose death would end the job.
                (SignalTarget::First, 1..) => continue,
                (SignalTarget::All, 1..) if once => SignalTarget::Tasks,
                (whom, _) => whom,
            };
            count += signal::send(follower, job, part, v1::SignalRequest { target: whom.into(), ..request }).await?;
        }
        Ok::<_, Failure>(count)
    };
    if slurm || request.target() != SignalTarget::Tasks || request.srun_step.is_some() {
        return on_each_node(request.target()).await;
    }
    // In a job not submitted through a Slurm command, the job's own processes count as tasks.
    match on_each_node(SignalTarget::Handlers).await? {
        0 => on_each_node(SignalTarget::All).await,
        count => Ok(count),
    }
}

fn target(seen: SlurmJob) -> Target {
    (seen.job.id, seen.tasks)
}

/// The unfinished jobs that the options select.
async fn choose(client: &Client, line: &Line, named: &[SlurmJobRef]) -> Result<Vec<SlurmJob>, SlurmError> {
    let mut users = users(line);
    if line.has("me") {
        users.push(shown_user(client).await?);
    }
    let (nodes, states) = (nodes(line)?, states::read(&line.list("state"))?.unwrap_or_default());
    let query = SlurmJobQuery {
        users: users.clone(),
        names: line.list("name"),
        accounts: line.list("account"),
        partitions: line.list("partition"),
        qos: line.list("qos"),
        reservations: line.list("reservation"),
        nodes: nodes.clone(),
        states: states.clone(),
        ..SlurmJobQuery::default()
    };
    let mut seen = match named.is_empty() {
        true => lookup::all(client, &query).await?,
        false => lookup::named(client, &with_reruns(client, named).await?, false).await?,
    };
    let filters: [Filter; 6] = [
        (users, |seen| seen.job.user.clone()),
        (line.list("account"), SlurmJob::account),
        (line.list("name"), |seen| seen.spec.name.clone()),
        (line.list("partition"), SlurmJob::partition),
        (line.list("qos"), SlurmJob::qos),
        (line.list("reservation"), |seen| seen.spec.reservation.clone()),
    ];
    seen.retain(|seen| {
        !seen.state().has_ended()
            && (states.is_empty() || states.contains(&seen.recorded()))
            && is_on(seen, &nodes)
            && filters.iter().all(|filter| passes(filter, seen))
    });
    Ok(seen)
}

/// Tolerates finished and unknown jobs, which clients also cancel. As in Slurm, only `--verbose` reports them.
async fn end(client: &Client, (job_id, ranges): Target, kills: bool, is_verbose: bool) -> Result<(), SlurmError> {
    let ended = match ranges.is_empty() {
        _ if kills => kill(client, job_id, ranges, user(), String::new()).await.map_err(Failure::from),
        true => {
            let request =
                v1::CancelJobRequest { request_id: proto::request_id(), job_id, user: user(), ..Default::default() };
            client.cancel_job(request).await.map(drop).map_err(Failure::from)
        }
        false => {
            let request_id = proto::request_id();
            let request =
                v1::CancelTasksRequest { request_id, array_job_id: job_id, ranges, user: user(), ..Default::default() };
            client.cancel_tasks(request).await.map(drop).map_err(Failure::from)
        }
    };
    let tolerate = |why: &str| {
        if is_verbose {
            eprintln!("scancel: error: Kill job error on job id {job_id}: {why}");
        }
        Ok(())
    };
    match ended {
        Err(failure) if failure.code == NOT_FOUND => tolerate("Invalid job id specified"),
        Err(failure) if failure.reason == reason::ALREADY_ENDED.name => {
            tolerate("Job/step already completing or completed")
        }
        Err(failure) if failure.code == NOT_ALLOWED => {
            Err(SlurmError::new(format!("Kill job error on job id {job_id}: Access/permission denied")))
        }
        ended => Ok(ended?),
    }
}
