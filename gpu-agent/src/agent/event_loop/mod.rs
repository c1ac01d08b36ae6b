//! The shell around the pure core: one loop that turns the core's actions into I/O, and the results into events. The
//! loop never waits for a file.

mod attempt_lifecycle;
mod attempt_log;
mod node_health;
mod probes;
mod registration;
mod startup;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, mpsc as blocking};
use std::time::Duration;

use futures::future::BoxFuture;
use proto::client::{Client, Identity as Caller, Jitter};
use proto::v1;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;

use super::containers::Containers;
use super::core::part::RankState;
use super::core::{Action, Core, Event};
use super::data_dir::attempts::Attempts;
use super::data_dir::disk_gc::DiskStatus;
use super::data_dir::io_watchdog::{IoRuntime, IoWatchdog};
use super::files::staging::{Placement, Uploads};
use super::health::dir_access::DirAccess;
use super::health::driver_upgrade::DriverMonitor;
use super::health::gpu_monitor::GpuMonitor;
use super::health::gpu_shares::Shares;
use super::health::host_load;
use super::health::launch_check::LaunchCheck;
use super::health::other_agents::OtherAgents;
use super::health::prolog_epilog::PrologEpilog;
use super::health::report_queue::HealthReports;
use super::health::unisolated_gpus::UnisolatedGpus;
use super::health::unkillable::UnkillableMonitor;
use super::health::warnings::{self, ClockSkew};
use super::launch::accounts::Accounts;
use super::launch::launcher::LauncherRequest;
use super::launch::ports::Ports;
use super::launch::preflight_policy::Preflight;
use super::launch::rendezvous::UnreachablePeer;
use super::launch::shims::Shims;
use super::launch::zygote_client::Zygote;
use super::leader_client::advertised_address::AdvertisedAddress;
use super::leader_client::cert_renewal::CertRenewal;
use super::leader_client::checkpoint_relay::CheckpointRelay;
use super::leader_client::history::History;
use super::leader_client::identity::{Identity, Joined};
use super::leader_client::reports;
use super::leader_client::session::{LogThrottle, Session, SessionEvent, for_commit, with_advice};
use super::node::privileges;
use super::port_guard::PortGuard;
use super::server::authorization::ClusterTime;
use super::server::live_usage::UsageMeter;
use super::server::logs::NodeServer;
use super::server::readiness_probe;
use super::shutdown::{self, Shutdown, Stage};
use super::stalls::ActivityMonitor;
use super::{Error, ExitReason, Options};
use crate::clock::{self, boot_ms};
use crate::discovery::GpuBackend;
use crate::ipc::record::Outcome;
use attempt_lifecycle::DelayedLaunch;

/// How long an exiting agent waits for its fence file.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Messages of sessions that wait for the loop.
const MAX_SESSION_MESSAGES: usize = 64;

/// Runs an agent until `stop` resolves or another agent takes its place. Jobs outlive it. `stop` is first polled when the
/// agent has started. Must be called within a multi-threaded tokio runtime.
///
/// The futures are boxed so that the agent is compiled here, and not again for each caller.
pub fn run<'a>(
    options: Options,
    stop: impl Future<Output = ()> + Send + 'a,
) -> BoxFuture<'a, Result<ExitReason, Error>> {
    fn boxed(options: Options, stop: BoxFuture<'_, ()>) -> BoxFuture<'_, Result<ExitReason, Error>> {
        Box::pin(event_loop(options, stop))
    }
    boxed(options, Box::pin(stop))
}

