//! When a job may start: begin times, deadlines and parents; and how jobs are timed while there is no leader. As stories.

use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::settings::Settings;
use statemachine::spec::{After, AfterKind, JobOptions};
use statemachine::*;

fn with(terms: JobOptions) -> SubmitJob {
    let mut job = one_gpu();
    job.spec.terms = Some(Box::new(terms));
    job
}

fn after(parents: &[(AfterKind, JobId)]) -> SubmitJob {
    let after = parents.iter().map(|(kind, job)| After { kind: *kind, job: *job }).collect();
    with(JobOptions { after, ..JobOptions::default() })
}

fn refused(world: &mut World, job: SubmitJob) -> (Code, String) {
    match world.run(Command::SubmitJob(Box::new(job))) {
        Outcome::Rejected(no) => (no.code, no.detail),
        other => panic!("{other:?}"),
    }
}

/// Runs the job to its end with this exit code, without retries.
fn end(world: &mut World, node: NodeId, job: JobId, code: i32) {
    let token = world.place(job, &[node]).expect("it fits");
    world.report(node, token, ended(0, 1, code)).expect("a live part");
}

fn once() -> SubmitJob {
    let mut job = one_gpu();
    job.spec.retry.max = 0;
    job
}

fn cause(world: &World, job: JobId) -> Option<EndCause> {
    world.task(job).result.as_ref().and_then(|result| result.cause)
}

// ------------------------------------------------------------------------------------------------- begin and deadline

#[test]
fn a_job_does_not_start_before_its_begin_time_and_wall_time_alone_brings_it() {
    let mut world = World::new();
    let (node, _) = world.register(machine("n1", 1, 1));
    let begin_wall_ms = WALL0 + 61_000;
    let id = world.submit(with(JobOptions { begin_wall_ms, ..JobOptions::default() }));
    assert_eq!(world.place(id, &[node]).map_err(|no| no.code), Err(Code::TaskGone));
    assert_eq!((world.state.next_due_wall_ms(), world.state.next_due_ms()), (Some(begin_wall_ms), None));
    world.wait(59_999);
    assert!(world.state.index.queue.is_empty());
    world.wait(1);
    assert!(world.place(id, &[node]).is_ok());
    assert_eq!(world.state.next_due_wall_ms(), None);
}

#[test]
fn a_wall_clock_that_goes_back_takes_no_begin_back() {
    let mut world = World::new();
    world.submit(with(JobOptions { begin_wall_ms: WALL0 + 2_000, ..JobOptions::default() }));
    world.wait(1_000);
    let back = Entry { level: LEVEL, clock_ms: world.clock_ms, wall_ms: WALL0 - 999, salt: 1, cmds: Vec::new() };
    world.state.apply(&back).unwrap();
    world.state.check().unwrap();
    assert_eq!(world.state.index.queue.len(), 1);
}

#[test]
fn a_deadline_that_can_not_be_kept_is_refused_with_the_numbers() {
    let mut world = World::new();
    let mut job = with(JobOptions { deadline_wall_ms: WALL0 + 60_000, ..JobOptions::default() });
    job.spec.limit_ms = 59_001;
    let (code, detail) = refused(&mut world, job.clone());
    assert_eq!(code, Code::DeadlineTooSoon);
    assert!(detail.contains("59001 ms") && detail.contains("1800000060000"), "{detail}");
    job.spec.limit_ms = 59_000;
    world.submit(job);
    let begin_wall_ms = WALL0 + 60_001;
    let late = with(JobOptions { begin_wall_ms, deadline_wall_ms: WALL0 + 60_000, ..JobOptions::default() });
    assert_eq!(refused(&mut world, late).0, Code::DeadlineTooSoon);
}

#[test]
fn a_job_that_waits_until_it_is_too_late_is_cancelled_with_the_reason() {
    let mut world = World::new();
    let mut job = with(JobOptions { deadline_wall_ms: WALL0 + 60_000, ..JobOptions::default() });
    job.spec.limit_ms = 10_000;
    let id = world.submit(job);
    world.wait(48_999);
    assert_eq!(world.shown(id), "PENDING");
    world.wait(1);
    assert_eq!((world.shown(id).as_str(), cause(&world, id)), ("CANCELLED", Some(EndCause::Deadline)));
    assert_eq!(world.state.next_due_wall_ms(), None);
}

