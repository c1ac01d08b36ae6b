//! What jobs, locks and watches go through, as stories: each name is a sentence that must stay true.

use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::settings::Settings;
use statemachine::*;

fn code<T>(answer: Result<T, Rejection>) -> Option<Code> {
    answer.err().map(|rejection| rejection.code)
}

// -------------------------------------------------------------------------------------------------- one job, end to end

#[test]
fn a_successful_job_commits_one_result_with_its_attempts_token() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 2));
    let id = world.submit(one_gpu());
    assert_eq!(world.shown(id), "PENDING");
    let token = world.place(id, &[node]).unwrap();
    assert_eq!(world.shown(id), "STARTING");
    world.report(node, token, PartReport::Started { port: 29_500 }).unwrap();
    assert_eq!(world.shown(id), "RUNNING");
    assert_eq!(world.state.leases.get(&token).unwrap().value.master, Some(Master { node, port: 29_500 }));
    world.report(node, token, ended(0, 1, 0)).unwrap();
    assert_eq!(world.shown(id), "SUCCEEDED");
    let result = world.task(id).result.clone().unwrap();
    assert_eq!((result.token, result.attempt, result.exit), (Some(token), 1, Some(Exit { code: 0, signal: 0 })));
    assert!(world.state.leases.is_empty());
    assert_eq!(world.state.allocs.get(&node).unwrap().free_gpus, 0b11);
}

#[test]
fn run_times_of_ended_jobs_are_kept_by_user_and_limit() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let mut run = |limit_ms: u64, ran_ms: u64, end: Option<VerdictKind>| {
        let mut submission = one_gpu();
        submission.spec.limit_ms = limit_ms;
        let id = world.submit(submission);
        let token = world.place(id, &[node]).unwrap();
        world.report(node, token, PartReport::Started { port: 29_500 }).unwrap();
        world.wait(ran_ms);
        if end == Some(VerdictKind::Cancelled) {
            world.run(Command::Cancel { job: id });
            world.wait(3_000);
        }
        let _ = world.report(node, token, ended(0, 1, 0));
        let user = world.state.jobs.get(&id).unwrap().value.user;
        world.state.check().unwrap();
        (
            world.state.guess_ms(user, limit_ms),
            world.state.guess_ms(user, 0),
            world.state.guess_ms(UserId(999), limit_ms),
        )
    };
    assert_eq!(run(60_000, 5_000, None), (5_000, 5_000, 60_000));
    assert_eq!(run(90_000, 7_000, None), (7_000, 7_000, 90_000), "of any limit, where one of the same is known");
    assert_eq!(run(60_000, 6_000, None), (6_000, 7_000, 60_000));
    assert_eq!(run(60_000, 9_000, Some(VerdictKind::Cancelled)), (9_000, 9_000, 60_000), "until it was told to end");
    let late = run(60_000, 70_000, None);
    assert_eq!((late.0, late.1), (60_000, 60_000), "no longer than its limit");
}

#[test]
fn a_late_exit_report_records_the_actual_end_time() {
    const AWAY_MS: u64 = 600_000;
    let exit_report = |ended_ms| {
        let exits = exits(0, 1, 0, ExitCause::Own).into_iter().map(|exit| RankExit { ended_ms, ..exit }).collect();
        PartReport::Exited { exits, released: true }
    };
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    world.report(node, token, PartReport::Started { port: 29_500 }).unwrap();
    let started_ms = world.clock_ms;
    world.wait(5_000 + AWAY_MS);
    world.report(node, token, exit_report(started_ms + 5_000)).unwrap();
    let (task, user) = (world.task(id), world.state.jobs.get(&id).unwrap().value.user);
    assert_eq!((task.attempts[0].started_ms, task.attempts[0].ended_ms), (Some(started_ms), started_ms + 5_000));
    assert_eq!(task.result.as_ref().unwrap().wall_ms, WALL0 + i64::try_from(started_ms + 5_000).unwrap());
    assert_eq!(world.state.guess_ms(user, 0), 5_000, "what the planner learns");
    let used = |world: &World| {
        let tenant = world.state.index.tenant_by_name.get("default").and_then(|id| world.state.tenants.get(id));
        tenant.unwrap().usage.gpu_ms
    };
    assert_eq!(used(&world), 5_000, "what its tenant pays");

    // A clock that tells nonsense moves no end before the start, nor beyond the report.
    for (ended_ms, ran_ms) in [(1, 0), (u64::MAX, 5_000)] {
        let id = world.submit(one_gpu());
        let token = world.place(id, &[node]).unwrap();
        world.report(node, token, PartReport::Started { port: 29_500 }).unwrap();
        world.wait(5_000);
        world.report(node, token, exit_report(ended_ms)).unwrap();
        let attempt = &world.task(id).attempts[0];
        assert_eq!(attempt.ended_ms - attempt.started_ms.unwrap(), ran_ms);
    }
}

