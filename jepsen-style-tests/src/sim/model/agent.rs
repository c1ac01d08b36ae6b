//! An agent's process: the real [`Core`], and around it what its shell does with files, shims and calls. Mirrors `gpu_agent::agent`'s
//! `run`, `launcher`, `attach` and `session`, without their IO.

use std::collections::BTreeMap;
use std::sync::Arc;

use gpu_agent::agent::core::inspection::Inspection;
use gpu_agent::agent::core::part::{Part, RankState};
use gpu_agent::agent::core::{Action, AttemptListing, Core, Event as CoreEvent, Launch, lease};
use gpu_agent::agent::data_dir::fence::{FenceEntry, FenceState};
use gpu_agent::agent::health::facts;
use gpu_agent::discovery::xid::judge::{Evidence, Judge};
use gpu_agent::discovery::{Fault, HealthEvent, xid};
use gpu_agent::ipc::control_page::Stop;
use gpu_agent::ipc::record::Outcome;
use gpu_agent::shim::state_machine::ShimCore;
use proto::v1;

use super::node::{AttemptDir, Script, Shim};
use super::users::Owner;
use super::versions::{VersionDriver, VersionEvent};
use crate::sim::event::{Endpoint, Event, Rpc, RpcResponse, StreamMessage};
use crate::sim::features::Feature;
use crate::sim::world::World;

/// The timeouts of an agent's whole call and of one try at a replica.
const CALL_TIMEOUT_MS: u64 = 15_000;
const TRY_TIMEOUT_MS: u64 = 2_000;
pub const AGENTS_PER_RACK: usize = 4;
/// The type of the slices that some nodes have.
pub const SLICE: &str = "a100-1g.5gb";
/// Each node has two of them.
pub const DEVICE: &str = "fpga";

pub struct AgentProcess {
    pub core: Core,
    pub versions: VersionDriver,
    session: u64,
    /// The open stream's replica and ID.
    conn: Option<(usize, u64)>,
    sent_until: u64,
    max_token: u64,
    tick_at: u64,
    /// The parts at the time of the last registration.
    unsettled: BTreeMap<u64, Part>,
}

