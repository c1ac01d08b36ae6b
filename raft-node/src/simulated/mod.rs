//! Runs real replicas inside the Raft simulator: in the runtime of a simulated host, on a simulated network, and on a
//! disk that is durable when the simulator says so. The simulator decides which faults happen and what is checked.
//!
//! Only what a simulation can't have is replaced: sockets (`sockets`) and threads (the log's by `disk`, the image's by
//! a task, and blocking work runs in place). Clocks and random numbers come from the process, for which the simulator
//! substitutes its own.

pub mod disk;
pub(crate) mod sockets;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use crate::data_dir::LOG_DIR;
use crate::data_dir::copy_detection::{self, DirOrigin};
use crate::data_dir::identity::{ClusterId, DataDir, Identity, IdentityError, Stage};
use crate::log::{EntryId, LogState, Vote};
use crate::raft::transport::service;
use crate::replica::Replica;
use crate::startup::assemble::ReplicaResources;
use crate::startup::bootstrap;
use crate::startup::options::{Options, StartError};

pub use sockets::PORT;

/// The parts of a running replica besides its handles. Dropping this stops the replica at once.
pub struct Running(#[expect(dead_code, reason = "held until it is dropped")] ReplicaResources);

/// Makes the directory of a replica that founds a group, or that waits to be added to one.
pub fn make(dir: &Path, cluster: [u8; 16], replica: u64, founds: bool) -> Result<(), IdentityError> {
    let stage = if founds { Stage::Founding } else { Stage::Joining };
    DataDir::lock(dir)?.write(&Identity { cluster: ClusterId(cluster), replica, stage })
}

/// Recovers a replica from its directory and lets it take part, on this host of the simulation.
pub async fn start(options: Options) -> Result<(Replica, Running), StartError> {
    let (replica, rest) = bootstrap::start_here(options).await?;
    Ok((replica, Running(rest)))
}

/// Loses large packets to these hosts from this call on; small ones arrive.
pub fn narrow(hosts: BTreeSet<String>) {
    sockets::narrow(hosts);
}

/// Whether a directory is a copy whose replica has not caught up yet.
pub fn is_copy(dir: &Path) -> bool {
    copy_detection::detect(dir).is_ok_and(|place| place == DirOrigin::Copy)
}

/// The directory of a replica's log.
pub fn log_dir(dir: &Path) -> PathBuf {
    dir.join(LOG_DIR)
}

/// A log's entry at one index, comparable between replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    pub id: EntryId,
    /// Hash of the entry's kind and data.
    pub hash: u64,
}

/// Methods for the simulator alone.
impl Replica {
    /// The term in which this replica believes to lead, even if its leadership has not begun yet.
    pub fn leads(&self) -> Option<u64> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.state == ServerState::Leader).then_some(metrics.current_term)
    }

    /// Whether a membership change is half done, as far as this replica knows.
    pub fn is_in_joint_state(&self) -> bool {
        let metrics = self.inner.raft.metrics();
        metrics.borrow_watched().membership_config.membership().get_joint_config().len() > 1
    }

    /// The vote that the replica would find after a restart.
    pub fn vote(&self) -> Option<Vote> {
        self.log().reader().vote()
    }

    pub fn log_state(&self) -> LogState {
        self.log().reader().state()
    }

    /// The last log index that is durable here.
    pub fn durable(&self) -> Option<u64> {
        *self.log().durable_index().borrow()
    }

    /// The entry at `index`; `None` if it was purged, or does not exist yet.
    pub fn written(&self, index: u64) -> Option<Written> {
        let record = self.log().reader().read(index..index + 1, usize::MAX).ok()?.pop()?;
        let hash = u64::from(crc32fast::hash(&record.data)) << 8 | u64::from(record.tag);
        Some(Written { id: record.id, hash })
    }

    /// Requests a snapshot of the applied state, as another replica would; true if there is one.
    pub async fn has_snapshot_of_now(&self) -> bool {
        let applied = self.applied().borrow().index;
        service::snapshot_of(self.raft(), self.shared(), applied).await.is_ok()
    }
}
