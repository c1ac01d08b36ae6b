//! Planned starts while one of their nodes is silent.

use std::collections::BTreeSet;

use scheduling::explain::why::why_after;
use scheduling::idle::IdleMonitor;
use scheduling::{Cache, Limits, MAX_HOLD_MS, Plan, Reason, Start, Why, carryover_of, plan, recall_with_starts};
use statemachine::command::{SetPolicy, SetTenant, SubmitJob};
use statemachine::nodes::selector::Selector;
use statemachine::record::{IdleMode, IdlePolicy, IdlePolicyChange};
use statemachine::spec::Shape;
use statemachine::{JobId, NodeId, TaskKey};

use crate::site::*;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;

/// Node `busy` runs a job for three hours. Node `idle` idles for a gang, although a small job would fit there.
struct Lab {
    site: Site,
    limits: Limits,
    busy: NodeId,
    gang: JobId,
    small: JobId,
}

fn only(nodes: &[&str], shape: Shape) -> Shape {
    let only = nodes.iter().map(|name| (*name).to_owned()).collect();
    Shape { node_selector: Some(Box::new(Selector { only, ..Selector::default() })), ..shape }
}

impl Lab {
    fn new() -> Self {
        let mut site = Site { tick_ms: 0, ..Site::default() };
        site.wait_ms(MINUTE);
        site.urgent_and_low();
        let busy = site.join("busy", hgx("h100"));
        site.join("idle", hgx("h100"));
        site.submit_on("busy", gpus(8), 3 * HOUR);
        site.start().into_iter().for_each(|token| site.started(token));
        let gang = site.submit_limited("default", on_nodes(2).gpus(8), 0, &["h100"], 3 * HOUR);
        let small = site.submit(gpus(1), 0, &["h100"]);
        Self { site, limits: Limits::for_leader(), busy, gang, small }
    }

    /// The gang has its planned start.
    fn planned() -> Self {
        let mut lab = Self::new();
        assert_eq!(lab.starts(&[]), []);
        lab
    }

    /// Adds a node of another GPU type, filled by a preemptible job.
    fn with_unrelated_node() -> Self {
        let mut lab = Self::planned();
        lab.site.join("other", hgx("a100"));
        lab.site.submit_of("low", "default", only(&["other"], gpus(8)));
        let plan = lab.cycle(&[]);
        lab.site.grant(&plan).into_iter().for_each(|token| lab.site.started(token));
        lab.site.wait_ms(HOUR);
        assert_eq!(lab.starts(&[]), []);
        lab
    }

    fn cycle(&mut self, silent_nodes: &[NodeId]) -> Plan {
        self.site.silent_nodes = silent_nodes.iter().copied().collect();
        let plan = plan(&self.site.state, &mut Cache::default(), &self.limits, &self.site.silent_nodes);
        self.limits.carryover = plan.carryover(&self.site.state);
        plan
    }

    /// Runs a cycle, and returns the jobs that it would start.
    fn starts(&mut self, silent_nodes: &[NodeId]) -> Vec<JobId> {
        self.cycle(silent_nodes).places.iter().map(|place| place.task.job).collect()
    }

    fn elect(&mut self, dead: &[NodeId]) {
        let dead = dead.iter().copied().collect();
        self.limits.carryover = recall_with_starts(&self.site.state, &mut Cache::default(), &dead);
    }

    /// As a follower answers it.
    fn why(&self, job: JobId) -> Why {
        let Site { state, silent_nodes, .. } = &self.site;
        let carryover = carryover_of(state, self.limits.carryover.kept_for());
        why_after(state, &mut Cache::default(), TaskKey::only(job), silent_nodes, Some(carryover)).unwrap()
    }
}

#[test]
fn a_gang_keeps_its_nodes_and_its_position_while_an_agent_restarts() {
    let mut lab = Lab::planned();
    let before = lab.limits.carryover.clone();
    // Each absence has its own time limit.
    for _ in 0..2 {
        assert_eq!(lab.starts(&[lab.busy]), []);
        lab.site.wait_ms(MAX_HOLD_MS - 1);
        assert_eq!(lab.starts(&[lab.busy]), []);
        assert_eq!(lab.limits.carryover.kept_for().protected, [lab.gang]);
        assert_eq!(lab.starts(&[]), []);
        assert_eq!(lab.limits.carryover, before);
    }
}

