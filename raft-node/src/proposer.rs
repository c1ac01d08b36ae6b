//! Batches concurrent commands into Raft log entries. Every command enters the log through this module.
//!
//! # Protocol
//!
//! 1. [`Proposer`] checks that this replica leads, that its disk has space and keeps up, and that the command fits the
//!    size limit and the feature level. It then queues the command.
//! 2. `queue` serves commands of agents and the leader first, and users round-robin. A full queue rejects commands.
//! 3. The single [`Batcher`] task fills an entry. Under light load it sends the entry at once; otherwise it waits
//!    briefly for more commands (`window`). A lone entry may also wait for the planner's placement (`preview`).
//! 4. The batcher stamps the entry with cluster time, wall time, a random salt and the feature level, so that applying
//!    it is deterministic, and hands it to Raft.
//! 5. Once the entry is committed and applied, each caller receives its command's outcome.
//!
//! # Invariants
//!
//! - Only the state machine decides what a command does. Its rejection is an outcome, not a [`ProposeError`].
//! - After [`ProposeError::Unknown`] the command may still take effect, so a retry must reuse its request ID. After any
//!   other error it has no effect.
//! - An entry is appended only under the leadership whose clock stamped it.
//! - A command from [`Proposer::propose_in`] is never appended in another term.
//! - A request that a follower authorized proposes nothing ([`as_follower`]).
//! - The queue, the size of an entry and the number of entries in flight are bounded.

mod preview;
mod queue;
mod window;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use statemachine::storage::codec::{self, EncodedCmd, EntryHead};
use statemachine::{Cmd, Command, Outcome};
use tokio::sync::{oneshot, watch};

pub use self::preview::Preview;
use self::preview::{Reader, may_start_a_job};
use self::queue::Lane;
use self::window::{Window, WindowSlot};
use crate::leadership::Leadership;
use crate::raft::Raft;
use crate::raft::state::machine::Applied;
use crate::raft::types::{ApplyReply, Payload, Peer, TypeConfig};
use crate::wall_clock::PeerClocks;

/// Maximum number of commands in one entry.
pub const MAX_ENTRY_COMMANDS: usize = 1_000;
/// Maximum total size of an entry's commands. A larger command gets an entry of its own.
pub const MAX_ENTRY_BYTES: usize = 128 << 10;
/// Largest command, in bytes.
pub const MAX_COMMAND_BYTES: usize = 320 << 10;
/// Largest keyspace transaction, in bytes. A single value may have 1.5 MiB.
pub const MAX_TXN_BYTES: usize = 2 << 20;
/// Queue capacity: about a second's work for a fast disk. Further commands fail with [`ProposeError::Busy`].
pub const MAX_QUEUED_COMMANDS: usize = 65_536;
/// Retry delay suggested to a rejected caller.
const BUSY_RETRY_DELAY_MS: u64 = 100;
/// How long a caller waits for its command's outcome before it gets [`ProposeError::Unknown`].
pub const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a command has no outcome. Only after [`ProposeError::Unknown`] may it have taken effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("this replica is not the leader{}", .0.as_ref().map(|(id, peer)| format!("; the leader is replica {id} at {}", peer.api_addr)).unwrap_or_default())]
    NotLeader(Option<(u64, Peer)>),
    #[error("too many commands are already queued; retry in {retry_ms} ms")]
    Busy { retry_ms: u64 },
    #[error("the database is too far behind the log: the disk cannot keep up; retry in {retry_ms} ms")]
    ImageBehind { retry_ms: u64 },
    #[error("the leader's disk is full")]
    DiskFull,
    #[error("the command has {bytes} bytes, the limit is {limit}")]
    TooLarge { bytes: usize, limit: usize },
    #[error(
        "{what} needs feature level {needs}, the cluster uses {level}. Upgrade all replicas, then run ares \
         cluster level {needs}"
    )]
    LevelTooOld { what: &'static str, needs: u16, level: u16 },
    #[error("internal error: nothing was changed, because replicas could not read the command: {0}")]
    Unreadable(codec::CodecError),
    #[error("the outcome is unknown: repeat the command with the same request id")]
    Unknown,
    #[error("this replica stops")]
    Stopped,
}

/// Conditions under which the proposer refuses commands.
#[derive(Clone)]
pub struct Obstacles {
    pub image_behind: watch::Receiver<bool>,
    pub disk_full: watch::Receiver<bool>,
}