#[test]
fn a_gang_ends_with_its_last_rank_whichever_agent_reports_first() {
    let mut world = World::new();
    let nodes = [world.register(new_node("n1", 1, 1)).0, world.register(new_node("n2", 2, 1)).0];
    let id = world.submit(job(on_nodes(2).gpus(1)));
    let token = world.place(id, &nodes).unwrap();
    for what in [PartReport::Prepared { port: 29_500 }, PartReport::Started { port: 29_500 }] {
        nodes.iter().for_each(|node| world.report(*node, token, what.clone()).unwrap());
    }
    world.wait(5_000);
    world.report(nodes[0], token, ended(0, 1, 0)).unwrap();
    let first_ms = world.clock_ms;
    world.wait(600_000);
    let late = exits(1, 1, 0, ExitCause::Own).into_iter().map(|exit| RankExit { ended_ms: first_ms - 100, ..exit });
    world.report(nodes[1], token, PartReport::Exited { exits: late.collect(), released: true }).unwrap();
    assert_eq!((world.shown(id).as_str(), world.task(id).attempts[0].ended_ms), ("SUCCEEDED", first_ms));
}

#[test]
fn a_run_once_gang_ends_when_its_first_rank_exits() {
    let mut world = World::new();
    let nodes = [world.register(new_node("n1", 1, 1)).0, world.register(new_node("n2", 2, 1)).0];
    let mut submission = job(on_nodes(2).gpus(1));
    submission.body.attached = Some(Box::new(Attachments { once: true, ..Attachments::default() }));
    let id = world.submit(submission);
    let token = world.place(id, &nodes).unwrap();
    for what in [PartReport::Prepared { port: 29_500 }, PartReport::Started { port: 29_500 }] {
        nodes.iter().for_each(|node| world.report(*node, token, what.clone()).unwrap());
    }
    world.report(nodes[0], token, ended(0, 1, 0)).unwrap();
    let verdict = |world: &World| world.state.leases.get(&token).and_then(|lease| lease.value.verdict.clone());
    assert_eq!(verdict(&world).map(|verdict| verdict.kind), Some(VerdictKind::Succeeded));
    // The other rank has no end of its own: it is stopped.
    let stopped = PartReport::Exited { exits: exits(1, 1, 143, ExitCause::Stopped), released: true };
    world.report(nodes[1], token, stopped).unwrap();
    assert_eq!(world.shown(id), "SUCCEEDED");
}

