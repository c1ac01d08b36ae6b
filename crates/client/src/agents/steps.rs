//! A session with a step, or with a job's own command on a terminal: prints its output and forwards local input. A
//! broken connection resumes where it stopped.

use std::io::{self, Write};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};
use job_runtime::line_buffer::complete_lines;
use job_runtime::own_binary;
use job_runtime::steps::{DURABLE_ID, LINE_BUFFERED, RECONNECT_TIMEOUT, STANDS_IN};
use nix::sys::signal::Signal;
use proto::Client;
use proto::v1::agent_steps_client::AgentStepsClient;
use proto::v1::permit_steps_request::Purpose;
use proto::v1::step_call::What;
use proto::v1::{self, FromStep, StepCall, StepEnd, ToStep};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};
use vocabulary::pending::PULLING;

use super::log_stream::copy;
use super::logs::each_attempt;
use super::printer::Lines;
use super::source::{OutputSelector, Source, agent_timeout, check_rank, in_time, is_refusal, source};
use crate::connect::calls::{STATUS_TIMEOUT, known};
use crate::connect::follow::{Follower, adopted_job};
use crate::exit::{CONFLICT, FAILURE, Failure, INTERRUPTED, Outcome, UNAVAILABLE};
use crate::messages::attempts::ended_within;
use crate::output;
use crate::process::terminal::{self, Console, Event};
use crate::user_text::stdin::MAX_CHUNK_BYTES;

/// Reading pauses at this many bytes of unconsumed input, which is half of what a node accepts.
const WINDOW: usize = 2 << 20;
/// The same until the command has consumed as much: the input may be meant for other programs.
const FIRST_WINDOW: usize = 256 << 10;
/// Capacity of the outgoing message queue.
const MAX_QUEUED_MESSAGES: usize = 4;
/// Reconnect delays, and the delay before checking that the attempt is still alive.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);
const LIVENESS_CHECK_DELAY: Duration = Duration::from_secs(1);
/// How long to wait for the final message to be delivered.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// `ares exec` beside this rank of a job; the command's own words follow behind `--`.
pub fn exec_command(job_id: u64, rank: u32) -> Command {
    let mut command = own_binary::command();
    command.args(["exec", &job_id.to_string(), "--rank", &rank.to_string()]);
    command
}

/// How a session ended.
pub enum SessionEnd {
    /// The command exited. Empty for the job's own command, whose status is in the job.
    Ended(StepEnd),
    /// The user detached, and the command keeps running. Step 0 is the job's own command.
    Left { step: u32, code: u8 },
    /// Another client has attached.
    Replaced,
    /// This process is to end with this code, and the command ends, too.
    Stopped(u8),
    /// The command's exit status was never received.
    Gone { has_begun: bool, why: String },
}

impl SessionEnd {
    /// The client's outcome for a step that it ran or attached to on this rank.
    pub fn outcome(self, job_id: u64, rank: u32) -> Outcome {
        let code = match self {
            SessionEnd::Ended(StepEnd { exit: Some(exit), .. }) => code_of(exit),
            SessionEnd::Ended(end) => return Err(Failure::new(FAILURE, end.failure)),
            SessionEnd::Left { step, code } => {
                let step = if step == 0 { String::new() } else { format!(" --step {step}") };
                let rank = if rank == 0 { String::new() } else { format!(" --rank {rank}") };
                eprintln!("It is still running. Reattach with ares attach {job_id}{step}{rank}.");
                code
            }
            SessionEnd::Replaced => {
                return Err(Failure::new(CONFLICT, "another ares attach has taken over this terminal"));
            }
            SessionEnd::Stopped(code) => code,
            SessionEnd::Gone { why, .. } => return Err(Failure::new(FAILURE, why)),
        };
        Ok(ExitCode::from(code))
    }
}

fn code_of(exit: v1::Exit) -> u8 {
    match exit.signal {
        0 => (exit.code & 0xff) as u8,
        signal => 128u8.saturating_add(u8::try_from(signal).unwrap_or(u8::MAX)),
    }
}

