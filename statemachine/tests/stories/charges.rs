//! Every account agrees with the GPU time that was held.

use statemachine::accounting::{Days, Grouping};
use statemachine::command::*;
use statemachine::record::*;
use statemachine::*;

use crate::world::*;

const SECOND: u64 = 1_000;
const ALL: Days = Days { first: 0, end: u32::MAX };

pub fn set_budget(world: &mut World, gpu_ms: u64) {
    let set = SetTenant { name: "default".into(), budget_gpu_ms: Some(Some(gpu_ms)), ..SetTenant::default() };
    assert_eq!(World::code(&world.run(Command::SetTenant(set.into()))), None);
}

/// The charge for the only job by its history, the usage report, the budget, the metrics and fair share.
pub fn accounts(world: &World, job: JobId) -> [u64; 5] {
    let state = &world.state;
    let totals = &state.totals_at(state.meta.real_ms())["default"];
    [
        state.job_gpu_ms(&state.jobs.get(&job).unwrap().value, world.task(job)),
        state.usage(ALL, Grouping::default(), |_| true).1.values().map(|row| row.held_ms).sum(),
        state.balances()[&TenantId(0)].used_ms,
        totals.gpus.values().map(|row| row.held_ms).sum::<u64>() - totals.refunded_ms.values().sum::<u64>(),
        state.shares()[&TenantId(0)].usage.gpu_ms,
    ]
}

#[track_caller]
fn assert_charged(world: &World, job: JobId, gpu_ms: u64) {
    assert_eq!(accounts(world, job), [gpu_ms; 5]);
    let (_, days) = world.state.efficiency(ALL);
    assert_eq!(days.values().map(|time| time.busy_ms + time.idle_ms + time.lost_ms).sum::<u64>(), gpu_ms);
}

/// A gang of 2 x 4 GPUs, whose first node has finished after ten seconds.
fn half_finished_gang(level: u16) -> (World, JobId, Token, NodeId) {
    let mut world = World { level, ..World::new() };
    let nodes = [world.register(new_node("n1", 1, 4)).0, world.register(new_node("n2", 2, 4)).0];
    set_budget(&mut world, 1_000 * SECOND);
    let mut submit = job(on_nodes(2).gpus(4));
    submit.spec.limit_ms = 100 * SECOND;
    let id = world.submit(submit);
    let token = world.place(id, &nodes).unwrap();
    for what in [PartReport::Prepared { port: 1 }, PartReport::Started { port: 1 }] {
        nodes.iter().for_each(|node| world.report(*node, token, what.clone()).unwrap());
    }
    world.wait(10 * SECOND);
    world.report(nodes[0], token, ended(0, 1, 0)).unwrap();
    (world, id, token, nodes[1])
}

#[test]
fn a_gang_stops_paying_for_released_gpus() {
    let (mut world, job, token, node) = half_finished_gang(4);
    world.wait(50 * SECOND);
    assert_charged(&world, job, 4 * (10 + 60) * SECOND);
    assert_eq!(world.state.balances()[&TenantId(0)].committed_ms, 4 * 40 * SECOND);
    world.report(node, token, ended(1, 1, 0)).unwrap();
    world.wait(SECOND);
    assert_charged(&world, job, 4 * (10 + 60) * SECOND);
}

#[test]
fn below_level_4_a_gang_pays_until_its_last_exit() {
    let (mut world, job, token, node) = half_finished_gang(3);
    world.wait(50 * SECOND);
    world.report(node, token, ended(1, 1, 0)).unwrap();
    assert_eq!(accounts(&world, job)[1..], [8 * 60 * SECOND; 4]);
}

#[test]
fn time_between_an_exit_and_its_late_report_is_refunded() {
    let (mut world, job, token, node) = half_finished_gang(4);
    let ended_ms = world.state.meta.real_ms() + 5 * SECOND;
    world.wait(50 * SECOND);
    let exits = exits(1, 1, 0, ExitCause::Own).into_iter().map(|exit| RankExit { ended_ms, ..exit }).collect();
    world.report(node, token, PartReport::Exited { exits, released: true }).unwrap();
    assert_charged(&world, job, 4 * (10 + 15) * SECOND);
}

#[test]
fn a_clock_jump_does_not_change_the_charge_for_a_gangs_finished_node() {
    let (mut world, job, token, node) = half_finished_gang(4);
    super::timing::without_a_leader(&mut world, 600_000);
    world.wait(5 * SECOND);
    let consumed = Consumption { run_ms: 15 * SECOND, ..Consumption::default() };
    world
        .report_item(node, world.epoch(node), ReportItem { token, what: ended(1, 1, 0), began_ms: 0, consumed })
        .unwrap();
    assert_charged(&world, job, 4 * (10 + 15) * SECOND);
}

#[test]
fn a_gpu_share_by_memory_is_charged_its_granted_fraction_including_startup() {
    let mut world = World::new();
    let (node, _) = world.register(RegisterNode { version: "0.3.0".into(), ..new_node("n1", 1, 1) });
    set_budget(&mut world, 1_000 * SECOND);
    let mut submit = job(share(ShareSize::MemMib(10_000)));
    submit.spec.limit_ms = 100 * SECOND;
    let id = world.submit(submit);
    let token = world.place(id, &[node]).unwrap();
    let milli = world.state.leases.get(&token).unwrap().value.parts[0].gpu_milli();
    for what in [PartReport::Started { port: 1 }, ended(0, 1, 0)] {
        world.wait(5 * SECOND);
        world.report(node, token, what).unwrap();
    }
    assert_eq!(world.task(id).attempts[0].gpu_milli, milli);
    assert_charged(&world, id, 10 * u64::from(milli));
}
