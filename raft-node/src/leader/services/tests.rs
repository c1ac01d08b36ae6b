//! The controller against the real state machine and planner.

mod fallback;
mod gaps;
mod week;

use std::collections::BTreeSet;

use scheduling::idle::{IdleMonitor, YIELD_TIMEOUT_MS};
use scheduling::{Cache, Limits, PlannedStart};
use statemachine::command::*;
use statemachine::record::*;
use statemachine::services::InstancePhase::{self, *};
use statemachine::services::ServicePhase;
use statemachine::spec::{After, AfterKind, Shape};
use statemachine::{JobId, NodeId, Token};

use super::demand::DEAD_AFTER_MS;
use super::scaler::{DRAIN_TIMEOUT_MS, STARTUP_TIMEOUT_MS, UNREADY_TIMEOUT_MS};
use super::{Controller, Demand, DemandReport, Inputs};
use crate::leader::world::services::{deployment, serving_node};
use crate::leader::world::{World, gpus, job, one_gpu};

const IDLE_MS: u64 = 5 * 60_000;
const KEEP_WARM_MS: u64 = 3_600_000;
const HOUR_MS: u64 = 3_600_000;
const FIRST: JobId = JobId(1);
const SECOND: JobId = JobId(2);

struct Lab {
    world: World,
    controller: Controller,
    demand: Demand,
    /// What replica 1 reports.
    report: DemandReport,
    /// The highest index that replica 2 applies; `None` if it sends no reports.
    follower: Option<u64>,
    ignores_signals: bool,
    silent: BTreeSet<NodeId>,
    unusable: BTreeSet<NodeId>,
    /// With the memory of the last cycle.
    limits: Limits,
    /// Of the last cycle.
    planned_starts: Vec<PlannedStart>,
    cache: Cache,
}

impl Lab {
    /// `nodes`: the GPUs of each.
    fn new(nodes: &[u8], deploy: DeployService) -> Self {
        Self::in_world(World::new(), nodes, deploy)
    }

    fn in_world(mut world: World, nodes: &[u8], deploy: DeployService) -> Self {
        for (seed, gpus) in (1..).zip(nodes) {
            world.register(serving_node(&format!("n{seed}"), seed, *gpus));
        }
        for (name, value, preempts) in [("low", -1, false), ("high", 1, true)] {
            let class = SetPriority {
                name: name.into(),
                create: true,
                value,
                tenants: vec![],
                preempts,
                preemptible: !preempts,
                across_tenants: false,
            };
            world.run(Command::SetPriority(class));
        }
        assert_eq!(world.deploy(deploy), None);
        let (controller, demand, report, silent, unusable) = Default::default();
        let (follower, limits) = (Some(u64::MAX), Limits::for_leader());
        let (ignores_signals, planned_starts, cache) = Default::default();
        Self {
            world,
            controller,
            demand,
            report,
            follower,
            ignores_signals,
            silent,
            unusable,
            limits,
            planned_starts,
            cache,
        }
    }

    /// With all instances ready, and no requests.
    fn warm(nodes: &[u8], deploy: DeployService) -> Self {
        let mut lab = Self::new(nodes, deploy);
        lab.request(1_000);
        for job in lab.world.llm().instances.clone().into_keys() {
            lab.ready(job);
        }
        lab.request(0);
        lab
    }

    fn request(&mut self, count: u32) -> Vec<InstancePhase> {
        self.report.requests.insert("llm".into(), count);
        self.after(0)
    }

    fn ready(&mut self, job: JobId) -> Vec<InstancePhase> {
        self.world.probe_instance(job, Readiness::Ready);
        self.after(0)
    }

    fn fail_over(&mut self) {
        (self.controller, self.demand) = Default::default();
    }

    /// Lets time pass, and returns the phases of the instances once nothing changes any more.
    fn after(&mut self, ms: u64) -> Vec<InstancePhase> {
        self.world.wait(ms);
        assert!((0..20).any(|_| !self.round()), "the controller does not settle: {:?}", self.last_commands());
        let instances = self.world.llm().instances.iter();
        instances.map(|(job, instance)| self.world.state.instance_phase(*job, instance)).collect()
    }