#[test]
fn an_oom_killed_job_is_retried_only_after_a_checkpoint_or_on_request() {
    let mut world = World::new();
    let nodes = [world.register(new_node("n1", 1, 1)).0, world.register(new_node("n2", 2, 1)).0];
    let mut fail = |on_exit: &[u8], saves: bool| {
        let mut submission = job(on_nodes(2).gpus(1));
        (submission.spec.shape.mem_mib_per_rank, submission.spec.retry.max) = (4_096, 3);
        submission.spec.retry.on_exit = on_exit.into();
        let id = world.submit(submission);
        let token = world.place(id, &nodes).unwrap();
        for what in [PartReport::Prepared { port: 29_500 }, PartReport::Started { port: 29_500 }] {
            nodes.iter().for_each(|node| world.report(*node, token, what.clone()).unwrap());
        }
        if saves {
            world.run(Command::Checkpoint { token, path: "/ckpt/7".into(), step: 7 });
        }
        // The first rank fails since it misses the second.
        for (rank, node) in (0..).zip(nodes) {
            let starved = (rank == 1).then_some(rank);
            let gpus = GpuUse { looks: 2, busy_sum: 100 * u64::from(rank), peak_mib: 900 };
            let consumed = Consumption {
                parts: Vec::new(),
                peak_mib: 4_096 * u64::from(rank),
                cpu_ms: 5_000,
                stalled: false,
                run_ms: 0,
                starved,
                gpus,
                oom_killed: starved,
                gpu_overrun_mib: 0,
                evidence: None,
                left_files: false,
                system_cpu_ms: 1_000,
            };
            let (epoch, what) = (world.epoch(node), ended(rank, 1, 1));
            let _ = world.report_item(node, epoch, ReportItem { token, what, began_ms: 0, consumed });
        }
        (world.shown(id), world.task(id).clone())
    };
    let (shown, task) = fail(&[], false);
    let attempt = &task.attempts[0];
    assert_eq!(attempt.text, "rank 1 used 4096 MiB of memory, and --mem allows 4096 MiB");
    assert_eq!((attempt.consumed.cpu_ms, attempt.cause()), (10_000, Some(EndCause::OutOfMemory)));
    assert_eq!(attempt.consumed.system_cpu_ms, 2_000);
    assert_eq!(attempt.consumed.oom_killed, Some(1), "of any machine");
    assert_eq!((attempt.consumed.gpus.busy_pct(), attempt.consumed.gpus.peak_mib), (Some(25), 900));
    assert_eq!((shown.as_str(), task.used.retries), ("FAILED", 0), "another attempt would need as much");
    assert_eq!(task.result.as_ref().unwrap().cause, Some(EndCause::OutOfMemory));
    assert_eq!(fail(&[], true).0, "RETRYING", "it goes on from its checkpoint");
    assert_eq!(fail(&[1], false).0, "RETRYING", "its user wants this exit to be retried");
}

#[test]
fn an_attempt_that_lost_a_process_for_lack_of_memory_fails_from_level_7() {
    for (level, starved, expected) in [(6, Some(0), "SUCCEEDED"), (7, Some(0), "FAILED"), (7, None, "RETRYING")] {
        let mut world = World { level, ..World::new() };
        let (node, _) = world.register(new_node("n1", 1, 1));
        let mut submission = one_gpu();
        submission.spec.retry.max = 3;
        let id = world.submit(submission);
        let token = world.place(id, &[node]).unwrap();
        // Without a starved rank, it was the node that ran out.
        let consumed = Consumption { starved, oom_killed: Some(0), ..Consumption::default() };
        let item = ReportItem { token, what: ended(0, 1, 0), began_ms: 0, consumed };
        world.report_item(node, world.epoch(node), item).unwrap();
        assert_eq!(world.shown(id), expected);
    }
}

#[test]
fn an_ended_job_is_archived_after_the_linger_time_and_stays_queryable() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    world.report(node, token, ended(0, 1, 0)).unwrap();
    world.wait(299_999);
    assert!(world.state.jobs.contains(&id));
    assert_eq!(world.state.next_due_ms(), Some(301_000));
    world.wait(1);
    assert!(!world.state.jobs.contains(&id) && !world.state.bodies.contains(&id));
    assert_eq!(world.state.ended_job(id), Some((TaskOutcome::Succeeded, 0)));
    assert_eq!(world.shown(id), "SUCCEEDED");
    let bucket = world.state.buckets.get(&0).unwrap();
    assert!(bucket.rows == 1 && bucket.bytes > 50 && bucket.sum != 0);
    assert_eq!(World::code(&world.run(Command::Cancel { job: id })), Some(Code::AlreadyEnded));
}

#[test]
fn dropped_history_is_hidden_at_once_and_deleted_in_the_background() {
    let mut world = World::new();
    let id = world.submit(one_gpu());
    world.run(Command::Cancel { job: id });
    world.wait(300_000);
    assert_eq!(World::code(&world.run(Command::Retain { bucket: 0 })), Some(Code::NotDue));
    world.wait(3_600_000);
    assert!(matches!(world.run(Command::Retain { bucket: 0 }), Outcome::Done(_)));
    assert_eq!(world.state.ended_job(id), None);
    world.wait(1);
    assert!(world.state.ended.is_empty() && world.state.meta.retiring.is_empty());
    assert_eq!(world.state.next_due_ms(), None);
}

