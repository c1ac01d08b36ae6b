//! Many agents in one process. Each has the real agent's core, session and client, so connections of its own, and starts no
//! process: a job whose command is `true` ends at once, every other one runs until it is stopped or its lease is about
//! to end. A shim sends SIGTERM a grace period before that end, and a late renewal cannot take the signal back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use gpu_agent::agent::core::part::RankState;
use gpu_agent::agent::core::{Action, AttemptListing, Core, Event, Launch, lease};
use gpu_agent::agent::leader_client::session::{LogThrottle, RPC_TIMEOUTS, Session, SessionEvent, for_commit};
use gpu_agent::clock::boot_ms;
use gpu_agent::ipc::record::{Cause, Exit, Outcome, ResourceUsage};
use proto::client::Jitter;
use proto::{Client, Identity, reason, v1};
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use trust::{Ca, Certificate, Key, Tls};

const GPUS: usize = 8;
const NODES_PER_RACK: usize = 32;
const PORT: u32 = 29_500;
const GPU_SAMPLE_INTERVAL_MS: u64 = 10_000;
/// The jobs of this node leave their GPUs idle.
const IDLE_NODE: usize = 0;

/// Gets a new node's certificate from a secure cluster.
pub async fn enroll(client: &Client, ca: Ca, join_token: &str) -> Result<Tls, Box<dyn std::error::Error>> {
    let key = Key::generate()?;
    let request = v1::AcceptRequest { secret: join_token.to_owned(), public_key: key.public().into(), replica: false };
    let chain = client.accept(request).await?.certificates.iter().map(|der| der.to_vec()).collect();
    Ok(Tls::for_machine(ca, &Certificate { chain, key })?)
}

/// The agents end when this is dropped.
pub struct Fleet {
    machines: Vec<Arc<AgentStats>>,
    _agents: JoinSet<()>,
}

/// The counters of one agent.
#[derive(Default)]
struct AgentStats {
    /// When a heartbeat was last acknowledged, by [`boot_ms`]; 0 = never.
    acknowledged_ms: AtomicU64,
    running: AtomicU64,
    started: AtomicU64,
    terminated: AtomicU64,
}

/// The totals over all agents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct FleetStats {
    /// The number of agents with an acknowledged heartbeat, and the age of the oldest of their last acknowledgements.
    pub heard: u64,
    pub longest_silence_ms: u64,
    /// Counts of attempts: running, ever started, and stopped because their lease was not renewed in time.
    pub running: u64,
    pub started: u64,
    pub terminated: u64,
}

impl Fleet {
    /// Starts an agent for each certificate (`None` in an open cluster), one after the other within `spread`. Their names
    /// count from `first`: `n00000`, `n00001` ...
    pub fn start(
        servers: &[String],
        identity: &Identity,
        first: usize,
        certificates: Vec<Option<Tls>>,
        spread: Duration,
    ) -> Self {
        let agents = certificates.len();
        let machines: Vec<Arc<AgentStats>> = (0..agents).map(|_| Arc::default()).collect();
        let mut tasks = JoinSet::new();
        for (index, (figures, tls)) in machines.iter().zip(certificates).enumerate() {
            let ca = tls.as_ref().map(|tls| tls.ca().to_string()).unwrap_or_default();
            let client = Client::new(servers.to_vec(), identity.clone().trusting(tls)).with_patience(RPC_TIMEOUTS);
            let (figures, wait) = (figures.clone(), spread.mul_f64(index as f64 / agents as f64));
            tasks.spawn(async move {
                tokio::time::sleep(wait).await;
                tokio::select! {
                    () = client.keep_standby_connections() => {}
                    () = run(first + index, client.clone(), ca, figures) => {}
                }
            });
        }
        Self { machines, _agents: tasks }
    }