/// A command's outcome, and the keyspace's revision after its entry.
pub type ProposeResult = Result<(Outcome, u64), ProposeError>;
type Queued = Result<oneshot::Receiver<ProposeResult>, ProposeError>;

struct PendingCommand {
    cmd: EncodedCmd,
    /// The only term in which the command may be proposed; `None`: any.
    term: Option<u64>,
    /// Lowest feature level for the command's entry.
    level: u16,
    may_start_a_job: bool,
    answer: oneshot::Sender<ProposeResult>,
}

/// Lets callers propose commands. Clones share the queue.
#[derive(Clone)]
pub struct Proposer {
    queue: Arc<queue::Sender<PendingCommand>>,
    leadership: watch::Receiver<Option<Leadership>>,
    obstacles: Obstacles,
    applied: watch::Receiver<Applied>,
    window: Window,
    closed: Arc<AtomicBool>,
    /// Commands refused because the image was behind.
    behind: Arc<AtomicU64>,
    reader: Reader,
    raft: Raft,
}

/// Packs queued commands into entries, until the replica stops.
pub struct Batcher {
    queue: queue::Receiver<PendingCommand>,
    /// A command taken from the queue that did not fit into the last entry.
    held: Option<PendingCommand>,
    leadership: watch::Receiver<Option<Leadership>>,
    applied: watch::Receiver<Applied>,
    clocks: PeerClocks,
    window: Window,
    reader: Reader,
    raft: Raft,
}

tokio::task_local! {
    static ADMITTED_BY_FOLLOWER: ();
}

/// Runs a request that was authorized against a follower's state, which may lack the latest permission change. Its
/// proposals fail even if this replica is elected meanwhile, so the client retries and is authorized again.
pub async fn as_follower<T>(call: impl Future<Output = T>) -> T {
    ADMITTED_BY_FOLLOWER.scope((), call).await
}

impl Proposer {
    pub fn new(
        raft: Raft,
        leadership: watch::Receiver<Option<Leadership>>,
        applied: watch::Receiver<Applied>,
        clocks: PeerClocks,
        obstacles: Obstacles,
    ) -> (Self, Batcher) {
        let (sender, queue) = queue::channel();
        let (window, reader) = (Window::default(), Reader::default());
        let batcher = Batcher {
            queue,
            held: None,
            leadership: leadership.clone(),
            applied: applied.clone(),
            clocks,
            window: window.clone(),
            reader: reader.clone(),
            raft: raft.clone(),
        };
        let (closed, behind) = (Arc::default(), Arc::default());
        (Self { queue: sender, leadership, obstacles, applied, window, closed, behind, reader, raft }, batcher)
    }

    /// Commands refused since the start because the image was behind.
    pub fn refused_behind(&self) -> u64 {
        self.behind.load(Ordering::Relaxed)
    }

    /// Subscribes to the next small entry that may let a job start and has no other entry in flight before it.
    pub fn preview(&self) -> oneshot::Receiver<Preview> {
        self.reader.wait()
    }

