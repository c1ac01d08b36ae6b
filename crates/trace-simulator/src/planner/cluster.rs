//! An in-memory cluster: applies the commands that clients, the leader and the agents would propose.

use std::collections::BTreeMap;

use statemachine::command::{
    GpuFacts, PartReport, PlacementPart, Plan, RankExit, RegisterNode, Report, ReportItem, SetPriority, SetTenant,
    SubmitJob, TaskPlacement, default_retry,
};
use statemachine::nodes::fit;
use statemachine::nodes::selector::Selector;
use statemachine::record::{
    Array, Class, Exit, ExitCause, GpuHealth, KillStrength, PciClass, ShareRequest, ShareSize, StoredReply,
};
use statemachine::settings::Settings;
use statemachine::spec::{Body, JobOptions, JobSpec, Retry, Shape};
use statemachine::{Cmd, Code, Command, Entry, GpuUuid, JobId, LEVEL, NodeId, Outcome, Reply, State, Token};

use super::workload::{Gang, Job, SimulationError, Submission, Workload};
use crate::resources::Capacity;

/// A machine with more GPUs is registered as one node per GPU, each with all of its cores and memory. Traces describe a
/// whole pool as one such machine, and the planner's search for the best GPUs of a node is exponential in their number.
const MAX_NODE_GPUS: u32 = 16;

/// Memory is counted in these fractions of a MiB, so that a job that states none can request a negligible amount. A
/// request of 0 would select the cluster's default.
const MEMORY_SCALE: u64 = 1_024;

/// The longest time limit that a cluster accepts.
const MAX_LIMIT_S: u64 = 10 * 365 * 86_400;

/// Types are expressed as node sets, so that guarantees hold across them.
const GPU_TYPE: &str = "gpu";
const PREEMPTIBLE_CLASS: &str = "preemptible";
const DEFAULT_TENANT: &str = "default";
const ACTOR: &str = "simulator";

/// The wall clock at cluster time 0; arbitrary.
const WALL_EPOCH_MS: i64 = 1_700_000_000_000;

/// How the ranks of an attempt end.
#[derive(Clone, Copy)]
pub enum Termination {
    Success,
    Failure,
    Preempted,
}

pub struct Cluster<'a> {
    pub state: State,
    workload: &'a Workload,
    /// The nodes of each machine.
    nodes: Vec<Vec<NodeId>>,
    /// `None` for a gang that the idle nodes could not hold.
    shapes: BTreeMap<Gang, Option<Shape>>,
}

impl<'a> Cluster<'a> {
    /// A cluster with the default scheduling policy and no limit on the length of its queue.
    pub fn new(workload: &'a Workload) -> Result<Self, SimulationError> {
        let settings = Settings { live_jobs: u64::MAX, event_ring: 64, ..Settings::default() };
        let state = State::new([1; 16], settings);
        let mut cluster = Self { state, workload, nodes: Vec::new(), shapes: BTreeMap::new() };
        let class =
            SetPriority { name: PREEMPTIBLE_CLASS.into(), create: true, preemptible: true, ..SetPriority::default() };
        cluster.execute(Command::SetPriority(class))?;
        cluster.register_nodes()?;
        cluster.label_node_sets();
        cluster.create_tenants()?;
        Ok(cluster)
    }

    fn register_nodes(&mut self) -> Result<(), SimulationError> {
        let count: u64 = self.workload.nodes.iter().map(|machine| u64::from(node_count(machine))).sum();
        let limit = self.state.meta.settings.nodes;
        if count > u64::from(limit) {
            return Err(SimulationError(format!(
                "it has {count} nodes, the limit is {limit}; a machine with over {MAX_NODE_GPUS} GPUs counts as one node per GPU"
            )));
        }
        for machine in &self.workload.nodes {
            let mut nodes = Vec::new();
            for _ in 0..node_count(machine) {
                let mut request = registration(self.state.nodes.len(), machine);
                if self.workload.has_gpu_types {
                    request.gpus.iter_mut().for_each(|gpu| gpu.gpu_type = type_name(machine.gpu_type.into()));
                }
                match self.execute(Command::RegisterNode(Box::new(request)))? {
                    Reply::Registered { node, .. } => nodes.push(node),
                    other => return Err(unexpected(&other)),
                }
            }
            self.nodes.push(nodes);
        }
        Ok(())
    }

