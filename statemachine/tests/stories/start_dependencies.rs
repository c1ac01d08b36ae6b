//! Jobs that wait for the start of others, and for tasks that are no jobs yet, as stories.

use super::cancel_tasks::{array, cancel, end, start};
use crate::world::*;
use statemachine::command::*;
use statemachine::spec::{After, AfterKind, JobOptions};
use statemachine::*;

const AT_ONCE: AfterKind = AfterKind::Started { delay_ms: 0 };
const LATER: AfterKind = AfterKind::Started { delay_ms: 60_000 };

fn behind(parents: &[(AfterKind, JobId)]) -> SubmitJob {
    let mut job = one_gpu();
    let after = parents.iter().map(|(kind, job)| After { kind: *kind, job: *job }).collect();
    job.spec.terms = Some(Box::new(JobOptions { after, ..JobOptions::default() }));
    job
}

/// The holds of a job that waits, or how it ended.
fn waits(world: &World, id: JobId) -> String {
    let job = &world.state.jobs.get(&id).expect("a job").value;
    if job.ended.is_some() { world.shown(id) } else { job.holds.names().join(" ") }
}

#[test]
fn a_child_may_start_once_its_parent_has_started_or_was_cancelled() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let (parent, other) = (world.submit(one_gpu()), world.submit(one_gpu()));
    let children = [vec![], vec![(AT_ONCE, other)], vec![(AfterKind::Ok, parent)]];
    let children = children.map(|more| world.submit(behind(&[vec![(AT_ONCE, parent)], more].concat())));
    assert_eq!(children.map(|id| waits(&world, id)), ["AFTER"; 3]);
    let (_, token) = start(&mut world, parent, node);
    assert_eq!(children.map(|id| waits(&world, id)), ["", "AFTER", "AFTER"]);
    world.run(Command::Cancel { job: other });
    end(&mut world, node, token, 0);
    assert_eq!(children.map(|id| waits(&world, id)), [""; 3]);
    assert!(world.state.index.dependants.is_empty() && world.state.index.ripe.is_empty());
}

#[test]
fn a_dependency_delay_counts_from_the_parents_start() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let parent = world.submit(one_gpu());
    let early = world.submit(behind(&[(LATER, parent)]));
    world.wait(100_000);
    let (_, token) = start(&mut world, parent, node);
    world.wait(20_000);
    let running = world.submit(behind(&[(LATER, parent)]));
    end(&mut world, node, token, 0);
    let ended = world.submit(behind(&[(LATER, parent)]));
    world.wait(39_999);
    assert_eq!([early, running, ended].map(|id| waits(&world, id)), ["BEGIN"; 3]);
    world.wait(1);
    assert_eq!([early, running, ended].map(|id| waits(&world, id)), [""; 3]);
    world.wait(world.state.meta.settings.linger_ms);
    world.wait(60_000);
    let late = world.submit(behind(&[(LATER, parent)]));
    assert_eq!((world.state.jobs.contains(&parent), waits(&world, late).as_str()), (false, ""));

    let endless = Command::SubmitJob(Box::new(behind(&[(AfterKind::Started { delay_ms: u64::MAX }, parent)])));
    assert_eq!((endless.level(), World::code(&world.run(endless))), (2, Some(Code::InvalidSpec)));
}

#[test]
fn a_dependency_delay_counts_from_now_if_the_parents_end_is_in_the_future() {
    let mut world = World::new();
    world.register(new_node("n1", 1, 8));
    let parent = world.submit(one_gpu());
    world.wall_ahead_ms = 3_600_000;
    world.run(Command::Cancel { job: parent });
    world.wall_ahead_ms = 0;
    let child = world.submit(behind(&[(LATER, parent)]));
    world.wait(59_999);
    assert_eq!(waits(&world, child), "BEGIN");
    world.wait(1);
    assert_eq!(waits(&world, child), "");
}

#[test]
fn setting_the_clock_back_at_most_restarts_a_dependency_delay() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    world.wall_ahead_ms = 3_600_000;
    let parent = world.submit(one_gpu());
    start(&mut world, parent, node);
    let child = world.submit(behind(&[(LATER, parent)]));
    world.wall_ahead_ms = 0;
    world.wait(10_000);
    world.wait(59_999);
    assert_eq!(waits(&world, child), "BEGIN");
    world.wait(1);
    assert_eq!(waits(&world, child), "");
}

#[test]
fn an_array_counts_as_started_once_all_tasks_started_or_were_cancelled() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let id = world.submit(array(&[(0, 3)], &[]));
    let task = |nth| id.nth_task(nth);
    let parents = [
        (AT_ONCE, id),
        (AT_ONCE, task(0)),
        (AfterKind::Ok, task(0)),
        (AT_ONCE, task(1)),
        (AfterKind::Ok, task(1)),
        (AfterKind::NotOk, task(3)),
    ];
    let children = parents.map(|parent| world.submit(behind(&[parent])));
    let (_, token) = start(&mut world, id, node);
    assert_eq!(children.map(|id| waits(&world, id)), ["AFTER", "", "AFTER", "AFTER", "AFTER", "AFTER"]);
    assert_eq!(cancel(&mut world, id, &[(1, 1)]), Ok(()));
    end(&mut world, node, token, 0);
    start(&mut world, id, node);
    assert_eq!(children.map(|id| waits(&world, id)), ["AFTER", "", "", "", "SKIPPED", "AFTER"]);
    world.run(Command::Cancel { job: id });
    assert_eq!(children.map(|id| waits(&world, id)), ["", "", "", "", "SKIPPED", ""]);
}
