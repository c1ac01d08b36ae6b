//! Parses the end of one rank's output: the errors of each process, and torchrun's summary of its workers.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1;

use super::causes::{self, Cause};

const MAX_QUOTE_LINES: usize = 6;
const MAX_LINE_CHARS: usize = 500;
/// Lines within this time of an error belong to its message.
const MESSAGE_MS: i64 = 50;
/// A process that prints so many lines after an error has handled it, or is cleaning up.
const MIN_LINES_TO_CONTINUE: usize = 3;
/// The longest time from a fatal error to the exit.
pub(super) const MAX_TEARDOWN_MS: i64 = 60_000;
/// An exception that comes this long after another error is not its consequence.
pub(super) const MAX_CASCADE_MS: i64 = 2_000;

const TRACEBACK: &str = "Traceback (most recent call last):";
const CHAINED: [&str; 2] = ["During handling of the above exception", "The above exception was the direct cause"];
const FATAL: [&str; 5] = ["Fatal Python error", "Segmentation fault", "what():", " panicked at ", "command not found"];
/// Errors that only report that a process was stopped, or that its child failed.
const SHUTDOWN: [&str; 5] =
    ["ChildFailedError", "SignalException", "KeyboardInterrupt", "killed by signal: Terminated", "CalledProcessError"];

#[derive(Clone)]
pub(super) struct Error {
    /// 0 = unknown.
    pub unix_ms: i64,
    pub cause: Option<&'static Cause>,
    /// Ends with the message.
    pub quote: Vec<String>,
    later_lines: usize,
    /// It has a traceback, and was not raised during cleanup.
    is_raised: bool,
}

impl Error {
    pub(super) fn is_secondary(&self) -> bool {
        self.cause.is_some_and(|cause| cause.is_secondary)
    }

    pub(super) fn has_continued(&self) -> bool {
        self.later_lines >= MIN_LINES_TO_CONTINUE
    }
}

/// An entry of torchrun's summary.
pub(super) struct WorkerExit {
    pub exit: v1::Exit,
    /// torchrun signalled it.
    pub stopped: bool,
    /// When torchrun noticed the first failure.
    pub unix_ms: i64,
}

#[derive(Default)]
pub(super) struct Output {
    /// By the global rank that torch prefixes to a traceback; `None` for lines without a prefix.
    pub errors: BTreeMap<Option<u32>, Error>,
    pub workers: BTreeMap<u32, WorkerExit>,
    /// The workers that torchrun signalled or listed.
    pub worker_pids: BTreeSet<i32>,
    /// The last lines before any shutdown messages of torchrun.
    pub last_lines: Vec<String>,
}

/// The lines of one process.
#[derive(Default)]
struct Stream {
    errors: Vec<Error>,
    /// The start time and the lines of an unfinished traceback.
    traceback: Option<(i64, Vec<String>)>,
    is_chained: bool,
    /// The next traceback is from a destructor or an exit handler.
    is_cleanup: bool,
}

impl Stream {
    fn push(&mut self, unix_ms: i64, text: &str) {
        let contains_any = |markers: &[&str]| markers.iter().any(|marker| text.contains(marker));
        if text.ends_with(TRACEBACK) && !text.starts_with(' ') {
            self.traceback = Some((unix_ms, Vec::new()));
        } else if text.starts_with(' ') && !contains_any(&FATAL) {
            // Python underlines the failing expression on a line of its own.
            if let Some((_, frames)) = self.traceback.as_mut().filter(|_| text.contains(char::is_alphanumeric)) {
                frames.push(clip(text));
            }
        } else if contains_any(&CHAINED) {
            self.is_chained = true;
        } else if text.starts_with("Exception ignored") {
            self.is_cleanup = true;
        } else if contains_any(&SHUTDOWN) {
            (self.traceback, self.is_chained) = (None, false);
        } else if is_exception(text, self.traceback.is_some())
            || contains_any(&FATAL)
            || !contains_any(&["Warning", "WARNING"]) && causes::recognize(text).is_some()
        {
            self.push_error(unix_ms, text);
        } else if let Some(last) =
            self.errors.last_mut().filter(|last| unix_ms > last.unix_ms.saturating_add(MESSAGE_MS))
        {
            last.later_lines += 1;
        }
    }

    fn push_error(&mut self, unix_ms: i64, text: &str) {
        let has_traceback = self.traceback.is_some();
        let (unix_ms, mut quote) = self.traceback.take().unwrap_or((unix_ms, Vec::new()));
        quote.push(clip(text));
        let is_raised = !std::mem::take(&mut self.is_cleanup) && has_traceback;
        let error =
            Error { unix_ms, cause: causes::recognize(text), quote: last_lines(quote), later_lines: 0, is_raised };
        let is_chained = std::mem::take(&mut self.is_chained);
        match self.errors.last_mut() {
            // A collective in a `finally` block does not replace the original error.
            Some(first) if is_chained && error.is_secondary() => first.later_lines = 0,
            Some(first) if is_chained => {
                *first = Error { unix_ms: first.unix_ms, cause: error.cause.or(first.cause), ..error }
            }
            // NCCL names the cause on a later line of the message.
            Some(last) if !has_traceback && last.cause.is_none() && error.cause.is_some() && last.later_lines == 0 => {
                last.cause = error.cause;
                last.quote.extend(error.quote);
            }
            _ => self.errors.push(error),
        }
    }

