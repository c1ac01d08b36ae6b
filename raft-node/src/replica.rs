//! The handle to a running replica, for the APIs and the leader's loops. Its public methods expose no openraft types.
//! `startup` creates it, and `membership` adds and removes members.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use statemachine::storage::StateImage;
use statemachine::{Cmd, Outcome, State};
use tokio::runtime::Runtime;
use tokio::sync::{oneshot, watch};
use trust::{Authority, Certificate, Tls};

use crate::auth::ca_key::Keys;
use crate::auth::key_rotation::KeyRotation;
use crate::data_dir::identity::{ClusterId, DataDir, Identity};
use crate::files::uploads::Uploads;
use crate::leadership::Leadership;
use crate::linearizable_read::{ReadError, Reads};
use crate::log::Log;
use crate::proposer::{self, ProposeError, Proposer};
use crate::raft::Raft;
use crate::raft::election_timeout::ElectionTimeout;
use crate::raft::maintenance::MembershipChanges;
use crate::raft::state::history_repair::{HistoryRepairer, RepairError};
use crate::raft::state::image_writer::Writer;
use crate::raft::state::machine::Shared;
use crate::raft::transport::peer_discovery::PeerDiscovery;
use crate::raft::transport::pool::Pool;
use crate::runtime::on_own_thread;
use crate::wall_clock;

pub use crate::raft::state::machine::{Applied, Digest};
pub use crate::raft::types::Peer;
pub use crate::startup::options::{Mode, Options, StartError};

/// How long a stopping leader lets commands under way finish.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping leader waits for its successor.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// A running replica. Clones are handles to the same one; it stops at once when the last is dropped.
#[derive(Clone)]
pub struct Replica {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) identity: Identity,
    /// `None` in an open cluster.
    pub(crate) keys: Option<Keys>,
    pub(crate) renewal: Arc<KeyRotation>,
    pub(crate) peer_listens: String,
    pub(crate) raft: Raft,
    pub(crate) shared: Arc<Shared>,
    pub(crate) log: Arc<Log>,
    pub(crate) proposer: Proposer,
    pub(crate) reads: Reads,
    pub(crate) changes: MembershipChanges,
    pub(crate) acquaintance: PeerDiscovery,
    pub(crate) repairer: HistoryRepairer,
    pub(crate) uploads: Uploads,
    pub(crate) leadership: watch::Receiver<Option<Leadership>>,
    pub(crate) disk_full: watch::Receiver<bool>,
    /// The parts that end with the replica; `None` once it has ended.
    pub(crate) parts: Mutex<Option<Parts>>,
}

pub(crate) struct Parts {
    /// Dropped before the runtime: its last write needs no task.
    pub(crate) image_writer: Writer,
    pub(crate) stop_server: oneshot::Sender<()>,
    pub(crate) runtime: Runtime,
    pub(crate) home: Arc<DataDir>,
}

impl Replica {
    pub fn id(&self) -> u64 {
        self.inner.identity.replica
    }

    pub fn cluster(&self) -> ClusterId {
        self.inner.identity.cluster
    }

    /// The TLS configuration; `None` in an open cluster, unless it is becoming secure.
    pub fn tls(&self) -> Option<Tls> {
        self.inner.keys.as_ref().map(|keys| keys.tls.clone())
    }

    pub fn is_secure(&self) -> bool {
        self.inner.keys.as_ref().is_some_and(Keys::are_in_force)
    }

    /// Becomes true once new keys are stored and the replica must restart to use them.
    pub fn must_start_again(&self) -> watch::Receiver<bool> {
        self.inner.renewal.is_due()
    }

    pub(crate) fn authority(&self) -> Option<&Authority> {
        self.inner.keys.as_ref().map(|keys| &keys.authority)
    }

    /// This replica's own certificate; `None` in an open cluster.
    pub(crate) fn certificate(&self) -> Option<&Certificate> {
        self.inner.keys.as_ref().map(|keys| &keys.own)
    }

    /// The addresses at which others reach this replica.
    pub fn peer(&self) -> Peer {
        self.pool().own()
    }

    /// Gives this replica new addresses, and tells the others.
    pub fn move_to(&self, place: Peer) {
        self.pool().move_to(place);
    }

