//! Output that went to a file of the job's user. The log names the file in its first lines; it is read on the caller's
//! node, with the caller's rights.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::process::ExitCode;
use std::time::Duration;

use job_runtime::output_pattern::pattern_letters;
use proto::{Client, v1};
use tokio_stream::StreamExt;
use tonic::{Code, Status};

use super::log_end::read_log;
use super::log_stream::{copy, is_live};
use super::printer::Printer;
use super::source::{OutputSelector, Source, in_time};
use crate::connect::follow::Follower;
use crate::exit::{Failure, NOT_FOUND};
use crate::messages::output_files::{count, file_patterns};

/// How often a followed file is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CHUNK_BYTES: usize = 64 << 10;
/// How far the clock of a file server may be behind the cluster's.
const MAX_SKEW_MS: i64 = 5_000;
/// The longest delay until the cluster learns of a start, or a file reflects an end.
const MAX_LAG_MS: i64 = 60_000;

/// How far each file is printed. Attempts, processes and tasks may share one, which is printed once.
#[derive(Default)]
pub struct PrintedOffsets {
    offsets: RefCell<BTreeMap<String, u64>>,
    /// Files that could not be read, neither at first nor later.
    unread: RefCell<BTreeSet<String>>,
}

impl PrintedOffsets {
    /// Whether a file was reported as unreadable.
    pub fn lacks_some(&self) -> bool {
        !self.unread.borrow().is_empty()
    }
}

/// The files that a log names.
#[derive(Debug, Default, PartialEq, Eq)]
struct OutputFiles {
    out: Option<String>,
    err: Option<String>,
    /// The length of the log lines that name the files.
    bytes: usize,
}

impl OutputFiles {
    fn read(log: &[u8], files: &v1::Attached) -> Self {
        let mut bytes = 0;
        let mut take = |what: &str, pattern: &str| {
            let line = log[bytes..].split_inclusive(|byte| *byte == b'\n').next()?;
            let path =
                std::str::from_utf8(line).ok()?.strip_prefix(&vocabulary::log_notice::output_file_prefix(what))?;
            let fixed = pattern.split('%').next().filter(|fixed| !fixed.is_empty())?;
            let path = path.strip_suffix('\n').filter(|path| path.starts_with(fixed))?;
            bytes += line.len();
            Some(path.to_owned())
        };
        let out = take("output", &files.stdout).or_else(|| take("stdout", &files.stdout));
        let err = take("stderr", &files.stderr);
        Self { out, err, bytes }
    }
}

/// The first bytes of a rank's log.
async fn begin_of(client: &Client, source: &Source, request: v1::ReadLogRequest) -> Result<Vec<u8>, Status> {
    let mut chunks = read_log(client, source, request).await?;
    let first = in_time(client, chunks.try_next()).await?;
    Ok(first.filter(|chunk| chunk.offset == 0).map(|chunk| chunk.data.to_vec()).unwrap_or_default())
}

