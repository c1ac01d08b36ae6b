//! Holds a job under which one GPU or node after another fails. A program can trigger a driver fault or exhaust its
//! machine, and would otherwise take down another one, and the jobs there, with each attempt.
//!
//! An array is held as a whole. Its GPU faults count together, but lost nodes count per task: a large array runs on most
//! nodes, and so meets most failures. Gangs do too, so their lost nodes don't count at all.
//!
//! A lost node does not show which of its jobs is guilty. So a job that has lost two is a *suspect*, which
//! `node_exclusion` keeps apart from other suspects, and off those nodes. The next loss then hits only one of them.
//! With more suspects than nodes, some must share one. Its loss proves nothing about any of them, and holds none.

use crate::command::context::Ctx;
use crate::id::{JobId, NodeId};
use crate::record::{Job, JobExtras, Lease, Node, NodeLoss, Verdict, VerdictKind};
use crate::state::State;

/// Successive GPU faults, or different lost nodes, within the window that put a job on hold.
const MAX_FAULTS: usize = 3;
/// Losses within the window that make a job a suspect.
const SUSPECT_LOSSES: usize = 2;
const WINDOW_MS: u64 = 86_400_000;
/// Nodes that fail within this time of each other share a cause, such as a switch or a power cut.
const COMMON_CAUSE_MS: u64 = 10_000;

impl Job {
    fn node_losses(&self) -> &[NodeLoss] {
        self.rare.as_ref().map_or(&[], |rare| &rare.node_losses)
    }

    /// If the job or array is held for lost nodes: the job or task that lost them, and the nodes in order.
    pub fn held_for_nodes(&self) -> Option<(JobId, Vec<NodeId>)> {
        let losses = self.node_losses();
        let (job, nodes) = (losses.first()?.job, distinct_nodes(losses));
        (self.holds.launch && is_too_many(losses)).then_some((job, nodes))
    }
}

impl State {
    /// Counts an attempt that ended with a GPU fault or a lost node, and returns whether its job must be held. For a
    /// task it holds the array instead.
    pub(super) fn count_fault(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, verdict: &Verdict) -> bool {
        let (job, body) = (lease.task.job, self.body_id(lease.task.job));
        let is_at_limit = match verdict.kind {
            VerdictKind::GpuFault if self.meta.level >= 3 => self.count_gpu_fault(body, lease),
            VerdictKind::Lost if self.meta.level >= 6 => {
                self.lost_node(lease, verdict).is_some_and(|node| self.count_node_loss(lease, body, node))
            }
            _ => false,
        };
        let is_array = body != job;
        if is_at_limit && is_array {
            self.change_job(ctx, body, |state, _| state.jobs.update(&body, |array| array.value.holds.launch = true));
        }
        is_at_limit && !is_array
    }

    fn count_gpu_fault(&mut self, body: JobId, lease: &Lease) -> bool {
        let now_ms = self.meta.clock_ms;
        let count = |extras: &mut JobExtras| {
            let faults = &mut extras.gpu_faults_ms;
            // One failing node ends many concurrent tasks.
            if faults.last().is_some_and(|last_ms| lease.granted_ms < *last_ms) {
                return false;
            }
            faults.retain(|at_ms| is_recent(*at_ms, now_ms));
            if faults.len() == MAX_FAULTS {
                faults.remove(0);
            }
            faults.push(now_ms);
            faults.len() == MAX_FAULTS
        };
        self.update_extras(body, count) == Some(true)
    }

    fn count_node_loss(&mut self, lease: &Lease, body: JobId, node: NodeId) -> bool {
        let (job, now_ms) = (lease.task.job, self.meta.clock_ms);
        let count = |extras: &mut JobExtras| {
            extras.node_losses.retain(|loss| is_recent(loss.at_ms, now_ms));
            extras.node_losses.push(NodeLoss { job, node, at_ms: now_ms });
            extras.node_losses.clone()
        };
        let losses = self.update_extras(job, count).unwrap_or_default();
        let is_at_limit = is_too_many(&losses) && !self.ran_beside_suspect(lease, node);
        if is_at_limit {
            // An array keeps the task's record as the reason for its hold.
            self.update_extras(body, |extras| extras.node_losses = losses);
        }
        is_at_limit
    }

