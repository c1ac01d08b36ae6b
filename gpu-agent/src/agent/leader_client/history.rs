//! Tells the cluster what ran on this node, from the records of its attempts.
//!
//! A cluster that was restored from a backup knows nothing of later attempts, and would run their jobs again. It
//! therefore asks each agent that registers for its *history*: every attempt that still has a record on the node.
//! `statemachine::apply::restore` describes what it does with the answers.
//!
//! An attempt is *unsettled* while the agent's core has it as a part, and its state is then taken from there. The state
//! of a *settled* attempt is rebuilt from the files that its shims left.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use job_runtime::checkpoint_log::{CheckpointLog, Response};
use proto::{Client, Error, v1};
use tokio::runtime::Handle;

use super::checkpoint_relay::CheckpointRelay;
use super::reports;
use crate::agent::core::finished::Finished;
use crate::agent::core::part::{Part, RankState};
use crate::agent::data_dir::attempts::{AttemptRecord, Attempts, Grant};
use crate::clock::{boot_ms, wall_ms};
use crate::ipc::record::{ExitRecord, Outcome, is_damaged, is_gone};

/// A page becomes one command of the Raft log, whose size is limited.
const MAX_PAGE_PARTS: usize = 64;
const MAX_PAGE_RANKS: u32 = 4_096;

/// The core's parts at the time of a registration, by token.
pub type Unsettled = BTreeMap<u64, Part>;

/// The node's history. The event loop registers through [`Self::register`]. Clones share their state, so that this
/// call can continue in another task.
#[derive(Clone)]
pub(crate) struct History {
    attempts: Attempts,
    /// The runtime for file operations, which may hang.
    files: Handle,
    /// The epoch of the last registration, if the cluster then had all settled attempts; otherwise 0.
    reported_epoch: Arc<AtomicU64>,
}

impl History {
    pub fn new(attempts: Attempts, files: Handle) -> Self {
        Self { attempts, files, reported_epoch: Arc::default() }
    }

    /// Registers, and reports the history if the cluster asks for it. Also returns the undecided attempts.
    pub async fn register(
        &self,
        client: &Client,
        checkpoints: &CheckpointRelay,
        mut request: v1::RegisterRequest,
        unsettled: Unsettled,
    ) -> Result<(v1::RegisterReply, Vec<u64>), Error> {
        let made = boot_ms();
        // A restore changes every epoch, so only the same cluster accepts a registration that follows that one.
        let reported_epoch = self.reported_epoch.swap(0, Ordering::Relaxed);
        let is_repeat = reported_epoch != 0 && reported_epoch == request.after_epoch;
        let mut reply = reports::register(client, checkpoints, request.clone(), made).await?;
        // The cluster has leases here that the request does not list. Their records may show how they ended.
        if !reply.unlisted.is_empty() {
            let unlisted = std::mem::take(&mut reply.unlisted);
            let ended = self.on_disk(move |history| history.read_ended(unlisted)).await?;
            request.finished.extend(ended.into_iter().filter_map(|part| part.progress));
            request.looked_up = true;
            reply = reports::register(client, checkpoints, request, made).await?;
        }
        let is_wanted = reply.wants_history && reply.node_id != 0;
        let undecided = if is_wanted { self.report(client, &reply, unsettled, is_repeat).await? } else { Vec::new() };
        Ok((reply, undecided))
    }

    /// Those of these attempts that are known to have ended. Blocks on the disk.
    fn read_ended(&self, tokens: Vec<u64>) -> io::Result<Vec<v1::PastPart>> {
        let mut ended = Vec::new();
        for token in tokens {
            if self.attempts.may_run(token) {
                continue;
            }
            // Without all exits, processes that can't be killed may be left.
            ended.extend(self.read(token, None)?.filter(has_all_exits));
        }
        Ok(ended)
    }

    /// Sends the history page by page, and returns the attempts that the cluster has not decided about.
    /// `is_repeat`: this cluster already has the settled attempts.
    async fn report(
        &self,
        client: &Client,
        to: &v1::RegisterReply,
        unsettled: Unsettled,
        is_repeat: bool,
    ) -> Result<Vec<u64>, Error> {
        let tokens: Vec<u64> = if is_repeat {
            unsettled.keys().copied().collect()
        } else {
            self.on_disk(|history| history.attempts.tokens()).await?
        };
        let mut unread = VecDeque::from(tokens);
        let unsettled = Arc::new(unsettled);
        loop {
            let unsettled = unsettled.clone();
            let read_page = move |history: &Self| history.read_page(unread, &unsettled);
            let (page, rest) = self.on_disk(read_page).await?;
            unread = rest;
            let page = v1::ReportHistoryRequest { node_id: to.node_id, epoch: to.epoch, ..page };
            let undecided = client.report_history(page).await?.undecided;
            if unread.is_empty() {
                self.reported_epoch.store(to.epoch, Ordering::Relaxed);
                return Ok(undecided);
            }
        }
    }

