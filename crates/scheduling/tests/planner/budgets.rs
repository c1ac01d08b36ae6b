//! GPU-hour budgets, in the planner and in `apply`.

use scheduling::Reason;
use statemachine::accounting::Days;
use statemachine::command::{Code, SetTenant, UpdateJob};
use statemachine::record::{ShareRequest, ShareSize};
use statemachine::{Command, JobId, Outcome, Reply};

use crate::site::*;

const HOUR: u64 = 3_600_000;

/// One node with 8 GPUs, and a budget for the default tenant.
fn site(gpu_hours: u64) -> Site {
    let mut site = Site { tick_ms: 0, ..Site::default() };
    site.join("n1", hgx("h100"));
    site.urgent_and_low();
    site.tenant(SetTenant { name: "other".into(), ..SetTenant::default() });
    set_budget(&mut site, Some(gpu_hours));
    site
}

fn set_budget(site: &mut Site, gpu_hours: Option<u64>) {
    let budget_gpu_ms = Some(gpu_hours.map(|hours| hours * HOUR));
    let set = SetTenant { name: "default".into(), budget_gpu_ms, ..SetTenant::default() };
    assert!(matches!(site.command(Command::SetTenant(set.into())), Outcome::Done(_)));
}

fn submit(site: &mut Site, count: u16, hours: u64) -> JobId {
    site.submit_limited("default", gpus(count), 0, &[], hours * HOUR)
}

/// Used and committed GPU hours.
fn charged(site: &Site) -> [u64; 2] {
    let (_, balance) = site.state.balances().pop_first().expect("a budget");
    [balance.used_ms / HOUR, balance.committed_ms / HOUR]
}

fn is_over_budget(outcome: Outcome) -> bool {
    matches!(outcome, Outcome::Rejected(rejection) if rejection.code == Code::Quota)
}

#[test]
fn array_tasks_refund_unused_budget_when_they_end_early() {
    let mut site = site(12);
    let array = site.submit_array_by("alice", "", gpus(1), 100, 4 * HOUR);
    let tokens = site.start();
    assert_eq!((tokens.len(), charged(&site)), (3, [0, 12]));
    site.wait_ms(HOUR);
    let expected = "needs 4 GPU hours, but tenant \"default\" has 0 of 12 GPU hours left for 2023-11 (3 used, 9 committed to jobs)";
    assert_eq!(site.reason(array).to_string(), expected);
    tokens.into_iter().for_each(|token| site.finish(token));
    assert_eq!((site.start().len(), charged(&site)), (2, [3, 8]));
}

#[test]
fn applying_a_stale_plan_rechecks_the_budget_for_each_placement() {
    let mut site = site(100);
    site.submit_array_by("alice", "", gpus(1), 3, 4 * HOUR);
    let plan = site.plan().commands().remove(0);
    set_budget(&mut site, Some(8));
    let Outcome::Done(Reply::Plan(results)) = site.command(Command::Plan(plan)) else { panic!("no results") };
    let codes: Vec<_> = results.into_iter().map(|result| result.err().map(|rejection| rejection.code)).collect();
    assert_eq!(codes, [None, None, Some(Code::Quota)]);
}

#[test]
fn a_budget_blocks_only_new_gpu_jobs_that_have_no_time_limit() {
    let mut site = site(100);
    let unlimited = submit(&mut site, 1, 0);
    submit(&mut site, 0, 0);
    assert_eq!(site.start().len(), 1);
    assert!(matches!(site.reason(unlimited), Reason::Budget(shortfall) if shortfall.is_permanent()));
    set_budget(&mut site, None);
    assert_eq!(site.start().len(), 1);
    set_budget(&mut site, Some(100));
    assert_eq!(charged(&site), [0, 385], "the rest of November");
    site.wait_ms(200 * HOUR);
    assert_eq!(site.state.leases.iter().filter(|(_, lease)| lease.value.verdict.is_none()).count(), 2);
}

#[test]
fn raising_a_time_limit_beyond_the_budget_is_rejected() {
    let mut site = site(10);
    let job = submit(&mut site, 2, 2);
    site.start();
    let update = |hours: u64| Command::UpdateJob(UpdateJob { job, limit_ms: Some(hours * HOUR), ..Default::default() });
    assert_eq!([6, 0, 5].map(|hours| is_over_budget(site.command(update(hours)))), [true, true, false]);
    assert_eq!(charged(&site), [0, 10]);
    set_budget(&mut site, Some(0));
    site.command(update(3));
    assert_eq!(charged(&site), [0, 6]);
}