    /// Rejects new commands, and waits up to `within` for pending ones to complete.
    pub async fn close(&self, within: Duration) {
        const POLL_INTERVAL: Duration = Duration::from_millis(5);
        self.closed.store(true, Ordering::Release);
        let drained = async {
            while !self.queue.is_empty() || self.window.taken() > 0 {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(within, drained).await.is_err() {
            tracing::warn!("commands in flight timed out; their clients will retry");
        }
    }

    /// Proposes one command and waits until it is applied.
    pub async fn propose(&self, cmd: Cmd) -> ProposeResult {
        self.propose_within(cmd, None, None).await
    }

    /// Like [`Proposer::propose`], in an entry of this feature level, which raises the group to it.
    pub(crate) async fn propose_at(&self, cmd: Cmd, level: u16) -> ProposeResult {
        self.propose_within(cmd, None, Some(level)).await
    }

    /// Like [`Proposer::propose`], for a decision that is valid only in `term`. A later leader may have newer
    /// information, such as a heartbeat from a node that was silent.
    pub async fn propose_in(&self, cmd: Cmd, term: u64) -> ProposeResult {
        self.propose_within(cmd, Some(term), None).await
    }

    async fn propose_within(&self, cmd: Cmd, term: Option<u64>, raise_to: Option<u16>) -> ProposeResult {
        let proposal =
            async { await_result(self.ready().await.and_then(|()| self.enqueue(cmd, term, raise_to))).await };
        tokio::time::timeout(PROPOSE_TIMEOUT, proposal).await.unwrap_or(UNKNOWN)
    }

    /// Proposes commands in order, and waits until all are applied. If the outer result is an error, none was proposed.
    pub async fn propose_all(&self, cmds: Vec<Cmd>) -> Result<Vec<ProposeResult>, ProposeError> {
        let until = tokio::time::Instant::now() + PROPOSE_TIMEOUT;
        tokio::time::timeout_at(until, self.ready()).await.unwrap_or(Err(ProposeError::Unknown))?;
        // Use a single lane to preserve the order.
        let Some(lane) = cmds.first().map(|cmd| Lane::of(cmd, false)) else { return Ok(Vec::new()) };
        let mut batch = Vec::with_capacity(cmds.len());
        let prepare = |cmd: Cmd| -> Queued {
            let (pending, result) = self.prepare(&cmd, None, None)?;
            batch.push(pending);
            Ok(result)
        };
        let queued: Vec<_> = cmds.into_iter().map(prepare).collect();
        self.queue.send_all(&lane, batch, |pending| pending.cmd.len())?;
        let (count, mut answers) = (queued.len(), Vec::with_capacity(queued.len()));
        let all = async {
            for queued in queued {
                answers.push(await_result(queued).await);
            }
        };
        let _ = tokio::time::timeout_at(until, all).await;
        answers.resize(count, UNKNOWN);
        Ok(answers)
    }

    /// Waits for an elected leader to become ready, and checks that it can accept commands.
    async fn ready(&self) -> Result<(), ProposeError> {
        if self.closed.load(Ordering::Acquire) {
            return Err(ProposeError::Stopped);
        }
        if ADMITTED_BY_FOLLOWER.try_with(|()| ()).is_ok() {
            return Err(ProposeError::NotLeader(leader_hint(&self.raft)));
        }
        self.ensure_leadership().await?;
        if *self.obstacles.disk_full.borrow() {
            return Err(ProposeError::DiskFull);
        }
        if *self.obstacles.image_behind.borrow() {
            self.behind.fetch_add(1, Ordering::Relaxed);
            return Err(ProposeError::ImageBehind { retry_ms: BUSY_RETRY_DELAY_MS });
        }
        Ok(())
    }

    fn enqueue(&self, cmd: Cmd, term: Option<u64>, raise_to: Option<u16>) -> Queued {
        let (pending, result) = self.prepare(&cmd, term, raise_to)?;
        self.queue.send_all(&Lane::of(&cmd, term.is_some()), [pending], |pending| pending.cmd.len())?;
        Ok(result)
    }

    /// Refuses a command that is too large or needs a higher feature level, without proposing it.
    pub(crate) fn check(&self, body: Command) -> Result<(), ProposeError> {
        self.prepare(&Cmd { request: None, actor: String::new(), body }, None, None).map(drop)
    }

    fn prepare(
        &self,
        cmd: &Cmd,
        term: Option<u64>,
        raise_to: Option<u16>,
    ) -> Result<(PendingCommand, oneshot::Receiver<ProposeResult>), ProposeError> {
        let limit = if matches!(cmd.body, Command::Txn(_)) { MAX_TXN_BYTES } else { MAX_COMMAND_BYTES };
        let (may_start_a_job, cmd) = (may_start_a_job(&cmd.body), EncodedCmd::new(cmd));
        if cmd.len() > limit {
            return Err(ProposeError::TooLarge { bytes: cmd.len(), limit });
        }
        let level = raise_to.unwrap_or_else(|| self.applied.borrow().level);
        let (what, needs) = cmd.needs();
        if needs > level {
            return Err(ProposeError::LevelTooOld { what, needs, level });
        }
        cmd.verify().map_err(ProposeError::Unreadable)?;
        let (answer, answered) = oneshot::channel();
        Ok((PendingCommand { cmd, term, level, may_start_a_job, answer }, answered))
    }

    /// Fails on a follower. On a newly elected leader, waits until it is ready, which takes about one round trip.
    pub(crate) async fn ensure_leadership(&self) -> Result<(), ProposeError> {
        if self.leadership.borrow().is_some() {
            return Ok(());
        }
        let mut leadership = self.leadership.clone();
        let mut metrics = self.raft.server_metrics();
        loop {
            if leadership.borrow_and_update().is_some() {
                return Ok(());
            }
            if !metrics.borrow_and_update().state.is_leader() {
                return Err(ProposeError::NotLeader(leader_hint(&self.raft)));
            }
            tokio::select! {
                changed = leadership.changed() => changed.map_err(|_| ProposeError::Stopped)?,
                changed = metrics.changed() => changed.map_err(|_| ProposeError::Stopped)?,
            }
        }
    }
}

const UNKNOWN: ProposeResult = Err(ProposeError::Unknown);

async fn await_result(queued: Queued) -> ProposeResult {
    match queued {
        // The batcher drops a command only at shutdown, possibly after proposing it.
        Ok(answered) => answered.await.unwrap_or(UNKNOWN),
        Err(refusal) => Err(refusal),
    }
}

/// The leader that this replica knows of, unless it is this replica.
pub fn leader_hint(raft: &Raft) -> Option<(u64, Peer)> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let leader = metrics.current_leader.filter(|leader| leader != raft.node_id())?;
    let peer = metrics.membership_config.membership().get_node(&leader)?;
    Some((leader, peer.clone()))
}

impl Batcher {
    pub async fn run(mut self) {
        loop {
            let first = match self.held.take() {
                Some(held) => held,
                None => match self.queue.recv().await {
                    Some(first) => first,
                    None => return,
                },
            };
            let slot = self.window.enter().await;
            // Lets all ready tasks run first, so that calls that arrived in the same packet get into the same entry.
            tokio::task::yield_now().await;
            let mut batch = Vec::new();
            self.fill(&mut batch, first);
            self.gather(&mut batch).await;
            if let Some(next) = self.offer_preview(&batch).await {
                self.fill(&mut batch, next);
            }
            // Cloned, so that the channel is not locked while this task waits.
            let leadership = self.leadership.borrow().clone();
            let term = leadership.as_ref().map(|leadership| leadership.term);
            let (batch, late): (Vec<_>, Vec<_>) = batch
                .into_iter()
                .partition(|waiting| term.is_some() && waiting.term.is_none_or(|only| Some(only) == term));
            refuse(late, &ProposeError::NotLeader(leader_hint(&self.raft)));
            if let Some(leadership) = leadership.filter(|_| !batch.is_empty()) {
                let head = stamp(&leadership, &self.clocks, self.level_of(&batch));
                let slot = slot.with_commands(batch.len());
                drop(tokio::spawn(propose(self.raft.clone(), leadership, head, batch, slot)));
            }
        }
    }

