//! Replicates the archives of uploads outside the Raft log.
//!
//! A confirmed archive is on a majority of the voters. Confirmations and membership changes take turns, and each checks
//! that this holds afterwards. In the background, every replica copies what it lacks and deletes what has expired.

pub(crate) mod backup;
pub(crate) mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;
use proto::v1::UploadArchive;
use proto::{error, reason};
use statemachine::State;
use statemachine::record::StoredUpload;
use tonic::{Code, Status};

use crate::mutex::locked;
use crate::raft::Raft;
use crate::raft::state::machine::Shared;
use crate::raft::transport::pool::Pool;
use crate::raft::types::Peer;
use store::{Chunks, Store};

const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// An idle replica scans for missing files once per this many intervals.
const RESCAN_INTERVALS: u64 = 10;

pub(crate) fn archive(upload: &StoredUpload) -> UploadArchive {
    UploadArchive { serial: upload.serial, digest: upload.digest.clone(), size: upload.size }
}

fn durable(state: &State) -> Vec<UploadArchive> {
    state.uploads.iter().filter(|(_, upload)| upload.is_durable).map(|(_, upload)| archive(upload)).collect()
}

fn is_majority(voters: &BTreeSet<u64>, counts: impl Fn(&u64) -> bool) -> bool {
    voters.iter().filter(|id| counts(id)).count() > voters.len() / 2
}

/// One replica's archives. Clones share them.
#[derive(Clone)]
pub struct Uploads {
    pub(crate) store: Store,
    raft: Raft,
    pool: Pool,
    shared: Arc<Shared>,
    /// A lock for each archive that is being copied here.
    copying: Arc<Mutex<BTreeMap<u64, Weak<tokio::sync::Mutex<()>>>>>,
}

impl Uploads {
    pub(crate) fn new(dir: &Path, raft: Raft, pool: Pool, shared: Arc<Shared>) -> Self {
        let store = Store::within(dir);
        if let Err(error) = store.remove_partial() {
            tracing::warn!(%error, "cannot remove partial uploads");
        }
        Self { store, raft, pool, shared, copying: Arc::default() }
    }