    /// Reads attempts until a page is full, and returns it with the tokens that remain. Blocks on the disk.
    fn read_page(
        &self,
        mut unread: VecDeque<u64>,
        unsettled: &Unsettled,
    ) -> io::Result<(v1::ReportHistoryRequest, VecDeque<u64>)> {
        let mut parts = Vec::new();
        while !is_page_full(&parts)
            && let Some(token) = unread.pop_front()
        {
            parts.extend(self.read(token, unsettled.get(&token))?);
        }
        let is_last = unread.is_empty();
        Ok((v1::ReportHistoryRequest { parts, is_last, ..Default::default() }, unread))
    }

    /// Runs a file operation where it can't block the agent's other tasks.
    async fn on_disk<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let history = self.clone();
        let result = self.files.spawn_blocking(move || read(&history)).await.map_err(io::Error::other).flatten();
        result.map_err(|error| Error::Unknown(format!("failed to access the node's history: {error}")))
    }

    /// Describes one attempt; `None` if it has no record. `unsettled` is its part in the core, if it has one.
    fn read(&self, token: u64, unsettled: Option<&Part>) -> io::Result<Option<v1::PastPart>> {
        let Some(AttemptRecord { live, grant, ttl_ms, .. }) = if_intact(self.attempts.read_record(token))? else {
            return Ok(None);
        };
        let Grant { attempt, nodes, cores_by_numa, mem_mib } = grant.unwrap_or_default();
        let lease = v1::DesiredLease {
            attempt,
            nodes,
            cores_by_numa,
            mem_mib,
            ttl_ms: unsettled.map_or(ttl_ms, |part| part.ttl_ms),
            ..live.to_lease(token)
        };
        let (part, now) = match unsettled {
            Some(part) => (part.clone(), boot_ms()),
            None => (self.settled(&lease)?, wall_ms()),
        };
        let (checkpoint, checkpoint_step) = self.unmanaged_checkpoint(token).unwrap_or_default();
        let progress = Some(Finished::from_part(&part, now).to_proto(token, now));
        let is_running = part.is_alive() && part.has_started();
        Ok(Some(v1::PastPart { lease: Some(lease), progress, is_running, checkpoint, checkpoint_step }))
    }

    /// The path and step of the attempt's newest checkpoint, unless it is a checkpoint version. Those are reported with
    /// the node's copies.
    fn unmanaged_checkpoint(&self, token: u64) -> Option<(String, u64)> {
        let (checkpoint, response) = CheckpointLog::in_dir(&self.attempts.dir(token)).newest().unwrap_or_default()?;
        let is_unmanaged =
            checkpoint.snapshot.is_none() || matches!(response, Some(Response::Unmanaged | Response::Replicated));
        is_unmanaged.then_some((checkpoint.path, checkpoint.step))
    }

    /// Rebuilds a settled attempt's part from its exit records. Its times are wall times, since it may have run in an
    /// earlier boot.
    fn settled(&self, lease: &v1::DesiredLease) -> io::Result<Part> {
        let mut part = Part::new(lease, RankState::Vanished);
        part.inspection = self.attempts.inspection(lease.token);
        for (number, rank) in (lease.first_rank..).zip(&mut part.ranks) {
            let rank_dir = self.attempts.rank_dir(lease.token, number);
            let Some(mut ended) = if_intact(ExitRecord::read(&rank_dir))?.flatten() else { continue };
            if let Outcome::Exited { at, .. } = &mut ended.outcome {
                *at = ended.wall_ms;
            }
            *rank = RankState::Ended(ended.outcome);
        }
        part.date_start(part.ranks.iter().filter_map(RankState::started_at).max().unwrap_or(0));
        Ok(part)
    }
}

fn has_all_exits(part: &v1::PastPart) -> bool {
    let (Some(lease), Some(progress)) = (&part.lease, &part.progress) else { return false };
    progress.exits.len() == lease.ranks as usize
}

fn is_page_full(parts: &[v1::PastPart]) -> bool {
    let ranks: u32 = parts.iter().flat_map(|part| &part.lease).map(|lease| lease.ranks).sum();
    parts.len() >= MAX_PAGE_PARTS || ranks >= MAX_PAGE_RANKS
}

/// Treats a record that is gone or damaged as absent, since reading it again would not help.
fn if_intact<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Err(error) if is_gone(&error) || is_damaged(&error) => Ok(None),
        read => read.map(Some),
    }
}