/// The client's outcome for a step. Reports if the step was killed because its attempt ended.
pub async fn conclude(follower: &Follower, over: SessionEnd, (job_id, token): (u64, u64), rank: u32) -> Outcome {
    /// The codes after SIGHUP, SIGKILL and SIGTERM, one of which ends a step with its job.
    const ENDED: [u8; 3] = [129, 137, 143];
    match &over {
        SessionEnd::Ended(StepEnd { exit: Some(exit), .. }) if ENDED.contains(&code_of(*exit)) => {
            end_of_attempt(follower, job_id, token).await.iter().for_each(|message| eprintln!("{message}"));
        }
        SessionEnd::Gone { .. } => {
            if let Some(message) = end_of_attempt(follower, job_id, token).await {
                return Err(Failure::new(FAILURE, message));
            }
        }
        _ => {}
    }
    over.outcome(job_id, rank)
}

/// Why a step was ended with its attempt, which the cluster learns a moment later. `None` if that goes on.
async fn end_of_attempt(follower: &Follower, job_id: u64, token: u64) -> Option<String> {
    let began = Instant::now();
    loop {
        let job = tokio::time::timeout(STATUS_TIMEOUT, current(follower, job_id)).await.ok()?.ok()?;
        if job.token != token || began.elapsed() >= LIVENESS_CHECK_DELAY {
            return ended_within(&job, token);
        }
        tokio::time::sleep(INITIAL_RETRY_DELAY).await;
    }
}

/// The job as it is now.
pub async fn current(follower: &Follower, job_id: u64) -> Result<v1::Job, Failure> {
    let look = async |client: Client| adopted_job(&client, job_id).await;
    follower.call(job_id, look).await.map_err(|error| known(error, job_id))
}

/// Where this process of a job runs.
pub async fn running(follower: &Follower, job_id: u64, rank: u32) -> Result<Source, Failure> {
    let job = current(follower, job_id).await?;
    check_rank(&job, rank)?;
    if let Some(v1::Lent { cluster, .. }) = &job.lent {
        let what = format!("job {job_id} is lent to {cluster}, and commands cannot be run in it from this cluster");
        return Err(Failure::new(CONFLICT, what).advise(format!("follow its output with ares logs -f {job_id}")));
    }
    let has_begun = job.token != 0 && job.reason_code != PULLING;
    let found =
        if has_begun { source(follower, &job, OutputSelector { rank, ..Default::default() }).await? } else { None };
    found.ok_or_else(|| {
        let (what, advice) = match job.result.is_some() {
            true => ("has ended", format!("read its output with ares logs {job_id}")),
            false => ("is not running yet", format!("see ares why {job_id} for its expected start")),
        };
        Failure::new(CONFLICT, format!("job {job_id} {what}")).advise(advice)
    })
}

/// Gives each attempt of the job this terminal, until the job has ended, or the user has left it.
pub async fn on_terminal(
    follower: &Follower,
    job_id: u64,
    which: OutputSelector,
    console: &mut Console,
) -> Result<Option<SessionEnd>, Failure> {
    let mut left = None;
    each_attempt(follower, job_id, None, which, async |job: &v1::Job, source: Source| {
        match run_session(follower, source.clone(), which.rank, What::Step(0), console).await? {
            SessionEnd::Ended(_) => {}
            // It ended before the call.
            SessionEnd::Gone { has_begun: false, .. } => {
                copy(follower, job_id, source, which, job.result.is_some()).await?;
            }
            SessionEnd::Gone { why, .. } => {
                eprintln!("The output may be incomplete: {why}. Read all of it with ares logs {job_id}.")
            }
            over => {
                left = Some(over);
                return Ok(false);
            }
        }
        Ok(true)
    })
    .await?;
    Ok(left)
}

/// Runs until the command exits or the session ends, then restores the terminal.
pub async fn run_session(
    follower: &Follower,
    source: Source,
    rank: u32,
    mut what: What,
    console: &mut Console,
) -> Result<SessionEnd, Failure> {
    let mut is_durable = false;
    if let What::Start(start) = &mut what
        && (console.stands_in || std::env::var_os("ARES_LEASE").is_some())
    {
        start.env.insert(DURABLE_ID.to_owned(), uuid::Uuid::now_v7().to_string());
        is_durable = true;
    }
    let mut talk = StepSession {
        is_durable,
        is_terminating: false,
        unknown_since: None,
        follower,
        permit: source.permit.clone().filter(v1::Permit::opens_steps),
        source,
        rank,
        what,
        has_begun: false,
        is_open: false,
        had: 0,
        printed: 0,
        acknowledged: 0,
        end: None,
        printer: Printer::start(console.is_shared.then_some(rank)),
        input: Input::default(),
        is_resized: false,
        signals: Vec::new(),
    };
    let over = talk.go_on(console).await;
    talk.printer.finish().await;
    terminal::give_back();
    over
}