// --------------------------------------------------------------------------------------------------------------- cancel

#[test]
fn the_first_verdict_wins_a_race_between_cancel_and_success() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 2));
    let (cancelled, succeeded) = (world.submit(one_gpu()), world.submit(one_gpu()));
    let first = world.place(cancelled, &[node]).unwrap();
    let second = world.place(succeeded, &[node]).unwrap();
    world.report(node, first, PartReport::Started { port: 1 }).unwrap();
    world.run(Command::Cancel { job: cancelled });
    assert_eq!(world.shown(cancelled), "RUNNING ending=CANCELLED");
    assert_eq!(code(world.report(node, first, ended(0, 1, 0))), Some(Code::AlreadyDecided));
    assert_eq!(world.shown(cancelled), "CANCELLED");

    let exited = PartReport::Exited { exits: exits(0, 1, 0, ExitCause::Own), released: false };
    world.report(node, second, exited).unwrap();
    assert!(matches!(world.run(Command::Cancel { job: succeeded }), Outcome::Done(_)));
    world.report(node, second, PartReport::Released).unwrap();
    assert_eq!(world.shown(succeeded), "SUCCEEDED");
}

#[test]
fn a_cancel_after_a_failure_prevents_the_retry() {
    let mut world = World::new();
    let (node, epoch) = world.register(new_node("n1", 1, 2));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    let failed = PartReport::Exited { exits: exits(0, 1, 1, ExitCause::Own), released: false };
    world.report(node, token, failed).unwrap();
    world.run(Command::Cancel { job: id });
    world.run(Command::NodeSilent { node, epoch, tokens: vec![token] });
    assert_eq!(world.shown(id), "CANCELLED");
    assert_eq!(world.task(id).attempts.back().unwrap().verdict, VerdictKind::Failed);
}

#[test]
fn a_pending_or_retrying_job_is_cancelled_at_once_and_only_once() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let (waiting, retrying) = (world.submit(one_gpu()), world.submit(one_gpu()));
    let token = world.place(retrying, &[node]).unwrap();
    world.report(node, token, ended(0, 1, 1)).unwrap();
    assert_eq!(world.shown(retrying), "RETRYING");
    for id in [waiting, retrying] {
        world.run(Command::Cancel { job: id });
        assert_eq!(world.shown(id), "CANCELLED");
        assert_eq!(World::code(&world.run(Command::Cancel { job: id })), Some(Code::AlreadyEnded));
    }
    assert_eq!(World::code(&world.run(Command::Cancel { job: JobId(9) })), Some(Code::NotFound));
}

#[test]
fn another_user_cannot_cancel_a_job() {
    let mut world = World::new();
    let id = world.submit(one_gpu());
    let refused = world.run_as("eve", None, Command::Cancel { job: id });
    assert_eq!(World::code(&refused), Some(Code::NotOwner));
    assert_eq!(world.shown(id), "PENDING");
}

// -------------------------------------------------------------------------------------------------------------- retries

#[test]
fn failures_are_retried_with_growing_backoff_until_retries_run_out() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let id = world.submit(one_gpu());
    for least in [750, 1_500, 3_000] {
        let token = world.place(id, &[node]).unwrap();
        let now = world.clock_ms;
        world.report(node, token, ended(0, 1, 1)).unwrap();
        let Phase::Retrying { not_before_ms } = world.task(id).phase else { panic!("{}", world.shown(id)) };
        assert!((least..=least * 5 / 3).contains(&(not_before_ms - now)), "{} ms", not_before_ms - now);
        assert_eq!(world.state.next_due_ms(), Some(not_before_ms));
        assert_eq!(code(world.place(id, &[node])), Some(Code::TaskGone));
        world.wait(not_before_ms - now);
        assert_eq!(world.shown(id), "PENDING");
    }
    let token = world.place(id, &[node]).unwrap();
    world.report(node, token, ended(0, 1, 1)).unwrap();
    assert_eq!(world.shown(id), "FAILED");
    assert_eq!(world.task(id).result.clone().unwrap().attempt, 4);
}

