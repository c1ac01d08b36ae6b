//! Relays a command's input and output to one client at a time. The agent in between may restart, so unacknowledged
//! output is buffered until the client reconnects.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use job_runtime::steps::RECONNECT_TIMEOUT;
use job_runtime::steps::task_log::{Recorder, TaskExit, TaskUsage};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use proto::v1::{Exit, FromStep, StepEnd, ToStep};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use super::termination::Termination;
use super::{socket, terminal};
use crate::clock::boot_ms;
use crate::ipc::activity::StreamActivity;
use crate::ipc::control_page::ControlPage;
use crate::shim::stdio::output::Log;

/// Limit of unacknowledged output, beyond which the command blocks.
const MAX_BUFFERED_OUTPUT_BYTES: usize = 1 << 20;
/// Output retained while a terminal has no client. Older output is dropped, so the command never blocks.
const MAX_DETACHED_OUTPUT_BYTES: usize = 256 << 10;
/// Bytes of input that the command has not read. Callers send less.
const MAX_BUFFERED_INPUT_BYTES: usize = 4 << 20;
const CHUNK_BYTES: usize = 32 << 10;
/// Bounds the reads from one source, so that it cannot starve the others.
const MAX_CONSECUTIVE_READS: usize = 16;
/// The memory overhead of one buffered chunk.
const CHUNK_OVERHEAD_BYTES: usize = 128;
const NOTICE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Polling interval for conditions that raise no event.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the end of a job waits until clients have received all output.
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for a client that a job depends on, and that has just disconnected. An outage that lasts longer ends
/// the lease, so if the attempt still runs by then, the client is dead.
pub fn outage_timeout(lease: &ControlPage) -> Duration {
    Duration::from_millis(lease.deadline().saturating_sub(boot_ms())) + RECONNECT_TIMEOUT
}

/// One of the command's output streams.
struct Source {
    from: OwnedFd,
    is_errors: bool,
    activity: StreamActivity,
}

impl Source {
    fn new(from: OwnedFd, is_errors: bool) -> Self {
        Self { from, is_errors, activity: StreamActivity::default() }
    }
}

struct Caller {
    link: OwnedFd,
    /// Whether the client's first message has arrived.
    is_known: bool,
    /// The last [`Session::taken`] sent to the client; `None` before the first response.
    acked_input: Option<u64>,
    /// The number of buffered chunks sent to this client.
    sent: usize,
    /// Whether the socket's send buffer is full.
    is_full: bool,
}

impl Caller {
    fn new(link: OwnedFd) -> Self {
        Self { link, is_known: false, acked_input: None, sent: 0, is_full: false }
    }
}

pub struct Session {
    /// The socket on which clients reconnect.
    listener: OwnedFd,
    /// The step's number; 0 = the terminal of the rank itself.
    step: u32,
    caller: Option<Caller>,
    disconnected_at: Option<Instant>,
    reconnect_timeout: Duration,
    /// Set for a durable step.
    lease: Option<ControlPage>,
    is_detached: bool,
    is_stop_requested: bool,
    sources: Vec<Source>,
    /// The command's stdin, also used to resize a terminal; `None` once closed.
    input: Option<OwnedFd>,
    is_terminal: bool,
    unwritten: BytesMut,
    input_ends: bool,
    /// Bytes of input that the command's pipe or terminal has taken.
    taken: u64,
    /// Unacknowledged output, followed eventually by the exit status.
    held: VecDeque<FromStep>,
    weight: usize,
    /// The sequence number of the last chunk.
    count: u64,
    /// Signals that the client requested, not yet delivered.
    signals: Vec<u32>,
    /// Set for a rank's own terminal.
    log: Option<Log>,
    /// Set for a task of srun.
    pub(super) recorder: Option<Recorder>,
    /// The command was signalled to stop before it ended.
    pub(super) was_stopped: bool,
    /// What a task of srun used, once it has ended.
    pub(super) usage: Option<TaskUsage>,
}

impl Session {
    pub fn from_terminal(listener: OwnedFd, step: u32, terminal: OwnedFd) -> io::Result<Self> {
        let sources = vec![Source::new(terminal.try_clone()?, false)];
        Ok(Self { is_terminal: true, ..Self::new(listener, step, sources, terminal) })
    }

    pub fn from_pipes(listener: OwnedFd, step: u32, [output, errors]: [OwnedFd; 2], input: OwnedFd) -> Self {
        let sources = vec![Source::new(output, false), Source::new(errors, true)];
        Self::new(listener, step, sources, input)
    }

