//! Ownership, retention and quota of uploads.

use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;

const HOUR: u64 = 3_600_000;
const MONTH: u64 = 30 * 24 * HOUR;

fn reserve(world: &mut World, digest: &str, mib: u64) -> Option<Code> {
    World::code(&world.run_as("ann", None, Command::ReserveUpload { digest: digest.into(), size: mib << 20 }))
}

fn confirm(world: &mut World, digest: &str, serial: u64) -> Option<Code> {
    World::code(&world.run_as("ann", None, Command::ConfirmUpload { digest: digest.into(), serial }))
}

fn submit(world: &mut World, user: &str, digest: &str) -> Option<Code> {
    let mut job = one_gpu();
    job.body.upload = Some(Box::new(Upload { digest: digest.into(), ..Upload::default() }));
    World::code(&world.run_as(user, None, Command::SubmitJob(job.into())))
}

fn kept(world: &World) -> Vec<&str> {
    world.state.check().unwrap();
    world.state.uploads.iter().map(|(_, upload)| upload.digest.as_str()).collect()
}

#[test]
fn an_upload_expires_30_days_after_its_job_ends() {
    let mut world = World::new();
    assert_eq!(reserve(&mut world, "a", 1), None);
    assert_eq!(submit(&mut world, "ann", "a"), Some(Code::NotFound), "not durable yet");
    assert_eq!(confirm(&mut world, "a", 0), None);
    assert_eq!(submit(&mut world, "bob", "a"), Some(Code::NotFound), "not his");
    let job = statemachine::JobId(world.state.meta.next_job);
    assert_eq!(submit(&mut world, "ann", "a"), None);
    world.wait(2 * MONTH);
    let mut broken = world.state.clone();
    broken.uploads = Default::default();
    assert_eq!(broken.check().unwrap_err().invariant, "uploads_pinned");

    world.run_as("ann", None, Command::Cancel { job });
    world.wait(HOUR);
    world.wait(MONTH - 2 * HOUR);
    assert_eq!(kept(&world), ["a"]);
    world.wait(3 * HOUR);
    assert_eq!(submit(&mut world, "ann", "a"), Some(Code::NotFound));
    assert_eq!(reserve(&mut world, "a", 1), None);
    assert_eq!(confirm(&mut world, "a", 0), Some(Code::NotFound), "replicas may have deleted that file");
    assert_eq!(confirm(&mut world, "a", 1), None);
}

#[test]
fn the_upload_quota_evicts_only_idle_uploads() {
    let mut world = World::new();
    let uploads = Some(UploadLimits { quota_mib: 30, ..UploadLimits::default() });
    world.run(Command::SetPolicy(Box::new(SetPolicy { uploads, ..SetPolicy::default() })));
    for (serial, digest) in (0..).zip(["pinned", "reused", "idle"]) {
        assert_eq!((reserve(&mut world, digest, 10), confirm(&mut world, digest, serial)), (None, None));
    }
    assert_eq!(submit(&mut world, "ann", "pinned"), None);
    assert_eq!(reserve(&mut world, "new", 1), Some(Code::Limit));
    world.wait(2 * HOUR);
    assert_eq!(confirm(&mut world, "reused", 1), None);
    assert_eq!(reserve(&mut world, "new", 11), Some(Code::Limit));
    assert_eq!(kept(&world), ["idle", "pinned", "reused"]);
    assert_eq!(reserve(&mut world, "new", 10), None);
    assert_eq!(kept(&world), ["new", "pinned", "reused"]);
}

#[test]
fn an_input_is_pinned_until_its_last_reader_ends() {
    let mut world = World::new();
    let [source, first, second] = [0, 1, 2].map(|offset| statemachine::JobId(world.state.meta.next_job + offset));
    let mut reader = one_gpu();
    reader.body.inputs = vec![statemachine::spec::JobInput { job: source, path: "out".into(), ..Default::default() }];
    reader.spec.await_inputs(&reader.body.inputs, statemachine::LEVEL);
    for job in [one_gpu(), reader.clone(), reader] {
        world.run_as("ann", None, Command::SubmitJob(job.into()));
    }
    assert!(!world.state.is_pinned_input(first));
    for (job, is_pinned) in [(first, true), (second, false)] {
        world.run_as("ann", None, Command::Cancel { job });
        assert_eq!(world.state.is_pinned_input(source), is_pinned);
        world.wait(HOUR);
        world.state.check().unwrap();
    }
    assert!(world.state.index.inputs.is_empty());
}
