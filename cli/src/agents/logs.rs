//! The output of a job, which comes directly from the agent that has it, never through Raft.

use std::io;
use std::time::Duration;

use futures::future::try_join_all;
use proto::v1::agent_logs_client::AgentLogsClient;
use proto::{Client, v1};
use scheduling::explain::reason::PULLING;
use tokio_stream::{Stream, StreamExt};
use tonic::Code;

use super::lines::Printer;
use super::sinks::{PrintedOffsets, copy_with_file};
use super::source::{
    OutputSelector, Source, agent_timeout, check_rank, gone, has_writers, in_time, is_refusal, ranks, readable, source,
};
use crate::connect::calls::known;
use crate::connect::follow::Follower;
use crate::exit::{Failure, NOT_FOUND, sentence};
use crate::output;
use crate::progress::Progress;
use crate::texts::attempts::{could_not_start, failed_otherwise, placement, starts_again};
use crate::texts::waits;

/// After this long without an answer a follower checks whether the attempt is still alive.
const LIVENESS_CHECK_DELAY: Duration = Duration::from_secs(1);

/// Why a job has no output: if it has ended, and if not.
const NOT_STARTED: [&str; 2] = ["ended before it started", "has not started"];

/// Whether [`stream_job`] failed for that.
pub fn has_not_started(failure: &Failure) -> bool {
    failure.code == NOT_FOUND && NOT_STARTED.iter().any(|what| failure.message.contains(what))
}

