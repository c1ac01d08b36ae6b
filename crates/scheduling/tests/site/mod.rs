//! A small cluster for the planner's tests: nodes and jobs made by the same commands as in the real one.
#![allow(dead_code, reason = "tests of several crates use their part")]

use std::collections::{BTreeMap, BTreeSet};

use scheduling::explain::why::why;
use scheduling::plan::{Cache, Limits, Plan, plan};
use scheduling::{Reason, reason_for};
use statemachine::command::{
    GpuFacts, GpuHealthChange, LaunchFault, NodeOut, PartReport, RankExit, RegisterNode, Report, ReportItem, SetPolicy,
    SetPriority, SetTenant, SubmitJob, default_retry,
};
use statemachine::nodes::selector::Selector;
use statemachine::record::{Array, Class, Exit, ExitCause, GpuHealth, KillStrength, PartState, PciClass, StoredReply};
use statemachine::settings::Settings;
use statemachine::spec::{Body, JobOptions, JobSpec, Shape};
use statemachine::{Cmd, Command, Entry, GpuUuid, JobId, NodeId, Outcome, Reply, State, Token};

#[path = "../../../../statemachine/tests/world/rules.rs"]
pub mod rules;
#[path = "../../../../statemachine/tests/world/shapes.rs"]
mod shapes;
#[allow(unused_imports)] // Each test binary uses its part.
pub use shapes::{any_nodes, gpus, on_nodes};

pub struct Site {
    pub state: State,
    pub silent_nodes: BTreeSet<NodeId>,
    /// Cluster time that passes from one command to the next.
    pub tick_ms: u64,
}

/// A node to register: cores in two NUMA domains, GPUs of one type.
#[derive(Clone, Debug)]
pub struct NodeModel {
    pub gpu_type: &'static str,
    pub class: Class,
    pub cores_by_numa: Vec<u16>,
    pub mem_mib: u64,
}

/// The original's mock node: 4 V100, NVLink pairs 0-1 and 2-3, one socket a pair.
pub fn mock_v100() -> NodeModel {
    NodeModel { gpu_type: "v100", class: pairs(4, 2, 20_000), cores_by_numa: vec![16, 16], mem_mib: 131_072 }
}

/// Eight GPUs behind one NVSwitch.
pub fn hgx(gpu_type: &'static str) -> NodeModel {
    let mut class = pairs(8, 18, 20_600);
    class.nvlinks = (0..64).map(|cell| if cell / 8 == cell % 8 { 0 } else { 18 }).collect();
    class.nvswitch = true;
    NodeModel { gpu_type, class, cores_by_numa: vec![48, 48], mem_mib: 1 << 20 }
}

pub fn cpu_only() -> NodeModel {
    NodeModel { gpu_type: "", class: Class::default(), cores_by_numa: vec![8, 8], mem_mib: 32_768 }
}

/// NVLink pairs (0-1, 2-3 ...); the lower half of the GPUs on one socket, the upper on the other.
pub fn pairs(gpus: u8, links: u8, mbps_per_link: u32) -> Class {
    let cells = || (0..gpus).flat_map(|a| (0..gpus).map(move |b| (a, b)));
    let socket = |gpu: u8| u8::from(gpu >= gpus / 2);
    Class {
        gpus,
        nvlinks: cells().map(|(a, b)| if a != b && a / 2 == b / 2 { links } else { 0 }).collect(),
        pci: cells()
            .map(|(a, b)| match () {
                () if a == b => PciClass::Same,
                () if socket(a) == socket(b) => PciClass::Node,
                () => PciClass::Sys,
            })
            .collect(),
        nvlink_mbps_per_link: mbps_per_link,
        nvswitch: false,
        pcie_mbps: 12_000,
        inter_socket_mbps: 10_000,
        intel_cpu: true,
        p2p: true,
        numa: (0..gpus).map(socket).collect(),
        nics: Vec::new(),
    }
}

impl Default for Site {
    fn default() -> Self {
        let mut state = State::new([7; 16], Settings::default());
        state.meta.level = statemachine::LEVEL;
        Self { state, silent_nodes: BTreeSet::new(), tick_ms: 1 }
    }
}

impl Site {
    pub fn command(&mut self, body: Command) -> Outcome {
        self.command_of("alice", body)
    }

