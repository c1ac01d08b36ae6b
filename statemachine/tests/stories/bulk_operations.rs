//! What users do with many jobs: another place in the queue, more time, what failed once more, what ran when. As stories.

use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::spec::JobOptions;
use statemachine::storage::{self, LogBounds, Window};
use statemachine::*;

const HOUR_MS: u64 = 3_600_000;

fn update(world: &mut World, user: &str, update: UpdateJob) -> Result<(), Code> {
    match world.run_as(user, None, Command::UpdateJob(update)) {
        Outcome::Done(_) => Ok(()),
        Outcome::Rejected(no) => Err(no.code),
        other => panic!("{other:?}"),
    }
}

fn reorder(world: &mut World, job: JobId, order: NewOrder) -> Result<(), Code> {
    update(world, "ada", UpdateJob { job, order, ..UpdateJob::default() })
}

/// The jobs in the queue, with the revisions of their keys.
fn queue(world: &World) -> Vec<(JobId, Revision)> {
    let (keys, _) = keyspace::range(&world.state, "/queue/pending/", usize::MAX, None);
    let id = |kv: &keyspace::Kv| kv.key.rsplit('/').next().and_then(|id| id.parse().ok()).map(JobId);
    keys.iter().map(|kv| (id(kv).expect("an id"), kv.mod_rev)).collect()
}

#[test]
fn changing_a_pending_jobs_priority_reorders_the_queue() {
    let mut world = World::new();
    let class = SetPriority { name: "high".into(), create: true, value: 9, ..SetPriority::default() };
    world.run(Command::SetPriority(class));
    let jobs = [world.submit(one_gpu()), world.submit(one_gpu())];
    let spec = |world: &World| world.state.jobs.get(&jobs[1]).expect("it waits").value.spec.clone();
    let first = |world: &World| world.state.index.queue.keys().next().map(|key| key.task.job);
    assert_eq!(first(&world), Some(jobs[0]));
    reorder(&mut world, jobs[1], NewOrder { priority: Some(5), ..NewOrder::default() }).unwrap();
    assert_eq!(first(&world), Some(jobs[1]));
    let moved = world.state.meta.rev;
    assert!(queue(&world).contains(&(jobs[1], moved)), "its key is new: {:?}", queue(&world));
    reorder(&mut world, jobs[1], NewOrder { nice: Some(-7), ..NewOrder::default() }).unwrap();
    assert!(queue(&world).contains(&(jobs[1], moved)), "its key stays: {:?}", queue(&world));
    reorder(&mut world, jobs[1], NewOrder { class: Some("high".into()), ..NewOrder::default() }).unwrap();
    let terms = spec(&world).terms.unwrap_or_default();
    assert_eq!((spec(&world).priority, terms.class.as_str(), terms.nice), (9, "high", -7));
    for (own, priority) in [(-3, -3), (0, 9)] {
        reorder(&mut world, jobs[1], NewOrder { priority: Some(own), ..NewOrder::default() }).unwrap();
        assert_eq!((spec(&world).priority, spec(&world).class()), (priority, "high"));
    }
    reorder(&mut world, jobs[1], NewOrder { priority: None, class: Some(String::new()), nice: Some(0) }).unwrap();
    assert_eq!((spec(&world).priority, spec(&world).terms), (0, None));

    let both = NewOrder { priority: Some(2), class: Some("high".into()), nice: None };
    assert_eq!(reorder(&mut world, jobs[1], both), Err(Code::InvalidSpec));
    let unknown = NewOrder { class: Some("none".into()), ..NewOrder::default() };
    assert_eq!(reorder(&mut world, jobs[1], unknown), Err(Code::PriorityUnknown));
    let much = NewOrder { nice: Some(20_000), ..NewOrder::default() };
    assert_eq!(reorder(&mut world, jobs[1], much), Err(Code::InvalidSpec));
}

