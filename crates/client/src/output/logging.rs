//! Logs go to stderr: text on a terminal and in systemd's journal, JSON lines otherwise. Client commands log only errors unless asked.
//!
//! The reader of a daemon's log may be stuck, such as a pipe that no process empties or a stopped terminal. So a
//! separate thread writes the lines, and no replica and no agent waits for the reader.

use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tracing::{Level, Metadata};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::fmt::{FormatFields, MakeWriter};
use tracing_subscriber::prelude::*;
use tracing_subscriber::{Registry, reload};

/// Most lines that wait to be written; further ones are dropped and counted.
const MAX_QUEUED_LINES: usize = 10_000;
/// How long the program's end waits for the last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The target of a replica's audit records. They are logged at every level, unless the filter names them.
const AUDIT: &str = "audit";

/// What is logged, for [`set_filter`].
static FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

/// Changes what a daemon logs.
pub fn set_filter(filter: &str) {
    if let Some(Err(error)) = FILTER.get().map(|chosen| chosen.reload(parsed(filter, true))) {
        eprintln!("ares: cannot change the log filter: {error}");
    }
}

fn parsed(filter: &str, daemon: bool) -> Targets {
    let fallback = std::env::var("LOG_LEVEL").unwrap_or_default().to_ascii_lowercase();
    let wanted = match (filter, fallback.as_str(), daemon) {
        ("", "", true) => "info,openraft=error,h2=warn,hyper=warn,tower=warn",
        ("", "", false) => "error",
        ("", level, _) => level,
        (filter, _, _) => filter,
    };
    let targets = wanted.parse().unwrap_or_else(|error| {
        eprintln!("ares: invalid log filter {wanted:?} ({error}); logging at info.");
        Targets::new().with_default(LevelFilter::INFO)
    });
    // A copy of the audit log outside the cluster is made of these lines.
    let is_named = targets.iter().any(|(target, _)| target == AUDIT);
    if daemon && !is_named { targets.with_target(AUDIT, Level::INFO) } else { targets }
}

/// Starts logging. The result is dropped at the program's end, and then waits for the last lines.
pub fn start(filter: &str, daemon: bool) -> FlushGuard {
    let to_journal = daemon && is_journal();
    let (writer, written) = match daemon {
        true => {
            let (lines, written) = Lines::to(io::stderr());
            let writer = match to_journal {
                true => BoxMakeWriter::new(Journal(lines)),
                false => BoxMakeWriter::new(move || lines.clone()),
            };
            (writer, written)
        }
        false => (BoxMakeWriter::new(io::stderr), FlushGuard(None)),
    };
    let (filter, chosen) = reload::Layer::new(parsed(filter, daemon));
    let _ = FILTER.set(chosen);
    let filtered = tracing_subscriber::registry().with(filter);
    let lines = tracing_subscriber::fmt::layer().fmt_fields(EscapedFields).with_writer(writer);
    let done = if to_journal {
        filtered.with(lines.without_time().with_ansi(false)).try_init()
    } else if io::stderr().is_terminal() {
        filtered.with(lines.with_ansi(std::env::var_os("NO_COLOR").is_none())).try_init()
    } else {
        filtered.with(lines.json().flatten_event(true)).try_init()
    };
    if let Err(error) = done {
        eprintln!("ares: cannot set up logging: {error}");
    }
    written
}

/// Keeps a record on one line of text. The library escapes only some characters, and only in the message.
struct EscapedFields;

impl<'a> FormatFields<'a> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'a>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&super::visible(&text))
    }
}

/// Whether stderr goes to systemd's journal, which names the stream by its device and inode.
fn is_journal() -> bool {
    let named = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    rustix::fs::fstat(io::stderr()).is_ok_and(|stderr| named == format!("{}:{}", stderr.st_dev, stderr.st_ino))
}

/// Lines for the journal. It has their times, and takes their priority from `<4>` before them.
struct Journal(Lines);

/// Writes lines of one priority.
struct Prioritized(Lines, u8);

impl<'a> MakeWriter<'a> for Journal {
    type Writer = Prioritized;

    fn make_writer(&'a self) -> Prioritized {
        Prioritized(self.0.clone(), 6)
    }

    fn make_writer_for(&'a self, about: &Metadata<'_>) -> Prioritized {
        let priority = match *about.level() {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 6,
            _ => 7,
        };
        Prioritized(self.0.clone(), priority)
    }
}

