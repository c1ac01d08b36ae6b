//! The jobs that a node's report covers.
//!
//! A partial report has all that the node has of some jobs. It does not build on earlier reports, so the leader keeps
//! nothing between two of them, and losing or reordering one cannot give it a wrong picture of the other jobs.

use std::collections::BTreeSet;

use proto::v1;
use statemachine::record::CheckpointSet;
use statemachine::{JobId, NodeId, State};

use super::sync::split;

/// Empty = all jobs.
pub struct Scope(BTreeSet<JobId>);

impl Scope {
    pub fn of(request: &v1::SyncCheckpointsRequest) -> Self {
        Self(request.only_jobs.iter().copied().map(JobId).collect())
    }

    pub fn is_partial(&self) -> bool {
        !self.0.is_empty()
    }

    pub(super) fn covers(&self, job: JobId) -> bool {
        !self.is_partial() || self.0.contains(&job)
    }

    /// Like [`State::checkpoints_on`], at a cost that grows only with the covered jobs.
    pub fn sets_on<'a>(&self, state: &'a State, node: NodeId) -> Vec<(JobId, &'a CheckpointSet)> {
        if !self.is_partial() {
            return state.checkpoints_on(node).collect();
        }
        let jobs = self.0.iter().filter(|job| state.index.checkpoint_nodes.contains(&(node, **job)));
        jobs.filter_map(|job| Some((*job, state.checkpoints.get(job)?))).collect()
    }

    /// Whether only a full report can be answered safely.
    ///
    /// A resubmitted job shares versions with its original, but the node files each copy under one job. So a copy that a
    /// partial report omits may still exist, and one that its own job has dropped may be needed by another.
    pub fn is_too_narrow(&self, state: &State, node: NodeId, request: &v1::SyncCheckpointsRequest) -> bool {
        self.is_partial() && (self.omits_held_copy(state, node, request) || self.omits_sharing_job(state, request))
    }

    fn omits_held_copy(&self, state: &State, node: NodeId, request: &v1::SyncCheckpointsRequest) -> bool {
        let reported: BTreeSet<_> = request.copies.iter().map(|copy| split(copy.id)).collect();
        self.sets_on(state, node).into_iter().flat_map(|(_, set)| &set.versions).any(|version| {
            let mut held = (0..).zip(&version.shards).filter(|(_, shard)| shard.holders.contains(&node));
            held.any(|(index, _)| !reported.contains(&(version.id, index)))
        })
    }

    fn omits_sharing_job(&self, state: &State, request: &v1::SyncCheckpointsRequest) -> bool {
        let attempts = request.copies.iter().map(|copy| split(copy.id).0.token);
        attempts.flat_map(|token| state.jobs_with_versions_of(token)).any(|job| !self.covers(job))
    }
}