    pub fn census(&self) -> FleetStats {
        let (now, mut all) = (boot_ms(), FleetStats::default());
        for machine in &self.machines {
            let acknowledged_ms = machine.acknowledged_ms.load(Relaxed);
            if acknowledged_ms > 0 {
                all.heard += 1;
                all.longest_silence_ms = all.longest_silence_ms.max(now.saturating_sub(acknowledged_ms));
            }
            all.running += machine.running.load(Relaxed);
            all.started += machine.started.load(Relaxed);
            all.terminated += machine.terminated.load(Relaxed);
        }
        all
    }
}

/// An attempt's part that runs or waits at the barrier.
struct Part {
    ranks: u32,
    deadline: u64,
    grace_ms: u64,
    ends_at_once: bool,
    has_started: bool,
}

impl Part {
    /// When its shim would send SIGTERM, unless the lease is renewed.
    fn sigterm_at(&self) -> u64 {
        self.deadline.saturating_sub(self.grace_ms)
    }
}

struct Agent {
    number: usize,
    core: Core,
    client: Client,
    ca: String,
    session: Option<Session>,
    sessions: u64,
    parts: BTreeMap<u64, Part>,
    max_token: u64,
    events: mpsc::UnboundedSender<Event>,
    session_events: mpsc::Sender<(u64, SessionEvent)>,
    figures: Arc<AgentStats>,
}

async fn run(number: usize, client: Client, ca: String, figures: Arc<AgentStats>) {
    let (events, mut inbox) = mpsc::unbounded_channel();
    let (session_events, mut messages) = mpsc::channel(16);
    let (core, parts) = (Core::new((0, 0)), BTreeMap::new());
    let mut agent = Agent {
        number,
        core,
        client,
        ca,
        session: None,
        sessions: 0,
        parts,
        max_token: 0,
        events,
        session_events,
        figures,
    };
    loop {
        let now = boot_ms();
        let wake = agent.parts.values().map(Part::sigterm_at).fold(agent.core.next_wake(now), u64::min);
        let event = tokio::select! {
            Some(event) = inbox.recv() => Some(event),
            Some((session, session_event)) = messages.recv() => agent.on_session_event(session, session_event),
            () = tokio::time::sleep(Duration::from_millis(wake.saturating_sub(now))) => Some(Event::Tick),
        };
        let now = boot_ms();
        agent.terminate_overdue(now);
        for action in event.map(|event| agent.core.step(event, now)).unwrap_or_default() {
            if let Action::Leave(why) = &action {
                eprintln!("{} ends: {why}", name(number));
                return;
            }
            agent.act(action);
        }
        agent.client.set_jitter(Jitter::new(agent.core.max_jitter(), agent.core.time_to_renew(now)));
        agent.figures.running.store(agent.parts.values().filter(|part| part.has_started).count() as u64, Relaxed);
    }
}