#[test]
fn a_node_that_stays_silent_frees_the_others_for_good() {
    let mut lab = Lab::planned();
    assert_eq!(lab.starts(&[lab.busy]), []);
    lab.site.wait_ms(MAX_HOLD_MS);
    for _ in 0..3 {
        assert_eq!(lab.starts(&[lab.busy]), [lab.small]);
    }
}

#[test]
fn cancelling_the_gang_or_draining_the_silent_node_ends_the_hold() {
    for end in [|lab: &mut Lab| lab.site.cancel(lab.gang), |lab: &mut Lab| lab.site.out(lab.busy)] {
        let mut lab = Lab::planned();
        assert_eq!(lab.starts(&[lab.busy]), []);
        end(&mut lab);
        assert_eq!(lab.starts(&[lab.busy]), [lab.small]);
    }
}

#[test]
fn a_new_leader_holds_a_gangs_nodes_until_it_has_heard_from_all_of_them() {
    let mut lab = Lab::new();
    lab.elect(&[]);
    let all: Vec<NodeId> = lab.site.state.nodes.iter().map(|(id, _)| *id).collect();
    for silent_nodes in [&all[..], &[lab.busy], &[]] {
        assert_eq!(lab.starts(silent_nodes), []);
    }
}

#[test]
fn a_new_leader_holds_a_gangs_nodes_although_a_dead_node_looks_idle() {
    let mut lab = Lab::new();
    let dead = lab.site.join("dead", hgx("h100"));
    lab.elect(&[]);
    assert_eq!(lab.starts(&[lab.busy, dead]), []);
    lab.elect(&[dead]);
    assert_eq!(lab.starts(&[dead]), []);
    assert!(!lab.limits.carryover.is_holding());
}

#[test]
fn a_job_ahead_in_the_queue_does_not_take_held_nodes_unless_it_is_urgent() {
    let mut lab = Lab::planned();
    assert_eq!(lab.starts(&[lab.busy]), []);
    lab.site.tenant(SetTenant { name: "light".into(), ..SetTenant::default() });
    let of_light_tenant = lab.site.submit_for("light", gpus(1), 0, &[]);
    lab.site.submit(gpus(1), 5, &[]);
    // From the second cycle on, these jobs have planned starts of their own.
    for _ in 0..3 {
        assert_eq!(lab.starts(&[lab.busy]), []);
    }
    lab.site.cancel(of_light_tenant);
    let urgent = lab.site.submit_of("high", "default", gpus(8));
    assert_eq!(lab.starts(&[lab.busy]), [urgent]);
}

#[test]
fn a_short_job_backfills_held_nodes() {
    let mut lab = Lab::planned();
    let short = lab.site.submit_limited("default", gpus(1), 0, &[], HOUR);
    assert_eq!(lab.starts(&[lab.busy]), [short]);
}

#[test]
fn a_gang_with_a_held_start_takes_a_node_that_becomes_free() {
    let mut lab = Lab::planned();
    assert_eq!(lab.starts(&[lab.busy]), []);
    lab.site.join("new", hgx("h100"));
    assert_eq!(lab.starts(&[lab.busy]), [lab.gang]);
}

#[test]
fn an_array_of_gangs_keeps_its_nodes() {
    let mut lab = Lab::new();
    [lab.gang, lab.small].into_iter().for_each(|job| lab.site.cancel(job));
    lab.site.submit_array_by("alice", "", on_nodes(2).gpus(8), 5, HOUR);
    lab.site.submit(gpus(1), 0, &[]);
    for silent_nodes in [&[][..], &[lab.busy], &[lab.busy]] {
        assert_eq!(lab.starts(silent_nodes), []);
    }
}

