//! When a job's files may be removed, and what keeps them: readers and services.

use statemachine::command::*;
use statemachine::record::*;
use statemachine::spec::{After, AfterKind, JobInput};
use statemachine::*;

use crate::world::services::{deployment, serving_node};
use crate::world::*;

const DAY_MS: u64 = 24 * 3_600_000;

fn site() -> World {
    let mut world = World::new();
    world.register(serving_node("n1", 1, 2));
    world
}

fn remove_as(world: &mut World, actor: &str, subject: JobId, path: &str) -> Option<Code> {
    let (jobs, paths) = (vec![(subject, subject)], vec![path.to_owned()]);
    let remove = RemoveFiles { subject, jobs, paths, owner: "ada".into(), tenant: TenantId(0) };
    World::code(&world.run_as(actor, None, Command::RemoveFiles(remove.into())))
}

fn remove(world: &mut World, subject: JobId) -> Option<Code> {
    remove_as(world, "ada", subject, ".")
}

fn finished(world: &mut World, code: i32) -> JobId {
    let mut job = one_gpu();
    job.spec.retry.max = 0;
    let job = world.submit(job);
    let token = world.place(job, &[NodeId(1)]).unwrap();
    world.report(NodeId(1), token, PartReport::Started { port: 1 }).unwrap();
    world.report(NodeId(1), token, ended(0, 1, code)).unwrap();
    job
}

fn read(job: &mut SubmitJob, source: JobId, kind: Option<AfterKind>, level: u16) {
    job.body.inputs = vec![JobInput { job: source, path: "out".into(), ..Default::default() }];
    job.spec.terms.get_or_insert_default().after.extend(kind.map(|kind| After { kind, job: source }));
    job.spec.await_inputs(&job.body.inputs, level);
}

fn serving(source: JobId, kind: Option<AfterKind>) -> DeployService {
    let mut deploy = deployment(0, 1);
    read(&mut deploy.template, source, kind, LEVEL);
    deploy
}

#[test]
fn only_an_ended_or_held_job_loses_its_files_and_never_those_of_a_later_attempt() {
    let mut world = site();
    let job = world.submit(one_gpu());
    assert_eq!(remove(&mut world, job), Some(Code::Conflict));
    let first = world.place(job, &[NodeId(1)]).unwrap();
    world.run(Command::Hold { job });
    assert_eq!(remove(&mut world, job), Some(Code::Conflict));
    world.run(Command::Requeue { job });
    world.report(NodeId(1), first, PartReport::Released).unwrap();
    assert_eq!(remove(&mut world, job), None);

    world.run(Command::Release { job });
    world.wait(60_000);
    let second = world.place(job, &[NodeId(1)]).unwrap();
    let removed = |token| world.state.removed_paths(job, &world.state.jobs.get(&job).unwrap().value, token).len();
    assert_eq!([first, second].map(removed), [1, 0]);
}

#[test]
fn a_path_must_stay_within_the_directory() {
    let mut world = site();
    let job = finished(&mut world, 0);
    for path in ["", "/", "/etc", "..", "a/../..", "a//b", "a/", "a\nb", &"a".repeat(2_000)] {
        assert_eq!(remove_as(&mut world, "ada", job, path), Some(Code::InvalidSpec), "{path:?}");
    }
    assert_eq!(remove(&mut world, JobId(job.0 + 1)), Some(Code::NotFound));
    assert!(world.state.removals.is_empty());
}

#[test]
fn only_an_operator_removes_the_files_of_another_user_and_that_is_audited() {
    let mut world = site();
    let job = finished(&mut world, 0);
    world.run_as("root", None, Command::SetPerson { name: "op".into(), role: Role::Operator });
    let records = |world: &World| format!("{:?}", world.state.audit).matches("all files removed").count();
    assert_eq!(remove_as(&mut world, "bob", job, "."), Some(Code::NotOwner));
    assert_eq!((remove(&mut world, job), records(&world)), (None, 0));
    assert_eq!((remove_as(&mut world, "op", job, "."), records(&world)), (None, 1));
}