/// When following, waits until the log has begun. Errors are reported when the log itself is read.
async fn named(follower: &Follower, source: &Source, files: &v1::Attached, rank: u32, waits: bool) -> OutputFiles {
    let mut has_begun = false;
    loop {
        let request =
            v1::ReadLogRequest { token: source.token, rank, permit: source.permit.clone(), ..Default::default() };
        let log = begin_of(&follower.client, source, request).await;
        let may_come = log.as_ref().err().is_none_or(|status| status.code() == Code::NotFound);
        let log = log.unwrap_or_default();
        let named = OutputFiles::read(&log, files);
        let is_whole = named.out.iter().chain(&named.err).count() == count(files) || named.bytes < log.len();
        if !waits || !may_come || is_whole || has_begun {
            return named;
        }
        // The second line follows the first at once, and a log that is empty at the attempt's end stays so.
        has_begun = !log.is_empty() || !is_live(follower, source.job_id, source).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A file that was last written before this time is not the job's.
async fn earliest_ms(client: &Client, job: &v1::Job) -> i64 {
    let began = job.attempts.first().map_or(job.started_clock_ms, |first| first.granted_clock_ms);
    let (unix_ms, clock_ms) = match job.result {
        Some(_) => (job.ended_unix_ms, job.ended_clock_ms),
        None => {
            let status = client.status(v1::StatusRequest {}).await.unwrap_or_default();
            (status.now_unix_ms, status.cluster_clock_ms)
        }
    };
    let ago_ms = clock_ms.checked_sub(began).filter(|_| began > 0).and_then(|ms| i64::try_from(ms).ok());
    ago_ms.map_or(0, |ago_ms| unix_ms - ago_ms - MAX_LAG_MS).max(job.submitted_unix_ms - MAX_SKEW_MS)
}

/// As [`copy`], for a job with files.
pub async fn copy_with_file(
    follower: &Follower,
    job: &v1::Job,
    source: Source,
    which: OutputSelector,
    printed: &PrintedOffsets,
) -> Result<bool, Failure> {
    let ended = job.result.is_some();
    let Some(files) = file_patterns(job) else { return copy(follower, job.id, source, which, ended).await };
    let follows = which.follow && !ended;
    let OutputFiles { out, err, bytes } = named(follower, &source, files, which.rank, follows).await;
    let node = source.node.clone();
    let task = which.task.map(|task| format!("{task}: ")).unwrap_or_default();
    let mut notes = Vec::from_iter(err.map(|path| format!("Its stderr is in {path} on {node}.")));
    let tell = |notes: &mut Vec<String>| notes.drain(..).for_each(|note| eprintln!("{task}{note}"));
    // A note is most visible after the output, but followed output may continue for days.
    if follows {
        tell(&mut notes);
    }
    let rest = copy(follower, job.id, source, OutputSelector { from_byte: bytes as u64, ..which }, ended);
    let Some(path) = out else {
        let is_read = rest.await;
        tell(&mut notes);
        return is_read;
    };
    // Lines in a shared file cannot be attributed to a writer.
    let letters = pattern_letters(&files.stdout);
    let task_of_file = which.task.filter(|_| letters.contains(['j', 'J', 'a']));
    // No file takes the output of several nodes.
    let shape = job.spec.as_ref().and_then(|spec| spec.shape.as_ref());
    let is_of_one_rank = letters.contains('t') || shape.is_some_and(|shape| shape.ranks_per_node <= 1);
    let labels = OutputSelector { task: task_of_file, all_ranks: which.all_ranks && is_of_one_rank, ..which };
    let earliest_ms = earliest_ms(&follower.client, job).await;
    let mut tail = Tail { path: &path, which, earliest_ms, printed, printer: Printer::new(labels) };
    let is_new = !printed.offsets.borrow().contains_key(&path);
    match tail.pass() {
        Ok(_) if !is_new => {}
        Ok(changed_ms) if ended && changed_ms > job.ended_unix_ms + MAX_LAG_MS => {
            notes.push(format!("{path} was modified after the job ended, and may contain another job's output."));
        }
        Ok(_) if job.attempts.len() + usize::from(job.token != 0) > 1 => {
            notes.push(format!("{path} contains the output of every attempt that wrote to it."));
        }
        Ok(_) => {}
        Err(why) => {
            let what = if count(files) == 2 { "stdout" } else { "output" };
            if printed.unread.borrow_mut().insert(path.clone()) {
                let message = format!("{task}its {what} is in {path} on {node}, and cannot be read here: {why}.");
                eprintln!("ares: {message}");
            }
        }
    }
    if follows {
        tell(&mut notes);
    }
    let mut rest = std::pin::pin!(rest);
    let is_read = loop {
        let is_read = tokio::time::timeout(POLL_INTERVAL, &mut rest).await;
        if follows {
            // On shared storage a file may show later than the line that names it.
            let _ = tail.pass();
        }
        if let Ok(is_read) = is_read {
            break is_read;
        }
    };
    drop(tail);
    tell(&mut notes);
    is_read
}

/// Prints a file as it grows.
struct Tail<'a> {
    path: &'a str,
    which: OutputSelector,
    earliest_ms: i64,
    printed: &'a PrintedOffsets,
    printer: Printer,
}

impl Tail<'_> {
    /// Prints what is new, and returns when the file was last written. It is opened each time, since only that makes NFS look
    /// for changes.
    fn pass(&mut self) -> io::Result<i64> {
        if !std::fs::metadata(self.path)?.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        let mut file = File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(self.path)?;
        let facts = file.metadata()?;
        let changed_ms = facts.mtime().saturating_mul(1_000).saturating_add(facts.mtime_nsec() / 1_000_000);
        if changed_ms < self.earliest_ms {
            return Err(io::Error::other("the local file at that path predates the job"));
        }
        let mut printed = self.printed.offsets.borrow_mut();
        let mut offset = match (printed.get(self.path), self.which.lines, self.which.tail_bytes) {
            // It was replaced.
            (Some(offset), ..) if *offset > facts.len() => 0,
            (Some(offset), ..) => *offset,
            (None, Some(lines), _) => last_lines(&file, facts.len(), lines)?,
            (None, None, 0) => 0,
            (None, None, bytes) => facts.len().saturating_sub(bytes),
        };
        file.seek(SeekFrom::Start(offset))?;
        let (mut new, mut piece) = (file.take(facts.len() - offset), vec![0; CHUNK_BYTES]);
        loop {
            printed.insert(self.path.to_owned(), offset);
            let length = new.read(&mut piece)?;
            if length == 0 {
                self.printed.unread.borrow_mut().remove(self.path);
                return Ok(changed_ms);
            }
            self.printer.print(&piece[..length])?;
            offset += length as u64;
        }
    }
}