impl World {
    /// Starts the agent, which recovers its predecessor's state.
    pub fn start_agent(&mut self, agent: usize) {
        let now = self.now;
        let node = &mut self.nodes[agent];
        if node.agent.is_some() || !node.up || node.is_dead {
            return;
        }
        node.process_epoch += 1;
        if std::mem::take(&mut node.disk.fence_lost) {
            node.disk.fence = FenceState { has_gaps: true, ..FenceState::default() };
        }
        node.unobserved_until = now;
        node.backup = node.disk.clone();
        let fence_new = node.disk.fence.has_gaps;
        let (boot, now_ms) = (node.boot, node.clock.deadline_ms(now));
        let mut core = Core::new((node.disk.fence.generation, node.disk.fence.index));
        let mut tokens: Vec<u64> = node.disk.attempts.keys().copied().collect();
        tokens.extend(node.disk.fence.live.keys());
        tokens.sort_unstable();
        tokens.dedup();
        let mut swept = Vec::new();
        let mut attached = 0;
        for token in tokens {
            let settled = !fence_new && !node.disk.fence.live.contains_key(&token);
            let kept = node.disk.attempts.get(&token).cloned().or_else(|| {
                let live = node.disk.fence.live.get(&token)?;
                let lease = live.to_lease(token);
                Some(AttemptDir {
                    lease,
                    open: false,
                    port: 0,
                    boot,
                    exits: Default::default(),
                    checkpoint: None,
                    finding: None,
                    peer: None,
                })
            });
            let Some(kept) = kept else { continue };
            let mut part = Part::new(&kept.lease, RankState::Vanished);
            for local in 0..kept.lease.ranks {
                let shim = node.shims.get(&(token, local)).filter(|_| kept.boot == boot);
                part.ranks[local as usize] = match (kept.exits.get(&local), shim) {
                    (Some(outcome), _) if kept.boot != boot => RankState::Ended(outcome.clone()).undated(),
                    (Some(outcome), _) => RankState::Ended(outcome.clone()),
                    (None, Some(shim)) if shim.started => RankState::Started,
                    (None, Some(_)) => RankState::Waiting,
                    (None, None) => RankState::Vanished,
                };
                if node.strays.remove(&(token, local)).is_some() {
                    swept.push((token, local));
                }
            }
            part.inspection = Inspection::resumed(kept.finding, kept.peer.clone());
            part.port = kept.port;
            part.open = kept.open || part.ranks.contains(&RankState::Started);
            part.server = node.resume_monitor(&kept.lease, part.open);
            attached += u64::from(part.is_alive());
            if !settled {
                node.disk.fence.add(token, FenceEntry::from_lease(&kept.lease));
            }
            let deadline = (0..kept.lease.ranks).filter_map(|local| node.shims.get(&(token, local)));
            let deadline = deadline.map(|shim| shim.deadline).min().unwrap_or(0);
            core.adopt(token, part, deadline, settled, now_ms);
        }
        let max_token = node.disk.fence.max_token;
        node.agent = Some(Box::new(AgentProcess {
            core,
            versions: VersionDriver::default(),
            session: 0,
            conn: None,
            sent_until: 0,
            max_token,
            tick_at: u64::MAX,
            unsettled: BTreeMap::new(),
        }));
        self.start_version_driver(agent);
        for key in swept {
            self.rank_gone(agent, key);
        }
        if attached > 0 {
            self.sometimes.hit("an agent re-attached to running ranks");
        }
        self.agent_step(agent, CoreEvent::Tick);
    }

    pub fn kill_agent(&mut self, agent: usize) {
        let node = &mut self.nodes[agent];
        node.process_epoch += 1;
        (node.agent_paused_until, node.unobserved_until) = (0, u64::MAX);
        if let Some((replica, conn)) = node.agent.take().and_then(|process| process.conn) {
            self.hang_up(replica, conn);
        }
    }

    /// The leader notices the closed stream either at once or never.
    fn hang_up(&mut self, replica: usize, conn: u64) {
        if self.rng.chance(700)
            && let Some(leadership) = self.replicas[replica].leadership.as_deref_mut()
        {
            leadership.forget(conn);
        }
    }

    pub fn agent_tick(&mut self, agent: usize, process_epoch: u64, at: u64) {
        let node = &self.nodes[agent];
        if node.process_epoch == process_epoch && node.agent.as_ref().is_some_and(|process| process.tick_at == at) {
            self.agent_step(agent, CoreEvent::Tick);
        }
    }

    pub fn agent_event(&mut self, agent: usize, process_epoch: u64, event: CoreEvent) {
        if self.nodes[agent].process_epoch == process_epoch {
            self.agent_step(agent, event);
        }
    }

    pub fn to_agent(&mut self, agent: usize, process_epoch: u64, session: u64, word: StreamMessage) {
        let node = &mut self.nodes[agent];
        let Some(process) = node.agent.as_deref_mut() else { return };
        if node.process_epoch != process_epoch || process.session != session {
            return;
        }
        match word {
            // An agent reads only the stream that it writes to.
            StreamMessage::Message(conn, _) if process.conn.is_none_or(|(_, own)| own != conn) => {}
            StreamMessage::Message(
                _,
                v1::LeaderMessage { what: Some(v1::leader_message::What::CheckpointsChanged(changed)) },
            ) => {
                self.version_event(agent, process_epoch, VersionEvent::Changed(changed.jobs));
            }
            StreamMessage::Message(_, message) => {
                self.agent_step(agent, CoreEvent::FromLeader(message));
            }
            StreamMessage::Closed => {
                process.conn = None;
                self.agent_step(agent, CoreEvent::Disconnected);
            }
        }
    }