    fn last_commands(&self) -> Vec<&Command> {
        let entries = &self.world.log[self.world.log.len().saturating_sub(20)..];
        entries.iter().flat_map(|entry| &entry.cmds).map(|cmd| &cmd.body).collect()
    }

    /// Returns whether anything happened.
    fn round(&mut self) -> bool {
        let Self { world, demand, silent, unusable, .. } = self;
        let (now_ms, index, limits) = (world.clock_ms, world.log.len() as u64, &self.limits);
        world.state.meta.applied.index = index;
        demand.expect([1, 2], now_ms);
        demand.record(1, DemandReport { applied_index: index, ..self.report.clone() }, now_ms);
        if let Some(highest) = self.follower {
            demand.record(2, DemandReport { applied_index: index.min(highest), ..DemandReport::default() }, now_ms);
        }
        for command in self.controller.decide(&world.state, &Inputs { now_ms, demand, silent, unusable, limits }) {
            assert_eq!(World::code(&world.run_as("ares", None, command)), None);
        }
        for (_, lease) in world.state.leases.clone().iter() {
            if lease.value.verdict.is_some() && !self.ignores_signals && !unusable.contains(&lease.value.parts[0].node)
            {
                world.exit_instance(lease.value.task.job, 143);
            }
        }
        let plan = scheduling::plan(&world.state, &mut self.cache, limits, unusable);
        (self.limits.carryover, self.planned_starts) = (plan.carryover(&world.state), plan.planned_starts);
        for place in plan.places {
            let nodes: Vec<NodeId> = place.parts.iter().map(|part| part.node).collect();
            let token = world.plan(vec![place]).remove(0).unwrap();
            for (rank, node) in nodes.iter().enumerate().filter(|_| nodes.len() > 1) {
                world.report(*node, token, PartReport::Prepared { port: u16::from(rank == 0) }).unwrap();
            }
            nodes.iter().for_each(|node| world.report(*node, token, PartReport::Started { port: 1 }).unwrap());
        }
        for preempt in plan.preempts {
            assert_eq!(World::code(&world.run(Command::Preempt(preempt))), None);
        }
        world.log.len() as u64 > index
    }

    /// A full node with an idle instance and a preemptible job, whose token is returned.
    fn idle_beside_trainer() -> (Self, Token) {
        let mut lab = Self::warm(&[2], deployment(0, 1));
        let trainer = lab.world.submit(in_class("low", one_gpu()));
        lab.after(0);
        lab.after(KEEP_WARM_MS / 2);
        let token = lab.world.state.lease_of(trainer).unwrap();
        (lab, token)
    }

    fn start(&mut self, job: SubmitJob) -> JobId {
        let job = self.world.submit(job);
        self.after(0);
        job
    }

    fn refuses(&self) -> bool {
        self.world.state.refuses_requests(self.world.llm())
    }

    fn status(&self) -> (ServicePhase, Option<JobId>) {
        let status = self.world.state.service_status(self.world.llm());
        (status.phase, status.waiting)
    }
}

fn in_class(class: &str, job: SubmitJob) -> SubmitJob {
    SubmitJob { priority_class: class.into(), ..job }
}

fn lasting(shape: Shape, limit_ms: u64) -> SubmitJob {
    let mut job = job(shape);
    job.spec.limit_ms = limit_ms;
    job
}

fn client_of(server: JobId) -> SubmitJob {
    let mut client = one_gpu();
    client.spec.terms.get_or_insert_default().after = vec![After { kind: AfterKind::Ready, job: server }];
    client
}

#[test]
fn fifty_cold_requests_start_one_instance_even_across_a_failover() {
    let mut lab = Lab::new(&[4], deployment(0, 1));
    assert_eq!(lab.after(0), []);
    assert_eq!(lab.request(50), [Starting]);
    lab.fail_over();
    assert_eq!(lab.request(0), [Starting]);
    assert_eq!(lab.request(50), [Starting]);
    assert_eq!(lab.world.state.jobs.len(), 1);
}

