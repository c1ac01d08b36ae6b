//! A restored cluster learns from its nodes what happened since the backup.

use statemachine::command::*;
use statemachine::record::*;
use statemachine::spec::{JobOptions, Shape};
use statemachine::*;

use crate::world::*;

const HOUR_MS: u64 = 3_600_000;

fn node(number: u8) -> RegisterNode {
    new_node(&format!("n{number}"), number, 2)
}

/// Two nodes and one job.
fn site(job: SubmitJob) -> (World, JobId) {
    let mut world = World::new();
    world.register(node(1));
    world.register(node(2));
    let id = world.submit(job);
    (world, id)
}

fn restore(world: &mut World) {
    world.run(Command::Restore { generation: 1, within_ms: 0 });
}

/// Attempt `n`, with token `n`. `code`: `None` while it runs.
fn attempt(job: JobId, n: u32, code: Option<i32>) -> PastPart {
    let exits = code.map(|code| exits(0, 1, code, ExitCause::Own)).unwrap_or_default();
    let (token, is_running) = (Token(n.into()), code.is_none());
    PastPart { token, job, attempt: n, nodes: 1, ranks: 1, is_running, exits, ..PastPart::default() }
}

fn rejoin(world: &mut World, number: u8, mut parts: Vec<PastPart>) {
    let mut register = node(number);
    for part in &mut parts {
        part.gpus = vec![register.gpus[0].uuid];
        let PastPart { token, job, gpus, devices, exits, consumed, .. } = part.clone();
        match part.is_running {
            true => register.running.push(RunningPart { token, job, gpus, started: true, devices }),
            false => register.finished.push(FinishedPart { token, exits, consumed }),
        }
    }
    let (node, epoch) = world.register(register);
    // The second one is a retry.
    for _ in 0..2 {
        world.run(Command::History(History { node, epoch, parts: parts.clone(), is_last: true, ..History::default() }));
    }
}

fn result(world: &World, job: JobId) -> Option<(TaskOutcome, u64)> {
    world.task(job).result.as_ref().map(|result| (result.outcome, result.token.unwrap().0))
}

#[test]
fn after_a_restore_the_newest_attempt_decides_the_result_in_any_report_order() {
    for case in 0..8 {
        let (is_in_backup, still_runs, is_reversed) = (case & 1 != 0, case & 2 != 0, case & 4 != 0);
        let (mut world, id) = site(one_gpu());
        if is_in_backup {
            let token = world.place(id, &[NodeId(1)]).unwrap();
            world.report(NodeId(1), token, PartReport::Started { port: 1 }).unwrap();
        }
        restore(&mut world);
        let mut reports = [(1, attempt(id, 1, Some(0))), (2, attempt(id, 2, (!still_runs).then_some(0)))];
        reports.rotate_left(is_reversed.into());
        for (number, part) in reports {
            world.wait(HOUR_MS);
            assert_ne!(world.shown(id), "SUCCEEDED", "case {case}");
            rejoin(&mut world, number, vec![part]);
        }
        if still_runs {
            assert_eq!(world.shown(id), "RUNNING");
            world.report(NodeId(2), Token(2), ended(0, 1, 0)).unwrap();
        }
        assert_eq!((result(&world, id), world.task(id).attempt), (Some((TaskOutcome::Succeeded, 2)), 2), "case {case}");
    }
}

#[test]
fn a_restore_adopts_a_running_attempt_on_gpus_that_the_backup_gave_to_a_dead_one() {
    for is_same_job in [true, false] {
        let (mut world, first) = site(one_gpu());
        let second = if is_same_job { first } else { world.submit(one_gpu()) };
        let token = world.place(first, &[NodeId(1)]).unwrap();
        world.report(NodeId(1), token, PartReport::Started { port: 1 }).unwrap();
        restore(&mut world);
        rejoin(&mut world, 1, vec![attempt(second, 2, None)]);
        assert_eq!(world.shown(second), "RUNNING");
        assert!(world.state.jobs.get(&second).unwrap().value.lending().is_none());
    }
}

#[test]
fn after_a_restore_a_silent_node_blocks_results_and_starts_until_overridden() {
    let (silent, job) = (NodeId(2), JobId(1));
    for decision in [
        Command::ConfirmDead { node: silent, token: None },
        Command::RemoveNode { node: silent },
        Command::Release { job },
    ] {
        let (mut world, _) = site(one_gpu());
        let other = world.submit(one_gpu());
        restore(&mut world);
        rejoin(&mut world, 1, vec![attempt(job, 1, Some(0))]);
        world.wait(HOUR_MS);
        assert!(result(&world, job).is_none() && world.place(other, &[NodeId(1)]).is_err());
        world.run(decision);
        world.wait(1);
        assert_eq!(result(&world, job), Some((TaskOutcome::Succeeded, 1)));
    }
}

