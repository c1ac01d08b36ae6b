//! Rules for managed checkpoints. A job's next [`CheckpointSet`] is a pure function of the state and of a node's report.
//! The leader proposes a command only if the result differs, and `apply` evaluates the same function.

mod invariants;
mod persist;
mod placement;
mod reconcile;
mod report;
mod restore;
mod silence;

pub use placement::CopyPlacement;
pub use report::{JobReport, ShardReport};

use crate::command::context::Ctx;
use crate::id::{JobId, NodeId, Token};
use crate::record::{CheckpointSet, CheckpointVersion, Node, NodeFilter, VersionId};
use crate::state::{Index, State};

/// Copies of each shard of a durable version.
pub const COPIES: usize = 2;
/// Bounds the work of one command.
pub const MAX_JOBS_PER_COMMAND: usize = 256;
/// Retention keeps at most six, but a restored cluster may know parts of more.
const MAX_VERSIONS: usize = 16;

impl Node {
    pub(crate) fn stores_checkpoints(&self) -> bool {
        !self.has_agent_before_0_4() && !self.admin.is_revoked()
    }
}

impl State {
    /// Whether the node can send and receive shards now.
    pub fn serves_checkpoints(&self, id: NodeId) -> bool {
        self.nodes
            .get(&id)
            .is_some_and(|node| node.value.stores_checkpoints() && node.value.unreachable_since_ms().is_none())
    }

    pub fn reachable_copies(&self, version: &CheckpointVersion) -> usize {
        version.copies(|node| self.serves_checkpoints(node))
    }

    /// [`COPIES`], or 1 if no second node may store the set's files.
    pub fn required_copies(&self, set: &CheckpointSet) -> usize {
        self.possible_copies(set.allowed_nodes.as_ref(), &set.user)
    }

    fn possible_copies(&self, filter: Option<&NodeFilter>, user: &str) -> usize {
        let is_allowed = |id| self.meta.level < 5 || self.may_store(filter, user, id);
        let nodes = self.nodes.iter().filter(|(id, node)| node.value.stores_checkpoints() && is_allowed(**id));
        nodes.take(COPIES).count().max(1)
    }

    /// The jobs of whose checkpoints the node is a holder or a target, or has uncopied files.
    pub fn checkpoints_on(&self, node: NodeId) -> impl Iterator<Item = (JobId, &CheckpointSet)> {
        let jobs = self.index.checkpoint_nodes.range((node, JobId(0))..=(node, JobId(u64::MAX)));
        jobs.filter_map(|(_, job)| Some((*job, self.checkpoints.get(job)?)))
    }

    /// The jobs that have a version which this attempt saved.
    pub fn jobs_with_versions_of(&self, token: Token) -> impl Iterator<Item = JobId> {
        self.index.checkpoint_attempts.range((token, JobId(0))..=(token, JobId(u64::MAX))).map(|(_, job)| *job)
    }

    /// The number and nodes of the attempt, if it is the job's latest. It may have ended.
    pub fn latest_attempt(&self, job: JobId, token: Token) -> Option<(u32, Vec<NodeId>)> {
        if self.newest_token(job) != token {
            return None;
        }
        if let Some(lease) = self.leases.get(&token) {
            return Some((lease.value.attempt, lease.value.parts.iter().map(|part| part.node).collect()));
        }
        let row = self.tasks.get(&crate::TaskKey::only(job))?.value.attempts.back().filter(|row| row.token == token)?;
        Some((row.attempt, row.nodes.clone()))
    }

    /// Whether an attempt on these nodes can have managed checkpoints. A guest's next attempt may be in another cluster.
    pub fn manages_checkpoints(&self, job: JobId, nodes: &[NodeId]) -> bool {
        self.meta.level >= 4
            && self.jobs.get(&job).is_some_and(|job| job.value.origin().is_none())
            && nodes.iter().filter_map(|node| self.nodes.get(node)).all(|node| !node.value.has_agent_before_0_4())
    }

    /// The user's jobs with a saved version, and the size of the newest.
    pub(crate) fn checkpoint_usage(&self, user: &str) -> impl Iterator<Item = (JobId, u64)> {
        let jobs = (user.to_owned(), JobId(0))..=(user.to_owned(), JobId(u64::MAX));
        self.index.checkpoint_bytes.range(jobs).map(|((_, job), bytes)| (*job, *bytes))
    }