    pub fn command_of(&mut self, user: &str, body: Command) -> Outcome {
        let cmd = Cmd { request: None, actor: user.into(), body };
        let entry = Entry {
            level: self.state.meta.level,
            clock_ms: self.state.meta.clock_ms + self.tick_ms,
            wall_ms: 1_700_000_000_001i64.saturating_add_unsigned(self.state.meta.clock_ms),
            salt: 9,
            cmds: vec![cmd],
        };
        self.state.apply(&entry).expect("this level").remove(0)
    }

    fn done(&mut self, body: Command) -> Reply {
        match self.command(body) {
            Outcome::Done(reply) => reply,
            other => panic!("refused: {other:?}"),
        }
    }

    pub fn join(&mut self, name: &str, node: NodeModel) -> NodeId {
        self.join_with(name, node, &[])
    }

    /// Registers a node with labels.
    pub fn join_with(&mut self, name: &str, node: NodeModel, labels: &[(&str, &str)]) -> NodeId {
        let register = self.registration(name, node, labels);
        self.registered(register)
    }

    /// Registers a node with devices, given as a bit mask per type.
    pub fn join_having(&mut self, name: &str, node: NodeModel, devices: &[(&str, u64)]) -> NodeId {
        let devices = devices.iter().map(|(of, bits)| ((*of).to_owned(), *bits)).collect();
        let register = RegisterNode { devices, ..self.registration(name, node, &[]) };
        self.registered(register)
    }

    /// Registers a node with FPGAs and their linked groups, as bit masks.
    pub fn join_linked(&mut self, name: &str, node: NodeModel, fpgas: u64, groups: &[u64]) -> NodeId {
        let of_type = |bits: &u64| ("fpga".to_owned(), *bits);
        let (devices, linked) = ([of_type(&fpgas)].into_iter().collect(), groups.iter().map(of_type).collect());
        let register = RegisterNode { devices, linked, ..self.registration(name, node, &[]) };
        self.registered(register)
    }

    pub fn registration(&self, name: &str, machine: NodeModel, labels: &[(&str, &str)]) -> RegisterNode {
        let id = self.state.nodes.len() as u8 + 1;
        let gpus = (0..machine.class.gpus).map(|slot| GpuFacts {
            uuid: GpuUuid([id, slot, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, (self.state.nodes.len() >> 8) as u8]),
            gpu_type: machine.gpu_type.into(),
            mem_mib: 32_510,
            numa: machine.class.numa[usize::from(slot)],
            health: GpuHealth::Ok,
            reason: String::new(),
        });
        RegisterNode {
            name: name.into(),
            address: format!("{name}:1"),
            host: name.into(),
            machine_id: [id; 16],
            boot_id: [id; 16],
            version: "test".into(),
            gpus: gpus.collect(),
            class: machine.class,
            cores_by_numa: machine.cores_by_numa,
            mem_mib: machine.mem_mib,
            simulated: true,
            kill: KillStrength::PidNamespace,
            labels: labels.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect(),
            max_token: Token(0),
            fence_new: false,
            running: Vec::new(),
            finished: Vec::new(),
            dead: Vec::new(),
            after_epoch: 0,
            key: Default::default(),
            has_join_token: false,
            enforced: [("default_memory".into(), "open".into())].into(),
            devices: Default::default(),
            linked: Default::default(),
            began_ms: Default::default(),
            driver: String::new(),
            has_unified_memory: false,
        }
    }

    pub fn registered(&mut self, register: RegisterNode) -> NodeId {
        match self.done(Command::RegisterNode(Box::new(register))) {
            Reply::Registered { node, .. } => node,
            other => panic!("{other:?}"),
        }
    }

    pub fn submit(&mut self, shape: Shape, priority: i32, gpu_types: &[&str]) -> JobId {
        self.submit_for("default", shape, priority, gpu_types)
    }

    pub fn policy(&mut self, set: SetPolicy) {
        self.done(Command::SetPolicy(Box::new(set)));
    }

    /// Only `high` jobs may preempt, and only `low` jobs are preemptible.
    pub fn urgent_and_low(&mut self) {
        for (name, value, preempts) in [("low", 0, false), ("high", 100, true)] {
            let (name, create, tenants) = (name.into(), true, Vec::new());
            let set =
                SetPriority { name, create, value, tenants, preempts, preemptible: !preempts, across_tenants: false };
            self.done(Command::SetPriority(set));
        }
        self.policy(SetPolicy { turn_gpu_ms: Some(0), ..SetPolicy::default() });
    }

