//! The agent's decisions about managed checkpoints, without I/O or clocks.
//!
//! A checkpoint version has one *shard* for each node of its attempt. A node gets a *copy* of a shard in two ways:
//!
//! - It *captures* the shard out of a work directory, and then *seals* it: hashes it and syncs it to disk. The job may
//!   continue after the capture, so it does not wait for the slow part.
//! - It *pulls* a sealed copy from another node, when the leader assigns that.
//!
//! In a gang, the node on which the job requests the version is the *caller*. It withholds its capture until the other
//! nodes have theirs, and then reports it only if the job is still waiting. That confirms that all shards show the same
//! moment.
//!
//! At most one sync is in flight. A copy is deleted if the leader calls it obsolete, if it was superseded before the
//! leader heard of it, or if it is damaged or cannot be sealed. A copy that a reply merely omits is [`surplus`].
//!
//! A report covers only the jobs that have changed or still need something, so that its size does not grow with the
//! node's idle copies. It is a full one unless the previous report was answered by a leader that accepts partial ones.

use std::collections::{BTreeMap, BTreeSet};

use job_runtime::checkpoint_log::Response;
use proto::reason::TOKEN_STALE;
use proto::v1::{self, PersistTrigger, SnapshotPhase};
use vocabulary::checkpoint::MAX_SNAPSHOT_BYTES;

use super::surplus::{self, Conditions, SurplusCopy};

/// After this long without the leader, a job on one node saves without it.
const LOCAL_SAVE_DELAY_MS: u64 = 2_000;
/// After this long without the leader, a gang continues without a version.
const GANG_TIMEOUT_MS: u64 = 10_000;
const MAX_CONCURRENT_PULLS: usize = 4;
pub const SEAL_RETRY_INTERVAL_MS: u64 = 5_000;
/// A restart waits for the seal, and the copy may be what fills the disk, so retries must end.
const SEAL_RETRY_TIMEOUT_MS: u64 = 600_000;

/// A shard's token, sequence number and index.
pub type Key = (u64, u64, u32);

pub fn key_of(shard: &v1::Shard) -> Key {
    let v1::ShardId { token, sequence, index } = shard.id.unwrap_or_default();
    (token, sequence, index)
}

/// Whether the shard is for other jobs to read. Its `job_id` is then no job's.
pub fn is_pin(shard: &v1::Shard) -> bool {
    shard.persist() == PersistTrigger::Pin
}

fn job_of(assignment: &v1::ShardAssignment) -> u64 {
    assignment.shard.as_ref().map_or(0, |shard| shard.job_id)
}

fn id_of((token, sequence, index): Key) -> v1::ShardId {
    v1::ShardId { token, sequence, index }
}

/// Slow work on one shard, which the driver runs in the background. Each ends with a call of [`Core::finish`].
#[derive(Clone, Debug, PartialEq)]
pub enum Operation {
    /// Copies the path out of the work directory, and fills in `bytes` and `is_empty`.
    Capture {
        shard: v1::Shard,
        max_bytes: u64,
    },
    /// Hashes and syncs a captured copy, and fills in `digest`.
    Seal(v1::Shard),
    Pull(v1::ShardAssignment),
    /// Fails if the copy does not match its digest.
    Verify(v1::Shard),
}

#[derive(Clone, Debug)]
pub struct OperationError {
    pub message: String,
    /// The operation could not run, which is no evidence against a copy.
    pub is_transient: bool,
    /// As in `ShardFailure`.
    pub blocks_restart: bool,
}

/// What the driver must do after a [`Core::step`].
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    Start(Key, Operation),
    /// Records a copy for a restarted agent. Until it is sealed, it does not survive a reboot.
    Persist(v1::Shard),
    Delete(Key),
    /// Responds to the newest checkpoint of this attempt.
    Respond(u64, Response),
    /// Ends a periodic request with its first response.
    Conclude(Key, Response),
    /// The work directory need no longer await the capture after its attempt's exit.
    EndCapture(u64),
    /// Deletes the checkpoints' files in a work directory. If that must wait, call [`Core::track`] again.
    Prune(v1::CheckpointDirectory),
    /// Leaves those files to be ordinary results.
    Untrack(v1::CheckpointDirectory),
}

/// What the cluster knows of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    /// No report of it has had a reply.
    Unreported,
    /// The cluster may count on it.
    Listed,
    Surplus {
        since_ms: u64,
    },
}

