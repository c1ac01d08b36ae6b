//! Finds a waiting job that would start on idle GPUs, by running the planner on a state in which they are free. Queue
//! order, quotas, reservations and planned starts therefore apply as usual.
//!
//! An array with an overdue idle task reclaims nothing: its next task would most likely idle too.

use std::collections::BTreeSet;

use statemachine::command::{Preempt, TaskPlacement};
use statemachine::{Cmd, Command, Entry, JobId, NodeId, Outcome, State, TaskKey, Token};

use crate::compact::CompactCollect;
use crate::placement::gang_layout::ShapeArena;
use crate::plan::cycle::Cycle;
use crate::plan::{Cache, Limits, Plan};
use crate::preemption::timing::is_in_time;

/// Each job that is tried costs a planning cycle, and so does each attempt to spare a victim.
const MAX_JOBS_TRIED: usize = 8;
const MAX_SPARING_TRIALS: usize = 32;

pub(super) struct Search<'a> {
    pub state: &'a State,
    pub cache: &'a mut Cache,
    pub limits: &'a Limits,
    pub silent_nodes: &'a BTreeSet<NodeId>,
    /// Leases that count as gone already.
    pub freed: &'a [Token],
    /// Leases that may be preempted.
    pub candidates: &'a [Token],
}

impl Search<'_> {
    pub fn run(&mut self, is_valid: impl Fn(&Preempt) -> bool) -> Option<Preempt> {
        let (state, candidates) = (self.state, self.candidates);
        if candidates.is_empty() || self.state.index.queue.is_empty() {
            return None;
        }
        let starts = self.starts_without(candidates);
        if starts.iter().all(|start| start.victims.is_empty()) {
            return None;
        }
        let start_anyway: BTreeSet<TaskKey> = self.starts_without(&[]).iter().map(|start| start.task).collect_compact();
        let gains = starts.into_iter().filter(|start| !start.victims.is_empty() && !start_anyway.contains(&start.task));
        gains
            .take(MAX_JOBS_TRIED)
            .find_map(|start| self.minimize(&start).filter(|preempt| is_in_time(state, preempt) && is_valid(preempt)))
    }

    /// Confirms that the task starts if only its victims end, and spares its servers and needless victims.
    fn minimize(&mut self, start: &Preempt) -> Option<Preempt> {
        let (state, candidates) = (self.state, self.candidates);
        let mut replan = |victims: &[Token]| {
            self.starts_without(victims).into_iter().find(|other| other.task == start.task && !other.victims.is_empty())
        };
        let may_end = |token: &Token| !state.is_server_of(*token, start.task);
        let start = if start.victims.iter().all(may_end) {
            start.clone()
        } else {
            replan(&candidates.iter().copied().filter(may_end).collect::<Vec<_>>())?
        };
        let mut best = replan(&start.victims)?;
        for spared in start.victims.iter().take(MAX_SPARING_TRIALS) {
            let others: Vec<Token> = best.victims.iter().copied().filter(|victim| victim != spared).collect();
            if (1..best.victims.len()).contains(&others.len()) {
                best = replan(&others).unwrap_or(best);
            }
        }
        Some(best)
    }

    /// The tasks that start if these leases end, each with the ones whose GPUs it takes.
    fn starts_without(&mut self, leases: &[Token]) -> Vec<Preempt> {
        let state = self.state;
        let idle = self.candidates.iter().chain(self.freed).filter_map(|token| state.leases.get(token));
        let skipped: Vec<JobId> = idle.map(|lease| state.body_id(lease.value.task.job)).collect();
        let plan =
            plan_without(state, self.cache, self.limits, self.silent_nodes, &[self.freed, leases].concat(), &skipped);
        let leases: BTreeSet<&Token> = leases.iter().collect_compact();
        let with_victims = |TaskPlacement { task, parts, .. }| {
            let on_nodes = parts.iter().filter_map(|part| state.allocs.get(&part.node)).flat_map(|alloc| &alloc.leases);
            let is_victim = |token: &Token| {
                leases.contains(token) && state.leases.get(token).is_some_and(|lease| lease.value.holds_gpu_of(&parts))
            };
            let victims: BTreeSet<Token> = on_nodes.copied().filter(is_victim).collect_compact();
            Preempt { task, victims: victims.into_iter().collect(), parts }
        };
        plan.places.into_iter().map(with_victims).collect()
    }
}

/// What the planner would do if these leases ended, and the `skipped` jobs did not wait.
pub(super) fn plan_without(
    state: &State,
    cache: &mut Cache,
    limits: &Limits,
    silent_nodes: &BTreeSet<NodeId>,
    leases: &[Token],
    skipped: &[JobId],
) -> Plan {
    let (freed, shapes) = (state.with_leases_freed(leases), ShapeArena::default());
    let mut cycle = Cycle::new(&freed, cache, &shapes, limits, silent_nodes);
    cycle.skipped.extend(skipped);
    cycle.run(limits, None).plan
}

/// Tries the command on a copy, so that one that `apply` rejects does not block the jobs behind it.
pub(super) fn is_accepted(state: &State, preempt: &Preempt) -> bool {
    let cmds = vec![Cmd { request: None, actor: String::new(), body: Command::ReclaimIdle(preempt.clone()) }];
    let (level, clock_ms, wall_ms) = (state.meta.level, state.meta.clock_ms, state.meta.wall_ms);
    let outcomes = state.clone().apply(&Entry { level, clock_ms, wall_ms, salt: 0, cmds });
    matches!(outcomes.as_deref(), Ok([Outcome::Done(_)]))
}
