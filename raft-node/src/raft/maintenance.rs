//! Background tasks of a replica: they purge the log, make snapshots when it has grown by bytes, promote learners that
//! have caught up, hand leadership over when the disk is full or stuck, and note the membership in the directory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::metrics::RaftServerMetrics;
use openraft::{ChangeMembers, Instant as _, RaftMetrics, ServerState};
use tokio::sync::{Mutex, MutexGuard, watch};

use super::Raft;
use super::election_timeout::ElectionTimeout;
use super::openraft_config::SNAPSHOT_BYTES;
use super::state::machine::Shared;
use super::transport::pool::Pool;
use super::types::{Peer, TypeConfig};
use crate::data_dir::identity::{DataDir, Identity, Stage};
use crate::data_dir::members_file;
use crate::files::uploads::Uploads;
use crate::log::LogReader;
use crate::runtime::blocking;

/// Time between tries while another change is being committed.
const CHANGE_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Time between two checks of the members, and of the disk.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A learner that lacks fewer entries than this counts as caught up, since they replicate in a moment.
const MAX_LEARNER_LAG: u64 = 1_000;
/// A disk that made nothing durable for this long is stuck; slow disks take a second.
const DISK_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A replica that has not answered for this long does not count as alive, with the default election timeout.
const LIVENESS_TIMEOUT: Duration = Duration::from_millis(900);
/// A membership change is given up after this time. It may still happen later.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Purges the log and triggers snapshots as the watermarks advance, until openraft stops.
pub async fn keep_log_short(raft: Raft, shared: Arc<Shared>) {
    let mut marks = shared.marks();
    loop {
        let (purge, bytes) = {
            let marks = marks.borrow_and_update();
            (marks.purgeable(), marks.bytes_since_snapshot)
        };
        let purged = raft.data_metrics().borrow_watched().purged.map(|id| id.index);
        if let Some(upto) = purge.filter(|upto| Some(*upto) > purged)
            && let Err(err) = raft.trigger().purge_log(upto).await
        {
            tracing::debug!(%err, "the log is not purged any more");
            return;
        }
        if bytes >= SNAPSHOT_BYTES {
            shared.count_bytes_anew();
            if raft.trigger().snapshot().await.is_err() {
                return;
            }
        }
        if marks.changed().await.is_err() {
            return;
        }
    }
}