    pub fn tenant(&mut self, set: SetTenant) {
        self.done(Command::SetTenant(Box::new(SetTenant { create: true, ..set })));
    }

    pub fn submit_for(&mut self, tenant: &str, shape: Shape, priority: i32, gpu_types: &[&str]) -> JobId {
        self.submit_limited(tenant, shape, priority, gpu_types, 0)
    }

    /// Submits a job in a priority class; empty = none.
    pub fn submit_of(&mut self, class: &str, tenant: &str, shape: Shape) -> JobId {
        let submit = SubmitJob { priority_class: class.into(), ..job_request(tenant, shape, 0, &[], 0) };
        self.submitted(submit)
    }

    /// Submits a job in a priority class, with a time limit.
    pub fn submit_of_limited(&mut self, class: &str, shape: Shape, limit_ms: u64) -> JobId {
        let submit = SubmitJob { priority_class: class.into(), ..job_request("default", shape, 0, &[], limit_ms) };
        self.submitted(submit)
    }

    /// With a time limit in ms; 0 = none. The kill grace is 10 s.
    pub fn submit_limited(
        &mut self,
        tenant: &str,
        shape: Shape,
        priority: i32,
        gpu_types: &[&str],
        limit_ms: u64,
    ) -> JobId {
        self.submitted(job_request(tenant, shape, priority, gpu_types, limit_ms))
    }

    /// Submits a job pinned to this node.
    pub fn submit_on(&mut self, node: &str, shape: Shape, limit_ms: u64) -> JobId {
        let nodes = Selector { only: [node.to_owned()].into(), ..Selector::default() };
        self.submit_limited("default", Shape { node_selector: Some(Box::new(nodes)), ..shape }, 0, &[], limit_ms)
    }

    /// Submits a job as this user, in the default tenant.
    pub fn submit_by(&mut self, user: &str, shape: Shape, priority: i32, limit_ms: u64) -> JobId {
        let submit = job_request("default", shape, priority, &[], limit_ms);
        match self.command_of(user, Command::SubmitJob(Box::new(submit))) {
            Outcome::Done(Reply::Stored(StoredReply::Job(job))) => job,
            other => panic!("{other:?}"),
        }
    }

    /// Runs a job for `ran_ms` to build the user's run time history. Needs a free GPU and an empty queue.
    pub fn ran(&mut self, user: &str, limit_ms: u64, ran_ms: u64) {
        self.submit_by(user, gpus(1), 0, limit_ms);
        let token = self.start()[0];
        self.started(token);
        self.wait_ms(ran_ms);
        self.finish(token);
    }

    /// Submits a job into a reservation.
    pub fn submit_inside(&mut self, name: &str, shape: Shape, limit_ms: u64) -> JobId {
        self.submitted(reservation_request(name, shape, limit_ms))
    }

    /// Like `submit_inside`, but allows a rejection.
    pub fn try_submit_inside(&mut self, name: &str, shape: Shape, limit_ms: u64) -> Outcome {
        self.command(Command::SubmitJob(Box::new(reservation_request(name, shape, limit_ms))))
    }

    /// An array of `tasks` tasks.
    pub fn submit_array(&mut self, tenant: &str, shape: Shape, tasks: u32, throttle: u32) -> JobId {
        self.submitted(array_request(tenant, shape, tasks, throttle))
    }

    /// An array of this user and named priority.
    pub fn submit_array_by(&mut self, user: &str, class: &str, shape: Shape, tasks: u32, limit_ms: u64) -> JobId {
        let mut submit = SubmitJob { priority_class: class.into(), ..array_request("default", shape, tasks, 0) };
        submit.spec.limit_ms = limit_ms;
        match self.command_of(user, Command::SubmitJob(Box::new(submit))) {
            Outcome::Done(Reply::Stored(StoredReply::Job(job))) => job,
            other => panic!("{other:?}"),
        }
    }

    /// Submits an array with a nice value, in the default tenant.
    pub fn submit_array_nice(&mut self, shape: Shape, tasks: u32, limit_ms: u64, nice: i16) -> JobId {
        let mut submit = array_request("default", shape, tasks, 0);
        submit.spec.limit_ms = limit_ms;
        submit.spec.terms.as_mut().expect("an array").nice = nice;
        self.submitted(submit)
    }

