//! A long grace period defeats no limit and no preemption.

use statemachine::command::{SetPolicy, SetTenant, SubmitJob, UpdateJob};
use statemachine::record::{Exit, ExitCause, TaskOutcome, VerdictKind};
use statemachine::{Code, Command, JobId, Outcome, TaskKey, Token};

use crate::reservations::maintenance;
use crate::site::*;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;

/// One node with 8 GPUs.
fn site(tenant: SetTenant) -> Site {
    let mut site = Site { tick_ms: 0, ..Site::default() };
    site.wait_ms(MINUTE);
    site.join("n", hgx("h100"));
    site.urgent_and_low();
    site.tenant(SetTenant { name: "lab".into(), ..tenant });
    site
}

/// A preemptible job on 4 GPUs.
fn job(limit_ms: u64, grace_ms: u64) -> SubmitJob {
    let mut job = SubmitJob { priority_class: "low".into(), ..job_request("lab", gpus(4), 0, &[], limit_ms) };
    (job.spec.lease_ttl_ms, job.spec.kill_grace_ms) = (24 * HOUR, grace_ms);
    job
}

fn run(site: &mut Site, grace_ms: u64) -> (JobId, Token) {
    let (id, token) = (site.submitted(job(0, grace_ms)), site.start()[0]);
    site.started(token);
    (id, token)
}

fn refusal(site: &mut Site, command: Command) -> Option<Code> {
    if let Outcome::Rejected(rejection) = site.command(command) { Some(rejection.code) } else { None }
}

/// Applies the planned preemption, and returns its victims and the lifetime of its claim.
fn preempt(site: &mut Site) -> (Vec<Token>, u64) {
    let preempt = site.plan().preempts.remove(0);
    assert_eq!(refusal(site, Command::Preempt(preempt.clone())), None);
    site.state.check().unwrap();
    (preempt.victims, site.state.claims.get(&preempt.task).unwrap().until_ms - site.state.meta.clock_ms)
}

#[test]
fn a_long_grace_period_counts_against_the_maximum_time_limit() {
    let mut site = site(SetTenant { max_limit_ms: Some(HOUR), ..SetTenant::default() });
    for (limit, grace, fits) in [(60, 5, true), (60, 6, false), (1, 64, true), (0, 65, false)] {
        let submit = Command::SubmitJob(job(limit * MINUTE, grace * MINUTE).into());
        assert_eq!(refusal(&mut site, submit), (!fits).then_some(Code::InvalidSpec), "{limit} and {grace} min");
    }
    let id = site.submitted(job(0, 25 * MINUTE));
    assert_eq!(site.state.jobs.get(&id).unwrap().value.spec.limit_ms, 40 * MINUTE);
    let update = UpdateJob { job: id, limit_ms: Some(HOUR), ..UpdateJob::default() };
    assert_eq!(refusal(&mut site, Command::UpdateJob(update)), Some(Code::InvalidSpec));
}

#[test]
fn a_long_grace_period_counts_against_the_tenants_budget() {
    let mut site = site(SetTenant { budget_gpu_ms: Some(Some(6 * HOUR)), ..SetTenant::default() });
    let [_, second] = [(); 2].map(|()| site.submitted(job(5 * MINUTE, HOUR)));
    assert_eq!(site.start().len(), 1);
    assert_eq!(site.state.balances().pop_first().unwrap().1.committed_ms, 4 * HOUR);
    assert_eq!(site.reason(second).code(), "BUDGET");
}

