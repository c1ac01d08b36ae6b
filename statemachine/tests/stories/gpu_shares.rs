//! Several leases on one GPU.

use statemachine::command::*;
use statemachine::record::ShareSize::{MemMib, Milli};
use statemachine::record::*;
use statemachine::spec::Shape;
use statemachine::*;

use crate::world::*;

const NODE: NodeId = NodeId(1);

/// A node with one GPU, on which these attempts run.
fn node(running: &[(JobId, Token)]) -> RegisterNode {
    let node = new_node("n1", 1, 1);
    let part = |&(job, token)| RunningPart {
        token,
        job,
        gpus: vec![node.gpus[0].uuid],
        started: true,
        devices: Devices::default(),
    };
    let running = running.iter().map(part).collect();
    RegisterNode { version: "0.3.0".into(), running, ..node }
}

fn site() -> World {
    let mut world = World::new();
    world.register(node(&[]));
    world
}

/// Starts a job on the GPU, whether that has room or not.
fn start(world: &mut World, shape: Shape) -> Result<(JobId, Token), Code> {
    let id = world.submit(job(Shape { cores_per_rank: 1, mem_mib_per_rank: 1, ..shape }));
    let mut place = world.placement(id, &[NODE]);
    place.parts[0].gpu_order = vec![0];
    let token = world.plan(vec![place]).remove(0).map_err(|rejection| rejection.code)?;
    world.report(NODE, token, PartReport::Started { port: 1 }).unwrap();
    Ok((id, token))
}

fn free_milli(world: &World) -> u16 {
    world.state.allocs.get(&NODE).unwrap().free_milli(0, None)
}

#[test]
fn a_gpu_is_never_allocated_beyond_its_capacity_by_shares_or_whole_jobs() {
    let mut world = site();
    let (_, older) = start(&mut world, share(MemMib(10_240))).unwrap();
    assert_eq!(free_milli(&world), 874);
    assert_eq!(start(&mut world, gpus(1)), Err(Code::GpuTaken));
    assert_eq!(start(&mut world, share(Milli(875))), Err(Code::GpuTaken));
    let (_, newer) = start(&mut world, share(Milli(874))).unwrap();
    for token in [older, newer] {
        world.report(NODE, token, ended(0, 1, 0)).unwrap();
    }
    start(&mut world, gpus(1)).unwrap();
    assert_eq!(start(&mut world, share(Milli(1))), Err(Code::GpuTaken));
}

#[test]
fn invalid_gpu_shares_and_shares_on_old_agents_are_rejected() {
    let mut world = World::new();
    world.register(new_node("n1", 1, 1));
    assert_eq!(start(&mut world, share(Milli(500))), Err(Code::NoFit));
    for shape in [share(Milli(0)), share(Milli(1_000)), share(MemMib(0)), Shape { nodes: 2, ..share(Milli(500)) }] {
        assert_eq!(World::code(&world.run(Command::SubmitJob(Box::new(job(shape))))), Some(Code::InvalidSpec));
    }
}

#[test]
fn a_quarter_of_a_gpu_is_charged_a_quarter() {
    let mut world = site();
    let (_, token) = start(&mut world, share(Milli(250))).unwrap();
    world.wait(400_000);
    world.report(NODE, token, ended(0, 1, 0)).unwrap();
    let held_ms = world.state.totals_at(0)["default"].gpus["h100"].held_ms;
    let usage_ms: u64 = world.state.tenants.iter().map(|(_, tenant)| tenant.usage.gpu_ms).sum();
    assert_eq!((held_ms / 1_000, usage_ms / 1_000), (100, 100));
}

#[test]
fn a_gpu_fault_ends_every_job_that_shares_the_gpu() {
    let mut world = site();
    let running = [250, 500].map(|milli| start(&mut world, share(Milli(milli))).unwrap());
    let (node, epoch) = world.register(node(&running));
    assert_eq!(free_milli(&world), 250);
    let (health, reason) = (GpuHealth::Quarantined, String::new());
    world.run(Command::GpuHealth(GpuHealthChange {
        node,
        epoch,
        slot: 0,
        health,
        xid: 79,
        reason,
        end_lease: true,
        cause: None,
    }));
    for (_, token) in running {
        assert_eq!(world.state.leases.get(&token).unwrap().value.verdict.as_ref().unwrap().kind, VerdictKind::GpuFault);
    }
}

#[test]
fn a_gpu_is_blocked_until_its_last_orphan_is_gone() {
    let mut world = site();
    let live = start(&mut world, share(Milli(250))).unwrap();
    world.register(node(&[live, (JobId(8), Token(8)), (JobId(9), Token(9))]));
    for token in [Token(8), Token(9)] {
        assert_eq!(free_milli(&world), 0);
        world.run(Command::ConfirmDead { node: NODE, token: Some(token) });
    }
    assert_eq!((free_milli(&world), world.shown(live.0).as_str()), (750, "RUNNING"));
}

#[test]
fn a_restore_adopts_all_running_shares_of_one_gpu() {
    let mut world = site();
    let in_backup = start(&mut world, share(Milli(250))).unwrap();
    let [newest, newer] = [9, 8].map(|token| (world.submit(job(share(Milli(250)))), Token(token)));
    world.run(Command::Restore { generation: 1, within_ms: 0 });
    let running = [newest, newer, in_backup];
    let gpu = node(&[]).gpus[0].uuid;
    let (node, epoch) = world.register(node(&running));
    let common = PastPart {
        attempt: 1,
        nodes: 1,
        ranks: 1,
        gpus: vec![gpu],
        is_running: true,
        share_milli: 250,
        ..PastPart::default()
    };
    let parts = running.map(|(job, token)| PastPart { job, token, ..common.clone() }).into();
    world.run(Command::History(History { node, epoch, parts, is_last: true, ..History::default() }));
    assert_eq!(running.map(|(job, _)| world.shown(job)), ["RUNNING"; 3]);
    assert_eq!((free_milli(&world), world.state.gpu_tokens.get(&gpu).unwrap().value), (250, Token(9)));
}
