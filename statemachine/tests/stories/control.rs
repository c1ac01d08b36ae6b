//! Reasons, operators' holds and pushes, as stories.

use super::cancel_tasks::{array, start};
use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::*;

const ACTIONS: [JobAction; 5] =
    [JobAction::Cancel, JobAction::Kill, JobAction::Hold, JobAction::OperatorHold, JobAction::Requeue];

/// A secure cluster with one node. Oscar is an operator, olga owns the tenant, and ada submits the jobs.
fn secure() -> (World, NodeId) {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let owners = Some(vec!["olga".to_owned()]);
    for command in [
        Command::SetPerson { name: "root".into(), role: Role::Admin },
        Command::SetPerson { name: "oscar".into(), role: Role::Operator },
        Command::SetTenant(Box::new(SetTenant { name: "default".into(), owners, ..SetTenant::default() })),
    ] {
        assert_eq!(code(&mut world, "root", command), None);
    }
    (world, node)
}

fn code(world: &mut World, actor: &str, command: Command) -> Option<Code> {
    World::code(&world.run_as(actor, None, command))
}

fn control(job: JobId, ranges: &[(u32, u32)], action: JobAction, reason: &str) -> Command {
    Command::ControlJob(Box::new(ControlJob { job, ranges: ranges.to_vec(), action, reason: reason.into() }))
}

fn top(job: JobId, top: bool) -> Command {
    Command::UpdateJob(UpdateJob { job, top: Some(top), ..UpdateJob::default() })
}

/// The reasons that apply to a job, or to a task of an array whose indexes start at 0.
fn reasons(world: &World, id: JobId) -> Vec<String> {
    let job = |id| &world.state.jobs.get(&id).expect("in memory").value;
    let notes = match world.state.unstarted_task(id) {
        Some((array, index)) => job(array).notes_of_unstarted(index),
        None => world.state.notes_of(job(id)),
    };
    notes.into_iter().map(|note| note.reason).collect()
}

fn is_held(world: &World, id: JobId) -> bool {
    let whole = world.state.unstarted_task(id).map_or(id, |(array, _)| array);
    world.state.is_held_unstarted(id) || world.state.is_barred(&world.state.jobs.get(&whole).expect("a job").value)
}

/// A way to name work in a command: its job and ranges, and one job or task that this covers.
struct Named {
    job: JobId,
    ranges: Vec<(u32, u32)>,
    covered: JobId,
}

/// Every way to name work, each in a cluster of its own.
fn all_ways() -> impl Iterator<Item = (World, Named)> {
    (0..7).map(|way| {
        let (mut world, node) = secure();
        let [waiting, running] = [one_gpu(), one_gpu()].map(|job| world.submit(job));
        world.place(running, &[node]).expect("it fits");
        let sweep = world.submit(array(&[(0, 9)], &[]));
        let (started, unstarted) = (start(&mut world, sweep, node).0, sweep.nth_task(5));
        let (job, ranges, covered) = match way {
            0 => (waiting, vec![], waiting),
            1 => (running, vec![], running),
            2 => (sweep, vec![], started),
            3 => (sweep, vec![], unstarted),
            4 => (started, vec![], started),
            5 => (unstarted, vec![], unstarted),
            _ => (sweep, vec![(4, 6)], unstarted),
        };
        (world, Named { job, ranges, covered })
    })
}

#[test]
fn every_action_leaves_its_reason_on_the_work_that_it_covers() {
    for action in ACTIONS {
        for (mut world, Named { job, ranges, covered }) in all_ways() {
            let applies = match action {
                JobAction::Cancel | JobAction::Kill | JobAction::Hold | JobAction::OperatorHold => true,
                JobAction::Requeue => job == covered && world.state.jobs.contains(&job),
            };
            let refusal = code(&mut world, "oscar", control(job, &ranges, action, "fills the disk"));
            if applies {
                assert_eq!(
                    (refusal, reasons(&world, covered)),
                    (None, vec!["fills the disk".to_owned()]),
                    "{action:?}"
                );
                let (entry, _) = world.state.audit_entries(0, "").last().expect("a record");
                assert!(entry.change.contains("fills the disk"), "{entry:?}");
            } else {
                assert_eq!(reasons(&world, covered), [""; 0]);
            }
        }
    }
}

#[test]
fn a_bad_reason_changes_nothing() {
    let (mut world, _) = secure();
    let job = world.submit(one_gpu());
    for action in ACTIONS {
        for reason in ["two\nlines", "\u{1b}[2J", &"x".repeat(257)] {
            assert_eq!(code(&mut world, "oscar", control(job, &[], action, reason)), Some(Code::InvalidSpec));
        }
    }
    assert_eq!(code(&mut world, "ada", control(job, &[], JobAction::OperatorHold, "x")), Some(Code::RoleNeeded));
    assert!(!is_held(&world, job) && reasons(&world, job).is_empty());
}

