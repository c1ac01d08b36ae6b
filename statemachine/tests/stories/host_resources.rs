//! Which amounts of cores and memory `apply` accepts. The node has 8 GPUs, 16 cores and 64 GiB.

use crate::world::*;
use statemachine::command::*;
use statemachine::spec::{HostResources, JobOptions, Shape};
use statemachine::*;

fn world_at(level: u16) -> (World, NodeId) {
    let mut world = World { level, ..World::new() };
    let (node, _) = world.register(new_node("n1", 1, 8));
    (world, node)
}

fn place(world: &mut World, (id, node): (JobId, NodeId), (gpus, cores, gib): (u8, u16, u64)) -> Result<Token, Code> {
    let mut place = world.placement(id, &[node]);
    let part = &mut place.parts[0];
    (part.gpu_order, part.mem_mib) = ((0..gpus).collect(), gib << 10);
    part.cores_by_numa = vec![cores.min(8), cores.saturating_sub(8)];
    world.plan(vec![place]).remove(0).map_err(|rejection| rejection.code)
}

fn whole(shape: Shape) -> Shape {
    Shape { host: HostResources::Whole, ..shape }
}

#[test]
fn a_placement_must_be_within_the_range_of_its_job() {
    for (level, shape, amounts, is_accepted) in [
        (6, gpus(4), (4, 8, 32), true),
        (6, gpus(4), (4, 4, 16), true),
        (6, gpus(4), (4, 3, 32), false),
        (6, gpus(4), (4, 9, 32), false),
        (6, gpus(4), (4, 8, 15), false),
        (6, gpus(4), (4, 8, 33), false),
        (6, gpus(4), (5, 8, 32), false),
        (6, Shape { cores_per_rank: 8, ..gpus(4) }, (4, 7, 32), false),
        (6, Shape { mem_mib_per_rank: 32 << 10, ..gpus(4) }, (4, 8, 31), false),
        (5, gpus(4), (4, 8, 32), true),
        (5, gpus(4), (4, 7, 32), false),
        (5, gpus(4), (4, 8, 31), false),
        (6, whole(gpus(4)), (4, 16, 64), true),
        (6, whole(gpus(4)), (8, 16, 64), true),
        (6, whole(gpus(4)), (3, 16, 64), false),
        (6, whole(gpus(4)), (8, 15, 64), false),
        (6, whole(on_nodes(1).ranks(2).gpus(1)), (7, 16, 64), false),
    ] {
        let (mut world, node) = world_at(level);
        let id = world.submit(job(shape.clone()));
        let expected = if is_accepted { None } else { Some(Code::NoFit) };
        assert_eq!(place(&mut world, (id, node), amounts).err(), expected, "{amounts:?} at level {level}: {shape:?}");
    }
}

#[test]
fn a_job_from_before_level_6_keeps_its_exact_share() {
    let (mut world, node) = world_at(5);
    let id = world.submit(job(gpus(4)));
    world.level = 6;
    assert_eq!(place(&mut world, (id, node), (4, 7, 32)), Err(Code::NoFit));
}

#[test]
fn an_update_makes_the_share_of_new_gpus_a_range_and_keeps_whole_nodes() {
    for (shape, amounts) in [(gpus(0), (4, 5, 20)), (whole(gpus(0)), (8, 16, 64))] {
        let (mut world, node) = world_at(6);
        let id = world.submit(job(shape));
        let needs = RequirementsUpdate { gpus: Some(NewGpus::OnEach(4)), ..RequirementsUpdate::default() };
        world.run(Command::UpdateJob(UpdateJob { job: id, needs: Some(Box::new(needs)), ..UpdateJob::default() }));
        assert_eq!(place(&mut world, (id, node), amounts).err(), None);
    }
}

#[test]
fn an_attempt_records_what_it_was_granted() {
    let (mut world, node) = world_at(6);
    let id = world.submit(job(gpus(4)));
    let token = place(&mut world, (id, node), (4, 5, 20)).expect("within the range");
    super::cancel_tasks::end(&mut world, node, token, 0);
    let task = &world.state.tasks.get(&TaskKey::only(id)).expect("its task").value;
    assert_eq!(task.attempts[0].cores_and_mem_mib, (5, 20 << 10));
}

#[test]
fn whole_nodes_exclude_a_range_of_gpus_and_other_clusters() {
    let range = JobOptions { doublings: 1, ..JobOptions::default() };
    let anywhere = JobOptions { abroad: Some(Box::default()), ..JobOptions::default() };
    for options in [range, anywhere] {
        let (mut world, _) = world_at(6);
        let mut submit = job(whole(any_nodes().gpus(2)));
        submit.spec.terms = Some(Box::new(options));
        assert_eq!(World::code(&world.run(Command::SubmitJob(Box::new(submit)))), Some(Code::InvalidSpec));
    }
}
