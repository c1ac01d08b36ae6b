//! `ares wait`: waits until jobs have ended, and turns their end into an exit code.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use api_model::view;
use jiff::Timestamp;
use proto::{Client, v1};
use vocabulary::JobState;

use crate::array::label;
use crate::connect::calls::tasks_that_ended;
use crate::connect::follow::{Follower, seen_until_ended};
use crate::connect::{client, runtime};
use crate::exit::{self, Failure, Outcome, TIMED_OUT, sentence};
use crate::global::Global;
use crate::messages::attempts::{could_not_start, failed_otherwise};
use crate::messages::outcome::{failed_rank, more_time, report_job_end};
use crate::messages::output_files::caveat;
use crate::messages::{failed_tasks, pending_reason, status_line};
use crate::output;
use crate::output::humanize::span;
use crate::output::progress::{Progress, bar};
use crate::selectors::{JobRef, Jobs, Target, spans};
use crate::values::duration_ms;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Returns the exit code of the first listed job that did not succeed. On a
terminal, shows progress while waiting. A filter also selects recent jobs that
have already failed, unless they were rerun with `ares resubmit`.

EXAMPLES:
  ares wait 17 && ares fetch 17 model.pt  # download a file once job 17 succeeds
  ares wait --me                          # wait for all your current jobs")]
pub struct Args {
    #[command(flatten)]
    jobs: Jobs,
    /// Stop waiting after this long, such as 10m; the jobs are not affected
    #[arg(long, value_name = "TIME")]
    patience: Option<String>,
}

pub fn run(args: Args, global: Global) -> Outcome {
    let follower = Follower::new(&client(&global)?, &global);
    let max_wait_ms = args.patience.as_deref().map(|text| duration_ms("--patience", text)).transpose()?;
    runtime()?.block_on(async {
        let found = args.jobs.find(&follower.client, true).await?;
        found.left_out().iter().for_each(|others| eprintln!("{others}"));
        if let Some(jobs) = found.summary() {
            eprintln!("Waiting for {jobs}.");
        }
        if found.targets.is_empty() {
            eprintln!("{}", args.jobs.none_found());
        }
        let failed = args.jobs.already_failed(&follower.client, &found).await?;
        if !failed.is_empty() {
            let ids: Vec<String> = failed.iter().map(u64::to_string).collect();
            eprintln!(
                "Matching jobs have already failed: {}. If they are from an earlier run, wait for IDs or a range instead.",
                spans(&ids)
            );
        }
        let mut jobs: Vec<JobRef> = failed.into_iter().map(JobRef::from_id).collect();
        for target in found.targets {
            match target {
                Target::Job(job) => jobs.push(job),
                Target::Tasks(some) => jobs.extend(some.each(&follower.client).await?),
            }
        }
        let typed = args.patience.is_none().then(|| typed_timeout(&global)).flatten();
        let all = async {
            tokio::select! {
                ended = wait_for_all(&follower, &jobs, global.output) => ended,
                never = remind(typed) => never,
            }
        };
        match max_wait_ms {
            None => all.await,
            Some(ms) => {
                tokio::time::timeout(Duration::from_millis(ms), all).await.unwrap_or_else(|_| Err(late(&jobs, ms)))
            }
        }
    })
}

/// The seconds of a `--timeout` on the command line. One from the environment is meant for calls.
fn typed_timeout(global: &Global) -> Option<u64> {
    let is_it = |word: OsString| word.to_string_lossy().split('=').next() == Some("--timeout");
    global.timeout.filter(|_| std::env::args_os().any(is_it))
}

/// After `seconds`, points out the option that limits the wait.
async fn remind(seconds: Option<u64>) -> Outcome {
    if let Some(seconds) = seconds {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        eprintln!(
            "--timeout applies to each request, not to the whole wait. Use --patience {seconds}s to limit the wait."
        );
    }
    std::future::pending().await
}

/// Reports the pending reason if it differs from `last`.
fn tell_wait(job: &v1::Job, last: &mut String) {
    // A running array's reason refers to its pending tasks.
    if let Some(waits) =
        pending_reason::line(job).filter(|_| job.state != JobState::Running && job.reason_code != *last)
    {
        eprintln!("{waits}");
        last.clone_from(&job.reason_code);
    }
}

