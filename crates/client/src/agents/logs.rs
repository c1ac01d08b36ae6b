//! The output of a job, which comes directly from the agent that has it, never through Raft.

use std::time::Duration;

use futures::future::{Either, try_join, try_join_all};
use proto::{Client, v1};
use tokio_stream::StreamExt;
use vocabulary::Cause;
use vocabulary::pending::PULLING;

use super::log_end::LogEnd;
use super::log_stream::{copy, end_of};
use super::output_files::{PrintedOffsets, copy_with_file};
use super::source::{OutputSelector, Source, check_rank, gone, has_writers, ranks, source};
use crate::connect::calls::known;
use crate::connect::follow::Follower;
use crate::exit::{Failure, NOT_FOUND, sentence};
use crate::messages::attempts::{could_not_start, failed_otherwise, placement, starts_again};
use crate::messages::pending_reason;

/// Whether [`stream_job`] failed because the job never started.
pub fn has_not_started(failure: &Failure) -> bool {
    failure.cause.as_deref() == Some(&Cause::JobNotStarted)
}

/// Writes the output to stdout; with `follow` that of the current and all later attempts, until the job has ended. With
/// `files` also what went to a file, else its name.
pub async fn stream_job(
    follower: &Follower,
    job_id: u64,
    which: OutputSelector,
    files: Option<&PrintedOffsets>,
) -> Result<(), Failure> {
    stream_job_read_ahead(follower, job_id, ReadAhead::default(), which, files).await
}

/// What was read of a task, together with others, before its turn to be printed.
#[derive(Default)]
pub struct ReadAhead {
    job: Option<v1::Job>,
    log_end: Option<LogEnd>,
}

impl ReadAhead {
    pub async fn of(follower: &Follower, job: Option<v1::Job>, which: OutputSelector) -> Self {
        let Some(job) = job else { return Self::default() };
        // Followed tasks are read side by side anyway, and what is known of one that goes on is soon outdated.
        if which.follow {
            return Self { job: job.result.is_some().then_some(job), log_end: None };
        }
        let log_end = match source(follower, &job, which).await {
            Ok(Some(source)) => LogEnd::read(&follower.client, &source, which.rank).await,
            _ => None,
        };
        Self { job: Some(job), log_end }
    }
}

/// As [`stream_job`], without asking again for what is known.
pub async fn stream_job_read_ahead(
    follower: &Follower,
    job_id: u64,
    ReadAhead { job, log_end }: ReadAhead,
    which: OutputSelector,
    files: Option<&PrintedOffsets>,
) -> Result<(), Failure> {
    let mut is_read = true;
    each_attempt(follower, job_id, job, which, async |job: &v1::Job, source: Source| {
        let source = Source { log_end: log_end.clone(), ..source };
        if is_read {
            is_read = match which.all_ranks && has_writers(job) {
                true => copy_all(follower, job, which, files).await?,
                false => copy_rank(follower, job, source, OutputSelector { all_ranks: false, ..which }, files).await?,
            };
        }
        Ok(true)
    })
    .await
}