    /// Whether the node's loss also hit another suspect, whose lease may have closed already.
    fn ran_beside_suspect(&self, lease: &Lease, node: NodeId) -> bool {
        let job = lease.task.job;
        let is_same_loss = |loss: &NodeLoss| loss.job != job && loss.node == node && loss.at_ms > lease.granted_ms;
        let was_suspect = |other: &Job| other.node_losses().iter().skip(SUSPECT_LOSSES).any(is_same_loss);
        self.nodes_of_other_suspects(job).contains(&node)
            || self.jobs.iter().any(|(_, other)| was_suspect(&other.value))
    }

    fn update_extras<T>(&mut self, id: JobId, update: impl FnOnce(&mut JobExtras) -> T) -> Option<T> {
        self.jobs.update(&id, |job| update(job.value.rare.get_or_insert_default()))
    }

    /// The node of a lost attempt, if the job may have taken it down. A node that reports an exit has not crashed: it
    /// was shut down, or cut off until the lease ended.
    fn lost_node(&self, lease: &Lease, verdict: &Verdict) -> Option<NodeId> {
        let [part] = &lease.parts[..] else { return None };
        let has_vanished = verdict.node == Some(part.node) && lease.started_ms.is_some() && !part.all_exited();
        // Cluster time pauses while there is no leader, and no one records which other nodes fail then.
        let was_observed = lease.paused_ms == self.meta.paused_ms;
        (has_vanished && was_observed && !self.failed_with_others(lease, verdict, part.node)).then_some(part.node)
    }

    /// Whether another node fell silent or restarted at about the same time as this one.
    fn failed_with_others(&self, lease: &Lease, verdict: &Verdict, id: NodeId) -> bool {
        let outage = self.nodes.get(&id).and_then(|node| node.value.last_outage);
        let outage = outage.filter(|outage| outage.until_ms.is_none_or(|until_ms| until_ms >= verdict.clock_ms));
        let failed_ms = outage.map_or(verdict.clock_ms, |outage| outage.from_ms);
        // What happened before the grant may be the work of the job's previous attempt.
        let coincides = |at_ms: u64| at_ms > lease.granted_ms && at_ms.abs_diff(failed_ms) <= COMMON_CAUSE_MS;
        let has_failed = |node: &Node| {
            node.last_outage.is_some_and(|outage| coincides(outage.from_ms)) || coincides(node.registered_clock_ms)
        };
        self.nodes.iter().any(|(other, node)| *other != id && has_failed(&node.value))
    }

    /// The nodes that a suspect has lost; empty for other jobs.
    pub fn lost_by_suspect(&self, job: &Job) -> Vec<NodeId> {
        let losses = job.node_losses();
        let recent = &losses[losses.partition_point(|loss| !is_recent(loss.at_ms, self.meta.clock_ms))..];
        if recent.len() >= SUSPECT_LOSSES { distinct_nodes(recent) } else { Vec::new() }
    }

    pub fn is_suspect(&self, id: JobId) -> bool {
        self.jobs.get(&id).is_some_and(|job| !self.lost_by_suspect(&job.value).is_empty())
    }

    /// Gives a job, or an array and its tasks, a fresh start.
    pub(crate) fn forget_node_losses(&mut self, id: JobId) {
        let with_losses = self.selected_jobs(id, &[]).filter(|(_, job)| !job.node_losses().is_empty());
        for id in with_losses.map(|(id, _)| id).collect::<Vec<_>>() {
            self.update_extras(id, |extras| extras.node_losses.clear());
        }
    }
}

/// Different nodes must fail, since one that fails again and again is more likely broken itself. A suspect returns to a
/// node that it has lost if other suspects have the rest, so two nodes are enough after a further loss.
fn is_too_many(losses: &[NodeLoss]) -> bool {
    let nodes = distinct_nodes(losses).len();
    nodes >= MAX_FAULTS || nodes > 1 && losses.len() > MAX_FAULTS
}

fn is_recent(at_ms: u64, now_ms: u64) -> bool {
    now_ms.saturating_sub(at_ms) < WINDOW_MS
}

fn distinct_nodes(losses: &[NodeLoss]) -> Vec<NodeId> {
    let mut nodes = Vec::new();
    for loss in losses {
        if !nodes.contains(&loss.node) {
            nodes.push(loss.node);
        }
    }
    nodes
}