    pub fn agent_step(&mut self, agent: usize, event: CoreEvent) {
        let now = self.now;
        let node = &mut self.nodes[agent];
        let now_ms = node.clock.deadline_ms(now);
        let Some(process) = node.agent.as_deref_mut() else { return };
        let probed = if let CoreEvent::Probed { token, .. } = event { Some(token) } else { None };
        if let Some((part, dir)) =
            event.started_token().and_then(|token| process.core.part(token).zip(node.disk.attempts.get_mut(&token)))
        {
            dir.peer = part.inspection.peer();
        }
        let actions = process.core.step(event, now_ms);
        if let Some((part, dir)) =
            probed.and_then(|token| process.core.part(token).zip(node.disk.attempts.get_mut(&token)))
        {
            dir.finding = part.inspection.finding();
        }
        let wake_ms = process.core.next_wake(now_ms);
        let at = node.clock.when_deadline(wake_ms).max(now + 1_000);
        if at < process.tick_at || process.tick_at <= now {
            process.tick_at = at;
            let process_epoch = node.process_epoch;
            self.after(at - now, Event::AgentTick { agent, process_epoch, at });
        }
        for action in actions {
            self.act(agent, action);
        }
    }

    fn act(&mut self, agent: usize, action: Action) {
        let process_epoch = self.nodes[agent].process_epoch;
        let node = &mut self.nodes[agent];
        let Some(process) = node.agent.as_deref_mut() else { return };
        match action {
            Action::Register(listing) => {
                process.unsettled = process.core.unsettled(node.clock.deadline_ms(self.now));
                self.register(agent, listing);
            }
            // As if another leader responded at once. Its calls choose their replicas by themselves.
            Action::Doubt => self.agent_step(agent, CoreEvent::Disconnected),
            Action::Contain { token, restores, .. } => self.download(agent, token, restores),
            Action::Connect => {
                process.session += 1;
                let old = process.conn.take();
                let session = process.session;
                let hello = message(process, 0, Vec::new());
                if let Some((replica, conn)) = old {
                    self.hang_up(replica, conn);
                }
                self.agent_call(agent, Rpc::Session { agent, process_epoch, session, hello });
                if !self.nodes[agent].disk.results.inputs.is_empty() {
                    self.version_after(0, agent, VersionEvent::Sync(None));
                }
            }
            Action::Heartbeat { number, tokens } => {
                let Some((replica, conn)) = process.conn else { return };
                let mut message = message(process, number, tokens);
                message.is_syncing_results |= node.disk.results.synced_us > self.now;
                message.jobs_with_results = node.ended_with_files().count() as u32;
                message.activity = self.setup.has(Feature::Stalls).then(|| node.activity(self.now));
                self.send_beat(agent, replica, conn, message);
            }
            Action::Fetch(jobs) => self.agent_call(agent, Rpc::Fetch(jobs)),
            Action::Launch { set, launches } => {
                let newest = launches.iter().map(|launch| launch.lease.token).max().unwrap_or(0);
                process.max_token = process.max_token.max(newest);
                let wait = self.rng.tail(3_000);
                self.after(wait, Event::Fence { agent, process_epoch, set, launches });
            }
            Action::Extend { token, deadline } => {
                for (_, shim) in node.shims.range_mut((token, 0)..=(token, u32::MAX)) {
                    // This can race: a lease is extended while its rank is being stopped.
                    shim.deadline = shim.deadline.max(deadline);
                }
            }
            Action::Open { token, .. } => {
                let keys: Vec<_> = node.shims.range((token, 0)..=(token, u32::MAX)).map(|(key, _)| *key).collect();
                if let Some(kept) = node.disk.attempts.get_mut(&token) {
                    kept.open = true;
                }
                for key in keys {
                    if let Some(shim) = self.nodes[agent].shims.get_mut(&key) {
                        shim.open = true;
                    }
                    self.shim_looks(agent, key);
                }
            }
            Action::Stop { token, signal, grace_ms } => {
                let keys: Vec<_> = node.shims.range((token, 0)..=(token, u32::MAX)).map(|(key, _)| *key).collect();
                for key in keys {
                    if let Some(shim) = self.nodes[agent].shims.get_mut(&key) {
                        if grace_ms == 0 && shim.watch.is_in_grace() {
                            self.sometimes.hit(crate::sim::coverage::GRACE_CUT);
                        }
                        shim.stop = Some(Stop { signal, grace_ms });
                    }
                    self.shim_looks(agent, key);
                }
            }
            Action::Notice { .. } => {}
            Action::Probe { token, probe } => {
                let event = Box::new(CoreEvent::Probed { token, finding: self.probe(agent, token, &probe) });
                self.after(1_000, Event::Agent { agent, process_epoch, event });
            }
            Action::ProbeServer { token } => self.probe_server(agent, token),
            Action::Limit { token, limit_ms } => {
                let keys: Vec<_> = node.shims.range((token, 0)..=(token, u32::MAX)).map(|(key, _)| *key).collect();
                for key in keys {
                    if let Some(shim) = self.nodes[agent].shims.get_mut(&key) {
                        shim.watch.limit(limit_ms);
                    }
                    self.shim_looks(agent, key);
                }
            }
            Action::Report(items) => {
                let (node_id, epoch) = (process.core.node_id(), process.core.epoch());
                self.agent_call(agent, Rpc::Report(v1::ReportRequest { node_id, epoch, items }));
            }
            Action::Forget(tokens) => {
                node.disk.fence.has_gaps = false;
                for token in tokens {
                    node.disk.fence.forget(token);
                    node.disk.results.begin_sync(token, self.now);
                }
            }
            Action::Leave(_) => {
                self.sometimes.hit("a superseded agent left");
                self.kill_agent(agent);
                // The service manager restarts the agent.
                self.after(1_000_000, Event::StartAgent { agent });
            }
        }
    }

