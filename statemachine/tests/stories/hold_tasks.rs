//! Holding some tasks of an array, and changing its limit, as stories.

use super::cancel_tasks::{answer, array, cancel, end, progress, start};
use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::spec::AfterKind;
use statemachine::*;

fn steer(world: &mut World, array: JobId, ranges: &[(u32, u32)], held: bool) -> Result<(), (Code, String)> {
    answer(world.run(Command::HoldTasks { array, ranges: ranges.to_vec(), held }))
}

fn hold(world: &mut World, array: JobId, ranges: &[(u32, u32)]) {
    assert_eq!(steer(world, array, ranges, true), Ok(()));
}

fn release(world: &mut World, array: JobId, ranges: &[(u32, u32)]) {
    assert_eq!(steer(world, array, ranges, false), Ok(()));
}

/// Runs each task that may start, one after the other; returns their indexes.
fn run_all(world: &mut World, id: JobId, node: NodeId) -> Vec<u32> {
    let mut indexes = Vec::new();
    while let Some(next) = world.state.task_to_start(id, 0) {
        let (job, token) = start(world, id, node);
        let (array, _) = world.state.jobs.get(&id).and_then(|job| job.value.array()).expect("an array");
        assert_eq!(Some(job), array.nth_of(next.index).map(|nth| id.nth_task(nth)));
        end(world, node, token, 0);
        indexes.push(next.index);
    }
    indexes
}

fn with_machine() -> (World, NodeId) {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    (world, node)
}

#[test]
fn holding_some_array_tasks_does_not_block_the_others() {
    let (mut world, node) = with_machine();
    let id = world.submit(array(&[(10, 19)], &[]));
    let (_, first) = start(&mut world, id, node);
    hold(&mut world, id, &[(10, 14), (19, 30)]);
    assert_eq!(answer(world.run(Command::Hold { job: id.nth_task(6) })), Ok(()), "by the id that is set aside for it");
    end(&mut world, node, first, 0);
    assert_eq!(run_all(&mut world, id, node), [15, 17, 18]);
    assert_eq!((world.shown(id).as_str(), world.state.index.queue.len()), ("PENDING", 0));
    assert_eq!([3, 5].map(|nth| world.state.is_held_unstarted(id.nth_task(nth))), [true, false]);

    assert_eq!(answer(world.run(Command::Requeue { job: id.nth_task(3) })), Ok(()), "it keeps its hold");
    assert_eq!(answer(world.run(Command::Release { job: id.nth_task(2) })), Ok(()));
    release(&mut world, id, &[(16, 19)]);
    hold(&mut world, id, &[(19, 19)]);
    assert_eq!(run_all(&mut world, id, node), [12, 16]);
    assert_eq!(answer(world.run(Command::Release { job: id })), Ok(()));
    assert_eq!(run_all(&mut world, id, node), [11, 13, 14, 19]);
    assert_eq!((world.shown(id).as_str(), progress(&world, id).ended), ("SUCCEEDED", [0, 0, 0, 0, 10]));
}

#[test]
fn individual_tasks_of_a_held_array_can_be_released() {
    let (mut world, node) = with_machine();
    let id = world.submit(SubmitJob { hold: true, ..array(&[(0, 5)], &[]) });
    release(&mut world, id, &[(3, 4)]);
    assert_eq!(run_all(&mut world, id, node), [3, 4]);
    assert_eq!(progress(&world, id).held, [(0, 2), (5, 5)]);
}

#[test]
fn held_and_released_tasks_can_be_cancelled() {
    let (mut world, node) = with_machine();
    let id = world.submit(array(&[(0, 9)], &[]));
    hold(&mut world, id, &[(0, 7)]);
    let (_, token) = start(&mut world, id, node);
    release(&mut world, id, &[(0, 2)]);
    assert_eq!(cancel(&mut world, id, &[(1, 1), (4, 5)]), Ok(()));
    let refused = steer(&mut world, id, &[(4, 4)], false);
    assert_eq!(refused, Err((Code::AlreadyEnded, format!("task 4 of array {id} has ended: CANCELLED"))));
    assert_eq!(run_all(&mut world, id, node), [0, 2, 9]);

    assert_eq!(answer(world.run(Command::Cancel { job: id })), Ok(()));
    assert_eq!(World::code(&world.run(Command::Release { job: id.nth_task(3) })), Some(Code::AlreadyEnded));
    world.report(node, token, ended(0, 1, 143)).expect_err("the cancel decided its end");
    assert_eq!((world.shown(id).as_str(), progress(&world, id).ended), ("CANCELLED", [0, 0, 7, 0, 3]));
    let job = &world.state.jobs.get(&id).expect("an array").value;
    assert_eq!(world.state.tasks_that_ended(id, job, &[TaskOutcome::Cancelled]), [(1, 1), (3, 8)]);
}