/// `None` in an open cluster.
pub async fn permit(follower: &Follower, job_id: u64) -> Result<Option<v1::Permit>, Failure> {
    permit_for(follower, job_id, Purpose::Run).await
}

/// Like [`permit`], for a purpose that may need fewer rights.
pub(super) async fn permit_for(
    follower: &Follower,
    job_id: u64,
    purpose: Purpose,
) -> Result<Option<v1::Permit>, Failure> {
    if !follower.client.is_encrypted() {
        return Ok(None);
    }
    let ask =
        async |client: Client| client.permit_steps(v1::PermitStepsRequest { job_id, purpose: purpose.into() }).await;
    Ok(follower.call(job_id, ask).await.map_err(|error| known(error, job_id))?.permit)
}

struct StepSession<'a> {
    follower: &'a Follower,
    source: Source,
    rank: u32,
    what: What,
    permit: Option<v1::Permit>,
    /// A job depends on the step, so outages are waited out: see [`DURABLE_ID`].
    is_durable: bool,
    /// SIGTERM was sent. It is repeated after a reconnect, since a step acts only on the first.
    is_terminating: bool,
    /// Since when the agent has responded that it does not run the attempt.
    unknown_since: Option<Instant>,
    has_begun: bool,
    /// The command has answered the present call.
    is_open: bool,
    /// Sequence numbers of the newest output received, printed and acknowledged.
    had: u64,
    printed: u64,
    acknowledged: u64,
    end: Option<StepEnd>,
    printer: Printer,
    input: Input,
    is_resized: bool,
    signals: Vec<Signal>,
}

type StepStream = (mpsc::Sender<ToStep>, Streaming<FromStep>);

