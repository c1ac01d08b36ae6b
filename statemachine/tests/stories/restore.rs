//! What a restore from a backup does to jobs, nodes, tokens and locks, as stories.

use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::*;

/// Of `one_gpu`: its lease's time, the drift of clocks, and the kill.
fn span_ms(world: &World, job: JobId) -> u64 {
    let ttl_ms = world.state.jobs.get(&job).unwrap().value.spec.lease_ttl_ms;
    ttl_ms + ttl_ms / 100 + 2_000
}

fn restore(world: &mut World, generation: u32) -> Outcome {
    world.run(Command::Restore { generation, within_ms: 0 })
}

/// Registers the node, which has nothing to add.
fn rejoin(world: &mut World, node: RegisterNode) -> (NodeId, u64) {
    let (node, epoch) = world.register(node);
    world.run(Command::History(History { node, epoch, parts: Vec::new(), is_last: true, ..History::default() }));
    (node, epoch)
}

fn is_done(outcome: &Outcome) -> bool {
    *outcome == Outcome::Done(Reply::Stored(StoredReply::Done))
}

fn running_part(token: Token, job: JobId, node: &RegisterNode) -> RunningPart {
    RunningPart { token, job, gpus: vec![node.gpus[0].uuid], started: true, devices: Default::default() }
}

#[test]
fn tokens_job_ids_and_revisions_are_not_reused_after_a_restore() {
    let mut world = World::new();
    let (node, _) = rejoin(&mut world, new_node("n1", 1, 2));
    let first = world.submit(one_gpu());
    let old = world.place(first, &[node]).expect("it fits");
    let rev = world.state.meta.rev;
    assert!(is_done(&restore(&mut world, 77)));
    assert_eq!(world.state.meta.generation, 77);
    assert!(world.state.meta.rev.0 > rev.0 + 1_000_000);
    assert!(world.state.events_since(rev).is_err(), "a watch of the old generation is told so");
    let second = world.submit(one_gpu());
    assert!(second.0 > first.0 + 1_000_000);
    let epoch = rejoin(&mut world, new_node("n1", 1, 2)).1;
    assert!(epoch > 1_000_000);
    let new = world.place(second, &[node]).expect("a new job waits for nothing");
    assert_eq!((new.generation(), new.counter()), (77, 1));
    assert!(new > old);
}

#[test]
fn two_restores_in_one_minute_issue_distinct_tokens_and_job_ids() {
    let restored = |within_ms: u16, entries: usize| {
        let mut world = World::new();
        let (node, _) = rejoin(&mut world, new_node("n1", 1, 2));
        // The salt of an entry is drawn; here it counts the entries.
        (0..entries).for_each(|_| world.wait(1));
        assert!(is_done(&world.run(Command::Restore { generation: 77, within_ms })));
        rejoin(&mut world, new_node("n1", 1, 2));
        let job = world.submit(one_gpu());
        (world.place(job, &[node]).expect("a new job waits for nothing"), job)
    };
    let ((first, first_job), (second, second_job)) = (restored(1, 1), restored(2, 2));
    assert!(second.0 - first.0 >= 1 << 24 && second.generation() == 77, "{first} {second}");
    assert!(first_job.0.abs_diff(second_job.0) >= 1 << 16, "{first_job} {second_job}");
    assert_eq!(restored(60_000, 1).0.generation(), 77, "the last moment of a minute");
}

#[test]
fn a_restore_with_a_stale_generation_is_rejected() {
    let mut world = World::new();
    assert!(is_done(&restore(&mut world, 5)));
    let before = world.state.digest_from_scratch();
    for stale in [0, 4, 5] {
        let Outcome::Rejected(no) = restore(&mut world, stale) else { panic!("{stale} was taken") };
        assert_eq!(no.code, Code::GenerationStale, "{no:?}");
    }
    let Outcome::Rejected(no) = restore(&mut world, 1 << 24) else { panic!("it has 25 bits") };
    assert_eq!(no.code, Code::Limit);
    assert_eq!(world.state.digest_from_scratch(), before);
    // An agent that saw a later generation lifts the counter: that one counts too.
    rejoin(&mut world, RegisterNode { max_token: Token::first_of(9), ..new_node("n1", 1, 2) });
    assert!(matches!(restore(&mut world, 9), Outcome::Rejected(_)));
    assert!(is_done(&restore(&mut world, 10)));
}