/// Repairs a log in which another program emptied files. The state is in memory, so a snapshot and an image of it
/// replace the lost entries.
pub async fn outlive_emptied(raft: Raft, shared: Arc<Shared>, mut emptied: watch::Receiver<Option<u64>>) {
    let marks = shared.marks();
    loop {
        let Ok(lost) = emptied.wait_for(Option::is_some).await.map(|lost| *lost) else { return };
        let (snapshot, image) = {
            let marks = marks.borrow();
            (marks.newest_snapshot, marks.image)
        };
        let triggered = match lost {
            Some(upto) if snapshot.min(image) >= lost => raft.trigger().purge_log(upto).await,
            // openraft makes only one snapshot at a time.
            _ if snapshot < lost && shared.applied().borrow().has(lost.unwrap_or(0)) => raft.trigger().snapshot().await,
            _ => Ok(()),
        };
        if triggered.is_err() {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Serializes membership changes. Clones share the lock.
#[derive(Clone)]
pub struct MembershipChanges {
    raft: Raft,
    pool: Pool,
    uploads: Uploads,
    turn: Arc<Mutex<()>>,
}

/// Why a change was not made. After [`ChangeError::Late`] it may still happen.
#[derive(Debug)]
pub enum ChangeError {
    Late,
    /// The number of uploads that a majority of the new voters would not hold.
    Uploads(usize),
    Raft(RaftError<TypeConfig, ClientWriteError<TypeConfig>>),
}

impl MembershipChanges {
    pub fn new(raft: Raft, pool: Pool, uploads: Uploads) -> Self {
        Self { raft, pool, uploads, turn: Arc::default() }
    }

    /// Blocks membership changes while the guard is held.
    pub async fn turn(&self) -> MutexGuard<'_, ()> {
        self.turn.lock().await
    }

    /// Takes the lock, and waits until the change is committed. With `retain`, removed voters stay as learners.
    pub async fn make(&self, change: ChangeMembers<u64, Peer>, retain: bool) -> Result<(), ChangeError> {
        let made = async {
            let _turn = self.turn.lock().await;
            // Simulations have no uploads.
            #[cfg(not(feature = "simulated"))]
            self.check_uploads(&change).await?;
            loop {
                match self.raft.change_membership(change.clone(), retain).await {
                    // A change that an earlier leader began is still being committed.
                    Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                        ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
                    ))) => tokio::time::sleep(CHANGE_RETRY_DELAY).await,
                    made => return made.map(|_| ()).map_err(ChangeError::Raft),
                }
            }
        };
        tokio::time::timeout(CHANGE_TIMEOUT, made).await.unwrap_or(Err(ChangeError::Late))
    }

    /// Fails unless a majority of the new voters holds each upload. Otherwise replacing replicas one by one could lose
    /// it.
    async fn check_uploads(&self, change: &ChangeMembers<u64, Peer>) -> Result<(), ChangeError> {
        const CATCH_UP_TIME: Duration = Duration::from_millis(1_500);
        let config = self.raft.metrics().borrow_watched().membership_config.clone();
        let current = config.membership().get_joint_config().last().cloned().unwrap_or_default();
        let voters = match change {
            ChangeMembers::AddVoterIds(ids) if !ids.is_empty() => &current | ids,
            ChangeMembers::RemoveVoters(ids) => &current - ids,
            _ => return Ok(()),
        };
        // No upload is confirmed while the lock is held, so slightly lagging replicas can catch up.
        let deadline = tokio::time::Instant::now() + CATCH_UP_TIME;
        loop {
            match self.uploads.underreplicated(&voters).await {
                0 => return Ok(()),
                count if tokio::time::Instant::now() > deadline => return Err(ChangeError::Uploads(count)),
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// While this replica leads: completes changes that an earlier leader left half done, promotes learners that have
    /// caught up, and writes members' new addresses into the membership.
    pub async fn look_after_members(self) {
        let mut ticker = tokio::time::interval(POLL_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticker.tick().await;
            // A change under way looks half done, too, but its caller completes it.
            if self.turn.try_lock().is_err() {
                continue;
            }
            let (voters, moved) = {
                let metrics = self.raft.metrics();
                let metrics = metrics.borrow_watched();
                (next_voters(&self.raft, &metrics), self.moved(&metrics))
            };
            if !moved.is_empty() {
                match self.make(ChangeMembers::SetNodes(moved.clone()), true).await {
                    Ok(()) => tracing::info!(?moved, "updated the member addresses"),
                    Err(err) => tracing::debug!(?moved, ?err, "new addresses could not be noted yet"),
                }
                continue;
            }
            let Some(voters) = voters else { continue };
            match self.make(ChangeMembers::AddVoterIds(voters.clone()), false).await {
                Ok(()) => tracing::info!(?voters, "completed the membership change with these additional voters"),
                Err(err) => tracing::debug!(?voters, ?err, "the membership could not be settled yet"),
            }
        }
    }
}

impl MembershipChanges {
    /// New addresses that the leader must write into the membership.
    fn moved(&self, metrics: &RaftMetrics<TypeConfig>) -> BTreeMap<u64, Peer> {
        let membership = metrics.membership_config.membership();
        if metrics.state != ServerState::Leader || metrics.membership_config != metrics.committed_membership_config {
            return BTreeMap::new();
        }
        let mut moved = self.pool.with_book(|book| book.changed_addresses());
        moved.retain(|id, peer| membership.get_node(id).is_some_and(|noted| noted != peer));
        moved
    }
}

/// The learners to promote; an empty set completes a change that was left half done.
fn next_voters(raft: &Raft, metrics: &RaftMetrics<TypeConfig>) -> Option<BTreeSet<u64>> {
    if metrics.state != ServerState::Leader || metrics.membership_config != metrics.committed_membership_config {
        return None;
    }
    if metrics.membership_config.membership().get_joint_config().len() > 1 {
        return Some(BTreeSet::new());
    }
    caught_up_learner(raft, metrics).map(|id| BTreeSet::from([id]))
}

fn caught_up_learner(raft: &Raft, metrics: &RaftMetrics<TypeConfig>) -> Option<u64> {
    let (replication, last) = (metrics.replication.as_ref()?, metrics.last_log_index?);
    metrics.membership_config.membership().non_write_voter_ids().find(|id| {
        let matched = replication.get(id).copied().flatten();
        matched.is_some_and(|matched| matched.index + MAX_LEARNER_LAG >= last) && is_alive(raft, metrics, *id)
    })
}

/// How long a replica may be silent and still count as alive.
pub fn liveness_timeout(raft: &Raft) -> Duration {
    ElectionTimeout::of(raft).extend(LIVENESS_TIMEOUT)
}

/// Whether a replica answered recently, as the leader sees it.
pub fn is_alive(raft: &Raft, metrics: &RaftMetrics<TypeConfig>, id: u64) -> bool {
    if id == metrics.id {
        return true;
    }
    let heard = metrics.heartbeat.as_ref().and_then(|heard| heard.get(&id).copied().flatten());
    heard.is_some_and(|heard| heard.elapsed() < liveness_timeout(raft))
}

/// The live voter that has most of the log, except this replica. Ties go to the latest response, because a voter that
/// just died still counts as alive.
pub fn successor(raft: &Raft, metrics: &RaftMetrics<TypeConfig>) -> Option<u64> {
    let replication = metrics.replication.as_ref()?;
    let others = metrics.membership_config.voter_ids().filter(|id| *id != metrics.id && is_alive(raft, metrics, *id));
    let heard = |id: &u64| metrics.heartbeat.as_ref()?.get(id).copied().flatten().map(|at| *at);
    others.max_by_key(|id| (replication.get(id).copied().flatten(), heard(id)))
}

/// Reports a full disk when the log or the image waits for space. The image may wait while the log still has room in
/// its segment.
pub async fn watch_disk(mut log: watch::Receiver<bool>, mut image: watch::Receiver<bool>, full: watch::Sender<bool>) {
    loop {
        let now = *log.borrow_and_update() || *image.borrow_and_update();
        full.send_if_modified(|known| std::mem::replace(known, now) != now);
        let goes_on = tokio::select! {
            changed = log.changed() => changed.is_ok(),
            changed = image.changed() => changed.is_ok(),
        };
        if !goes_on {
            return;
        }
    }
}

/// Hands leadership over while the disk is full, since another replica may have space. If every disk is full,
/// leadership comes back, and stays longer each time.
pub async fn step_down_when_full(raft: Raft, full: watch::Receiver<bool>) {
    let log_transfer = |to| {
        tracing::error!(
            to,
            "the disk is full: transferring leadership. Free some space, and this replica resumes automatically"
        );
    };
    step_down_while(raft, full, async |_| true, log_transfer).await;
}

/// Hands leadership over while `reason` holds, to a live successor for which `fits` returns true.
pub async fn step_down_while<F: Future<Output = bool>>(
    raft: Raft,
    mut reason: watch::Receiver<bool>,
    fits: impl Fn(u64) -> F,
    log_transfer: impl Fn(u64),
) {
    let mut backoff = TransferBackoff::default();
    loop {
        if !*reason.borrow() {
            backoff = TransferBackoff::default();
        }
        if reason.wait_for(|holds| *holds).await.is_err() {
            return;
        }
        let to = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.state == ServerState::Leader).then(|| successor(&raft, &metrics)).flatten()
        };
        if let Some(to) = to
            && fits(to).await
            && backoff.is_over(Instant::now())
        {
            log_transfer(to);
            if raft.trigger().transfer_leader(to).await.is_err() {
                return;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Hands leadership over if the disk takes entries but makes none durable: a frozen file system, or a controller that
/// hangs. The followers continue without this replica, which logs the reason.
pub async fn step_down_when_stuck(raft: Raft, mut durable: watch::Receiver<Option<u64>>, full: watch::Receiver<bool>) {
    let mut since: Option<Instant> = None;
    let mut backoff = TransferBackoff::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (to, last, is_over) = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            let leads = metrics.state == ServerState::Leader;
            (
                leads.then(|| successor(&raft, &metrics)).flatten(),
                metrics.last_log_index,
                metrics.running_state.is_err(),
            )
        };
        if is_over {
            return;
        }
        let moved = durable.has_changed().unwrap_or(false);
        if *durable.borrow_and_update() >= last || moved || *full.borrow() {
            (since, backoff) = (None, TransferBackoff::default());
            continue;
        }
        let stuck = since.get_or_insert_with(Instant::now).elapsed();
        if stuck >= DISK_STALL_TIMEOUT && backoff.is_over(Instant::now()) {
            tracing::error!(
                seconds = stuck.as_secs(),
                to,
                "this replica's disk is not responding, so writes cannot be synced and it cannot lead. Check the \
                 disk, and whether its file system is frozen"
            );
            if let Some(to) = to
                && raft.trigger().transfer_leader(to).await.is_err()
            {
                return;
            }
        }
    }
}

/// Exponential backoff between leadership transfers, since leadership comes back if no other replica does better.
#[derive(Default)]
pub struct TransferBackoff {
    /// The start and length of the current delay.
    now: Option<(Instant, Duration)>,
    next: Duration,
}

impl TransferBackoff {
    const INITIAL_DELAY: Duration = Duration::from_secs(2);
    const MAX_DELAY: Duration = Duration::from_secs(120);

    /// Whether the current delay has elapsed; if so, doubles the next one. Polled while the replica leads.
    pub fn is_over(&mut self, now: Instant) -> bool {
        let (since, delay) = *self.now.get_or_insert((now, self.next));
        let over = now.duration_since(since) >= delay;
        if over {
            self.now = None;
            self.next = (self.next * 2).clamp(Self::INITIAL_DELAY, Self::MAX_DELAY);
        }
        over
    }
}

/// Notes in the identity that the group's membership includes this replica, once its own log holds that entry. From
/// then on an empty log means that entries were lost.
pub async fn note_membership(
    raft: Raft,
    home: Arc<DataDir>,
    identity: Identity,
    mut durable: watch::Receiver<Option<u64>>,
) {
    if identity.stage == Stage::Member {
        return;
    }
    let mut metrics = raft.metrics();
    let named = metrics
        .wait_until(|metrics| metrics.committed_membership_config.membership().get_node(&identity.replica).is_some());
    let Ok(named_at) = named.await.map(|metrics| metrics.committed_membership_config.log_id().map(|id| id.index))
    else {
        return;
    };
    if durable.wait_for(|durable| *durable >= named_at).await.is_err() {
        return;
    }
    let written = blocking(move || home.write(&Identity { stage: Stage::Member, ..identity })).await;
    match written {
        Ok(Ok(())) => {}
        Ok(Err(err)) => tracing::error!(%err, "failed to update the identity file"),
        Err(err) => tracing::error!(%err, "failed to update the identity file"),
    }
}

/// Notes the group's members whenever they change.
pub async fn note_members(raft: Raft, home: Arc<DataDir>) {
    let mut noted = members_file::load_members(&home);
    let mut metrics = raft.server_metrics();
    loop {
        let changed = metrics.wait_until(|metrics| {
            let members = || metrics.committed_membership_config.membership().nodes();
            members().next().is_some() && !members().eq(noted.iter())
        });
        let Ok(changed) = changed.await else { return };
        noted = members_of(&changed);
        let (home, members) = (home.clone(), noted.clone());
        let written = blocking(move || members_file::save_members(&home, &members)).await;
        if let Err(what) = written.map_err(|err| err.to_string()).and_then(|done| done.map_err(|err| err.to_string())) {
            tracing::warn!(what, "failed to save the member list");
        }
    }
}

fn members_of(metrics: &RaftServerMetrics<TypeConfig>) -> BTreeMap<u64, Peer> {
    metrics.committed_membership_config.membership().nodes().map(|(id, peer)| (*id, peer.clone())).collect()
}

/// Stops openraft once this replica has failed, since its answers could differ from the other replicas'.
pub async fn stop_when_failed(raft: Raft, shared: Arc<Shared>) {
    let mut failed = shared.failed();
    if failed.wait_for(|failed| failed.is_some()).await.is_ok() && raft.shutdown().await.is_err() {
        tracing::warn!("the Raft core did not shut down cleanly");
    }
}

/// Stops the replica once its log has stopped: openraft notices that only at its next write.
pub async fn stop_with_log(log: LogReader, shared: Arc<Shared>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Some(why) = log.why_stopped() {
            return shared.fail(why.to_string());
        }
    }
}

/// Reports when openraft ends by itself, after an error of the log or of the state machine.
pub async fn report_death(raft: Raft, shared: Arc<Shared>) {
    // Only the full metrics give the reason, but they would wake this task several times for each entry.
    let _ = raft.server_metrics().wait_until(|server| server.state == ServerState::Shutdown).await;
    let mut metrics = raft.metrics();
    let dead =
        metrics.wait_until(|metrics| metrics.running_state.is_err()).await.map(|metrics| metrics.running_state.clone());
    match dead {
        Ok(Err(openraft::errors::Fatal::Stopped) | Ok(())) => {}
        Ok(Err(fatal)) => shared.fail(fatal.to_string()),
        // openraft gives no reason after a panic.
        Err(_) => shared.fail("the Raft core failed: see the log above".to_owned()),
    }
}