#[test]
fn an_attempt_runs_over_its_deadline_and_is_not_tried_again_after_it() {
    let mut world = World::new();
    let (node, _) = world.register(machine("n1", 1, 1));
    let id = world.submit(with(JobOptions { deadline_wall_ms: WALL0 + 60_000, ..JobOptions::default() }));
    let token = world.place(id, &[node]).unwrap();
    world.wait(90_000);
    assert_eq!(world.shown(id), "STARTING");
    world.report(node, token, ended(0, 1, 1)).unwrap();
    world.wait(0);
    assert_eq!((world.shown(id).as_str(), cause(&world, id)), ("CANCELLED", Some(EndCause::Deadline)));
}

// ------------------------------------------------------------------------------------------------------------ parents

#[test]
fn a_child_starts_once_its_last_parent_has_ended_as_needed() {
    let mut world = World::new();
    let (node, _) = world.register(machine("n1", 1, 1));
    let (first, second) = (world.submit(once()), world.submit(once()));
    let child = world.submit(after(&[(AfterKind::Ok, first), (AfterKind::NotOk, second)]));
    end(&mut world, node, first, 0);
    let waits: Vec<JobId> = world.state.jobs.get(&child).unwrap().value.waits_for().map(|after| after.job).collect();
    assert_eq!(waits, [second]);
    assert_eq!(world.place(child, &[node]).map_err(|no| no.code), Err(Code::TaskGone));
    end(&mut world, node, second, 1);
    assert!(world.place(child, &[node]).is_ok());
    assert!(world.state.index.dependants.is_empty() && world.state.index.ripe.is_empty());
}

#[test]
fn a_child_that_can_not_be_satisfied_is_skipped_with_the_parent_named_and_so_are_its_children() {
    let mut world = World::new();
    let (node, _) = world.register(machine("n1", 1, 1));
    let parent = world.submit(once());
    let child = world.submit(after(&[(AfterKind::Ok, parent)]));
    let grandchild = world.submit(after(&[(AfterKind::Corr, child)]));
    let any = world.submit(after(&[(AfterKind::Any, grandchild)]));
    end(&mut world, node, parent, 1);
    assert_eq!((world.shown(child).as_str(), cause(&world, child)), ("SKIPPED", Some(EndCause::Parent(parent))));
    assert_eq!(
        (world.shown(grandchild).as_str(), cause(&world, grandchild)),
        ("SKIPPED", Some(EndCause::Parent(child)))
    );
    assert_eq!((world.shown(any).as_str(), world.state.index.queue.len()), ("PENDING", 1));
}

#[test]
fn parents_that_ended_before_are_judged_at_once_in_memory_and_in_history() {
    let mut world = World::new();
    let (node, _) = world.register(machine("n1", 1, 1));
    let parent = world.submit(once());
    end(&mut world, node, parent, 0);
    for _ in 0..2 {
        let ready = world.submit(after(&[(AfterKind::Ok, parent)]));
        assert!(!world.state.jobs.get(&ready).unwrap().value.holds.any());
        let never = world.submit(after(&[(AfterKind::NotOk, parent)]));
        assert_eq!((world.shown(never).as_str(), cause(&world, never)), ("SKIPPED", Some(EndCause::Parent(parent))));
        world.wait(300_000);
        assert!(!world.state.jobs.contains(&parent));
    }
}

#[test]
fn unknown_parents_and_parents_named_twice_are_refused_and_a_cycle_can_not_be_written_down() {
    let mut world = World::new();
    let own = JobId(world.state.meta.next_job);
    assert_eq!(refused(&mut world, after(&[(AfterKind::Ok, own)])).0, Code::DependencyUnknown);
    let parent = world.submit(once());
    let twice = after(&[(AfterKind::Ok, parent), (AfterKind::Ok, parent)]);
    assert_eq!(refused(&mut world, twice), (Code::InvalidSpec, format!("after names afterok:{parent} twice")));
    let many: Vec<_> = (0..65).map(|_| (AfterKind::Any, parent)).collect();
    assert_eq!(refused(&mut world, after(&many)).1, "after names 65 jobs, the limit is 64");
}