#[derive(Clone, Debug)]
struct LocalCopy {
    shard: v1::Shard,
    standing: Standing,
    audits: u32,
    /// `None` unless its last seal failed.
    retry: Option<SealRetry>,
}

#[derive(Clone, Copy, Debug, Default)]
struct SealRetry {
    /// Since the first failure.
    elapsed_ms: u64,
    is_due: bool,
}

impl LocalCopy {
    fn new(shard: v1::Shard, standing: Standing) -> Self {
        Self { shard, standing, audits: 0, retry: None }
    }

    fn is_sealed(&self) -> bool {
        !self.shard.digest.is_empty()
    }

    /// An unreported copy may yet be dropped. It is reported as unsealed, so it cannot become durable if the reply is
    /// lost.
    fn report(&self) -> v1::Shard {
        let digest = if self.standing == Standing::Unreported { Default::default() } else { self.shard.digest.clone() };
        v1::Shard { digest, ..self.shard.clone() }
    }
}

/// A request of a job on this node for a new version.
#[derive(Clone, Debug, Default)]
struct Request {
    shard: v1::Shard,
    /// The local capture, which is withheld until the other nodes have theirs.
    captured: Option<Result<v1::Shard, String>>,
    status: Option<v1::SnapshotStatus>,
    /// `None` while the job waits.
    response: Option<Response>,
}

/// The node's copies, its jobs' requests, and the leader's assignments. The driver feeds it events:
///
/// - [`Self::begin_sync`] makes a report for the leader, and [`Self::end_sync`] takes the reply.
/// - [`Self::finish`] takes the result of an [`Operation`].
/// - [`Self::step`] follows each event, and returns the [`Action`]s that are due.
///
/// At most one operation runs for each shard. Since the type has no I/O, the simulation runs the same decisions as
/// the agent.
#[derive(Clone, Debug, Default)]
pub struct Core {
    copies: BTreeMap<Key, LocalCopy>,
    /// By token.
    directories: BTreeMap<u64, v1::CheckpointDirectory>,
    requests: BTreeMap<Key, Request>,
    /// The shards that the leader wants on this node, by its last reply about each job.
    assignments: BTreeMap<Key, v1::ShardAssignment>,
    running: BTreeMap<Key, Operation>,
    /// Errors that the leader has yet to hear of.
    failures: BTreeMap<Key, v1::ShardFailure>,
    /// Shards that arrived with the wrong digest, until the leader has heard of them.
    suspects: BTreeSet<Key>,
    /// The size limit of a capture; `None` until the first reply.
    max_bytes: Option<u64>,
    /// Returned by the next step.
    actions: Vec<Action>,
    needs_sync: bool,
    /// The jobs that have changed here or in the cluster since the last report; `None` = any may have.
    changed_jobs: Option<BTreeSet<u64>>,
    /// The last report has had a reply, which allows a partial one.
    may_report_partially: bool,
    /// Of the last report.
    sequence: u64,
}

/// A persistent directory stays in use until its attempt's exit, so only that capture lists its files as saved.
pub fn directory_after_capture(shard: &v1::Shard, captured: Option<&v1::Shard>) -> v1::CheckpointDirectory {
    let lists_files = matches!(shard.persist(), PersistTrigger::None | PersistTrigger::Exit);
    let has_saved = lists_files && captured.is_some_and(|captured| !captured.is_empty);
    v1::CheckpointDirectory { token: key_of(shard).0, job_id: shard.job_id, has_saved, awaits_capture: false }
}

/// Whether further responses follow this one.
pub fn is_open(response: Option<&Response>) -> bool {
    matches!(response, None | Some(Response::Saved { .. } | Response::Degraded { .. }))
}

/// The response to a job for the leader's status; `None` while the version is being captured.
fn response_to(status: &v1::SnapshotStatus) -> Option<Response> {
    let message = status.message.clone();
    match status.phase() {
        SnapshotPhase::Unmanaged => Some(Response::Unmanaged),
        SnapshotPhase::Saved => Some(Response::Saved { warning: message }),
        SnapshotPhase::Degraded => Some(Response::Degraded { warning: message }),
        SnapshotPhase::Durable => Some(Response::Durable { warning: message }),
        SnapshotPhase::Failed => Some(Response::Failed { message }),
        SnapshotPhase::Stale => Some(Response::Refused { reason: TOKEN_STALE.name.into(), message }),
        SnapshotPhase::Capturing | SnapshotPhase::AwaitsCaller => None,
    }
}

