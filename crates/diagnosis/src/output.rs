//! Reduces the end of one log to the errors of its processes, and what a launcher says about its workers.

use std::collections::{BTreeMap, BTreeSet};

use vocabulary::log_notice::{is_log_notice, is_stall_notice};

use crate::Exit;
use crate::errors::{Error, ErrorTracker};
use crate::line::{Line, number_after, plain, push_bounded};

const MAX_LAST_LINES: usize = 8;
/// Per log. The job controls the numbers in its output.
pub(crate) const MAX_WORKERS: usize = 128;
const MAX_ERROR_FILE_BYTES: usize = 256 << 10;

/// An entry of a launcher's summary.
#[derive(Clone, Copy)]
pub(crate) struct WorkerExit {
    pub exit: Exit,
    /// The launcher signalled it.
    pub stopped: bool,
    /// When the launcher noticed the first failure.
    pub unix_ms: i64,
}

#[derive(Default)]
pub struct Output {
    /// By the global rank that torch prefixes to a traceback; `None` for lines without a prefix.
    pub(crate) errors: BTreeMap<Option<u32>, Error>,
    pub(crate) workers: BTreeMap<u32, WorkerExit>,
    /// The workers that the launcher signalled or listed.
    pub(crate) worker_pids: BTreeSet<i32>,
    /// How a worker failed whose rank the launcher does not name.
    pub(crate) worker_exit: Option<WorkerExit>,
    /// The last lines before any shutdown messages of a launcher.
    pub last_lines: Vec<String>,
}

impl Output {
    /// Takes lines with their Unix times in ms, or 0. It needs linear time, and memory for one line and the result.
    pub fn parse<'a>(lines: impl IntoIterator<Item = (i64, &'a str)>) -> Self {
        let (mut parser, mut trackers) = (Parser::default(), BTreeMap::<_, ErrorTracker>::new());
        // What follows a stall timeout is stack dumps and the reaction to being stopped.
        let lines = lines.into_iter().take_while(|(_, text)| !is_stall_notice(text));
        for (unix_ms, text) in lines.filter(|(_, text)| !is_log_notice(text)) {
            let whole = plain(text);
            let line = Line::parse(unix_ms, whole.trim_end());
            if line.text.is_empty() || parser.take_launcher_line(line) {
                continue;
            }
            if line.worker.is_none() || trackers.len() < MAX_WORKERS || trackers.contains_key(&line.worker) {
                trackers.entry(line.worker).or_default().push(line);
            }
            if parser.shutdown_ms.is_none() {
                push_bounded(&mut parser.output.last_lines, whole.trim_end(), MAX_LAST_LINES);
            }
        }
        let errors = trackers.into_iter().filter_map(|(worker, tracker)| Some((worker, tracker.error?))).collect();
        Self { errors, ..parser.output }
    }

    /// Falls back on the exception that torch's `@record` wrote to `TORCHELASTIC_ERROR_FILE`.
    pub fn with_error_file(mut self, json: &[u8]) -> Self {
        if self.errors.values().all(|error| error.has_continued) && json.len() <= MAX_ERROR_FILE_BYTES {
            self.errors.extend(parse_error_file(json).map(|error| (None, error)));
        }
        self
    }

    /// Roughly the memory that it takes, in bytes.
    pub fn weight(&self) -> usize {
        let of_errors = self.errors.values().flat_map(|it| it.quote.iter().chain(&it.location).chain([&it.message]));
        let text: usize = of_errors.chain(&self.last_lines).map(|line| line.len() + size_of::<String>()).sum();
        text + (self.errors.len() + self.workers.len() + self.worker_pids.len()) * size_of::<Error>()
    }

    /// Whether the launcher reported that one of several workers failed, but not which. It may have been a victim.
    pub(crate) fn has_unnamed_failure(&self) -> bool {
        self.worker_exit.is_some() && self.workers.is_empty() && self.worker_pids.len() > 1
    }

    pub(crate) fn error_messages(&self) -> impl Iterator<Item = &str> {
        self.errors.values().map(|error| error.message.as_str())
    }
}

#[derive(Default)]
struct Parser {
    output: Output,
    shutdown_ms: Option<i64>,
    /// The worker whose exit the summary states next.
    worker: Option<i32>,
    is_in_mpirun_report: bool,
}

impl Parser {
    /// Returns whether the line is from torchrun, DeepSpeed's launcher or mpirun.
    fn take_launcher_line(&mut self, line: Line<'_>) -> bool {
        let number = |key| number_after(line.text, key);
        if line.text.contains("elastic") && line.contains_any(&["closing signal", "death signal", "failed (exitcode"])
            || line.text.contains("sigkill_handler]")
        {
            self.add_pid(number("Sending process ").or_else(|| number("Killing subprocess ")));
            let code = number("failed (exitcode:").or_else(|| number("exits with return code ="));
            if let Some(exit) = code.map(Exit::from_return_code) {
                let unix_ms = self.shutdown_ms.unwrap_or(line.unix_ms);
                self.output.worker_exit = Some(WorkerExit { exit, stopped: false, unix_ms });
            }
        } else if let Some(rank) = number("  rank      :") {
            self.worker = Some(rank);
        } else if let Some(code) = number("  exitcode  :") {
            let stopped = number("(pid:").is_some_and(|pid| self.output.worker_pids.contains(&pid));
            self.add_pid(number("(pid:"));
            self.add_exit(line, code, stopped);
        } else if self.is_in_mpirun_report
            || line.contains_any(&["Primary job  terminated", "run noticed that process", "run detected that one or"])
        {
            self.is_in_mpirun_report = !line.text.starts_with("-----");
            let named = line
                .text
                .split_once("Process name:")
                .and_then(|(_, name)| number_after(&name[name.rfind(',')?..], ","));
            self.worker = number("process rank").or(named).or(self.worker);
            if let Some(code) = number("signal ").map(i32::saturating_neg).or_else(|| number("Exit code:")) {
                self.add_exit(line, code, false);
            }
        } else {
            return false;
        }
        self.shutdown_ms.get_or_insert(line.unix_ms);
        true
    }

    fn add_pid(&mut self, pid: Option<i32>) {
        if self.output.worker_pids.len() < MAX_WORKERS {
            self.output.worker_pids.extend(pid);
        }
    }

    fn add_exit(&mut self, line: Line<'_>, code: i32, stopped: bool) {
        let Some(Ok(worker)) = self.worker.take().map(u32::try_from) else { return };
        // The summary ends with the first failure.
        if self.output.workers.len() >= MAX_WORKERS {
            self.output.workers.pop_last();
        }
        let unix_ms = self.shutdown_ms.unwrap_or(line.unix_ms);
        self.output.workers.insert(worker, WorkerExit { exit: Exit::from_return_code(code), stopped, unix_ms });
    }
}

fn parse_error_file(json: &[u8]) -> Option<Error> {
    let file: serde_json::Value = serde_json::from_slice(json).ok()?;
    let details = &file["message"]["extraInfo"];
    // The time is truncated to seconds. Rounding up keeps it from preceding an earlier error with an exact time.
    let unix_ms = i64::from(details["timestamp"].as_str()?.parse::<u32>().ok()?) * 1_000 + 999;
    Output::parse(details["py_callstack"].as_str()?.lines().map(|text| (unix_ms, text))).errors.remove(&None)
}