#[test]
fn the_instance_count_follows_demand_with_a_delayed_scale_down() {
    let mut lab = Lab::new(&[3], deployment(1, 4));
    assert_eq!(lab.request(8), [Starting]);
    assert_eq!(lab.request(9), [Starting; 2]);
    lab.ready(SECOND);
    assert_eq!(lab.request(99), [Starting, Ready, Starting, Pending]);
    assert_eq!(lab.request(0).len(), 4);
    assert_eq!(lab.after(IDLE_MS).len(), 3);
    lab.ready(JobId(3));
    lab.ready(FIRST);
    assert_eq!(lab.after(KEEP_WARM_MS - IDLE_MS), [Ready]);
}

#[test]
fn a_request_in_a_superseded_report_keeps_the_service_warm() {
    let mut lab = Lab::warm(&[1], deployment(0, 1));
    lab.after(KEEP_WARM_MS - 1);
    let report = DemandReport { requests: [("llm".into(), 1)].into(), ..DemandReport::default() };
    lab.demand.record(1, report, lab.world.clock_ms);
    assert_eq!(lab.after(1), [Ready]);
}

#[test]
fn a_missing_report_delays_scale_down_until_its_replica_counts_as_dead() {
    let mut lab = Lab::warm(&[1], deployment(0, 1));
    lab.after(KEEP_WARM_MS - 1);
    lab.follower = None;
    assert_eq!(lab.after(DEAD_AFTER_MS - 1), [Ready]);
    assert_eq!(lab.after(1), []);
    assert!(!lab.demand.is_complete(lab.world.clock_ms + DEAD_AFTER_MS), "no replica reports");
}

#[test]
fn a_request_during_scale_down_resumes_the_instance_or_starts_another() {
    let mut lab = Lab::warm(&[1], deployment(0, 1));
    lab.follower = Some(lab.world.log.len() as u64);
    assert_eq!(lab.after(KEEP_WARM_MS), [Draining], "the follower may still route to it");
    assert_eq!(lab.request(1), [Ready]);
    lab.request(0);
    lab.follower = Some(u64::MAX);
    assert_eq!(lab.after(KEEP_WARM_MS), []);
    assert_eq!(lab.request(1), [Starting]);
}

#[test]
fn a_rollout_replaces_one_instance_per_ready_successor() {
    let mut lab = Lab::warm(&[8], deployment(2, 2));
    lab.world.deploy(deployment(2, 2));
    lab.report.active.insert(FIRST, 1);
    assert_eq!(lab.after(0), [Ready, Ready, Starting]);
    assert_eq!(lab.ready(JobId(3)), [Ready, Ready, Starting]);
    assert_eq!(lab.world.routed(), [FIRST, JobId(3)]);
    assert_eq!(lab.ready(JobId(4)), [Draining, Ready, Ready]);
    assert_eq!(lab.after(DRAIN_TIMEOUT_MS - 1), [Draining, Ready, Ready]);
    assert_eq!(lab.after(1), [Ready, Ready]);
}

#[test]
fn a_new_leader_completes_a_drain_only_after_all_replicas_have_reported() {
    let mut lab = Lab::warm(&[2], deployment(0, 1));
    lab.world.deploy(deployment(0, 1));
    lab.after(IDLE_MS);
    lab.follower = None;
    assert_eq!(lab.ready(SECOND), [Draining, Ready]);
    lab.fail_over();
    assert_eq!(lab.after(DEAD_AFTER_MS), [Draining, Ready]);
    lab.follower = Some(u64::MAX);
    assert_eq!(lab.after(0), [Ready]);
}

#[test]
fn a_broken_generation_backs_off_without_replacing_working_instances() {
    let mut lab = Lab::warm(&[2], deployment(1, 1));
    lab.world.deploy(deployment(1, 1));
    for (id, backoff_ms) in [(2, 2_000), (3, 4_000)] {
        assert_eq!(lab.after(1), [Ready, Starting]);
        lab.world.exit_instance(JobId(id), 1);
        assert_eq!(lab.after(backoff_ms - 1), [Ready]);
        assert_eq!(lab.status(), (ServicePhase::Updating, None));
    }
    lab.after(1);
    lab.world.deploy(deployment(1, 1));
    assert_eq!(lab.after(0), [Ready, Starting], "the fix takes the GPU of the broken instance");
    assert_eq!(lab.ready(JobId(5)), [Ready]);
}