    fn send_beat(&mut self, agent: usize, replica: usize, conn: u64, message: v1::AgentMessage) {
        let now = self.now;
        let lost = self.net.loses(&mut self.rng);
        let late = if lost { self.rng.range(200_000, 10_000_000) } else { 0 };
        let way = self.net.way(&mut self.rng) + late;
        if !self.net.reaches(Endpoint::Agent(agent), Endpoint::Replica(replica)) {
            return;
        }
        let Some(process) = self.nodes[agent].agent.as_deref_mut() else { return };
        let arrives = (now + way).max(process.sent_until + 1);
        process.sent_until = arrives;
        self.after(arrives - now, Event::FromAgent { replica, conn, message });
    }

    fn register(&mut self, agent: usize, listing: AttemptListing) {
        let node = &self.nodes[agent];
        let Some(process) = node.agent.as_deref() else { return };
        let request = v1::RegisterRequest {
            machine: Some(self.facts(agent)),
            max_token: process.max_token,
            fence_new: node.disk.fence.has_gaps,
            running: listing.running,
            finished: listing.finished,
            dead: listing.dead,
            after_epoch: listing.after_epoch,
            instance: Default::default(),
            has_other_name: false,
            ..Default::default()
        };
        self.agent_call(agent, Rpc::Register(Box::new(request), self.secure.key_of(agent)));
    }

    fn agent_call(&mut self, agent: usize, mut rpc: Rpc) {
        self.nodes[agent].disk.results.note_left_files(&mut rpc);
        if let Some(rpc) = self.after_versions(agent, rpc) {
            self.send_call(agent, rpc);
        }
    }