fn late(jobs: &[JobRef], ms: u64) -> Failure {
    let jobs = spans(&jobs.iter().map(JobRef::to_string).collect::<Vec<_>>());
    Failure::new(
        TIMED_OUT,
        format!("timed out after {} waiting for job {jobs}", span(i64::try_from(ms).unwrap_or(i64::MAX))),
    )
    .advise("check their state with ares queue")
}

/// The progress line for the awaited job.
fn so_far(before: usize, all: usize, job: &v1::Job) -> String {
    let now = status_line::line(job, Timestamp::now().as_millisecond());
    if all > 1 { format!("{}; {now}", bar(before as u64, all as u64, "jobs")) } else { sentence(&now) }
}

/// The command that shows what a job wrote before it failed, or the tasks of an array that did; or why these could not start.
async fn output_of(client: &Client, job: &v1::Job) -> Option<String> {
    const FAILED: [JobState; 2] = [JobState::Failed, JobState::TimedOut];
    /// Maximum index ranges in a suggested command.
    const MAX_LISTED_RANGES: usize = 8;
    if let Some(progress) = job.array {
        if progress.failed + progress.timed_out == 0 {
            return None;
        }
        let tasks = tasks_that_ended(client, job.id, &FAILED).await.ok()?;
        if let Some(message) = failed_tasks::unstarted(client, job, tasks.first()?.first).await {
            return Some(format!("The first task that failed is {message}."));
        }
        let which = if tasks.len() > MAX_LISTED_RANGES { "the first failed tasks" } else { "failed tasks" };
        let tasks = failed_tasks::selector(job, &tasks[..tasks.len().min(MAX_LISTED_RANGES)]);
        return Some(format!("ares logs -n 20 {tasks} shows the last output of {which}{}.", caveat(job)));
    }
    let has_failed = FAILED.contains(&JobState::parse(&job.result.as_ref()?.outcome));
    // Another rank than the first is named with the job's end.
    (has_failed && could_not_start(job.attempts.last()?).is_none() && failed_rank(job).is_none())
        .then(|| format!("ares logs -n 20 {} shows its last output{}.", label(job), caveat(job)))
}

async fn wait_for_all(follower: &Follower, jobs: &[JobRef], format: output::Format) -> Outcome {
    let (mut code, mut is_read) = (0, true);
    let (mut ended, mut progress) = (Vec::new(), Progress::new());
    let is_for_people = !matches!(format, output::Format::Json | output::Format::Jsonl);
    for (nth, job) in jobs.iter().enumerate() {
        let (job_id, mut last) = (job.resolve(&follower.client).await?, String::new());
        let see = |job: &v1::Job| match progress.has_reader() {
            true => progress.update(&so_far(nth, jobs.len(), job)),
            false if is_for_people => tell_wait(job, &mut last),
            false => {}
        };
        let job = seen_until_ended(follower, v1::WatchJobRequest::of_sweep(job_id), see).await?;
        match format {
            output::Format::Json => ended.push(view::to_json(view::Job::new(&job))),
            output::Format::Jsonl if is_read => {
                is_read = output::try_data_line(view::to_json(view::Job::new(&job))).is_ok();
                if !is_read {
                    eprintln!("The output pipe was closed. Still waiting, in order to return the exit code.");
                }
            }
            output::Format::Jsonl => {}
            _ => {
                report_job_end(&job);
                more_time(&job).iter().for_each(|message| eprintln!("{message}"));
                failed_otherwise(&job).iter().for_each(|earlier| eprintln!("{earlier}"));
                output_of(&follower.client, &job).await.iter().for_each(|message| eprintln!("{message}"));
                let tasks = failed_tasks::lines(&follower.client, &job).await;
                tasks.iter().for_each(|(ended, tasks)| eprintln!("{}, {tasks}", ended.which()));
            }
        }
        if code == 0 {
            code = exit::of_job(&job);
        }
    }
    if format == output::Format::Json {
        output::json(&serde_json::Value::Array(ended));
    }
    Ok(ExitCode::from(code))
}