    /// Writes the labels directly, because a node can be in more sets than a registration may have labels.
    fn label_node_sets(&mut self) {
        for (set, nodes) in self.workload.node_sets.iter().enumerate() {
            for node in nodes.iter().flat_map(|machine| &self.nodes[*machine as usize]) {
                self.state.nodes.update(node, |node| node.value.labels.insert(set_label(set), String::new()));
            }
        }
    }

    fn create_tenants(&mut self) -> Result<(), SimulationError> {
        let default = SetTenant { name: DEFAULT_TENANT.into(), max_pending_per_user: Some(0), ..SetTenant::default() };
        self.execute(Command::SetTenant(Box::new(default.clone())))?;
        for (user, gpus) in (0..).zip(&self.workload.guarantees).filter(|(_, gpus)| **gpus > 0) {
            self.execute(Command::SetTenant(Box::new(SetTenant {
                name: user_name(user),
                create: true,
                weight: Some(*gpus),
                guaranteed: Some([(GPU_TYPE.to_owned(), *gpus)].into()),
                ..default.clone()
            })))?;
        }
        Ok(())
    }

    /// Advances the clock, fires due timers, and drops the history that a replica would write to disk.
    pub fn advance(&mut self, clock_ms: u64) -> Result<(), SimulationError> {
        self.state.meta.clock_ms = clock_ms;
        self.state.archived.clear();
        self.execute(Command::Tick).map(drop)
    }

    /// Submits a job, or an array of `tasks` such jobs. Returns `None` if it can never run.
    pub fn submit(&mut self, job: &Job, tasks: usize) -> Result<Option<JobId>, SimulationError> {
        self.submit_with(job.submission, tasks, |request| {
            // A running job goes first if it cannot be pinned to its nodes.
            request.spec.priority = job.running_on.is_some().into();
        })
    }

    pub fn submit_with(
        &mut self,
        submission: Submission,
        tasks: usize,
        adjust: impl FnOnce(&mut SubmitJob),
    ) -> Result<Option<JobId>, SimulationError> {
        let workload = self.workload;
        let shape = self.shapes.entry(submission.gang).or_insert_with(|| shape(workload, submission.gang));
        let Some(shape) = shape.clone() else { return Ok(None) };
        let array = submission.array.map(|_| Array { ranges: vec![(0, tasks as u32 - 1)], throttle: 0 });
        let user = user_name(submission.user);
        let is_tenant = workload.guarantees.get(submission.user as usize).is_some_and(|gpus| *gpus > 0);
        // A list of types would state a preference, which traces lack. The node set restricts such a job.
        let types = submission.gang.per_machine.types;
        let names_type = workload.has_gpu_types && types.is_power_of_two() && shape.gpus() > 0;
        let mut request = SubmitJob {
            tenant: if is_tenant { user.clone() } else { DEFAULT_TENANT.into() },
            queue: "default".into(),
            gpu_types: Vec::from_iter(names_type.then(|| type_name(types.trailing_zeros()))),
            spec: JobSpec {
                name: "job".into(),
                priority: 0,
                shape,
                limit_ms: submission.limit_s.map_or(0, |limit_s| limit_s.clamp(1, MAX_LIMIT_S) * 1_000),
                lease_ttl_ms: 0,
                kill_grace_ms: 0,
                retry: Retry { max: 0, ..default_retry() },
                labels: BTreeMap::new(),
                terms: array.map(|array| Box::new(JobOptions { array: Some(array), ..JobOptions::default() })),
            },
            body: Body { argv: vec!["true".into()], ..Body::default() },
            hold: false,
            priority_class: if submission.preemptible { PREEMPTIBLE_CLASS.into() } else { String::new() },
            request_digest: None,
            job_defaults: Vec::new(),
        };
        adjust(&mut request);
        match self.apply(&user, Command::SubmitJob(Box::new(request)))? {
            Outcome::Done(Reply::Stored(StoredReply::Job(id))) => Ok(Some(id)),
            Outcome::Rejected(rejection) if rejection.code == Code::NeverFits => Ok(None),
            other => Err(unexpected(&other)),
        }
    }