    /// Whether the job's versions may not be deleted to meet its user's quota.
    pub(crate) fn needs_versions(&self, job: JobId) -> bool {
        let is_read =
            |set: &CheckpointSet| !set.persist.is_empty() && self.first_reader(job, job, Some(&set.user)).is_some();
        self.may_still_run(job) || self.meta.level >= 6 && self.checkpoints.get(&job).is_some_and(is_read)
    }

    /// Whether the job has not ended. It may be a task that has no record yet.
    pub fn may_still_run(&self, id: JobId) -> bool {
        match self.jobs.get(&id) {
            Some(job) => job.value.ended.is_none(),
            None => self.unstarted_task(id).is_some() && self.end_of_unstarted(id).is_none(),
        }
    }

    /// Replaces the job's set, and updates the indexes and the job's hold.
    pub(crate) fn store_checkpoints(&mut self, ctx: &mut Ctx<'_>, job: JobId, set: Option<CheckpointSet>) {
        self.change_job(ctx, job, |state, _| {
            if let Some(old) = state.checkpoints.remove(&job) {
                state.index.remove_checkpoints(job, &old);
            }
            if let Some(set) = set {
                state.index.add_checkpoints(job, &set);
                state.checkpoints.insert(job, set);
            }
        });
    }

    /// Marks the backup's versions as recovered. The nodes report an unconfirmed one again if it was completed.
    pub(crate) fn distrust_checkpoints(&mut self, ctx: &mut Ctx<'_>) {
        for (job, set) in self.checkpoints.clone().iter() {
            let mut set = CheckpointSet { first_since_restore: VersionId::default(), ..set.clone() };
            if let Some(CheckpointVersion { id, .. }) = set.versions.pop_if(|last| last.is_in_progress()) {
                set.watermark = VersionId { sequence: id.sequence.saturating_sub(1), ..id };
            }
            set.versions.iter_mut().for_each(|version| version.is_recovered = true);
            set.reports.clear();
            self.store_checkpoints(ctx, *job, Some(set));
        }
    }

    pub(crate) fn discard_versions(&mut self, ctx: &mut Ctx<'_>, job: JobId, warning: &str) {
        let Some(mut set) = self.checkpoints.get(&job).cloned() else { return };
        set.clear();
        warning.clone_into(&mut set.warning);
        self.store_checkpoints(ctx, job, Some(set));
    }
}

impl CheckpointSet {
    pub(crate) fn clear(&mut self) {
        self.watermark = self.versions.drain(..).map(|version| version.id).fold(self.watermark, Ord::max);
        (self.discarded, self.restore) = (self.watermark, None);
        self.uncopied.clear();
        self.is_unsaved = false;
    }

    /// Drops the versions for which `error` returns a reason.
    fn reject(&mut self, error: impl Fn(&CheckpointVersion) -> Option<String>) {
        self.versions.retain(|version| {
            let Some(reason) = error(version) else { return true };
            self.warning = format!("{} was not saved: {reason}", version.name());
            self.watermark = self.watermark.max(version.id);
            false
        });
    }
}

impl Index {
    pub(crate) fn add_checkpoints(&mut self, job: JobId, set: &CheckpointSet) {
        self.checkpoint_nodes.extend(set.nodes().map(|node| (node, job)));
        self.checkpoint_attempts.extend(set.versions.iter().map(|version| (version.id.token, job)));
        self.pins.extend(set.pin.map(|pin| (pin.job, job)));
        if let Some(newest) = set.saved().next() {
            self.set_stored_bytes(&set.user, job, Some(newest.bytes()));
        }
    }

    fn remove_checkpoints(&mut self, job: JobId, set: &CheckpointSet) {
        for node in set.nodes() {
            self.checkpoint_nodes.remove(&(node, job));
        }
        for version in &set.versions {
            self.checkpoint_attempts.remove(&(version.id.token, job));
        }
        if let Some(pin) = set.pin {
            self.pins.remove(&(pin.job, job));
        }
        self.set_stored_bytes(&set.user, job, None);
    }
}
