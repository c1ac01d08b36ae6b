//! `ares logs`: what a job printed.

use std::pin::pin;
use std::process::ExitCode;

use api_model::sweep::Sweep;
use api_model::tasks::Task;
use futures::stream::{self, StreamExt};
use proto::v1;
use reports::readable;

use crate::agents::log_stream::fetch_job;
use crate::agents::logs::{ReadAhead, has_not_started, stream_job, stream_job_read_ahead};
use crate::agents::output_files::{PrintedOffsets, unread};
use crate::agents::source::{OutputSelector, check_rank, has_writers, readable_jobs};
use crate::agents::step_tasks::TaskSelector;
use crate::array::{difference, indexes, intersection, join, never_started, unstarted, without};
use crate::commands::services;
use crate::connect::follow::Follower;
use crate::connect::{client, runtime};
use crate::exit::{Failure, NOT_FOUND, Outcome, sentence};
use crate::global::Global;
use crate::messages::outcome::failed_rank;
use crate::selectors::{JobOrService, JobRef, JobSelector, job_with_reruns};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
EXAMPLES:
  ares logs -f 17        # stream the output of job 17 until it finishes
  ares logs -n 20 17_5   # show the last 20 lines of task 5 of array 17
  ares logs -n 1 17      # show the last line of each task of array 17
  ares logs --rank 3 17  # show the output of rank 3
  ares logs -f qwen      # stream the output of a service's instances")]
pub struct Args {
    /// A job by ID, name or `last`. For an array or a range of tasks (17_0-3), each line is prefixed with its task.
    /// A service's name selects its instances
    #[arg(value_name = "JOB")]
    job: JobOrService,
    /// Stream the output until the job finishes
    #[arg(long, short = 'f')]
    follow: bool,
    /// Show the output of this rank (process number)
    #[arg(long, short = 'r', default_value_t = 0, value_name = "N")]
    rank: u32,
    /// Show the output of all ranks, prefixing each line with its rank
    #[arg(long, conflicts_with = "rank")]
    all_ranks: bool,
    /// Show the output of this srun task [default step: the latest that has it]
    #[arg(long, conflicts_with_all = ["rank", "all_ranks"], value_name = "[STEP.]N")]
    task: Option<TaskSelector>,
    /// Prefix each line with the time at which it was written, in UTC
    #[arg(long, short = 't')]
    timestamps: bool,
    /// Show the output of this attempt [default: the latest]
    #[arg(long, value_name = "N")]
    attempt: Option<u32>,
    /// Show only the last N lines
    #[arg(long, short = 'n', value_name = "N", conflicts_with = "tail")]
    lines: Option<u32>,
    /// Show only this many bytes from the end; use -n for lines
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "BYTES")]
    tail: u64,
}

/// Tasks that are followed at a time; the output of further ones comes when some have ended.
const MAX_FOLLOWED_TASKS: usize = 128;
/// Logs that are read ahead at a time.
const MAX_CONCURRENT_READS: usize = 64;

pub fn run(args: Args, global: Global) -> Outcome {
    let follower = Follower::new(&client(&global)?, &global);
    let which = OutputSelector {
        rank: args.rank,
        attempt: args.attempt,
        follow: args.follow,
        tail_bytes: args.tail,
        lines: args.lines,
        all_ranks: args.all_ranks,
        timestamps: args.timestamps,
        ..Default::default()
    };
    // A hint is most visible after the output, but followed output may continue for days.
    let hint = in_lines(args.tail);
    hint.iter().filter(|_| which.follow).for_each(|hint| eprintln!("{hint}"));
    let code = runtime()?.block_on(async {
        match args.job.resolve(&follower.client, false).await? {
            JobOrService::Job(job) => print(&follower, job, args.task, which).await,
            JobOrService::Service(_) if args.task.is_some() => Err(Failure::usage("--task requires a single job")),
            JobOrService::Service(name) => services::logs::print(&follower, &name, which).await,
        }
    })?;
    hint.iter().filter(|_| !which.follow).for_each(|hint| eprintln!("{hint}"));
    Ok(code)
}