#[test]
fn a_running_gang_is_adopted_once_all_its_nodes_report_regardless_of_quota() {
    let (mut world, id) = site(job(Shape { nodes: 2, ..gpus(1) }));
    world.run(Command::SetTenant(
        SetTenant { name: "default".into(), limit_gpus: Some(Some(1)), ..Default::default() }.into(),
    ));
    restore(&mut world);
    let part = |first_rank| vec![PastPart { nodes: 2, first_rank, ttl_ms: HOUR_MS, ..attempt(id, 3, None) }];
    rejoin(&mut world, 2, part(1));
    assert_eq!(world.state.undecided_on(NodeId(2)), [Token(3)]);
    rejoin(&mut world, 1, part(0));
    assert_eq!((world.shown(id).as_str(), world.state.undecided_on(NodeId(2))), ("RUNNING", vec![]));
    assert_eq!(world.state.leases.get(&Token(3)).unwrap().value.ttl_ms, HOUR_MS);
    for rank in 0..2 {
        world.report(NodeId(rank + 1), Token(3), ended(rank, 1, 0)).unwrap();
    }
    assert_eq!(result(&world, id), Some((TaskOutcome::Succeeded, 3)));
}

#[test]
fn an_incomplete_gang_runs_again_from_its_newest_checkpoint() {
    let (mut world, id) = site(job(Shape { nodes: 2, ..gpus(1) }));
    restore(&mut world);
    let part = |n, code| PastPart { nodes: 2, checkpoint: Some((format!("of-{n}"), 0)), ..attempt(id, n, code) };
    rejoin(&mut world, 1, vec![part(2, None)]);
    rejoin(&mut world, 2, vec![part(1, Some(1))]);
    world.wait(HOUR_MS);
    assert_eq!(world.state.undecided_on(NodeId(1)), []);
    world.report(NodeId(1), Token(2), PartReport::Released).unwrap();
    world.place(id, &[NodeId(1), NodeId(2)]).unwrap();
    let task = world.task(id);
    assert_eq!((task.attempt, task.used.retries, task.checkpoint.as_ref().unwrap().path.as_str()), (3, 0, "of-2"));
}

#[test]
fn a_restored_array_resumes_after_the_tasks_that_ran_since_the_backup() {
    let mut array = one_gpu();
    array.spec.terms =
        Some(JobOptions { array: Some(Array { ranges: vec![(0, 9)], throttle: 2 }), ..JobOptions::default() }.into());
    let (mut world, id) = site(array);
    restore(&mut world);
    let task = |n, code| PastPart { attempt: 1, ..attempt(id.nth_task(n), n + 1, code) };
    rejoin(&mut world, 1, vec![task(1, Some(0)), task(3, None)]);
    rejoin(&mut world, 2, vec![task(0, Some(0)), task(2, Some(0))]);
    world.wait(10_000);
    assert_eq!([0, 1, 2, 3].map(|n| world.shown(id.nth_task(n))), ["SUCCEEDED", "SUCCEEDED", "SUCCEEDED", "RUNNING"]);
    assert_eq!(world.state.task_to_start(id, 0).map(|task| task.index), Some(4));
}

#[test]
fn a_node_that_returns_late_still_relays_the_checkpoint_of_a_lost_attempt() {
    let (mut world, id) = site(one_gpu());
    let (node, token) = (NodeId(1), world.place(id, &[NodeId(1)]).unwrap());
    world.run(Command::NodeSilent { node, epoch: 1, tokens: vec![token] });
    let record = |world: &mut World, actor| {
        World::code(&world.run_as(actor, None, Command::Checkpoint { token, path: "late".into(), step: 1 }))
    };
    assert_eq!(record(&mut world, ""), Some(Code::TokenStale));
    assert_eq!(record(&mut world, apply::RELAY_ACTOR), None);
    world.place(id, &[NodeId(2)]).unwrap();
    assert_eq!(world.task(id).checkpoint.as_ref().unwrap().path, "late");
    assert_eq!(record(&mut world, apply::RELAY_ACTOR), Some(Code::TokenStale));
}

/// The node reports that leases were extended when the cluster had `nodes` nodes.
fn report_extension(world: &mut World, number: u8, generation: u32, ttl_ms: u64, nodes: u32) {
    let extension = LeaseExtension { ttl_ms, next_node: nodes + 1 };
    let lease_extensions = vec![ExtensionReport { generation, extension, node: NodeId(number.into()) }];
    let (node, epoch) = world.register(node(number));
    world.run(Command::History(History { node, epoch, parts: Vec::new(), is_last: true, lease_extensions }));
}