    /// The other members, with the leader first.
    fn peers(&self) -> Vec<(u64, Peer)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let others = metrics.membership_config.membership().nodes().filter(|(id, _)| **id != metrics.id);
        let mut peers: Vec<_> = others.map(|(id, peer)| (*id, peer.clone())).collect();
        peers.sort_by_key(|(id, _)| Some(*id) != metrics.current_leader);
        peers
    }

    /// During a membership change, both the old and the new voters count.
    pub(crate) fn is_quorum(&self, holders: &BTreeSet<u64>) -> bool {
        let config = self.raft.metrics().borrow_watched().membership_config.clone();
        config.membership().get_joint_config().iter().all(|voters| is_majority(voters, |id| holders.contains(id)))
    }

    /// Makes the peers copy a local archive. Returns the replicas that hold it, as soon as they form a quorum.
    pub(crate) async fn replicate(&self, archive: &UploadArchive) -> Result<BTreeSet<u64>, Status> {
        let store = |(id, peer)| async move { (id, self.pool.store_upload(id, &peer, archive.clone()).await) };
        let mut calls: FuturesUnordered<_> = self.peers().into_iter().map(store).collect();
        let mut holders = BTreeSet::from([self.pool.me()]);
        let mut why = "a majority of the replicas cannot store the upload".to_owned();
        while !self.is_quorum(&holders) {
            match calls.next().await {
                Some((id, Ok(()))) => holders.extend([id]),
                Some((id, Err(status))) => why += &format!("; replica {id}: {}", status.message()),
                None => return Err(error::retry_later(reason::BUSY, why, SYNC_INTERVAL)),
            }
        }
        Ok(holders)
    }

    /// Returns once the archive is synced here. The copy continues if the caller gives up.
    pub(crate) async fn ensure(&self, archive: UploadArchive) -> Result<(), Status> {
        let lock = {
            let mut copying = locked(&self.copying);
            copying.retain(|_, lock| lock.strong_count() > 0);
            let lock = copying.get(&archive.serial).and_then(Weak::upgrade).unwrap_or_default();
            copying.insert(archive.serial, Arc::downgrade(&lock));
            lock
        };
        let (guard, uploads) = (lock.lock_owned().await, self.clone());
        let copy = tokio::spawn(async move {
            let _guard = guard;
            uploads.copy(&archive).await
        });
        copy.await.map_err(|error| Status::unavailable(error.to_string()))?
    }

    async fn copy(&self, archive: &UploadArchive) -> Result<(), Status> {
        let wanted = archive.clone();
        if self.store.run(move |store| store.has_intact(&wanted)).await? {
            return Ok(());
        }
        let mut failure = Status::data_loss("no replica has the upload");
        for (id, peer) in self.peers() {
            let copied = match self.pool.read_upload(id, &peer, archive.clone()).await {
                Ok(chunks) => self.store.receive(archive, chunks).await,
                Err(status) if status.code() == Code::NotFound => continue,
                Err(status) => Err(status),
            };
            let Err(status) = copied else { return Ok(()) };
            failure = Status::unavailable(status.message());
        }
        Err(failure)
    }

    pub(crate) async fn read(&self, archive: UploadArchive) -> Result<Chunks, Status> {
        if let Ok(chunks) = self.store.stream(archive.clone()).await {
            return Ok(chunks);
        }
        self.ensure(archive.clone()).await?;
        self.store.stream(archive).await
    }

    /// Counts the confirmed archives that a majority of `voters` is not known to hold. The caller holds the membership
    /// lock.
    pub(crate) async fn underreplicated(&self, voters: &BTreeSet<u64>) -> usize {
        // A confirmation may be in the log and not applied yet.
        let last = self.raft.metrics().borrow_watched().last_log_index.unwrap_or(0);
        let _ = self.shared.applied().wait_for(|applied| applied.index >= last).await;
        let archives = durable(&self.shared.state());
        if archives.is_empty() {
            return 0;
        }
        let list = |(id, peer)| async move { Some((id, self.pool.list_uploads(id, &peer).await.ok()?)) };
        let mut held: BTreeMap<_, _> =
            join_all(self.peers().into_iter().map(list)).await.into_iter().flatten().collect();
        held.extend(self.store.run(Store::list).await.ok().map(|own| (self.pool.me(), own)));
        let is_safe = |serial: &u64| {
            // Waiting does not bring back an archive that is lost everywhere.
            let is_lost = !held.values().any(|serials| serials.contains(serial));
            is_majority(voters, |id| held.get(id).is_some_and(|serials| is_lost || serials.contains(serial)))
        };
        archives.iter().filter(|archive| !is_safe(&archive.serial)).count()
    }

    /// Keeps the store in line with the state, forever.
    pub(crate) async fn keep_in_sync(self) {
        let (mut seen, mut last_error) = (Default::default(), None);
        for round in 0..u64::MAX {
            tokio::time::sleep(SYNC_INTERVAL).await;
            let (table, next) = self.shared.with_state(|state| (state.uploads.clone(), state.meta.next_upload));
            if next == 0 || table.is_same(&seen) && !round.is_multiple_of(RESCAN_INTERVALS) {
                continue;
            }
            seen = table;
            let error = self.sync().await.err().map(|status| status.message().to_owned());
            if error.is_some() && error != last_error {
                tracing::warn!(error, "cannot copy all uploads to this replica");
            }
            last_error = error;
        }
    }

    async fn sync(&self) -> Result<(), Status> {
        let state = self.shared.state();
        let sweep = move |store: &Store| {
            let live: BTreeSet<u64> = state.uploads.iter().map(|(_, upload)| upload.serial).collect();
            // Higher numbers belong to entries that this replica has yet to apply.
            store.remove_if(|serial| serial < state.meta.next_upload && !live.contains(&serial))?;
            let (held, mut missing) = (store.list()?, durable(&state));
            missing.retain(|archive| !held.contains(&archive.serial));
            Ok(missing)
        };
        let mut result = Ok(());
        for archive in self.store.run(sweep).await? {
            result = result.and(self.ensure(archive).await);
        }
        result
    }
}
