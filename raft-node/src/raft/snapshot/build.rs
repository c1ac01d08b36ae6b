//! Builds snapshots for openraft. Corrupt history is repaired first; until an intact copy is found the replica keeps
//! running, but its log is not purged.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::storage::RaftSnapshotBuilder;
use statemachine::storage::snapshot::Manifest;

use crate::raft::state::history_repair::RepairerSlot;
use crate::raft::state::machine::Shared;
use crate::raft::transport::wire;
use crate::raft::types::{Snapshot, SnapshotFiles, SnapshotMeta, TypeConfig, log_id};
use crate::runtime::blocking;

/// Time between tries while damaged history has no copy.
const REPAIR_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Writes a snapshot of the state at the moment when the writing begins.
pub struct Builder {
    shared: Arc<Shared>,
    repairer: RepairerSlot,
}

impl Builder {
    pub fn new(shared: Arc<Shared>, repairer: RepairerSlot) -> Self {
        Self { shared, repairer }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotFiles;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        loop {
            let shared = self.shared.clone();
            let written = blocking(move || shared.when_there_is_room(|| shared.write_snapshot()));
            let error = match written.await.map_err(io::Error::other)? {
                Ok(files) => return Ok(Snapshot { meta: meta(&files.manifest)?, snapshot: files }),
                Err(error) => error,
            };
            let Some(bucket) = error.damaged_bucket() else { return Err(io::Error::other(error)) };
            tracing::warn!(%error, "a snapshot is waiting for the repair of damaged history");
            if let Err(why) = self.repairer.repair(bucket).await {
                tracing::error!(%error, %why, "snapshots and log compaction are paused until this history is repaired");
                tokio::time::sleep(REPAIR_RETRY_DELAY).await;
            }
        }
    }
}

/// A snapshot's metadata for openraft, from its manifest.
pub(crate) fn meta(manifest: &Manifest) -> io::Result<SnapshotMeta> {
    let unreadable = |what: String| io::Error::other(format!("membership in a snapshot's manifest: {what}"));
    let bytes = hex::decode(&manifest.membership).map_err(|_| unreadable("it is not hex".to_owned()))?;
    let last_membership = wire::decode(Bytes::from(bytes)).map_err(|err| unreadable(err.to_string()))?;
    let at = manifest.position;
    Ok(SnapshotMeta { last_log_id: Some(log_id(at.term, at.leader, at.index)), last_membership })
}
