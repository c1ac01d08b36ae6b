//! Follows the lines of one process, and keeps the error with which they end.

use std::collections::BTreeMap;

use crate::causes::{self, Cause};
use crate::line::{Line, clip, push_bounded};

/// The longest time from a fatal error to the exit.
pub(crate) const MAX_TEARDOWN_MS: i64 = 60_000;
/// What comes this long after an error is not its consequence.
pub(crate) const MAX_CASCADE_MS: i64 = 2_000;
/// Lines within this time of an error belong to its message, up to the next limit.
const MESSAGE_MS: i64 = 50;
const MAX_MESSAGE_LINES: usize = 25;
/// A process that prints so many lines after an error's message has handled the error.
const MIN_LINES_TO_CONTINUE: usize = 3;
const MAX_QUOTED_FRAME_LINES: usize = 4;
const MAX_QUOTED_DETAIL_LINES: usize = 4;
const MAX_OPEN_TRACEBACKS: usize = 16;

const NATIVE: &[&str] = &[
    "Fatal Python error",
    "what():",
    " panicked at ",
    "Check failed: ",
    "RET_CHECK failure",
    "LLVM ERROR: ",
    "free(): ",
    "double free or corruption",
    "*** SIG",
    "Caught signal ",
];
/// What a shell prints when a signal kills its command.
const DEATHS: &[&str] = &["Segmentation fault", "Bus error", "Illegal instruction", "(core dumped)"];
const TOOL_ERRORS: &[&str] = &[
    "command not found",
    ": error: ",
    "error while loading shared libraries",
    "Test NCCL failure",
    "Test CUDA failure",
];
/// Errors that only report that the process was stopped, or that torchrun's summary follows.
const SHUTDOWN: &[&str] = &["ChildFailedError", "SignalException", "KeyboardInterrupt", "killed by signal: Terminated"];
/// Errors that report the failure of another process, which has printed its own.
const WRAPPERS: &[&str] = &[
    "returned non-zero exit status",
    "died with <Signals.",
    "terminated with exit code",
    "root cause",
    "EngineDeadError",
    "TrainingFailedError",
    "Trials did not complete",
];
const LOG_NOISE: &[&str] = &["Warning", "WARN", "[W", ": W ", "NCCL INFO", "wandb: ", "srun: ", "make: "];
const STACK_NOISE: &[&str] = &["frame #", "Exception raised from", "[0x", " 0x0", " 0x7", "terminate called"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Exception,
    /// From a runtime that then aborts the process.
    Native,
    /// Any other line that reads like an error.
    Logged,
}

#[derive(Clone)]
pub(crate) struct Error {
    /// 0 = unknown.
    pub unix_ms: i64,
    pub kind: Kind,
    pub cause: Option<&'static Cause>,
    pub message: String,
    /// The innermost frame outside of libraries, or else the innermost one.
    pub location: Option<String>,
    pub quote: Vec<String>,
    /// See [`WRAPPERS`].
    pub is_wrapper: bool,
    /// The process went on to print other output.
    pub has_continued: bool,
}

impl Error {
    pub fn is_secondary(&self) -> bool {
        self.cause.is_some_and(|cause| cause.is_secondary)
    }