    pub(super) fn send_call(&mut self, agent: usize, rpc: Rpc) {
        let (process_epoch, rpc) = (self.nodes[agent].process_epoch, self.after_checkpoints(agent, rpc));
        self.call(Owner::Agent { agent, process_epoch }, rpc, CALL_TIMEOUT_MS, TRY_TIMEOUT_MS);
    }

    /// Handles the response to an agent's call, or its absence.
    pub fn agent_answered(&mut self, agent: usize, process_epoch: u64, rpc: &Arc<Rpc>, answer: Option<RpcResponse>) {
        let node = &mut self.nodes[agent];
        let Some(process) = node.agent.as_deref_mut() else { return };
        if node.process_epoch != process_epoch {
            return;
        }
        let event = match (&**rpc, answer) {
            (Rpc::Register(..), Some(RpcResponse::Registered(reply))) if reply.node_id == 0 => {
                self.sometimes.hit("a registration was overtaken by another");
                CoreEvent::Overtaken { epoch: reply.epoch }
            }
            (Rpc::Register(..), Some(RpcResponse::Registered(reply))) if reply.wants_history => {
                let unsettled = std::mem::take(&mut process.unsettled);
                return self.agent_call(agent, Rpc::History { parts: self.history(agent, &unsettled), reply });
            }
            (Rpc::Register(..), Some(RpcResponse::Registered(reply))) => {
                self.agent_step(agent, CoreEvent::Undecided(Vec::new()));
                CoreEvent::Registered(reply)
            }
            (Rpc::History { reply, .. }, Some(RpcResponse::Undecided(tokens))) => {
                self.agent_step(agent, CoreEvent::Undecided(tokens));
                CoreEvent::Registered(reply.clone())
            }
            (Rpc::Register(..) | Rpc::History { .. }, _) => CoreEvent::RegisterFailed,
            (Rpc::Report(_), Some(RpcResponse::Reported(refusals))) => CoreEvent::Reported(refusals),
            (Rpc::Report(_), _) => CoreEvent::ReportFailed { stale_epoch: false },
            (Rpc::Fetch(_), Some(RpcResponse::Bodies(bodies))) => CoreEvent::Bodies(bodies),
            (Rpc::Checkpoint { token, serial, then }, answer) => {
                return self.relayed(agent, (*token, *serial), then, answer);
            }
            (Rpc::SyncVersions(request, _), response) => return self.end_sync(agent, request, response),
            (Rpc::Fetch(_), _) => CoreEvent::BodiesFailed,
            (Rpc::Session { session, .. }, answer) => {
                if *session != process.session {
                    return;
                }
                match answer {
                    Some(RpcResponse::Opened { replica, conn }) => {
                        process.conn = Some((replica, conn));
                        process.sent_until = 0;
                        CoreEvent::Connected
                    }
                    _ => {
                        let session = *session;
                        let word = StreamMessage::Closed;
                        return self.after(200_000, Event::ToAgent { agent, process_epoch, session, word });
                    }
                }
            }
            _ => return,
        };
        self.agent_step(agent, event);
    }

    // ------------------------------------------------------------------------------------------------- launcher

    /// First launch step: writes the fence file, with one sync for the batch.
    pub fn fence(&mut self, agent: usize, process_epoch: u64, set: (u32, u64), launches: Vec<Launch>) {
        let now = self.now;
        let node = &mut self.nodes[agent];
        if node.process_epoch != process_epoch {
            return;
        }
        let bad = node.bad_until > now;
        let mut taken = Vec::new();
        let mut failed = Vec::new();
        for launch in launches {
            let lease = &launch.lease;
            let fine = !node.disk.attempts.contains_key(&lease.token)
                && node.disk.fence.check(lease.token, &FenceEntry::from_lease(lease)).is_ok();
            if fine && !bad {
                node.disk.fence.add(lease.token, FenceEntry::from_lease(lease));
                taken.push(launch);
            } else {
                failed.push((launch, true));
            }
        }
        (node.disk.fence.generation, node.disk.fence.index) = set;
        for (launch, node_fault) in failed {
            let why = "the simulated machine refuses".to_owned();
            let rank = RankState::Ended(Outcome::LaunchFailed { node_fault, in_vain: false, why });
            self.launched(agent, process_epoch, &launch, 0, vec![rank; launch.lease.ranks as usize]);
        }
        if !taken.is_empty() {
            let wait = self.rng.tail(2_000);
            self.after(wait, Event::Spawn { agent, process_epoch, launches: taken });
        }
    }