/// Writes the output to stdout; with `follow` that of the current and all later attempts, until the job has ended. With
/// `files` also what went to a file, else its name.
pub async fn stream_job(
    follower: &Follower,
    job_id: u64,
    which: OutputSelector,
    files: Option<&PrintedOffsets>,
) -> Result<(), Failure> {
    let mut is_read = true;
    each_attempt(follower, job_id, which, async |job: &v1::Job, source: Source| {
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
/// false.
pub async fn each_attempt(
    follower: &Follower,
    job_id: u64,
    which: OutputSelector,
    mut take: impl AsyncFnMut(&v1::Job, Source) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let mut last_token = 0;
    let mut last_reason = String::new();
    let mut last_over = 0;
    let task = which.task.map(|task| format!("{task}: ")).unwrap_or_default();
    loop {
        let watch = async |client: Client| client.watch_job(v1::WatchJobRequest { job_id, output: true }).await;
        let mut updates = follower.call(job_id, watch).await.map_err(|error| known(error, job_id))?;
        while let Some(Ok(job)) = updates.next().await {
            check_rank(&job, which.rank)?;
            // The last attempt of an ended job is reported as the job's end.
            let followed = job.attempts.len() - usize::from(job.result.is_some() && !job.attempts.is_empty());
            for over in job.attempts[..followed].iter().filter(|over| which.say_where && over.token > last_over) {
                starts_again(&job, over).iter().for_each(|told| eprintln!("{told}"));
            }
            last_over = job.attempts.last().map_or(last_over, |over| over.token.max(last_over));
            if let Some(waits) = waits::line(&job).filter(|_| which.say_where && job.reason != last_reason) {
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
                    tell_of_pull(follower, &job, which).await;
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
                    true => (NOT_STARTED[0], format!("ares show {job_id} says why")),
                    false => {
                        (NOT_STARTED[1], format!("ares logs -f {job_id} waits for it, ares why {job_id} says why"))
                    }
                };
                return Err(Failure::new(
                    NOT_FOUND,
                    format!("job {job_id} has no output: it {what}, and is {}", job.state),
                )
                .advise(then));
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

/// Home may hear of a partner's attempt only when it is over. For each such one behind this token, among the first `count`:
/// the job as if it had ended with that attempt.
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

/// Tells that machines pull the image of an attempt, as soon as they do: that can take minutes.
async fn tell_of_pull(follower: &Follower, job: &v1::Job, which: OutputSelector) {
    let has_image = job.spec.as_ref().is_some_and(|spec| !spec.image.is_empty());
    let is_quiet = which.is_own && !which.say_where;
    let is_told = which.say_where && job.reason_code == PULLING;
    if !has_image || !which.follow || job.result.is_some() || is_quiet || is_told {
        return;
    }
    let job_id = job.id;
    loop {
        let look = async |client: Client| client.get_job(v1::GetJobRequest { job_id, ..Default::default() }).await;
        let Ok(now) = follower.call(job_id, look).await else { return };
        if now.token != job.token || now.started_clock_ms != 0 {
            return;
        }
        if now.reason_code == PULLING {
            waits::line(&now).iter().for_each(|told| eprintln!("{told}"));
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
    let which = OutputSelector { names_files: crate::texts::sinks::file_patterns(job).is_some(), ..which };
    match files {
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
        // One that can't print ends them all.
        copy_rank(follower, job, source, which, files).await?.then_some(()).ok_or(None::<Failure>)
    });
    match try_join_all(copies).await {
        Ok(_) => Ok(true),
        Err(None) => Ok(false),
        Err(Some(failure)) => Err(failure),
    }
}

/// Copies one attempt's output, and continues at the same byte when the agent restarts. A follower waits for a silent
/// agent as long as the attempt is alive, then goes on with the next attempt. False once nothing can be printed any more.
pub async fn copy(
    follower: &Follower,
    job_id: u64,
    mut source: Source,
    which: OutputSelector,
    ended: bool,
) -> Result<bool, Failure> {
    let mut printer = Printer::new(which);
    let (mut ended, mut said) = (ended, false);
    let mut offset = match which.lines {
        None => 0,
        // If the position can't be found, everything is printed.
        Some(lines) => last_lines(&follower.client, &source, which.rank, lines).await.unwrap_or_default(),
    };
    let mut tail_bytes = which.tail_bytes;
    if which.from_byte > 0 {
        if tail_bytes > 0 {
            let end = end_of(&follower.client, &source, which.rank, std::mem::take(&mut tail_bytes)).await;
            offset = end.map_or(0, |(start, _)| start);
        }
        offset = offset.max(which.from_byte);
    }
    let mut pull = Progress::new();
    let mut unheard_since = tokio::time::Instant::now();
    let mut has_looked = false;
    loop {
        let request = v1::ReadLogRequest {
            token: source.token,
            rank: which.rank,
            offset,
            follow: which.follow && !ended,
            tail_bytes,
            permit: source.permit.clone(),
        };
        let start = offset;
        let failure = match read(&follower.client, &source, request, &mut printer, &mut offset).await {
            Ok(CopyProgress::All) => return Ok(true),
            Ok(CopyProgress::Unread(error)) => {
                eprintln!("{}", unread(job_id, &error));
                return Ok(false);
            }
            Ok(CopyProgress::Part) if !which.follow || ended => return Ok(true),
            Ok(CopyProgress::Part) => None,
            Err(status) => Some(status),
        };
        let is_missing = failure.as_ref().is_some_and(|failure| failure.code() == Code::NotFound);
        if is_missing && (ended || !which.follow) && !std::mem::replace(&mut has_looked, true) {
            let job = fetch_job(follower, job_id).await?;
            let over = job.attempts.iter().find(|attempt| attempt.token == source.token);
            if let Some(text) = over.and_then(could_not_start) {
                return Err(Failure::new(NOT_FOUND, format!("job {job_id} has no output: {text}")));
            }
        }
        if offset > 0 {
            tail_bytes = 0;
        }
        if failure.is_none() || offset > start {
            said = false;
            unheard_since = tokio::time::Instant::now();
        }
        if source.permit.is_some() && failure.as_ref().is_none_or(is_refusal) {
            // It has ended.
            source.permit = fetch_job(follower, job_id).await?.permit;
        }
        let unheard = unheard_since.elapsed();
        if unheard > LIVENESS_CHECK_DELAY && which.follow && !ended {
            let job = fetch_job(follower, job_id).await?;
            // An attempt that could not start is over soon, and the next one may have ended by now.
            let newest = job.result.as_ref().map_or(job.token, |result| result.token);
            if job.result.is_some() && newest == source.token {
                ended = true;
                unheard_since = tokio::time::Instant::now();
            } else if newest != source.token {
                let over = job.attempts.iter().find(|attempt| attempt.token == source.token);
                match over.and_then(could_not_start) {
                    Some(text) => eprintln!("{}.", sentence(&text)),
                    None => {
                        let why = gone(&source, failure).message;
                        eprintln!("The rest of this attempt's output can't be read: {why}.");
                    }
                }
                return Ok(true);
            } else if job.reason_code == PULLING {
                if !which.is_own || which.say_where {
                    pull.update(&format!("Job {job_id}: {}, for {} s", job.reason, unheard.as_secs()));
                }
            } else if !said {
                said = true;
                eprintln!("The agent of {} does not answer; its output follows when it is back.", source.node);
            }
            // A restarted agent may listen at another address.
            if let Some(now) = self::source(follower, &job, which).await?.filter(|now| now.token == source.token) {
                source = now;
            }
            tokio::time::sleep(Duration::from_millis(400)).await;
        } else if unheard >= agent_timeout(&follower.client) {
            let starts = !ended && is_live(follower, job_id, &source).await;
            return Err(if starts { absent(job_id, &source, failure) } else { gone(&source, failure) });
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The job as it is now.
pub async fn fetch_job(follower: &Follower, job_id: u64) -> Result<v1::Job, Failure> {
    let looked = follower.call(job_id, async |client: Client| readable(&client, job_id).await).await;
    looked.map_err(|error| known(error, job_id))
}

/// Whether the attempt is the job's newest and still runs.
pub async fn is_live(follower: &Follower, job_id: u64, source: &Source) -> bool {
    let look = async |client: Client| client.get_job(v1::GetJobRequest { job_id, ..Default::default() }).await;
    follower.call(job_id, look).await.is_ok_and(|job| job.token == source.token)
}

/// The error for missing output. If the attempt still runs, its processes have not started yet.
fn absent(job_id: u64, source: &Source, status: Option<tonic::Status>) -> Failure {
    if status.as_ref().is_none_or(|status| status.code() != Code::NotFound) {
        return gone(source, status);
    }
    Failure::new(NOT_FOUND, format!("job {job_id} has no output yet: it is starting on {}", source.node))
        .advise(format!("ares logs -f {job_id} waits for it"))
}

/// The offset at which the last lines begin: reads a growing part of the end until it holds them.
async fn last_lines(client: &Client, source: &Source, rank: u32, lines: u32) -> Result<u64, tonic::Status> {
    let mut tail_bytes = 64 << 10;
    loop {
        let (start, bytes) = end_of(client, source, rank, tail_bytes).await?;
        let Some(before) = (lines as usize).checked_sub(1) else { return Ok(start + bytes.len() as u64) };
        let text = bytes.strip_suffix(b"\n").unwrap_or(&bytes);
        let breaks = text.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n');
        if let Some((at, _)) = breaks.take(lines as usize).nth(before) {
            return Ok(start + at as u64 + 1);
        }
        if start == 0 || (bytes.len() as u64) < tail_bytes {
            return Ok(start);
        }
        tail_bytes *= 8;
    }
}

/// The last bytes that a rank has written so far, and their offset.
async fn end_of(client: &Client, source: &Source, rank: u32, tail_bytes: u64) -> Result<(u64, Vec<u8>), tonic::Status> {
    let transport = client
        .transport_to_agent(&source.address)
        .map_err(|error| tonic::Status::invalid_argument(error.to_string()))?;
    let permit = source.permit.clone();
    let request = v1::ReadLogRequest { token: source.token, rank, tail_bytes, permit, ..Default::default() };
    let mut agent = AgentLogsClient::new(transport);
    let mut chunks = in_time(client, agent.read_log(request)).await?.into_inner();
    let (mut start, mut bytes) = (None, Vec::new());
    while let Some(chunk) = in_time(client, chunks.message()).await? {
        start.get_or_insert(chunk.offset);
        bytes.extend(chunk.data);
    }
    Ok((start.unwrap_or_default(), bytes))
}

/// How much of a stream was printed.
#[derive(Debug)]
enum CopyProgress {
    /// All that the rank wrote, and it has ended.
    All,
    /// The stream ended before the rank.
    Part,
    /// Stdout takes nothing any more.
    Unread(io::Error),
}

/// The message of `ares run` when its output has no reader any more.
fn unread(job_id: u64, error: &io::Error) -> String {
    let what = match error.kind() {
        io::ErrorKind::BrokenPipe => "Nothing reads this output any more".to_owned(),
        _ => format!("The output can't be written: {error}. ares logs {job_id} prints all of it"),
    };
    format!(
        "{what}. Job {job_id} goes on, and this command waits for its end: Ctrl-C or ares cancel {job_id} ends both."
    )
}

/// Prints one stream.
async fn read(
    client: &Client,
    source: &Source,
    request: v1::ReadLogRequest,
    printer: &mut Printer,
    offset: &mut u64,
) -> Result<CopyProgress, tonic::Status> {
    let transport = client
        .transport_to_agent(&source.address)
        .map_err(|error| tonic::Status::invalid_argument(error.to_string()))?;
    let mut agent = AgentLogsClient::new(transport);
    // A followed job may be silent for days.
    let hasty = if request.follow { None } else { Some(client) };
    let chunks = in_time(client, agent.read_log(request)).await?.into_inner();
    // The machine may have pulled an image until now.
    output::clear();
    pass_on(chunks, hasty, offset, |bytes| printer.print(bytes)).await
}

/// Prints chunks as they come, and takes none after one that could not be printed. `hasty`: waits for each no longer than
/// this client does.
async fn pass_on(
    mut chunks: impl Stream<Item = Result<v1::LogChunk, tonic::Status>> + Unpin,
    hasty: Option<&Client>,
    offset: &mut u64,
    mut print: impl FnMut(&[u8]) -> io::Result<()>,
) -> Result<CopyProgress, tonic::Status> {
    loop {
        let next = async { chunks.next().await.transpose() };
        let next = match hasty {
            Some(client) => in_time(client, next).await,
            None => next.await,
        };
        let Some(chunk) = next? else { return Ok(CopyProgress::Part) };
        if let Err(error) = print(&chunk.data) {
            return Ok(CopyProgress::Unread(error));
        }
        *offset = chunk.offset + chunk.data.len() as u64;
        if chunk.end {
            return Ok(CopyProgress::All);
        }
    }
}

/// Prints the last lines of a failed rank to stderr, since only another rank's output was streamed.
pub async fn show_end(follower: &Follower, job: &v1::Job, rank: u32) -> Result<(), Failure> {
    const LINES: usize = 20;
    let which = OutputSelector { rank, tail_bytes: 16_384, ..Default::default() };
    let Some(source) = source(follower, job, which).await? else { return Ok(()) };
    let end = end_of(&follower.client, &source, rank, which.tail_bytes).await;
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

    use super::*;

    #[tokio::test]
    async fn nothing_is_read_that_can_not_be_printed() {
        let (taken, printed) = (Cell::new(0), Cell::new(0));
        let endless = std::iter::repeat_with(|| {
            taken.set(taken.get() + 1);
            Ok(v1::LogChunk { data: b"y\n".as_slice().into(), offset: 2 * (taken.get() - 1), end: false })
        });
        let print = |_: &[u8]| {
            printed.set(printed.get() + 1);
            if printed.get() < 3 { Ok(()) } else { Err(io::Error::from(io::ErrorKind::BrokenPipe)) }
        };
        let mut offset = 0;
        let passed = pass_on(tokio_stream::iter(endless), None, &mut offset, print).await;
        assert!(matches!(passed, Ok(CopyProgress::Unread(_))), "{passed:?}");
        assert_eq!((taken.get(), printed.get(), offset), (3, 3, 4));
    }

    #[test]
    fn a_job_without_a_reader_can_still_be_ended() {
        let told = unread(17, &io::ErrorKind::BrokenPipe.into());
        assert!(told.starts_with("Nothing reads this output any more. Job 17 goes on"), "{told}");
        let full = unread(17, &io::ErrorKind::StorageFull.into());
        assert!(full.contains("ares logs 17 prints all of it. "), "{full}");
        assert!([told, full].iter().all(|told| told.ends_with("Ctrl-C or ares cancel 17 ends both.")));
    }
}