    fn level_of(&self, batch: &[PendingCommand]) -> u16 {
        batch.iter().map(|waiting| waiting.level).fold(self.applied.borrow().level, u16::max)
    }

    /// Adds arriving commands until the entry is full or the window releases it.
    async fn gather(&mut self, batch: &mut Vec<PendingCommand>) {
        let since = tokio::time::Instant::now();
        while self.held.is_none() {
            tokio::select! {
                biased;
                () = self.window.gather(batch.len(), since) => return,
                Some(next) = self.queue.recv() => {
                    // Let other ready tasks enqueue their commands first.
                    tokio::task::yield_now().await;
                    self.fill(batch, next);
                }
            }
        }
    }

    /// Offers the planner a preview of the batch. Returns the first command that arrives during the wait.
    async fn offer_preview(&mut self, batch: &[PendingCommand]) -> Option<PendingCommand> {
        let is_alone = self.window.taken() == 1 && self.held.is_none();
        if !is_alone || !batch.iter().any(|waiting| waiting.may_start_a_job) {
            return None;
        }
        let leadership = self.leadership.borrow().clone()?;
        let (clocks, level) = (&self.clocks, self.level_of(batch));
        let entry = || {
            let cmds: Vec<EncodedCmd> = batch.iter().map(|waiting| waiting.cmd.clone()).collect();
            codec::encode_entry_of(&stamp(&leadership, clocks, level), &cmds)
        };
        tokio::select! {
            biased;
            next = self.queue.recv() => next,
            () = self.reader.offer_preview((batch.len(), bytes_of(batch)), entry) => None,
        }
    }

