//! Prints what the processes of a job write: as it comes, or in whole lines that begin with the number of their process or task.

use std::io::{self, IsTerminal};

use proto::v1;

use super::source::OutputSelector;
use crate::output;

/// A longer line is printed in parts.
const MAX_LINE_BYTES: usize = 64 << 10;
/// Clears the line of a terminal, on which the progress bar of another process may stand.
const CLEAR: &[u8] = output::TO_END.as_bytes();

/// The prefix of the agent's notices about output files.
const OF_FILES: &[u8] = vocabulary::log_notice::OUTPUT_FILE_NOTICE.as_bytes();

/// What stands before each line: `3` for a process, `17_5` for a task, `17_5 3` for a process of a task.
fn label(which: OutputSelector) -> Option<String> {
    match (which.task, which.all_ranks) {
        (Some(task), true) => Some(format!("{task} {}", which.rank)),
        (Some(task), false) => Some(task.to_string()),
        (None, all_ranks) => all_ranks.then(|| which.rank.to_string()),
    }
}

/// Prints the output of one process.
pub struct Printer {
    is_own: bool,
    /// The process itself has written nothing yet.
    is_at_begin: bool,
    timestamps: bool,
    lines: Option<Lines>,
}

impl Printer {
    pub fn new(which: OutputSelector) -> Self {
        let lines = label(which)
            .or(which.timestamps.then(String::new))
            .map(|label| Lines::new(&label, io::stdout().is_terminal()));
        Self { is_own: which.is_own, is_at_begin: which.names_files, timestamps: which.timestamps, lines }
    }

    pub fn print_chunk(&mut self, chunk: &v1::LogChunk) -> io::Result<()> {
        let Some(lines) = self.lines.as_mut().filter(|_| self.timestamps) else { return self.print(&chunk.data) };
        let text: Vec<u8> =
            chunk.timed_segments().flat_map(|(unix_ms, bytes)| lines.add_timed(unix_ms, bytes)).collect();
        output::raw(&text);
        Ok(())
    }

    pub fn print(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        // The stdout of `ares run` is the job's alone.
        while self.is_own && self.is_at_begin && !bytes.is_empty() {
            match bytes.iter().position(|byte| *byte == b'\n').filter(|_| bytes.starts_with(OF_FILES)) {
                Some(end) => {
                    eprintln!("{}", String::from_utf8_lossy(&bytes[..end]));
                    bytes = &bytes[end + 1..];
                }
                None => self.is_at_begin = false,
            }
        }
        let lines = self.lines.as_mut().map(|lines| lines.add(bytes));
        let text = lines.as_deref().unwrap_or(bytes);
        if self.is_own {
            return output::while_read(text);
        }
        output::raw(text);
        Ok(())
    }
}

/// Prints a last line that has no end.
impl Drop for Printer {
    fn drop(&mut self) {
        let rest = self.lines.as_mut().map(Lines::rest).unwrap_or_default();
        if !rest.is_empty() {
            let _ = output::while_read(&rest);
        }
    }
}

/// Splits output into lines, and prefixes them.
pub(super) struct Lines {
    /// Of the current line; empty without `--timestamps`.
    timestamp: String,
    label: Vec<u8>,
    /// The unterminated last line.
    begun: Vec<u8>,
    /// Progress bars, which return to the begin of their line, are shown.
    is_terminal: bool,
    /// The last line was such a bar.
    has_returned: bool,
}

impl Lines {
    pub(super) fn new(label: &str, is_terminal: bool) -> Self {
        let label = if label.is_empty() { Vec::new() } else { format!("{label}: ").into_bytes() };
        Self { timestamp: String::new(), label, begun: Vec::new(), is_terminal, has_returned: false }
    }

