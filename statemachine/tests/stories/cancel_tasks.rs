//! Cancelling some tasks of an array, as stories.

use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::settings::Settings;
use statemachine::spec::{After, AfterKind, JobOptions};
use statemachine::*;

pub fn array(ranges: &[(u32, u32)], after: &[(AfterKind, JobId)]) -> SubmitJob {
    let mut job = one_gpu();
    let array = Some(Array { ranges: ranges.to_vec(), throttle: 0 });
    let after = after.iter().map(|(kind, job)| After { kind: *kind, job: *job }).collect();
    job.spec.terms = Some(Box::new(JobOptions { array, after, ..JobOptions::default() }));
    job
}

pub fn progress(world: &World, id: JobId) -> Progress {
    world.state.jobs.get(&id).and_then(|job| job.value.array()).expect("an array").1.clone()
}

pub fn cancel(world: &mut World, array: JobId, ranges: &[(u32, u32)]) -> Result<(), (Code, String)> {
    answer(world.run(Command::CancelTasks { array, ranges: ranges.to_vec() }))
}

pub fn answer(outcome: Outcome) -> Result<(), (Code, String)> {
    match outcome {
        Outcome::Done(_) => Ok(()),
        Outcome::Rejected(no) => Err((no.code, no.detail)),
        other => panic!("{other:?}"),
    }
}

/// Starts the array's next task.
pub fn start(world: &mut World, id: JobId, node: NodeId) -> (JobId, Token) {
    let token = world.place(id, &[node]).expect("it fits");
    (world.state.leases.get(&token).expect("a lease").value.task.job, token)
}

pub fn end(world: &mut World, node: NodeId, token: Token, code: i32) {
    world.report(node, token, ended(0, 1, code)).expect("a live part");
}

#[test]
fn cancelled_tasks_never_start_and_the_others_continue() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let id = world.submit(array(&[(10, 19)], &[]));
    let (first, second) = (start(&mut world, id, node), start(&mut world, id, node));
    assert_eq!(cancel(&mut world, id, &[(18, 30), (11, 13), (16, 16)]), Ok(()));
    assert_eq!([first.0, second.0].map(|job| world.shown(job)), ["STARTING", "STARTING ending=CANCELLED"]);
    assert_eq!(world.task(second.0).attempt, 1);
    let counts = progress(&world, id);
    assert_eq!((counts.begun, counts.open, counts.ended), (4, 2, [0, 0, 5, 0, 0]));
    let others: Vec<(JobId, Token)> = (0..3).map(|_| start(&mut world, id, node)).collect();
    let index = |job: JobId| world.state.jobs.get(&job).and_then(|job| job.value.element()).map(|it| it.index);
    let begun: Vec<_> = others.iter().map(|(job, _)| (*job, index(*job))).collect();
    assert_eq!(begun, [4, 5, 7].map(|nth| (id.nth_task(nth), Some(10 + nth))));
    assert_eq!(world.place(id, &[node]).map_err(|no| no.code), Err(Code::TaskGone));

    let late = world.report(node, second.1, ended(0, 1, 143)).expect_err("the cancel decided its end");
    assert_eq!((late.code, world.shown(second.0)), (Code::AlreadyDecided, "CANCELLED".to_owned()));
    for (_, token) in others.iter().chain([&first]) {
        assert_eq!(world.shown(id), "RUNNING");
        end(&mut world, node, *token, 0);
    }
    assert_eq!((world.shown(id), progress(&world, id).ended), ("CANCELLED".to_owned(), [0, 0, 6, 0, 4]));
    world.wait(world.state.meta.settings.linger_ms + 10);
    assert!(world.state.jobs.is_empty());
    let before = [6, 4, 0].map(|nth| world.state.ended_before(id.nth_task(nth)));
    assert_eq!(before, [Some(id.nth_task(5)), Some(id.nth_task(1)), Some(id)]);
}

