//! Data goes to stdout in the chosen format; everything else goes to stderr.
//!
//! Users' text is escaped here, and not by callers:
//!
//! | Text | Print it with | Escaped |
//! |---|---|---|
//! | A line for people | `println!`, `eprintln!`, [`table`] | always, also its newlines |
//! | Data for programs, and help | [`data`], [`data_line`], [`json`] | on a terminal, except newlines and tabs |
//! | A job's output | [`raw`], [`while_read`] | never |

mod escape;
pub mod humanize;
pub mod logging;
pub mod progress;
pub(crate) mod spreadsheet;

use std::fmt::Display;
use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};

pub use api_model::view::time;
use comfy_table::{ContentArrangement, Table, presets};
pub use escape::visible;
use serde_json::Value;

use crate::exit::{Failure, IO_ERROR};

/// Whether a progress line is showing, which the next message must erase.
static HAS_LINE: AtomicBool = AtomicBool::new(false);

/// Erases the rest of a line on a terminal.
pub const TO_END: &str = "\x1b[K";

/// What `-o` names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum RequestedFormat {
    #[default]
    Table,
    Json,
    Jsonl,
    Name,
    /// An HTML page with charts
    Html,
    /// Comma-separated values, for spreadsheets
    Csv,
}

/// The formats that every command supports.
const FORMATS: &str = "use table, json, jsonl or name";

impl RequestedFormat {
    /// `None` for command-specific formats.
    pub fn format(self) -> Option<Format> {
        match self {
            RequestedFormat::Table => Some(Format::Table),
            RequestedFormat::Json => Some(Format::Json),
            RequestedFormat::Jsonl => Some(Format::Jsonl),
            RequestedFormat::Name => Some(Format::Name),
            RequestedFormat::Html | RequestedFormat::Csv => None,
        }
    }

    /// The refusal of a command that does not have this format.
    pub fn refused(self) -> Failure {
        let only = if self == RequestedFormat::Csv {
            "only ares history, ares report and ares show --tasks support -o csv"
        } else {
            "only ares simulate supports -o html"
        };
        Failure::usage(only).advise(FORMATS)
    }
}

/// How data is printed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    /// Columns for people
    #[default]
    Table,
    /// One JSON document
    Json,
    /// One JSON document a line
    Jsonl,
    /// Ids or keys alone, one a line
    Name,
}

/// One JSON document, pretty on a terminal.
pub fn json(value: &Value) {
    data_line(document(value));
}

/// The text of that document.
pub fn document(value: &Value) -> String {
    let text = if std::io::stdout().is_terminal() {
        serde_json::to_string_pretty(value)
    } else {
        serde_json::to_string(value)
    };
    text.unwrap_or_default()
}

/// Rows in the chosen format: the table's cells, the JSON of each row, or its name.
pub fn rows(format: Format, heads: &[&str], rows: Vec<Row>) {
    match format {
        Format::Json => json(&Value::Array(rows.into_iter().map(|row| row.json).collect())),
        Format::Jsonl => rows.iter().for_each(|row| data_line(&row.json)),
        Format::Name => rows.iter().for_each(|row| data_line(&row.name)),
        Format::Table => table(heads, rows.into_iter().map(|row| row.cells)),
    }
}

/// One row in all its forms.
pub struct Row {
    pub name: String,
    pub cells: Vec<String>,
    pub json: Value,
}

pub fn table(heads: &[&str], rows: impl Iterator<Item = Vec<String>>) {
    let text: String = lines(heads, rows).iter().map(|line| visible(line) + "\n").collect();
    raw(text.as_bytes());
}