#[test]
fn a_restored_job_is_held_until_any_old_attempt_must_have_ended() {
    let mut world = World::new();
    rejoin(&mut world, new_node("n1", 1, 2));
    let id = world.submit(one_gpu());
    let span_ms = span_ms(&world, id);
    restore(&mut world, 1);
    let (node, _) = rejoin(&mut world, new_node("n1", 1, 2));
    assert_eq!(world.state.job_view(id).unwrap().task.holds.names(), ["RESTORE"]);
    world.wait(span_ms - 1);
    assert_eq!(world.place(id, &[node]).map_err(|no| no.code), Err(Code::TaskGone));
    assert_eq!(world.state.next_due_ms(), Some(world.clock_ms + 1));
    world.wait(1);
    assert!(world.place(id, &[node]).is_ok());
}

#[test]
fn releasing_a_job_lifts_its_restore_hold() {
    let mut world = World::new();
    rejoin(&mut world, new_node("n1", 1, 2));
    let id = world.submit(one_gpu());
    restore(&mut world, 1);
    let (node, _) = rejoin(&mut world, new_node("n1", 1, 2));
    world.run(Command::Release { job: id });
    assert!(world.place(id, &[node]).is_ok());
}

/// The old cluster may have started it after a release that the copy lacks.
#[test]
fn releasing_a_user_hold_from_the_backup_keeps_the_restore_hold() {
    let mut world = World::new();
    rejoin(&mut world, new_node("n1", 1, 2));
    let id = world.submit(one_gpu());
    world.run(Command::Hold { job: id });
    restore(&mut world, 1);
    let (node, _) = rejoin(&mut world, new_node("n1", 1, 2));
    world.run(Command::Release { job: id });
    assert_eq!(world.state.job_view(id).unwrap().task.holds.names(), ["RESTORE"]);
    world.run(Command::Release { job: id });
    assert!(world.place(id, &[node]).is_ok());
}

#[test]
fn holding_and_releasing_a_restored_job_keeps_the_restore_hold() {
    let mut world = World::new();
    let id = world.submit(one_gpu());
    restore(&mut world, 1);
    world.run(Command::Hold { job: id });
    world.run(Command::Release { job: id });
    assert_eq!(world.state.job_view(id).unwrap().task.holds.names(), ["RESTORE"]);
}

#[test]
fn after_a_restore_a_node_takes_jobs_only_once_registered_and_not_drained() {
    let mut world = World::new();
    rejoin(&mut world, new_node("n1", 1, 2));
    let (drained, _) = rejoin(&mut world, new_node("n2", 2, 2));
    let out = NodeOut { reason: "fans".into(), evict_in_ms: None, cause: None };
    world.run(Command::NodeAdmin { node: drained, out: Some(out) });
    restore(&mut world, 1);
    let id = world.submit(one_gpu());
    assert_eq!(world.place(id, &[NodeId(1)]).map_err(|no| no.code), Err(Code::NodeNotReady));
    rejoin(&mut world, new_node("n2", 2, 2));
    assert_eq!(world.place(id, &[drained]).map_err(|no| no.code), Err(Code::NodeNotReady));
    rejoin(&mut world, new_node("n1", 1, 2));
    assert!(world.place(id, &[NodeId(1)]).is_ok());
}

#[test]
fn after_a_restore_each_job_takes_the_state_that_its_agent_reports() {
    let mut world = World::new();
    let n1 = new_node("n1", 1, 4);
    let (node, _) = rejoin(&mut world, n1.clone());
    let jobs: Vec<JobId> = (0..3).map(|_| world.submit(one_gpu())).collect();
    let tokens: Vec<Token> = jobs.iter().map(|id| world.place(*id, &[node]).expect("it fits")).collect();
    for token in &tokens {
        world.report(node, *token, PartReport::Started { port: 29_500 }).expect("a live part");
    }
    restore(&mut world, 1);
    let finished =
        FinishedPart { token: tokens[1], exits: exits(0, 1, 0, ExitCause::Own), consumed: Default::default() };
    rejoin(
        &mut world,
        RegisterNode {
            running: vec![running_part(tokens[0], jobs[0], &n1)],
            finished: vec![finished],
            dead: vec![tokens[2]],
            max_token: tokens[2],
            ..n1
        },
    );
    world.wait(10_000);
    let shown: Vec<String> = jobs.iter().map(|id| world.shown(*id)).collect();
    assert_eq!(shown, ["RUNNING", "SUCCEEDED", "PENDING"]);
    let result = world.state.tasks.get(&TaskKey::only(jobs[1])).unwrap().value.result.clone().expect("committed");
    assert_eq!(result.token, Some(tokens[1]));
    world.wait(span_ms(&world, jobs[2]));
    let again = world.place(jobs[2], &[node]).expect("it is pending again");
    assert!(again > tokens[2]);
    // The one that ran on ends as if nothing had been.
    let ended = PartReport::Exited { exits: exits(0, 1, 0, ExitCause::Own), released: true };
    world.report(node, tokens[0], ended).expect("its token is good");
    assert_eq!(world.shown(jobs[0]), "SUCCEEDED");
}