impl Core {
    /// `copies` are those on the disk. Reports are numbered from `unix_us`, to follow those of the previous agent.
    pub fn new(copies: Vec<v1::Shard>, unix_us: u64) -> Self {
        let entry = |shard| (key_of(&shard), LocalCopy::new(shard, Standing::Listed));
        Self {
            needs_sync: !copies.is_empty(),
            copies: copies.into_iter().map(entry).collect(),
            sequence: unix_us,
            ..Self::default()
        }
    }

    pub fn is_empty(&self) -> bool {
        self.copies.is_empty() && self.requests.is_empty() && self.directories.is_empty()
    }

    /// Whether an operation is still reading or pulling a copy that is no longer wanted. A capture does not count: it may
    /// wait minutes for disk space, and its result is then discarded.
    pub fn has_pending_deletions(&self) -> bool {
        self.running.iter().any(|(key, operation)| {
            let is_wanted = self.copies.contains_key(key) || self.assignments.contains_key(key);
            !is_wanted && !matches!(operation, Operation::Capture { .. })
        })
    }

    /// Reports this work directory until the leader has decided about its checkpoint files.
    pub fn track(&mut self, directory: v1::CheckpointDirectory) {
        let known = self.directories.entry(directory.token).or_insert(directory);
        known.has_saved |= directory.has_saved;
        known.awaits_capture |= directory.awaits_capture;
    }

    /// Ignores retries, so that a failing disk does not use up the time for a shutdown.
    pub fn is_sealing(&self) -> bool {
        self.copies.values().any(|copy| !copy.is_sealed() && copy.retry.is_none())
    }

    pub fn has_failed_seals(&self) -> bool {
        self.copies.values().any(|copy| copy.retry.is_some())
    }

    /// Call this every [`SEAL_RETRY_INTERVAL_MS`] while [`Self::has_failed_seals`].
    pub fn retry_seals(&mut self) {
        for retry in self.copies.values_mut().filter_map(|copy| copy.retry.as_mut()) {
            *retry = SealRetry { elapsed_ms: retry.elapsed_ms + SEAL_RETRY_INTERVAL_MS, is_due: true };
        }
    }

    /// The attempts whose end must not be reported before a sync, or the next attempt could miss their last version.
    pub fn unreported(&self) -> BTreeSet<u64> {
        let has_synced = self.max_bytes.is_some();
        self.copies
            .iter()
            .filter(|(_, copy)| !has_synced || copy.standing == Standing::Unreported)
            .map(|(key, _)| key.0)
            .collect()
    }

    /// Whether the attempt is paused for a version.
    pub fn is_waiting(&self, token: u64) -> bool {
        let is_awaited =
            |request: &Request| request.response.is_none() && request.shard.persist() != PersistTrigger::Interval;
        self.requests.iter().any(|(key, request)| key.0 == token && is_awaited(request))
    }

    /// Makes a full report due.
    pub fn request_sync(&mut self) {
        (self.needs_sync, self.changed_jobs) = (true, None);
    }

    /// Makes a report due that covers these jobs. As in `CheckpointsChanged`, none means all.
    pub fn request_sync_of(&mut self, jobs: &[u64]) {
        self.needs_sync = true;
        match &mut self.changed_jobs {
            Some(changed) if !jobs.is_empty() => changed.extend(jobs),
            _ => self.changed_jobs = None,
        }
    }

    /// The shard arrived with the wrong digest.
    pub fn suspect(&mut self, key: Key) {
        self.needs_sync |= self.suspects.insert(key);
    }