/// The lines of a table, its head first.
pub fn lines(heads: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Vec<String> {
    let width = if std::io::stdout().is_terminal() { known(Table::new().width()) } else { None };
    let heads = heads.iter().map(|head| (*head).to_owned()).collect();
    fitted(std::iter::once(heads).chain(rows).collect(), width)
}

/// Some terminals report 0 columns if they don't know their width.
fn known(columns: Option<u16>) -> Option<usize> {
    columns.filter(|columns| *columns > 0).map(usize::from)
}

/// The lines of a table, its head first. If a row is too wide for the terminal, its last column moves to lines of its
/// own below.
fn fitted(mut rows: Vec<Vec<String>>, width: Option<usize>) -> Vec<String> {
    const INDENT: &str = "    ";
    let Some(width) = width else { return aligned(&rows) };
    let is_wide = |line: &String| line.chars().count() > width;
    let wide: Vec<bool> = aligned(&rows).iter().map(is_wide).collect();
    let take = |(row, wide): (&mut Vec<String>, &bool)| match wide {
        true => row.last_mut().map(std::mem::take).unwrap_or_default(),
        false => String::new(),
    };
    let last: Vec<String> = rows.iter_mut().zip(&wide).map(take).collect();
    let room = width.saturating_sub(INDENT.len()).max(1);
    let below = |text: String| wrapped(&text, room).into_iter().map(|line| format!("{INDENT}{line}"));
    aligned(&rows).into_iter().zip(last).flat_map(|(line, text)| std::iter::once(line).chain(below(text))).collect()
}

/// One line a row, whatever its width.
pub fn aligned(rows: &[Vec<String>]) -> Vec<String> {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    rows.iter().for_each(|row| {
        // A line break in a cell would break the row.
        table.add_row(row.iter().map(|cell| visible(&cell.replace('\n', " "))));
    });
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.to_string().lines().map(|line| line.trim_end().to_owned()).collect()
}

/// Lines of at most `room` characters, broken between words where they allow it.
pub fn wrapped(text: &str, room: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= room => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

/// Writes one escaped line to stdout, for `println!`. A pipe gets it escaped too, since `grep` and `tail` lead to a terminal.
pub fn line(text: &str) {
    raw((visible(text) + "\n").as_bytes());
}

/// Like [`line()`], but leaves the cursor behind the text.
pub fn prompt(text: &str) {
    raw(visible(text).as_bytes());
}

/// Writes one escaped line to stderr, for `eprintln!`.
pub fn message(text: &str) {
    write_message(&(visible(text) + "\n"));
}

/// The same on a terminal in raw mode, where a job's output may have left the cursor anywhere.
pub fn message_in_raw_mode(text: &str) {
    write_message(&format!("\r\n{}\r\n", visible(text)));
}

/// Uses one call, because srun shares stderr with its daemons and tasks. A closed pipe there must not end a command.
fn write_message(text: &str) {
    clear();
    let _ = std::io::stderr().write_all(text.as_bytes());
}

/// Writes text to stdout. Files and pipes get it unchanged.
pub fn data(text: &str) {
    raw(for_stdout(text).as_bytes());
}

/// Like [`data`], with a newline.
pub fn data_line(text: impl Display) {
    data(&format!("{text}\n"));
}

/// Like [`data_line`], for a command that goes on without a reader.
pub fn try_data_line(text: impl Display) -> std::io::Result<()> {
    while_read(for_stdout(&format!("{text}\n")).as_bytes())
}

fn for_stdout(data: &str) -> String {
    if std::io::stdout().is_terminal() { escape::visible_lines(data) } else { data.to_owned() }
}

/// Writes bytes to stdout at once, unchanged. A closed pipe ends the program quietly, as in
/// `ares queue | head`; any other error ends it with a message.
pub fn raw(bytes: &[u8]) {
    if let Err(error) = while_read(bytes) {
        std::process::exit(write_error_code(&error).into());
    }
}

/// Reports a write error, unless it is a closed pipe, and returns the exit code.
pub fn write_error_code(error: &std::io::Error) -> u8 {
    if error.kind() == std::io::ErrorKind::BrokenPipe {
        return 0;
    }
    Failure::new(IO_ERROR, format!("cannot write the output: {error}")).report();
    IO_ERROR
}

/// The same for a command that goes on without a reader, as in `ares run -- ... | head -1`. After an error nothing more
/// can be written.
pub fn while_read(bytes: &[u8]) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    clear();
    out.write_all(bytes).and_then(|()| out.flush())
}

/// Writes a line to a terminal's last row, which the next message replaces.
fn replace(line: &str) {
    let _ = write!(std::io::stderr(), "\r{line}{TO_END}");
    HAS_LINE.store(true, Ordering::Relaxed);
}

/// Erases the progress line. Call it before writing to the terminal.
pub fn clear() {
    if HAS_LINE.swap(false, Ordering::Relaxed) {
        let _ = write!(std::io::stderr(), "\r{TO_END}");
    }
}

/// Prints a daemon's startup lines. A write error does not stop the daemon.
pub fn greet(lines: &str) {
    if let Err(error) = while_read(format!("{lines}\n").as_bytes()) {
        tracing::warn!(%error, lines, "cannot write these lines to stdout");
    }
}

/// A duration for users, such as `3m12s`.
pub fn age(ms: i64) -> String {
    let seconds = ms.max(0) / 1_000;
    let two_units = |large: i64, large_unit: char, small: i64, small_unit: char| match small {
        0 => format!("{large}{large_unit}"),
        _ => format!("{large}{large_unit}{small}{small_unit}"),
    };
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => two_units(seconds / 60, 'm', seconds % 60, 's'),
        3_600..86_400 => two_units(seconds / 3_600, 'h', seconds % 3_600 / 60, 'm'),
        _ => two_units(seconds / 86_400, 'd', seconds % 86_400 / 3_600, 'h'),
    }
}

/// `40 GB/s` from MB/s.
pub fn bandwidth(mbps: u32) -> String {
    match mbps {
        0..10_000 => format!("{:.1} GB/s", f64::from(mbps) / 1_000.0),
        _ => format!("{:.0} GB/s", f64::from(mbps) / 1_000.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows() -> Vec<Vec<String>> {
        let rows = [["JOB", "NAME", "REASON"], ["1", "train", "needs 64 GPUs on one machine"], ["2", "eval", ""]];
        rows.iter().map(|row| row.map(str::to_owned).to_vec()).collect()
    }

    #[test]
    fn a_table_that_fits_has_one_line_per_row() {
        let wanted = ["JOB  NAME   REASON", "1    train  needs 64 GPUs on one machine", "2    eval"];
        assert_eq!(fitted(rows(), None), wanted);
        assert_eq!(fitted(rows(), Some(41)), wanted);
        assert_eq!(fitted(rows(), known(Some(0))), wanted, "a terminal that does not tell its width");
    }

    #[test]
    fn a_last_column_that_is_too_wide_wraps_below_its_row() {
        let wanted = ["JOB  NAME   REASON", "1    train", "    needs 64 GPUs on", "    one machine", "2    eval"];
        assert_eq!(fitted(rows(), Some(20)), wanted);
    }

    #[test]
    fn newlines_and_control_characters_in_cells_do_not_break_the_table() {
        assert_eq!(fitted(vec![vec!["a\nb".to_owned(), "c".to_owned()]], None), ["a b  c"]);
        assert_eq!(fitted(vec![vec!["a\u{1b}[2J".to_owned()]], None), ["a\\u001b[2J"]);
    }
}