    /// The address of Raft's own socket.
    pub fn peer_listens(&self) -> &str {
        &self.inner.peer_listens
    }

    /// The wall time that this replica writes while it leads; see [`PeerClocks::wall_ms`].
    pub(crate) fn wall_ms(&self, leadership: &Leadership) -> i64 {
        self.inner.acquaintance.clocks().wall_ms(leadership)
    }

    /// The group's wall time, as a follower estimates it.
    pub(crate) fn shown_ms(&self) -> i64 {
        self.inner.acquaintance.clocks().shown_ms()
    }

    /// The state with its clocks at the present time. A leader counts cluster time itself.
    pub(crate) fn state_now(&self, leadership: Option<&Leadership>) -> State {
        let mut state = self.state();
        let Some(leadership) = leadership else {
            return wall_clock::as_of(state, self.shown_ms());
        };
        let (clock_ms, wall_ms) = self.inner.acquaintance.clocks().now_ms(leadership);
        let wall_ms = wall_ms.max(state.meta.wall_ms);
        state.meta.move_on(clock_ms, wall_ms);
        state
    }

    /// Real time at present, as this leader counts it; see [`Meta::real_ms`](statemachine::record::Meta::real_ms).
    pub(crate) fn real_ms(&self, leadership: &Leadership) -> u64 {
        let (clock_ms, wall_ms) = self.inner.acquaintance.clocks().now_ms(leadership);
        self.with_state(|state| state.meta.real_at(clock_ms, wall_ms))
    }

    /// Proposes a command; see [`Proposer::propose`].
    pub async fn propose(&self, cmd: Cmd) -> Result<(Outcome, u64), ProposeError> {
        self.inner.proposer.propose(cmd).await
    }

    /// See [`Proposer::propose_in`].
    pub async fn propose_in(&self, cmd: Cmd, term: u64) -> Result<(Outcome, u64), ProposeError> {
        self.inner.proposer.propose_in(cmd, term).await
    }

    pub fn proposer(&self) -> &Proposer {
        &self.inner.proposer
    }

    /// See [`Reads::read_index`].
    pub async fn read_index(&self) -> Result<u64, ReadError> {
        self.inner.reads.read_index().await
    }

    pub fn reads(&self) -> &Reads {
        &self.inner.reads
    }

    /// A clone of the newest applied state, in O(1). It may be stale unless [`Replica::read_index`] was awaited before.
    pub fn state(&self) -> State {
        self.inner.shared.state()
    }

    /// Reads the newest applied state in place. Apply waits meanwhile, so `at` must take microseconds, and must not
    /// apply anything or ask this replica for its state.
    pub fn with_state<T>(&self, at: impl FnOnce(&State) -> T) -> T {
        self.inner.shared.with_state(at)
    }

    /// Like [`Replica::with_state`], but also passes the current cluster time, for checking token expiry.
    pub(crate) fn look_now<T>(&self, at: impl FnOnce(&State, u64) -> T) -> T {
        let wall_ms = self.shown_ms();
        self.with_state(|state| at(state, wall_clock::clock_ms(state, wall_ms)))
    }

    /// The image, which holds the history of jobs that left memory; `None` while a snapshot replaces it. Callers must
    /// not keep it longer than one read, since the replacement waits for them.
    pub fn image(&self) -> Option<Arc<StateImage>> {
        self.inner.shared.image()
    }

    /// Repairs an hour of history that [`Replica::image`] could not read; see [`HistoryRepairer::repair`].
    pub async fn mend_history(&self, bucket: u32) -> Result<(), RepairError> {
        self.inner.repairer.repair(bucket).await
    }

    /// Changes after each batch of applied entries.
    pub fn applied(&self) -> watch::Receiver<Applied> {
        self.inner.shared.applied()
    }

    /// The newest published digest: one for each multiple of 4,096 entries.
    pub fn digest(&self) -> watch::Receiver<Option<Digest>> {
        self.inner.shared.digest()
    }

    /// The reason why this replica must stop, once there is one: an entry that it can't apply, a failing disk, or a
    /// lost log.
    pub fn failed(&self) -> watch::Receiver<Option<String>> {
        self.inner.shared.failed()
    }