    /// The jobs for the next report; empty = all.
    fn take_scope(&mut self) -> BTreeSet<u64> {
        // These are rare, and a failure or suspect does not name its job.
        let has_incidents = !self.failures.is_empty() || !self.suspects.is_empty();
        let is_partial = std::mem::take(&mut self.may_report_partially) && !has_incidents;
        let Some(mut jobs) = self.changed_jobs.replace(BTreeSet::new()).filter(|_| is_partial) else {
            return BTreeSet::new();
        };
        jobs.extend(self.requests.values().map(|request| request.shard.job_id));
        // Surplus copies wait for the periodic full report, which finds out if one is needed again.
        jobs.extend(self.copies.values().filter(|it| it.standing == Standing::Unreported).map(|it| it.shard.job_id));
        // No notification tells a node that a pull has got its turn.
        for (key, assignment) in &self.assignments {
            let (assigned, stored) = (job_of(assignment), self.copies.get(key).map(|copy| copy.shard.job_id));
            // A resubmitted job may be assigned a copy that is stored under its original.
            if stored != Some(assigned) {
                jobs.extend(stored.into_iter().chain([assigned]));
            }
        }
        jobs
    }

    /// The next report, if one is due, without the node's identity. If it fails, call [`Self::request_sync`].
    pub fn begin_sync(&mut self) -> Option<v1::SyncCheckpointsRequest> {
        if !self.needs_sync {
            return None;
        }
        self.needs_sync = false;
        self.sequence += 1;
        let scope = self.take_scope();
        let copies = self.copies.values().filter(|copy| scope.is_empty() || scope.contains(&copy.shard.job_id));
        let open = self.requests.values().filter(|request| is_open(request.response.as_ref()));
        Some(v1::SyncCheckpointsRequest {
            sequence: self.sequence,
            copies: copies.map(LocalCopy::report).collect(),
            only_jobs: scope.iter().copied().collect(),
            answered: open.clone().filter(|it| it.response.is_some()).filter_map(|it| it.shard.id).collect(),
            requests: open.map(|request| request.shard.clone()).collect(),
            failures: self.failures.values().cloned().collect(),
            suspects: self.suspects.iter().copied().map(id_of).collect(),
            directories: self.directories.values().copied().collect(),
            ..Default::default()
        })
    }

    /// Applies the reply to the report `sent`. Returns false if the report was ignored, because the clock has been set
    /// back, or because it was partial. A full one is then due.
    pub fn end_sync(
        &mut self,
        sent: &v1::SyncCheckpointsRequest,
        reply: &v1::SyncCheckpointsReply,
        conditions: Conditions,
    ) -> bool {
        let is_partial = !sent.only_jobs.is_empty();
        if reply.sequence > sent.sequence || is_partial && !reply.accepts_partial {
            self.sequence = self.sequence.max(reply.sequence);
            self.request_sync();
            return false;
        }
        self.may_report_partially = reply.accepts_partial;
        self.max_bytes = Some(reply.max_bytes);
        self.failures.retain(|key, _| sent.failures.iter().all(|failure| failure.id != Some(id_of(*key))));
        self.suspects.retain(|key| !sent.suspects.contains(&id_of(*key)));
        self.replace_assignments(&sent.only_jobs, &reply.assignments);
        for shard in &sent.copies {
            if shard.id.is_some_and(|id| reply.obsolete.contains(&id)) {
                self.delete(key_of(shard));
            } else {
                self.update_standing(shard, conditions.now_ms);
            }
        }
        self.evict_surplus(conditions, is_partial);
        self.settle_directories(&sent.directories, reply);
        for (shard, status) in sent.requests.iter().zip(&reply.statuses) {
            if let Some(request) = self.requests.get_mut(&key_of(shard)) {
                request.status = Some(status.clone());
            }
        }
        true
    }

    /// Replaces the assignments of these jobs, which are sorted; empty = of all.
    fn replace_assignments(&mut self, jobs: &[u64], assignments: &[v1::ShardAssignment]) {
        let is_covered = |job: u64| jobs.is_empty() || jobs.binary_search(&job).is_ok();
        self.assignments.retain(|_, assignment| !is_covered(job_of(assignment)));
        for assignment in assignments.iter().filter(|assignment| !assignment.is_surplus) {
            let Some(key) = assignment.shard.as_ref().map(key_of) else { continue };
            // The leader has not heard of a copy that is stored under another job.
            self.needs_sync |= self.copies.get(&key).is_some_and(|copy| !is_covered(copy.shard.job_id));
            self.assignments.insert(key, assignment.clone());
        }
    }