#[test]
fn an_unstarted_tasks_outcome_is_kept_as_long_as_its_array() {
    let mut world = World::new();
    let failed = world.submit(one_gpu());
    let id = world.submit(array(&[(0, 1_999)], &[(AfterKind::Ok, failed)]));
    assert_eq!(cancel(&mut world, id, &[(3, 3), (700, 1_500)]), Ok(()));
    world.run(Command::Cancel { job: failed });
    let behind = |world: &mut World, kind, job| {
        let mut child = one_gpu();
        child.spec.terms = Some(Box::new(JobOptions { after: vec![After { kind, job }], ..JobOptions::default() }));
        match world.run(Command::SubmitJob(Box::new(child))) {
            Outcome::Done(Reply::Stored(StoredReply::Job(child))) => Ok(world.shown(child)),
            other => Err(World::code(&other)),
        }
    };
    let kinds = [AfterKind::Ok, AfterKind::Any, AfterKind::NotOk, AfterKind::Started { delay_ms: 0 }];
    let (skipped, cancelled) = ([0, 2, 4, 699, 1_501, 1_999], [3, 700, 1_100, 1_500]);
    for is_in_memory in [true, false] {
        world.wait(if is_in_memory { 1 } else { world.state.meta.settings.linger_ms + 10 });
        assert_eq!(world.state.jobs.contains(&id), is_in_memory);
        for task in skipped.into_iter().chain(cancelled).map(|nth| id.nth_task(nth)) {
            let shown = kinds.map(|kind| behind(&mut world, kind, task));
            assert_eq!(shown, ["SKIPPED", "PENDING", "PENDING", "PENDING"].map(|state| Ok(state.to_owned())));
        }
        for (tasks, end) in [(&skipped[..], "SKIPPED"), (&cancelled[..], "CANCELLED")] {
            for job in tasks.iter().map(|nth| id.nth_task(*nth)) {
                let refused = Err((Code::AlreadyEnded, format!("job {job} has ended: {end}")));
                for change in [Command::Cancel { job }, Command::Hold { job }, Command::Requeue { job }] {
                    assert_eq!(answer(world.run(change)), refused);
                }
            }
        }
    }
    let unknown = Err(Some(Code::DependencyUnknown));
    let unused = JobId(world.state.meta.next_job);
    assert_eq!(behind(&mut world, AfterKind::Any, unused), unknown);
    assert_eq!(world.state.check(), Ok(()));

    world.wait(3_600_000);
    assert_eq!(answer(world.run(Command::Retain { bucket: 0 })), Ok(()));
    assert_eq!(behind(&mut world, AfterKind::Any, id.nth_task(1_100)), unknown);
    world.wait(1);
    assert!(world.state.ended.iter().all(|(_, ended)| ended.unbegun.is_empty()));
}

#[test]
fn an_array_ends_when_its_remaining_tasks_are_cancelled() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let id = world.submit(array(&[(0, 9_999_999)], &[]));
    let (_, token) = start(&mut world, id, node);
    assert_eq!(cancel(&mut world, id, &[(1, u32::MAX)]), Ok(()));
    assert!(world.state.index.queue.is_empty());
    end(&mut world, node, token, 0);
    assert_eq!((world.shown(id), progress(&world, id).ended), ("CANCELLED".to_owned(), [0, 0, 9_999_999, 0, 1]));
    let whole = world.submit(array(&[(0, 9)], &[]));
    assert_eq!(cancel(&mut world, whole, &[(0, 9)]), Ok(()));
    assert_eq!(world.shown(whole), "CANCELLED");
}

#[test]
fn invalid_task_cancellations_are_rejected() {
    let mut world = World::new();
    let plain = world.submit(one_gpu());
    let id = world.submit(array(&[(0, 9), (20, 29)], &[]));
    let refused = |code, text: &str| Err((code, text.to_owned()));
    assert_eq!(
        cancel(&mut world, plain, &[(0, 0)]),
        refused(Code::InvalidSpec, "array_job_id is 1, which is not an array")
    );
    assert_eq!(cancel(&mut world, id, &[(0, 1), (10, 19)]), refused(Code::NotFound, "array 2 has no task 10-19"));
    let some = Command::CancelTasks { array: id, ranges: vec![(5, 25)] };
    assert_eq!(answer(world.run_as("bob", None, some.clone())).map_err(|no| no.0), Err(Code::NotOwner));
    assert_eq!(progress(&world, id), Progress { queued: progress(&world, id).queued, ..Progress::default() });

    assert_eq!(answer(world.run_as("ada", Some(request(1)), some.clone())), Ok(()));
    assert_eq!(world.run_as("ada", Some(request(1)), some), Outcome::Replayed(StoredReply::Done));
    let other = Command::CancelTasks { array: id, ranges: vec![(0, 1)] };
    assert_eq!(answer(world.run_as("ada", Some(request(1)), other)).map_err(|no| no.0), Err(Code::RequestMismatch));

    let one = refused(Code::AlreadyEnded, "task 25 of array 2 has ended: CANCELLED");
    assert_eq!(cancel(&mut world, id, &[(25, 25)]), one);
    let all = refused(Code::AlreadyEnded, "all of these tasks of array 2 have ended");
    assert_eq!(cancel(&mut world, id, &[(6, 20)]), all);
    assert_eq!(cancel(&mut world, id, &[(4, 20)]), Ok(()), "task 4 had not ended");
    let job = id.nth_task(6);
    let has_ended = refused(Code::AlreadyEnded, &format!("job {job} has ended: CANCELLED"));
    assert_eq!(answer(world.run(Command::Hold { job })), has_ended);
}