    /// The lines that end within these bytes.
    pub(super) fn add(&mut self, bytes: &[u8]) -> Vec<u8> {
        let is_terminal = self.is_terminal;
        let is_end = |byte: &u8| *byte == b'\n' || is_terminal && *byte == b'\r';
        let mut text = Vec::new();
        for piece in bytes.split_inclusive(is_end) {
            self.begun.extend_from_slice(piece);
            if piece.last().is_some_and(is_end) {
                text.extend(self.line());
            } else if self.begun.len() >= MAX_LINE_BYTES {
                // A character that has arrived only in part goes to the next line whole.
                let partial = self.begun.utf8_chunks().last().map_or(0, |chunk| chunk.invalid().len());
                let next = self.begun.split_off(self.begun.len() - partial);
                text.extend(self.line());
                self.begun = next;
            }
        }
        text
    }

    /// Adds at most one line. A line has the time of its first byte, or `-` if that is unknown.
    fn add_timed(&mut self, unix_ms: i64, bytes: &[u8]) -> Vec<u8> {
        if self.begun.is_empty() {
            self.set_time(unix_ms);
        }
        let text = self.add(bytes);
        // A long line was cut, and its next part has begun.
        if !text.is_empty() && !self.begun.is_empty() {
            self.set_time(unix_ms);
        }
        text
    }

    fn set_time(&mut self, unix_ms: i64) {
        let time = jiff::Timestamp::from_millisecond(unix_ms).ok().filter(|_| unix_ms != 0);
        self.timestamp = time.map_or("- ".to_owned(), |time| format!("{time:.3} "));
    }

    pub(super) fn rest(&mut self) -> Vec<u8> {
        if self.begun.is_empty() { Vec::new() } else { self.line() }
    }

    fn line(&mut self) -> Vec<u8> {
        let line = std::mem::take(&mut self.begun);
        match line.as_slice() {
            b"\r" if self.is_terminal => return Vec::new(),
            // The end of `...\r\n`.
            b"\n" if self.has_returned => {
                self.has_returned = false;
                return line;
            }
            _ => {}
        }
        self.has_returned = self.is_terminal && line.ends_with(b"\r");
        let clear = if self.is_terminal { CLEAR } else { b"" };
        let end: &[u8] = if line.ends_with(b"\n") || self.has_returned { b"" } else { b"\n" };
        [clear, self.timestamp.as_bytes(), &self.label, &line, end].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn printed(pieces: &[&str], is_terminal: bool) -> String {
        let mut lines = Lines::new("3", is_terminal);
        let mut text: Vec<u8> = pieces.iter().flat_map(|piece| lines.add(piece.as_bytes())).collect();
        text.extend(lines.rest());
        String::from_utf8(text).unwrap()
    }

    #[test]
    fn each_output_line_is_prefixed_with_its_rank() {
        assert_eq!(printed(&["on", "e\ntwo\n\nth", "ree"], false), "3: one\n3: two\n3: \n3: three\n");
        assert_eq!(printed(&["one\r\n10%\r20%\n"], false), "3: one\r\n3: 10%\r20%\n");
        assert_eq!(printed(&[], false), "");
        let long = "x".repeat(MAX_LINE_BYTES);
        assert_eq!(printed(&[&long, "y"], false), format!("3: {long}\n3: y\n"));
    }

    #[test]
    fn a_progress_bar_is_redrawn_with_its_rank_prefix_on_a_terminal() {
        let shown = printed(&["one\r\n", "\r10%", "\r20%", "\r30%\n"], true).replace("\u{1b}[K", "|");
        assert_eq!(shown, "|3: one\r\n|3: 10%\r|3: 20%\r|3: 30%\n");
    }

    #[test]
    fn a_long_line_is_cut_between_characters() {
        let long = "x".repeat(MAX_LINE_BYTES - 1);
        let line = format!("{long}\u{1f680}\n");
        for cut in MAX_LINE_BYTES..MAX_LINE_BYTES + 3 {
            let (first, second) = line.as_bytes().split_at(cut);
            let mut lines = Lines::new("", false);
            let text =
                [lines.add_timed(0, &first[..1]), lines.add_timed(1_000, &first[1..]), lines.add_timed(2_000, second)];
            assert_eq!(String::from_utf8(text.concat()), Ok(format!("- {long}\n1970-01-01T00:00:01.000Z \u{1f680}\n")));
        }
    }
}
