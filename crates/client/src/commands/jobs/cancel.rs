//! `ares cancel`: ends jobs, or with `--signal` only sends them a signal. Each job is tried; the exit code is the first
//! failure's.

use std::process::ExitCode;

use api_model::sweep::{self, Sweep};
use futures::{StreamExt, stream};
use proto::{Client, v1};
use vocabulary::JobState;

use super::control::{self, Verb};
use crate::agents::signal;
use crate::array::{label, nth_of};
use crate::connect::follow::Follower;
use crate::connect::{client, runtime};
use crate::exit::{CONFLICT, FAILURE, Failure, NOT_ALLOWED, Outcome};
use crate::global::Global;
use crate::output::humanize::{signal_name, signal_number};
use crate::output::{self, Format};
use crate::selectors::{Jobs, Target, each_page, job_with_reruns};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Instead of cancelling, send this signal, such as USR1, to the job processes that handle it. KILL cancels the
    /// jobs and kills them at once, even during their grace period
    #[arg(long, value_name = "SIGNAL")]
    signal: Option<String>,
    /// Why, for the job's user: shown by `ares why` and `ares show`, in its log and in its mail
    #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    reason: Option<String>,
    #[command(flatten)]
    jobs: Jobs,
}

pub fn run(args: Args, global: Global) -> Outcome {
    let Some(text) = &args.signal else {
        return control::run(control::Args { jobs: args.jobs, reason: args.reason }, Verb::Cancel, global);
    };
    let signal = signal_number(text).and_then(|number| Some((number, signal_name(number)?)));
    if matches!(signal, Some((_, "KILL"))) {
        return control::run(control::Args { jobs: args.jobs, reason: args.reason }, Verb::Kill, global);
    }
    if args.reason.is_some() {
        return Err(Failure::usage(format!("--reason explains a cancel, but --signal {text} only sends a signal")));
    }
    let signal = signal.filter(|(_, name)| *name != "STOP").ok_or_else(|| {
        Failure::usage(format!("--signal {text:?} is not a signal that a process can catch"))
            .advise("for example, USR1; omit --signal to cancel the jobs")
    })?;
    let client = client(&global)?;
    let follower = Follower::new(&client, &global);
    runtime()?.block_on(async {
        let found = args.jobs.find(&client, false).await?;
        found.left_out().iter().for_each(|others| eprintln!("{others}"));
        if found.targets.is_empty() {
            eprintln!("{}", args.jobs.none_found());
        }
        let (mut done, mut code) = (Vec::new(), None);
        for target in found.targets {
            let sent = match running(&client, target).await {
                Ok(jobs) => stream::iter(&jobs).then(|job| send(&follower, job, signal)).collect().await,
                Err(failure) => vec![Err(failure)],
            };
            for sent in sent {
                match sent {
                    Ok(id) => done.push(id),
                    Err(failure) => code = code.or(Some(failure.report())),
                }
            }
        }
        match global.output {
            Format::Json | Format::Jsonl => output::json(&serde_json::json!({ "signalled": done })),
            Format::Name => done.iter().for_each(|id| println!("{id}")),
            Format::Table => {}
        }
        Ok(code.unwrap_or(ExitCode::SUCCESS))
    })
}

/// The job, or of an array the tasks that run; an error if none does.
async fn running(client: &Client, target: Target) -> Result<Vec<v1::Job>, Failure> {
    let (name, job_id, ranges) = match target {
        Target::Job(job) => (job.to_string(), job.resolve(client).await?, None),
        Target::Tasks(some) => (some.to_string(), some.array.number(), Some(some.ranges)),
    };
    let job = job_with_reruns(client, job_id).await?;
    let mut jobs = Vec::new();
    if job.array.is_some() {
        let members = sweep::reruns(&job).iter().map(|rerun| rerun.job_id).chain([job_id]);
        let ids = members.map(|id| v1::IdRange { first: id, last: id }).collect();
        let request =
            v1::ListJobsRequest { filter: Some(v1::JobFilter { ids, ..Default::default() }), ..Default::default() };
        let sweep = Sweep::new(job);
        let is_named = |task: &v1::Job| {
            let index = sweep.index_of(task);
            index.is_some_and(|index| ranges.as_ref().is_none_or(|ranges| nth_of(ranges, index).is_some()))
        };
        each_page(client, request, |page| {
            jobs.extend(page.into_iter().filter(|task| is_named(task)));
            true
        })
        .await?;
    } else {
        jobs.push(job);
    }
    jobs.retain(|job| job.state == JobState::Running);
    if jobs.is_empty() {
        return Err(Failure::new(CONFLICT, format!("cannot signal job {name}: it is not running"))
            .advise(format!("see ares why {job_id} for the reason")));
    }
    Ok(jobs)
}

/// Sends the signal on each node of the job, and returns its id.
async fn send(follower: &Follower, job: &v1::Job, (number, signal): (u32, &str)) -> Result<u64, Failure> {
    let (name, mut processes) = (label(job), 0);
    for part in &job.parts {
        let sent = signal::send(follower, job, part, signal::request(number, signal::Target::Handlers, None)).await;
        processes += sent.map_err(|failure| match failure.code {
            NOT_ALLOWED => failure,
            _ => Failure {
                code: FAILURE,
                message: format!("{signal} may not have reached job {name}: {}", failure.message),
                ..failure
            },
        })?;
    }
    if processes == 0 {
        return Err(Failure::new(CONFLICT, format!("no process of job {name} catches {signal}, so it was not sent"))
            .advise(format!("the signal would terminate the job; to do that, use ares cancel {name}")));
    }
    let processes = if processes == 1 { "1 process".to_owned() } else { format!("{processes} processes") };
    eprintln!("Sent {signal} to {processes} of job {name}.");
    Ok(job.id)
}