    /// Cancels a job as its user.
    pub fn cancel(&mut self, job: JobId, user: u32) -> Result<(), SimulationError> {
        match self.apply(&user_name(user), Command::Cancel { job })? {
            Outcome::Done(_) => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// A plan that puts a job on the given nodes; `None` if it does not fit there.
    pub fn pin(&self, job: JobId, nodes: &[u32]) -> Option<Plan> {
        let shape = &self.state.jobs.get(&job)?.value.spec.shape;
        let part = |machine: &u32| {
            let id = *self.nodes[*machine as usize].first()?;
            let (node, alloc) = (&self.state.nodes.get(&id)?.value, self.state.allocs.get(&id)?);
            let usable = fit::room_for(node, alloc, shape).ok()?;
            let slots = (0..MAX_NODE_GPUS as u8).filter(|slot| usable & (1 << slot) != 0);
            let (cores, mem_mib) = fit::request_on(node, shape);
            Some(PlacementPart {
                node: id,
                epoch: node.epoch,
                gpu_order: slots.take(shape.gpus_per_node() as usize).collect(),
                cores_by_numa: fit::take_cores(alloc, cores, &[])?,
                mem_mib,
                devices: Default::default(),
                share: None,
            })
        };
        let parts = nodes.iter().map(part).collect::<Option<_>>()?;
        let place = TaskPlacement { task: self.state.front_task(job), attempt: 1, parts };
        Some(Plan { base_index: self.state.meta.applied.index, places: vec![place] })
    }

    /// Commits a plan and starts its ranks. Returns the lease of each placement, or `None` if it was rejected.
    pub fn launch(&mut self, plan: Plan) -> Result<Vec<Option<Token>>, SimulationError> {
        let is_gang: Vec<bool> = plan.places.iter().map(|place| place.parts.len() > 1).collect();
        let tokens: Vec<Option<Token>> = match self.execute(Command::Plan(plan))? {
            Reply::Plan(results) => results.into_iter().map(Result::ok).collect(),
            other => return Err(unexpected(&other)),
        };
        for (token, is_gang) in tokens.iter().zip(is_gang) {
            let Some(token) = *token else { continue };
            if is_gang {
                self.report(token, |_| PartReport::Prepared { port: 1 })?;
            }
            self.report(token, |_| PartReport::Started { port: 1 })?;
        }
        Ok(tokens)
    }

    /// Ends all ranks of a lease and releases its resources.
    pub fn terminate(&mut self, token: Token, termination: Termination) -> Result<(), SimulationError> {
        let (exit, cause) = match termination {
            Termination::Success => (Exit { code: 0, signal: 0 }, ExitCause::Own),
            Termination::Failure => (Exit { code: 1, signal: 0 }, ExitCause::Own),
            Termination::Preempted => (Exit { code: 0, signal: 15 }, ExitCause::Stopped),
        };
        self.report(token, |rank| PartReport::Exited {
            exits: vec![RankExit { rank, exit, cause, ended_ms: 0 }],
            released: true,
        })
    }

    /// Sends a report from each node of a lease, about its one rank.
    fn report(&mut self, token: Token, what: impl Fn(u32) -> PartReport) -> Result<(), SimulationError> {
        let parts = self.state.leases.get(&token).into_iter().flat_map(|lease| &lease.value.parts);
        let parts: Vec<_> = parts.map(|part| (part.node, part.epoch, part.first_rank)).collect();
        for (node, epoch, rank) in parts {
            let items = vec![ReportItem { token, what: what(rank), began_ms: 0, consumed: Default::default() }];
            self.execute(Command::Report(Report { node, epoch, items }))?;
        }
        Ok(())
    }

    /// Applies a command that must succeed.
    pub fn execute(&mut self, command: Command) -> Result<Reply, SimulationError> {
        self.execute_as(ACTOR, command)
    }

    pub fn execute_as(&mut self, actor: &str, command: Command) -> Result<Reply, SimulationError> {
        match self.apply(actor, command)? {
            Outcome::Done(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    fn apply(&mut self, actor: &str, body: Command) -> Result<Outcome, SimulationError> {
        let clock_ms = self.state.meta.clock_ms;
        let cmds = vec![Cmd { request: None, actor: actor.into(), body }];
        let wall_ms = WALL_EPOCH_MS.saturating_add_unsigned(clock_ms);
        let entry = Entry { level: LEVEL, clock_ms, wall_ms, salt: 0, cmds };
        let mut outcomes = self.state.apply_logged(entry.into()).map_err(|error| unexpected(&error))?;
        Ok(outcomes.remove(0))
    }
}

fn unexpected(response: &dyn std::fmt::Debug) -> SimulationError {
    SimulationError(format!("unexpected response of the state machine: {response:?}"))
}

pub fn user_name(user: u32) -> String {
    format!("user{user}")
}

fn type_name(gpu_type: u32) -> String {
    format!("{GPU_TYPE}{gpu_type}")
}

fn set_label(set: usize) -> String {
    format!("set{set}")
}

fn is_split(node: &Capacity) -> bool {
    node.gpus > MAX_NODE_GPUS
}

fn node_count(node: &Capacity) -> u32 {
    if is_split(node) { node.gpus } else { u32::from(node.gpus > 0 || node.cpus > 0) }
}

/// Rounds thousandths of a core up to at least one whole core.
fn whole_cores(milli: u32) -> u16 {
    u16::try_from(milli.div_ceil(1_000).max(1)).unwrap_or(u16::MAX)
}

/// `None` if the idle nodes could not hold the gang.
fn shape(workload: &Workload, gang: Gang) -> Option<Shape> {
    if !workload.is_feasible(gang) {
        return None;
    }
    let request = gang.per_machine;
    let unsplit = workload.candidates(gang).filter(|node| !is_split(node)).count();
    let nodes_per_machine = if unsplit < gang.nodes as usize { request.gpus.max(1) } else { 1 };
    let is_restricted = workload.node_sets[gang.node_set].len() < workload.nodes.len();
    let selector = Selector {
        constraint: if is_restricted { set_label(gang.node_set).parse().ok()? } else { Default::default() },
        gpu_share: (request.is_share() && gang.nodes == 1)
            .then(|| ShareRequest::new(ShareSize::Milli(request.milli.max(1) as u16))),
        ..Selector::default()
    };
    Some(Shape {
        nodes: gang.nodes.checked_mul(nodes_per_machine)?.try_into().ok()?,
        ranks_per_node: 1,
        gpus_per_rank: (request.gpus / nodes_per_machine).try_into().ok()?,
        gpu_types: Box::default(),
        mix_types: false,
        cores_per_rank: whole_cores(request.cpus / nodes_per_machine),
        mem_mib_per_rank: (u64::from(request.mem_mib / nodes_per_machine) * MEMORY_SCALE).max(1),
        min_bandwidth_mbps: 0,
        host: Default::default(),
        topology: None,
        node_selector: (!selector.is_empty()).then(|| Box::new(selector)),
    })
}

/// A node with one NUMA domain and all GPUs behind one switch: traces have no topology.
fn registration(index: usize, machine: &Capacity) -> RegisterNode {
    let gpus = if is_split(machine) { 1 } else { machine.gpus as usize };
    let unique_id = |slot: usize| (((index as u128 + 1) << 8) + slot as u128).to_be_bytes();
    let gpu = |slot| GpuFacts {
        uuid: GpuUuid(unique_id(slot)),
        gpu_type: GPU_TYPE.into(),
        mem_mib: 1,
        numa: 0,
        health: GpuHealth::Ok,
        reason: String::new(),
    };
    let is_link = (0..gpus).flat_map(|from| (0..gpus).map(move |to| from != to));
    // Each job takes a core, even if the input states none.
    let cores = if machine.cpus == 0 { gpus as u16 } else { whole_cores(machine.cpus) };
    let name = format!("node{index:05}");
    RegisterNode {
        address: String::new(),
        host: name.clone(),
        name,
        machine_id: unique_id(0),
        boot_id: unique_id(0),
        version: String::new(),
        gpus: (0..gpus).map(gpu).collect(),
        class: Class {
            gpus: gpus as u8,
            nvlinks: is_link.clone().map(u8::from).collect(),
            pci: is_link.map(|is_link| if is_link { PciClass::Node } else { PciClass::Same }).collect(),
            nvlink_mbps_per_link: 100_000,
            nvswitch: true,
            p2p: true,
            numa: vec![0; gpus],
            ..Class::default()
        },
        cores_by_numa: vec![cores],
        mem_mib: (u64::from(machine.mem_mib) + 1) * MEMORY_SCALE - 1,
        simulated: true,
        kill: KillStrength::PidNamespace,
        labels: BTreeMap::new(),
        max_token: Token(0),
        fence_new: false,
        running: Vec::new(),
        finished: Vec::new(),
        dead: Vec::new(),
        after_epoch: 0,
        key: Default::default(),
        has_join_token: false,
        enforced: Default::default(),
        devices: Default::default(),
        linked: Default::default(),
        began_ms: Default::default(),
        driver: String::new(),
        has_unified_memory: false,
    }
}
