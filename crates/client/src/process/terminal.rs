//! The local end of a remote command: the user's terminal in raw mode, or redirected streams.

use std::collections::HashMap;
use std::future::pending;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::sync::{Mutex, MutexGuard, Once, PoisonError};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal as Number, raise};
use proto::v1::TerminalSize;
use rustix::process::getpgrp;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetpgrp, tcgetwinsize, tcsetattr};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use super::signals::Signals;
use crate::exit::{Failure, HUNG_UP, INTERRUPTED, TERMINATED};
use crate::user_text::stdin::Peek;

/// Ctrl-], which detaches when repeated quickly.
const ESCAPE: u8 = 0x1d;
const ESCAPE_COUNT: usize = 3;
const ESCAPE_TIMEOUT: Duration = Duration::from_secs(1);
/// For terminals that report no size.
const DEFAULT_SIZE: TerminalSize = TerminalSize { rows: 24, columns: 80 };

/// The terminal's settings as they were before a command got it.
static SAVED_SETTINGS: Mutex<Option<Termios>> = Mutex::new(None);

fn before() -> MutexGuard<'static, Option<Termios>> {
    SAVED_SETTINGS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A shell stops commands in the background that use its terminal.
pub fn is_in_front() -> bool {
    !tcgetpgrp(io::stdin()).is_ok_and(|group| group != getpgrp())
}

pub fn size() -> TerminalSize {
    let known = tcgetwinsize(io::stdin()).ok().filter(|size| size.ws_row > 0 && size.ws_col > 0);
    known.map_or(DEFAULT_SIZE, |size| TerminalSize { rows: size.ws_row.into(), columns: size.ws_col.into() })
}

/// Refuses a command for a terminal where there is none.
pub fn demand() -> Result<(), Failure> {
    if io::stdin().is_terminal() {
        return Ok(());
    }
    Err(Failure::usage("a terminal is required, but standard input is a file or a pipe")
        .advise("omit --pty to forward piped input to the command"))
}

/// Adds the terminal's kind, which programs need to draw on it.
pub fn describe(env: &mut HashMap<String, String>) {
    if let Ok(kind) = std::env::var("TERM") {
        env.entry("TERM".to_owned()).or_insert(kind);
    }
}

/// From now on each key goes to the command as it is typed. Only SIGKILL ends this process without [`give_back`].
pub fn take() -> io::Result<()> {
    static AT_EXIT: Once = Once::new();
    extern "C" fn at_exit() {
        give_back();
    }
    AT_EXIT.call_once(|| {
        // SAFETY: the function needs nothing that is gone by then.
        unsafe { nix::libc::atexit(at_exit) };
    });
    let now = tcgetattr(io::stdin())?;
    let mut raw = now.clone();
    raw.make_raw();
    before().get_or_insert(now);
    Ok(tcsetattr(io::stdin(), OptionalActions::Now, &raw)?)
}

/// Restores the terminal's settings.
pub fn give_back() {
    if let Some(before) = before().take().filter(|_| is_in_front()) {
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &before);
    }
}

/// What happens at this end.
pub enum Event {
    /// Typed or piped; empty at the end.
    Input(Vec<u8>),
    Resized,
    /// A signal to forward.
    Signal(Number),
    /// This process is to end with this code, and the command with it.
    Ends(u8),
    /// Exit with this code and leave the command running.
    Leaves(u8),
    /// This process is to stop until its shell continues it.
    Pauses,
}

/// Signals that are of use while the command runs.
struct ConsoleSignals {
    quit: Signal,
    resized: Signal,
    paused: Signal,
}

pub struct Console {
    /// The command has this terminal; else it has pipes.
    pub is_terminal: bool,
    /// Whether the remote command keeps running when this process is terminated.
    outlives: bool,
    /// SIGTERM is for the command, whose last output and exit code this process waits for.
    pub stands_in: bool,
    /// Several commands run at once. They get no input and no job control, and their lines are labelled.
    pub is_shared: bool,
    /// `None` = the caller listens to them itself.
    signals: Option<Signals>,
    was_interrupted: bool,
    noticed: Option<ConsoleSignals>,
    has_read: bool,
    input: Option<mpsc::Receiver<Vec<u8>>>,
    escapes: Vec<Instant>,
}

impl Console {
    pub fn new(is_terminal: bool, signals: Option<Signals>) -> Self {
        Self {
            is_terminal,
            outlives: false,
            stands_in: false,
            is_shared: false,
            signals,
            was_interrupted: false,
            noticed: None,
            has_read: false,
            input: None,
            escapes: Vec::new(),
        }
    }

    /// For attaching to a command that this process did not start.
    pub fn visiting(signals: Signals) -> Self {
        let mut console = Self::new(true, Some(signals));
        console.outlives = true;
        console
    }

