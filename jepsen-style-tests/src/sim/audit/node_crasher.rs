//! `crasher_is_held`: a job that takes down each node it runs on is held at the third node, and its neighbour loses at
//! most two attempts. Like the contest, this scenario follows the other jobs, and runs under whatever policy they left.

use std::collections::BTreeSet;

use statemachine::record::{GpuHealth, Job, NodeAdmin};
use statemachine::{Command, JobId, NodeId, State, TaskKey, TenantId};

use super::fairness::contestant;
use crate::sim::coverage::CRASHER_HELD;
use crate::sim::event::Event;
use crate::sim::faults::schedule::Fault;
use crate::sim::model::node::Script;
use crate::sim::model::users::UserAction;
use crate::sim::world::World;

const CRASHER: &str = "crasher";
const NEIGHBOUR: &str = "neighbour";
/// Longer than a reboot and the pause after it.
const RUN_MS: u64 = 60_000;
/// The time from a node's return to the next crash. Closer events would look like one fault of several nodes.
const PAUSE_US: u64 = 25_000_000;

#[derive(Default)]
pub struct NodeCrasher {
    has_begun: bool,
    is_running: bool,
    crashed: BTreeSet<NodeId>,
    next_crash_us: u64,
}

impl World {
    /// Begins the scenario once no fault has an effect any more. Returns false if it is over, or impossible.
    pub(crate) fn begin_node_crasher(&mut self, state: &State) -> bool {
        if self.audit.crasher.has_begun {
            return false;
        }
        if !self.is_calm_at(self.now) {
            return true;
        }
        self.audit.crasher.has_begun = true;
        let suitable = state.nodes.iter().filter(|(id, node)| {
            let may_crash = |agent: usize| self.nodes[agent].up && !self.has_replica(agent);
            self.machine_of(state, **id).is_some_and(may_crash)
                && node.value.admin == NodeAdmin::Ready
                && state.partition_access(TenantId(0)).allows(&node.value)
                && node.value.gpus.iter().all(|gpu| gpu.health == GpuHealth::Ok)
        });
        let names: Vec<String> = suitable.map(|(_, node)| node.value.name.clone()).collect();
        if names.len() < 4 || !state.reservations.is_empty() {
            return false;
        }
        for (wait_us, name) in [(1, NEIGHBOUR), (1_000_000, CRASHER)] {
            let mut job = contestant(name, &names[0]);
            job.spec.shape.node_selector.get_or_insert_default().only.extend(names.iter().cloned());
            job.body.argv = Script { run_ms: RUN_MS, ..Script::default() }.argv();
            self.wish_after(wait_us, UserAction::As(name, Box::new(Command::SubmitJob(Box::new(job)))));
        }
        self.audit.crasher.is_running = true;
        self.audit.crasher.next_crash_us = self.now + PAUSE_US;
        true
    }

    /// Takes down the crasher's node if that is due, and ends the scenario once the job is held.
    pub(crate) fn follow_node_crasher(&mut self) {
        let leader = self.raft.leader.filter(|_| self.audit.crasher.is_running);
        let Some(state) = leader.map(|at| self.replicas[at].state.clone()) else { return };
        let named = |name: &str| state.jobs.iter().find(|(_, job)| *job.value.spec.name == *name);
        let Some(((&crasher, job), (&neighbour, _))) = named(CRASHER).zip(named(NEIGHBOUR)) else { return };
        if job.value.holds.launch {
            return self.judge_node_crasher(&state, (crasher, &job.value), neighbour);
        }
        let mut leases = state.leases.iter().map(|(_, lease)| &lease.value);
        let running = leases.find(|it| it.task.job == crasher && it.started_ms.is_some() && it.verdict.is_none());
        let node = running.map(|lease| lease.parts[0].node).filter(|_| self.now >= self.audit.crasher.next_crash_us);
        let Some((node, agent)) = node.and_then(|node| Some((node, self.machine_of(&state, node)?))) else { return };
        if self.audit.crasher.crashed.len() == 3 {
            return self.violate("crasher_is_held", format!("job {crasher} runs again after its third node"));
        }
        // The node returns before it counts as silent, or after.
        let for_ms = self.rng.pick(&[2_000, 20_000]);
        self.cut_power(agent);
        self.after(for_ms * 1_000, Event::FaultOver(Fault::Reboot { agent, for_ms }));
        self.audit.crasher.crashed.insert(node);
        self.audit.crasher.next_crash_us = self.now + for_ms * 1_000 + PAUSE_US;
        self.audit.progress_us = self.now;
    }

    fn judge_node_crasher(&mut self, state: &State, (crasher, job): (JobId, &Job), neighbour: JobId) {
        let named: BTreeSet<NodeId> = job.held_for_nodes().into_iter().flat_map(|(_, nodes)| nodes).collect();
        let lost = state.tasks.get(&TaskKey::only(neighbour)).map_or(0, |task| task.value.used.lost);
        let crashed = &self.audit.crasher.crashed;
        if named != *crashed || crashed.len() != 3 || lost > 2 {
            let detail = format!("job {crasher} crashed {crashed:?}, is held for {named:?}; its neighbour lost {lost}");
            self.violate("crasher_is_held", detail);
        }
        self.sometimes.hit(CRASHER_HELD);
        self.audit.crasher.is_running = false;
        [crasher, neighbour].into_iter().for_each(|job| self.operate(Command::Cancel { job }));
    }
}
