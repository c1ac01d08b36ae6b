//! Jobs that say how many GPUs they want and not on how many nodes: what is settled at submission, and which placements
//! are taken.

use crate::world::*;
use statemachine::command::{PartReport, SubmitJob};
use statemachine::spec::{JobOptions, Shape};
use statemachine::*;

fn stored(world: &World, job: JobId) -> (u16, u16, u16) {
    let shape = &world.state.jobs.get(&job).expect("a job").value.spec.shape;
    (shape.nodes, shape.ranks_per_node, shape.gpus_per_rank)
}

fn refusal(world: &mut World, shape: Shape) -> (Code, String) {
    match world.run(Command::SubmitJob(Box::new(job(shape)))) {
        Outcome::Rejected(refused) => (refused.code, refused.detail),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_gpu_count_that_fits_one_node_is_stored_as_a_single_node_job() {
    let mut world = World::new();
    let early = world.submit(job(any_nodes().gpus(8)));
    assert_eq!(stored(&world, early), (0, 1, 8), "no machine is there");
    world.register(new_node("n1", 1, 8));
    for (gpus, nodes) in [(1, 1), (2, 1), (8, 1), (9, 0), (16, 0)] {
        let job = world.submit(job(any_nodes().gpus(gpus)));
        assert_eq!(stored(&world, job), (nodes, 1, gpus));
    }
    let of_none = SubmitJob { gpu_types: vec!["tpu".into()], ..job(any_nodes().gpus(8)) };
    let of_none = world.submit(of_none);
    assert_eq!(stored(&world, of_none), (0, 1, 8));
    let one_each = world.submit(job(any_nodes().ranks(16).gpus(1)));
    assert_eq!(stored(&world, one_each), (1, 16, 1), "nothing can be cut");
}

#[test]
fn any_even_split_of_a_jobs_gpus_is_accepted() {
    let mut world = World::new();
    let nodes: Vec<NodeId> = (1u8..=4).map(|nth| world.register(new_node(&format!("n{nth}"), nth, 8)).0).collect();
    for (count, each) in [(2, 6), (3, 4), (4, 3)] {
        let job = world.submit(job(any_nodes().gpus(12)));
        let token = world.place(job, &nodes[..count]).expect("equal parts");
        let lease = world.state.leases.get(&token).expect("a lease").value.clone();
        assert!(lease.parts.iter().all(|part| part.gpu_order.len() == each && part.ranks == 1));
        assert_eq!(world.state.check(), Ok(()));
        let nodes: Vec<NodeId> = lease.parts.iter().map(|part| part.node).collect();
        world.run(Command::Cancel { job });
        for node in nodes {
            world.report(node, token, PartReport::Released).expect("its part");
        }
    }
}

#[test]
fn an_uneven_split_of_a_jobs_gpus_is_rejected() {
    let mut world = World::new();
    let nodes: Vec<NodeId> = (1u8..=5).map(|nth| world.register(new_node(&format!("n{nth}"), nth, 8)).0).collect();
    let twelve = world.submit(job(any_nodes().ranks(2).gpus(6)));
    let refused = world.place(twelve, &nodes).expect_err("five parts of twelve");
    let wanted = "the placement has 40 GPUs in 5 parts, must have 12 in equal ones";
    assert_eq!((refused.code, refused.detail.as_str()), (Code::NoFit, wanted));
    // With one GPU less on one node and one more on another, the parts are not equal.
    let mut place = world.placement(twelve, &nodes[..2]);
    let moved = place.parts[0].gpu_order.pop().expect("six");
    place.parts[1].gpu_order.push(7);
    let refused = world.plan(vec![place.clone()]).remove(0).expect_err("five and seven");
    assert_eq!((refused.code, refused.detail.as_str()), (Code::NoFit, "node n1: gpu_order names 5 slots, must be 6"));
    place.parts[0].gpu_order.push(moved);
    assert_eq!(world.plan(vec![place]).remove(0).expect_err("six and seven").code, Code::NoFit);
    assert!(world.place(twelve, &nodes[..3]).is_ok(), "two ranks with two GPUs on each of three");
}

#[test]
fn an_elastic_job_is_granted_only_one_of_its_allowed_sizes() {
    let mut world = World::new();
    let nodes: Vec<NodeId> = (1u8..=4).map(|nth| world.register(new_node(&format!("n{nth}"), nth, 8)).0).collect();
    let elastic = |each: u16, doublings: u8| {
        let mut submit = job(any_nodes().gpus(each));
        submit.spec.terms = Some(Box::new(JobOptions { doublings, ..JobOptions::default() }));
        submit
    };
    let job = world.submit(elastic(4, 2));
    assert_eq!(stored(&world, job), (0, 1, 4), "how many machines depends on its size");
    let mut twelve = world.grown(job, &nodes[..2], 1);
    let third = world.grown(job, &nodes[2..], 1).parts.remove(0);
    twelve.parts.push(third);
    let refused = world.plan(vec![twelve]).remove(0).expect_err("twelve");
    let wanted = "the placement has 12 GPUs in 3 parts, must have 4 or 8 or 16 in equal ones";
    assert_eq!((refused.code, refused.detail.as_str()), (Code::NoFit, wanted));
    for (times, gpus) in [(2, 16), (1, 8), (0, 4)] {
        let place = world.grown(job, &nodes[..2], times);
        let attempt = place.attempt;
        let token = world.plan(vec![place]).remove(0).expect("one of its sizes");
        let lease = world.state.leases.get(&token).expect("a lease").value.clone();
        let held: usize = lease.parts.iter().map(|part| part.gpu_order.len()).sum();
        assert_eq!((held, lease.attempt, lease.amounts.all_gpus()), (gpus, attempt, gpus as u64));
        assert_eq!(world.state.check(), Ok(()));
        world.run(Command::Requeue { job });
        for part in &lease.parts {
            world.report(part.node, token, PartReport::Released).expect("its part");
        }
    }
}

#[test]
fn an_elastic_job_with_a_fixed_node_count_or_too_many_gpus_is_rejected() {
    let mut world = World::new();
    let mut refused = |nodes: u16, each: u16, doublings: u8| {
        let mut submit = job(on_nodes(nodes).gpus(each));
        submit.spec.terms = Some(Box::new(JobOptions { doublings, ..JobOptions::default() }));
        match world.run(Command::SubmitJob(Box::new(submit))) {
            Outcome::Rejected(refused) => refused.detail,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(refused(2, 4, 1), "doublings is 1, must be 0 where shape.nodes is not 0, it is 2");
    assert_eq!(refused(0, 4, 14), "doublings is 14: 4 GPUs of a rank doubled as often are more than 65535");
}

#[test]
fn a_gpu_count_that_no_cluster_could_split_evenly_is_rejected() {
    let mut world = World::new();
    let refused = refusal(&mut world, any_nodes().gpus(4_099));
    let wanted = "shape.gpus_per_rank is 4099: 4099 GPUs can't be cut into equal parts on at most 4096 machines of at most \
                  128; 4098 as 683 x 6 or 4100 as 41 x 100 would fit";
    assert_eq!(refused, (Code::NeverFits, wanted.into()));
    assert_eq!(
        refusal(&mut world, any_nodes().gpus(0)),
        (Code::InvalidSpec, "shape.nodes is 0, must be at least 1 without GPUs".into())
    );
}