fn is_held_after(world: &mut World, job: JobId, wait_ms: u64) -> bool {
    world.wait(wait_ms);
    world.state.jobs.get(&job).unwrap().value.holds.restore
}

#[test]
fn the_restore_hold_covers_an_extended_lease_while_a_new_node_is_unreported() {
    for (nodes, reporting, is_held) in
        [(2, &[1, 2][..], false), (3, &[1, 2], true), (4, &[1, 2, 4, 5], true), (4, &[4, 1, 2, 3], false)]
    {
        let (mut world, job) = site(one_gpu());
        restore(&mut world);
        for number in reporting {
            report_extension(&mut world, *number, 0, 6 * HOUR_MS, nodes);
        }
        assert_eq!(is_held_after(&mut world, job, 6 * HOUR_MS), is_held, "{reporting:?} of {nodes}");
        assert!(!is_held_after(&mut world, job, HOUR_MS));
    }
}

#[test]
fn restoring_a_level_3_backup_honours_later_lease_extensions() {
    for (generation, nodes, is_held) in [(0, 2, false), (0, 3, true), (1, 2, false), (1, 3, true)] {
        let mut world = World { level: 3, ..World::new() };
        (1..=2).for_each(|number| _ = world.register(node(number)));
        let job = world.submit(one_gpu());
        world.run(Command::Restore { generation: 2, within_ms: 0 });
        world.level = 4;
        (1..=2).for_each(|number| report_extension(&mut world, number, generation, 6 * HOUR_MS, nodes));
        assert_eq!(is_held_after(&mut world, job, 6 * HOUR_MS), is_held, "{nodes} nodes in generation {generation}");
        assert!(!is_held_after(&mut world, job, HOUR_MS));
    }
}

#[test]
fn an_unlimited_lease_extension_holds_jobs_across_restores_until_released() {
    let (mut world, job) = site(one_gpu());
    let unlimited = statemachine::settings::UNLIMITED_LEASE_TTL_MS;
    restore(&mut world);
    report_extension(&mut world, 1, 0, unlimited, 3);
    world.run(Command::Restore { generation: 2, within_ms: 0 });
    (1..=2).for_each(|number| rejoin(&mut world, number, Vec::new()));
    assert!(is_held_after(&mut world, job, 48 * HOUR_MS));
    assert_eq!(world.state.restore_hold_ms(&world.state.jobs.get(&job).unwrap().value), None);

    world.run(Command::Release { job });
    world.run(Command::Restore { generation: 3, within_ms: 0 });
    (1..=2).for_each(|number| report_extension(&mut world, number, 0, unlimited, 3));
    assert!(!is_held_after(&mut world, job, HOUR_MS), "the backup's cluster had settled that generation");
}

#[test]
fn a_second_restore_in_one_minute_adopts_attempts_started_after_the_first() {
    let [(mut first, job), (mut second, _)] = [1, 2].map(|within_ms| {
        let (mut world, job) = site(one_gpu());
        world.run(Command::Restore { generation: 1, within_ms });
        (world, job)
    });
    rejoin(&mut first, 1, Vec::new());
    first.run(Command::Release { job });
    let token = first.place(job, &[NodeId(1)]).unwrap();
    assert!(!first.state.is_before_restore(token) && second.state.is_before_restore(token));
    rejoin(&mut second, 1, vec![PastPart { token, ..attempt(job, 1, None) }]);
    assert_eq!(second.shown(job), "RUNNING");

    first.run(Command::ExtendLeases { tokens: vec![token], ttl_ms: HOUR_MS });
    for (mut world, unreported_ms) in [(first, 0), (second, HOUR_MS)] {
        report_extension(&mut world, 2, 1, HOUR_MS, 3);
        assert_eq!(world.state.unreported_extension_ms(), unreported_ms);
    }
}

#[test]
fn a_job_that_met_its_deadline_after_the_backup_keeps_its_result() {
    let mut submit = one_gpu();
    submit.spec.terms.get_or_insert_default().deadline_wall_ms = site(one_gpu()).0.state.meta.wall_ms + 3_600_000;
    let (mut world, job) = site(submit);
    world.wall_ahead_ms += 7_200_000;
    restore(&mut world);
    rejoin(&mut world, 1, vec![attempt(job, 1, Some(0))]);
    rejoin(&mut world, 2, Vec::new());
    world.wait(20_000);
    assert_eq!(result(&world, job).map(|(outcome, _)| outcome), Some(TaskOutcome::Succeeded));
}