async fn event_loop(options: Options, mut stop: BoxFuture<'_, ()>) -> Result<ExitReason, Error> {
    let mut agent = Agent::start(options).await?;
    // Once there is a reason to leave, the loop runs on until the drain ends, so that the node stays in service.
    let mut leaving = None;
    let mut drain = Box::pin(agent.server.drain.clone().run());
    loop {
        let now = boot_ms();
        if agent.advance_shutdown(now) {
            agent.finish().await;
            return Ok(ExitReason::Stopped);
        }
        let wait = Duration::from_millis(agent.core.next_wake(now).saturating_sub(now));
        let wait = if agent.shutdown.is_some() { wait.min(shutdown::POLL_INTERVAL) } else { wait };
        let event = tokio::select! {
            () = &mut stop, if leaving != Some(ExitReason::Stopped) => {
                leaving = Some(ExitReason::Stopped);
                None
            }
            () = &mut drain, if leaving.is_some() => {
                agent.finish().await;
                return Ok(leaving.unwrap_or(ExitReason::Stopped));
            }
            () = agent.options.shutdown.notified() => {
                let grace_ms = agent.core.unsettled(now).values().map(|part| part.grace_ms).max().unwrap_or(0);
                agent.shutdown = Some(Shutdown::new(grace_ms, boot_ms()));
                Some(Event::Tick)
            }
            Some(event) = agent.inbox.events.recv() => Some(event),
            Some((number, session_event)) = agent.inbox.sessions.recv() => agent.heard(number, session_event),
            () = agent.gpu_signal.notified() => {
                agent.take_health();
                None
            }
            Some(reply) = agent.inbox.health.recv() => {
                agent.health_reported(reply);
                None
            }
            Some(error) = agent.inbox.refusals.recv() => match agent.handle_rejection(error)? {
                Some(left) => {
                    agent.finish().await;
                    return Ok(left);
                }
                None => Some(Event::RegisterFailed),
            },
            Some(held_up) = agent.inbox.held_up.recv() => agent.admitted(held_up)?,
            Some(error) = agent.inbox.failures.recv() => return Err(error),
            () = agent.renewal.done.notified() => {
                leaving.get_or_insert(ExitReason::Readmitted);
                None
            }
            // The agent of `ares dev` shares its process, and cannot restart.
            () = agent.gpus_changed.notified(), if !agent.options.awake => {
                tracing::info!("the GPUs have changed: restarting to register them; jobs keep running");
                leaving.get_or_insert(ExitReason::GpusChanged);
                None
            }
            () = tokio::time::sleep(wait) => Some(Event::Tick),
        };
        let events = agent.gather(event)?;
        if events.is_empty() {
            continue;
        }
        let news_of: Vec<u64> = events.iter().filter_map(Event::rank_event_token).collect();
        news_of.iter().for_each(|token| agent.server.rank_changes.announce(*token));
        let probed_token = |event: &Event| if let Event::Probed { token, .. } = event { Some(*token) } else { None };
        let probed: Vec<u64> = events.iter().filter_map(probed_token).collect();
        if !news_of.is_empty() || !probed.is_empty() {
            // A GPU error may have caused the exit, in which case the job is not to blame.
            agent.take_health();
        }
        events.iter().filter_map(Event::started_token).for_each(|token| agent.save_peer(token));
        let actions = agent.core.steps(events, boot_ms());
        agent.client.set_jitter(Jitter::new(agent.core.max_jitter(), agent.core.time_to_renew(boot_ms())));
        probed.into_iter().for_each(|token| agent.save_finding(token));
        news_of.into_iter().for_each(|token| agent.start_epilog(token));
        for action in actions {
            if let Some(left) = agent.act(action)? {
                agent.finish().await;
                return Ok(left);
            }
        }
        agent.attempt_log.log_ends(&agent.core);
        agent.follow_address();
        agent.report_health();
    }
}

/// How the agent's tasks and threads reach its loop.
struct Senders {
    events: mpsc::UnboundedSender<Event>,
    /// By the number of the session.
    sessions: mpsc::Sender<(u64, SessionEvent)>,
    refusals: mpsc::Sender<Error>,
    /// Errors of the launcher for which the agent must exit.
    failures: mpsc::UnboundedSender<Error>,
    /// The response to a health report; `None` if there was none.
    health: mpsc::UnboundedSender<Option<v1::ReportHealthReply>>,
    /// Delayed launches whose checks have finished.
    held_up: mpsc::UnboundedSender<DelayedLaunch>,
}

/// The loop's ends of the same channels.
struct Inbox {
    events: mpsc::UnboundedReceiver<Event>,
    sessions: mpsc::Receiver<(u64, SessionEvent)>,
    refusals: mpsc::Receiver<Error>,
    failures: mpsc::UnboundedReceiver<Error>,
    health: mpsc::UnboundedReceiver<Option<v1::ReportHealthReply>>,
    held_up: mpsc::UnboundedReceiver<DelayedLaunch>,
}

fn channels() -> (Senders, Inbox) {
    let (events, all_events) = mpsc::unbounded_channel();
    let (sessions, all_sessions) = mpsc::channel(MAX_SESSION_MESSAGES);
    let (refusals, all_refusals) = mpsc::channel(1);
    let (failures, all_failures) = mpsc::unbounded_channel();
    let (health, all_health) = mpsc::unbounded_channel();
    let (held_up, all_held_up) = mpsc::unbounded_channel();
    let inbox = Inbox {
        events: all_events,
        sessions: all_sessions,
        refusals: all_refusals,
        failures: all_failures,
        health: all_health,
        held_up: all_held_up,
    };
    (Senders { events, sessions, refusals, failures, health, held_up }, inbox)
}

