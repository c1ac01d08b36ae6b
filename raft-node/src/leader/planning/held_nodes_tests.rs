//! Tests of planning cycles while a node of a gang's planned start is unusable.

use scheduling::plan::{Cache, plan};
use statemachine::command::SubmitJob;
use statemachine::spec::{JobSpec, Shape};
use statemachine::{Command, JobId};

use super::*;
use crate::leader::planning::cycles::{Cost, Cycles, MAX_FRONT_JOBS, PreviousPlan};
use crate::leader::world::{World, gpus, job, new_node, one_gpu};

const SECOND: Duration = Duration::from_secs(1);

/// Two nodes. One is busy for three hours, and the other idles for a gang, although a small job would fit there.
struct Lab {
    world: World,
    cycles: Cycles,
    busy_node: NodeId,
    gang: JobId,
    small: JobId,
}

impl Lab {
    fn new() -> Self {
        let mut world = World::new();
        let (busy_node, _) = world.register(new_node("n1", 1, 2));
        world.register(new_node("n2", 2, 2));
        let running = world.submit(for_three_hours(gpus(2)));
        world.place(running, &[busy_node]).expect("it fits");
        let gang = world.submit(for_three_hours(Shape { nodes: 2, ..gpus(2) }));
        let small = world.submit(one_gpu());
        Self { world, cycles: Cycles::new(MAX_FRONT_JOBS), busy_node, gang, small }
    }

    fn take_over(&mut self, dead: &[NodeId]) {
        let dead = dead.iter().copied().collect();
        self.cycles.take_over(PreviousPlan::reconstruct(&self.world.state, &mut Cache::default(), &dead));
    }

    /// Runs a cycle at `now`, and returns the jobs that it would start.
    fn cycle(&mut self, unusable: &[NodeId], now: Duration) -> Vec<JobId> {
        let state = &self.world.state;
        let excluded = self.cycles.excluded_nodes(state, unusable.iter().copied().collect(), now);
        let plan = plan(state, &mut Cache::default(), &self.cycles.limits(), &excluded);
        self.cycles.planned(&plan, plan.carryover(state), Cost::from_plan(&plan, Duration::ZERO), now);
        self.cycles.applied(0);
        plan.places.iter().map(|place| place.task.job).collect()
    }
}

fn for_three_hours(shape: Shape) -> SubmitJob {
    let submit = job(shape);
    SubmitJob { spec: JobSpec { limit_ms: 3 * 3_600_000, ..submit.spec.clone() }, ..submit }
}

#[test]
fn a_gang_keeps_its_nodes_and_its_position_while_an_agent_restarts() {
    let mut lab = Lab::new();
    assert_eq!(lab.cycle(&[], Duration::ZERO), []);
    let carryover = lab.cycles.carryover();
    // Each absence has its own time limit.
    for begin in [SECOND, MAX_HOLD * 2] {
        assert_eq!(lab.cycle(&[lab.busy_node], begin), []);
        assert_eq!(lab.cycle(&[lab.busy_node], begin + MAX_HOLD - SECOND), []);
        assert_eq!(lab.cycles.carryover(), carryover);
        assert_eq!(lab.cycle(&[], begin + MAX_HOLD), []);
    }
}

#[test]
fn a_node_that_stays_away_frees_the_others() {
    let mut lab = Lab::new();
    assert_eq!(lab.cycle(&[], Duration::ZERO), []);
    assert_eq!(lab.cycle(&[lab.busy_node], SECOND), []);
    assert_eq!(lab.cycle(&[lab.busy_node], SECOND + MAX_HOLD), [lab.small]);
    assert_eq!(lab.cycle(&[lab.busy_node], 2 * SECOND + MAX_HOLD), [lab.small]);
}

#[test]
fn cancelling_the_gang_frees_its_nodes_at_once() {
    let mut lab = Lab::new();
    assert_eq!(lab.cycle(&[], Duration::ZERO), []);
    assert_eq!(lab.cycle(&[lab.busy_node], SECOND), []);
    lab.world.run(Command::Cancel { job: lab.gang });
    assert_eq!(lab.cycle(&[lab.busy_node], 2 * SECOND), [lab.small]);
}

#[test]
fn a_new_leader_holds_a_gangs_nodes_until_it_has_heard_from_all_of_them() {
    let mut lab = Lab::new();
    lab.take_over(&[]);
    assert_eq!(lab.cycle(&[lab.busy_node], Duration::ZERO), []);
    assert_eq!(lab.cycle(&[], SECOND), []);
}

#[test]
fn a_new_leader_holds_a_gangs_nodes_although_a_dead_node_looks_idle() {
    let mut lab = Lab::new();
    let (dead, _) = lab.world.register(new_node("n3", 0, 2));
    lab.take_over(&[]);
    assert_eq!(lab.cycle(&[lab.busy_node, dead], Duration::ZERO), []);
    lab.take_over(&[dead]);
    assert_eq!(lab.cycle(&[dead], SECOND), []);
    assert!(!lab.cycles.is_holding());
}

#[test]
fn preemptions_wait_only_while_usable_nodes_are_held() {
    let mut lab = Lab::new();
    let all: Vec<NodeId> = lab.world.state.nodes.iter().map(|(id, _)| *id).collect();
    for (unusable, may_preempt) in [(&[][..], true), (&[lab.busy_node], false), (&all, true), (&[], true)] {
        lab.cycle(unusable, SECOND);
        assert_eq!(lab.cycles.may_preempt(), may_preempt, "{unusable:?}");
    }
}
