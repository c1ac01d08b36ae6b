//! A node with one GPU, as its agent and shims behave: a process starts on an acknowledgement, and is dead at its lease's end.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1;
use raft_node::leader::agents::desired_set::desired;
use raft_node::leader::liveness::lease_expiry::HeartbeatResponse;
use statemachine::command::*;
use statemachine::record::{Class, Exit, ExitCause, GpuHealth, History, KillStrength, PastPart, PciClass};
use statemachine::{GpuUuid, JobId, NodeId, Outcome, Reply, Token};

use super::audit::Key;
use super::world::World;

pub struct Process {
    pub key: Key,
    pub fence: u64,
    job: JobId,
    deadline_ms: u64,
    ends_ms: u64,
    code: i32,
}

#[derive(Default)]
pub struct SimNode {
    number: u8,
    known_as: Option<(NodeId, u64)>,
    pub cut_until_ms: u64,
    pub processes: BTreeMap<Token, Process>,
    /// The exits that have not been reported yet.
    exits: BTreeMap<Token, RankExit>,
    /// The fence file: no token starts twice.
    begun: BTreeSet<Token>,
    /// The records on its disk.
    history: BTreeMap<Token, PastPart>,
}

impl SimNode {
    pub fn new(number: usize) -> Self {
        Self { number: number as u8, ..Self::default() }
    }

    fn gpu(&self) -> GpuUuid {
        GpuUuid([self.number + 1; 16])
    }

    fn end(&mut self, token: Token, exit: Exit, cause: ExitCause) {
        self.processes.remove(&token);
        let exit = RankExit { rank: 0, exit, cause, ended_ms: 0 };
        self.exits.insert(token, exit);
        self.history.entry(token).and_modify(|part| (part.exits, part.is_running) = (vec![exit], false));
    }