#[test]
fn only_the_listed_exit_codes_are_retried() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    for (exit, state) in [(75, "RETRYING"), (1, "FAILED")] {
        let mut picky = one_gpu();
        picky.spec.retry.on_exit = [75].into();
        let id = world.submit(picky);
        let token = world.place(id, &[node]).unwrap();
        world.report(node, token, ended(0, 1, exit)).unwrap();
        assert_eq!(world.shown(id), state);
    }
}

#[test]
fn a_lost_node_does_not_consume_a_retry() {
    let mut world = World::new();
    let (node, epoch) = world.register(new_node("n1", 1, 1));
    let mut once = one_gpu();
    once.spec.retry.max = 0;
    let id = world.submit(once);
    let token = world.place(id, &[node]).unwrap();
    world.run(Command::NodeSilent { node, epoch, tokens: vec![token] });
    // The first time without a wait.
    assert_eq!(world.task(id).phase, Phase::Retrying { not_before_ms: world.clock_ms });
    world.wait(0);
    assert_eq!(world.shown(id), "PENDING");
    assert_eq!((world.task(id).used.lost, world.task(id).used.retries), (1, 0));
    let token = world.place(id, &[node]).unwrap();
    world.run(Command::NodeSilent { node, epoch, tokens: vec![token] });
    let Phase::Retrying { not_before_ms } = world.task(id).phase else { panic!() };
    assert!(not_before_ms > world.clock_ms);
}

#[test]
fn too_many_excused_attempts_put_the_job_on_hold() {
    let mut world = World::with(Settings { excused_in_row: 2, ..Settings::default() });
    let (node, epoch) = world.register(new_node("n1", 1, 1));
    let id = world.submit(one_gpu());
    for _ in 0..2 {
        let token = world.place(id, &[node]).unwrap();
        world.run(Command::NodeSilent { node, epoch, tokens: vec![token] });
        world.wait(10_000);
    }
    let view = world.state.job_view(id).unwrap();
    assert_eq!((world.shown(id).as_str(), view.task.holds.launch), ("PENDING", true));
    assert!(world.state.index.queue.is_empty() && world.state.index.waiting.len() == 1);
    assert_eq!(code(world.place(id, &[node])), Some(Code::TaskGone));
    world.run(Command::Cancel { job: id });
    assert_eq!(world.shown(id), "CANCELLED");
}

#[test]
fn a_missing_command_fails_the_job_without_a_retry_or_blaming_the_node() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    let failed =
        PartReport::LaunchFailed { fault: LaunchFault::Job, why: "no such file: python9".into(), in_vain: true };
    world.report(node, token, failed).unwrap();
    assert_eq!(world.state.job_view(id).unwrap().verdict_text, "no such file: python9");
    world.report(node, token, PartReport::Released).unwrap();
    assert_eq!((world.shown(id).as_str(), world.task(id).used.retries), ("FAILED", 0));
    assert!(world.state.nodes.get(&node).unwrap().value.launch_fails.is_empty());
}

#[test]
fn a_stale_working_directory_consumes_a_retry() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    let why = "directory /data: Stale file handle".into();
    world.report(node, token, PartReport::LaunchFailed { fault: LaunchFault::Job, why, in_vain: false }).unwrap();
    world.report(node, token, PartReport::Released).unwrap();
    assert_eq!((world.shown(id).as_str(), world.task(id).used.retries), ("RETRYING", 1));
    assert!(world.state.nodes.get(&node).unwrap().value.launch_fails.is_empty());
}

#[test]
fn three_jobs_failing_to_launch_suspend_a_node_temporarily_at_level_3() {
    let mut world = World { level: 3, ..World::new() };
    let (node, _) = world.register(new_node("n1", 1, 1));
    let fail = |world: &mut World, id| {
        let token = world.place(id, &[node]).unwrap();
        let failed = PartReport::LaunchFailed { fault: LaunchFault::Node, why: "no space left".into(), in_vain: false };
        world.report(node, token, failed).unwrap();
        world.report(node, token, PartReport::Released).unwrap();
        world.wait(300_000);
    };
    let first = world.submit(one_gpu());
    fail(&mut world, first);
    fail(&mut world, first);
    assert_eq!((world.task(first).used.launch, world.task(first).used.retries), (2, 0));
    for _ in 0..2 {
        assert_eq!(world.state.nodes.get(&node).unwrap().value.admin, NodeAdmin::Ready);
        let id = world.submit(one_gpu());
        fail(&mut world, id);
    }
    let admin = |world: &World| world.state.nodes.get(&node).unwrap().value.admin.clone();
    assert!(matches!(admin(&world), NodeAdmin::Out { reason, .. } if reason.contains("the last one: no space left")));
    assert_eq!(code(world.place(first, &[node])), Some(Code::NodeNotReady));
    world.wait(300_000);
    assert_eq!(admin(&world), NodeAdmin::Ready, "it is tried again");
    let next = world.submit(one_gpu());
    fail(&mut world, next);
    assert!(matches!(admin(&world), NodeAdmin::Out { .. }), "one more is enough");
    world.run(Command::NodeAdmin { node, out: None });
    assert!(world.place(first, &[node]).is_ok());
}

