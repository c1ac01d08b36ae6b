//! Tests of when the planner may skip a cycle, with and without planned starts.

use super::*;
use scheduling::plan::{Cache, plan};
use statemachine::command::{PartReport, SetPolicy, SetPriority, SubmitJob, TaskPlacement, UpdateJob};
use statemachine::{Command, JobId};

use crate::leader::world::{World, ended, gpus, job, new_node, one_gpu};

fn limited(submit: SubmitJob, priority: i32, limit_ms: u64) -> SubmitJob {
    SubmitJob { spec: JobSpec { limit_ms, priority, ..submit.spec.clone() }, ..submit }
}

/// Half of a node is taken. One job waits for the whole node, and another for the half that is kept for it.
fn world() -> (World, JobId) {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 2));
    let first = world.submit(limited(one_gpu(), 0, 60_000));
    world.place(first, &[node]).expect("it fits");
    let whole = world.submit(limited(job(gpus(2)), 0, 60_000));
    world.submit(limited(one_gpu(), 0, 600_000));
    (world, whole)
}

fn settle(world: &World) -> SettledPlan {
    let silent_nodes = BTreeSet::new();
    let plan = plan(&world.state, &mut Cache::default(), &Limits::default(), &silent_nodes);
    assert_eq!((plan.places.len(), plan.planned_starts.len()), (0, 1));
    SettledPlan::after(&plan, &Limits::default(), &world.state, silent_nodes).expect("a complete cycle")
}

fn holds(settled: &mut SettledPlan, world: &World) -> bool {
    settled.still_holds(&world.state, &BTreeSet::new())
}

#[test]
fn a_job_queued_behind_a_blocked_one_triggers_no_replan() {
    let (mut world, _) = world();
    let mut settled = settle(&world);
    for limit_ms in [600_000, 900_000, 0] {
        world.submit(limited(one_gpu(), 0, limit_ms));
        assert!(holds(&mut settled, &world));
    }
    world.submit(limited(job(gpus(2)), 0, 60_000));
    assert!(holds(&mut settled, &world), "one more that finds no room");
}

#[test]
fn a_shorter_or_higher_priority_job_or_a_cancelled_planned_start_triggers_a_replan() {
    let changes: [fn(&mut World, JobId); 4] = [
        |world, _| {
            world.submit(limited(one_gpu(), 0, 30_000));
        },
        |world, _| {
            world.submit(limited(one_gpu(), 1, 0));
        },
        |world, whole| {
            world.run(Command::Cancel { job: whole });
        },
        |world, whole| {
            let job = JobId(whole.0 + 1);
            world.run(Command::UpdateJob(UpdateJob { job, limit_ms: Some(30_000), ..UpdateJob::default() }));
        },
    ];
    for change in changes {
        let (mut world, whole) = world();
        let mut settled = settle(&world);
        change(&mut world, whole);
        assert!(!holds(&mut settled, &world));
        let plan = plan(&world.state, &mut Cache::default(), &Limits::default(), &BTreeSet::new());
        assert_eq!(plan.places.len(), 1, "and it starts something");
    }
}

#[test]
fn a_plan_with_a_planned_start_expires_after_its_ttl() {
    let (mut world, _) = world();
    let mut settled = settle(&world);
    world.wait(TTL_MS.0 - 1);
    assert!(holds(&mut settled, &world));
    world.wait(1);
    assert!(!holds(&mut settled, &world), "the waiting jobs may stand in another order");
}

/// Three jobs of one GPU each, and a node with two.
fn full() -> (World, SettledPlan, Vec<TaskPlacement>) {
    let mut world = World::new();
    world.register(new_node("n1", 1, 2));
    for _ in 0..3 {
        world.submit(one_gpu());
    }
    let plan = plan(&world.state, &mut Cache::default(), &Limits::default(), &BTreeSet::new());
    assert_eq!(plan.places.len(), 2);
    let settled = SettledPlan::after(&plan, &Limits::default(), &world.state, BTreeSet::new());
    (world, settled.expect("a complete cycle"), plan.places)
}

#[test]
fn applying_all_placements_of_a_plan_triggers_no_replan() {
    let (mut world, mut settled, places) = full();
    assert!(!holds(&mut settled, &world), "nothing is placed yet");
    world.plan(places);
    assert!(holds(&mut settled, &world));
    world.submit(one_gpu());
    assert!(holds(&mut settled, &world), "one more that finds no room");
    let first = world.state.allocs.iter().next().map(|(node, alloc)| (*node, alloc.leases[0])).expect("a lease");
    world.report(first.0, first.1, ended(0, 1, 0)).expect("it ended");
    assert!(!holds(&mut settled, &world), "a GPU is free");
}