#[test]
fn preemption_caps_the_grace_period_even_of_a_job_that_is_already_stopping() {
    for kind in [VerdictKind::Preempted, VerdictKind::Cancelled] {
        let mut site = site(SetTenant::default());
        site.policy(SetPolicy { preempt_grace_ms: Some(2 * MINUTE), ..SetPolicy::default() });
        let (victim, token) = run(&mut site, 6 * HOUR);
        if kind == VerdictKind::Cancelled {
            site.cancel(victim);
        }
        site.wait_ms(HOUR);
        let urgent = site.submit_of("high", "default", gpus(8));
        assert_eq!(preempt(&mut site), (vec![token], 3 * MINUTE));
        let lease = &site.state.leases.get(&token).unwrap().value;
        assert_eq!(lease.verdict.as_ref().unwrap().kind, kind);
        assert_eq!(site.state.grace_end_ms(lease), site.state.meta.clock_ms + 2 * MINUTE);
        site.drain(token);
        assert_eq!(site.plan().places[0].task, TaskKey::only(urgent));
    }
}

#[test]
fn a_preemption_claim_lasts_until_the_longest_grace_period_has_ended() {
    let mut site = site(SetTenant::default());
    let ((slow, _), (_, quick)) = (run(&mut site, HOUR), run(&mut site, MINUTE));
    site.cancel(slow);
    site.submit_of("high", "default", gpus(8));
    assert_eq!(preempt(&mut site), (vec![quick], HOUR + MINUTE));
}

#[test]
fn a_job_is_not_preempted_if_its_grace_period_would_end_too_late() {
    for is_deadline in [true, false] {
        let mut site = site(SetTenant::default());
        let (_, quick) = run(&mut site, MINUTE);
        site.wait_ms(HOUR);
        // The cheaper victim.
        run(&mut site, 2 * HOUR);
        let mut urgent = SubmitJob { priority_class: "high".into(), ..job(10 * MINUTE, MINUTE) };
        if is_deadline {
            urgent.spec.terms.get_or_insert_default().deadline_wall_ms = site.state.meta.wall_ms + HOUR.cast_signed();
        } else {
            let window = maintenance(&site, "repair", &["n"], (HOUR, HOUR));
            assert_eq!(refusal(&mut site, Command::CreateReservation(window.into())), None);
        }
        site.submitted(urgent.clone());
        assert_eq!(preempt(&mut site).0, [quick]);
        site.submitted(urgent);
        assert_eq!(site.plan().preempts, []);
    }
}

#[test]
fn a_job_that_is_preempted_after_its_time_limit_does_not_run_again() {
    let mut site = site(SetTenant::default());
    let (id, token) = (site.submitted(job(MINUTE, HOUR)), site.start()[0]);
    site.started(token);
    site.wait_ms(10 * MINUTE);
    site.submit_of("high", "default", gpus(8));
    preempt(&mut site);
    site.exited(token, Exit { code: 0, signal: 9 }, ExitCause::TimeLimit);
    let end = site.state.jobs.get(&id).unwrap().value.ended.as_ref();
    assert_eq!(end.map(|end| end.outcome), Some(TaskOutcome::TimedOut));
}

#[test]
fn under_a_cap_earlier_preemptions_do_not_let_a_borrower_delay_a_guarantee() {
    for (cap_ms, is_delayed) in [(5 * MINUTE, false), (0, true)] {
        let mut site = site(SetTenant::default());
        let guaranteed = Some([("h100".to_owned(), 8)].into());
        site.tenant(SetTenant { name: "owner".into(), guaranteed, ..SetTenant::default() });
        site.policy(SetPolicy { preempt_grace_ms: Some(cap_ms), preemptions: Some(1), ..SetPolicy::default() });
        let (_, first) = run(&mut site, MINUTE);
        let urgent = site.submit_of("high", "default", gpus(8));
        preempt(&mut site);
        site.cancel(urgent);
        site.drain(first);
        site.wait_ms(MINUTE);
        let second = site.start()[0];
        site.started(second);

        let urgent = site.submit_of("high", "default", gpus(8));
        assert!(site.plan().preempts.is_empty(), "it is still protected from a priority");
        site.cancel(urgent);
        site.submitted(job_request("owner", gpus(8), 0, &[], 0));
        if is_delayed {
            assert!(site.plan().preempts.is_empty());
        } else {
            assert_eq!(preempt(&mut site).0, [second]);
        }
    }
}
