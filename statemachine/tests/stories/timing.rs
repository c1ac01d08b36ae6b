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
fn a_job_becomes_eligible_when_the_wall_clock_reaches_its_begin_time() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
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
fn a_job_stays_eligible_if_the_wall_clock_goes_back_before_its_begin_time() {
    let mut world = World::new();
    world.submit(with(JobOptions { begin_wall_ms: WALL0 + 2_000, ..JobOptions::default() }));
    world.wait(1_000);
    let back = Entry { level: LEVEL, clock_ms: world.clock_ms, wall_ms: WALL0 - 999, salt: 1, cmds: Vec::new() };
    world.state.apply(&back).unwrap();
    world.state.check().unwrap();
    assert_eq!(world.state.index.queue.len(), 1);
}

#[test]
fn an_unreachable_deadline_is_rejected_at_submission() {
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
fn a_pending_job_is_cancelled_once_it_cannot_meet_its_deadline() {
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
fn a_running_attempt_may_pass_its_deadline_but_is_not_retried() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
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
fn a_job_starts_once_all_its_dependencies_are_satisfied() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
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
fn an_unsatisfiable_dependency_skips_the_job_and_its_dependents() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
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
fn dependencies_on_ended_or_archived_jobs_are_resolved_at_submission() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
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
fn unknown_duplicate_or_too_many_dependencies_are_rejected() {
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
fn a_jobs_dependents_are_released_in_batches() {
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
fn cancelling_a_job_removes_it_from_the_dependency_index() {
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
fn run_times_use_real_time_and_time_limits_use_cluster_time() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 2));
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
fn a_wall_clock_jump_under_a_leader_does_not_count_as_an_outage() {
    let mut world = World::new();
    world.wait(1_000);
    let began_ms = world.state.meta.real_ms();
    for clock_jump_ms in [3_600_000, -7_200_000] {
        world.wall_ahead_ms += clock_jump_ms;
        world.wait(1_000);
    }
    without_a_leader(&mut world, 30_000);
    world.wait(1_000);
    assert_eq!(world.state.meta.real_ms(), began_ms + 33_000);
}

#[test]
fn a_start_during_a_leader_outage_keeps_the_agents_start_time() {
    let mut world = World::new();
    let (node, epoch) = world.register(new_node("n1", 1, 1));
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
fn a_start_reported_after_a_cancel_is_still_recorded() {
    let mut world = World::new();
    let (node, epoch) = world.register(new_node("n1", 1, 2));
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
fn a_start_first_reported_at_registration_keeps_its_actual_time() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 3));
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
        ..new_node("n1", 1, 3)
    });
    let began_ms = |token| world.state.leases.get(&token).expect("it runs").value.began_ms();
    assert_eq!((began_ms(runs), began_ms(reported)), (Some(granted_ms + 20), Some(granted_ms)));
    assert_eq!(world.task(jobs[1]).attempts[0].started_ms, Some(granted_ms + 20));
}

#[test]
fn a_job_is_charged_the_agents_measured_run_time_across_a_leader_outage() {
    // A clock that is 40 days ahead, a real outage, and an agent that reports no run time.
    for (outage_ms, run_ms, charged_ms) in
        [(3_456_000_000, 13_000, 13_000), (600_000, 613_000, 613_000), (600_000, 0, 613_000)]
    {
        let mut world = World::new();
        let (node, epoch) = world.register(new_node("n1", 1, 1));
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