struct Agent {
    options: Options,
    identity: Identity,
    joined: Joined,
    core: Core,
    client: Client,
    facts: v1::MachineFacts,
    fence_new: bool,
    /// Recovered attempts without a PID namespace, and the name of their containment.
    weakly_held: BTreeMap<u64, &'static str>,
    /// Highest token ever started here.
    max_token: u64,
    shims: Shims,
    attempts: Attempts,
    attempt_log: attempt_log::AttemptLog,
    activity: ActivityMonitor,
    checkpoints: CheckpointRelay,
    history: History,
    ports: Arc<Mutex<Ports>>,
    port_guard: PortGuard,
    orders: blocking::Sender<LauncherRequest>,
    senders: Senders,
    inbox: Inbox,
    troubles: LogThrottle,
    session: Option<Session>,
    /// How many sessions were opened: the number of the newest.
    sessions: u64,
    /// The joined cluster's id, shared with the log service.
    cluster: Arc<Mutex<String>>,
    backend: Arc<dyn GpuBackend>,
    /// GPU UUIDs in CUDA's order.
    in_order: Arc<Mutex<Vec<String>>>,
    gpu_signal: Arc<Notify>,
    gpus_changed: Arc<Notify>,
    disk: DiskStatus,
    files: IoWatchdog,
    neighbours: OtherAgents,
    driver: DriverMonitor,
    shares: watch::Sender<Shares>,
    conditions: GpuMonitor,
    meter: UsageMeter,
    turnover: PrologEpilog,
    /// Runs the tasks that may wait for a file.
    lane: IoRuntime,
    server: NodeServer,
    health: HealthReports,
    /// The unreported faults that are persisted for the next agent.
    persisted_faults: Vec<v1::GpuHealthFact>,
    looks: Vec<JoinHandle<()>>,
    home: AdvertisedAddress,
    launch_check: LaunchCheck,
    undying: UnkillableMonitor,
    clock: ClockSkew,
    time: ClusterTime,
    renewal: CertRenewal,
    accounts: Accounts,
    needs: Preflight,
    forker: Zygote,
    access: DirAccess,
    unreached: UnreachablePeer,
    containers: Containers,
    shutdown: Option<Shutdown>,
    /// The task of [`Stage::Replicating`].
    replication: Option<JoinHandle<()>>,
    uploads: Arc<Uploads>,
    /// Why no job may start here, as found at the agent's start.
    no_jobs: Option<privileges::JobsDisabled>,
    unisolated: UnisolatedGpus,
}

impl Agent {
    /// The events for the core's next step: this one, and after a rank event those that are already queued.
    fn gather(&mut self, mut next: Option<Event>) -> Result<Vec<Event>, Error> {
        let mut events = Vec::new();
        while let Some(event) = next {
            next = event.rank_event_token().and_then(|_| self.inbox.events.try_recv().ok());
            if self.note(&event)? {
                events.push(event);
            }
        }
        Ok(events)
    }