#[test]
fn a_parent_of_many_children_tells_them_in_steps_and_none_starts_early() {
    let mut world = World::with(Settings { chore_steps: 2, ..Settings::default() });
    let parent = world.submit(once());
    let children: Vec<JobId> = (0..5).map(|_| world.submit(after(&[(AfterKind::Any, parent)]))).collect();
    world.run(Command::Cancel { job: parent });
    assert_eq!(world.state.index.queue.len(), 2);
    assert_eq!(world.state.next_due_ms(), Some(world.state.meta.clock_ms));
    world.wait(0);
    world.wait(0);
    assert_eq!((world.state.index.queue.len(), world.state.index.ripe.len()), (children.len(), 0));
}

#[test]
fn a_cancelled_child_is_forgotten_by_its_parent() {
    let mut world = World::new();
    let parent = world.submit(once());
    let child = world.submit(after(&[(AfterKind::Ok, parent)]));
    world.run(Command::Cancel { job: child });
    assert_eq!((world.shown(child).as_str(), world.state.index.dependants.len()), ("CANCELLED", 0));
}

// ------------------------------------------------------------------------------------------------- without a leader

/// For so long no leader writes: the next one goes on with cluster time where the last entry left it.
pub fn without_a_leader(world: &mut World, ms: u32) {
    world.wall_ahead_ms += i64::from(ms);
    let term = world.state.meta.applied.term + 1;
    world.state.set_applied(LogPosition { term, leader: 1, index: 0 });
}

fn start(world: &mut World, node: NodeId, job: SubmitJob) -> (JobId, Token) {
    let id = world.submit(job);
    let token = world.place(id, &[node]).expect("it fits");
    world.report(node, token, PartReport::Started { port: 29_500 }).expect("a live part");
    (id, token)
}

#[test]
fn jobs_are_timed_by_real_time_and_their_limits_by_cluster_time() {
    let mut world = World::new();
    let (node, _) = world.register(machine("n1", 1, 2));
    let began_ms = world.state.meta.real_ms();
    let (job, token) = start(&mut world, node, one_gpu());
    let mut limited = one_gpu();
    limited.spec.limit_ms = 60_000;
    let (_, other) = start(&mut world, node, limited);
    world.wait(5_000);
    without_a_leader(&mut world, 600_000);
    world.wait(1_000);
    assert_eq!((world.state.meta.clock_ms, world.state.meta.real_ms()), (began_ms + 6_000, began_ms + 606_000));
    // Its agent ends it in time, and may have done so: the leader must wait for the report.
    let due = world.run(Command::LeaseDue { token: other, cause: DueCause::TimeLimit });
    assert_eq!(World::code(&due), Some(Code::NotDue));

    // It ended ten seconds before the next leader came.
    let ended_ms = began_ms + 595_000;
    let exits = exits(0, 1, 0, ExitCause::Own).into_iter().map(|exit| RankExit { ended_ms, ..exit }).collect();
    world.report(node, token, PartReport::Exited { exits, released: true }).expect("a live part");
    let (task, user) = (world.task(job), world.state.jobs.get(&job).unwrap().value.user);
    assert_eq!((task.attempts[0].started_ms, task.attempts[0].ended_ms), (Some(began_ms), ended_ms));
    assert_eq!(task.result.as_ref().unwrap().wall_ms, WALL0 + i64::try_from(ended_ms).unwrap());
    assert_eq!(world.state.job_view(job).unwrap().ended.unwrap().real_ms(), began_ms + 606_000);
    assert_eq!(world.state.guess_ms(user, 0), 595_000, "what the planner learns");
    let tenant = world.state.index.tenant_by_name.get("default").and_then(|id| world.state.tenants.get(id));
    assert_eq!(tenant.unwrap().usage.gpu_ms, 595_000 + 606_000, "what the tenant pays for both");
}

#[test]
fn a_wall_clock_that_leaps_under_a_leader_is_no_pause() {
    let mut world = World::new();
    world.wait(1_000);
    let began_ms = world.state.meta.real_ms();
    for leap_ms in [3_600_000, -7_200_000] {
        world.wall_ahead_ms += leap_ms;
        world.wait(1_000);
    }
    without_a_leader(&mut world, 30_000);
    world.wait(1_000);
    assert_eq!(world.state.meta.real_ms(), began_ms + 33_000);
}

