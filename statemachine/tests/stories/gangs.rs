//! What jobs on several nodes go through, as stories: each name is a sentence that must stay true.

use super::nodes::code;
use crate::world::*;
use statemachine::command::*;
use statemachine::nodes::network_domain::{Level, Topology};
use statemachine::record::*;
use statemachine::spec::Shape;
use statemachine::*;

#[test]
fn gang_is_leased_whole_or_not_at_all() {
    let mut world = World::new();
    let (a, _) = world.register(new_node("a", 1, 2));
    let (b, _) = world.register(new_node("b", 2, 2));
    let small = world.submit(one_gpu());
    world.place(small, &[b]).unwrap();
    let gang = world.submit(job(on_nodes(2).ranks(2).gpus(1)));
    let mut place = world.placement(gang, &[a, b]);
    place.parts[1].gpu_order = vec![0, 1];
    let before = world.state.allocs.get(&a).cloned();
    assert_eq!(code(world.plan(vec![place]).remove(0)), Some(Code::GpuTaken));
    assert_eq!(world.state.allocs.get(&a).cloned(), before);
    assert_eq!(world.shown(gang), "PENDING");
    assert_eq!(code(world.place(gang, &[a])), Some(Code::NoFit));
    assert_eq!(code(world.place(gang, &[a, a])), Some(Code::NoFit));
}

#[test]
fn a_gang_gets_one_gpu_type_unless_it_may_mix() {
    let mut world = World::new();
    let mut other = new_node("b", 2, 1);
    other.gpus[0].gpu_type = "a100".into();
    let nodes = [world.register(new_node("a", 1, 1)).0, world.register(other).0];
    let pure = world.submit(job(on_nodes(2).gpus(1)));
    assert_eq!(code(world.place(pure, &nodes)), Some(Code::NoFit));
    let mixed = world.submit(job(Shape { mix_types: true, ..on_nodes(2).gpus(1) }));
    assert!(world.place(mixed, &nodes).is_ok());
}

#[test]
fn a_gang_that_requires_a_rack_cannot_be_placed_across_racks() {
    let mut world = World::new();
    let racks = [Some("r1"), Some("r1"), Some("r2"), None, None];
    let nodes: Vec<NodeId> = (1u8..)
        .zip(racks)
        .map(|(nth, rack)| {
            let labels = rack.map(|rack| ("rack".to_owned(), rack.to_owned())).into_iter().collect();
            world.register(RegisterNode { labels, ..new_node(&format!("n{nth}"), nth, 1) }).0
        })
        .collect();
    let wants = |required| Some(Topology { level: Level::Rack, required });
    let gang = world.submit(job(Shape { topology: wants(true), ..on_nodes(2).gpus(1) }));
    for apart in [[1, 2], [0, 3], [3, 4]] {
        let refused = world.place(gang, &apart.map(|nth| nodes[nth]));
        assert_eq!(code(refused.clone()), Some(Code::NoFit));
        let detail = refused.unwrap_err().detail;
        assert!(detail.starts_with("the gang requires one rack: nodes n"), "{detail}");
    }
    world.wait(1_000);
    let token = world.place(gang, &[nodes[1], nodes[0]]).expect("in one rack");
    // It runs on where its node is carried to another rack; what starts next knows.
    let labels = [("rack".to_owned(), "r2".to_owned())].into();
    let second = new_node("n2", 2, 1);
    let running = vec![RunningPart {
        token,
        job: gang,
        gpus: vec![second.gpus[0].uuid],
        started: false,
        devices: Default::default(),
    }];
    world.wait(1_000);
    world.register(RegisterNode { labels, running, ..second });
    assert!(world.state.leases.contains(&token));
    let preferred = world.submit(job(Shape { topology: wants(false), ..on_nodes(2).gpus(1) }));
    assert!(world.place(preferred, &[nodes[2], nodes[3]]).is_ok());
    let alone = world.submit(job(Shape { topology: wants(true), ..gpus(1) }));
    assert!(world.place(alone, &[nodes[4]]).is_ok());
}