#[test]
fn the_records_of_removals_are_bounded_and_expire() {
    let mut world = site();
    let job = finished(&mut world, 0);
    let mut codes = (0..2_000).map(|nth| remove_as(&mut world, "ada", job, &nth.to_string()));
    assert_eq!(codes.position(|code| code == Some(Code::Limit)), Some(1_000));
    assert_eq!((remove(&mut world, job), world.state.removals.len()), (None, 1));
    world.wait(89 * DAY_MS);
    assert_eq!(world.state.removals.len(), 1);
    world.wait(2 * DAY_MS);
    assert!(world.state.removals.is_empty());
    world.state.check().unwrap();
}

#[test]
fn a_failed_job_is_an_input_only_with_a_dependency_that_accepts_its_failure() {
    let mut world = site();
    let source = finished(&mut world, 1);
    let cases = [
        (None, 6, true),
        (Some(AfterKind::Started { delay_ms: 0 }), 6, true),
        (Some(AfterKind::Any), 5, true),
        (Some(AfterKind::Any), 6, false),
        (Some(AfterKind::NotOk), 6, false),
    ];
    for (kind, level, is_skipped) in cases {
        let mut reader = one_gpu();
        read(&mut reader, source, kind, level);
        let reader = world.submit(reader);
        assert_eq!(world.state.may_still_run(reader), !is_skipped, "{kind:?} at level {level}");
        assert_eq!(remove(&mut world, source), (!is_skipped).then_some(Code::Conflict));
    }
}

#[test]
fn a_service_needs_an_input_whose_job_has_ended_as_required() {
    let mut world = site();
    let (failed, pending) = (finished(&mut world, 1), world.submit(one_gpu()));
    assert_eq!(world.deploy(serving(pending, None)), Some(Code::Conflict));
    assert_eq!(world.deploy(serving(failed, None)), Some(Code::Conflict));
    let mut unrelated = serving(failed, Some(AfterKind::Any));
    unrelated.template.body.inputs.clear();
    assert_eq!(world.deploy(unrelated), Some(Code::InvalidSpec));
    assert_eq!(world.deploy(serving(failed, Some(AfterKind::Any))), None);
}

#[test]
fn an_idle_service_pins_the_inputs_of_its_current_and_previous_generation() {
    let mut world = site();
    let sources = [0; 3].map(|code| finished(&mut world, code));
    for source in sources {
        assert_eq!(world.deploy(serving(source, None)), None);
        // Only a generation that has been ready can be returned to.
        world.state.services.update(&"llm".to_owned(), |service| service.has_worked = true);
    }
    world.wait(DAY_MS);
    assert_eq!(sources.map(|job| remove(&mut world, job)), [None, Some(Code::Conflict), Some(Code::Conflict)]);
    world.state.check().unwrap();

    world.run(Command::RemoveService { name: "llm".into() });
    assert_eq!(sources.map(|job| remove(&mut world, job)), [None; 3]);
    world.state.check().unwrap();
}

#[test]
fn a_pinned_input_keeps_only_its_own_history_and_that_of_its_array() {
    let mut world = site();
    let jobs = [0; 4].map(|code| {
        let job = finished(&mut world, code);
        world.wait(DAY_MS);
        job
    });
    let [source, _, array, _] = jobs;
    assert_eq!(world.deploy(serving(source, None)), None);
    world.wait(100 * DAY_MS);
    let mut kept_after_trim = |command: Command, array: Option<JobId>| {
        world.run(command);
        while let Some(bucket) = world.state.expired_bucket(|_| array) {
            assert_eq!(World::code(&world.run(Command::Retain { bucket })), None);
        }
        jobs.map(|job| world.state.ended_job(job).is_some())
    };
    // The source's row cannot be read.
    assert_eq!(kept_after_trim(Command::Tick, None), [true; 4]);
    assert_eq!(kept_after_trim(Command::Tick, Some(array)), [true, false, true, false]);
    assert_eq!(kept_after_trim(Command::RemoveService { name: "llm".into() }, Some(array)), [false; 4]);
    world.state.check().unwrap();
}
