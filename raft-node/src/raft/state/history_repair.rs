//! Repairs damaged history of this replica, from its own snapshots or else from the other replicas' rows, one hour of
//! history at a time. `statemachine::storage::repair` decides which copies are valid.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use statemachine::storage::{self, Copies, StateImage, StorageError};
use statemachine::{JobId, State};
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tonic::Status;

use super::machine::Shared;
use crate::raft::snapshot::transfer::MAX_HISTORY_JOBS;
use crate::raft::transport::pool::Pool;
use crate::raft::types::{Peer, TypeConfig};

/// openraft's metrics, which name the group's members.
type Metrics = WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>;

/// Why damaged history could not be repaired yet.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("a snapshot is being installed")]
    Installing,
    #[error("{missing} rows were found in neither a local snapshot nor another replica{}", .last.as_ref().map(|last| format!(" ({last})")).unwrap_or_default())]
    NoCopy { missing: usize, last: Option<String> },
    #[error("{0}")]
    Internal(String),
}

/// A shared slot for the repairer. It is filled late, because openraft needs it for snapshots but starts first.
#[derive(Clone, Default)]
pub struct RepairerSlot(Arc<OnceLock<HistoryRepairer>>);

impl RepairerSlot {
    pub fn set(&self, repairer: HistoryRepairer) {
        // A replica sets its repairer only once.
        let _ = self.0.set(repairer);
    }

    /// See [`HistoryRepairer::repair`].
    pub async fn repair(&self, bucket: u32) -> Result<(), RepairError> {
        match self.0.get() {
            Some(repairer) => repairer.repair(bucket).await,
            None => Err(RepairError::Internal("the replica is starting".to_owned())),
        }
    }
}

/// Repairs history when a reader finds damage. Clones share it.
#[derive(Clone)]
pub struct HistoryRepairer(Arc<Inner>);

struct Inner {
    shared: Arc<Shared>,
    pool: Pool,
    metrics: Metrics,
    runtime: Handle,
    /// Lets one repair run at a time, so that a second reader of the same damage finds it repaired.
    one: Mutex<()>,
}

impl HistoryRepairer {
    /// Must be called on Raft's runtime, which the repairer uses to contact peers.
    pub fn new(shared: Arc<Shared>, pool: Pool, metrics: Metrics) -> Self {
        Self(Arc::new(Inner { shared, pool, metrics, runtime: Handle::current(), one: Mutex::new(()) }))
    }

    /// Repairs an hour of history.
    pub async fn repair(&self, bucket: u32) -> Result<(), RepairError> {
        let this = self.clone();
        let mended = self.0.runtime.spawn(async move {
            let _one = this.0.one.lock().await;
            this.0.mend(bucket).await
        });
        mended.await.map_err(|error| RepairError::Internal(error.to_string()))?
    }
}

impl Inner {
    async fn mend(&self, bucket: u32) -> Result<(), RepairError> {
        let image = self.shared.image().ok_or(RepairError::Installing)?;
        let state = self.shared.state();
        let damage = Damage { bucket, state, image };
        let (damage, missing) = damage.survey().await?;
        let dir = self.shared.dir().to_owned();
        let (mut copies, missing) = blocking(move || {
            let copies = storage::copies_in_snapshots(&dir, bucket, &missing)?;
            Ok((copies, missing))
        })
        .await?;
        let mut last = None;
        if copies.len() < missing.len() {
            for (id, peer) in self.others() {
                if let Err(status) = self.ask(id, &peer, &missing, &mut copies).await {
                    last = Some(format!("{}: {}", peer.peer_addr, status.message()));
                }
            }
        }
        if copies.len() < missing.len() {
            return Err(RepairError::NoCopy { missing: missing.len() - copies.len(), last });
        }
        let rows = copies.len();
        blocking(move || damage.image.repair_history(&damage.state, bucket, &copies)).await?;
        tracing::warn!(bucket, rows, "repaired damaged job history");
        Ok(())
    }

    /// Adds a peer's copies of the rows that are still missing.
    async fn ask(&self, id: u64, peer: &Peer, missing: &BTreeSet<JobId>, copies: &mut Copies) -> Result<(), Status> {
        let wanted: Vec<u64> = missing.iter().filter(|job| !copies.contains_key(job)).map(|job| job.0).collect();
        for jobs in wanted.chunks(MAX_HISTORY_JOBS) {
            let mut rows = self.pool.fetch_history(id, peer, jobs.to_vec()).await?;
            while let Some(row) = rows.message().await? {
                if missing.contains(&JobId(row.job_id)) {
                    copies.insert(JobId(row.job_id), row.row.to_vec());
                }
            }
        }
        Ok(())
    }

    fn others(&self) -> BTreeMap<u64, Peer> {
        let metrics = self.metrics.borrow_watched();
        let nodes = metrics.membership_config.membership().nodes();
        nodes.filter(|(id, _)| **id != self.pool.me()).map(|(id, peer)| (*id, peer.clone())).collect()
    }
}

/// An hour of history in which something can't be read.
struct Damage {
    bucket: u32,
    state: State,
    image: Arc<StateImage>,
}

impl Damage {
    async fn survey(self) -> Result<(Self, BTreeSet<JobId>), RepairError> {
        blocking(move || {
            let missing = self.image.missing_history(&self.state, self.bucket)?;
            Ok((self, missing))
        })
        .await
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, RepairError> {
    let ran = crate::runtime::blocking(work).await;
    Ok(ran.map_err(|error| RepairError::Internal(error.to_string()))??)
}