impl StepSession<'_> {
    async fn go_on(&mut self, console: &mut Console) -> Result<SessionEnd, Failure> {
        let mut heard_at = Instant::now();
        let mut has_new_permit = false;
        // Signals for a running durable step wait for the next connection.
        let mut deferred = None;
        loop {
            if self.permit.is_none() && !has_new_permit {
                match until_stopped(console, &mut deferred, permit(self.follower, self.source.job_id)).await {
                    Ok(permit) => self.permit = permit?,
                    Err(code) => return Ok(SessionEnd::Stopped(code)),
                }
                has_new_permit = true;
            }
            let failed = match until_stopped(console, &mut deferred, self.call()).await {
                Err(code) => return Ok(SessionEnd::Stopped(code)),
                Ok(Err(status)) => status,
                Ok(Ok(line)) => {
                    self.signals.extend(deferred.take().into_iter().flatten());
                    let listened = self.listen(console, line).await;
                    deferred = self.defers_signals().then(Vec::new);
                    heard_at = Instant::now();
                    has_new_permit = false;
                    match listened {
                        Ok(Some(over)) => return Ok(over),
                        Ok(None) => {
                            console.pause();
                            heard_at = Instant::now();
                            continue;
                        }
                        // A second call would start a second step.
                        Err(status) if matches!(self.what, What::Start(_)) && !self.is_durable => {
                            return match status.code() {
                                Code::NotFound => {
                                    Ok(SessionEnd::Gone { has_begun: false, why: status.message().into() })
                                }
                                _ => Err(self.refused(&status)),
                            };
                        }
                        Err(status) => status,
                    }
                }
            };
            if is_refusal(&failed) && !has_new_permit {
                // The permit has expired.
                self.permit = None;
                continue;
            }
            if let Some(over) = self.judge(&failed, heard_at.elapsed()).await? {
                return Ok(over);
            }
            // The permit may expire during a long outage.
            has_new_permit = false;
            let pause = (heard_at.elapsed() / 10).clamp(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
            if let Err(code) = until_stopped(console, &mut deferred, tokio::time::sleep(pause)).await {
                return Ok(SessionEnd::Stopped(code));
            }
        }
    }

    fn defers_signals(&self) -> bool {
        self.is_durable && self.has_begun
    }

    async fn call(&self) -> Result<StepStream, Status> {
        let client = &self.follower.client;
        let transport = client
            .transport_to_agent(&self.source.address)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let call = StepCall {
            token: self.source.token,
            rank: self.rank,
            permit: self.permit.clone(),
            what: Some(self.what.clone()),
            seen: self.printed,
            ..Default::default()
        };
        let (to, words) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let _ = to.try_send(ToStep { call: Some(call), ..Default::default() });
        let mut agent = AgentStepsClient::new(transport);
        Ok((to, in_time(client, agent.talk(ReceiverStream::new(words))).await?.into_inner()))
    }

    /// Handles a failed call; `None` means retry. `silent` is the time since the last success.
    async fn judge(&mut self, failed: &Status, silent: Duration) -> Result<Option<SessionEnd>, Failure> {
        let has_begun = self.has_begun;
        let gone = |why: &str| Ok(Some(SessionEnd::Gone { has_begun, why: why.to_owned() }));
        let timeout = match &self.what {
            _ if has_begun => RECONNECT_TIMEOUT,
            // It runs soon, or its attempt ends.
            What::Step(0) => Duration::MAX,
            _ => agent_timeout(&self.follower.client),
        };
        // An agent may not know yet of an attempt that begins.
        let is_unknown = failed.code() == Code::NotFound;
        if is_unknown && (has_begun || matches!(self.what, What::Step(1..))) {
            return gone(failed.message());
        }
        let is_passing = is_unknown || is_cut(failed);
        self.unknown_since = is_unknown.then(|| self.unknown_since.unwrap_or_else(Instant::now));
        let has_timed_out = match self.unknown_since {
            _ if !self.is_durable => silent >= timeout,
            Some(since) => since.elapsed() >= timeout,
            None => silent >= timeout.max(self.follower.outage_timeout()),
        };
        if !is_passing || has_timed_out {
            return Err(self.refused(failed));
        }
        if !is_unknown && silent < LIVENESS_CHECK_DELAY {
            return Ok(None);
        }
        // The attempt may be over, and an agent that was started anew may listen at another address.
        let looked = tokio::time::timeout(LIVENESS_CHECK_DELAY, current(self.follower, self.source.job_id)).await;
        let Ok(Ok(job)) = looked else { return Ok(None) };
        if job.token != self.source.token {
            return gone("the job's attempt has ended");
        }
        let which = OutputSelector { rank: self.rank, ..Default::default() };
        if let Ok(Some(now)) = source(self.follower, &job, which).await {
            self.source = now;
        }
        Ok(None)
    }

    fn refused(&self, status: &Status) -> Failure {
        let node = &self.source.node;
        if is_cut(status) {
            return Failure::new(UNAVAILABLE, format!("node {node}: {}", status.message()))
                .advise(format!("check the node with ares nodes {node}"));
        }
        proto::Error::from(proto::Failure::from(status.clone())).into()
    }

    /// Runs until the session ends or disconnects. `None`: suspend this process, then reconnect.
    async fn listen(
        &mut self,
        console: &mut Console,
        (to, mut from): StepStream,
    ) -> Result<Option<SessionEnd>, Status> {
        let cut = || Status::unavailable("the connection was lost");
        self.is_open = false;
        self.input.send_again();
        if self.is_terminating && !self.signals.contains(&Signal::SIGTERM) {
            self.signals.push(Signal::SIGTERM);
        }
        loop {
            if self.printed == self.had
                && let Some(end) = self.end.take()
            {
                part((to, from), ToStep { seen: self.printed, ..Default::default() }).await;
                return Ok(Some(SessionEnd::Ended(end)));
            }
            let has_message = self.has_message();
            let takes_input = self.is_open && self.input.has_room();
            let last = tokio::select! {
                heard = from.message(), if self.end.is_none() => {
                    let heard = heard?.ok_or_else(cut)?;
                    if heard.taken_over {
                        // An agent that was frozen may still deliver this client's earlier calls.
                        let reconnects = self.is_durable && !console.is_terminal;
                        return if reconnects { Err(cut()) } else { Ok(Some(SessionEnd::Replaced)) };
                    }
                    self.hear(heard, console)?;
                    None
                }
                room = to.reserve(), if has_message => {
                    room.map_err(|_| cut())?.send(self.next_message());
                    None
                }
                printed = self.printer.printed.recv() => match printed {
                    Some(Ok(number)) => {
                        self.printed = number;
                        None
                    }
                    unread => ends(unread.and_then(Result::err).map_or(0, |error| output::write_error_code(&error))),
                },
                event = console.next(takes_input) => self.pass_on(event, console),
            };
            if let Some((last, over)) = last {
                part((to, from), last).await;
                return Ok(over);
            }
        }
    }

    fn hear(&mut self, heard: FromStep, console: &mut Console) -> io::Result<()> {
        if heard.begins {
            self.what = What::Step(heard.step);
            (self.has_begun, self.is_open, self.is_resized) = (true, true, console.is_terminal);
            console.begin()?;
        }
        if heard.waits {
            console.notify("Waiting for GPUs that other commands in the job are using.");
        }
        self.input.forget(heard.taken);
        // A reconnect may repeat chunks.
        if heard.number > self.had {
            self.had = heard.number;
            self.end.clone_from(&heard.end);
            self.printer.print(heard);
        }
        Ok(())
    }

    fn has_message(&self) -> bool {
        let has_news = self.is_resized || !self.signals.is_empty() || self.acknowledged < self.printed;
        self.is_open && (has_news || self.input.is_due())
    }

    fn next_message(&mut self) -> ToStep {
        let (input, input_ends) = self.input.next();
        let size = std::mem::take(&mut self.is_resized).then(terminal::size);
        let signal = if self.signals.is_empty() { 0 } else { linux_number(self.signals.remove(0)) };
        self.is_terminating |= signal == linux_number(Signal::SIGTERM);
        self.acknowledged = self.printed;
        ToStep { input: input.into(), input_ends, size, signal, seen: self.printed, ..Default::default() }
    }

    /// If the event ends the session, returns the final message and the outcome.
    fn pass_on(&mut self, event: Event, console: &Console) -> Option<(ToStep, Option<SessionEnd>)> {
        let leaves = ToStep { detaches: true, ..Default::default() };
        match event {
            Event::Input(piece) => self.input.add(piece),
            Event::Resized => self.is_resized = console.is_terminal,
            // The command does not run yet.
            Event::Signal(_) if !self.is_open && !self.defers_signals() => return ends(INTERRUPTED),
            Event::Signal(signal) => self.signals.push(signal),
            Event::Ends(code) => return ends(code),
            Event::Leaves(code) => {
                let step = if let What::Step(step) = self.what { step } else { 0 };
                return Some((leaves, Some(SessionEnd::Left { step, code })));
            }
            Event::Pauses if !self.is_open => console.pause(),
            Event::Pauses if console.is_terminal => return Some((leaves, None)),
            Event::Pauses => {
                // No shell is there to stop it at SIGTSTP.
                self.signals.push(Signal::SIGCONT);
                return Some((ToStep { signal: linux_number(Signal::SIGSTOP), ..leaves }, None));
            }
        }
        None
    }
}