    /// The first of the errors with which the output ends.
    fn final_error(mut self) -> Option<Error> {
        let last = self.errors.pop()?;
        let window_ms = if last.is_raised { MAX_CASCADE_MS } else { MAX_TEARDOWN_MS };
        let is_final = |error: &Error| {
            let was_only_logged = !error.is_raised && last.is_raised && !last.is_secondary();
            !was_only_logged && !error.has_continued() && last.unix_ms.saturating_sub(error.unix_ms) <= window_ms
        };
        self.errors.into_iter().rev().take_while(is_final).last().or(Some(last))
    }
}

/// `ValueError: text`. After a traceback any class name counts, but other processes may print lines in between.
fn is_exception(text: &str, follows_traceback: bool) -> bool {
    let path = text.split(':').next().unwrap_or_default();
    let class = path.rsplit('.').next().unwrap_or_default();
    let is_class = class.starts_with(char::is_uppercase) && class.contains(char::is_lowercase);
    path.chars().all(|c| c.is_alphanumeric() || "._".contains(c))
        && (class.ends_with("Error") || class.ends_with("Exception") || follows_traceback && is_class)
}

/// Removes the labels of `srun --label`, `torchrun --tee` and torch's exception hook. Returns the rank in the last.
fn strip_labels(line: &str) -> (Option<u32>, &str) {
    fn label<'a>(text: &'a str, open: &str, close: &str) -> Option<(u32, &'a str)> {
        let (number, rest) = text.strip_prefix(open)?.split_once(close)?;
        Some((number.trim_start().parse().ok()?, rest))
    }
    let line = label(line, "", ": ").map_or(line, |(_, rest)| rest);
    let line = label(line, "[default", "]:").map_or(line, |(_, rest)| rest);
    // It may follow a progress bar that has not ended its line.
    match line.find("[rank").and_then(|start| label(&line[start..], "[rank", "]:")) {
        Some((rank, rest)) => (Some(rank), rest.strip_prefix(' ').unwrap_or(rest)),
        None => (None, line),
    }
}

/// Removes colours and control characters.
fn plain(text: &str) -> String {
    let mut parts = text.split("\x1b[");
    let first = parts.next();
    let rest = parts.map(|part| part.split_once(|c: char| c.is_ascii_alphabetic()).map_or("", |(_, rest)| rest));
    first.into_iter().chain(rest).collect::<String>().replace(char::is_control, " ")
}

fn clip(text: &str) -> String {
    text.char_indices().nth(MAX_LINE_CHARS).map_or(text.to_owned(), |(end, _)| format!("{}...", &text[..end]))
}

fn last_lines(mut lines: Vec<String>) -> Vec<String> {
    lines.split_off(lines.len().saturating_sub(MAX_QUOTE_LINES))
}

fn number_after(text: &str, key: &str) -> Option<i32> {
    text.split_once(key)?.1.split([' ', ')']).next()?.parse().ok()
}

pub(super) fn parse(lines: &[v1::OutputLine]) -> Output {
    let (mut output, mut streams) = (Output::default(), BTreeMap::<_, Stream>::new());
    let (mut worker, mut shutdown_ms) = (None, None);
    // What follows a stall timeout is stack dumps and the reaction to being stopped.
    let lines = lines.iter().take_while(|line| !vocabulary::compat::is_stall_notice(&line.text));
    for line in lines.filter(|line| !vocabulary::compat::is_log_notice(&line.text)) {
        let whole = plain(&line.text);
        let (rank, text) = strip_labels(&whole);
        if text.contains("elastic")
            && ["closing signal", "death signal", "failed (exitcode"].iter().any(|it| text.contains(it))
        {
            output.worker_pids.extend(number_after(text, "Sending process "));
            shutdown_ms.get_or_insert(line.unix_ms);
        } else if let Some(rank) = number_after(text, "  rank      : ") {
            worker = u32::try_from(rank).ok();
        } else if let Some((code, worker)) = number_after(text, "  exitcode  : ").zip(worker) {
            let exit = v1::Exit { code: code.max(0), signal: code.min(0).unsigned_abs() };
            let stopped = number_after(text, "(pid: ").is_some_and(|pid| !output.worker_pids.insert(pid));
            output.workers.insert(worker, WorkerExit { exit, stopped, unix_ms: shutdown_ms.unwrap_or(line.unix_ms) });
        } else if !text.is_empty() {
            streams.entry(rank).or_default().push(line.unix_ms, text);
            if shutdown_ms.is_none() && rank.is_none() {
                output.last_lines.push(clip(&whole));
            }
        }
    }
    output.errors = streams.into_iter().filter_map(|(rank, stream)| Some((rank, stream.final_error()?))).collect();
    Output { last_lines: last_lines(output.last_lines), ..output }
}

/// The exception that torch's `@record` wrote to `TORCHELASTIC_ERROR_FILE`.
pub(super) fn parse_error_file(json: &[u8]) -> Option<Error> {
    let file: serde_json::Value = serde_json::from_slice(json).ok()?;
    let details = &file["message"]["extraInfo"];
    // The time is truncated to seconds. Rounding up keeps it from preceding an earlier error with an exact time.
    let unix_ms = i64::from(details["timestamp"].as_str()?.parse::<u32>().ok()?) * 1_000 + 999;
    let mut stream = Stream::default();
    details["py_callstack"].as_str()?.lines().for_each(|line| stream.push(unix_ms, &plain(line)));
    stream.final_error()
}