#[test]
fn a_new_months_budget_is_charged_only_the_remainder_of_running_jobs() {
    let mut site = site(10);
    let now_ms = site.state.meta.wall_ms;
    site.wait_ms(Days::month_of(now_ms).until_ms().abs_diff(now_ms) - 6 * HOUR);
    submit(&mut site, 1, 10);
    let token = site.start()[0];
    submit(&mut site, 1, 6);
    site.wait_ms(6 * HOUR - 1);
    assert!(site.start().is_empty());
    site.wait_ms(1);
    assert_eq!((charged(&site), site.start().len()), ([0, 4], 1));
    site.wait_ms(HOUR);
    site.finish(token);
    assert_eq!(charged(&site), [2, 5]);
}

#[test]
fn subtenants_spend_their_parents_budget_even_after_their_removal() {
    let mut site = site(10);
    let (parent, budget_gpu_ms) = (Some("default".into()), Some(Some(100 * HOUR)));
    site.tenant(SetTenant { name: "child".into(), parent, budget_gpu_ms, ..SetTenant::default() });
    let [_, second] = [(); 2].map(|()| site.submit_limited("child", gpus(1), 0, &[], 6 * HOUR));
    let token = site.start()[0];
    assert!(matches!(site.reason(second), Reason::Budget(shortfall) if shortfall.balance.tenant == "default"));
    site.wait_ms(5 * HOUR);
    site.finish(token);
    site.cancel(second);
    assert!(matches!(site.command(Command::RemoveTenant { name: "child".into() }), Outcome::Done(_)));
    assert_eq!(charged(&site), [5, 0]);
}

#[test]
fn a_gpu_share_is_charged_its_fraction_of_a_gpu() {
    let mut site = site(3);
    let mut quarter = gpus(1);
    quarter.node_selector.get_or_insert_default().gpu_share = Some(ShareRequest::new(ShareSize::Milli(250)));
    site.submit_array_by("alice", "", quarter, 9, 4 * HOUR);
    assert_eq!((site.start().len(), charged(&site)), (3, [0, 3]));
    site.out(statemachine::NodeId(1));
    site.wait_ms(HOUR);
    let (_, time) = site.state.efficiency(Days::month_of(site.state.meta.wall_ms)).1.pop_first().expect("a day");
    assert_eq!([time.idle_ms, time.out_of_service_ms, time.free_ms()], [3, 29, 0].map(|quarters| quarters * HOUR / 4));
}

#[test]
fn an_elastic_job_grows_only_within_the_remaining_budget() {
    let mut site = site(5);
    site.submit_elastic("default", any_nodes().gpus(1), 3, HOUR);
    site.start();
    assert_eq!(charged(&site), [0, 4]);
}

#[test]
fn a_planned_start_reserves_budget_as_well_as_nodes() {
    let mut site = site(16);
    site.submit_limited("other", gpus(4), 0, &[], 3 * HOUR);
    site.start().into_iter().for_each(|token| site.started(token));
    let large = site.submit_limited("default", gpus(8), 5, &[], 2 * HOUR);
    let backfill = submit(&mut site, 1, 1);
    assert_eq!((site.plan().planned_starts.len(), site.reason(backfill).code()), (1, "BUDGET"));
    assert!(site.why_notes(large).iter().any(|note| note.contains("16 of 16 GPU hours left")));
    set_budget(&mut site, Some(15));
    assert_eq!((site.plan().planned_starts.len(), site.start().len()), (0, 1));
}

#[test]
fn a_job_preempts_only_if_its_tenants_budget_covers_it() {
    let mut site = site(8);
    site.submit_of("low", "other", gpus(8));
    let victim = site.start()[0];
    site.started(victim);
    let urgent = site.submit_of_limited("high", gpus(8), HOUR);
    let preempt = Command::Preempt(site.plan().preempts.remove(0));
    set_budget(&mut site, Some(7));
    assert!(site.plan().preempts.is_empty() && is_over_budget(site.command(preempt.clone())));
    set_budget(&mut site, Some(8));
    site.command(preempt);
    assert_eq!(charged(&site), [0, 8]);
    site.drain(victim);
    assert_eq!(site.plan().places[0].task.job, urgent);
    assert_eq!((site.start().len(), charged(&site)), (1, [0, 8]));
}

#[test]
fn a_preempting_job_starts_over_budget_unless_its_time_limit_was_raised() {
    for (limit_ms, starts) in [(HOUR, 1), (2 * HOUR, 0)] {
        let mut site = site(16);
        site.submit_of_limited("low", gpus(8), HOUR);
        let victim = site.start()[0];
        site.started(victim);
        site.wait_ms(HOUR - 1_000);
        let job = site.submit_of_limited("high", gpus(8), HOUR);
        let preempt = Command::Preempt(site.plan().preempts.remove(0));
        site.command(preempt);
        site.command(Command::UpdateJob(UpdateJob { job, limit_ms: Some(limit_ms), ..UpdateJob::default() }));
        site.wait_ms(5_000);
        site.drain(victim);
        assert_eq!(site.start().len(), starts);
    }
}
