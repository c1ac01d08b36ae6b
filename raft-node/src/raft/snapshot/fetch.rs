//! Recovers a replica that lost its image and snapshots, but not its vote and log. If the log begins too late to
//! rebuild the state, the replica asks the others for a snapshot. Until it has one it runs no Raft: it gives no vote,
//! does not campaign and acknowledges nothing. Then it continues from its own vote and log, so it never vouches for
//! less than before.
//!
//! `statemachine::storage` finds out which files were lost; `transfer` transfers files.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use statemachine::record::LogPosition;
use statemachine::storage::{self, Recovered, Source};

use super::transfer::receive_files;
use crate::raft::transport::pool::Pool;
use crate::raft::types::{Peer, SnapshotFiles};
use crate::startup::options::StartError;

/// Time between two rounds of requests to the others.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between log messages while waiting for a snapshot.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// What was lost, and which replicas may have it.
pub struct LostState<'a> {
    pub dir: &'a Path,
    /// The last purged entry of the log, which the snapshot must include.
    pub purged: LogPosition,
    /// The other replicas.
    pub others: BTreeMap<u64, Peer>,
}

/// Waits for a snapshot of another replica, as long as it takes, and makes it this replica's state. An error if there
/// is no replica to ask.
pub async fn from_others(lost: LostState<'_>, pool: &Pool) -> Result<Recovered, StartError> {
    if lost.others.is_empty() {
        return Err(StartError::StateLost { dir: lost.dir.to_owned(), purged: lost.purged.index });
    }
    let dir = lost.dir.to_owned();
    blocking(move || storage::set_snapshots_aside(&dir)).await??;
    let files = wait_for_files(&lost, pool).await;
    let dir = lost.dir.to_owned();
    let source = Source::Snapshot(files.id);
    let (state, image) = blocking(move || storage::install(&dir, &files)).await??;
    Ok(Recovered { state, image, source })
}

async fn wait_for_files(lost: &LostState<'_>, pool: &Pool) -> SnapshotFiles {
    let snapshots = storage::snapshots_dir(lost.dir);
    let mut last_logged: Option<Instant> = None;
    loop {
        for (id, peer) in &lost.others {
            match fetch(pool, *id, peer, lost.purged.index, &snapshots).await {
                Ok(files) => {
                    tracing::info!(from = id, snapshot = %files.id, "restoring the lost state from another replica");
                    return files;
                }
                Err(status) => tracing::debug!(from = id, addr = peer.peer_addr, %status, "no snapshot"),
            }
        }
        if last_logged.is_none_or(|last_logged| last_logged.elapsed() >= LOG_INTERVAL) {
            let others: Vec<&str> = lost.others.values().map(|peer| peer.peer_addr.as_str()).collect();
            tracing::error!(
                dir = %lost.dir.display(), purged = lost.purged.index, ?others,
                "the database and snapshots are damaged or missing: waiting for a snapshot from another replica"
            );
            last_logged = Some(Instant::now());
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn fetch(
    pool: &Pool,
    id: u64,
    peer: &Peer,
    at_least: u64,
    snapshots: &Path,
) -> Result<SnapshotFiles, tonic::Status> {
    let parts = pool.fetch_snapshot(id, peer, at_least).await?;
    let files = receive_files(snapshots, parts).await?;
    if files.id.0.index < at_least {
        return Err(tonic::Status::data_loss(format!("snapshot {} ends before entry {at_least}", files.id)));
    }
    Ok(files)
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, StartError> {
    let ran = crate::runtime::blocking(work).await;
    ran.map_err(|err| StartError::Internal { doing: "take over a snapshot", what: err.to_string() })
}