    /// Adds `first` and further waiting commands, up to the limits of an entry.
    fn fill(&mut self, batch: &mut Vec<PendingCommand>, first: PendingCommand) {
        let mut bytes = bytes_of(batch);
        let mut next = Some(first);
        while batch.len() < MAX_ENTRY_COMMANDS && bytes < MAX_ENTRY_BYTES {
            let Some(next) = next.take().or_else(|| self.queue.try_recv()) else { break };
            // The caller timed out or was cancelled, so nobody expects this command to be applied.
            if next.answer.is_closed() {
                continue;
            }
            bytes += next.cmd.len();
            if bytes > MAX_ENTRY_BYTES && !batch.is_empty() {
                self.held = Some(next);
                break;
            }
            batch.push(next);
        }
        // If the entry was already full, keep `first` for the next one.
        self.held = self.held.take().or(next);
    }
}

fn bytes_of(batch: &[PendingCommand]) -> usize {
    batch.iter().map(|waiting| waiting.cmd.len()).sum()
}

fn refuse(batch: Vec<PendingCommand>, err: &ProposeError) {
    for waiting in batch {
        let _ = waiting.answer.send(Err(err.clone()));
    }
}

/// Proposes one entry and gives each caller its outcome.
async fn propose(raft: Raft, leadership: Leadership, head: EntryHead, batch: Vec<PendingCommand>, slot: WindowSlot) {
    let (cmds, answers): (Vec<EncodedCmd>, Vec<_>) =
        batch.into_iter().map(|waiting| (waiting.cmd, waiting.answer)).unzip();
    let result = write(&raft, &leadership, &head, cmds).await;
    drop(slot);
    match result {
        Ok(ApplyReply { outcomes, revision }) => {
            for (answer, outcome) in answers.into_iter().zip(outcomes) {
                let _ = answer.send(Ok((outcome, revision)));
            }
        }
        Err(err) => {
            for answer in answers {
                let _ = answer.send(Err(err.clone()));
            }
        }
    }
}

/// Writes an entry that only raises the cluster to `level`. It bypasses the queue, which opens with the leadership.
pub(crate) async fn write_tick(
    raft: &Raft,
    leadership: &Leadership,
    clocks: &PeerClocks,
    level: u16,
) -> Result<(), ProposeError> {
    let tick = EncodedCmd::new(&Cmd { request: None, actor: "leader".to_owned(), body: Command::Tick });
    write(raft, leadership, &stamp(leadership, clocks, level), vec![tick]).await?;
    Ok(())
}

async fn write(
    raft: &Raft,
    leadership: &Leadership,
    head: &EntryHead,
    cmds: Vec<EncodedCmd>,
) -> Result<ApplyReply, ProposeError> {
    let wanted = cmds.len();
    let payload = Payload(Bytes::from(codec::encode_entry_of(head, &cmds)));
    let (responder, written) = ProgressResponder::complete_only();
    // The stamped times hold only for this leadership.
    raft.write(payload).responder(responder).with_leader(leadership.leader).await.map_err(|_| ProposeError::Stopped)?;
    let reply = match written.await {
        Ok(Ok(written)) => written.data,
        Ok(Err(err)) => return Err(to_propose_error(raft, err)),
        Err(_) => return Err(ProposeError::Unknown),
    };
    // With a wrong number of outcomes, a caller could get another command's.
    if reply.outcomes.len() != wanted {
        tracing::error!(wanted, got = reply.outcomes.len(), "apply did not return a result for every command");
        return Err(ProposeError::Unknown);
    }
    Ok(reply)
}

fn to_propose_error(raft: &Raft, err: ClientWriteError<TypeConfig>) -> ProposeError {
    match err {
        ClientWriteError::ForwardToLeader(to) => {
            let known = to.leader_id.zip(to.leader_node).filter(|(id, _)| id != raft.node_id());
            ProposeError::NotLeader(known)
        }
        // Another leader may still commit the entry.
        _ => ProposeError::Unknown,
    }
}

/// Cluster time is the time at which the leadership began plus the leader's monotonic time since.
fn stamp(leadership: &Leadership, clocks: &PeerClocks, level: u16) -> EntryHead {
    let (clock_ms, wall_ms) = clocks.now_ms(leadership);
    EntryHead { level, clock_ms, wall_ms, salt: rand::random() }
}