    /// Applies the leader's reply to a copy that was not called obsolete.
    fn update_standing(&mut self, reported: &v1::Shard, now_ms: u64) {
        let key = key_of(reported);
        // The digest was withheld, or not known yet.
        if self.copies.get(&key).is_some_and(|copy| copy.shard.digest != reported.digest) {
            self.request_sync_of(&[reported.job_id]);
        }
        let Some(copy) = self.copies.get_mut(&key) else { return };
        let Some(wanted) = self.assignments.get(&key).and_then(|assignment| assignment.shard.as_ref()) else {
            if !matches!(copy.standing, Standing::Surplus { .. }) {
                copy.standing = Standing::Surplus { since_ms: now_ms };
            }
            return;
        };
        if wanted.digest != reported.digest && !wanted.digest.is_empty() && !reported.digest.is_empty() {
            return self.delete(key);
        }
        copy.standing = Standing::Listed;
        if wanted.empty_shards.len() > copy.shard.empty_shards.len() {
            copy.shard.empty_shards.clone_from(&wanted.empty_shards);
            self.actions.push(Action::Persist(copy.shard.clone()));
        }
    }

    /// Deletes only upon the reply to a full report, because the leader may need a surplus copy again, and may adopt it
    /// while a report is in flight.
    fn evict_surplus(&mut self, conditions: Conditions, is_partial: bool) {
        let mut copies = Vec::new();
        for (&key, LocalCopy { shard, standing, .. }) in &self.copies {
            if let Standing::Surplus { since_ms } = *standing {
                copies.push(SurplusCopy { key, job_id: shard.job_id, bytes: shard.bytes, since_ms });
            }
        }
        for key in surplus::select_evictions(&copies, self.needed_bytes(), conditions) {
            if is_partial {
                return self.request_sync();
            }
            self.delete(key);
        }
    }

    /// The space for another save of the largest shard, which is written to a work directory and then copied.
    pub fn needed_bytes(&self) -> u64 {
        let assigned = self.assignments.values().filter_map(|assignment| assignment.shard.as_ref());
        let shards = self.copies.values().map(|copy| &copy.shard).chain(assigned);
        shards.map(|shard| shard.bytes).max().unwrap_or(0).saturating_mul(2)
    }

    fn settle_directories(&mut self, reported: &[v1::CheckpointDirectory], reply: &v1::SyncCheckpointsReply) {
        for &directory in reported {
            if reply.captured_directories.contains(&directory.token)
                && let Some(known) = self.directories.get_mut(&directory.token)
            {
                known.awaits_capture = false;
                self.request_sync_of(&[directory.job_id]);
                self.actions.push(Action::EndCapture(directory.token));
            }
            let action = match directory.token {
                // The attempt has saved since the report.
                token if self.directories.get(&token) != Some(&directory) => continue,
                token if reply.superseded_directories.contains(&token) => Action::Prune(directory),
                token if reply.final_directories.contains(&token) => Action::Untrack(directory),
                _ => continue,
            };
            self.directories.remove(&directory.token);
            self.actions.push(action);
        }
    }

    /// Takes the result of the shard's running operation.
    pub fn finish(&mut self, key: Key, result: Result<v1::Shard, OperationError>) {
        let Some(operation) = self.running.remove(&key) else { return };
        if let Operation::Capture { shard, .. } = &operation
            && !is_pin(shard)
        {
            self.track(directory_after_capture(shard, result.as_ref().ok()));
        }
        let is_peer = self.assignments.get(&key).is_some_and(|it| it.capture);
        match (operation, result) {
            // A caller's capture waits in its request, until `advance` confirms it.
            (Operation::Capture { .. }, result) if !is_peer => match self.requests.get_mut(&key) {
                Some(request) => request.captured = Some(result.map_err(|error| error.message)),
                None => self.delete(key),
            },
            (operation, Err(error)) => self.handle_error(key, &operation, error),
            (Operation::Capture { .. } | Operation::Pull(_), Ok(shard)) => self.add(shard, Standing::Listed),
            (Operation::Seal(_) | Operation::Verify(_), Ok(shard)) => match self.copies.get_mut(&key) {
                Some(copy) => {
                    let job = shard.job_id;
                    (copy.shard, copy.retry) = (shard, None);
                    self.request_sync_of(&[job]);
                }
                None => self.delete(key),
            },
        }
    }