    /// The command runs, and gets what is typed or piped from now on.
    pub fn begin(&mut self) -> io::Result<()> {
        if self.is_shared {
            // A closed channel reads as the end of the input.
            self.input = Some(mpsc::channel(1).1);
            return Ok(());
        }
        if self.noticed.is_none() {
            self.noticed = Some(ConsoleSignals {
                quit: signal(SignalKind::quit())?,
                resized: signal(SignalKind::window_change())?,
                paused: signal(SignalKind::from_raw(Number::SIGTSTP as i32))?,
            });
        }
        if self.is_terminal {
            take()?;
        }
        if !self.has_read {
            self.has_read = true;
            self.input = Some(input()?);
        }
        Ok(())
    }

    /// Waits for the next event. Input is left unread unless `takes_input`.
    pub async fn next(&mut self, takes_input: bool) -> Event {
        tokio::select! {
            piece = received(self.input.as_mut()), if takes_input => self.given(piece),
            code = ended(self.signals.as_mut()) => match code {
                // The first Ctrl-C is for the command.
                INTERRUPTED if !self.is_terminal && !self.was_interrupted => {
                    self.was_interrupted = true;
                    Event::Signal(Number::SIGINT)
                }
                TERMINATED if self.stands_in => Event::Signal(Number::SIGTERM),
                code => self.ends(code),
            },
            event = noticed(self.noticed.as_mut()) => event,
        }
    }

    fn ends(&self, code: u8) -> Event {
        if self.outlives { Event::Leaves(code) } else { Event::Ends(code) }
    }

    fn given(&mut self, piece: Vec<u8>) -> Event {
        if piece.is_empty() {
            self.input = None;
        }
        match self.is_terminal {
            // It was closed.
            true if piece.is_empty() => self.ends(HUNG_UP),
            true if is_escape(&mut self.escapes, &piece, Instant::now()) => Event::Leaves(0),
            _ => Event::Input(piece),
        }
    }

    /// Stops this process, as Ctrl-Z does, until its shell continues it.
    pub fn pause(&self) {
        give_back();
        let _ = raise(Number::SIGSTOP);
    }

    /// Tells the user something while the command may have the terminal.
    pub fn notify(&self, text: &str) {
        if before().is_some() {
            crate::output::message_in_raw_mode(text);
        } else {
            eprintln!("{text}");
        }
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        give_back();
    }
}

/// Reads in a thread of its own, which waits for the user.
fn input() -> io::Result<mpsc::Receiver<Vec<u8>>> {
    let (give, pieces) = mpsc::channel(1);
    let stdin = io::stdin();
    if !stdin.is_terminal() || is_in_front() {
        let from = Peek::new(stdin.as_fd().try_clone_to_owned()?);
        std::thread::spawn(move || {
            loop {
                let piece = from.peek().unwrap_or_default();
                from.take(piece.len());
                let is_last = piece.is_empty();
                if give.blocking_send(piece).is_err() || is_last {
                    return;
                }
            }
        });
    }
    Ok(pieces)
}

async fn received(input: Option<&mut mpsc::Receiver<Vec<u8>>>) -> Vec<u8> {
    match input {
        Some(input) => input.recv().await.unwrap_or_default(),
        None => pending().await,
    }
}

async fn ended(signals: Option<&mut Signals>) -> u8 {
    match signals {
        Some(signals) => signals.next().await,
        None => pending().await,
    }
}

async fn noticed(noticed: Option<&mut ConsoleSignals>) -> Event {
    let Some(ConsoleSignals { quit, resized, paused }) = noticed else { return pending().await };
    tokio::select! {
        _ = quit.recv() => Event::Signal(Number::SIGQUIT),
        _ = resized.recv() => Event::Resized,
        _ = paused.recv() => Event::Pauses,
    }
}

/// Whether the escape is complete. `escapes`: when its last keys were typed.
fn is_escape(escapes: &mut Vec<Instant>, typed: &[u8], now: Instant) -> bool {
    typed.iter().any(|key| {
        match *key {
            ESCAPE => escapes.push(now),
            _ => escapes.clear(),
        }
        let first = escapes.len().checked_sub(ESCAPE_COUNT).map(|at| escapes[at]);
        first.is_some_and(|first| now.duration_since(first) <= ESCAPE_TIMEOUT)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_escape_key_must_be_pressed_three_times_in_quick_succession() {
        let (mut escapes, begin) = (Vec::new(), Instant::now());
        let mut typed = |ms: u64, keys: &[u8]| is_escape(&mut escapes, keys, begin + Duration::from_millis(ms));
        assert!(!typed(0, b"\x1d\x1d"));
        assert!(!typed(10, b"a\x1d"));
        assert!(!typed(20, b"\x1d"));
        assert!(!typed(1_200, b"\x1d"), "too late");
        assert!(typed(1_300, b"\x1d\x1d"));
    }
}