#[test]
fn a_rejected_placement_or_a_new_node_triggers_a_replan() {
    let (mut world, mut settled, mut places) = full();
    let last = places.pop().expect("two");
    world.plan(places);
    assert!(!holds(&mut settled, &world), "one of two");
    world.plan(vec![last]);
    assert!(holds(&mut settled, &world));

    let (mut world, mut settled, places) = full();
    world.plan(places);
    world.register(new_node("n2", 2, 2));
    assert!(!holds(&mut settled, &world), "a machine came");
}

/// A node runs a job that may be preempted after `min_run_ms`, and an urgent job waits for it.
fn urgent(min_run_ms: u64) -> World {
    let mut world = World::new();
    world.run(Command::SetPolicy(Box::new(SetPolicy { min_run_ms: Some(min_run_ms), ..SetPolicy::default() })));
    for (name, value, preempts) in [("low", 10, false), ("high", 100, true)] {
        let set = SetPriority {
            name: name.into(),
            create: true,
            value,
            tenants: vec![],
            preempts,
            preemptible: !preempts,
            across_tenants: false,
        };
        world.run(Command::SetPriority(set));
    }
    let (node, _) = world.register(new_node("n1", 1, 2));
    let of = |class: &str| SubmitJob { priority_class: class.into(), ..job(gpus(2)) };
    let low = world.submit(of("low"));
    world.place(low, &[node]).expect("it fits");
    world.submit(of("high"));
    world
}

fn planned(world: &World) -> (Plan, Option<SettledPlan>) {
    let plan = plan(&world.state, &mut Cache::default(), &Limits::default(), &BTreeSet::new());
    let settled = SettledPlan::after(&plan, &Limits::default(), &world.state, BTreeSet::new());
    (plan, settled)
}

#[test]
fn the_planner_sleeps_until_a_job_becomes_preemptible() {
    let mut world = urgent(600);
    let (plan, settled) = planned(&world);
    assert_eq!((plan.preempts.len(), plan.preempts_from), (0, Some(world.clock_ms + 600)));
    let mut settled = settled.expect("no job is to make room yet");
    world.wait(599);
    assert!(holds(&mut settled, &world));
    world.wait(1);
    assert!(!holds(&mut settled, &world));
    assert_eq!(planned(&world).0.preempts.len(), 1);
}

#[test]
fn the_planner_sleeps_during_a_preemption_and_wakes_after_it() {
    let mut world = urgent(0);
    let (mut plan, settled) = planned(&world);
    assert!(settled.is_none() && plan.preempts.len() == 1);
    let preempt = plan.preempts.remove(0);
    let victim = preempt.victims[0];
    world.run(Command::Preempt(preempt));
    let (plan, settled) = planned(&world);
    assert_eq!((plan.places.len(), plan.preempts.len()), (0, 0));
    let mut settled = settled.expect("all is under way");
    world.wait(TTL_MS.0 - 1);
    assert!(holds(&mut settled, &world));
    let node = *world.state.allocs.iter().next().expect("a machine").0;
    world.report(node, victim, PartReport::Released).expect("nothing is left of it");
    assert!(!holds(&mut settled, &world));
    assert_eq!(planned(&world).0.places.len(), 1);
}

#[test]
fn a_retry_that_avoids_a_node_does_not_block_other_jobs_of_its_shape() {
    let mut world = World::new();
    let [_, (node, token)] = [("n1", 1), ("n2", 2)].map(|(name, seed)| {
        let (node, _) = world.register(new_node(name, seed, 1));
        let job = world.submit(limited(one_gpu(), 0, 60_000));
        (node, world.place(job, &[node]).expect("it fits"))
    });
    world.report(node, token, ended(0, 1, 1)).expect("a live part");
    world.wait(2_000);
    let mut settled = settle(&world);
    world.submit(one_gpu());
    assert!(!holds(&mut settled, &world));
}

#[test]
fn a_change_without_an_event_is_planned_when_the_result_expires() {
    let (mut world, mut sweep) = (World::new(), one_gpu());
    let (node, _) = world.register(new_node("n1", 1, 1));
    sweep.spec.terms.get_or_insert_default().array =
        Some(statemachine::record::Array { ranges: vec![(0, 0)], throttle: 0 });
    sweep.spec.retry.max = 1;
    let job = world.submit(sweep);
    let cycle = |world: &World| plan(&world.state, &mut Cache::default(), &Limits::default(), &BTreeSet::new());
    let token = world.plan(cycle(&world).places).remove(0).unwrap();
    world.run(Command::Hold { job });
    world.report(node, token, ended(0, 1, 1)).unwrap();
    world.wait(3_600_000);
    let mut settled = SettledPlan::after(&cycle(&world), &Limits::default(), &world.state, BTreeSet::new()).unwrap();
    assert!(holds(&mut settled, &world));

    world.run(Command::Release { job });
    world.wait(TTL_MS.0);
    assert!(!holds(&mut settled, &world));
    assert_eq!(cycle(&world).places.len(), 1);
}