    fn new(listener: OwnedFd, step: u32, sources: Vec<Source>, input: OwnedFd) -> Self {
        Self {
            listener,
            step,
            caller: None,
            disconnected_at: Some(Instant::now()),
            reconnect_timeout: RECONNECT_TIMEOUT,
            lease: None,
            is_detached: false,
            is_stop_requested: false,
            sources,
            input: Some(input),
            is_terminal: false,
            unwritten: BytesMut::new(),
            input_ends: false,
            taken: 0,
            held: VecDeque::new(),
            weight: 0,
            count: 0,
            signals: Vec::new(),
            log: None,
            recorder: None,
            was_stopped: false,
            usage: None,
        }
    }

    /// Attaches the client that requested the step.
    pub fn with(mut self, link: OwnedFd) -> Self {
        self.caller = Some(Caller { is_known: true, ..Caller::new(link) });
        self.disconnected_at = None;
        self
    }

    /// Waits for a disconnected caller as long as this lease would last.
    pub fn make_durable(&mut self, lease: ControlPage) {
        self.lease = Some(lease);
    }

    /// Waits up to `within` for I/O, and handles it. Returns whether one of `others` is ready.
    pub fn poll_once(&mut self, others: &[BorrowedFd<'_>], within: Duration) -> bool {
        let mut fds: Vec<PollFd<'_>> =
            others.iter().map(|other| PollFd::from_borrowed_fd(*other, PollFlags::IN)).collect();
        fds.push(PollFd::new(&self.listener, PollFlags::IN));
        if let Some(caller) = &self.caller {
            // A caller sends no input before its first answer, and a command may do nothing without input.
            let awaits_answer = caller.is_known && caller.acked_input.is_none();
            let more = if caller.is_full || awaits_answer { PollFlags::OUT } else { PollFlags::empty() };
            fds.push(PollFd::new(&caller.link, PollFlags::IN | more));
        }
        if self.has_room() {
            fds.extend(self.sources.iter().map(|source| PollFd::new(&source.from, PollFlags::IN)));
        }
        if let Some(input) = self.input.as_ref().filter(|_| !self.unwritten.is_empty()) {
            fds.push(PollFd::new(input, PollFlags::OUT));
        }
        let within = self.reconnect_time_left().map_or(within, |left| left.min(within));
        let wait = Timespec { tv_sec: within.as_secs() as i64, tv_nsec: within.subsec_nanos().into() };
        // An interrupted poll is only an early wake-up.
        let _ = poll(&mut fds, Some(&wait));
        let is_called = fds[..others.len()].iter().any(|other| !other.revents().is_empty());
        drop(fds);
        self.accept_callers();
        self.receive_messages();
        self.write();
        self.read();
        self.flush();
        is_called
    }

    fn reconnect_time_left(&self) -> Option<Duration> {
        let since = self.disconnected_at.filter(|_| !self.is_detached)?;
        self.reconnect_timeout.checked_sub(since.elapsed()).filter(|left| !left.is_zero())
    }

    /// Whether the client requested a stop, or failed to reconnect in time without having detached.
    pub fn is_abandoned(&self) -> bool {
        let is_gone = self.disconnected_at.is_some_and(|since| since.elapsed() >= self.reconnect_timeout);
        self.is_stop_requested || is_gone && !self.is_detached
    }

    /// Whether all output streams have reached end of file.
    pub fn is_drained(&self) -> bool {
        self.sources.is_empty()
    }

    /// Whether the client has acknowledged all output.
    pub fn is_acknowledged(&self) -> bool {
        self.held.is_empty()
    }

    /// Takes the signals that the client has requested since the last call.
    pub fn take_signals(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.signals)
    }

    fn has_room(&self) -> bool {
        self.weight < MAX_BUFFERED_OUTPUT_BYTES || self.is_terminal && self.caller.is_none()
    }

    /// Accepts connections. The newest client replaces the previous one.
    fn accept_callers(&mut self) {
        while let Some(link) = socket::accept_next(&self.listener) {
            if let Some(former) = self.caller.replace(Caller::new(link)) {
                let _ = socket::try_send(&former.link, &FromStep { taken_over: true, ..Default::default() });
            }
            self.disconnected_at = None;
            // A terminal that was once detached never again needs a client to stay alive.
            self.is_detached &= self.is_terminal;
        }
    }

    fn disconnect(&mut self) {
        self.caller = None;
        self.reconnect_timeout = self.lease.as_ref().map_or(RECONNECT_TIMEOUT, outage_timeout);
        self.disconnected_at.get_or_insert_with(Instant::now);
    }