#[test]
fn a_rollout_without_spare_capacity_waits_unless_it_recreates() {
    let mut lab = Lab::warm(&[1], deployment(0, 1));
    let mut deploy = deployment(0, 1);
    lab.world.deploy(deploy.clone());
    assert_eq!(lab.after(IDLE_MS), [Ready, Pending]);
    assert_eq!(lab.status(), (ServicePhase::Updating, Some(SECOND)));
    deploy.settings.recreate = true;
    lab.world.deploy(deploy);
    assert_eq!(lab.request(1), [Starting]);
}

#[test]
fn a_failed_instance_does_not_affect_the_other_instances() {
    let mut lab = Lab::warm(&[2], deployment(2, 2));
    lab.world.exit_instance(SECOND, 1);
    assert_eq!(lab.after(2_000), [Ready, Starting]);
    assert_eq!(lab.after(STARTUP_TIMEOUT_MS), [Ready]);
    lab.after(2_000);
    lab.ready(JobId(4));
    lab.world.probe_instance(JobId(4), Readiness::Unresponsive);
    assert_eq!(lab.after(0), [Ready, Unready]);
    assert_eq!(lab.after(UNREADY_TIMEOUT_MS), [Ready]);
    assert_eq!(lab.world.routed(), [FIRST]);
}

#[test]
fn an_instance_on_a_silent_node_is_replaced_unless_the_node_returns_first() {
    let mut lab = Lab::warm(&[1, 1], deployment(1, 1));
    let node = lab.world.state.endpoints(lab.world.llm()).next().unwrap().node;
    (lab.silent, lab.unusable) = ([node].into(), [node].into());
    assert_eq!(lab.after(0), [Draining, Starting]);
    lab.fail_over();
    lab.silent.clear();
    assert_eq!(lab.after(0), [Draining, Starting]);
    lab.unusable.clear();
    assert_eq!(lab.after(0), [Ready]);
    (lab.silent, lab.unusable) = ([node].into(), [node].into());
    lab.after(0);
    assert_eq!(lab.ready(JobId(3)), [Stopping, Ready]);
}

#[test]
fn an_instance_is_replaced_before_its_time_limit() {
    let mut deploy = deployment(1, 1);
    deploy.template.spec.limit_ms = 90_000;
    let mut lab = Lab::warm(&[2], deploy.clone());
    assert_eq!(lab.after(60_000), [Ready, Starting]);
    assert_eq!(lab.ready(SECOND), [Ready]);
    let mut full = Lab::warm(&[1], deploy);
    assert_eq!(full.after(80_000), [Ready, Pending]);
    assert_eq!(full.after(1_000), [Starting]);
}

#[test]
fn two_services_and_a_job_take_turns_on_one_gpu() {
    let mut lab = Lab::warm(&[1], deployment(0, 1));
    lab.world.deploy(DeployService { name: "other".into(), ..deployment(0, 1) });
    lab.report.requests.insert("other".into(), 1);
    assert_eq!(lab.after(IDLE_MS - 1), [Ready]);
    assert_eq!(lab.after(1), []);
    lab.ready(SECOND);
    lab.report.requests.clear();
    lab.after(IDLE_MS);
    assert_eq!(lab.world.shown(SECOND), "RUNNING");
    let training = lab.world.submit(one_gpu());
    lab.after(0);
    assert_eq!(lab.request(1), [Pending]);
    lab.world.exit_instance(training, 0);
    assert_eq!(lab.after(0), [Starting]);
}

#[test]
fn reclaim_stops_only_the_instances_that_a_job_needs_above_the_minimum() {
    let mut lab = Lab::warm(&[4], deployment(1, 4));
    let large = lab.world.submit(job(gpus(4)));
    assert_eq!(lab.after(IDLE_MS), [Ready; 4]);
    lab.world.run(Command::Cancel { job: large });
    let small = lab.world.submit(job(gpus(2)));
    assert_eq!(lab.after(0), [Ready; 2]);
    assert_eq!(lab.world.shown(small), "RUNNING");
}

#[test]
fn an_idle_instance_yields_its_tenants_quota_to_a_job() {
    let mut lab = Lab::new(&[4], deployment(0, 2));
    let tenant = SetTenant { name: "default".into(), limit_gpus: Some(Some(1)), ..SetTenant::default() };
    lab.world.run(Command::SetTenant(tenant.into()));
    assert_eq!(lab.request(99), [Starting, Pending]);
    lab.request(0);
    let training = lab.world.submit(one_gpu());
    assert_eq!(lab.after(IDLE_MS), []);
    assert_eq!(lab.world.shown(training), "RUNNING");
}