impl Agent {
    fn on_session_event(&mut self, number: u64, session_event: SessionEvent) -> Option<Event> {
        let session = self.session.as_mut().filter(|session| session.number == number)?;
        Some(match session_event {
            SessionEvent::Opened(stream) => {
                session.stream = Some(stream);
                Event::Connected
            }
            SessionEvent::Message(message) => {
                if matches!(&message.what, Some(v1::leader_message::What::Ack(ack)) if ack.heartbeat > 0) {
                    self.figures.acknowledged_ms.store(boot_ms(), Relaxed);
                }
                Event::FromLeader(message)
            }
            SessionEvent::Closed | SessionEvent::Removed(_) => {
                session.stream = None;
                Event::Disconnected
            }
        })
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Register(listing) => self.register(listing),
            Action::Doubt => self.session.iter().for_each(Session::doubt),
            Action::Connect => {
                self.sessions += 1;
                let (hello, session_events) = (self.message(0, Vec::new()), self.session_events.clone());
                self.session =
                    Some(Session::open(&self.client, hello, self.sessions, session_events, LogThrottle::default()));
            }
            Action::Heartbeat { number, tokens } => {
                if let Some(session) = &self.session {
                    session.send(self.message(number, tokens));
                }
            }
            Action::Fetch(job_ids) => self.spawn_rpc(|client| async move {
                let fetched = client.fetch_bodies(v1::FetchBodiesRequest { job_ids }).await;
                fetched.map_or(Event::BodiesFailed, |reply| Event::Bodies(reply.bodies))
            }),
            Action::Report(items) => {
                let request = v1::ReportRequest { node_id: self.core.node_id(), epoch: self.core.epoch(), items };
                self.spawn_rpc(|client| async move {
                    match for_commit(&client).report(request).await {
                        Ok(reply) => Event::Reported(reply.refusals),
                        Err(error) => Event::ReportFailed { stale_epoch: error.reason() == reason::EPOCH_STALE.name },
                    }
                });
            }
            Action::Launch { launches, .. } => launches.into_iter().for_each(|launch| self.launch(launch)),
            Action::Extend { token, deadline } => {
                self.parts.entry(token).and_modify(|part| part.deadline = deadline);
            }
            Action::Probe { token, .. } => {
                let _ = self.events.send(Event::Probed { token, finding: v1::Finding::Unspecified });
            }
            Action::Open { token, .. } => self.start(token),
            Action::Stop { token, signal, .. } => self.end(token, Exit { code: 0, signal }, Cause::Stopped),
            // These nodes have no container runtime, and the leader enforces time limits.
            Action::Contain { .. }
            | Action::ProbeServer { .. }
            | Action::Notice { .. }
            | Action::Limit { .. }
            | Action::Forget(_)
            | Action::Leave(_) => {}
        }
    }

    fn register(&self, AttemptListing { running, finished, dead, after_epoch }: AttemptListing) {
        let (machine, max_token) = (Some(facts(self.number)), self.max_token);
        let request =
            v1::RegisterRequest { machine, max_token, running, finished, dead, after_epoch, ..Default::default() };
        self.spawn_rpc(|client| async move {
            match for_commit(&client).register(request).await {
                Ok(reply) if reply.node_id == 0 => Event::Overtaken { epoch: reply.epoch },
                Ok(reply) => Event::Registered(reply),
                Err(_) => Event::RegisterFailed,
            }
        });
    }

    fn spawn_rpc<F: Future<Output = Event> + Send + 'static>(&self, call: impl FnOnce(Client) -> F) {
        let (answer, events) = (call(self.client.clone()), self.events.clone());
        tokio::spawn(async move { events.send(answer.await).is_ok() });
    }

    fn launch(&mut self, Launch { lease, body, deadline, open, .. }: Launch) {
        let token = lease.token;
        self.max_token = self.max_token.max(token);
        let (grace_ms, ends_at_once) = (lease::grace_ms(&lease), body.argv == ["true"]);
        self.parts.insert(token, Part { ranks: lease.ranks, deadline, grace_ms, ends_at_once, has_started: false });
        let rank = if open { RankState::Started } else { RankState::Waiting };
        let _ = self.events.send(Event::Launched { token, port: PORT, ranks: vec![rank; lease.ranks as usize] });
        if open {
            self.start(token);
        }
    }

    fn start(&mut self, token: u64) {
        let Some(part) = self.parts.get_mut(&token) else { return };
        part.has_started = true;
        let (ranks, ends_at_once) = (part.ranks, part.ends_at_once);
        self.figures.started.fetch_add(1, Relaxed);
        self.report_ranks(token, ranks, &RankState::Started);
        if ends_at_once {
            self.end(token, Exit { code: 0, signal: 0 }, Cause::Own);
        }
    }

    fn end(&mut self, token: u64, exit: Exit, cause: Cause) {
        let Some(part) = self.parts.remove(&token) else { return };
        let outcome = match part.has_started {
            true => Outcome::Exited { exit, cause, at: boot_ms(), used: ResourceUsage::default() },
            false => Outcome::NeverStarted,
        };
        self.report_ranks(token, part.ranks, &RankState::Ended(outcome));
    }

    fn terminate_overdue(&mut self, now: u64) {
        let over: Vec<u64> =
            self.parts.iter().filter(|(_, part)| part.sigterm_at() <= now).map(|(token, _)| *token).collect();
        for token in over {
            self.figures.terminated.fetch_add(1, Relaxed);
            self.end(token, Exit { code: 0, signal: 15 }, Cause::LeaseEnd);
        }
    }

    fn report_ranks(&self, token: u64, ranks: u32, rank: &RankState) {
        for local in 0..ranks {
            let _ = self.events.send(Event::Rank { token, local, rank: rank.clone() });
        }
    }

    fn message(&self, heartbeat: u64, tokens: Vec<u64>) -> v1::AgentMessage {
        v1::AgentMessage {
            node_id: self.core.node_id(),
            epoch: self.core.epoch(),
            heartbeat,
            cluster_id: self.core.cluster_id().to_owned(),
            tokens,
            desired_index: self.core.seen_index(),
            remark: String::new(),
            ca: self.ca.clone(),
            uses_ca: !self.ca.is_empty(),
            takes_changes: true,
            is_syncing_results: false,
            jobs_with_results: 0,
            keep_output_ms: 0,
            activity: self.activity(),
            loads: self.loads(),
            host_load: None,
        }
    }

    /// Every job prints once a second.
    fn activity(&self) -> Option<v1::ActivityReport> {
        let started = self.parts.iter().filter(|(_, part)| part.has_started);
        let parts: Vec<_> = started
            .map(|(token, part)| v1::PartActivity {
                token: *token,
                ranks: part.ranks,
                silent_ms: 500,
                output_silent_ms: Some(500),
                active_seconds: 600,
                longest_pause_ms: 1_000,
                stacks_dumped: false,
            })
            .collect();
        (!parts.is_empty()).then_some(v1::ActivityReport { age_ms: 1_000, parts })
    }

    fn loads(&self) -> Vec<v1::GpuLoad> {
        let is_idle = self.parts.is_empty() || self.number == IDLE_NODE;
        let sample = boot_ms() / GPU_SAMPLE_INTERVAL_MS;
        let noise = (sample % 10) as u32;
        let load = |slot| v1::GpuLoad {
            slot,
            busy_pct: Some(if is_idle { 0 } else { 90 + noise }),
            idle_ms: is_idle.then_some(sample * GPU_SAMPLE_INTERVAL_MS),
            used_mib: 16_384,
            power_mw: Some(500_000 + noise),
            celsius: Some(60 + noise),
        };
        (0..GPUS as u32).map(load).collect()
    }
}

