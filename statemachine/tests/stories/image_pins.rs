//! The one version of an image that a job, an array or a service's generation runs.

use statemachine::command::*;
use statemachine::record::*;
use statemachine::spec::ImagePin;
use statemachine::*;

use crate::world::services::{deployment, serving_node};
use crate::world::*;

fn with_image(mut job: SubmitJob) -> SubmitJob {
    job.body.container.image = "debian:latest".into();
    job
}

fn with_node() -> World {
    let mut world = World::new();
    world.register(serving_node("n1", 1, 8));
    world
}

/// Starts the job, or its next task, whose node then proposes this digest.
fn start_and_pin(world: &mut World, job: JobId, digest: &str) -> Option<Code> {
    let token = world.place(job, &[NodeId(1)]).unwrap();
    let pin = Box::new(ImagePin { digest: digest.into(), id: String::new() });
    World::code(&world.run(Command::PinImage { token, pin }))
}

fn pinned(world: &World, job: JobId) -> Option<&str> {
    Some(&world.state.body(job)?.image_pin.as_ref()?.digest)
}

fn new_instance(world: &mut World, action: ScaleAction) -> JobId {
    world.run(Command::ScaleService { name: "llm".into(), sequence: world.llm().sequence, actions: vec![action] });
    world.llm().last_instance.unwrap()
}

#[test]
fn the_first_pin_of_a_task_stands_for_its_whole_array() {
    let mut world = with_node();
    let mut array = with_image(one_gpu());
    array.spec.terms.get_or_insert_default().array = Some(Array { ranges: vec![(0, 1)], throttle: 0 });
    let array = world.submit(array);
    assert_eq!(start_and_pin(&mut world, array, "sha256:1"), None);
    assert_eq!(start_and_pin(&mut world, array, "sha256:2"), None);
    assert_eq!([0, 1].map(|nth| pinned(&world, array.nth_task(nth))), [Some("sha256:1"); 2]);
}

#[test]
fn a_pin_needs_an_image_and_a_digest_that_no_engine_takes_for_an_option() {
    let mut world = with_node();
    for (job, digest) in [(one_gpu(), "sha256:1"), (with_image(one_gpu()), ""), (with_image(one_gpu()), "--all")] {
        let job = world.submit(job);
        assert_eq!(start_and_pin(&mut world, job, digest), Some(Code::InvalidSpec));
    }
}

#[test]
fn a_generation_keeps_its_pin_also_as_a_fallback_and_a_deployment_gets_its_own() {
    let mut world = with_node();
    let mut deploy = deployment(0, 8);
    deploy.template = with_image(deploy.template);
    world.deploy(deploy.clone());
    let first = new_instance(&mut world, ScaleAction::Start);
    let sibling = new_instance(&mut world, ScaleAction::Start);
    start_and_pin(&mut world, first, "sha256:1");
    let later = new_instance(&mut world, ScaleAction::Start);
    world.report_instance(first, PartReport::Started { port: 1 });
    world.probe_instance(first, Readiness::Ready);

    world.deploy(deploy);
    let successor = new_instance(&mut world, ScaleAction::Start);
    start_and_pin(&mut world, successor, "sha256:2");
    let fallback = new_instance(&mut world, ScaleAction::StartFallback);
    assert_eq!([first, sibling, later, fallback].map(|job| pinned(&world, job)), [Some("sha256:1"); 4]);
    assert_eq!(pinned(&world, successor), Some("sha256:2"));
}