#[test]
fn no_command_of_a_user_ends_an_operators_hold() {
    for (mut world, Named { job, ranges, covered }) in all_ways() {
        assert_eq!(code(&mut world, "oscar", control(job, &ranges, JobAction::OperatorHold, "abuse")), None);
        let whole = world.state.unstarted_task(job).map_or(world.state.body_id(job), |(array, _)| array);
        let mut attempts = Vec::new();
        for id in [covered, whole] {
            let order = NewOrder { priority: Some(-1), ..NewOrder::default() };
            attempts.extend([
                Command::Hold { job: id },
                control(id, &[], JobAction::Hold, "mine"),
                Command::Requeue { job: id },
                Command::UpdateJob(UpdateJob { job: id, order, ..UpdateJob::default() }),
                Command::HoldTasks { array: id, ranges: vec![(0, 9)], held: true },
            ]);
        }
        let releases = [
            Command::Release { job: covered },
            Command::Release { job: whole },
            Command::HoldTasks { array: whole, ranges: vec![(5, 5)], held: false },
            Command::HoldTasks { array: whole, ranges: vec![(9, 9)], held: false },
        ];
        for attempt in attempts {
            for actor in ["ada", "olga"] {
                for command in std::iter::once(&attempt).chain(&releases) {
                    world.run_as(actor, None, command.clone());
                    assert!(
                        is_held(&world, covered) && reasons(&world, covered).contains(&"abuse".into()),
                        "{command:?}"
                    );
                }
            }
        }
        assert_eq!(code(&mut world, "ada", Command::Release { job: covered }), Some(Code::RoleNeeded));
        let mut with_users_token =
            Cmd { request: None, actor: "oscar".into(), body: Command::Release { job: covered } };
        let refusal = world.state.restrict_to(Role::User, &mut with_users_token).expect_err("the token is a user's");
        assert_eq!(refusal.code, Code::RoleNeeded);

        assert_eq!(code(&mut world, "oscar", Command::Release { job: whole }), None);
        assert!(!is_held(&world, covered));
        // The user's next hold is the user's again.
        assert_eq!(code(&mut world, "ada", Command::Hold { job: covered }), None);
        assert_eq!(reasons(&world, covered), [""; 0]);
        assert_eq!(code(&mut world, "ada", Command::Release { job: covered }), None);
    }
}

#[test]
fn holds_of_overlapping_ranges_keep_each_reason_until_its_tasks_are_released() {
    let (mut world, _) = secure();
    let id = world.submit(array(&[(0, 9)], &[]));
    assert_eq!(code(&mut world, "ada", control(id, &[(2, 3)], JobAction::Hold, "no data")), None);
    assert_eq!(code(&mut world, "oscar", control(id, &[], JobAction::OperatorHold, "abuse")), None);
    assert_eq!(code(&mut world, "oscar", Command::HoldTasks { array: id, ranges: vec![(3, 4)], held: false }), None);
    let of_tasks = [1, 2, 3].map(|nth| reasons(&world, id.nth_task(nth)).join(", "));
    assert_eq!(of_tasks, ["abuse", "no data, abuse", ""]);
    assert_eq!(code(&mut world, "ada", Command::Release { job: id.nth_task(1) }), Some(Code::RoleNeeded));
    // With its tasks, the hold is gone.
    assert_eq!(code(&mut world, "ada", Command::CancelTasks { array: id, ranges: vec![(0, 2), (5, 9)] }), None);
    assert_eq!(code(&mut world, "ada", Command::Release { job: id }), None);
}

#[test]
fn a_users_notes_leave_room_for_an_operators() {
    let (mut world, _) = secure();
    let job = world.submit(one_gpu());
    let refusal = (0..20).find_map(|nth| code(&mut world, "ada", control(job, &[], JobAction::Hold, &nth.to_string())));
    assert_eq!(refusal, Some(Code::Limit));
    assert_eq!(code(&mut world, "oscar", control(job, &[], JobAction::OperatorHold, "")), None);
}

#[test]
fn only_operators_push_and_each_push_is_audited() {
    let (mut world, node) = secure();
    let id = world.submit(array(&[(0, 9)], &[]));
    let (earlier, _) = start(&mut world, id, node);
    for (actor, is_top) in [("ada", true), ("ada", false), ("olga", true)] {
        assert_eq!(code(&mut world, actor, top(id, is_top)), Some(Code::RoleNeeded));
    }
    let mut with_users_token = Cmd { request: None, actor: "oscar".into(), body: top(id, true) };
    assert!(world.state.restrict_to(Role::User, &mut with_users_token).is_err());

    assert_eq!(code(&mut world, "oscar", top(id, true)), None);
    let (later, _) = start(&mut world, id, node);
    let pushed =
        |world: &World| [id, earlier, later].map(|id| world.state.jobs.get(&id).unwrap().value.push().is_some());
    assert_eq!(pushed(&world), [true; 3]);
    assert_eq!(code(&mut world, "oscar", top(id, false)), None);
    assert_eq!(pushed(&world), [false; 3]);

    let Outcome::Done(Reply::Stored(StoredReply::Job(own))) =
        world.run_as("oscar", None, Command::SubmitJob(Box::new(one_gpu())))
    else {
        panic!("an operator may submit");
    };
    assert_eq!(code(&mut world, "oscar", top(own, true)), None);
    assert_eq!(
        world.state.audit_entries(0, "").filter(|(entry, _)| entry.change.contains("top of the queue")).count(),
        3
    );
}