#[test]
fn aftercorr_dependencies_still_apply_after_a_restore() {
    let array = |after| {
        let (mut job, array) = (one_gpu(), Some(Array { ranges: vec![(0, 2)], throttle: 0 }));
        job.spec.terms = Some(JobOptions { array, after, ..JobOptions::default() }.into());
        job.spec.retry.max = 0;
        job
    };
    for is_reversed in [false, true] {
        let (mut world, parent) = site(array(Vec::new()));
        let child = world.submit(array(vec![spec::After { kind: spec::AfterKind::Corr, job: parent }]));
        restore(&mut world);
        let task = |id: JobId, n, token, code| PastPart { attempt: 1, ..attempt(id.nth_task(n), token, Some(code)) };
        let mut reports = [
            (1, vec![task(parent, 0, 1, 1), task(parent, 1, 2, 0), task(parent, 2, 3, 0)]),
            (2, vec![task(child, 2, 5, 0), task(child, 1, 4, 0)]),
        ];
        reports.rotate_left(is_reversed.into());
        reports.into_iter().for_each(|(number, parts)| rejoin(&mut world, number, parts));
        (0..3).for_each(|_| world.wait(10_000));
        assert_eq!([0, 1, 2].map(|n| world.shown(child.nth_task(n))), ["SKIPPED", "SUCCEEDED", "SUCCEEDED"]);
    }
}

fn restore_with_hold(world: &mut World, generation: u32) {
    world.run(Command::Restore { generation, within_ms: 0 });
    assert!(matches!(world.run(Command::HoldRestore), Outcome::Done(_)));
}

fn confirm(world: &mut World) -> Option<Code> {
    match world.run(Command::ConfirmRestore) {
        Outcome::Rejected(rejection) => Some(rejection.code),
        _ => None,
    }
}

#[test]
fn no_job_starts_before_a_held_restore_is_confirmed() {
    let (mut world, old) = site(one_gpu());
    restore_with_hold(&mut world, 1);
    rejoin(&mut world, 1, vec![]);
    rejoin(&mut world, 2, vec![]);
    assert!(is_held_after(&mut world, old, 1_000 * HOUR_MS));
    world.run(Command::Release { job: old });
    let new = world.submit(one_gpu());
    assert!(world.place(old, &[NodeId(1)]).is_err() && world.place(new, &[NodeId(2)]).is_err());

    assert_eq!(confirm(&mut world), None);
    assert!(world.place(old, &[NodeId(1)]).is_ok() && world.place(new, &[NodeId(2)]).is_ok());
}

#[test]
fn confirming_a_restore_needs_the_hold_and_every_node_of_the_backup() {
    let (mut world, _) = site(one_gpu());
    assert_eq!(confirm(&mut world), Some(Code::Conflict));
    restore_with_hold(&mut world, 1);
    rejoin(&mut world, 1, vec![]);
    assert_eq!(confirm(&mut world), Some(Code::Conflict));
    world.run(Command::ConfirmDead { node: NodeId(2), token: None });
    assert_eq!(confirm(&mut world), None);
}

#[test]
fn confirming_a_restore_ends_the_wait_for_an_extended_lease() {
    let (mut world, job) = site(one_gpu());
    restore_with_hold(&mut world, 1);
    report_extension(&mut world, 1, 0, 6 * HOUR_MS, 3);
    report_extension(&mut world, 2, 0, 6 * HOUR_MS, 3);
    assert_eq!(confirm(&mut world), None);
    assert!(!is_held_after(&mut world, job, 10_000));
}

#[test]
fn a_held_restore_commits_no_result_until_it_is_confirmed() {
    let (mut world, job) = site(one_gpu());
    restore_with_hold(&mut world, 1);
    rejoin(&mut world, 1, vec![attempt(job, 1, Some(0))]);
    rejoin(&mut world, 2, vec![]);
    world.wait(HOUR_MS);
    world.run(Command::Release { job });
    assert_eq!(result(&world, job), None);
    rejoin(&mut world, 3, vec![attempt(job, 2, Some(0))]);
    assert_eq!(confirm(&mut world), None);
    world.wait(0);
    assert_eq!(result(&world, job), Some((TaskOutcome::Succeeded, 2)));
}

#[test]
fn a_second_restore_keeps_the_hold_but_not_its_confirmation() {
    let (mut world, job) = site(one_gpu());
    restore_with_hold(&mut world, 1);
    world.run(Command::Restore { generation: 2, within_ms: 0 });
    assert!(world.state.is_restore_unconfirmed());
    rejoin(&mut world, 1, vec![]);
    rejoin(&mut world, 2, vec![]);
    assert_eq!(confirm(&mut world), None);

    world.run(Command::Restore { generation: 3, within_ms: 0 });
    assert_eq!(world.state.meta.restore_hold, RestoreHold::None);
    assert!(world.state.restore_hold_ms(&world.state.jobs.get(&job).unwrap().value) > Some(0));
}