#[test]
fn a_service_replaces_a_cancelled_instance_but_not_a_held_one() {
    let mut lab = Lab::warm(&[2], deployment(1, 1));
    lab.world.run(Command::Cancel { job: FIRST });
    assert_eq!(lab.after(0), [Starting]);
    lab.world.run(Command::Hold { job: SECOND });
    lab.world.run(Command::Requeue { job: SECOND });
    assert_eq!(lab.after(0), [Pending]);
    assert_eq!(lab.status(), (ServicePhase::Pending, Some(SECOND)));
}

#[test]
fn a_service_stops_while_its_owner_may_not_run_jobs() {
    let mut lab = Lab::warm(&[1], deployment(1, 1));
    for (role, phases) in [(Role::Viewer, vec![]), (Role::User, vec![Starting])] {
        lab.world.run_as("root", None, Command::SetPerson { name: "ada".into(), role });
        assert_eq!(lab.after(0), phases);
    }
}

#[test]
fn a_restored_service_does_not_wait_for_the_restore_hold() {
    let mut lab = Lab::new(&[], deployment(1, 1));
    assert_eq!(lab.after(0), [Pending]);
    lab.world.run(Command::Restore { generation: 1, within_ms: 0 });
    lab.fail_over();
    lab.world.register(serving_node("n1", 1, 1));
    assert_eq!(lab.after(0), [Starting]);
}

#[test]
fn an_instance_moves_off_a_drained_node() {
    let mut lab = Lab::warm(&[1, 1], deployment(1, 1));
    let node = lab.world.state.endpoints(lab.world.llm()).next().unwrap().node;
    lab.world
        .run(Command::NodeAdmin { node, out: Some(NodeOut { reason: "fans".into(), evict_in_ms: None, cause: None }) });
    assert_eq!(lab.after(0), [Ready, Starting]);
    assert_eq!(lab.ready(SECOND), [Ready]);
    assert_eq!(lab.world.routed(), [SECOND]);
}

#[test]
fn a_victim_that_stops_slowly_causes_no_second_reclaim() {
    let mut lab = Lab::warm(&[2], deployment(0, 2));
    lab.ignores_signals = true;
    lab.world.submit(one_gpu());
    assert_eq!(lab.after(IDLE_MS), [Stopping, Ready]);
    assert_eq!(lab.after(IDLE_MS), [Stopping, Ready]);
}

#[test]
fn an_unresponsive_instance_finishes_its_active_request_before_it_stops() {
    let mut lab = Lab::warm(&[2], deployment(1, 1));
    lab.report.active.insert(FIRST, 1);
    lab.world.probe_instance(FIRST, Readiness::Unresponsive);
    lab.after(0);
    assert_eq!(lab.after(UNREADY_TIMEOUT_MS), [Draining, Starting]);
    lab.report.active.clear();
    assert_eq!(lab.after(0), [Starting]);
}

#[test]
fn a_new_instance_does_not_preempt_the_instance_it_replaces() {
    let mut deploy = deployment(1, 1);
    deploy.template.priority_class = "low".into();
    let mut lab = Lab::warm(&[1], deploy.clone());
    deploy.template.priority_class = "high".into();
    lab.world.deploy(deploy.clone());
    assert_eq!(lab.after(KEEP_WARM_MS), [Ready, Pending]);
    lab.world.submit(deploy.template);
    lab.after(0);
    assert_eq!(lab.world.routed(), []);
}

#[test]
fn an_urgent_job_gets_gpus_from_an_idle_instance_and_a_preempted_job_together() {
    let mut lab = Lab::warm(&[2], deployment(0, 1));
    lab.world.submit(SubmitJob { priority_class: "low".into(), ..one_gpu() });
    lab.after(0);
    let urgent = lab.world.submit(SubmitJob { priority_class: "high".into(), ..job(gpus(2)) });
    assert_eq!(lab.after(KEEP_WARM_MS - 1), []);
    assert_eq!(lab.world.shown(urgent), "RUNNING");
}