#[test]
fn an_array_allows_at_most_64_ranges_of_cancelled_tasks() {
    let mut world = World::new();
    let id = world.submit(array(&[(0, 999)], &[]));
    for nth in 0..64 {
        assert_eq!(cancel(&mut world, id, &[(2 * nth + 1, 2 * nth + 1)]), Ok(()));
    }
    let (code, text) = cancel(&mut world, id, &[(200, 200)]).expect_err("one too many");
    assert_eq!(code, Code::Limit);
    assert!(text.starts_with("array 1 would have 65 ranges of tasks") && text.contains("the limit is 64"), "{text}");
    assert_eq!(cancel(&mut world, id, &[(128, 199)]), Ok(()), "a neighbour is no range of its own");
    assert_eq!(cancel(&mut world, id, &[(2, 300)]), Ok(()));
    assert_eq!(progress(&world, id).cancelled, [(1, 300)]);
}

#[test]
fn cancelling_an_unstarted_task_by_id_needs_feature_level_2() {
    for (level, wanted) in [(1, Err(Code::Conflict)), (2, Ok(()))] {
        let mut world = World { level, ..World::new() };
        let id = world.submit(array(&[(0, 9)], &[]));
        let cancel = Command::Cancel { job: id.nth_task(3) };
        assert_eq!(answer(world.run(cancel)).map_err(|no| no.0), wanted);
        assert_eq!(progress(&world, id).cancelled.len(), usize::from(level - 1));
    }
}

#[test]
fn an_array_records_who_cancelled_its_tasks() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let id = world.submit(array(&[(0, 9)], &[]));
    let (first, _) = start(&mut world, id, node);
    for (name, role) in [("root", Role::Admin), ("oscar", Role::Operator)] {
        assert_eq!(answer(world.run_as("root", None, Command::SetPerson { name: name.into(), role })), Ok(()));
    }
    for (actor, range) in [("oscar", (0, 4)), ("ada", (9, 9))] {
        let some = Command::CancelTasks { array: id, ranges: vec![range] };
        assert_eq!(answer(world.run_as(actor, None, some)), Ok(()));
    }
    let job = |id: JobId| &world.state.jobs.get(&id).expect("a job").value;
    let names = |users: Vec<UserId>| users.iter().map(|user| world.state.user_name(*user)).collect::<Vec<_>>();
    assert_eq!(names(job(first).stop().map(|stop| stop.by).into_iter().collect()), ["oscar"]);
    assert_eq!(names(job(id).task_cancelled_by(true)), ["oscar", "ada"]);
    let whole = Command::Cancel { job: id };
    assert_eq!(answer(world.run(whole)), Ok(()));
    let array = &world.state.jobs.get(&id).expect("an array").value;
    assert_eq!(array.task_cancelled_by(false).len(), 1, "the others were cancelled with the whole array");
}

