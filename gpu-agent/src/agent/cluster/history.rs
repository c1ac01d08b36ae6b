//! Tells a cluster that was restored from a backup what ran on this node, from the records of its attempts.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use job_runtime::checkpoint_log::{CheckpointLog, Response};
use proto::{Client, Error, v1};
use tokio::runtime::Handle;

use super::checkpoint_relay::CheckpointRelay;
use super::reports;
use crate::agent::core::finished::Finished;
use crate::agent::core::part::{Part, RankState};
use crate::agent::data_dir::attempts::{AttemptRecord, Attempts, Grant};
use crate::agent::data_dir::lease_extensions::LeaseExtensions;
use crate::clock::{boot_ms, wall_ms};
use crate::ipc::record::{ExitRecord, Outcome, is_damaged, is_gone};

/// A page becomes one command of the Raft log, whose size is limited.
const MAX_PAGE_PARTS: usize = 64;
const MAX_PAGE_RANKS: u32 = 4_096;

/// The core's parts at the time of a registration, by token.
pub type Unsettled = BTreeMap<u64, Part>;

/// Clones share their state.
#[derive(Clone)]
pub(crate) struct History {
    attempts: Attempts,
    extensions: Arc<LeaseExtensions>,
    /// The last extension whose confirmation has begun and not failed, with its session.
    confirmed: Arc<Mutex<Option<(u64, v1::LeaseExtension)>>>,
    /// The runtime for file operations, which may hang.
    files: Handle,
    /// The epoch of the last registration, if the cluster then had all settled attempts; otherwise 0.
    reported_epoch: Arc<AtomicU64>,
}

impl History {
    pub fn new(dir: &Path, attempts: Attempts, files: Handle) -> Self {
        Self {
            attempts,
            extensions: Arc::new(LeaseExtensions::open(dir)),
            confirmed: Arc::default(),
            files,
            reported_epoch: Arc::default(),
        }
    }

    /// Stores an announced extension, and then confirms it. Each session repeats that, since it may have a new leader.
    pub fn record_extension(&self, client: &Client, session: u64, ack: &v1::HeartbeatAck) {
        let Some(extension) = ack.lease_extension else { return };
        let previous = self.confirmed.lock().unwrap_or_else(PoisonError::into_inner).replace((session, extension));
        if previous == Some((session, extension)) {
            return;
        }
        self.extensions.record(extension);
        let (node_id, epoch) = (extension.node_id, ack.epoch);
        let page = v1::ReportHistoryRequest { node_id, epoch, lease_extensions: vec![extension], ..Default::default() };
        let (history, client) = (self.clone(), client.clone());
        tokio::spawn(async move {
            let confirm = async {
                history.on_disk(|history| history.extensions.save()).await?;
                client.report_history(page).await
            };
            if let Err(error) = confirm.await {
                tracing::debug!(%error, "failed to confirm a lease extension; retrying");
                *history.confirmed.lock().unwrap_or_else(PoisonError::into_inner) = None;
            }
        });
    }

    /// Registers, and reports the history if the cluster asks for it. Also returns the attempts that are still undecided.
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
        if !reply.unlisted.is_empty() {
            let settled = move |history: &Self| {
                let tokens = reply.unlisted.into_iter().filter(|token| !history.attempts.may_run(*token));
                tokens.filter_map(|token| history.read(token, None).transpose()).collect::<io::Result<Vec<_>>>()
            };
            // Without all exits, processes that can't be killed may be left.
            let has_ended = |part: &v1::PastPart| {
                part.lease
                    .as_ref()
                    .zip(part.progress.as_ref())
                    .is_some_and(|(lease, it)| it.exits.len() == lease.ranks as usize)
            };
            request
                .finished
                .extend(self.on_disk(settled).await?.into_iter().filter(has_ended).filter_map(|it| it.progress));
            request.looked_up = true;
            reply = reports::register(client, checkpoints, request, made).await?;
        }
        let is_wanted = reply.wants_history && reply.node_id != 0;
        let undecided = if is_wanted { self.report(client, &reply, unsettled, is_repeat).await? } else { Vec::new() };
        Ok((reply, undecided))
    }

    async fn report(
        &self,
        client: &Client,
        to: &v1::RegisterReply,
        unsettled: Unsettled,
        is_repeat: bool,
    ) -> Result<Vec<u64>, Error> {
        let mut tokens = match is_repeat {
            true => unsettled.keys().copied().collect(),
            false => self.on_disk(|history| history.attempts.tokens()).await?,
        }
        .into_iter();
        let unsettled = Arc::new(unsettled);
        loop {
            let unsettled = unsettled.clone();
            let mut page = v1::ReportHistoryRequest { node_id: to.node_id, epoch: to.epoch, ..Default::default() };
            let fill = move |history: &Self| {
                let ranks =
                    |parts: &[v1::PastPart]| parts.iter().flat_map(|it| &it.lease).map(|it| it.ranks).sum::<u32>();
                while page.parts.len() < MAX_PAGE_PARTS
                    && ranks(&page.parts) < MAX_PAGE_RANKS
                    && let Some(token) = tokens.next()
                {
                    page.parts.extend(history.read(token, unsettled.get(&token))?);
                }
                page.is_last = tokens.len() == 0;
                if page.is_last {
                    page.lease_extensions = history.extensions.all();
                }
                Ok((page, tokens))
            };
            (page, tokens) = self.on_disk(fill).await?;
            let undecided = client.report_history(page).await?.undecided;
            if tokens.len() == 0 {
                self.reported_epoch.store(to.epoch, Ordering::Relaxed);
                return Ok(undecided);
            }
        }
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let history = self.clone();
        let result = self.files.spawn_blocking(move || read(&history)).await.map_err(io::Error::other).flatten();
        result.map_err(|error| Error::Unknown(format!("failed to access the node's history: {error}")))
    }

    /// `None` if the attempt has no record.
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
        let newest = CheckpointLog::in_dir(&self.attempts.dir(token)).newest().unwrap_or_default();
        // Checkpoint versions are reported with the node's copies.
        let newest = newest.filter(|(it, response)| {
            it.snapshot.is_none() || matches!(response, Some(Response::Unmanaged | Response::Replicated))
        });
        let (checkpoint, checkpoint_step) = newest.map(|(it, _)| (it.path, it.step)).unwrap_or_default();
        let (progress, is_running) =
            (Some(Finished::from_part(&part, now).to_proto(token, now)), part.is_alive() && part.has_started());
        Ok(Some(v1::PastPart { lease: Some(lease), progress, is_running, checkpoint, checkpoint_step }))
    }

    /// Its times are wall times, since it may have run in an earlier boot.
    fn settled(&self, lease: &v1::DesiredLease) -> io::Result<Part> {
        let mut part = Part::new(lease, RankState::Vanished);
        part.inspection = self.attempts.inspection(lease.token);
        for (number, rank) in (lease.first_rank..).zip(&mut part.ranks) {
            if let Some(mut ended) =
                if_intact(ExitRecord::read(&self.attempts.rank_dir(lease.token, number)))?.flatten()
            {
                if let Outcome::Exited { at, .. } = &mut ended.outcome {
                    *at = ended.wall_ms;
                }
                *rank = RankState::Ended(ended.outcome);
            }
        }
        part.date_start(part.ranks.iter().filter_map(RankState::started_at).max().unwrap_or(0));
        Ok(part)
    }
}

fn if_intact<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Err(error) if is_gone(&error) || is_damaged(&error) => Ok(None),
        read => read.map(Some),
    }
}
