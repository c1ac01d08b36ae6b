//! Nodes that a job avoids because it failed there: a retry avoids the node of its last attempt, and an array the nodes
//! that keep failing its tasks. A suspect of `repeated_faults` avoids the nodes that it lost, and those that run another
//! suspect. No other job is affected.
//!
//! `apply` only keeps the record. The planner enforces an exclusion, as long as another node could run the job.
//!
//! Only attempts on one node count: the first rank of a gang to fail need not be on the broken node.

use std::collections::BTreeSet;

use crate::id::*;
use crate::record::*;
use crate::state::State;

/// Consecutive failures after which an array excludes a node.
const FAILURE_THRESHOLD: u32 = 5;
/// The first exclusion is short, since a run of bad inputs looks the same. Each further one is four times as long.
const INITIAL_EXCLUSION_TTL_MS: u64 = 60_000;
const MAX_EXCLUSION_TTL_MS: u64 = 24 * 3_600_000;
/// Nodes that one array keeps a record of.
const MAX_SUSPECTS: usize = 64;
/// Tasks among which a running sibling is sought.
const MAX_SIBLINGS_SCANNED: usize = 256;

/// The nodes that a waiting job avoids.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Exclusions {
    /// The node on which its last attempt failed.
    pub of_retry: Option<NodeId>,
    pub of_array: Vec<NodeId>,
    /// For a suspect, the nodes that it lost.
    pub of_losses: Vec<NodeId>,
    /// For a suspect, the nodes on which another one runs, or is about to.
    pub of_suspects: Vec<NodeId>,
}

impl Exclusions {
    pub fn is_empty(&self) -> bool {
        self.of_retry.is_none() && self.of_array.is_empty() && self.of_losses.is_empty()
    }
}

impl State {
    pub fn exclusions(&self, id: JobId, job: &Job) -> Exclusions {
        let of_losses = self.lost_by_suspect(job);
        let of_suspects = if of_losses.is_empty() { Vec::new() } else { self.nodes_of_other_suspects(id) };
        Exclusions {
            of_losses,
            of_suspects,
            of_retry: self.failed_on(id),
            of_array: self.excluded_by_array(job).map(|(node, _)| node).collect(),
        }
    }

    pub(super) fn nodes_of_other_suspects(&self, id: JobId) -> Vec<NodeId> {
        let is_other_suspect = |task: TaskKey| task.job != id && self.is_suspect(task.job);
        let mut nodes = BTreeSet::new();
        for (_, lease) in self.leases.iter().filter(|(_, lease)| is_other_suspect(lease.value.task)) {
            nodes.extend(lease.value.parts.iter().map(|part| part.node));
        }
        for (_, claim) in self.claims.iter().filter(|(task, _)| is_other_suspect(**task)) {
            nodes.extend(claim.parts.iter().map(|part| part.node));
        }
        nodes.into_iter().collect()
    }

