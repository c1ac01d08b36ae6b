//! Streams one attempt's output from its agent, and resumes after an interruption.

use std::io;
use std::time::Duration;

use proto::{Client, v1};
use tokio_stream::{Stream, StreamExt};
use tonic::Code;
use vocabulary::JobState;
use vocabulary::pending::PULLING;

use super::log_end::{END_BYTES, read_log};
use super::printer::Printer;
use super::source::{OutputSelector, Source, agent_timeout, gone, in_time, is_refusal, readable};
use crate::connect::calls::known;
use crate::connect::follow::Follower;
use crate::exit::{Failure, NOT_FOUND, sentence};
use crate::messages::attempts::could_not_start;
use crate::output;
use crate::output::progress::Progress;

/// After this long without an answer a follower checks whether the attempt is still alive.
const LIVENESS_CHECK_DELAY: Duration = Duration::from_secs(1);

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
    let (mut ended, mut has_warned) = (ended, false);
    let mut offset = match which.lines {
        None => 0,
        // If the position can't be found, everything is printed.
        Some(lines) => match last_lines(&follower.client, &source, which, lines).await {
            // The permit has expired while other tasks were printed.
            Err(status) if source.permit.is_some() && is_refusal(&status) => {
                source.permit = fetch_job(follower, job_id).await?.permit;
                last_lines(&follower.client, &source, which, lines).await.unwrap_or_default()
            }
            found => found.unwrap_or_default(),
        },
    };
    let mut tail_bytes = which.tail_bytes;
    if which.from_byte > 0 {
        if tail_bytes > 0 {
            let end = end_of(&follower.client, &source, which, std::mem::take(&mut tail_bytes)).await;
            offset = end.map_or(0, |(start, _)| start);
        }
        offset = offset.max(which.from_byte);
    }
    let mut pull = Progress::new();
    let mut silent_since = tokio::time::Instant::now();
    let mut has_looked = false;
    loop {
        let request = v1::ReadLogRequest {
            token: source.token,
            rank: which.rank,
            offset,
            follow: which.follow && !ended,
            tail_bytes,
            permit: source.permit.clone(),
            timestamps: which.timestamps,
            redirected: which.redirected,
            report: false,
            task: which.step_task,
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
            has_warned = false;
            silent_since = tokio::time::Instant::now();
        }
        if source.permit.is_some() && failure.as_ref().is_none_or(is_refusal) {
            // The permit has expired.
            source.permit = fetch_job(follower, job_id).await?.permit;
        }
        let silence = silent_since.elapsed();
        if silence > LIVENESS_CHECK_DELAY && which.follow && !ended {
            let job = fetch_job(follower, job_id).await?;
            // An attempt that could not start is over soon, and the next one may have ended by now.
            let newest = job.result.as_ref().map_or(job.token, |result| result.token);
            if job.result.is_some() && newest == source.token {
                ended = true;
                silent_since = tokio::time::Instant::now();
            } else if newest != source.token {
                let over = job.attempts.iter().find(|attempt| attempt.token == source.token);
                match over.and_then(could_not_start) {
                    Some(text) => eprintln!("{}.", sentence(&text)),
                    None => {
                        let why = gone(&source, failure).message;
                        eprintln!("Cannot read the rest of this attempt's output: {why}.");
                    }
                }
                return Ok(true);
            } else if job.reason_code == PULLING {
                if !which.is_own || which.say_where {
                    pull.update(&format!("Job {job_id}: {}, for {} s", job.reason, silence.as_secs()));
                }
            } else if !has_warned && job.state != JobState::Starting {
                has_warned = true;
                eprintln!("The agent of {} is not responding; output will resume when it returns.", source.node);
            }
            // A restarted agent may listen at another address.
            if let Some(now) =
                super::source::source(follower, &job, which).await?.filter(|now| now.token == source.token)
            {
                source = now;
            }
            tokio::time::sleep(Duration::from_millis(400)).await;
        } else if silence >= agent_timeout(&follower.client) {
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
    let look = async |client: Client| client.get_job(v1::GetJobRequest::of(job_id)).await;
    follower.call(job_id, look).await.is_ok_and(|job| job.token == source.token)
}

/// The error for missing output. If the attempt still runs, its processes have not started yet.
fn absent(job_id: u64, source: &Source, status: Option<tonic::Status>) -> Failure {
    if status.as_ref().is_none_or(|status| status.code() != Code::NotFound) {
        return gone(source, status);
    }
    Failure::new(NOT_FOUND, format!("job {job_id} has no output yet: it is starting on {}", source.node))
        .advise(format!("use ares logs -f {job_id} to wait for output"))
}

/// The offset at which the last lines begin: reads a growing part of the end until it holds them.
async fn last_lines(client: &Client, source: &Source, which: OutputSelector, lines: u32) -> Result<u64, tonic::Status> {
    let mut tail_bytes = END_BYTES;
    loop {
        let (start, bytes) = end_of(client, source, which, tail_bytes).await?;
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
pub async fn end_of(
    client: &Client,
    source: &Source,
    OutputSelector { rank, redirected, step_task: task, .. }: OutputSelector,
    tail_bytes: u64,
) -> Result<(u64, Vec<u8>), tonic::Status> {
    let permit = source.permit.clone();
    let request =
        v1::ReadLogRequest { token: source.token, rank, tail_bytes, permit, redirected, task, ..Default::default() };
    let mut chunks = read_log(client, source, request).await?;
    let (mut start, mut bytes) = (None, Vec::new());
    while let Some(chunk) = in_time(client, chunks.try_next()).await? {
        start.get_or_insert(chunk.offset);
        bytes.extend(chunk.data);
    }
    Ok((start.unwrap_or_default(), bytes))
}

/// How much of a stream was printed.
#[derive(Debug)]
pub enum CopyProgress {
    /// All that the rank wrote, and it has ended.
    All,
    /// The stream ended before the rank.
    Part,
    /// Writing to stdout failed.
    Unread(io::Error),
}

/// The message of `ares run` when its output has no reader any more.
fn unread(job_id: u64, error: &io::Error) -> String {
    let what = match error.kind() {
        io::ErrorKind::BrokenPipe => "The output pipe was closed".to_owned(),
        _ => format!("Cannot write the output: {error}. Read it with ares logs {job_id}"),
    };
    format!("{what}. Still waiting for job {job_id} to finish; stop it with Ctrl-C or ares cancel {job_id}.")
}

/// Prints one stream.
async fn read(
    client: &Client,
    source: &Source,
    request: v1::ReadLogRequest,
    printer: &mut Printer,
    offset: &mut u64,
) -> Result<CopyProgress, tonic::Status> {
    // A followed job may be silent for days.
    let hasty = if request.follow { None } else { Some(client) };
    let chunks = read_log(client, source, request).await?;
    // The node may have pulled an image until now.
    output::clear();
    pass_on(chunks, hasty, offset, |chunk| printer.print_chunk(chunk)).await
}

/// Prints chunks until a write fails. `hasty`: the client whose timeout applies to each chunk.
pub async fn pass_on(
    mut chunks: impl Stream<Item = Result<v1::LogChunk, tonic::Status>> + Unpin,
    hasty: Option<&Client>,
    offset: &mut u64,
    mut print: impl FnMut(&v1::LogChunk) -> io::Result<()>,
) -> Result<CopyProgress, tonic::Status> {
    loop {
        let next = async { chunks.next().await.transpose() };
        let next = match hasty {
            Some(client) => in_time(client, next).await,
            None => next.await,
        };
        let Some(chunk) = next? else { return Ok(CopyProgress::Part) };
        if let Err(error) = print(&chunk) {
            return Ok(CopyProgress::Unread(error));
        }
        *offset = chunk.offset + chunk.data.len() as u64;
        if chunk.end {
            return Ok(CopyProgress::All);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_write_errors_explain_how_to_cancel_the_job() {
        let message = unread(17, &io::ErrorKind::BrokenPipe.into());
        assert!(message.starts_with("The output pipe was closed. Still waiting for job 17"), "{message}");
        let full = unread(17, &io::ErrorKind::StorageFull.into());
        assert!(full.contains("Read it with ares logs 17. "), "{full}");
        assert!([message, full].iter().all(|message| message.ends_with("Ctrl-C or ares cancel 17.")));
    }
}