/// The offset at which the last lines of a file begin.
fn last_lines(file: &File, length: u64, lines: u32) -> io::Result<u64> {
    if lines == 0 {
        return Ok(length);
    }
    // The last byte belongs to the last line, whatever it is.
    let (mut end, mut left) = (length.saturating_sub(1), lines);
    while end > 0 {
        let start = end.saturating_sub(CHUNK_BYTES as u64);
        let mut piece = vec![0; (end - start) as usize];
        file.read_exact_at(&mut piece, start)?;
        for (at, _) in piece.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n') {
            left -= 1;
            if left == 0 {
                return Ok(start + at as u64 + 1);
            }
        }
        end = start;
    }
    Ok(0)
}

/// The exit code if a file with output could not be read.
pub(crate) fn unread(printed: &PrintedOffsets) -> Option<ExitCode> {
    printed.lacks_some().then(|| ExitCode::from(NOT_FOUND))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn last_lines_returns_the_offset_of_a_files_last_n_lines() {
        let long = format!("a\n{}\nc\n", "b".repeat(3 * CHUNK_BYTES));
        for (text, lines, offset) in
            [("a\nb\n", 1, 2), ("a\nb", 1, 2), ("a\nb\n", 2, 0), ("a\nb\n", 0, 4), ("", 3, 0), (&long, 2, 2)]
        {
            let mut file = tempfile::tempfile().expect("a file");
            file.write_all(text.as_bytes()).expect("room");
            assert_eq!(last_lines(&file, text.len() as u64, lines).ok(), Some(offset), "{lines} of {text:.9}");
        }
    }

    #[test]
    fn only_the_requested_output_file_paths_are_taken_from_the_log() {
        let log = b"ares: its stdout is in /w/17.out\nares: its stderr is in /w/17.err\n";
        let read = |stdout: &str, stderr: &str| {
            OutputFiles::read(log, &v1::Attached { stdout: stdout.into(), stderr: stderr.into(), ..Default::default() })
        };
        let both = OutputFiles { out: Some("/w/17.out".into()), err: Some("/w/17.err".into()), bytes: log.len() };
        assert_eq!(read("/w/%j.out", "/w/%j.err"), both);
        assert_eq!([read("", "/w/%j.err"), read("/v/%j.out", "")], [OutputFiles::default(), OutputFiles::default()]);
    }
}