impl Write for Prioritized {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut whole = format!("<{}>", self.1).into_bytes();
        whole.extend_from_slice(line);
        self.0.write_all(&whole)?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

enum Item {
    Line(Vec<u8>),
    /// Confirms that everything before it is written.
    End(SyncSender<()>),
}

/// Queues lines without ever blocking.
#[derive(Clone)]
struct Lines {
    waiting: SyncSender<Item>,
    left_out: Arc<AtomicU64>,
}

/// Waits for the last lines when it is dropped; see [`start`].
pub struct FlushGuard(Option<SyncSender<Item>>);

impl Lines {
    fn to(out: impl Write + Send + 'static) -> (Self, FlushGuard) {
        let (waiting, lines) = sync_channel(MAX_QUEUED_LINES);
        let left_out = Arc::<AtomicU64>::default();
        let missing = left_out.clone();
        let started = std::thread::Builder::new().name("log".to_owned()).spawn(move || write(&lines, &missing, out));
        if let Err(error) = started {
            eprintln!("ares: cannot set up logging: {error}");
        }
        (Self { waiting: waiting.clone(), left_out }, FlushGuard(Some(waiting)))
    }
}

impl Write for Lines {
    /// Gets one whole line per call.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Err(TrySendError::Full(_)) = self.waiting.try_send(Item::Line(line.to_vec())) {
            self.left_out.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes until all senders are gone. Errors are dropped, since there is nowhere to report them.
fn write(lines: &Receiver<Item>, left_out: &AtomicU64, mut out: impl Write) {
    while let Ok(item) = lines.recv() {
        match item {
            Item::Line(line) => {
                let _ = out.write_all(&line);
            }
            Item::End(done) => {
                let _ = out.flush();
                let _ = done.send(());
            }
        }
        let missing = left_out.swap(0, Ordering::Relaxed);
        if missing > 0 {
            let _ = writeln!(out, "ares: {missing} log lines were dropped because the log's reader was too slow");
        }
    }
}

impl Drop for FlushGuard {
    fn drop(&mut self) {
        let Some(waiting) = self.0.take() else { return };
        let until = Instant::now() + FLUSH_TIMEOUT;
        let (done, written) = sync_channel(1);
        let mut end = Item::End(done);
        while let Err(TrySendError::Full(item)) = waiting.try_send(end) {
            if Instant::now() >= until {
                return;
            }
            end = item;
            std::thread::sleep(Duration::from_millis(5));
        }
        // The program ends even if lines are left.
        let _ = written.recv_timeout(until.saturating_duration_since(Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    /// Blocks while it is locked.
    #[derive(Clone, Default)]
    struct Reader(Arc<Mutex<Vec<u8>>>);

    impl Write for Reader {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().expect("no panic").extend(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn audit_records_are_logged_unless_the_filter_names_them() {
        let logs = |filter, target| parsed(filter, true).would_enable(target, &Level::INFO);
        assert!(logs("warn", AUDIT) && logs("off", AUDIT) && logs("raft_node=debug", AUDIT));
        assert!(!logs("warn", "raft_node") && !logs("info,audit=off", AUDIT));
    }

    #[test]
    fn journal_lines_have_a_priority_prefix_and_no_timestamp() {
        let reader = Reader::default();
        let (lines, written) = Lines::to(reader.clone());
        let lines = tracing_subscriber::fmt::layer().with_writer(Journal(lines)).without_time().with_ansi(false);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(lines), || {
            tracing::warn!(gpu = 3, "it is hot");
            tracing::info!("it is well");
        });
        drop(written);
        let log = String::from_utf8(reader.0.lock().expect("no panic").clone()).expect("text");
        let lines: Vec<&str> = log.lines().collect();
        assert!(lines[0].starts_with("<4> WARN ") && lines[0].ends_with(": it is hot gpu=3"), "{log}");
        assert!(lines[1].starts_with("<6> INFO ") && lines.len() == 2, "{log}");
    }

    #[test]
    fn a_text_record_has_no_control_character_in_its_message_fields_or_span() {
        let reader = Reader::default();
        let (lines, written) = Lines::to(reader.clone());
        let layer = tracing_subscriber::fmt::layer().fmt_fields(EscapedFields).with_writer(Journal(lines));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer.with_ansi(false)), || {
            let name = "a\x1b[9m\r\x07\u{9b}\u{202e}\n<0>forged";
            let _span = tracing::info_span!("job", %name).entered();
            tracing::info!(%name, "{name} has started");
        });
        drop(written);
        let log = String::from_utf8(reader.0.lock().expect("no panic").clone()).expect("text");
        assert!(!log.trim_end().contains(super::super::escape::is_control), "{log:?}");
        assert_eq!(log.matches("forged").count(), 3, "{log}");
    }

    #[test]
    fn a_blocked_log_reader_does_not_block_logging_and_drops_are_reported() {
        let reader = Reader::default();
        let (mut lines, written) = Lines::to(reader.clone());
        let stuck = reader.0.lock().expect("no panic");
        for number in 0..MAX_QUEUED_LINES + 100 {
            lines.write_all(format!("line {number}\n").as_bytes()).expect("never an error");
        }
        drop(stuck);
        while reader.0.lock().expect("no panic").iter().filter(|byte| **byte == b'\n').count() < MAX_QUEUED_LINES {
            std::thread::yield_now();
        }
        lines.write_all(b"last\n").expect("never an error");
        drop(written);
        let log = String::from_utf8(reader.0.lock().expect("no panic").clone()).expect("text");
        assert!(log.starts_with("line 0\nares: ") && log.ends_with("last\n"), "{}", &log[..200]);
    }
}