async fn print(follower: &Follower, word: JobSelector, task: Option<TaskSelector>, which: OutputSelector) -> Outcome {
    let named = word.resolve_alias(&follower.client).await?;
    let (job_id, indexes) = named.clone().resolve_one(&follower.client).await?;
    let mut job = fetch_job(follower, job_id).await?;
    if let Some(indexes) = indexes {
        return match task {
            Some(_) => Err(Failure::usage("--task requires a single job")),
            None => of_tasks(follower, &job, &indexes, which).await,
        };
    }
    if let Some(task) = task {
        check_rank(&job, 0)?;
        stream_job(follower, job.id, task.locate(follower, &job, which).await?, None).await?;
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(array) = job.spec.as_ref().and_then(|spec| spec.array.as_ref()) {
        return of_tasks(follower, &job, &array.ranges, which).await;
    }
    let printed = PrintedOffsets::default();
    stream_job(follower, job.id, which, Some(&printed)).await?;
    if which.follow && has_writers(&job) {
        job = fetch_job(follower, job.id).await.unwrap_or_default();
    }
    let is_newest = job.token == 0 && which.attempt.is_none();
    if let Some(rank) = failed_rank(&job).filter(|rank| is_newest && !which.all_ranks && *rank != which.rank) {
        eprintln!(
            "Showing rank {}, but rank {rank} failed. See its output with ares logs {named} -r {rank}.",
            which.rank
        );
    }
    Ok(unread(&printed).unwrap_or(ExitCode::SUCCESS))
}

/// Prints these tasks of an array: one after the other, or side by side if they are followed. Each is tried; the exit code
/// is the first failure's.
async fn of_tasks(follower: &Follower, array: &v1::Job, named: &[v1::IndexRange], which: OutputSelector) -> Outcome {
    let sweep = &Sweep::new(job_with_reruns(&follower.client, array.id).await?);
    let array = sweep.array();
    let mut absent = difference(&never_started(array), &sweep.replaced());
    if !which.follow {
        absent.extend(unstarted(array));
        absent.sort_unstable_by_key(|range| range.first);
        join(&mut absent);
    }
    let there = named.iter().flat_map(|range| without(*range, &absent)).flat_map(|range| range.first..=range.last);
    let there = there.filter_map(|index| sweep.task(index));
    let printed = &PrintedOffsets::default();
    let batches = readable::batches(there, |request| readable_jobs(&follower.client, request));
    // A whole batch is read before any of it is printed: calls that wait unread would use up their connection's window.
    let batches = batches.then(|batch| {
        let reads =
            stream::iter(batch).map(|(task, job)| async move { (task, ReadAhead::of(follower, job, which).await) });
        reads.buffered(MAX_CONCURRENT_READS).collect::<Vec<_>>()
    });
    let one = |(Task { id, array, index, is_lone }, ahead)| {
        let task = Some(if is_lone { JobRef::from_id(id) } else { JobRef::from_id(array).task(index) });
        let which = OutputSelector { task, ..which };
        async move { (index, stream_job_read_ahead(follower, id, ahead, which, Some(printed)).await) }
    };
    let at_a_time = if which.follow { MAX_FOLLOWED_TASKS } else { 1 };
    let mut ends = pin!(batches.flat_map(stream::iter).map(one).buffer_unordered(at_a_time));
    let (mut silent, mut code, mut is_printed) = (intersection(named, &absent), None, false);
    while let Some((index, ended)) = ends.next().await {
        match ended {
            Ok(()) => is_printed = true,
            Err(failure) if has_not_started(&failure) => silent.push(v1::IndexRange { first: index, last: index }),
            Err(failure) => {
                let reported =
                    Failure { message: format!("task {}_{index}: {}", array.id, failure.message), ..failure }.report();
                code = code.or(Some(reported));
            }
        }
    }
    let code = code.or_else(|| unread(printed));
    silent.sort_unstable_by_key(|range| range.first);
    join(&mut silent);
    if silent.is_empty() {
        return Ok(code.unwrap_or(ExitCode::SUCCESS));
    }
    let id = array.id;
    let what = format!("tasks that have not started have no output: {id}_{}", indexes(&silent));
    let advice = match array.result.is_some() || which.follow {
        true => format!("see ares show {id} for the reason"),
        false => format!("use ares logs -f {id} to wait for them"),
    };
    if !is_printed && code.is_none() {
        return Err(Failure::new(NOT_FOUND, what).advise(advice));
    }
    eprintln!("{}; {advice}.", sentence(&what));
    Ok(code.unwrap_or(ExitCode::SUCCESS))
}

/// The hint for users of docker and kubectl, whose --tail counts lines. Few people want so few bytes.
fn in_lines(tail_bytes: u64) -> Option<String> {
    (1..=1_000).contains(&tail_bytes).then(|| format!("--tail counts bytes; --lines {tail_bytes} counts lines."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_tail_value_gets_a_hint_that_tail_counts_bytes() {
        assert_eq!(in_lines(2).as_deref(), Some("--tail counts bytes; --lines 2 counts lines."));
        assert_eq!([0, 4_096].map(in_lines), [None, None]);
    }
}
