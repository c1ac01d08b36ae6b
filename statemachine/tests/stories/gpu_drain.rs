//! GPUs that an operator takes out of service: one of them, not the node.

use crate::world::*;
use statemachine::command::*;
use statemachine::nodes::fit::MAX_GPUS;
use statemachine::record::*;
use statemachine::*;

fn admin(node: NodeId, gpu: GpuUuid, reason: &str) -> Command {
    Command::GpuAdmin { node, gpu, out: (!reason.is_empty()).then(|| reason.to_owned()), cause: None }
}

fn gpu_health(world: &World, node: NodeId) -> Vec<(GpuHealth, String)> {
    let gpus = &world.state.nodes.get(&node).unwrap().value.gpus;
    gpus.iter().map(|gpu| (gpu.health, gpu.reason.clone())).collect()
}

fn health(world: &mut World, node: NodeId, slot: u8, health: GpuHealth) {
    let epoch = world.epoch(node);
    let change = GpuHealthChange {
        node,
        epoch,
        slot,
        health,
        xid: 0,
        reason: "the driver".into(),
        end_lease: false,
        cause: None,
    };
    assert_eq!(World::code(&world.run(Command::GpuHealth(change))), None);
}

#[test]
fn a_gpu_drained_by_an_operator_stays_out_until_an_operator_releases_it() {
    let mut world = World::new();
    let facts = new_node("n1", 1, 2);
    let (node, _) = world.register(facts.clone());
    let gpu = facts.gpus[0].uuid;
    let running = world.submit(one_gpu());
    let token = world.place(running, &[node]).unwrap();
    world.report(node, token, PartReport::Started { port: 1 }).unwrap();

    let out = (GpuHealth::Quarantined, "odd results; ares gpu release n1:0 brings it back".to_owned());
    assert_eq!(World::code(&world.run(admin(node, gpu, "odd results"))), None);
    assert_eq!((gpu_health(&world, node)[0].clone(), world.shown(running).as_str()), (out.clone(), "RUNNING"));
    world.report(node, token, ended(0, 1, 0)).unwrap();

    // What the node tells, its agent's restart and its boot change nothing.
    health(&mut world, node, 0, GpuHealth::DrainWhenIdle);
    health(&mut world, node, 0, GpuHealth::Ok);
    world.register(facts.clone());
    world.register(RegisterNode { boot_id: [9; 16], ..facts.clone() });
    assert_eq!(gpu_health(&world, node)[0], out);
    let next = world.submit(one_gpu());
    let mut place = world.placement(next, &[node]);
    assert_eq!(place.parts[0].gpu_order, [1], "jobs get the other one");
    place.parts[0].gpu_order = vec![0];
    assert_eq!(world.plan(vec![place]).remove(0).unwrap_err().code, Code::GpuUnhealthy);

    // Nor does its absence.
    health(&mut world, node, 0, GpuHealth::Gone);
    world.register(RegisterNode { boot_id: [10; 16], ..facts });
    assert_eq!(gpu_health(&world, node)[0], out);

    assert_eq!(World::code(&world.run(admin(node, gpu, ""))), None);
    assert_eq!(gpu_health(&world, node)[0], (GpuHealth::Ok, RELEASED.to_owned()));
}

#[test]
fn releasing_one_quarantined_gpu_leaves_the_others_out_of_service() {
    let mut world = World::new();
    let facts = new_node("n1", 1, 3);
    let (node, _) = world.register(facts.clone());
    health(&mut world, node, 0, GpuHealth::Quarantined);
    health(&mut world, node, 1, GpuHealth::Quarantined);
    // Its node ends this one by itself.
    health(&mut world, node, 2, GpuHealth::Dirty);
    for gpu in [1, 2] {
        assert_eq!(World::code(&world.run(admin(node, facts.gpus[gpu].uuid, ""))), None);
    }
    let healths: Vec<GpuHealth> = gpu_health(&world, node).into_iter().map(|(health, _)| health).collect();
    assert_eq!(healths, [GpuHealth::Quarantined, GpuHealth::Ok, GpuHealth::Dirty]);
    for (node, reason) in [(node, "fans"), (node, ""), (NodeId(9), "fans")] {
        let refused = world.run(admin(node, GpuUuid([77; 16]), reason));
        assert_eq!(World::code(&refused), Some(Code::NotFound), "{reason}");
    }
}

/// Over the years a node gets hundreds of new GPUs, each after the old one was taken out.
#[test]
fn drain_records_of_replaced_gpus_are_pruned() {
    let mut world = World::new();
    let (mut node, mut last) = (NodeId(0), GpuUuid::default());
    for nth in 0..=MAX_GPUS {
        let mut facts = new_node("n1", 1, 1);
        facts.gpus[0].uuid.0[2] = u8::try_from(nth).unwrap();
        (node, last) = (world.register(facts.clone()).0, facts.gpus[0].uuid);
        assert_eq!(World::code(&world.run(admin(node, last, "worn"))), None);
    }
    let withheld = &world.state.nodes.get(&node).unwrap().value.withheld;
    assert_eq!(withheld.keys().copied().collect::<Vec<_>>(), [last]);
}

#[test]
fn draining_and_releasing_a_gpu_are_audited() {
    let mut world = World::new();
    let facts = new_node("n1", 1, 2);
    let (node, _) = world.register(facts.clone());
    for reason in ["odd results", ""] {
        world.run_as("oscar", None, admin(node, facts.gpus[1].uuid, reason));
    }
    let acts: Vec<String> =
        world.state.audit_entries(1, "").map(|(act, _)| format!("{}: {}", act.user, act.change)).collect();
    assert_eq!(acts, ["oscar: GPU 1 out of service (\"odd results\")", "oscar: GPU 1 is sound again"]);
}

#[test]
fn an_operator_clears_an_xid_that_came_with_the_registration() {
    let (mut world, mut facts) = (World::new(), new_node("n1", 1, 1));
    (facts.gpus[0].health, facts.gpus[0].reason) = (GpuHealth::DrainWhenIdle, "XID 92: corrected errors".into());
    let gpu = facts.gpus[0].uuid;
    let (node, _) = world.register(facts);
    world.run(Command::GpuAdmin { node, gpu, out: None, cause: None });
    assert_eq!(world.state.nodes.get(&node).unwrap().value.gpus[0].health, GpuHealth::Ok);
}
