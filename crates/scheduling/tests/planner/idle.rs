//! Idle reclaim: the monitor's decisions, applied to a site.

use std::collections::BTreeSet;

use proptest::prelude::*;
use scheduling::idle::IdleMonitor;
use scheduling::{Limits, Reason};
use statemachine::command::{Preempt, SetPolicy, SetTenant};
use statemachine::record::{IdleMode, IdlePolicy, IdlePolicyChange, Lease, ShareRequest, ShareSize};
use statemachine::spec::Shape;
use statemachine::{Code, Command, JobId, NodeId, Outcome, Token};

use crate::site::*;

const MINUTE: u64 = 60_000;
/// Minutes until the first possible reclaim: the first sample, the window and the grace period.
const DUE: u64 = 1 + 10 + 5;

struct Lab {
    site: Site,
    monitor: IdleMonitor,
    dry_runs: Vec<Preempt>,
}

fn change(set: IdlePolicy) -> Option<Box<IdlePolicyChange>> {
    Some(Box::new(IdlePolicyChange { reset: false, set }))
}

fn idle(_: NodeId, _: u8) -> Option<u32> {
    Some(0)
}

impl Lab {
    /// One node of 8 GPUs.
    fn new(mode: IdleMode) -> Self {
        let mut site = Site { tick_ms: 0, ..Site::default() };
        site.wait_ms(MINUTE);
        site.join("a", hgx("h100"));
        let mut lab = Self { site, monitor: IdleMonitor::default(), dry_runs: Vec::new() };
        let (window_ms, grace_ms) = (Some(10 * MINUTE), Some(5 * MINUTE));
        lab.set(IdlePolicy { mode: Some(mode), window_ms, grace_ms, threshold_pct: Some(5), exempt_classes: None });
        lab
    }

    fn set(&mut self, policy: IdlePolicy) {
        self.site.policy(SetPolicy { idle: change(policy), ..SetPolicy::default() });
    }

    fn submit(&mut self, shape: Shape) -> JobId {
        self.site.submit(shape, 0, &[])
    }

    fn start_all(&mut self) -> Vec<Token> {
        let tokens = self.site.start();
        tokens.iter().for_each(|token| self.site.started(*token));
        tokens
    }

    fn run(&mut self, shape: Shape) -> Token {
        self.submit(shape);
        self.start_all()[0]
    }

    fn lease(&self, token: Token) -> &Lease {
        &self.site.state.leases.get(&token).unwrap().value
    }

    /// Runs one round a minute, and returns the victims.
    fn pass(&mut self, minutes: u64, load: impl Fn(NodeId, u8) -> Option<u32>) -> Vec<Token> {
        let mut victims = Vec::new();
        for _ in 0..minutes {
            self.site.wait_ms(MINUTE);
            let (state, limits, silent_nodes) = (&self.site.state, Limits::default(), BTreeSet::new());
            let warnings = self.monitor.observe(state, &load);
            let reclaim = self.monitor.reclaim(state, &limits, &silent_nodes);
            self.dry_runs.extend(self.monitor.dry_run(state, &limits, &silent_nodes));
            victims.extend(reclaim.iter().flat_map(|preempt| &preempt.victims));
            for command in reclaim.map(Command::ReclaimIdle).into_iter().chain(warnings) {
                assert!(matches!(self.site.command(command), Outcome::Done(_)));
            }
        }
        self.site.state.check().unwrap();
        victims
    }
}

#[test]
fn an_idle_job_is_preempted_into_a_hold_after_a_warning() {
    let mut lab = Lab::new(IdleMode::Preempt);
    let token = lab.run(gpus(8));
    let (job, waiting) = (lab.lease(token).task.job, lab.submit(gpus(2)));
    lab.pass(10, idle);
    assert_eq!(lab.lease(token).idle_notice(), None);
    assert_eq!(lab.pass(5, idle), []);
    assert!(lab.lease(token).idle_notice().unwrap().contains("less than 5% busy for 10 min"));
    assert_eq!(lab.pass(1, idle), [token]);
    lab.site.drain(token);
    let next = lab.start_all()[0];
    assert_eq!(lab.lease(next).task.job, waiting);
    lab.site.finish(next);
    assert_eq!((lab.start_all(), lab.site.reason(job)), (vec![], Reason::held_by_user()));
    lab.site.command(Command::Release { job });
    assert_eq!(lab.start_all().len(), 1);
}