#[test]
fn an_attempt_unknown_to_the_backup_must_end_before_its_job_runs_again() {
    let mut world = World::new();
    let (n1, n2) = (new_node("n1", 1, 2), new_node("n2", 2, 2));
    let (first, _) = rejoin(&mut world, n1.clone());
    let id = world.submit(one_gpu());
    let old = world.place(id, &[first]).expect("it fits");
    restore(&mut world, 1);
    // After the backup the attempt was lost on n1, and another one began on n2.
    let later = Token(old.0 + 5);
    rejoin(&mut world, RegisterNode { dead: vec![old], max_token: old, ..n1 });
    let orphan = RegisterNode { running: vec![running_part(later, id, &n2)], max_token: later, ..n2.clone() };
    let (second, _) = rejoin(&mut world, orphan);
    world.wait(span_ms(&world, id));
    assert_eq!(world.place(id, &[first]).map_err(|no| no.code), Err(Code::TaskGone), "it runs on n2 still");
    rejoin(&mut world, RegisterNode { dead: vec![later], max_token: later, ..n2 });
    world.wait(1);
    let again = world.place(id, &[second]).expect("nothing of it is left");
    assert!(again > later);
}

/// The old cluster may have given the attempt up, and run a later one on another node.
#[test]
fn an_attempt_unstarted_in_the_backup_is_adopted_if_running_and_else_requeued() {
    let mut world = World::new();
    let n1 = new_node("n1", 1, 2);
    let (node, _) = rejoin(&mut world, n1.clone());
    let (runs, never_began) = (world.submit(one_gpu()), world.submit(one_gpu()));
    let tokens = [runs, never_began].map(|id| world.place(id, &[node]).expect("it fits"));
    restore(&mut world, 1);
    rejoin(&mut world, RegisterNode { running: vec![running_part(tokens[0], runs, &n1)], max_token: tokens[0], ..n1 });
    assert_eq!(world.shown(runs), "RUNNING");
    let verdict = world.state.leases.get(&tokens[1]).unwrap().value.verdict.as_ref().map(|verdict| verdict.kind);
    assert_eq!(verdict, Some(VerdictKind::Preempted));
    world.report(node, tokens[1], PartReport::Released).expect("the agent gives it back");
    world.wait(span_ms(&world, never_began));
    assert_eq!(world.place(never_began, &[node]).expect("it waits again").generation(), 1);
}

/// No lease ends a pull, so its agent may still list an attempt that the old cluster gave up long ago.
#[test]
fn a_restore_preempts_an_attempt_that_is_still_pulling_its_image() {
    let mut world = World::new();
    let n1 = new_node("n1", 1, 2);
    let (node, _) = rejoin(&mut world, n1.clone());
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).expect("it fits");
    let pulls = RunningPart { started: false, ..running_part(token, id, &n1) };
    let pulls = RegisterNode { running: vec![pulls], max_token: token, ..n1 };
    let verdict = |world: &World| world.state.leases.get(&token).unwrap().value.verdict.as_ref().map(|it| it.kind);
    rejoin(&mut world, pulls.clone());
    assert_eq!(verdict(&world), None, "a new agent alone ends nothing");
    restore(&mut world, 1);
    rejoin(&mut world, pulls);
    assert_eq!(verdict(&world), Some(VerdictKind::Preempted));
}

#[test]
fn a_restore_clears_locks_and_new_ones_get_higher_tokens() {
    let mut world = World::new();
    let acquire = |world: &mut World| {
        let opened = world.run(Command::OpenSession { owner: "ada".into(), ttl_ms: 60_000 });
        let Outcome::Done(Reply::Stored(StoredReply::Session(session))) = opened else { panic!("{opened:?}") };
        let held = world.run(Command::Acquire { session, name: "one".into() });
        let Outcome::Done(Reply::Stored(StoredReply::Lock(Some(token)))) = held else { panic!("{held:?}") };
        token
    };
    let old = acquire(&mut world);
    restore(&mut world, 3);
    assert!(world.state.locks.is_empty() && world.state.sessions.is_empty());
    let new = acquire(&mut world);
    assert!(new > old && new.generation() == 3);
}

#[test]
fn a_node_id_from_after_the_backup_is_not_reused() {
    let (mut lost, mut restored) = (World::new(), World::new());
    restore(&mut restored, 77);
    assert_ne!(lost.register(new_node("n1", 1, 2)).0, restored.register(new_node("n2", 2, 2)).0);
}