fn name(number: usize) -> String {
    format!("n{number:05}")
}

/// A machine with eight GPUs behind a switch. Its output can't be read: nothing listens at its address.
fn facts(number: usize) -> v1::MachineFacts {
    let numa = |slot: usize| u32::from(slot >= GPUS / 2);
    let gpu = |slot: usize| v1::GpuFacts {
        uuid: format!("GPU-{number:08x}-0000-0000-0000-{slot:012x}"),
        r#type: "h100".into(),
        mem_mib: 81_920,
        numa: numa(slot),
        health: "OK".into(),
        reason: String::new(),
    };
    let id = (number as u128 + 1).to_be_bytes().to_vec();
    v1::MachineFacts {
        name: name(number),
        address: "127.0.0.1:1".into(),
        host: "127.0.0.1".into(),
        machine_id: id.clone().into(),
        boot_id: id.into(),
        version: env!("CARGO_PKG_VERSION").into(),
        gpus: (0..GPUS).map(gpu).collect(),
        links: Some(v1::MachineLinks {
            gpus: GPUS as u32,
            nvlinks: (0..GPUS * GPUS).map(|at| if at / GPUS == at % GPUS { 0 } else { 18 }).collect(),
            pci: vec![v1::PciClass::Sys as i32; GPUS * GPUS],
            nvlink_mbps_per_link: 25_000,
            nvswitch: true,
            numa: (0..GPUS).map(numa).collect(),
            pcie_mbps: 50_000,
            inter_socket_mbps: 20_000,
            ..Default::default()
        }),
        cores_by_numa: vec![56, 56],
        mem_mib: 2 << 20,
        simulated: true,
        kill: "pidns".into(),
        labels: [("rack".to_owned(), format!("r{:03}", number / NODES_PER_RACK))].into(),
        ..Default::default()
    }
}
