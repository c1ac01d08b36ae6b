//! How requests that come twice or late are told apart, as stories: each name is a sentence that must stay true.

use crate::world::*;
use statemachine::record::StoredReply;
use statemachine::settings::Settings;
use statemachine::*;

#[test]
fn repeating_a_request_id_creates_only_one_job() {
    let mut world = World::new();
    let submit = |world: &mut World, job| world.run_as("ada", Some(request(1)), Command::SubmitJob(Box::new(job)));
    let first = submit(&mut world, one_gpu());
    assert_eq!(first, Outcome::Done(Reply::Stored(StoredReply::Job(JobId(1)))));
    assert_eq!(submit(&mut world, one_gpu()), Outcome::Replayed(StoredReply::Job(JobId(1))));
    assert_eq!(world.state.jobs.len(), 1);
    let other = job(gpus(2));
    assert_eq!(World::code(&submit(&mut world, other)), Some(Code::RequestMismatch));
}

#[test]
fn a_refused_request_may_be_tried_again() {
    let mut world = World::new();
    let mut bad = one_gpu();
    bad.tenant = "nobody".into();
    let refused = world.run_as("ada", Some(request(1)), Command::SubmitJob(Box::new(bad)));
    assert_eq!(World::code(&refused), Some(Code::TenantUnknown));
    let again = world.run_as("ada", Some(request(1)), Command::SubmitJob(Box::new(one_gpu())));
    assert!(matches!(again, Outcome::Done(_)));
}

#[test]
fn a_request_id_expires_only_after_its_job_has_ended() {
    let mut world = World::new();
    let wall = WALL0 + 1_000;
    let submit = |world: &mut World, id| world.run_as("ada", Some(id), Command::SubmitJob(Box::new(one_gpu())));
    let (ends, lives) = (request_at(wall, 1), request_at(wall, 2));
    submit(&mut world, ends);
    submit(&mut world, lives);
    world.run(Command::Cancel { job: JobId(1) });
    world.wait(25 * 3_600_000);
    assert_eq!(world.state.requests.len(), 1);
    assert_eq!(World::code(&submit(&mut world, ends)), Some(Code::RequestExpired));
    assert_eq!(submit(&mut world, lives), Outcome::Replayed(StoredReply::Job(JobId(2))));
}

#[test]
fn an_expired_request_id_stays_rejected_after_wall_clock_jumps() {
    let mut world = World::new();
    let submit = |world: &mut World, id| world.run_as("ada", Some(id), Command::SubmitJob(Box::new(one_gpu())));
    let id = request_at(WALL0 + 1_000, 1);
    submit(&mut world, id);
    world.run(Command::Cancel { job: JobId(1) });
    world.wall_ahead_ms = -3_600_000;
    world.wait(25 * 3_600_000);
    assert_eq!(world.state.requests.len(), 0);
    for ahead in [-3_600_000, 0, 3_600_000] {
        world.wall_ahead_ms = ahead;
        assert_eq!(World::code(&submit(&mut world, id)), Some(Code::RequestExpired));
    }
}

#[test]
fn a_wall_clock_jump_during_expiry_does_not_reject_new_request_ids() {
    let mut world = World::with(Settings { request_keep_ms: 900_000, ..Settings::default() });
    let submit = |world: &mut World, id| world.run_as("ada", Some(id), Command::SubmitJob(Box::new(one_gpu())));
    submit(&mut world, request_at(WALL0 + 1_000, 1));
    world.run(Command::Cancel { job: JobId(1) });
    world.wall_ahead_ms = 3_600_000;
    world.wait(1_800_000);
    assert_eq!(world.state.requests.len(), 0);
    world.wall_ahead_ms = 0;
    let fresh = request_at(WALL0 + 1_801_000, 2);
    assert!(matches!(submit(&mut world, fresh), Outcome::Done(_)));
}

/// Clients and the leader ask the same wrong time server.
#[test]
fn a_jump_of_all_clocks_neither_rejects_new_request_ids_nor_readmits_old_ones() {
    const YEAR: i64 = 365 * 86_400_000;
    let mut world = World::new();
    let submit = |world: &mut World, id| world.run_as("ada", Some(id), Command::SubmitJob(Box::new(one_gpu())));
    let now = |world: &World| WALL0 + i64::try_from(world.clock_ms).unwrap();
    let id = request_at(now(&world), 1);
    submit(&mut world, id);
    world.run(Command::Cancel { job: JobId(1) });
    world.wait(3_600_000);
    world.wall_ahead_ms = YEAR;
    let in_clock_jump = request_at(now(&world) + YEAR, 2);
    assert!(matches!(submit(&mut world, in_clock_jump), Outcome::Done(_)));
    world.run(Command::Cancel { job: JobId(2) });
    world.wait(30 * 3_600_000);
    assert_eq!(world.state.requests.len(), 0);
    assert_eq!(World::code(&submit(&mut world, in_clock_jump)), Some(Code::RequestExpired));
    let other = request_at(now(&world) + YEAR, 3);
    assert!(matches!(submit(&mut world, other), Outcome::Done(_)), "during the leap");

    world.wall_ahead_ms = 0;
    let fresh = request_at(now(&world), 4);
    assert!(matches!(submit(&mut world, fresh), Outcome::Done(_)), "after it");
    for old in [id, in_clock_jump] {
        assert!(matches!(submit(&mut world, old), Outcome::Rejected(_)));
    }
}

#[test]
fn a_request_id_from_the_future_is_refused() {
    let mut world = World::new();
    let id = request_at(WALL0 + 20 * 60_000, 1);
    let refused = world.run_as("ada", Some(id), Command::SubmitJob(Box::new(one_gpu())));
    assert_eq!(World::code(&refused), Some(Code::RequestFromFuture));
}

#[test]
fn a_full_request_table_evicts_only_ids_older_than_15_minutes() {
    let mut world = World::with(Settings { requests: 2, ..Settings::default() });
    let open = |world: &mut World, n| {
        world.run_as("ada", Some(request(n)), Command::OpenSession { owner: "ada".into(), ttl_ms: 10_000 })
    };
    open(&mut world, 1);
    open(&mut world, 2);
    assert_eq!(World::code(&open(&mut world, 3)), Some(Code::RequestsFull));
    world.wait(20 * 60_000);
    assert!(matches!(open(&mut world, 3), Outcome::Done(_)));
    assert_eq!(world.state.requests.len(), 2);
}