/// Whether the agent was not reached, or could not answer yet.
pub(super) fn is_cut(status: &Status) -> bool {
    let codes = [Code::Unavailable, Code::Unknown, Code::Internal, Code::Cancelled, Code::DeadlineExceeded];
    codes.contains(&status.code())
}

/// Ends the remote command together with this process.
fn ends(code: u8) -> Option<(ToStep, Option<SessionEnd>)> {
    Some((ToStep { ends: true, ..Default::default() }, Some(SessionEnd::Stopped(code))))
}

/// Awaits a response, or returns an exit code if this process is stopped first. Signals meant for the command also stop
/// it, unless `deferred` collects them.
async fn until_stopped<T>(
    console: &mut Console,
    deferred: &mut Option<Vec<Signal>>,
    answer: impl Future<Output = T>,
) -> Result<T, u8> {
    tokio::pin!(answer);
    loop {
        tokio::select! {
            answer = &mut answer => return Ok(answer),
            event = console.next(false) => match event {
                Event::Ends(code) | Event::Leaves(code) => return Err(code),
                Event::Signal(signal) => deferred.as_mut().ok_or(INTERRUPTED)?.push(signal),
                Event::Pauses => console.pause(),
                Event::Input(_) | Event::Resized => {}
            },
        }
    }
}

/// Sends the final message and waits for its delivery.
async fn part((to, mut from): StepStream, last: ToStep) {
    let heard = async {
        let _ = to.send(last).await;
        while let Ok(Some(_)) = from.message().await {}
    };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, heard).await;
}

/// Input that the command has not consumed yet.
#[derive(Default)]
struct Input {
    unsent: BytesMut,
    /// How much of it the present call has sent.
    sent: usize,
    taken: u64,
    has_ended: bool,
    end_is_sent: bool,
}

impl Input {
    /// An empty piece is the end.
    fn add(&mut self, piece: Vec<u8>) {
        self.has_ended |= piece.is_empty();
        self.unsent.extend_from_slice(&piece);
    }

