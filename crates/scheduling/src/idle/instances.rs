//! Finds the idle instances of services that keep a waiting job from starting. Unlike a job with idle GPUs, an instance
//! loses no work, so it yields whatever the job lacks: GPUs, cores, memory, licenses or quota.

use std::collections::BTreeSet;

use statemachine::record::{DrainCause, Job};
use statemachine::{JobId, NodeId, State, TaskKey, Token};

use super::reclaim::plan_without;
use crate::compact::CompactCollect;
use crate::plan::cycle::Cycle;
use crate::plan::{Cache, Limits};

/// For this long after its submission, a job that could preempt others waits for idle instances. It also bounds their grace.
pub const YIELD_TIMEOUT_MS: u64 = 30_000;

impl Cycle<'_> {
    /// Whether idle instances have all that the task lacks, so that it need not preempt.
    pub(crate) fn starts_by_reclaim(&mut self, task: TaskKey, job: &Job) -> bool {
        let state = self.nodes.state;
        if state.meta.clock_ms >= job.submitted_clock_ms.saturating_add(YIELD_TIMEOUT_MS) {
            return false;
        }
        let stops_soon = |token: &Token| {
            let job = state.leases.get(token).and_then(|lease| state.jobs.get(&lease.value.task.job));
            job.is_some_and(|job| job.value.spec.kill_grace_ms <= YIELD_TIMEOUT_MS)
        };
        let reclaimers = self.reclaimers.get_or_insert_with(|| {
            let idle: Vec<Token> = state.idle_instances().filter(stops_soon).collect();
            // This also ends the recursion.
            if idle.is_empty() {
                return Vec::new();
            }
            let instances = state.services.iter().flat_map(|(_, service)| service.instances.keys());
            let spare = instances.filter(|id| state.jobs.get(id).is_some_and(|job| state.has_idle_sibling(&job.value)));
            let skipped: Vec<JobId> = spare.chain(&self.skipped).copied().collect();
            let limits = Limits { carryover: self.carryover.clone(), ..Limits::for_leader() };
            let plan = plan_without(state, &mut self.cache.clone(), &limits, self.nodes.silent_nodes, &idle, &skipped);
            plan.places.iter().map(|place| place.task).collect()
        });
        reclaimers.contains(&task)
    }
}

/// The `candidates` that must end for the first waiting job that gains by it, preferring earlier ones. Nothing is
/// reclaimed for the `skipped` jobs, nor for any task but `only` if that is given.
pub fn instances_to_reclaim(
    state: &State,
    cache: &mut Cache,
    limits: &Limits,
    silent_nodes: &BTreeSet<NodeId>,
    candidates: &[Token],
    (skipped, only): (&[JobId], Option<TaskKey>),
) -> Vec<Token> {
    if candidates.is_empty() || state.index.queue.is_empty() {
        return Vec::new();
    }
    // Earlier victims count as gone however long their grace period is, or one job would reclaim again and again.
    let instances = state.services.iter().flat_map(|(_, service)| &service.instances);
    let stopping: Vec<Token> = instances
        .filter(|(_, instance)| instance.drain == Some(DrainCause::Reclaimed))
        .filter_map(|(job, _)| state.instance_lease(*job))
        .filter_map(|(token, lease)| lease.verdict.as_ref().map(|_| token))
        .collect();
    let mut starts_without = |leases: &[Token]| -> Vec<TaskKey> {
        let leases = [&stopping[..], leases].concat();
        let plan = plan_without(state, cache, limits, silent_nodes, &leases, skipped);
        // A job may need an idle instance's resources in addition to those that it can preempt.
        plan.places.iter().map(|place| place.task).chain(plan.preempts.iter().map(|preempt| preempt.task)).collect()
    };
    let mut starts = starts_without(candidates);
    starts.retain(|task| only.is_none_or(|only| *task == only));
    if starts.is_empty() {
        return Vec::new();
    }
    let start_anyway: BTreeSet<TaskKey> = starts_without(&[]).into_iter().collect_compact();
    let Some(task) = starts.into_iter().find(|task| !start_anyway.contains(task)) else { return Vec::new() };
    // `victims` and `rest` together always suffice. The last lease of the shortest sufficient prefix is necessary.
    let (mut victims, mut rest) = (Vec::new(), candidates);
    loop {
        let lengths: Vec<usize> = (0..rest.len()).collect();
        let is_too_short = |length: &usize| !starts_without(&[&victims[..], &rest[..*length]].concat()).contains(&task);
        let Some((last, earlier)) = rest[..lengths.partition_point(is_too_short)].split_last() else { return victims };
        victims.push(*last);
        rest = earlier;
    }
}