// ---------------------------------------------------------------------------------------------------------------- locks

fn open(world: &mut World) -> SessionId {
    match world.run(Command::OpenSession { owner: "ada".into(), ttl_ms: 10_000 }) {
        Outcome::Done(Reply::Stored(StoredReply::Session(id))) => id,
        other => panic!("{other:?}"),
    }
}

fn acquire(world: &mut World, session: SessionId) -> Option<Token> {
    match world.run(Command::Acquire { session, name: "db".into() }) {
        Outcome::Done(Reply::Stored(StoredReply::Lock(token))) => token,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_released_lock_goes_to_the_next_waiter_with_a_live_session() {
    let mut world = World::new();
    let sessions = [open(&mut world), open(&mut world), open(&mut world)];
    let first = acquire(&mut world, sessions[0]).unwrap();
    assert_eq!(acquire(&mut world, sessions[1]), None);
    assert_eq!(acquire(&mut world, sessions[2]), None);
    assert_eq!(acquire(&mut world, sessions[0]), Some(first));
    world.run(Command::EndSession { session: sessions[1] });
    world.run(Command::EndSession { session: sessions[0] });
    let holder = world.state.locks.get(&"db".to_owned()).unwrap().value.holder.unwrap();
    assert_eq!(holder.session, sessions[2]);
    assert!(holder.token > first);
    assert_eq!(acquire(&mut world, sessions[2]), Some(holder.token));
    world.run(Command::Unlock { session: sessions[2], name: "db".into() });
    assert!(world.state.locks.is_empty());
    let refused = world.run(Command::Unlock { session: sessions[2], name: "db".into() });
    assert_eq!(World::code(&refused), Some(Code::LockNotHeld));
    let refused = world.run(Command::Acquire { session: sessions[0], name: "db".into() });
    assert_eq!(World::code(&refused), Some(Code::SessionUnknown));
}

// ----------------------------------------------------------------------------------------------------------- validation

#[test]
fn all_invalid_fields_are_reported_together_with_their_limits() {
    let mut world = World::new();
    let mut bad = one_gpu();
    bad.spec.lease_ttl_ms = 5;
    bad.spec.shape = any_nodes().gpus(0);
    bad.body.argv.clear();
    bad.body.warning.signal = 19;
    bad.gpu_types = vec!["H100 PCIe".into()];
    let Outcome::Rejected(rejection) = world.run(Command::SubmitJob(Box::new(bad))) else { panic!() };
    assert_eq!(rejection.code, Code::InvalidSpec);
    for part in [
        "lease_ttl_ms is 5, must be 10000 to 86400000",
        "shape.nodes is 0",
        "argv is empty",
        "gpu_types[0]",
        "warning.signal is 19, must be 1 to 31",
    ] {
        assert!(rejection.detail.contains(part), "{}", rejection.detail);
    }
    let mut large = one_gpu();
    large.body.argv.push("x".repeat(256 << 10));
    let Outcome::Rejected(rejection) = world.run(Command::SubmitJob(Box::new(large))) else { panic!() };
    assert!(rejection.detail.contains("the limit is 262144"), "{}", rejection.detail);
    let never = world.run(Command::SubmitJob(Box::new(job(on_nodes(1).ranks(200).gpus(1)))));
    assert_eq!(World::code(&never), Some(Code::NeverFits));
}

#[test]
fn the_state_machine_enforces_the_apis_numeric_limits_after_level_1() {
    let mut high = one_gpu();
    high.spec.retry.max = 1_001;
    let mut released = World::new();
    released.level = 1;
    let known = released.run(Command::SubmitJob(Box::new(high.clone())));
    assert_eq!(World::code(&known), None, "a log of the first release may hold it");
    high.spec.shape.ranks_per_node = 1_025;
    high.spec.terms = Some(Box::new(spec::JobOptions { nice: -10_001, ..Default::default() }));
    let Outcome::Rejected(rejection) = World::new().run(Command::SubmitJob(Box::new(high))) else { panic!() };
    assert_eq!(rejection.code, Code::InvalidSpec);
    for part in ["ranks_per_node is 1025, the limit is 1024", "retry.max is 1001", "nice is -10001"] {
        assert!(rejection.detail.contains(part), "{}", rejection.detail);
    }
}

#[test]
fn a_job_that_requests_an_absent_gpu_type_stays_pending() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let mut wish = one_gpu();
    wish.gpu_types = vec!["b200".into()];
    let id = world.submit(wish);
    assert_eq!(world.shown(id), "PENDING");
    let mut place = world.placement(id, &[node]);
    place.parts[0].gpu_order = vec![0];
    assert_eq!(code(world.plan(vec![place]).remove(0)), Some(Code::NoFit));
}

#[test]
fn submissions_are_rejected_at_the_live_job_limit() {
    let mut world = World::with(Settings { live_jobs: 1, ..Settings::default() });
    world.submit(one_gpu());
    let full = world.run(Command::SubmitJob(Box::new(one_gpu())));
    assert_eq!(World::code(&full), Some(Code::StateFull));
}

// --------------------------------------------------------------------------------------------------------------- events

#[test]
fn the_revision_increases_once_per_command_that_changes_the_keyspace() {
    let mut world = World::new();
    world.submit(one_gpu());
    assert_eq!(world.state.meta.rev, Revision(1));
    open(&mut world);
    world.run(Command::Tick);
    world.run(Command::Cancel { job: JobId(77) });
    assert_eq!(world.state.meta.rev, Revision(1));
    let cmd = || Cmd { request: None, actor: "ada".into(), body: Command::SubmitJob(Box::new(one_gpu())) };
    world.entry(vec![cmd(), cmd()]);
    assert_eq!(world.state.meta.rev, Revision(3));
    let revs: Vec<(u64, u16)> = world.state.events_since(Revision(1)).unwrap().map(|e| (e.rev.0, e.sub)).collect();
    assert_eq!(revs, [(2, 0), (2, 1), (2, 2), (3, 0), (3, 1), (3, 2)]);
}

#[test]
fn a_watch_from_a_compacted_revision_is_rejected() {
    let mut world = World::with(Settings { event_ring: 7, ..Settings::default() });
    for _ in 0..4 {
        world.submit(one_gpu());
    }
    // Twelve events, three a revision: the ring begins inside revision 2, so revision 3 is the first whole one.
    assert_eq!(world.state.events_since(Revision(1)).err(), Some(Compacted { floor: Revision(2) }));
    assert_eq!(world.state.events_since(Revision(2)).unwrap().count(), 6);
    assert_eq!(World::code(&world.run(Command::Compact { rev: Revision(5) })), Some(Code::FutureRevision));
    world.run(Command::Compact { rev: Revision(3) });
    assert_eq!(world.state.events_since(Revision(2)).err(), Some(Compacted { floor: Revision(3) }));
    assert_eq!(world.state.events_since(Revision(3)).unwrap().count(), 3);
    assert_eq!(world.state.events_since(Revision(4)).unwrap().count(), 0);
}

#[test]
fn rebuilt_indexes_equal_the_incrementally_maintained_ones() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 2));
    let ids: Vec<JobId> = (0..3).map(|_| world.submit(one_gpu())).collect();
    let token = world.place(ids[0], &[node]).unwrap();
    world.report(node, token, ended(0, 1, 1)).unwrap();
    let kept = world.state.index.clone();
    world.state.rebuild_indexes();
    assert_eq!(world.state.index, kept);
    assert!(!kept.queue.is_empty() && !kept.timers.is_empty() && !kept.gpus.is_empty());
}