    /// Submits a job whose GPUs may be doubled up to `doublings` times.
    pub fn submit_elastic(&mut self, tenant: &str, shape: Shape, doublings: u8, limit_ms: u64) -> JobId {
        let mut submit = job_request(tenant, shape, 0, &[], limit_ms);
        submit.spec.terms = Some(Box::new(JobOptions { doublings, ..JobOptions::default() }));
        self.submitted(submit)
    }

    /// Submits a job with a nice value.
    pub fn submit_nice(&mut self, tenant: &str, shape: Shape, nice: i16) -> JobId {
        let mut submit = job_request(tenant, shape, 0, &[], 0);
        submit.spec.terms = Some(Box::new(JobOptions { nice, ..JobOptions::default() }));
        self.submitted(submit)
    }

    pub fn submitted(&mut self, submit: SubmitJob) -> JobId {
        match self.done(Command::SubmitJob(Box::new(submit))) {
            Reply::Stored(StoredReply::Job(job)) => job,
            other => panic!("{other:?}"),
        }
    }

    /// Plans with an empty cache.
    pub fn plan(&self) -> Plan {
        plan(&self.state, &mut Cache::default(), &Limits::default(), &self.silent_nodes)
    }

    /// Plans and applies: every placement must be accepted. The tokens, in order.
    pub fn start(&mut self) -> Vec<Token> {
        let plan = self.plan();
        self.grant(&plan)
    }

    pub fn grant(&mut self, plan: &Plan) -> Vec<Token> {
        let mut tokens = Vec::new();
        for command in plan.commands() {
            match self.done(Command::Plan(command)) {
                Reply::Plan(answers) => {
                    tokens.extend(answers.into_iter().map(|answer| answer.expect("a placement that fits")));
                }
                other => panic!("{other:?}"),
            }
        }
        tokens
    }

    pub fn reason(&self, job: JobId) -> Reason {
        reason_for(&self.state, self.state.front_task(job), &self.silent_nodes).expect("a waiting job")
    }

    /// The notes that `why` adds to a job's reason.
    pub fn why_notes(&self, job: JobId) -> Vec<String> {
        let answer = why(&self.state, &mut Cache::default(), self.state.front_task(job), &self.silent_nodes);
        answer.expect("a waiting job").assumes
    }

    /// Names of the nodes and the GPU slots of a job's placement in the plan.
    pub fn placed(&self, plan: &Plan, job: JobId) -> Option<Vec<(String, Vec<u8>)>> {
        let place = plan.places.iter().find(|place| place.task.job == job)?;
        let part = |part: &statemachine::command::PlacementPart| (self.name(part.node), part.gpu_order.clone());
        Some(place.parts.iter().map(part).collect())
    }

    pub fn name(&self, node: NodeId) -> String {
        self.state.nodes.get(&node).unwrap().value.name.clone()
    }

    pub fn cancel(&mut self, job: JobId) {
        self.done(Command::Cancel { job });
    }

    pub fn out(&mut self, node: NodeId) {
        self.done(Command::NodeAdmin {
            node,
            out: Some(NodeOut { reason: "maintenance".into(), evict_in_ms: None, cause: None }),
        });
    }

    pub fn sick(&mut self, node: NodeId, slot: u8) {
        let epoch = self.state.nodes.get(&node).unwrap().value.epoch;
        self.done(Command::GpuHealth(GpuHealthChange {
            node,
            epoch,
            slot,
            health: GpuHealth::Quarantined,
            xid: 79,
            reason: "fell off the bus".into(),
            end_lease: false,
            cause: None,
        }));
    }

    fn report(&mut self, token: Token, what: impl Fn(u32, u16) -> PartReport) {
        let lease = self.state.leases.get(&token).unwrap().value.clone();
        for part in lease.parts.into_iter().filter(|part| part.state != PartState::Released) {
            let items = vec![ReportItem {
                token,
                what: what(part.first_rank, part.ranks),
                began_ms: 0,
                consumed: Default::default(),
            }];
            self.done(Command::Report(Report { node: part.node, epoch: part.epoch, items }));
        }
    }

    /// All ranks exit 0 and their GPUs are free.
    pub fn finish(&mut self, token: Token) {
        self.exited(token, Exit { code: 0, signal: 0 }, ExitCause::Own);
    }