    /// This replica's leadership, `None` while it does not lead.
    pub fn leadership(&self) -> watch::Receiver<Option<Leadership>> {
        self.inner.leadership.clone()
    }

    /// Whether this replica leads, and its state holds all that earlier leaders acknowledged.
    pub fn is_leader(&self) -> bool {
        self.inner.leadership.borrow().is_some()
    }

    /// The leader that this replica knows of, unless it is this replica.
    pub fn leader_hint(&self) -> Option<(u64, Peer)> {
        proposer::leader_hint(&self.inner.raft)
    }

    /// Waits until this replica has applied all that the group had committed when the replica started.
    pub async fn recovered(&self, within: Duration) -> Result<(), ReadError> {
        match self.inner.raft.wait_for_recovery(Some(within)).await {
            Ok(_) => Ok(()),
            Err(openraft::metrics::WaitError::ShuttingDown) => Err(ReadError::Stopped),
            Err(openraft::metrics::WaitError::Timeout(..)) => Err(ReadError::NoLeader),
        }
    }

    pub(crate) fn disk_full(&self) -> bool {
        *self.inner.disk_full.borrow()
    }

    /// Its data directory; `None` once it has ended.
    pub(crate) fn dir(&self) -> Option<std::path::PathBuf> {
        Some(self.inner.parts.lock().unwrap_or_else(PoisonError::into_inner).as_ref()?.home.dir().to_owned())
    }

    /// Free bytes on the disk of its directory; `None` once it has ended.
    pub(crate) fn disk_free(&self) -> Option<u64> {
        let disk = rustix::fs::statvfs(self.dir()?).ok()?;
        Some(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.inner.shared
    }

    #[cfg(feature = "simulated")]
    pub(crate) fn log(&self) -> &Log {
        &self.inner.log
    }

    pub(crate) fn pool(&self) -> &Pool {
        self.inner.acquaintance.pool()
    }

    pub(crate) fn raft(&self) -> &Raft {
        &self.inner.raft
    }

    /// Hands leadership over, lets commands under way finish, writes the image, and stops. Other handles then refer to
    /// a stopped replica.
    pub async fn shutdown(&self) {
        let Some(parts) = self.take_parts() else { return };
        self.inner.proposer.close(DRAIN_TIMEOUT).await;
        let timeout = ElectionTimeout::of(&self.inner.raft).extend(HANDOVER_TIMEOUT);
        if let Err(err) = tokio::time::timeout(timeout, self.transfer(None)).await.unwrap_or(Ok(())) {
            tracing::debug!(%err, "no leadership was handed over");
        }
        let Parts { image_writer, stop_server, runtime, home } = parts;
        // The log stops waiting for room on a full disk: none of the entries that wait was acknowledged.
        self.inner.log.give_up_waiting();
        let raft = self.inner.raft.clone();
        let stopped = runtime.spawn(async move { raft.shutdown().await.is_ok() });
        if !stopped.await.unwrap_or(false) {
            tracing::warn!("the Raft core did not shut down cleanly");
        }
        let _ = stop_server.send(());
        on_own_thread(move || {
            image_writer.finish();
            runtime.shutdown_timeout(HANDOVER_TIMEOUT);
            home.record_clean_shutdown();
            drop(home);
        })
        .await;
    }

    /// Stops at once, as if the process were killed: no handover, and no further writes. For tests of what survives.
    pub async fn abort(&self) {
        let Some(Parts { image_writer, stop_server, runtime, home }) = self.take_parts() else { return };
        on_own_thread(move || {
            drop(image_writer);
            drop(stop_server);
            runtime.shutdown_timeout(HANDOVER_TIMEOUT);
            drop(home);
        })
        .await;
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.inner.parts.lock().unwrap_or_else(PoisonError::into_inner).is_none()
    }

    fn take_parts(&self) -> Option<Parts> {
        self.inner.parts.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let parts = self.parts.get_mut().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(Parts { image_writer, stop_server, runtime, home }) = parts {
            drop(stop_server);
            runtime.shutdown_background();
            // Joining the image's thread may wait for a disk, which must not block the caller that drops the last
            // handle.
            std::thread::spawn(move || {
                drop(image_writer);
                drop(home);
            });
        }
    }
}