#[test]
fn an_idle_array_task_is_preempted_only_for_another_job() {
    let mut lab = Lab::new(IdleMode::Preempt);
    let array = lab.site.submit_array("default", gpus(8), 2, 0);
    let token = lab.start_all()[0];
    let task = lab.lease(token).task.job;
    assert_eq!(lab.pass(DUE, idle), []);
    // It is behind the array's next task in the queue.
    let other = lab.site.submit(gpus(8), -1, &[]);
    assert_eq!(lab.pass(1, idle), [token]);
    lab.site.drain(token);
    let next = lab.start_all()[0];
    assert_eq!((lab.lease(next).task.job, lab.site.reason(task)), (other, Reason::held_by_user()));
    lab.site.command(Command::Release { job: array });
    assert_eq!(lab.site.reason(task).code(), "GPUS_BUSY");
    lab.site.state.check().unwrap();
}

#[test]
fn idle_gpus_are_reclaimed_only_for_a_job_that_could_then_start() {
    let mut lab = Lab::new(IdleMode::Preempt);
    let (busy, token) = (lab.run(gpus(4)), lab.run(gpus(4)));
    let busy_slot = lab.lease(busy).parts[0].gpu_order[0];
    let load = |_, slot| Some(if slot == busy_slot { 90 } else { 0 });
    assert_eq!(lab.pass(DUE, load), []);
    let too_large = lab.submit(gpus(8));
    assert_eq!(lab.pass(1, load), []);
    lab.site.cancel(too_large);
    lab.site.tenant(SetTenant { name: "capped".into(), ..SetTenant::default() });
    lab.site.submit_of("", "capped", gpus(2));
    let cap = |gpus| SetTenant { name: "capped".into(), limit_gpus: Some(Some(gpus)), ..SetTenant::default() };
    lab.site.command(Command::SetTenant(cap(1).into()));
    assert_eq!(lab.pass(1, load), []);
    lab.site.command(Command::SetTenant(cap(2).into()));
    assert_eq!(lab.pass(1, load), [token]);
}

#[test]
fn free_and_draining_gpus_are_used_before_idle_ones_are_reclaimed() {
    let mut lab = Lab::new(IdleMode::Preempt);
    for _ in 0..3 {
        lab.run(gpus(2));
    }
    lab.pass(DUE, idle);
    lab.submit(gpus(3));
    lab.submit(gpus(1));
    assert_eq!(lab.pass(1, idle).len(), 1);
    assert_eq!(lab.monitor.reclaim(&lab.site.state, &Limits::default(), &BTreeSet::new()), None);
}

#[test]
fn the_idle_timer_restarts_whenever_continuous_idleness_is_in_doubt() {
    let interruptions: [fn(&mut Lab); 5] = [
        |lab| assert_eq!(lab.pass(1, |_, _| Some(100)), []),
        |lab| assert_eq!(lab.pass(1, |_, slot| (slot > 0).then_some(0)), []),
        |lab| lab.site.wait_ms(10 * MINUTE),
        |lab| lab.monitor = IdleMonitor::default(),
        |lab| lab.set(IdlePolicy { threshold_pct: Some(6), ..IdlePolicy::default() }),
    ];
    for interrupt in interruptions {
        let mut lab = Lab::new(IdleMode::Preempt);
        let token = lab.run(gpus(8));
        lab.pass(DUE, idle);
        lab.submit(gpus(1));
        interrupt(&mut lab);
        assert_eq!(lab.pass(DUE - 1, idle), []);
        assert_eq!(lab.pass(2, idle), [token]);
    }
}

#[test]
fn a_brief_load_spike_defers_idle_reclaim_without_restarting_the_timer() {
    let mut lab = Lab::new(IdleMode::Preempt);
    let token = lab.run(gpus(8));
    lab.pass(DUE, idle);
    lab.submit(gpus(1));
    assert_eq!(lab.pass(1, |_, _| Some(20)), []);
    assert_eq!(lab.pass(1, idle), [token]);
}