#[test]
fn an_idle_instance_yields_before_a_job_is_preempted_unless_it_drains_slowly() {
    for active in [0, 1] {
        let (mut lab, trainer) = Lab::idle_beside_trainer();
        lab.report.active.extend((active > 0).then_some((FIRST, active)));
        let urgent = lab.world.submit(in_class("high", one_gpu()));
        lab.after(0);
        assert!(lab.world.state.leases.contains(&trainer));
        lab.after(YIELD_TIMEOUT_MS);
        assert_eq!(lab.world.shown(urgent), "RUNNING");
        assert_eq!(lab.world.state.leases.contains(&trainer), active == 0);
    }
}

#[test]
fn a_replacement_instance_preempts_jobs_only_if_there_are_requests() {
    let (mut lab, trainer) = Lab::idle_beside_trainer();
    lab.world.deploy(DeployService { template: in_class("high", deployment(0, 1).template), ..deployment(0, 1) });
    assert_eq!(lab.after(0), [Ready, Pending]);
    assert!(lab.world.state.leases.contains(&trainer));
    assert_eq!(lab.request(1), [Ready, Starting]);
    let removal = lab.world.run(Command::RemovePriority { name: "high".into() });
    assert_eq!(World::code(&removal), Some(Code::Conflict));
}

#[test]
fn a_client_job_neither_preempts_nor_reclaims_its_server() {
    let template = in_class("low", deployment(0, 1).template);
    let mut lab = Lab::warm(&[1], DeployService { template, ..deployment(0, 1) });
    lab.world.submit(in_class("high", client_of(FIRST)));
    assert_eq!(lab.after(KEEP_WARM_MS / 2), [Ready]);
    let other = lab.world.submit(in_class("high", one_gpu()));
    lab.after(0);
    assert_eq!(lab.world.shown(other), "RUNNING");
}

#[test]
fn idle_reclaim_for_a_client_job_spares_its_server() {
    for server in [FIRST, SECOND] {
        let mut lab = Lab::new(&[2], deployment(0, 1));
        let set = IdlePolicy { mode: Some(IdleMode::Preempt), ..IdlePolicy::default() };
        let idle = Some(Box::new(IdlePolicyChange { reset: false, set }));
        lab.world.run(Command::SetTenant(SetTenant { name: "default".into(), idle, ..SetTenant::default() }.into()));
        let jobs = [(); 2].map(|()| lab.world.submit(deployment(0, 1).template));
        lab.after(0);
        lab.ready(server);
        let (world, mut monitor) = (&mut lab.world, IdleMonitor::default());
        world.submit(client_of(server));
        for _ in 0..70 {
            world.wait(60_000);
            for warning in monitor.observe(&world.state, |_, _| Some(0)) {
                world.run(warning);
            }
        }
        let reclaim = monitor.reclaim(&world.state, &Limits::default(), &lab.unusable).unwrap();
        let others = jobs.into_iter().filter(|job| *job != server).filter_map(|job| world.state.lease_of(job));
        assert_eq!(reclaim.victims, others.collect::<Vec<_>>());
    }
}

#[test]
fn an_urgent_job_does_not_wait_for_the_long_grace_of_an_idle_instance() {
    let mut slow = deployment(0, 1);
    slow.template.spec.kill_grace_ms = YIELD_TIMEOUT_MS + 1;
    slow.template.spec.lease_ttl_ms = 900_000;
    let mut lab = Lab::warm(&[2], slow);
    lab.world.submit(in_class("low", one_gpu()));
    lab.after(0);
    lab.after(KEEP_WARM_MS / 2);
    lab.world.submit(in_class("high", one_gpu()));
    let plan = scheduling::plan::plan(&lab.world.state, &mut Cache::default(), &Limits::default(), &lab.unusable);
    assert_eq!(plan.preempts.len(), 1);
}

#[test]
fn a_held_client_job_does_not_protect_an_idle_instance_from_reclaim() {
    let (mut lab, _) = Lab::idle_beside_trainer();
    lab.world.submit(SubmitJob { hold: true, ..client_of(FIRST) });
    lab.world.submit(one_gpu());
    assert_eq!(lab.after(0), []);
}