    fn receive_messages(&mut self) {
        while let Some(caller) = &self.caller {
            match socket::try_receive(&caller.link) {
                Ok(Some(message)) => self.handle_message(message),
                Ok(None) => return,
                Err(_) => self.disconnect(),
            }
        }
    }

    fn handle_message(&mut self, message: ToStep) {
        let ToStep { call, input, input_ends, size, signal, seen, detaches, ends } = message;
        if let Some(call) = call {
            if let Some(caller) = &mut self.caller {
                caller.is_known = true;
            }
            // The client resends all unacknowledged input.
            self.unwritten.clear();
            self.input_ends = false;
            self.forget(call.seen);
        }
        self.forget(seen);
        self.unwritten.extend_from_slice(&input);
        self.input_ends |= input_ends;
        if let (Some(size), true, Some(terminal)) = (size, self.is_terminal, &self.input) {
            terminal::resize(terminal, size);
        }
        if signal > 0 {
            self.signals.push(signal);
        }
        self.is_detached |= detaches;
        self.is_stop_requested |= ends;
        if detaches || ends || self.unwritten.len() > MAX_BUFFERED_INPUT_BYTES {
            self.disconnect();
        }
    }

    fn write(&mut self) {
        while !self.unwritten.is_empty() {
            let Some(input) = &self.input else {
                // Stdin is closed. Acknowledge the input so that the client can discard it.
                self.taken += self.unwritten.len() as u64;
                self.unwritten.clear();
                return;
            };
            match rustix::io::write(input, &self.unwritten) {
                Ok(0) | Err(Errno::AGAIN) => return,
                Ok(length) => {
                    self.unwritten.advance(length);
                    self.taken += length as u64;
                }
                Err(Errno::INTR) => {}
                Err(_) => self.input = None,
            }
        }
        if self.input_ends && !self.is_terminal {
            self.input = None;
        }
    }

    fn read(&mut self) {
        let mut buffer = vec![0; CHUNK_BYTES];
        for at in (0..self.sources.len()).rev() {
            for _ in 0..MAX_CONSECUTIVE_READS {
                if !self.has_room() {
                    return;
                }
                match rustix::io::read(&self.sources[at].from, &mut buffer[..]) {
                    Ok(length) if length > 0 => {
                        self.sources[at].activity.note(&buffer[..length]);
                        self.take(&buffer[..length], self.sources[at].is_errors);
                    }
                    Err(Errno::AGAIN) => break,
                    Err(Errno::INTR) => {}
                    // End of file, which a terminal reports as an error.
                    Ok(_) | Err(_) => {
                        self.sources.remove(at);
                        break;
                    }
                }
            }
        }
    }

    fn take(&mut self, data: &[u8], is_errors: bool) {
        if let Some(log) = &mut self.log {
            log.take(data);
        }
        self.recorder.iter().for_each(|recorder| recorder.output(data));
        let data = Bytes::copy_from_slice(data);
        self.push(match is_errors {
            true => FromStep { errors: data, ..Default::default() },
            false => FromStep { output: data, ..Default::default() },
        });
    }

    fn push(&mut self, piece: FromStep) {
        self.count += 1;
        self.weight += weight(&piece);
        self.held.push_back(FromStep { number: self.count, ..piece });
        while self.is_terminal && self.caller.is_none() && self.weight > MAX_DETACHED_OUTPUT_BYTES {
            self.drop_oldest();
        }
    }