#[test]
fn only_the_necessary_shares_of_an_idle_gpu_are_reclaimed() {
    let share = |milli| {
        let mut shape = gpus(1);
        shape.node_selector.get_or_insert_default().gpu_share = Some(ShareRequest::new(ShareSize::Milli(milli)));
        shape
    };
    let mut lab = Lab::new(IdleMode::Preempt);
    lab.run(gpus(7));
    let shares = [250; 4].map(|milli| lab.run(share(milli)));
    let shared = lab.lease(shares[0]).parts[0].gpu_order[0];
    lab.submit(share(500));
    assert_eq!(lab.pass(DUE, |_, slot| Some(if slot == shared { 0 } else { 100 })).len(), 2);
}

#[test]
fn an_idle_dry_run_reports_once_and_preempts_nothing() {
    let mut lab = Lab::new(IdleMode::DryRun);
    let tokens = [lab.run(gpus(4)), lab.run(gpus(4))];
    lab.submit(gpus(1));
    assert_eq!(lab.pass(2 * DUE, idle), []);
    assert_eq!((lab.dry_runs.len(), lab.lease(tokens[0]).idle_notice()), (1, None));
    let outcome = lab.site.command(Command::ReclaimIdle(lab.dry_runs[0].clone()));
    assert!(matches!(outcome, Outcome::Rejected(rejection) if rejection.code == Code::VictimProtected));
}

#[test]
fn tenant_and_priority_class_settings_override_the_sites_idle_policy() {
    let mut lab = Lab::new(IdleMode::Preempt);
    lab.site.urgent_and_low();
    lab.set(IdlePolicy { exempt_classes: Some(vec!["high".into()]), ..IdlePolicy::default() });
    let warn = change(IdlePolicy { mode: Some(IdleMode::Warn), ..IdlePolicy::default() });
    lab.site.tenant(SetTenant { name: "parent".into(), idle: warn, ..SetTenant::default() });
    lab.site.tenant(SetTenant { name: "child".into(), parent: Some("parent".into()), ..SetTenant::default() });
    let [exempt, warned] = [("high", "default"), ("", "child")].map(|(class, tenant)| {
        lab.site.submit_of(class, tenant, gpus(4));
        lab.start_all()[0]
    });
    lab.submit(gpus(1));
    assert_eq!(lab.pass(DUE, idle), []);
    assert!(lab.lease(exempt).idle_notice().is_none() && lab.lease(warned).idle_notice().is_some());
    let state = &lab.site.state;
    let is_exempt = |token| state.is_idle_exempt(&state.jobs.get(&lab.lease(token).task.job).unwrap().value);
    assert_eq!([exempt, warned].map(is_exempt), [true, false]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn idle_reclaim_preempts_only_idle_jobs_whose_gpus_a_waiting_job_then_gets(
        jobs in prop::collection::vec((1..3u16, 1..5u16, 1..3u32), 6..12),
        busy_slots in (any::<u8>(), any::<u8>()).prop_map(|(a, b)| a & b),
    ) {
        let mut lab = Lab::new(IdleMode::Preempt);
        lab.site.join("b", hgx("h100"));
        for (nodes, count, tasks) in jobs {
            lab.site.submit_array("default", Shape { nodes, ..gpus(count) }, tasks, 0);
        }
        lab.start_all();
        for _ in 0..2 * DUE {
            let victims = lab.pass(1, |_, slot| Some(100 * u32::from(busy_slots >> slot & 1)));
            let ended: Vec<Lease> = victims.iter().map(|token| lab.lease(*token).clone()).collect();
            victims.iter().for_each(|token| lab.site.drain(*token));
            let places = lab.site.plan().places;
            for lease in ended {
                prop_assert!(lease.parts.iter().all(|part| part.gpus & u128::from(busy_slots) == 0));
                let preemptor = lease.verdict.as_ref().unwrap().preemptor.unwrap();
                prop_assert_ne!(lab.site.state.body_id(lease.task.job), preemptor);
                prop_assert!(places.iter().any(|place| place.task.job == preemptor && lease.holds_gpu_of(&place.parts)));
            }
            lab.start_all();
        }
    }
}