/// Calls `take` for the newest attempt; with `follow` also for all later ones, until the job has ended or `take` returns
/// false. `read` is the job with a permit, if the caller has it.
pub async fn each_attempt(
    follower: &Follower,
    job_id: u64,
    mut read: Option<v1::Job>,
    which: OutputSelector,
    mut take: impl AsyncFnMut(&v1::Job, Source) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let mut last_token = 0;
    let mut last_reason = String::new();
    let mut last_over = 0;
    let task = which.task.map(|task| format!("{task}: ")).unwrap_or_default();
    loop {
        let watch = async |client: Client| client.watch_job(v1::WatchJobRequest::of(job_id, true)).await;
        let mut updates = match read.take() {
            Some(job) => Either::Left(tokio_stream::once(Ok(job))),
            None => Either::Right(follower.call(job_id, watch).await.map_err(|error| known(error, job_id))?),
        };
        while let Some(Ok(job)) = updates.next().await {
            check_rank(&job, which.rank)?;
            // The last attempt of an ended job is reported as the job's end.
            let followed = job.attempts.len() - usize::from(job.result.is_some() && !job.attempts.is_empty());
            for over in job.attempts[..followed].iter().filter(|over| which.say_where && over.token > last_over) {
                starts_again(&job, over).iter().for_each(|message| eprintln!("{message}"));
            }
            last_over = job.attempts.last().map_or(last_over, |over| over.token.max(last_over));
            if let Some(waits) = pending_reason::line(&job).filter(|_| which.say_where && job.reason != last_reason) {
                eprintln!("{waits}");
                last_reason = job.reason.clone();
            }
            if which.follow && which.attempt.is_none() && (which.is_own || last_token != 0) {
                for then in missed(&job, followed, last_token) {
                    let Some(source) = source(follower, &then, which).await? else { continue };
                    last_token = source.token;
                    if !take(&then, source).await? {
                        return Ok(());
                    }
                }
            }
            let ended = job.result.is_some();
            if let Some(source) = source(follower, &job, which).await?
                && source.token != last_token
            {
                last_token = source.token;
                if which.say_where {
                    job.parts.iter().for_each(|part| eprintln!("  {}", placement(part)));
                }
                // A note after printed output is seen; followed output may go on for days, so there the note comes
                // first.
                let is_followed = which.follow && !ended;
                let attempt = which_attempt(&job).filter(|_| which.attempt.is_none() && !which.is_own);
                let attempt = attempt.map(|attempt| format!("{task}{attempt}"));
                attempt.iter().filter(|_| is_followed).for_each(|attempt| eprintln!("{attempt}"));
                let telling = async {
                    report_image_pull(follower, &job, which).await;
                    std::future::pending::<()>().await;
                };
                let goes_on = tokio::select! {
                    taken = take(&job, source) => taken?,
                    () = telling => true,
                };
                if !goes_on {
                    return Ok(());
                }
                attempt.iter().filter(|_| !is_followed).for_each(|attempt| eprintln!("{attempt}"));
            } else if !which.follow && last_token == 0 {
                let (what, then) = match ended {
                    true => ("ended before it started", format!("see ares show {job_id} for the reason")),
                    false => (
                        "has not started",
                        format!("wait for output with ares logs -f {job_id}, or see ares why {job_id}"),
                    ),
                };
                let failure =
                    Failure::new(NOT_FOUND, format!("job {job_id} has no output: it {what}, and is {}", job.state));
                return Err(Failure { cause: Some(Box::new(Cause::JobNotStarted)), ..failure }.advise(then));
            }
            if ended || !which.follow {
                // Its log may be there, and empty.
                let read = job.attempts.iter().find(|attempt| attempt.token == last_token && !which.is_own);
                read.and_then(could_not_start).iter().for_each(|why| eprintln!("{task}{}.", sentence(why)));
                return Ok(());
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Home may learn of a partner's attempt only after its end. For each such attempt after token `behind`, among the
/// first `count`, returns the job as if it had ended with that attempt.
fn missed(job: &v1::Job, count: usize, behind: u64) -> Vec<v1::Job> {
    let is_missed = |at: &usize| {
        let over = &job.attempts[*at];
        over.token > behind
            && over.nodes.iter().any(|node| proto::abroad::is_abroad(node))
            && could_not_start(over).is_none()
    };
    let ended_with = |at: usize| v1::Job {
        token: 0,
        parts: Vec::new(),
        attempts: job.attempts[..=at].to_vec(),
        result: Some(v1::Result::default()),
        ..job.clone()
    };
    (0..count).filter(is_missed).map(ended_with).collect()
}

/// Reports that nodes are pulling the image, which can take minutes.
async fn report_image_pull(follower: &Follower, job: &v1::Job, which: OutputSelector) {
    let has_image = job.spec.as_ref().is_some_and(|spec| !spec.image.is_empty());
    let is_quiet = which.is_own && !which.say_where;
    let is_reported = which.say_where && job.reason_code == PULLING;
    if !has_image || !which.follow || job.result.is_some() || is_quiet || is_reported {
        return;
    }
    let job_id = job.id;
    loop {
        let look = async |client: Client| client.get_job(v1::GetJobRequest::of(job_id)).await;
        let Ok(now) = follower.call(job_id, look).await else { return };
        if now.token != job.token || now.started_clock_ms != 0 {
            return;
        }
        if now.reason_code == PULLING {
            pending_reason::line(&now).iter().for_each(|message| eprintln!("{message}"));
            return;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// For a job with several attempts: says that this is the newest, and whether an earlier one failed in another way.
fn which_attempt(job: &v1::Job) -> Option<String> {
    let newest = if job.token == 0 { job.attempts.last()?.attempt } else { job.attempt };
    let earlier = failed_otherwise(job).map(|earlier| format!(" {earlier}")).unwrap_or_default();
    // While the job goes on, more may follow.
    let of = if job.result.is_some() { format!(" of {newest}") } else { String::new() };
    (newest > 1).then(|| format!("This is attempt {newest}{of}.{earlier}"))
}

async fn copy_rank(
    follower: &Follower,
    job: &v1::Job,
    source: Source,
    which: OutputSelector,
    files: Option<&PrintedOffsets>,
) -> Result<bool, Failure> {
    if which.step_task.is_some() {
        return copy(follower, job.id, source, which, job.result.is_some()).await;
    }
    let which = OutputSelector { names_files: crate::messages::output_files::file_patterns(job).is_some(), ..which };
    match files {
        // The files themselves have no timestamps.
        _ if which.timestamps && which.names_files => {
            let read = |redirected| {
                copy(follower, job.id, source.clone(), OutputSelector { redirected, ..which }, job.result.is_some())
            };
            match which.follow {
                true => try_join(read(false), read(true)).await.map(|(log, files)| log && files),
                false => Ok(read(false).await? && read(true).await?),
            }
        }
        Some(printed) => copy_with_file(follower, job, source, which, printed).await,
        None => copy(follower, job.id, source, which, job.result.is_some()).await,
    }
}

/// Copies the output of all ranks of an attempt side by side, as [`copy`] does with that of one.
async fn copy_all(
    follower: &Follower,
    job: &v1::Job,
    which: OutputSelector,
    files: Option<&PrintedOffsets>,
) -> Result<bool, Failure> {
    let copies = (0..ranks(job)).map(|rank| async move {
        let which = OutputSelector { rank, ..which };
        let Some(source) = source(follower, job, which).await? else { return Ok(()) };
        // A write failure on one rank stops all copies.
        copy_rank(follower, job, source, which, files).await?.then_some(()).ok_or(None::<Failure>)
    });
    match try_join_all(copies).await {
        Ok(_) => Ok(true),
        Err(None) => Ok(false),
        Err(Some(failure)) => Err(failure),
    }
}

/// Prints the last lines of a failed rank to stderr, since only another rank's output was streamed.
pub async fn show_end(follower: &Follower, job: &v1::Job, rank: u32) -> Result<(), Failure> {
    const LINES: usize = 20;
    let which = OutputSelector { rank, tail_bytes: 16_384, ..Default::default() };
    let Some(source) = source(follower, job, which).await? else { return Ok(()) };
    let end = end_of(&follower.client, &source, which, which.tail_bytes).await;
    let (_, bytes) = end.map_err(|status| gone(&source, Some(status)))?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    let last = &lines[lines.len().saturating_sub(LINES)..];
    if !last.is_empty() {
        eprintln!("The last lines of rank {rank} on {}:", source.node);
        last.iter().for_each(|line| eprintln!("  {line}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::io;

    use super::*;
    use crate::agents::log_stream::{CopyProgress, pass_on};

    #[tokio::test]
    async fn log_reading_stops_when_printing_fails() {
        let (taken, printed) = (Cell::new(0), Cell::new(0));
        let endless = std::iter::repeat_with(|| {
            taken.set(taken.get() + 1);
            Ok(v1::LogChunk { data: b"y\n".as_slice().into(), offset: 2 * (taken.get() - 1), ..Default::default() })
        });
        let print = |_: &v1::LogChunk| {
            printed.set(printed.get() + 1);
            if printed.get() < 3 { Ok(()) } else { Err(io::Error::from(io::ErrorKind::BrokenPipe)) }
        };
        let mut offset = 0;
        let passed = pass_on(tokio_stream::iter(endless), None, &mut offset, print).await;
        assert!(matches!(passed, Ok(CopyProgress::Unread(_))), "{passed:?}");
        assert_eq!((taken.get(), printed.get(), offset), (3, 3, 4));
    }
}