#[test]
fn a_start_without_a_leader_has_its_own_time() {
    let mut world = World::new();
    let (node, epoch) = world.register(machine("n1", 1, 1));
    let job = world.submit(one_gpu());
    let token = world.place(job, &[node]).expect("it fits");
    let granted_ms = world.state.meta.real_ms();
    without_a_leader(&mut world, 60_000);
    let began_ms = granted_ms + 20_000;
    let what = PartReport::Started { port: 29_500 };
    world
        .report_item(node, epoch, ReportItem { token, what, began_ms, consumed: Default::default() })
        .expect("a live part");
    let lease = &world.state.leases.get(&token).expect("it runs").value;
    assert_eq!((lease.taken_ms(), lease.began_ms()), (granted_ms, Some(began_ms)));
    assert_eq!(lease.started_ms, Some(world.clock_ms), "by which its limit counts");
}

#[test]
fn a_start_that_a_cancel_has_overtaken_is_kept() {
    let mut world = World::new();
    let (node, epoch) = world.register(machine("n1", 1, 2));
    let [ran, declined] = [(); 2].map(|()| world.submit(one_gpu()));
    let [token, other] = [ran, declined].map(|job| world.place(job, &[node]).expect("it fits"));
    let began_ms = world.state.meta.real_ms() + 20;
    world.wait(50);
    for job in [ran, declined] {
        world.run(Command::Cancel { job });
    }
    let item = ReportItem { token, what: PartReport::Started { port: 1 }, began_ms, consumed: Default::default() };
    assert_eq!(world.report_item(node, epoch, item).map_err(|no| no.code), Err(Code::AlreadyDecided));
    assert_eq!(world.report(node, token, ended(0, 1, 0)).map_err(|no| no.code), Err(Code::AlreadyDecided));
    world.report(node, other, PartReport::Released).expect("a live part");
    let end = |job| (world.shown(job), world.task(job).attempts[0].started_ms);
    assert_eq!([end(ran), end(declined)], [("CANCELLED".into(), Some(began_ms)), ("CANCELLED".into(), None)]);
}

#[test]
fn a_start_that_only_the_next_agent_tells_has_its_own_time() {
    let mut world = World::new();
    let (node, _) = world.register(machine("n1", 1, 3));
    let jobs = [(); 3].map(|()| world.submit(one_gpu()));
    let [runs, done, reported] = jobs.map(|job| world.place(job, &[node]).expect("it fits"));
    let granted_ms = world.state.meta.real_ms();
    world.report(node, reported, PartReport::Started { port: 1 }).expect("a live part");
    world.wait(5_000);
    let part = |token, job| RunningPart { token, job, gpus: Vec::new(), started: true, devices: Default::default() };
    world.register(RegisterNode {
        running: vec![part(runs, jobs[0]), part(reported, jobs[2])],
        finished: vec![FinishedPart {
            token: done,
            exits: exits(0, 1, 0, ExitCause::Own),
            consumed: Default::default(),
        }],
        began_ms: [runs, done, reported].map(|token| (token, granted_ms + 20)).into(),
        ..machine("n1", 1, 3)
    });
    let began_ms = |token| world.state.leases.get(&token).expect("it runs").value.began_ms();
    assert_eq!((began_ms(runs), began_ms(reported)), (Some(granted_ms + 20), Some(granted_ms)));
    assert_eq!(world.task(jobs[1]).attempts[0].started_ms, Some(granted_ms + 20));
}

#[test]
fn only_an_outage_that_the_agent_measured_is_charged() {
    // A clock that is 40 days ahead, a real outage, and an agent that reports no run time.
    for (outage_ms, run_ms, charged_ms) in
        [(3_456_000_000, 13_000, 13_000), (600_000, 613_000, 613_000), (600_000, 0, 613_000)]
    {
        let mut world = World::new();
        let (node, epoch) = world.register(machine("n1", 1, 1));
        let (job, token) = start(&mut world, node, one_gpu());
        world.wait(5_000);
        without_a_leader(&mut world, outage_ms);
        world.wait(8_000);
        let consumed = Consumption { run_ms, ..Consumption::default() };
        world.report_item(node, epoch, ReportItem { token, what: ended(0, 1, 0), began_ms: 0, consumed }).unwrap();
        let row = &world.task(job).attempts[0];
        let booked_ms: u64 = world.state.spent.iter().map(|(_, spent)| spent.held_ms).sum();
        let share_ms = world.state.tenants.get(&TenantId(0)).unwrap().usage.gpu_ms;
        assert_eq!([row.ended_ms - row.started_ms.unwrap(), booked_ms, share_ms], [charged_ms; 3]);
    }
}