    fn send_again(&mut self) {
        (self.sent, self.end_is_sent) = (0, false);
    }

    /// Drops acknowledged input. `taken` is the total that the command has consumed.
    fn forget(&mut self, taken: u64) {
        let more = usize::try_from(taken.saturating_sub(self.taken)).unwrap_or(usize::MAX).min(self.unsent.len());
        self.unsent.advance(more);
        self.sent = self.sent.saturating_sub(more);
        self.taken = self.taken.max(taken);
    }

    fn has_room(&self) -> bool {
        self.unsent.len() < if self.taken < FIRST_WINDOW as u64 { FIRST_WINDOW } else { WINDOW }
    }

    fn is_due(&self) -> bool {
        self.sent < self.unsent.len() || self.has_ended && !self.end_is_sent
    }

    /// The next piece, and whether none comes after it.
    fn next(&mut self) -> (Vec<u8>, bool) {
        let until = self.unsent.len().min(self.sent + MAX_CHUNK_BYTES);
        let piece = self.unsent[self.sent..until].to_vec();
        self.sent = until;
        self.end_is_sent = self.has_ended && until == self.unsent.len();
        (piece, self.end_is_sent)
    }
}

/// Prints in a thread of its own: a pager that waits for its user must not cut the call.
struct Printer {
    pieces: std::sync::mpsc::Sender<FromStep>,
    /// Sequence numbers of printed chunks. Printing stops after an error.
    printed: mpsc::UnboundedReceiver<io::Result<u64>>,
}

impl Printer {
    /// With a rank, prints whole lines that are prefixed with it.
    fn start(rank: Option<u32>) -> Self {
        let (pieces, waiting) = std::sync::mpsc::channel::<FromStep>();
        let (tell, printed) = mpsc::unbounded_channel();
        std::thread::spawn(move || {
            let mut labelled = rank.map(|rank| [(); 2].map(|()| Lines::new(&rank.to_string(), false)));
            let is_buffered = std::env::var_os(STANDS_IN).is_some_and(|mode| mode == LINE_BUFFERED);
            let mut buffers = is_buffered.then(|| [Vec::new(), Vec::new()]);
            for mut piece in waiting {
                for (buffer, bytes) in buffers.iter_mut().flatten().zip([&mut piece.output, &mut piece.errors]) {
                    *bytes = complete_lines(buffer, bytes, piece.end.is_some()).into();
                }
                for (lines, bytes) in labelled.iter_mut().flatten().zip([&mut piece.output, &mut piece.errors]) {
                    let mut text = lines.add(bytes);
                    if piece.end.is_some() {
                        text.extend(lines.rest());
                    }
                    *bytes = text.into();
                }
                let _ = io::stderr().write_all(&piece.errors);
                let written = output::while_read(&piece.output).map(|()| piece.number);
                let is_over = written.is_err();
                if tell.send(written).is_err() || is_over {
                    return;
                }
            }
        });
        Self { pieces, printed }
    }

    fn print(&self, piece: FromStep) {
        let _ = self.pieces.send(piece);
    }

    /// Prints the unfinished last lines, also if the session ended without the command's exit status.
    async fn finish(self) {
        self.print(FromStep { end: Some(StepEnd::default()), ..Default::default() });
        drop(self.pieces);
        let mut printed = self.printed;
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, async { while printed.recv().await.is_some() {} }).await;
    }
}

/// The signal's number on the job's node.
fn linux_number(signal: Signal) -> u32 {
    output::humanize::signal_number(signal.as_str()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_input_resumes_after_the_last_acknowledged_byte() {
        let mut input = Input::default();
        input.forget(7);
        assert!(!input.is_due(), "another caller sent that");
        input.add(b"abcdef".to_vec());
        assert_eq!(input.next(), (b"abcdef".to_vec(), false));
        assert!(!input.is_due());
        input.forget(9);
        input.add(b"g".to_vec());
        assert_eq!(input.next(), (b"g".to_vec(), false));
        input.add(Vec::new());
        assert_eq!(input.next(), (Vec::new(), true));
        assert!(!input.is_due());
        // The call was cut, and the next one tells that one more byte was taken.
        input.send_again();
        input.forget(10);
        assert_eq!(input.next(), (b"defg".to_vec(), true));
        input.add(vec![0; 2 * MAX_CHUNK_BYTES]);
        assert_eq!(input.next().0.len(), MAX_CHUNK_BYTES);
    }
}