    /// Updates the shell's own state for an event. False = the event is sent again once that state is on disk.
    fn note(&mut self, event: &Event) -> Result<bool, Error> {
        match event {
            Event::Registered(reply) => {
                self.identity.membership.check(&self.joined.cluster, &reply.cluster_id)?;
                let joined = Joined {
                    cluster: reply.cluster_id.clone(),
                    name: self.facts.name.clone(),
                    generation: self.joined.generation.max(reply.incarnation),
                };
                if self.joined != joined {
                    // This is rare. It must be on disk, since a restarted agent must know which generation of its
                    // cluster it followed.
                    self.joined = joined.clone();
                    let _ = self.orders.send(LauncherRequest::Join(joined, reply.clone()));
                    return Ok(false);
                }
                self.cluster.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).clone_from(&reply.cluster_id);
                if self.core.cluster_id().is_empty() {
                    // From the first registration on, every call names the cluster.
                    let caller =
                        Caller::new(&reply.cluster_id, self.options.join_token.expose()).map_err(Error::Refused)?;
                    self.client.introduce(caller);
                }
                // The fence file has all that starts from now on.
                self.fence_new = false;
                tracing::info!(node = reply.node_id, epoch = reply.epoch, name = %self.facts.name, "registered");
            }
            Event::Launched { token, ranks, .. } => {
                tracing::debug!(token, ?ranks, "launched");
                if ranks
                    .iter()
                    .any(|rank| matches!(rank, RankState::Ended(Outcome::LaunchFailed { node_fault: true, .. })))
                {
                    self.launch_check.request_recheck();
                    let forker = self.forker.clone();
                    self.lane.handle.spawn_blocking(move || forker.renew());
                    self.containers.request_recheck(*token);
                }
            }
            Event::Rank { rank: RankState::Ended(Outcome::LaunchFailed { node_fault: true, .. }), .. } => {
                self.launch_check.request_recheck();
            }
            Event::Equipped(program) => self.label(*program),
            // The attempt may have a share whose neighbour ends next.
            Event::Found { token, part, .. } if part.is_alive() => self.turnover.adopt(*token, &part.gpus),
            _ => {}
        }
        Ok(true)
    }

    /// Turns a session's message into an event; messages of older sessions are ignored.
    fn heard(&mut self, number: u64, session_event: SessionEvent) -> Option<Event> {
        let session = self.session.as_mut().filter(|session| session.number == number)?;
        Some(match session_event {
            SessionEvent::Opened(stream) => {
                let hidden = stream.leader.as_ref().and_then(|leader| warnings::unreachable(&self.options, leader));
                if let Some(why) = hidden.filter(|why| self.troubles.should_log(why)) {
                    tracing::warn!("this machine can't be reached: {why}");
                }
                session.stream = Some(stream);
                self.health.resend_now();
                self.checkpoints.managed.report_inputs();
                Event::Connected
            }
            SessionEvent::Message(v1::LeaderMessage {
                what: Some(v1::leader_message::What::CheckpointsChanged(changed)),
            }) => {
                self.checkpoints.managed.request_sync(changed.jobs);
                return None;
            }
            SessionEvent::Message(message) => {
                if let Some(v1::leader_message::What::Ack(ack)) = &message.what {
                    self.clock.compare(clock::wall_ms(), ack.wall_unix_ms);
                    self.time.update(ack.wall_unix_ms);
                    self.activity.request_stacks(&ack.dump_stacks);
                    if let Ok(members) = ack.members.parse() {
                        self.client.learn(members);
                    }
                    self.client.shut_out(&ack.removed_replicas);
                    self.renewal.handle_request(ack, &self.client, &self.lane.handle);
                }
                Event::FromLeader(message)
            }
            SessionEvent::Closed => {
                session.stream = None;
                Event::Disconnected
            }
            SessionEvent::Removed(error) => {
                let _ = self.senders.refusals.try_send(Error::Refused(error));
                return None;
            }
        })
    }

    fn act(&mut self, action: Action) -> Result<Option<ExitReason>, Error> {
        match action {
            Action::Register(listing) => self.register(listing),
            Action::Doubt => self.session.iter().for_each(Session::doubt),
            Action::Connect => {
                self.sessions += 1;
                let (hello, sender) = (self.message(0, Vec::new()), self.senders.sessions.clone());
                self.session = Some(Session::open(&self.client, hello, self.sessions, sender, self.troubles.clone()));
            }
            Action::Heartbeat { number, tokens } => {
                if let Some(session) = &self.session {
                    session.send(self.message(number, tokens));
                }
            }
            Action::Fetch(job_ids) => self.fetch(job_ids),
            Action::Contain { token, node_rank, body, restores } => {
                self.attempt_log.start(&self.core, token, &body.user);
                let placement = Placement { token, node_id: self.core.node_id(), node_rank };
                self.uploads.prepare(placement, *body, restores, self.containers.clone())
            }
            Action::Launch { set, launches } => self.launch(set, launches),
            Action::Extend { token, deadline } => self.shims.extend(token, deadline),
            Action::Open { token, nodes, master_addr, master_port, server_port } => {
                self.open(token, nodes, (&master_addr, master_port), server_port);
            }
            Action::Stop { token, signal, grace_ms } => self.shims.stop(token, signal, grace_ms),
            Action::Notice { token, text } => self.shims.notice(token, text),
            Action::Limit { token, limit_ms } => self.shims.limit(token, limit_ms),
            Action::Probe { token, probe } => self.probe(token, probe),
            Action::ProbeServer { token } => self.probe_server(token),
            Action::Report(items) => self.report(items),
            Action::Forget(tokens) => {
                let had_any = !self.weakly_held.is_empty();
                self.weakly_held.retain(|token, _| !tokens.contains(token));
                if had_any && self.weakly_held.is_empty() {
                    let _ = self.senders.events.send(Event::Regained);
                }
                self.turnover.forget(&tokens);
                self.uploads.forget(&tokens);
                self.containers.forget(&tokens);
                let _ = self.orders.send(LauncherRequest::Forget(tokens));
            }
            Action::Leave(why) => return Ok(Some(ExitReason::Superseded(why))),
        }
        Ok(None)
    }

    fn message(&self, heartbeat: u64, tokens: Vec<u64>) -> v1::AgentMessage {
        v1::AgentMessage {
            node_id: self.core.node_id(),
            epoch: self.core.epoch(),
            heartbeat,
            cluster_id: self.core.cluster_id().to_owned(),
            tokens,
            desired_index: self.core.seen_index(),
            remark: self.remark(),
            ca: self.renewal.ca(),
            uses_ca: self.renewal.is_certified(),
            takes_changes: true,
            is_syncing_results: self.core.has_unsettled() || self.uploads.is_syncing_results(),
            jobs_with_results: self.disk.jobs_with_results(),
            keep_output_ms: self.options.reported_keep_ms(),
            activity: self.activity.report(),
            loads: self.conditions.last_loads(&self.facts.gpus),
            host_load: host_load::read(),
        }
    }

    fn report(&self, items: Vec<v1::ReportItem>) {
        let request = v1::ReportRequest { node_id: self.core.node_id(), epoch: self.core.epoch(), items };
        let (client, events, troubles) = (for_commit(&self.client), self.senders.events.clone(), self.troubles.clone());
        let checkpoints = self.checkpoints.clone();
        tokio::spawn(async move {
            let event = match reports::report(&client, &checkpoints, request).await {
                Ok(reply) => Event::Reported(reply.refusals),
                Err(error) => {
                    if troubles.should_log(&format!("report: {error}")) {
                        tracing::warn!(error = with_advice(&error), "failed to deliver a report");
                    }
                    Event::ReportFailed { stale_epoch: error.reason() == proto::reason::EPOCH_STALE.name }
                }
            };
            let _ = events.send(event);
        });
    }

    fn probe_server(&self, token: u64) {
        let (attempts, events) = (self.attempts.clone(), self.senders.events.clone());
        self.lane.handle.spawn(async move {
            let outcome = readiness_probe::probe(&attempts, token).await;
            let _ = events.send(Event::ServerProbed { token, outcome });
        });
    }

    fn fetch(&self, job_ids: Vec<u64>) {
        let (client, events, troubles) = (self.client.clone(), self.senders.events.clone(), self.troubles.clone());
        tokio::spawn(async move {
            let event = match client.fetch_bodies(v1::FetchBodiesRequest { job_ids }).await {
                Ok(reply) => Event::Bodies(reply.bodies),
                Err(error) => {
                    if troubles.should_log(&format!("bodies: {error}")) {
                        tracing::warn!(error = with_advice(&error), "failed to fetch job bodies");
                    }
                    Event::BodiesFailed
                }
            };
            let _ = events.send(event);
        });
    }

    /// Continues the node's shutdown, if there is one, and returns whether the agent can exit.
    fn advance_shutdown(&mut self, now: u64) -> bool {
        let Some(shutdown) = &mut self.shutdown else { return false };
        let is_complete = match shutdown.stage {
            Stage::Draining => self.health.is_acknowledged(),
            Stage::Stopping => {
                self.shims.terminate_all();
                self.shims.pids().is_empty() && !self.checkpoints.managed.is_sealing()
            }
            Stage::Reporting | Stage::Done => self.core.unsettled(now).is_empty(),
            Stage::Replicating => {
                let start = || tokio::spawn(self.checkpoints.managed.clone().await_release());
                self.replication.get_or_insert_with(start).is_finished() && !self.uploads.is_syncing_results()
            }
        };
        shutdown.advance(is_complete, now);
        shutdown.stage == Stage::Done
    }

    async fn finish(&mut self) {
        self.looks.iter().chain(&self.replication).for_each(JoinHandle::abort);
        self.session = None;
        let (done, finished) = blocking::channel();
        if self.orders.send(LauncherRequest::Finish(done)).is_ok() {
            let _ = tokio::task::spawn_blocking(move || finished.recv_timeout(SHUTDOWN_TIMEOUT)).await;
        }
    }
}

impl Drop for Agent {
    /// The launcher and the disk GC each hold a sender to the other, so one must be stopped explicitly.
    fn drop(&mut self) {
        let (done, _) = blocking::channel();
        let _ = self.orders.send(LauncherRequest::Finish(done));
    }
}