    /// Whether `next` only results from this error, which came `delay_ms` before it.
    fn explains(&self, next: &Self, delay_ms: i64) -> bool {
        let is_abort = ["Aborted", "SIGABRT"].iter().any(|word| next.message.contains(word));
        let max_delay_ms = match next.kind {
            Kind::Native if self.kind == Kind::Native || is_abort => MAX_TEARDOWN_MS,
            _ if next.is_wrapper || next.is_secondary() && self.is_secondary() => MAX_TEARDOWN_MS,
            _ if next.is_secondary() && self.kind != Kind::Logged => MAX_CASCADE_MS,
            Kind::Logged if next.cause.is_some() && next.cause == self.cause => MAX_TEARDOWN_MS,
            _ => return false,
        };
        !self.has_continued && delay_ms <= max_delay_ms
    }
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Context {
    #[default]
    None,
    /// `raise ... from`.
    CausedByPrevious,
    WhileHandlingPrevious,
    /// In a destructor or an exit handler, so it ends no process.
    Ignored,
    Thread,
}

#[derive(Default)]
struct Traceback {
    context: Context,
    /// The time of its header.
    unix_ms: Option<i64>,
    frames: Vec<String>,
    last_frame: Option<String>,
    user_frame: Option<String>,
    /// Lines of other processes since its last frame.
    foreign_lines: usize,
}

impl Traceback {
    fn push(&mut self, text: &str) {
        if is_frame(text) {
            self.last_frame = Some(clip(text));
            if !["-packages/", "/lib/python", "\"<frozen"].iter().any(|library| text.contains(library)) {
                self.user_frame = Some(clip(text));
            }
        }
        // Python underlines the failing expression on a line of its own.
        if text.contains(char::is_alphanumeric) {
            push_bounded(&mut self.frames, text, MAX_QUOTED_FRAME_LINES);
        }
        self.foreign_lines = 0;
    }
}

/// What has followed the latest error line.
#[derive(Default)]
struct Sequel {
    unix_ms: i64,
    pid: Option<i32>,
    /// How many more lines can belong to its message, and how many of those are quoted.
    message_lines: usize,
    quoted_lines: usize,
    later_lines: usize,
}

#[derive(Default)]
pub(crate) struct ErrorTracker {
    pub error: Option<Error>,
    sequel: Sequel,
    tracebacks: BTreeMap<Option<i32>, Traceback>,
    /// What preceded the header of the last traceback, such as pdsh's `node1: `.
    prefix: String,
}

impl ErrorTracker {
    pub fn push(&mut self, line: Line<'_>) {
        if let Some((prefix, _)) = line.text.split_once("Traceback (most recent call last)") {
            // torchrun's summary repeats tracebacks with an indent.
            self.prefix = if prefix.starts_with(' ') { String::new() } else { clip(prefix) };
            let traceback = self.traceback(line.pid);
            *traceback = Traceback { context: traceback.context, unix_ms: Some(line.unix_ms), ..Default::default() };
            return;
        }
        let text = line.text.strip_prefix(&self.prefix).unwrap_or(line.text);
        let line = Line { text, ..line };
        let open = self.tracebacks.get(&line.pid);
        let follows_frame = open.is_some_and(|open| open.unix_ms.is_some() && open.foreign_lines == 0);
        // faulthandler prints the stack after its message.
        let is_native_stack = self.error.as_ref().is_some_and(|error| error.kind == Kind::Native) && open.is_none();
        if let Some(context) = context(text) {
            *self.traceback(line.pid) = Traceback { context, ..Default::default() };
        } else if is_frame(text) && !is_native_stack || is_indented(text) && open.is_some() && !text.contains("what():")
        {
            self.traceback(line.pid).push(text);
        } else if line.contains_any(SHUTDOWN) {
            self.tracebacks.remove(&line.pid);
            self.sequel = Sequel { unix_ms: line.unix_ms, message_lines: MAX_MESSAGE_LINES, ..Default::default() };
        } else if is_exception(text, follows_frame) {
            self.push_error(line, Kind::Exception);
        } else if line.contains_any(LOG_NOISE) {
            self.sequel.quoted_lines = 0;
        } else if line.contains_any(NATIVE) || line.contains_any(DEATHS) || is_fatal_record(text) {
            self.push_error(line, Kind::Native);
        } else if !self.is_detail(line)
            && !is_indented(text)
            && (line.contains_any(TOOL_ERRORS) || causes::recognize(text).is_some())
        {
            self.push_error(line, Kind::Logged);
        } else if !line.contains_any(STACK_NOISE) && text.contains(char::is_alphanumeric) {
            self.push_other(line);
        }
    }

    fn traceback(&mut self, pid: Option<i32>) -> &mut Traceback {
        if self.tracebacks.len() >= MAX_OPEN_TRACEBACKS && !self.tracebacks.contains_key(&pid) {
            self.tracebacks.pop_last();
        }
        self.sequel.quoted_lines = 0;
        self.tracebacks.entry(pid).or_default()
    }

    fn is_in_message(&self, line: Line<'_>) -> bool {
        self.sequel.message_lines > 0 && line.unix_ms.saturating_sub(self.sequel.unix_ms) <= MESSAGE_MS
    }

    fn is_detail(&self, line: Line<'_>) -> bool {
        self.is_in_message(line) && self.sequel.quoted_lines > 0 && line.pid == self.sequel.pid
    }

    fn push_other(&mut self, line: Line<'_>) {
        if let Some(open) = self.tracebacks.get_mut(&line.pid) {
            open.foreign_lines += 1;
            if open.foreign_lines < MIN_LINES_TO_CONTINUE {
                return;
            }
            self.tracebacks.remove(&line.pid);
        }
        let (is_in_message, is_detail) = (self.is_in_message(line), self.is_detail(line));
        let (Some(error), sequel) = (&mut self.error, &mut self.sequel) else { return };
        if is_detail {
            sequel.quoted_lines -= 1;
            // Unrelated output can follow at once, so the message must announce the line. NCCL's always has several.
            if error.message.contains("NCCL") || error.quote.iter().any(|it| !is_indented(it) && it.ends_with(':')) {
                error.cause = error.cause.or_else(|| causes::recognize(line.text));
            }
            error.quote.push(clip(line.text));
        } else if is_in_message {
            sequel.message_lines -= usize::from(!is_indented(line.text) && error.kind != Kind::Native);
        } else if (line.pid.is_none() || line.pid == sequel.pid) && !is_indented(line.text) {
            sequel.later_lines += 1;
            error.has_continued |= sequel.later_lines >= MIN_LINES_TO_CONTINUE
                || error.kind == Kind::Logged
                || error.kind == Kind::Exception && line.unix_ms.saturating_sub(sequel.unix_ms) > MAX_CASCADE_MS;
        }
    }

