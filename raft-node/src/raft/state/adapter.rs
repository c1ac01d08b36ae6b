//! openraft's handle to the state machine: passes on entries, answers and snapshots. `machine` does the work.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use statemachine::State;

use super::history_repair::RepairerSlot;
use super::machine::{Shared, payload_len, position};
use crate::raft::snapshot::build::{Builder, meta};
use crate::raft::transport::wire;
use crate::raft::types::{LogId, Snapshot, SnapshotFiles, SnapshotMeta, StoredMembership, TypeConfig};
use crate::runtime::blocking;

pub struct StateMachine {
    shared: Arc<Shared>,
    repairer: RepairerSlot,
}

impl StateMachine {
    pub fn new(shared: Arc<Shared>, repairer: RepairerSlot) -> Self {
        Self { shared, repairer }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFiles;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let state = self.shared.state();
        Ok((position(&state), membership(&state)?))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let mut bytes = 0;
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let reply = self.shared.apply(&entry).inspect_err(|err| self.shared.fail(err.to_string()))?;
            bytes += payload_len(&entry) as u64;
            // The proposer checks commands against the published level, and the caller that raised it may propose next.
            if self.shared.has_unpublished_level() {
                self.shared.publish(std::mem::take(&mut bytes));
            }
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        self.shared.publish(bytes);
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder::new(self.shared.clone(), self.repairer.clone())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFiles) -> io::Result<()> {
        let shared = self.shared.clone();
        tracing::info!(last = ?meta.last_log_id, dir = %snapshot.dir().display(), "installed a snapshot");
        let installed = blocking(move || shared.when_there_is_room(|| shared.install(&snapshot))).await;
        let installed = installed.map_err(io::Error::other).and_then(|done| done.map_err(io::Error::other));
        installed.inspect_err(|err| self.shared.fail(err.to_string()))
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        // A snapshot whose files are gone is returned as well, since openraft needs one. Sending it fails, and openraft
        // asks again.
        let Some(files) = self.shared.newest_snapshot().or_else(|| self.shared.current().clone()) else {
            return Ok(None);
        };
        Ok(Some(Snapshot { meta: meta(&files.manifest)?, snapshot: files }))
    }
}

fn membership(state: &State) -> io::Result<StoredMembership> {
    if state.meta.membership.is_empty() {
        return Ok(StoredMembership::default());
    }
    wire::decode(Bytes::copy_from_slice(&state.meta.membership))
        .map_err(|err| io::Error::other(format!("stored membership: {err}")))
}