#[test]
fn a_rejected_placement_does_not_reject_the_rest_of_its_plan() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let (first, second) = (world.submit(one_gpu()), world.submit(one_gpu()));
    let cpu = world.submit(job(gpus(0)));
    let places = [first, second, cpu].map(|id| world.placement(id, &[node])).to_vec();
    let answers = world.plan(places);
    assert!(answers[0].is_ok());
    // Both counted on the same GPU; the first one has it, and its share of the node: all of it.
    assert_eq!(code(answers[1].clone()), Some(Code::GpuTaken));
    assert_eq!(code(answers[2].clone()), Some(Code::NoFit));
}

#[test]
fn gang_waits_at_its_barrier_until_the_last_part_is_prepared() {
    let mut world = World::new();
    let nodes = [world.register(new_node("a", 1, 2)).0, world.register(new_node("b", 2, 2)).0];
    let id = world.submit(job(on_nodes(2).ranks(2).gpus(1)));
    let token = world.place(id, &nodes).unwrap();
    assert_eq!(code(world.report(nodes[0], token, PartReport::Started { port: 0 })), Some(Code::NotDue));
    assert_eq!(code(world.report(nodes[0], token, PartReport::Prepared { port: 0 })), Some(Code::InvalidSpec));
    world.report(nodes[0], token, PartReport::Prepared { port: 29_400 }).unwrap();
    assert_eq!(world.state.leases.get(&token).unwrap().value.phase, LeasePhase::Prepare);
    world.report(nodes[1], token, PartReport::Prepared { port: 0 }).unwrap();
    let lease = world.state.leases.get(&token).unwrap().value.clone();
    assert_eq!((lease.phase, lease.master), (LeasePhase::Go, Some(Master { node: nodes[0], port: 29_400 })));
    for node in nodes {
        assert_eq!(world.shown(id), "STARTING");
        world.report(node, token, PartReport::Started { port: 0 }).unwrap();
    }
    assert_eq!(world.shown(id), "RUNNING");
    // The first half's success is not the gang's.
    world.report(nodes[0], token, ended(0, 2, 0)).unwrap();
    assert_eq!(world.shown(id), "RUNNING");
    assert_eq!(world.state.allocs.get(&nodes[0]).unwrap().free_gpus, 0b11);
    world.report(nodes[1], token, ended(2, 2, 0)).unwrap();
    assert_eq!(world.shown(id), "SUCCEEDED");
}

#[test]
fn a_failed_gang_frees_its_gpus_node_by_node_as_its_ranks_exit() {
    let mut world = World::new();
    let nodes = [world.register(new_node("a", 1, 2)).0, world.register(new_node("b", 2, 2)).0];
    let id = world.submit(job(on_nodes(2).ranks(2).gpus(1)));
    let token = world.place(id, &nodes).unwrap();
    for node in nodes {
        world.report(node, token, PartReport::Prepared { port: 1 }).unwrap();
    }
    for node in nodes {
        world.report(node, token, PartReport::Started { port: 0 }).unwrap();
    }
    world.report(nodes[1], token, ended(2, 2, 3)).unwrap();
    assert_eq!(world.shown(id), "RUNNING ending=FAILED");
    assert_eq!(world.state.allocs.get(&nodes[1]).unwrap().free_gpus, 0b11);
    assert_eq!(world.state.allocs.get(&nodes[0]).unwrap().free_gpus, 0);
    // The other ranks were stopped because of the verdict: nothing that came too late.
    let stopped = PartReport::Exited { exits: exits(0, 2, 143, ExitCause::Stopped), released: true };
    world.report(nodes[0], token, stopped).unwrap();
    assert_eq!(world.shown(id), "RETRYING");
    let task = world.task(id);
    assert_eq!(task.attempts.back().unwrap().exit, Some(Exit { code: 3, signal: 0 }));
    assert_eq!(task.avoid, [nodes[1]]);
}

#[test]
fn an_exit_report_for_a_rank_outside_the_nodes_part_is_rejected() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    assert_eq!(code(world.report(node, token, ended(1, 1, 0))), Some(Code::InvalidSpec));
    assert_eq!(world.shown(id), "STARTING");
}