    /// Deletes the copy and reports the error, unless a transient error leaves the copy worth keeping.
    fn handle_error(&mut self, key: Key, operation: &Operation, error: OperationError) {
        if error.is_transient
            && let Some(copy) = self.copies.get_mut(&key)
        {
            let may_retry = copy.retry.is_none_or(|retry| retry.elapsed_ms < SEAL_RETRY_TIMEOUT_MS);
            match operation {
                Operation::Verify(_) => return,
                Operation::Seal(_) if may_retry => {
                    copy.retry.get_or_insert_default().is_due = false;
                    return;
                }
                _ => {}
            }
        }
        self.delete(key);
        self.fail(key, error.message, error.blocks_restart);
    }

    /// Call this after each event. `open` has the newest checkpoint of each attempt, with its response, if that
    /// [`is_open`]. It must be read after the event: a version is consistent only if the job was still waiting when the
    /// last shard was captured. `offline_ms` is how long syncs have been without a reply.
    pub fn step(&mut self, open: Vec<(v1::Shard, Option<Response>)>, offline_ms: u64) -> Vec<Action> {
        let mut previous = std::mem::take(&mut self.requests);
        for (shard, response) in open {
            let key = key_of(&shard);
            if !previous.contains_key(&key) {
                self.request_sync_of(&[shard.job_id]);
            }
            let mut request = previous.remove(&key).unwrap_or(Request { shard, response, ..Request::default() });
            if is_open(request.response.as_ref())
                && let Some(response) = self.advance(key, &mut request, offline_ms)
                && request.response.as_ref() != Some(&response)
            {
                request.response = Some(response.clone());
                self.actions.push(match request.shard.persist() {
                    PersistTrigger::Interval => Action::Conclude(key, response),
                    _ => Action::Respond(key.0, response),
                });
            }
            self.requests.insert(key, request);
        }
        for (key, withdrawn) in previous {
            if self.copies.contains_key(&key) {
                continue;
            }
            self.request_sync_of(&[withdrawn.shard.job_id]);
            if withdrawn.captured.is_some() {
                self.delete(key);
            }
        }
        self.drop_superseded();
        self.start_seals();
        self.start_assigned_operations();
        std::mem::take(&mut self.actions)
    }

    /// Takes a request one step further, and returns the job's response if there is one yet.
    fn advance(&mut self, key: Key, request: &mut Request, offline_ms: u64) -> Option<Response> {
        if let Some(response) = request.status.as_ref().and_then(response_to) {
            return Some(response);
        }
        let phase = request.status.as_ref().map(v1::SnapshotStatus::phase);
        let (is_alone, is_offline) = (request.shard.count == 1, offline_ms >= LOCAL_SAVE_DELAY_MS);
        // The capture becomes a copy once no other node's shard is missing.
        let may_confirm = is_alone || phase == Some(SnapshotPhase::AwaitsCaller);
        if let Some(Ok(shard)) = request.captured.take_if(|captured| may_confirm && captured.is_ok()) {
            self.add(shard, Standing::Unreported);
        }
        if self.copies.contains_key(&key) {
            let warning = "the checkpoint is saved on this node, and will be copied when the cluster responds";
            return (is_offline && request.response.is_none()).then(|| Response::Saved { warning: warning.into() });
        }
        // There is no copy yet: start the capture, keep waiting, or give up.
        let is_periodic = request.shard.persist() == PersistTrigger::Interval;
        let error = match &request.captured {
            Some(Err(message)) => message.clone(),
            // The job has continued, so its files must not be captured again.
            _ if request.response.is_some() => phase.map(|_| "its copy was lost".to_owned())?,
            _ if !may_confirm && offline_ms >= GANG_TIMEOUT_MS => "the cluster is not responding".to_owned(),
            // It comes last, to prove that nothing has changed meanwhile. The leader names the recorded checkpoint.
            None if is_periodic => match self.assignments.get(&key).and_then(|it| it.shard.clone()) {
                Some(shard) if phase == Some(SnapshotPhase::AwaitsCaller) => {
                    self.start(key, self.capture(&shard));
                    return None;
                }
                _ if offline_ms >= GANG_TIMEOUT_MS => "the cluster is not responding".to_owned(),
                _ => return None,
            },
            None if phase.is_some() || is_alone && is_offline => {
                self.start(key, self.capture(&request.shard));
                return None;
            }
            _ => return None,
        };
        let message = format!("{} was not saved: {error}", request.shard.path);
        self.fail(key, error, false);
        Some(Response::Failed { message })
    }