    fn launched(&mut self, agent: usize, process_epoch: u64, launch: &Launch, port: u32, ranks: Vec<RankState>) {
        let wait = self.rng.range(300, 5_000);
        let event = Box::new(CoreEvent::Launched { token: launch.lease.token, port, ranks });
        self.after(wait, Event::Agent { agent, process_epoch, event });
    }

    /// Second launch step: creates the directories and starts the shims.
    pub fn spawn(&mut self, agent: usize, process_epoch: u64, launches: Vec<Launch>) {
        if self.nodes[agent].process_epoch != process_epoch {
            return;
        }
        for launch in launches {
            let lease = launch.lease.clone();
            self.audit_resume(&lease);
            let node = &mut self.nodes[agent];
            let port =
                if launch.open && lease.nodes > 1 { lease.master_port } else { 20_000 + (lease.token % 10_000) as u32 };
            let kept = AttemptDir {
                lease: lease.clone(),
                open: launch.open,
                port,
                boot: node.boot,
                exits: Default::default(),
                checkpoint: None,
                finding: None,
                peer: None,
            };
            node.disk.attempts.insert(lease.token, kept);
            if !launch.body.ready.is_empty() && lease.first_rank == 0 {
                self.choose_server_port(agent, lease.token);
            }
            let grace_ms = lease::grace_ms(&lease);
            let script = Script::parse(&launch.body.argv).map(|script| script.on_node(&lease));
            let Some(script) = script.filter(|script| !script.is_truncated) else {
                self.truth(lease.token).is_broken = true;
                let why = "no such command".to_owned();
                // An I/O error can look like the fault of the node.
                let node_fault = script.is_some() && lease.attempt <= 2;
                let rank = RankState::Ended(Outcome::LaunchFailed { node_fault, in_vain: false, why });
                let ranks = vec![rank; lease.ranks as usize];
                self.launched(agent, process_epoch, &launch, port, ranks);
                continue;
            };
            self.make_work_directory(agent, &lease, &launch.body, script);
            for local in 0..lease.ranks {
                let watch = ShimCore::new(grace_ms, lease.limit_ms);
                let shim = Shim::new(watch, launch.deadline, launch.open, script);
                self.nodes[agent].shims.insert((lease.token, local), shim);
                self.rank_taken_up(agent, (lease.token, local), &lease);
            }
            for local in 0..lease.ranks {
                self.shim_looks(agent, (lease.token, local));
            }
            let rank = if launch.open { RankState::Started } else { RankState::Waiting };
            self.launched(agent, process_epoch, &launch, port, vec![rank; lease.ranks as usize]);
        }
    }

    /// Agent and shims die together. Processes that they leave behind run on until the agent is back.
    pub fn kill_agent_and_shims(&mut self, agent: usize) {
        self.kill_agent(agent);
        let keys: Vec<_> = self.nodes[agent].shims.keys().copied().collect();
        for key in keys {
            self.kill_shim(agent, key);
        }
    }

    /// The driver reports this error of a GPU, and confirms it if it is ambiguous.
    pub fn report_gpu(&mut self, agent: usize, slot: usize, code: u32) {
        let recovery = (!xid::is_memory_error(code)).then_some(xid::Recovery::Immediate(xid::Remedy::Reset));
        let evidence = Evidence { recovery, memory_errors: 1, has_bad_row: false };
        // A new judge has no history, so the time does not matter.
        let (_, judgement) = Judge::default().decide("", code, evidence, std::time::Instant::now());
        let event = HealthEvent {
            gpu_uuid: self.nodes[agent].gpus[slot].clone(),
            slot: slot as u32,
            what: Fault::Xid { code, pid: None },
            judgement,
        };
        let Some(fact) = facts::from_event(&event) else { return };
        self.report_health(agent, vec![fact]);
    }