    /// Drops acknowledged output.
    fn forget(&mut self, seen: u64) {
        while self.held.front().is_some_and(|piece| piece.number <= seen) {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        if let Some(piece) = self.held.pop_front() {
            self.weight -= weight(&piece);
            if let Some(caller) = &mut self.caller {
                caller.sent = caller.sent.saturating_sub(1);
            }
        }
    }

    fn flush(&mut self) {
        if self.try_flush().is_err() {
            self.disconnect();
        }
    }

    /// Sends the input acknowledgement and pending output until the socket is full.
    fn try_flush(&mut self) -> io::Result<()> {
        let Some(caller) = self.caller.as_mut().filter(|caller| caller.is_known) else { return Ok(()) };
        caller.is_full = true;
        if caller.acked_input != Some(self.taken) {
            let (begins, step) = (caller.acked_input.is_none(), self.step);
            let news = FromStep { begins, step, taken: self.taken, ..Default::default() };
            if !socket::try_send(&caller.link, &news)? {
                return Ok(());
            }
            caller.acked_input = Some(self.taken);
        }
        while let Some(piece) = self.held.get(caller.sent) {
            if !socket::try_send(&caller.link, piece)? {
                return Ok(());
            }
            caller.sent += 1;
        }
        caller.is_full = false;
        Ok(())
    }

    /// Reads the rest of the output, which no process writes any more, and adds how the command ended.
    pub fn end(&mut self, end: StepEnd) {
        let mut before = None;
        // Also stop when output ceases: an unrelated process may hold the pipe open forever.
        while !self.is_drained() && !self.is_abandoned() && (before != Some(self.count) || !self.has_room()) {
            before = Some(self.count);
            self.poll_once(&[], POLL_INTERVAL);
        }
        if let Some(recorder) = self.recorder.take() {
            let Exit { code, signal } = end.exit.unwrap_or(Exit { code: 1, signal: 0 });
            recorder.output(end.failure.as_bytes());
            recorder.exit(TaskExit { code, signal, stopped: self.was_stopped }, self.usage);
        }
        self.push(FromStep { end: Some(end), ..Default::default() });
        self.flush();
    }

    /// Serves a rank's terminal until `ends` is closed. Stops the command if the session is abandoned.
    pub fn serve(mut self, ends: &OwnedFd, log: Log, grace: Duration, notices: &Receiver<String>) {
        self.log = Some(log);
        let (mut was_left, mut ending) = (false, None::<Termination>);
        while !self.poll_once(&[ends.as_fd()], ending.as_ref().map_or(NOTICE_POLL_INTERVAL, Termination::wait)) {
            for notice in notices.try_iter() {
                self.take(notice.as_bytes(), false);
            }
            if self.is_abandoned() && !was_left {
                was_left = true;
                self.take(b"\r\n[ares: the terminal of this job was closed, and the job ends with it]\r\n", false);
                ending =
                    self.leader().map(|leader| Termination::begin(leader, Signal::SIGTERM, grace, Default::default()));
            }
            if ending.as_mut().is_some_and(Termination::advance) {
                ending = None;
                if let Some(leader) = self.leader() {
                    let _ = killpg(leader, Signal::SIGKILL);
                }
            }
        }
        self.end(StepEnd::default());
        let began = Instant::now();
        while !self.is_acknowledged() && self.caller.is_some() && began.elapsed() < FLUSH_TIMEOUT {
            self.poll_once(&[], POLL_INTERVAL);
        }
        self.log.take().into_iter().for_each(Log::close);
    }

    fn leader(&self) -> Option<Pid> {
        self.input.as_ref().and_then(terminal::leader)
    }
}

fn weight(piece: &FromStep) -> usize {
    piece.output.len() + piece.errors.len() + CHUNK_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write, pipe};
    use std::path::Path;

    use proto::v1::StepCall;

    use super::*;

    const STEP: &str = "step-1";

    /// A new caller that has seen the pieces up to this one.
    fn call(session: &mut Session, dir: &Path, seen: u64) -> OwnedFd {
        let near = socket::connect_to(dir, STEP).unwrap();
        say(session, &near, ToStep { call: Some(StepCall { seen, ..Default::default() }), ..Default::default() });
        near
    }

    fn say(session: &mut Session, near: &OwnedFd, message: ToStep) {
        assert!(socket::try_send(near, &message).unwrap());
        session.poll_once(&[], POLL_INTERVAL);
    }

    fn heard(session: &mut Session, near: &OwnedFd) -> Vec<FromStep> {
        session.poll_once(&[], POLL_INTERVAL);
        std::iter::from_fn(|| socket::try_receive(near).unwrap_or(None)).collect()
    }

    fn texts(pieces: &[FromStep]) -> Vec<(u64, &[u8], &[u8])> {
        let has_output = |piece: &&FromStep| piece.number > 0;
        pieces.iter().filter(has_output).map(|piece| (piece.number, &piece.output[..], &piece.errors[..])).collect()
    }

    #[test]
    fn a_durable_step_waits_for_a_reconnect_until_the_lease_deadline() {
        let dir = tempfile::tempdir().unwrap();
        let (ours, _theirs) = terminal::open(None).unwrap();
        let mut session = Session::from_terminal(socket::open(dir.path(), STEP).unwrap(), 1, ours).unwrap();
        session.disconnect();
        assert!(session.reconnect_time_left().unwrap() <= RECONNECT_TIMEOUT);
        let page = dir.path().join("control");
        ControlPage::create(&page, boot_ms() + 900_000, true).unwrap();
        session.make_durable(ControlPage::open(&page).unwrap());
        session.disconnect();
        assert!(session.reconnect_time_left().unwrap() > Duration::from_secs(900));
    }