    fn registration(&mut self, after_epoch: impl Fn(&str) -> u64) -> RegisterNode {
        let (name, uuid) = (format!("n{}", self.number), self.gpu());
        let running = |(token, process): (&Token, &Process)| RunningPart {
            token: *token,
            job: process.job,
            gpus: vec![uuid],
            started: true,
            devices: Default::default(),
        };
        self.exits.clear();
        let exits = self.history.values().filter_map(|part| Some((part.token, *part.exits.first()?)));
        let finished = |(token, exit)| FinishedPart { token, exits: vec![exit], consumed: Default::default() };
        RegisterNode {
            after_epoch: after_epoch(&name),
            address: name.clone(),
            host: name.clone(),
            name,
            machine_id: uuid.0,
            boot_id: [1; 16],
            version: String::new(),
            class: Class { gpus: 1, nvlinks: vec![0], pci: vec![PciClass::Sys], numa: vec![0], ..Class::default() },
            cores_by_numa: vec![8],
            mem_mib: 65_536,
            gpus: vec![GpuFacts {
                uuid,
                gpu_type: "h100".into(),
                mem_mib: 81_559,
                numa: 0,
                health: GpuHealth::Ok,
                reason: String::new(),
            }],
            simulated: true,
            kill: KillStrength::PidNamespace,
            labels: BTreeMap::new(),
            max_token: self.begun.last().copied().unwrap_or_default(),
            fence_new: false,
            running: self.processes.iter().map(running).collect(),
            finished: exits.map(finished).collect(),
            dead: Vec::new(),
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
}

const KILLED: Exit = Exit { code: 0, signal: 9 };

impl World {
    /// Processes end by themselves, or at their deadlines.
    pub fn run_processes(&mut self, at: usize) {
        for node in &mut self.sites[at].nodes {
            let is_due = |process: &Process| process.ends_ms.min(process.deadline_ms) <= self.now_ms;
            let due: Vec<Token> = node.processes.iter().filter(|(_, it)| is_due(it)).map(|(token, _)| *token).collect();
            for token in due {
                let process = &node.processes[&token];
                if process.ends_ms > process.deadline_ms {
                    node.end(token, KILLED, ExitCause::LeaseEnd);
                    continue;
                }
                self.audit.done.extend((process.code == 0).then_some((process.key, process.fence)));
                node.end(token, Exit { code: process.code, signal: 0 }, ExitCause::Own);
            }
        }
    }

    /// One heartbeat with its acknowledgement, as `leader::beats` answers it, and all that follows on the node.
    pub fn beat(&mut self, at: usize, nth: usize) {
        let (now_ms, site) = (self.now_ms, &mut self.sites[at]);
        let own_ms = site.leader.own_ms(now_ms);
        let lease_tracker = &mut site.leader.lease_tracker;
        let answer = site.nodes[nth].known_as.map(|(node, epoch)| {
            lease_tracker.record_heartbeat(&site.state, node, epoch, own_ms);
            lease_tracker.rights.review(&site.state, own_ms);
            (node, lease_tracker.answer(&site.state, node, epoch))
        });
        let Some((node, HeartbeatResponse::Extend(tokens))) = answer else { return self.register(at, nth) };
        let set = desired(&site.state, node, &mut Default::default(), |token| {
            lease_tracker.withholds(&site.state, token, node)
        })
        .unwrap_or_default();
        let sim_node = &mut site.nodes[nth];
        let is_desired = |token: &Token| set.leases.iter().any(|lease| lease.token == token.0 && lease.stop.is_empty());
        let stopped: Vec<Token> = sim_node.processes.keys().copied().filter(|token| !is_desired(token)).collect();
        stopped.into_iter().for_each(|token| sim_node.end(token, KILLED, ExitCause::Stopped));
        let exits = std::mem::take(&mut sim_node.exits).into_iter();
        let mut reports: BTreeMap<Token, PartReport> =
            exits.map(|(token, exit)| (token, PartReport::Exited { exits: vec![exit], released: true })).collect();
        for lease in &set.leases {
            let (token, sim_node) = (Token(lease.token), &mut self.sites[at].nodes[nth]);
            match sim_node.processes.get_mut(&token) {
                Some(process) if tokens.contains(&token) => process.deadline_ms = now_ms + lease.ttl_ms,
                Some(_) => {}
                None if lease.stop.is_empty() && sim_node.begun.insert(token) => {
                    self.start(at, nth, lease);
                    reports.insert(token, PartReport::Started { port: 1 });
                }
                None => _ = reports.entry(token).or_insert(PartReport::Released),
            }
        }
        let item = |(token, what)| ReportItem { token, what, began_ms: 0, consumed: Default::default() };
        let items: Vec<ReportItem> = reports.into_iter().map(item).collect();
        if !items.is_empty() {
            self.commit(at, Command::Report(Report { node, epoch: set.epoch, items }));
        }
    }

    fn register(&mut self, at: usize, nth: usize) {
        let site = &mut self.sites[at];
        let register = site.nodes[nth].registration(|name| site.state.node_epoch(name));
        match self.commit(at, Command::RegisterNode(Box::new(register))) {
            Outcome::Done(Reply::Registered { node, epoch }) => {
                let site = &mut self.sites[at];
                site.nodes[nth].known_as = Some((node, epoch));
                if site.state.wants_history() {
                    let parts = site.nodes[nth]
                        .history
                        .values()
                        .filter(|part| site.state.is_interested_in(part))
                        .cloned()
                        .collect();
                    self.commit(
                        at,
                        Command::History(History { node, epoch, parts, is_last: true, ..History::default() }),
                    );
                }
            }
            other => self.audit.violate("agents_speak", format!("a registration was answered with {other:?}")),
        }
    }

    fn start(&mut self, at: usize, nth: usize, lease: &v1::DesiredLease) {
        let job = JobId(lease.job_id);
        let key = self.key_of(at, job);
        let fence = if lease.fencing_token == 0 { lease.token } else { lease.fencing_token };
        self.judge_start(at, job, fence);
        let (run_ms, code) = self.course();
        let (deadline_ms, ends_ms) = (self.now_ms + lease.ttl_ms, self.now_ms + run_ms);
        let process = Process { key, fence, job, deadline_ms, ends_ms, code };
        let (token, node) = (Token(lease.token), &mut self.sites[at].nodes[nth]);
        node.processes.insert(token, process);
        let v1::DesiredLease { attempt, mem_mib, ttl_ms, .. } = *lease;
        let (gpus, cores_by_numa) = (vec![node.gpu()], vec![8]);
        let part = PastPart {
            token,
            job,
            attempt,
            nodes: 1,
            ranks: 1,
            gpus,
            cores_by_numa,
            mem_mib,
            ttl_ms,
            is_running: true,
            ..PastPart::default()
        };
        node.history.insert(token, part);
    }
}
