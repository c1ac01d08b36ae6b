//! Random logs with budgets and unreachable nodes: no grant overdraws a budget, and the recorded capacity is the
//! integral of the nodes' GPUs.

use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;
use statemachine::accounting::{Days, Grouping};
use statemachine::command::*;
use statemachine::record::*;
use statemachine::*;

use super::op::{Op, ops};
use super::play;

/// Uses the usage report and the leases, not the balances under test.
fn assert_within_budget(state: &State, tenant: &Tenant, budget_ms: u64) {
    let counts = |name: &str| state.is_within_tenant(name, &tenant.name);
    let (_, rows) = state.usage(Days::month_of(state.meta.wall_ms), Grouping::default(), |row| counts(&row.tenant));
    let mut total_ms: u64 = rows.values().map(|row| row.held_ms).sum();
    for lease in state.leases.iter().map(|(_, lease)| &lease.value) {
        let job = &state.jobs.get(&lease.task.job).unwrap().value;
        if counts(&state.tenants.get(&job.tenant).unwrap().name) {
            let remaining_ms = (lease.taken_ms() + job.spec.limit_ms).saturating_sub(state.meta.real_ms());
            total_ms += remaining_ms * lease.held().charged_milli() / 1_000;
        }
    }
    assert!(total_ms <= budget_ms, "{} has committed {total_ms} of {budget_ms}", tenant.name);
}

/// Returns the number of budgets that apply to the lease.
fn check_grant(state: &State, token: Token) -> usize {
    let lease = &state.leases.get(&token).unwrap().value;
    let job = &state.jobs.get(&lease.task.job).unwrap().value;
    let mut budgets = 0;
    for (_, tenant) in state.tenant_chain(job.tenant).filter(|_| lease.amounts.all_gpus() > 0) {
        let Some(budget_ms) = tenant.policy.budget_gpu_ms else { continue };
        assert!(job.spec.limit_ms > 0);
        assert_within_budget(state, tenant, budget_ms);
        budgets += 1;
    }
    budgets
}

fn gpus(state: &State) -> u64 {
    let parts = || state.leases.iter().flat_map(|(_, lease)| &lease.value.parts);
    let is_held = |node: NodeId, slot: usize| {
        parts().any(|part| part.node == node && part.state != PartState::Released && (part.gpus >> slot) & 1 == 1)
    };
    let slots = state.nodes.iter().flat_map(|(id, node)| node.value.gpus.iter().enumerate().map(|gpu| (*id, gpu)));
    slots.filter(|(node, (slot, gpu))| gpu.is_present() || is_held(*node, *slot)).count() as u64
}

#[test]
fn random_logs_never_start_a_job_beyond_its_tenants_budget() {
    let mut runner = TestRunner::deterministic();
    let (mut granted, mut blocked) = (0, 0);
    for round in 0..100u64 {
        let register = |node| Op::Register { machine: node, boot: 0, gpus: 4, fate: 0, fence_new: false, max_token: 0 };
        let mut all = vec![register(0), register(1), Op::Cut];
        for (nth, chunk) in (0u8..).zip(ops().new_tree(&mut runner).unwrap().current().chunks(20)) {
            all.push(Op::Budget { tenant: nth % 3, gpu_ms: (round + u64::from(nth)) % 8 * 100_000 });
            all.push(Op::Reachability { node: nth });
            // A job with GPUs and a time limit.
            all.extend([Op::Submit { kind: 91, request: None, stale: false, terms: 0 }, Op::Cut]);
            all.extend_from_slice(chunk);
        }
        let (world, _) = play(&all);
        let (mut state, mut capacity_ms) = (State::new([7; 16], super::settings()), 0);
        for (entry, cmd) in world.log.iter().flat_map(|entry| entry.cmds.iter().map(move |cmd| (entry, cmd))) {
            capacity_ms += gpus(&state) * (entry.clock_ms - state.meta.clock_ms);
            let outcome = state.apply(&Entry { cmds: vec![cmd.clone()], ..*entry }).unwrap().remove(0);
            let Outcome::Done(Reply::Plan(results)) = outcome else { continue };
            for result in results {
                match result {
                    Ok(token) => granted += check_grant(&state, token),
                    Err(rejection) => blocked += usize::from(rejection.detail.contains("GPU hours")),
                }
            }
        }
        let always = Days { first: 0, end: u32::MAX };
        let (mut total, mut has_overlap) = (GpuTime::default(), false);
        for time in state.efficiency(always).1.values() {
            total.add(time);
            has_overlap |= time.free_ms() + time.out_of_service_ms == 0;
        }
        assert!(total.capacity_ms == capacity_ms || has_overlap && total.capacity_ms > capacity_ms, "round {round}");
        let held_ms: u64 = state.usage(always, Grouping::default(), |_| true).1.values().map(|row| row.held_ms).sum();
        assert_eq!(total.busy_ms + total.idle_ms + total.lost_ms, held_ms, "round {round}");
    }
    assert!(granted > 0 && blocked > 0, "{granted} grants, {blocked} rejections");
    println!("{granted} grants within a budget, {blocked} rejections");
}