#[test]
fn a_second_gang_that_shares_a_held_node_keeps_its_other_node() {
    let mut lab = Lab::new();
    [lab.gang, lab.small].into_iter().for_each(|job| lab.site.cancel(job));
    lab.site.join("third", hgx("h100"));
    let mut submit = |nodes: &[&str]| {
        let shape = only(nodes, on_nodes(2).gpus(8));
        lab.site.submit_limited("default", shape, 0, &[], 4 * HOUR)
    };
    let gangs = [submit(&["busy", "idle"]), submit(&["idle", "third"])];
    lab.site.submit(gpus(1), 0, &[]);
    for silent_nodes in [&[][..], &[lab.busy], &[lab.busy]] {
        let plan = lab.cycle(silent_nodes);
        assert_eq!(plan.places, []);
        assert_eq!(plan.planned_starts.iter().map(|start| start.task.job).take(2).collect::<Vec<_>>(), gangs);
    }
}

#[test]
fn why_reports_the_hold_and_no_start_time() {
    let mut lab = Lab::planned();
    // Also before the leader's first cycle with the silent node.
    lab.site.silent_nodes = BTreeSet::from([lab.busy]);
    for _ in 0..2 {
        let (small, gang) = (lab.why(lab.small), lab.why(lab.gang));
        assert!(matches!(*small.reason, Reason::Reserved { job, starts_in_ms: None, .. } if job == lab.gang));
        assert_eq!((gang.reason.code(), gang.latest), ("NODES_OUT", Start::Unknown));
        assert_ne!(small.latest, Start::Now);
        assert!(small.assumes.iter().any(|note| note.contains("busy") && note.contains("30 s")), "{small:?}");
        assert_eq!(lab.starts(&[lab.busy]), []);
    }
    lab.site.wait_ms(MAX_HOLD_MS);
    assert_eq!(lab.why(lab.small).latest, Start::Now);
}

#[test]
fn an_urgent_job_preempts_on_an_unrelated_node_during_a_hold() {
    let mut lab = Lab::with_unrelated_node();
    assert_eq!(lab.starts(&[lab.busy]), []);
    let request = job_request("default", gpus(8), 0, &["a100"], 0);
    let urgent = lab.site.submitted(SubmitJob { priority_class: "high".into(), ..request });
    let plan = lab.cycle(&[lab.busy]);
    assert_eq!(plan.preempts.iter().map(|preempt| preempt.task.job).collect::<Vec<_>>(), [urgent]);
    assert_eq!(plan.places, []);
}

#[test]
fn idle_reclaim_stops_no_job_for_one_that_a_hold_keeps_waiting() {
    let mut lab = Lab::planned();
    let (window_ms, grace_ms) = (Some(10 * MINUTE), Some(5 * MINUTE));
    let set = IdlePolicy { mode: Some(IdleMode::Preempt), window_ms, grace_ms, ..IdlePolicy::default() };
    let idle = Some(Box::new(IdlePolicyChange { reset: false, set }));
    lab.site.policy(SetPolicy { idle, ..SetPolicy::default() });
    lab.site.submit_on("idle", gpus(8), 2 * HOUR);
    let backfill = lab.cycle(&[]);
    lab.site.grant(&backfill).into_iter().for_each(|token| lab.site.started(token));
    let mut monitor = IdleMonitor::default();
    for _ in 0..20 {
        lab.site.wait_ms(MINUTE);
        let warnings = monitor.observe(&lab.site.state, |node, _| Some(if node == lab.busy { 100 } else { 0 }));
        warnings.into_iter().for_each(|warning| drop(lab.site.command(warning)));
    }
    let mut reclaims_for = |lab: &mut Lab| {
        lab.cycle(&[lab.busy]);
        monitor.reclaim(&lab.site.state, &lab.limits, &lab.site.silent_nodes).map(|preempt| preempt.task.job)
    };
    assert_eq!(lab.starts(&[]), []);
    assert_eq!(reclaims_for(&mut lab), None);
    lab.site.wait_ms(MAX_HOLD_MS);
    assert_eq!(reclaims_for(&mut lab), Some(lab.small));
}