#[test]
fn running_tasks_are_cancelled_in_batches() {
    let mut world = World::with(Settings { chore_steps: 2, ..Settings::default() });
    let (node, _) = world.register(new_node("n1", 1, 8));
    let id = world.submit(array(&[(0, 99)], &[]));
    let tasks: Vec<(JobId, Token)> = (0..6).map(|_| start(&mut world, id, node)).collect();
    assert_eq!(cancel(&mut world, id, &[(0, 4), (50, 59)]), Ok(()));
    let processed = tasks.iter().filter(|(job, _)| world.shown(*job) != "STARTING").count();
    assert_eq!((processed, world.state.next_due_ms()), (2, Some(world.clock_ms)), "two steps an entry");
    assert_eq!(cancel(&mut world, id, &[(4, 4)]), Ok(()), "a second cancel");
    end(&mut world, node, tasks[5].1, 1);
    assert_eq!(world.shown(tasks[5].0), "RETRYING", "it was not named");
    (0..3).for_each(|_| world.wait(0));
    assert!(world.state.index.sweeping.is_empty() && progress(&world, id).stopping.is_empty());
    assert!(tasks[..5].iter().all(|(job, _)| world.shown(*job) == "STARTING ending=CANCELLED"));

    // The array goes on, and a task whose turn has come back is cancelled like any other.
    start(&mut world, id, node);
    assert_eq!(cancel(&mut world, id, &[(5, 5)]), Ok(()));
    assert_eq!(world.shown(tasks[5].0), "CANCELLED");
}

#[test]
fn a_task_that_fails_during_a_batched_cancel_is_not_retried() {
    let mut world = World::with(Settings { chore_steps: 1, ..Settings::default() });
    let (node, _) = world.register(new_node("n1", 1, 8));
    let id = world.submit(array(&[(0, 99)], &[]));
    let tasks: Vec<(JobId, Token)> = (0..3).map(|_| start(&mut world, id, node)).collect();
    assert_eq!(cancel(&mut world, id, &[(0, 2)]), Ok(()));
    assert_eq!(world.shown(tasks[2].0), "STARTING");
    end(&mut world, node, tasks[2].1, 1);
    assert_eq!(world.shown(tasks[2].0), "CANCELLED");
}

#[test]
fn a_cancelled_task_counts_as_a_parent_that_did_not_succeed() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let parent = world.submit(array(&[(0, 3)], &[]));
    let child = world.submit(array(&[(0, 3)], &[(AfterKind::Corr, parent)]));
    assert_eq!(cancel(&mut world, parent, &[(1, 2)]), Ok(()));
    let (_, token) = start(&mut world, parent, node);
    end(&mut world, node, token, 0);
    start(&mut world, child, node);
    world.wait(1);
    for nth in [1, 2] {
        assert_eq!(world.shown(child.nth_task(nth)), "SKIPPED");
        let cause = world.task(child.nth_task(nth)).result.as_ref().and_then(|result| result.cause);
        assert_eq!(cause, Some(EndCause::Parent(parent.nth_task(nth))));
    }
    let (last, token) = start(&mut world, parent, node);
    end(&mut world, node, token, 0);
    assert_eq!((last, start(&mut world, child, node).0), (parent.nth_task(3), child.nth_task(3)));
    assert_eq!(world.shown(parent), "CANCELLED");

    // By the id that was set aside for it.
    let mut behind = |kind| {
        let mut job = one_gpu();
        let after = vec![After { kind, job: parent.nth_task(1) }];
        job.spec.terms = Some(Box::new(JobOptions { after, ..JobOptions::default() }));
        let id = world.submit(job);
        world.shown(id)
    };
    assert_eq!([AfterKind::Ok, AfterKind::Any].map(&mut behind), ["SKIPPED", "PENDING"]);
}

#[test]
fn cancelled_tasks_of_a_dependent_array_do_not_block_later_tasks() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let parent = world.submit(array(&[(0, 5)], &[]));
    let child = world.submit(array(&[(0, 5)], &[(AfterKind::Corr, parent)]));
    assert_eq!(cancel(&mut world, child, &[(0, 1), (3, 4)]), Ok(()));
    let tokens: Vec<Token> = (0..6).map(|_| start(&mut world, parent, node).1).collect();
    assert!(world.place(child, &[node]).is_err(), "its parent runs");
    end(&mut world, node, tokens[2], 0);
    assert_eq!(start(&mut world, child, node).0, child.nth_task(2));
    assert!(world.place(child, &[node]).is_err(), "the parent of task 5 runs");
    end(&mut world, node, tokens[5], 0);
    assert_eq!(start(&mut world, child, node).0, child.nth_task(5));
}