    fn push_error(&mut self, line: Line<'_>, kind: Kind) {
        let traceback = if kind == Kind::Exception { self.tracebacks.remove(&line.pid) } else { None };
        let Traceback { context, unix_ms, frames, last_frame, user_frame, .. } = traceback.unwrap_or_default();
        let (message, location) = (clip(line.text), user_frame.or(last_frame));
        let cause = causes::recognize_raised(line.text, frames.last().map_or("", String::as_str));
        let mut quote: Vec<_> = location.iter().filter(|frame| !frames.contains(frame)).cloned().collect();
        quote.extend(frames.into_iter().chain([message.clone()]));
        let kind = if context == Context::Thread { Kind::Logged } else { kind };
        let (unix_ms, is_wrapper) = (unix_ms.unwrap_or(line.unix_ms), line.contains_any(WRAPPERS));
        let mut next = Error { unix_ms, kind, cause, message, location, quote, is_wrapper, has_continued: false };

        let delay_ms = line.unix_ms.saturating_sub(self.sequel.unix_ms);
        let is_one_line = kind == Kind::Logged || line.contains_any(&["No module named", "[Errno "]);
        let message_lines = if is_one_line { 0 } else { MAX_MESSAGE_LINES };
        self.sequel = Sequel { unix_ms: line.unix_ms, pid: line.pid, message_lines, ..Default::default() };
        match (&mut self.error, context) {
            (_, Context::Ignored) => return,
            (Some(first), Context::Thread) if !first.has_continued && delay_ms <= MAX_TEARDOWN_MS => return,
            (Some(first), Context::CausedByPrevious | Context::WhileHandlingPrevious) if first.kind == kind => {
                first.has_continued = false;
                // A collective in a `finally` block does not replace the original error.
                if next.is_secondary() || next.is_wrapper {
                    return;
                }
                if context == Context::CausedByPrevious || first.is_secondary() {
                    next.cause = next.cause.or(first.cause);
                }
                next.quote.insert(0, first.message.clone());
                next.unix_ms = first.unix_ms;
            }
            (Some(first), _) if first.explains(&next, delay_ms) => {
                if first.kind == Kind::Logged {
                    first.kind = kind;
                }
                return;
            }
            _ => {}
        }
        (self.error, self.sequel.quoted_lines) = (Some(next), MAX_QUOTED_DETAIL_LINES);
    }
}

fn context(text: &str) -> Option<Context> {
    let headers = [
        ("The above exception was the direct cause", Context::CausedByPrevious),
        ("During handling of the above exception", Context::WhileHandlingPrevious),
        ("Exception ignored", Context::Ignored),
        ("Error in atexit", Context::Ignored),
        ("Exception in thread ", Context::Thread),
    ];
    headers.into_iter().find(|(header, _)| text.starts_with(header)).map(|(_, context)| context)
}

/// rich draws a box around a traceback. tqdm only pads its percentage.
fn is_indented(text: &str) -> bool {
    text.starts_with([' ', '│', '╰']) && !text.contains("%|")
}

fn is_frame(text: &str) -> bool {
    text.trim_start().starts_with("File \"") || text.starts_with("│ /") && text.contains(".py:")
}

/// `F0912 11:59:01.941 ...` of glog, or `...: F file.cc:7] ...` of XLA.
fn is_fatal_record(text: &str) -> bool {
    let is_glog = text.strip_prefix('F').and_then(|rest| rest.get(..4)).is_some_and(|date| date.parse::<u16>().is_ok());
    (is_glog || text.contains(": F ")) && text.contains("] ")
}

/// `ValueError: text`, or Ray's `RayTaskError(ValueError): text`. Directly after a frame, any class name counts.
fn is_exception(text: &str, follows_frame: bool) -> bool {
    let head = text.split(':').next().unwrap_or_default();
    let path = head.split('(').next().unwrap_or_default();
    let class = path.rsplit('.').next().unwrap_or_default().trim_start_matches('_');
    let is_class = class.starts_with(char::is_uppercase) && class.contains(char::is_lowercase);
    let is_qualified = class.len() < path.len() && head.len() < text.len() && path == head;
    path.chars().all(|c| c.is_alphanumeric() || "._".contains(c))
        && (is_class && (class.ends_with("Error") || class.ends_with("Exception"))
            || follows_frame && (is_class || is_qualified))
}