    /// Bounds the copies that an attempt accumulates during an outage: the newest sealed one stays, and the newest.
    fn drop_superseded(&mut self) {
        let mut superseded = Vec::new();
        for (key, copy) in &self.copies {
            let may_drop = copy.standing == Standing::Unreported && !self.running.contains_key(key);
            if may_drop && self.is_superseded(*key, copy) {
                superseded.push((*key, copy.shard.job_id));
            }
        }
        for (key, job) in superseded {
            self.delete(key);
            self.request_sync_of(&[job]);
        }
    }

    /// Whether a single-node attempt has a newer copy. Only a sealed copy supersedes a sealed one.
    fn is_superseded(&self, key: Key, copy: &LocalCopy) -> bool {
        let (token, sequence, _) = key;
        let of_attempt = self.copies.range(key..).take_while(|(other, _)| other.0 == token);
        let mut newer = of_attempt.filter(|(other, copy)| other.1 > sequence && !is_pin(&copy.shard));
        copy.shard.count == 1 && newer.any(|(_, newer)| !copy.is_sealed() || newer.is_sealed())
    }

    /// Seals one version per attempt at a time, so that frequent saves are superseded before they cost a sync. Nothing
    /// supersedes a pin, and a reader waits for it.
    fn start_seals(&mut self) {
        let (mut untried, mut retries) = (Vec::new(), Vec::new());
        for copy in self.copies.values().filter(|copy| !copy.is_sealed()) {
            match copy.retry {
                None => untried.push(copy.shard.clone()),
                Some(retry) if retry.is_due => retries.push(copy.shard.clone()),
                Some(_) => {}
            }
        }
        // Slow retries must not starve a new version.
        for shard in untried.into_iter().chain(retries) {
            let key = key_of(&shard);
            if is_pin(&shard) || !self.is_seal_running(key.0) {
                self.start(key, Operation::Seal(shard));
            }
        }
    }

    fn is_seal_running(&self, token: u64) -> bool {
        let seals_version = |operation: &Operation| matches!(operation, Operation::Seal(shard) if !is_pin(shard));
        self.running.iter().any(|(key, operation)| key.0 == token && seals_version(operation))
    }

    /// Verifies, captures and pulls what the leader has assigned. A shard that failed waits until the leader has heard.
    fn start_assigned_operations(&mut self) {
        let assignments = std::mem::take(&mut self.assignments);
        for (key, assignment) in &assignments {
            if self.running.contains_key(key) || self.failures.contains_key(key) {
                continue;
            }
            let pulls = self.running.values().filter(|operation| matches!(operation, Operation::Pull(_)));
            let operation = match (self.copies.get_mut(key), &assignment.shard) {
                (Some(copy), _) if copy.audits != assignment.audits && copy.is_sealed() => {
                    copy.audits = assignment.audits;
                    Operation::Verify(copy.shard.clone())
                }
                (None, Some(shard)) if assignment.capture => self.capture(shard),
                (None, _) if !assignment.sources.is_empty() && pulls.count() < MAX_CONCURRENT_PULLS => {
                    Operation::Pull(assignment.clone())
                }
                _ => continue,
            };
            self.start(*key, operation);
        }
        self.assignments = assignments;
    }

    fn capture(&self, shard: &v1::Shard) -> Operation {
        Operation::Capture { shard: shard.clone(), max_bytes: self.max_bytes.unwrap_or(MAX_SNAPSHOT_BYTES) }
    }

    fn start(&mut self, key: Key, operation: Operation) {
        self.running.entry(key).or_insert_with(|| {
            self.actions.push(Action::Start(key, operation.clone()));
            operation
        });
    }

    fn add(&mut self, shard: v1::Shard, standing: Standing) {
        if shard.digest.is_empty() {
            self.actions.push(Action::Persist(shard.clone()));
        }
        self.request_sync_of(&[shard.job_id]);
        self.copies.insert(key_of(&shard), LocalCopy::new(shard, standing));
    }

    /// The files of a running operation are deleted when it finishes.
    fn delete(&mut self, key: Key) {
        self.copies.remove(&key);
        if !self.running.contains_key(&key) {
            self.actions.push(Action::Delete(key));
        }
    }

    fn fail(&mut self, key: Key, message: String, blocks_restart: bool) {
        self.failures.insert(key, v1::ShardFailure { id: Some(id_of(key)), message, blocks_restart });
        self.needs_sync = true;
    }
}