#[test]
fn only_an_operator_extends_a_running_jobs_time_limit_in_a_secure_cluster() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let most = SetTenant { name: "default".into(), max_limit_ms: Some(HOUR_MS), ..SetTenant::default() };
    world.run(Command::SetTenant(Box::new(most)));
    for (name, role) in [("root", Role::Admin), ("oscar", Role::Operator)] {
        world.run_as("root", None, Command::SetPerson { name: name.into(), role });
    }
    let mut job = one_gpu();
    job.spec.limit_ms = 60_000;
    let id = world.submit(job);
    let to = |limit_ms| UpdateJob { job: id, limit_ms: Some(limit_ms), ..UpdateJob::default() };
    assert_eq!(update(&mut world, "ada", to(120_000)), Ok(()), "it waits");
    assert_eq!(update(&mut world, "ada", to(2 * HOUR_MS)), Err(Code::InvalidSpec), "the tenant's longest limit");
    let token = world.place(id, &[node]).expect("it fits");
    world.report(node, token, PartReport::Started { port: 0 }).expect("a live part");
    for longer in [180_000, 0] {
        assert_eq!(update(&mut world, "ada", to(longer)), Err(Code::RoleNeeded));
    }
    assert_eq!(update(&mut world, "ada", to(90_000)), Ok(()), "less time is no harm to others");
    assert_eq!(update(&mut world, "oscar", to(2 * HOUR_MS)), Ok(()));
    let limit_ms = world.state.jobs.get(&id).expect("it runs").value.spec.limit_ms;
    assert_eq!(limit_ms, 2 * HOUR_MS);
}

#[test]
fn an_array_lists_its_failed_tasks_even_after_it_is_archived() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let mut job = one_gpu();
    job.spec.retry.max = 0;
    let array = Some(Array { ranges: vec![(0, 3), (7, 8)], throttle: 0 });
    job.spec.terms = Some(Box::new(JobOptions { array, ..JobOptions::default() }));
    let id = world.submit(job);
    let tokens: Vec<Token> = (0..5).map(|_| world.place(id, &[node]).expect("it fits")).collect();
    world.run(Command::CancelTasks { array: id, ranges: vec![(8, 8)] });
    for (token, code) in tokens.iter().zip([0, 3, 3, 0]) {
        world.report(node, *token, ended(0, 1, code)).expect("a live part");
    }
    let ended_so = |world: &World, job: &Job, wanted: &[TaskOutcome]| world.state.tasks_that_ended(id, job, wanted);
    let job = world.state.jobs.get(&id).expect("its last task runs").value.clone();
    assert_eq!(ended_so(&world, &job, &[TaskOutcome::Failed]), [(1, 2)]);
    assert_eq!(ended_so(&world, &job, &[TaskOutcome::Failed, TaskOutcome::Cancelled]), [(1, 2), (8, 8)]);
    world.report(node, tokens[4], ended(0, 1, 3)).expect("a live part");
    world.wait(world.state.meta.settings.linger_ms + 10);
    let row = world.state.archived.get(&id).expect("it left memory").clone();
    assert_eq!(ended_so(&world, &row.job.value, &[TaskOutcome::Failed]), [(1, 2), (7, 7)]);
    assert_eq!(ended_so(&world, &row.job.value, &[TaskOutcome::Succeeded]), [(0, 0), (3, 3)]);
}

#[test]
fn history_queries_filter_by_end_time() {
    let dir = tempfile::tempdir().expect("a directory");
    let image = storage::open(dir.path(), LogBounds::default()).expect("an empty directory").image;
    let mut world = World::new();
    let mut jobs = Vec::new();
    for _ in 0..3 {
        let job = world.submit(one_gpu());
        world.run(Command::Cancel { job });
        jobs.push(job);
        world.wait(world.state.meta.settings.linger_ms + 10);
        world.wait(4 * HOUR_MS);
    }
    let persisted = image.write(world.state.begin_flush()).expect("a working disk");
    world.state.finish_flush(&persisted);
    let between = |since_h: i64, until_h: i64| {
        let at = |hours: i64| if hours == 0 { 0 } else { WALL0 + hours * 3_600_000 };
        let window = Window { since_ms: at(since_h), until_ms: at(until_h) };
        let rows = image.history_within(&world.state, window, None, 10).expect("a good image");
        rows.iter().map(|row| row.id).collect::<Vec<_>>()
    };
    assert_eq!(between(0, 0), [jobs[2], jobs[1], jobs[0]]);
    assert_eq!(between(6, 0), [jobs[2]]);
    assert_eq!(between(0, 2), [jobs[0]]);
    assert_eq!(between(2, 6), [jobs[1]]);
    assert!(between(30, 0).is_empty());
}