    /// The nodes that an array, or the array of a task, excludes at present.
    pub fn excluded_by_array<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = (NodeId, Suspect)> + 'a {
        let array = self.array_of(job).unwrap_or(job).array();
        let suspects = array.into_iter().flat_map(|(_, progress)| &progress.suspects);
        suspects.filter(|(_, suspect)| suspect.until_ms > self.meta.clock_ms).map(|(node, suspect)| (*node, *suspect))
    }

    fn counts_against_node(&self, verdict: VerdictKind) -> bool {
        matches!(verdict, VerdictKind::Failed | VerdictKind::LaunchJob)
            || verdict == VerdictKind::LaunchNode && self.meta.level >= 4
    }

    fn failed_on(&self, id: JobId) -> Option<NodeId> {
        let task = &self.tasks.get(&TaskKey::only(id))?.value;
        let last =
            task.attempts.back().filter(|last| self.meta.level >= 3 && self.counts_against_node(last.verdict))?;
        task.avoid.back().copied().filter(|node| last.nodes == [*node])
    }

    /// Lets a waiting retry use the node on which it failed.
    pub(crate) fn lift_retry_exclusion(&mut self, id: JobId) {
        if self.failed_on(id).is_some() {
            self.tasks.update(&TaskKey::only(id), |task| task.value.avoid.pop_back());
        }
    }

    /// Lets the jobs that a node could not start, and all arrays, use it again now that it is back in service.
    pub(crate) fn lift_exclusions_of_repaired(&mut self, node: NodeId) {
        let was_refused = |task: &Task| {
            task.avoid.contains(&node)
                && task.attempts.back().is_some_and(|last| last.verdict == VerdictKind::LaunchNode)
        };
        let tasks: Vec<TaskKey> =
            self.tasks.iter().filter(|(_, task)| was_refused(&task.value)).map(|(key, _)| *key).collect();
        for key in tasks {
            self.tasks.update(&key, |task| task.value.avoid.retain(|avoided| *avoided != node));
        }
        let suspects_it = |job: &Job| job.array().is_some_and(|(_, progress)| progress.suspects.contains_key(&node));
        let arrays: Vec<JobId> =
            self.jobs.iter().filter(|(_, job)| suspects_it(&job.value)).map(|(id, _)| *id).collect();
        for id in arrays {
            self.jobs.update(&id, |job| job.value.progress_mut().map(|progress| progress.suspects.remove(&node)));
        }
    }

    /// Counts the closed attempt of an array's task for or against its node.
    pub(crate) fn update_suspects(&mut self, lease: &Lease, verdict: VerdictKind) {
        let [Part { node, .. }] = lease.parts[..] else { return };
        let (array, now_ms) = (self.body_id(lease.task.job), self.meta.clock_ms);
        let job = self.jobs.get(&array).filter(|_| self.meta.level >= 3);
        let Some((_, progress)) = job.and_then(|job| job.value.array()) else { return };
        let is_cleared = verdict == VerdictKind::Succeeded && progress.suspects.contains_key(&node);
        if !is_cleared && !self.counts_against_node(verdict) {
            return;
        }
        let mut suspects = progress.suspects.clone();
        let mut suspect = suspects.remove(&node).unwrap_or_default();
        if !is_cleared {
            suspect.failures = suspect.failures.saturating_add(1);
            let is_due = suspect.failures >= FAILURE_THRESHOLD && suspect.until_ms <= now_ms;
            let has_succeeded = progress.ended[TaskOutcome::Succeeded as usize] > 0;
            if is_due && (has_succeeded || self.is_outlived_elsewhere(array, lease, node)) {
                let duration_ms = INITIAL_EXCLUSION_TTL_MS.saturating_mul(4u64.saturating_pow(suspect.exclusions));
                suspect.until_ms = now_ms.saturating_add(duration_ms.min(MAX_EXCLUSION_TTL_MS));
                suspect.exclusions = suspect.exclusions.saturating_add(1);
            }
            if suspects.len() >= MAX_SUSPECTS
                && let Some((&least, _)) = suspects.iter().min_by_key(|(_, other)| (other.until_ms, other.failures))
            {
                suspects.remove(&least);
            }
            suspects.insert(node, suspect);
        }
        self.jobs.update(&array, |job| job.value.progress_mut().map(|progress| progress.suspects = suspects));
    }

    /// Whether a sibling has run on another node during the whole of the failed attempt.
    fn is_outlived_elsewhere(&self, array: JobId, failed: &Lease, node: NodeId) -> bool {
        let tasks = self.tasks.range(TaskKey::only(array.nth_task(0))..).take(MAX_SIBLINGS_SCANNED);
        tasks.take_while(|(key, _)| self.body_id(key.job) == array).any(|(_, task)| {
            let Phase::Leased { token } = task.value.phase else { return false };
            self.leases.get(&token).is_some_and(|Versioned { value: sibling, .. }| {
                sibling.verdict.is_none()
                    && sibling.started_ms.is_some_and(|started_ms| started_ms <= failed.granted_ms)
                    && sibling.parts.iter().all(|part| part.node != node)
            })
        })
    }
}