#[test]
fn an_array_allows_at_most_128_ranges_of_held_tasks() {
    let mut world = World::new();
    let (id, plain) = (world.submit(array(&[(0, 999)], &[])), world.submit(one_gpu()));
    let some: Vec<(u32, u32)> = (0..128).map(|nth| (4 * nth, 4 * nth + 2)).collect();
    some.chunks(64).for_each(|ranges| hold(&mut world, id, ranges));
    let before = progress(&world, id);
    let code = |answer: Result<(), (Code, String)>| answer.err().map(|(code, _)| code);
    assert_eq!(code(steer(&mut world, id, &[(900, 900)], true)), Some(Code::Limit));
    assert_eq!(code(steer(&mut world, id, &[(5, 5)], false)), Some(Code::Limit));
    assert_eq!(code(cancel(&mut world, id, &[(5, 5)])), Some(Code::Limit));
    assert_eq!(code(steer(&mut world, id, &[(1_000, 1_000)], true)), Some(Code::NotFound));
    assert_eq!(code(steer(&mut world, plain, &[(0, 0)], true)), Some(Code::InvalidSpec));
    assert_eq!(World::code(&world.run_as("bob", None, Command::Hold { job: id.nth_task(3) })), Some(Code::NotOwner));
    assert_eq!(progress(&world, id), before);
    hold(&mut world, id, &[(0, 999)]);
    assert_eq!(progress(&world, id).held, [(0, 999)]);
}

#[test]
fn a_released_task_still_waits_for_its_aftercorr_parent() {
    let (mut world, node) = with_machine();
    let parent = world.submit(array(&[(0, 4)], &[]));
    let child = world.submit(array(&[(0, 4)], &[(AfterKind::Corr, parent)]));
    hold(&mut world, child, &[(0, 2)]);
    let tokens: Vec<Token> = (0..5).map(|_| start(&mut world, parent, node).1).collect();
    [0, 3, 4].into_iter().for_each(|nth| end(&mut world, node, tokens[nth], 0));
    assert_eq!(cancel(&mut world, parent, &[(1, 1)]), Ok(()));
    world.report(node, tokens[1], ended(0, 1, 143)).expect_err("the cancel decided its end");
    assert_eq!(run_all(&mut world, child, node), [3, 4], "the held ones hold up none behind them");
    release(&mut world, child, &[(0, 2)]);
    assert_eq!(run_all(&mut world, child, node), [0], "the parent of task 2 runs");
    assert_eq!(world.shown(child.nth_task(1)), "SKIPPED");
    end(&mut world, node, tokens[2], 0);
    assert_eq!((run_all(&mut world, child, node), world.shown(child).as_str()), (vec![2], "SKIPPED"));
}

#[test]
fn changing_an_arrays_concurrency_limit_affects_only_new_starts() {
    let (mut world, node) = with_machine();
    let limit = |world: &mut World, job, most| {
        answer(world.run(Command::UpdateJob(UpdateJob { job, array_limit: Some(most), ..UpdateJob::default() })))
    };
    let id = world.submit(array(&[(0, 9)], &[]));
    let tasks: Vec<(JobId, Token)> = (0..4).map(|_| start(&mut world, id, node)).collect();
    assert_eq!(limit(&mut world, id, 2), Ok(()));
    for (job, token) in &tasks[..3] {
        assert_eq!((world.shown(*job).as_str(), world.state.task_to_start(id, 0)), ("STARTING", None));
        end(&mut world, node, *token, 0);
    }
    let room = |world: &World| (0..).map_while(|nth| world.state.task_to_start(id, nth)).count();
    assert_eq!((room(&world), progress(&world, id).surplus), (1, 0));
    assert_eq!((limit(&mut world, id, 4), room(&world)), (Ok(()), 3));
    assert_eq!((limit(&mut world, id, 0), room(&world)), (Ok(()), 6));
    let task = tasks[3].0;
    let refused = format!("array_limit is 1, but job {task} is not an array");
    assert_eq!(limit(&mut world, task, 1), Err((Code::InvalidSpec, refused)));
}