    /// Like `finish`, with exit code 1.
    pub fn fail(&mut self, token: Token) {
        self.exited(token, Exit { code: 1, signal: 0 }, ExitCause::Own);
    }

    /// The ranks of a lease that was decided are gone after their signal.
    pub fn drain(&mut self, token: Token) {
        self.exited(token, Exit { code: 0, signal: 15 }, ExitCause::Stopped);
    }

    pub fn exited(&mut self, token: Token, exit: Exit, cause: ExitCause) {
        self.report(token, |first, ranks| {
            let ranks = first..first + u32::from(ranks);
            PartReport::Exited {
                exits: ranks.map(|rank| RankExit { rank, exit, cause, ended_ms: 0 }).collect(),
                released: true,
            }
        });
    }

    /// The first node reports that the attempt is gone, as after a reboot.
    pub fn lose(&mut self, token: Token) {
        let part = self.state.leases.get(&token).unwrap().value.parts[0].clone();
        let item = ReportItem { token, what: PartReport::Released, began_ms: 0, consumed: Default::default() };
        self.done(Command::Report(Report { node: part.node, epoch: part.epoch, items: vec![item] }));
    }

    /// All its ranks run.
    pub fn started(&mut self, token: Token) {
        if self.state.leases.get(&token).unwrap().value.parts.len() > 1 {
            self.report(token, |_, _| PartReport::Prepared { port: 1 });
        }
        self.report(token, |_, _| PartReport::Started { port: 1 });
    }

    /// The launch fails by the node's fault, and nothing of it is left.
    pub fn fail_launch(&mut self, token: Token) {
        self.fail_launch_by(token, "disk full");
    }

    /// Like `fail_launch`, with this reason.
    pub fn fail_launch_by(&mut self, token: Token, why: &str) {
        self.report(token, |_, _| PartReport::LaunchFailed {
            fault: LaunchFault::Node,
            why: why.into(),
            in_vain: false,
        });
        if self.state.leases.get(&token).is_some() {
            self.report(token, |_, _| PartReport::Released);
        }
    }

    /// The attempt's last node sends this report, and the attempt is released.
    pub fn give_back(&mut self, token: Token, what: PartReport) {
        let last = self.state.leases.get(&token).unwrap().value.parts.last().unwrap().first_rank;
        self.report(token, |first, _| if first == last { what.clone() } else { PartReport::Prepared { port: 1 } });
        self.report(token, |_, _| PartReport::Released);
    }

    /// Lets cluster time pass.
    pub fn wait_ms(&mut self, ms: u64) {
        self.state.meta.clock_ms += ms;
        self.done(Command::Tick);
    }
}

/// The shape with so many of a device on each node, or of a license.
pub fn with_device(shape: Shape, of: &str, count: u32) -> Shape {
    let devices = [(of.to_owned(), count)].into();
    Shape { node_selector: Some(Box::new(Selector { devices, ..Selector::default() })), ..shape }
}

fn array_request(tenant: &str, shape: Shape, tasks: u32, throttle: u32) -> SubmitJob {
    let array = Some(Array { ranges: vec![(0, tasks - 1)], throttle });
    let mut submit = job_request(tenant, shape, 0, &[], 0);
    submit.spec.terms = Some(Box::new(JobOptions { array, ..JobOptions::default() }));
    submit
}

fn reservation_request(name: &str, shape: Shape, limit_ms: u64) -> SubmitJob {
    let mut submit = job_request("default", shape, 0, &[], limit_ms);
    submit.spec.terms = Some(Box::new(JobOptions { reservation: name.into(), ..JobOptions::default() }));
    submit
}

pub fn job_request(tenant: &str, shape: Shape, priority: i32, gpu_types: &[&str], limit_ms: u64) -> SubmitJob {
    let spec = JobSpec {
        name: "job".into(),
        priority,
        shape,
        limit_ms,
        lease_ttl_ms: 300_000,
        kill_grace_ms: 10_000,
        retry: default_retry(),
        labels: BTreeMap::new(),
        terms: None,
    };
    SubmitJob {
        tenant: tenant.into(),
        queue: "default".into(),
        gpu_types: gpu_types.iter().map(|name| (*name).to_owned()).collect(),
        spec,
        body: Body { argv: vec!["true".into()], ..Body::default() },
        hold: false,
        priority_class: String::new(),
        request_digest: None,
        job_defaults: Vec::new(),
    }
}