    /// Stores these facts on the node, and has its agent report them.
    pub(crate) fn report_health(&mut self, agent: usize, facts: Vec<v1::GpuHealthFact>) {
        let node = &mut self.nodes[agent];
        for fact in &facts {
            node.gpu_health[fact.slot as usize].clone_from(&fact.health);
            node.gpu_reasons[fact.slot as usize].clone_from(&fact.reason);
        }
        let Some(process) = node.agent.as_deref() else { return };
        let request = v1::ReportHealthRequest {
            node_id: process.core.node_id(),
            epoch: process.core.epoch(),
            facts,
            ..Default::default()
        };
        self.agent_call(agent, Rpc::Health(request));
    }

    pub(crate) fn facts(&self, agent: usize) -> v1::MachineFacts {
        let machine = &self.nodes[agent];
        let count = machine.gpus.len();
        let gpu = |(slot, uuid): (usize, &String)| v1::GpuFacts {
            uuid: uuid.clone(),
            r#type: if uuid.starts_with("MIG-") { SLICE } else { "a100" }.into(),
            mem_mib: 40_960,
            numa: (slot >= count / 2) as u32,
            health: machine.gpu_health[slot].clone(),
            reason: String::new(),
        };
        v1::MachineFacts {
            name: machine.name.clone(),
            address: format!("{}:1", machine.name),
            host: machine.name.clone(),
            machine_id: vec![agent as u8 + 1; 16].into(),
            boot_id: boot_id(agent, machine.boot).to_vec().into(),
            version: "0".into(),
            gpus: machine.gpus.iter().enumerate().map(gpu).collect(),
            links: Some(v1::MachineLinks {
                gpus: count as u32,
                nvlinks: vec![0; count * count],
                pci: vec![v1::PciClass::Sys as i32; count * count],
                numa: (0..count).map(|slot| (slot >= count / 2) as u32).collect(),
                pcie_mbps: 25_000,
                inter_socket_mbps: 20_000,
                ..Default::default()
            }),
            cores_by_numa: vec![32, 32],
            mem_mib: 512 << 10,
            simulated: true,
            kill: if !self.setup.weak { "pidns" } else { ["weak", "cgroup"][agent % 2] }.into(),
            labels: [("rack".to_owned(), format!("r{}", agent / AGENTS_PER_RACK))].into(),
            enforced: [("memory", "cgroup2"), ("default_memory", if agent % 3 == 2 { "limited" } else { "open" })]
                .map(|(resource, means)| (resource.to_owned(), means.to_owned()))
                .into(),
            devices: [(DEVICE.to_owned(), 0b11)].into(),
            linked_devices: vec![v1::DeviceGroup { device_type: DEVICE.to_owned(), devices: 0b11 }; agent % 2],
            driver: format!("570.{}", machine.boot / 2),
            has_unified_memory: false,
        }
    }
}

pub fn boot_id(agent: usize, boot: u64) -> [u8; 16] {
    ((agent as u128) << 64 | u128::from(boot)).to_be_bytes()
}

fn message(process: &AgentProcess, heartbeat: u64, tokens: Vec<u64>) -> v1::AgentMessage {
    v1::AgentMessage {
        node_id: process.core.node_id(),
        epoch: process.core.epoch(),
        heartbeat,
        cluster_id: process.core.cluster_id().to_owned(),
        tokens,
        desired_index: process.core.seen_index(),
        is_syncing_results: process.core.has_unsettled(),
        ..Default::default()
    }
}