    #[test]
    fn the_first_client_gets_a_response_even_if_the_command_is_silent() {
        let dir = tempfile::tempdir().unwrap();
        let [(output, _output), (errors, _errors), (_input, input)] = [(); 3].map(|()| pipe().unwrap());
        let ends = [OwnedFd::from(output), errors.into()];
        for end in &ends {
            rustix::fs::fcntl_setfl(end, rustix::fs::OFlags::NONBLOCK).unwrap();
        }
        let listener = socket::open(dir.path(), STEP).unwrap();
        let near = socket::connect_to(dir.path(), STEP).unwrap();
        let far = socket::accept_next(&listener).unwrap();
        let mut session = Session::from_pipes(listener, 1, ends, input.into()).with(far);
        let began = Instant::now();
        session.poll_once(&[], RECONNECT_TIMEOUT);
        assert!(began.elapsed() < RECONNECT_TIMEOUT, "it waited for an event first");
        assert!(socket::try_receive::<FromStep>(&near).unwrap().is_some_and(|answer| answer.begins));
    }

    #[test]
    fn a_reconnecting_client_loses_no_output_and_duplicates_no_input() {
        let dir = tempfile::tempdir().unwrap();
        let (reader, mut output) = pipe().unwrap();
        let (errors, complain) = pipe().unwrap();
        let (mut input, writer) = pipe().unwrap();
        let ends = [OwnedFd::from(reader), errors.into()];
        let writer = OwnedFd::from(writer);
        for end in ends.iter().chain([&writer]) {
            rustix::fs::fcntl_setfl(end, rustix::fs::OFlags::NONBLOCK).unwrap();
        }
        let mut session = Session::from_pipes(socket::open(dir.path(), STEP).unwrap(), 1, ends, writer);
        let near = call(&mut session, dir.path(), 0);
        output.write_all(b"one").unwrap();
        let first = heard(&mut session, &near);
        assert!(first[0].begins && first[0].step == 1 && first[0].taken == 0, "{first:?}");
        assert_eq!(texts(&first), [(1, &b"one"[..], &b""[..])]);
        say(&mut session, &near, ToStep { input: b"abc".as_slice().into(), seen: 1, ..Default::default() });
        output.write_all(b"two").unwrap();
        assert_eq!(texts(&heard(&mut session, &near)).len(), 1);
        drop(near);
        drop(complain);

        let near = call(&mut session, dir.path(), 1);
        let again = heard(&mut session, &near);
        assert_eq!(
            (again[0].taken, texts(&again)),
            (3, vec![(2, &b"two"[..], &b""[..])]),
            "and input goes on behind c"
        );
        drop(output);
        session.end(StepEnd { failure: "x".into(), ..Default::default() });
        assert!(session.is_drained() && !session.is_acknowledged());
        let end = heard(&mut session, &near).pop().unwrap();
        assert_eq!((end.number, end.end.unwrap().failure.as_str()), (3, "x"));
        say(&mut session, &near, ToStep { seen: 3, input_ends: true, ..Default::default() });
        assert!(session.is_acknowledged());
        let mut text = String::new();
        input.read_to_string(&mut text).unwrap();
        assert_eq!(text, "abc");
        let other = call(&mut session, dir.path(), 3);
        assert!(heard(&mut session, &near).pop().unwrap().taken_over && !heard(&mut session, &other).is_empty());
        say(&mut session, &other, ToStep { ends: true, ..Default::default() });
        assert!(session.is_abandoned());
    }

    #[test]
    fn a_detached_terminal_keeps_running_and_buffers_its_latest_output() {
        let dir = tempfile::tempdir().unwrap();
        let (ours, theirs) = terminal::open(None).unwrap();
        let mut session = Session::from_terminal(socket::open(dir.path(), STEP).unwrap(), 1, ours).unwrap();
        let mut command = std::fs::File::from(theirs);
        for _ in 0..2 * MAX_DETACHED_OUTPUT_BYTES / 1_000 {
            command.write_all(&[b'x'; 1_000]).unwrap();
            session.poll_once(&[], POLL_INTERVAL);
        }
        command.write_all(b"last").unwrap();
        let near = call(&mut session, dir.path(), 0);
        let mut pieces = heard(&mut session, &near);
        while !pieces.last().unwrap().output.ends_with(b"last") {
            pieces.extend(heard(&mut session, &near));
        }
        let bytes: usize = pieces.iter().map(|piece| piece.output.len()).sum();
        assert!((MAX_DETACHED_OUTPUT_BYTES / 2..=MAX_DETACHED_OUTPUT_BYTES).contains(&bytes), "{bytes}");
        assert!(!session.is_abandoned());
    }
}
