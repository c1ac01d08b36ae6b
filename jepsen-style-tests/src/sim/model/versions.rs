//! Managed checkpoints: jobs that save, and the disk and calls around each agent's real [`Core`]. Mirrors the driver
//! and store of `gpu_agent::agent::files::versions`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gpu_agent::agent::core::Event as AgentEvent;
use gpu_agent::agent::core::part::Container;
use gpu_agent::agent::files::inputs::copies::InputCopies;
use gpu_agent::agent::files::removals::Removals;
use gpu_agent::agent::files::versions::core::{
    Action, Core, Key, Operation, OperationError, SEAL_RETRY_INTERVAL_MS, directory_after_capture, is_open, is_pin,
    key_of,
};
use gpu_agent::agent::files::versions::surplus::Conditions;
use gpu_agent::ipc::record::Failure;
use job_runtime::checkpoint_log::Response;
use proto::v1::{self, PersistTrigger};
use raft_node::files::versions::{placement, sync};
use raft_node::leader::node_needs::Inventory;
use statemachine::NodeId;

use super::leader::{Waiter, cmd_of};
use super::raft::Replica;
use super::results::drain_orders;
use crate::sim::coverage::PARTIAL_REPORT;
use crate::sim::event::{Event, Rpc, RpcResponse};
use crate::sim::faults::maintenance::Maintenance;
use crate::sim::world::World;

/// A shard has one byte more if the job wrote to it during the capture.
pub const SHARD_BYTES: u64 = 1 << 20;
/// The size of a disk, unless a fault fills it.
pub const DISK_SHARDS: u64 = 400;
/// Jobs that run for longer save nothing new.
const MAX_SAVES: u64 = 4;
const POLL_INTERVAL_US: u64 = 1_000_000;
const SYNC_INTERVAL_US: u64 = 30_000_000;
const PERIODIC_INTERVAL_US: u64 = 3_000_000;
const MAX_RESTORE_TRIES: u32 = 3;

#[derive(Clone, Debug, Default)]
pub struct VersionDisk {
    /// With the boot in which each was written.
    pub copies: BTreeMap<Key, (v1::Shard, u64)>,
    /// By token, the work directories that hold checkpoint files. Each takes the space of one shard.
    pub directories: BTreeMap<u64, v1::CheckpointDirectory>,
    /// The newest request of each attempt, and its response.
    requests: BTreeMap<u64, (v1::Shard, Option<Response>)>,
}

impl VersionDisk {
    fn add_directory(&mut self, directory: v1::CheckpointDirectory) {
        let known = self.directories.entry(directory.token).or_insert(directory);
        known.has_saved |= directory.has_saved;
        known.awaits_capture |= directory.awaits_capture;
    }

    /// The real agent fails an unanswered request whose caller no longer holds its lock.
    pub fn fail_unanswered_requests(&mut self) {
        for (_, response) in self.requests.values_mut() {
            response.get_or_insert_with(|| Response::Failed { message: "its caller stopped waiting".to_owned() });
        }
    }
}

#[derive(Default)]
pub struct VersionDriver {
    core: Core,
    inputs: InputCopies,
    removals: Removals,
    /// The periodic requests that have no response yet.
    periodic: BTreeMap<Key, v1::Shard>,
    /// Waiting for the next sync.
    waiters: Vec<AfterSync>,
    /// Waiting for the sync in flight; `None` = there is none.
    in_flight: Option<Vec<AfterSync>>,
    offline_since_us: Option<u64>,
    synced_us: u64,
    retried_us: u64,
    /// Their files are deleted only when the operation ends.
    running: BTreeSet<Key>,
    /// By job, the version that was durable when the sync in flight began.
    durable_at_sync: BTreeMap<u64, (u64, u64)>,
    /// As in the last reply.
    results_after: Option<u64>,
}

impl VersionDriver {
    pub fn is_sealing(&self) -> bool {
        self.core.is_sealing()
    }
}

#[derive(Debug)]
pub enum AfterSync {
    /// `is_required`: the call fails if the sync does.
    Call {
        rpc: Arc<Rpc>,
        is_required: bool,
    },
    Restore {
        token: u64,
        tries: u32,
    },
    /// The agent asks whether its node is still needed.
    Shutdown,
}

#[derive(Debug)]
pub enum VersionEvent {
    Poll,
    Sync(Option<AfterSync>),
    /// As in `CheckpointsChanged`.
    Changed(Vec<u64>),
    Finished(Key, Box<Operation>),
    /// The persistent directory of this attempt has changed.
    Periodic(u64),
    InputPulled(Box<v1::InputAssignment>),
}

impl World {
    pub(super) fn start_version_driver(&mut self, agent: usize) {
        let node = &mut self.nodes[agent];
        let has_files = self.setup.has_files();
        let Some(process) = node.agent.as_deref_mut().filter(|_| has_files) else { return };
        process.versions.inputs = InputCopies::new(node.disk.results.inputs.iter().cloned().collect());
        let VersionDisk { copies, directories, requests } = &mut node.disk.versions;
        let unsynced = copies.extract_if(.., |_, (shard, boot)| shard.digest.is_empty() && *boot != node.boot);
        self.audit.files.lost_to_power_cuts.extend(unsynced.map(|(key, _)| key));
        requests.retain(|token, _| node.disk.fence.live.contains_key(token));
        process.versions.core = Core::new(copies.values().map(|(shard, _)| shard.clone()).collect(), self.now);
        directories.values().for_each(|directory| process.versions.core.track(*directory));
        self.version_after(0, agent, VersionEvent::Poll);
    }

    pub(crate) fn version_after(&mut self, wait_us: u64, agent: usize, event: VersionEvent) {
        self.after(
            wait_us,
            Event::CheckpointVersion { agent, process_epoch: self.nodes[agent].process_epoch, event: Box::new(event) },
        );
    }

    /// `ares checkpoint done`, unless the last call has not returned. Returns whether the job saves again later.
    pub(super) fn request_version(&mut self, agent: usize, token: u64) -> bool {
        let disk = &mut self.nodes[agent].disk;
        let Some(lease) = disk.attempts.get(&token).map(|dir| &dir.lease) else { return false };
        let step = match disk.versions.requests.get(&token) {
            Some((_, None)) => return true,
            last => last.map_or(1, |(shard, _)| shard.step + 1),
        };
        let (job_id, attempt, count) = (lease.job_id, lease.attempt, lease.nodes);
        let persists = disk.versions.directories.get(&token).is_some_and(|directory| directory.awaits_capture);
        let persist = if persists { PersistTrigger::Request } else { PersistTrigger::None }.into();
        // The clock orders it among the periodic requests.
        let id = Some(v1::ShardId { token, sequence: if persists { self.now } else { step }, index: 0 });
        let path = format!("step-{step}");
        let shard = v1::Shard { id, job_id, attempt, count, path, step, persist, ..Default::default() };
        disk.versions.requests.insert(token, (shard, None));
        self.version_after(1_000, agent, VersionEvent::Changed(vec![job_id]));
        step < MAX_SAVES
    }

    /// From its launch, the directory of an attempt that persists awaits the capture after the exit. So a gang's
    /// version can be completed even if this node's ranks never start.
    pub(super) fn pin_directory(&mut self, agent: usize, token: u64, job_id: u64) {
        let directory = v1::CheckpointDirectory { token, job_id, has_saved: false, awaits_capture: true };
        self.nodes[agent].disk.versions.add_directory(directory);
        self.driver(agent).into_iter().for_each(|driver| driver.core.track(directory));
    }

    /// A rank is starting. If its job persists, it writes to the directory from now on.
    pub(super) fn watch_directory(&mut self, agent: usize, (token, local): super::node::Key) {
        let node = &self.nodes[agent];
        let persists = local == 0 && node.shims.get(&(token, local)).is_some_and(|shim| shim.script.persists);
        let Some(&work) = node.disk.results.work.get(&token) else { return };
        if !persists {
            return;
        }
        if work.has_files {
            self.audit.versions.note_start(work.job, token, work.persists_by_default);
        }
        // The first periodic version of a default comes too late for the model's jobs.
        if !work.persists_by_default {
            self.version_after(PERIODIC_INTERVAL_US, agent, VersionEvent::Periodic(token));
        }
    }

    /// Any node of a gang may ask, a few times in each attempt.
    fn request_periodic(&mut self, agent: usize, token: u64) {
        let node = &self.nodes[agent];
        let Some((shim, dir)) = node.shims.get(&(token, 0)).zip(node.disk.attempts.get(&token)) else { return };
        let v1::DesiredLease { job_id, attempt, nodes: count, first_rank, ranks, .. } = dir.lease;
        let id = Some(v1::ShardId { token, sequence: self.now, index: first_rank / ranks });
        let persist = PersistTrigger::Interval.into();
        let shard = v1::Shard { id, job_id, attempt, count, persist, ..Default::default() };
        if self.now < shim.began_us.saturating_add(MAX_SAVES * PERIODIC_INTERVAL_US) {
            self.version_after(PERIODIC_INTERVAL_US, agent, VersionEvent::Periodic(token));
        }
        if let Some(driver) = self.driver(agent).filter(|driver| driver.periodic.keys().all(|key| key.0 != token)) {
            driver.periodic.insert(key_of(&shard), shard);
        }
    }

    /// Returns the call, unless it must wait for a report of the node's copies.
    pub(super) fn after_versions(&mut self, agent: usize, rpc: Rpc) -> Option<Rpc> {
        let Some(driver) = self.driver(agent).filter(|driver| !driver.core.is_empty()) else { return Some(rpc) };
        let tokens: Vec<u64> = match &rpc {
            Rpc::Report(request) => request.items.iter().map(|item| item.token).collect(),
            Rpc::Register(request, _) => {
                request.finished.iter().map(|it| it.token).chain(request.dead.clone()).collect()
            }
            _ => return Some(rpc),
        };
        let is_required = driver.core.unreported().iter().any(|token| tokens.contains(token));
        if !is_required && matches!(rpc, Rpc::Report(_)) {
            return Some(rpc);
        }
        self.version_after(0, agent, VersionEvent::Sync(Some(AfterSync::Call { rpc: Arc::new(rpc), is_required })));
        None
    }

    fn driver(&mut self, agent: usize) -> Option<&mut VersionDriver> {
        self.nodes[agent].agent.as_deref_mut().map(|process| &mut process.versions)
    }

    pub(crate) fn version_event(&mut self, agent: usize, process_epoch: u64, event: VersionEvent) {
        let (now, is_current) = (self.now, self.nodes[agent].process_epoch == process_epoch);
        let Some(driver) = self.driver(agent).filter(|_| is_current) else { return };
        match event {
            VersionEvent::Poll => {
                let has_files = !driver.core.is_empty() || !driver.inputs.is_empty();
                if has_files && now >= driver.synced_us + SYNC_INTERVAL_US {
                    driver.core.request_sync();
                }
                if now >= driver.retried_us + SEAL_RETRY_INTERVAL_MS * 1_000 {
                    driver.retried_us = now;
                    driver.core.retry_seals();
                }
                self.version_after(POLL_INTERVAL_US, agent, VersionEvent::Poll);
            }
            VersionEvent::Sync(waiter) => {
                driver.waiters.extend(waiter);
                driver.core.request_sync();
            }
            VersionEvent::Changed(jobs) => driver.core.request_sync_of(&jobs),
            VersionEvent::Periodic(token) => self.request_periodic(agent, token),
            VersionEvent::InputPulled(assignment) => {
                let is_stored = self.pull_input(agent, &assignment);
                if let Some(driver) = self.driver(agent) {
                    driver.inputs.finish(assignment.name, is_stored);
                    driver.core.request_sync();
                }
            }
            VersionEvent::Finished(key, operation) => {
                driver.running.remove(&key);
                let is_transient = !matches!(*operation, Operation::Verify(_));
                let captured =
                    if let Operation::Capture { shard, .. } = &*operation { Some(shard.clone()) } else { None };
                let is_exit = captured.as_ref().is_some_and(|shard| shard.persist() == PersistTrigger::Exit);
                let blocks_restart = is_exit && self.nodes[agent].disk.results.work.contains_key(&key.0);
                let message = "the simulated disk or network fails".to_owned();
                let error = || OperationError { message, is_transient, blocks_restart };
                let result = self.run_operation(agent, key, *operation);
                if let Some(shard) = captured.filter(|shard| !is_pin(shard)) {
                    self.nodes[agent].disk.versions.add_directory(directory_after_capture(&shard, result.as_ref()));
                }
                result.iter().filter(|shard| !shard.digest.is_empty()).for_each(|shard| self.store_shard(agent, shard));
                if let Some(driver) = self.driver(agent) {
                    driver.core.finish(key, result.ok_or_else(error));
                }
            }
        }
        self.step_versions(agent);
        self.start_sync(agent);
        if let Some(batch) = self.driver(agent).and_then(|driver| driver.removals.start_batch()) {
            let postponed = self.remove_results(agent, batch);
            self.driver(agent).into_iter().for_each(|driver| driver.removals.finish_batch(postponed.clone()));
        }
    }

    fn step_versions(&mut self, agent: usize) {
        let requests = self.nodes[agent].disk.versions.requests.values();
        let (mut open, now): (Vec<_>, _) =
            (requests.filter(|(_, response)| is_open(response.as_ref())).cloned().collect(), self.now);
        let Some(driver) = self.driver(agent) else { return };
        open.extend(driver.periodic.values().map(|shard| (shard.clone(), None)));
        let is_connected = driver.offline_since_us.is_none();
        for action in driver.core.step(open, driver.offline_since_us.map_or(0, |since| (now - since) / 1_000)) {
            self.trace.say(now, || format!("n{agent}: {action:?}"));
            match action {
                Action::Start(key, operation) => {
                    self.driver(agent).into_iter().for_each(|driver| _ = driver.running.insert(key));
                    let duration_us = self.rng.pick(&[2_000, 2_000, 50_000, 300_000, 3_000_000]);
                    self.version_after(duration_us, agent, VersionEvent::Finished(key, operation.into()));
                }
                Action::Persist(shard) => self.store_shard(agent, &shard),
                Action::Delete(key) => {
                    if let Some((shard, _)) = self.nodes[agent].disk.versions.copies.remove(&key) {
                        self.audit.versions.note_deletion(agent, &self.audit.files.filed_by_author(&shard));
                        self.audit_deletion(agent, &shard, self.free_shards(agent) <= 1);
                    }
                }
                Action::Prune(directory) => {
                    self.nodes[agent].disk.versions.directories.remove(&directory.token);
                    self.nodes[agent].disk.results.work.remove(&directory.token);
                }
                // The results of ended jobs take no space in the model.
                Action::Untrack(directory) => _ = self.nodes[agent].disk.versions.directories.remove(&directory.token),
                Action::Conclude(key, response) => {
                    if let Some(shard) = self.driver(agent).and_then(|driver| driver.periodic.remove(&key)) {
                        self.audit.versions.note_response(&shard, &response, is_connected);
                    }
                }
                Action::EndCapture(token) => {
                    self.nodes[agent].disk.versions.directories.entry(token).and_modify(|it| it.awaits_capture = false);
                }
                Action::Respond(token, response) => {
                    let Some(request) = self.nodes[agent].disk.versions.requests.get_mut(&token) else { continue };
                    self.audit.versions.note_response(&request.0, &response, is_connected);
                    request.1 = Some(response);
                }
            }
        }
    }

    fn store_shard(&mut self, agent: usize, shard: &v1::Shard) {
        let node = &mut self.nodes[agent];
        node.disk.versions.copies.insert(key_of(shard), (shard.clone(), node.boot));
        self.audit.versions.note_copy(agent, &self.audit.files.filed_by_author(shard));
    }

    fn free_shards(&self, agent: usize) -> u64 {
        let node = &self.nodes[agent];
        let VersionDisk { copies, directories, .. } = &node.disk.versions;
        node.disk_shards.saturating_sub((copies.len() + directories.len()) as u64)
    }

    fn run_operation(&mut self, agent: usize, key: Key, operation: Operation) -> Option<v1::Shard> {
        match operation {
            Operation::Verify(shard) => self.nodes[agent].disk.versions.copies.get(&key).map(|_| shard),
            _ if self.nodes[agent].bad_until > self.now => None,
            Operation::Capture { .. } | Operation::Pull(_) if self.free_shards(agent) == 0 => None,
            Operation::Capture { shard, .. } if shard.persist() != PersistTrigger::None => {
                self.capture_directory(agent, shard)
            }
            // In some gangs, only the first node writes.
            Operation::Capture { shard, .. } if key.2 > 0 && shard.job_id % 2 == 1 => {
                Some(v1::Shard { is_empty: true, ..shard })
            }
            Operation::Capture { shard, .. } => {
                let mut requests = self.nodes.iter().filter_map(|it| it.disk.versions.requests.get(&key.0));
                let is_torn = requests.any(|(request, response)| request.step > key.1 || response.is_some());
                Some(v1::Shard { bytes: SHARD_BYTES + u64::from(is_torn), ..shard })
            }
            Operation::Seal(shard) => Some(v1::Shard { digest: vec![shard.bytes as u8; 32].into(), ..shard }),
            Operation::Pull(assignment) => {
                self.pull_shard(agent, &assignment).inspect(|_| _ = self.audit.files.replicated.insert(key))
            }
        }
    }

    /// Fails if a power cut or a pruning has taken files of the attempt.
    fn capture_directory(&mut self, agent: usize, shard: v1::Shard) -> Option<v1::Shard> {
        let node = &self.nodes[agent];
        let key = key_of(&shard);
        if !node.disk.results.work.get(&key.0)?.has_files {
            return Some(v1::Shard { is_empty: true, ..shard });
        }
        if node.has_ended(key.0) && matches!(shard.persist(), PersistTrigger::Exit | PersistTrigger::Pin) {
            self.audit.files.final_shards.insert(key);
        }
        Some(v1::Shard { bytes: SHARD_BYTES, ..shard })
    }

    /// Other files leave room for so many shards. The agent reports a low disk at once.
    pub(crate) fn shrink_disk(&mut self, agent: usize, shards: u64) {
        self.nodes[agent].disk_shards = shards;
        if self.setup.has_files() && self.free_shards(agent) == 0 {
            self.version_after(0, agent, VersionEvent::Sync(None));
        }
    }

    fn pull_shard(&mut self, agent: usize, assignment: &v1::ShardAssignment) -> Option<v1::Shard> {
        let shard = assignment.shard.as_ref()?;
        for source in &assignment.sources {
            let (own, holder) = (&self.nodes[agent], self.nodes.iter().find(|it| it.name == source.node)?);
            let cut_until = if own.name == holder.name { 0 } else { own.isolated_until.max(holder.isolated_until) };
            if holder.agent.is_none() || cut_until.max(holder.asleep_until) > self.now {
                continue;
            }
            if holder.disk.versions.copies.get(&key_of(shard)).is_some_and(|(copy, _)| copy.digest == shard.digest) {
                return Some(shard.clone());
            }
            self.driver(agent)?.core.suspect(key_of(shard));
        }
        None
    }

    fn start_sync(&mut self, agent: usize) {
        let (now, node) = (self.now, self.nodes[agent].name.clone());
        let Some(driver) = self.driver(agent).filter(|driver| driver.in_flight.is_none()) else { return };
        let Some(report) = driver.core.begin_sync() else { return };
        (driver.in_flight, driver.synced_us) = (Some(std::mem::take(&mut driver.waiters)), now);
        driver.offline_since_us.get_or_insert(now);
        let (inputs, last_removal) = (Some(driver.inputs.report()), Some(driver.removals.last()));
        let results_after = driver.results_after;
        let jobs = report.copies.iter().map(|it| it.job_id).chain(report.directories.iter().map(|it| it.job_id));
        let durable = jobs.filter_map(|job| Some((job, self.audit.versions.durable(job)?))).collect();
        if let Some(driver) = self.driver(agent) {
            driver.durable_at_sync = durable;
        }
        let results = results_after.map(|after| self.nodes[agent].results_page(after));
        let lacks_space = self.free_shards(agent) == 0;
        let request =
            Box::new(v1::SyncCheckpointsRequest { node, inputs, last_removal, results, lacks_space, ..report });
        self.send_call(agent, Rpc::SyncVersions(request, self.secure.key_of(agent)));
    }

    /// A failed sync is repeated at the next poll.
    pub(super) fn end_sync(&mut self, agent: usize, sent: &v1::SyncCheckpointsRequest, response: Option<RpcResponse>) {
        let conditions = Conditions { now_ms: self.now / 1_000, spare_bytes: self.free_shards(agent) * SHARD_BYTES };
        let Some(driver) = self.driver(agent) else { return };
        let waiters = driver.in_flight.take();
        let reply = if let Some(RpcResponse::Snapshots(reply)) = &response { Some(&**reply) } else { None };
        match reply {
            Some(reply) => {
                driver.offline_since_us = None;
                let is_answered = driver.core.end_sync(sent, reply, conditions);
                let (durable, running) = (std::mem::take(&mut driver.durable_at_sync), driver.running.clone());
                let (inputs, needed_bytes) = (sent.inputs.clone().unwrap_or_default(), driver.core.needed_bytes());
                let actions = is_answered.then(|| driver.inputs.end_sync(&inputs, reply, conditions, needed_bytes));
                if is_answered {
                    driver.results_after = reply.results_after;
                    if driver.removals.receive(reply) || reply.results_after.is_some() {
                        driver.core.request_sync();
                    }
                }
                actions.into_iter().flatten().for_each(|action| self.act_on_input(agent, action));
                self.step_versions(agent);
                if is_answered && !sent.only_jobs.is_empty() {
                    self.sometimes.hit(PARTIAL_REPORT);
                }
                if is_answered {
                    self.audit_disk_use(agent, sent, &durable, &running);
                }
                self.start_sync(agent);
            }
            None => driver.core.request_sync(),
        }
        for waiter in waiters.into_iter().flatten() {
            match (waiter, reply) {
                (AfterSync::Call { rpc, is_required: true }, _) if response.is_none() => {
                    self.agent_answered(agent, self.nodes[agent].process_epoch, &rpc, None);
                }
                (AfterSync::Call { rpc, .. }, _) => self.send_call(agent, (*rpc).clone()),
                (AfterSync::Restore { token, tries }, Some(reply)) => self.restore_version(agent, token, tries, reply),
                (AfterSync::Shutdown, reply) => {
                    let is_released = reply.is_some_and(|reply| !reply.is_replicating);
                    self.nodes[agent].maintenance.iter_mut().filter(|_| is_released).for_each(Maintenance::release);
                }
                (waiter, None) => self.version_after(POLL_INTERVAL_US, agent, VersionEvent::Sync(Some(waiter))),
            }
        }
    }

    fn restore_version(&mut self, agent: usize, token: u64, tries: u32, reply: &v1::SyncCheckpointsReply) {
        let restore = reply.restores.iter().find(|restore| restore.token == token);
        let pulled: Option<Vec<_>> =
            restore.and_then(|restore| restore.shards.iter().map(|shard| self.pull_shard(agent, shard)).collect());
        let container = match pulled {
            Some(shards) => {
                self.audit_restored_shards(token, &shards);
                if let Some(job_id) = shards.first().map(|shard| shard.job_id) {
                    let directory = v1::CheckpointDirectory { token, job_id, ..Default::default() };
                    self.nodes[agent].disk.versions.add_directory(directory);
                    self.driver(agent).into_iter().for_each(|driver| driver.core.track(directory));
                }
                Container::Unneeded
            }
            None if restore.is_some() && tries < MAX_RESTORE_TRIES => {
                let retry = AfterSync::Restore { token, tries: tries + 1 };
                return self.version_after(POLL_INTERVAL_US, agent, VersionEvent::Sync(Some(retry)));
            }
            None => Container::Failed(Failure::node_fault("cannot restore the checkpoint".to_owned())),
        };
        self.agent_step(agent, AgentEvent::Container { token, container });
    }

    /// The leader's side of a sync, after its linearizable read.
    pub(super) fn serve_sync(&mut self, at: usize, waiter: &Waiter) {
        let Waiter::Call { rpc, .. } = waiter else { return };
        let (Rpc::SyncVersions(request, key), state) = (&**rpc, &self.replicas[at].state) else { return };
        let Some(node) = state.index.node_by_name.get(&request.node).filter(|_| state.key_of(&request.node) == *key)
        else {
            return self.answer(at, waiter, RpcResponse::Refused);
        };
        let mut commands = Vec::new();
        if let Some(page) = &request.results {
            commands.extend(drain_orders(state, *node, page));
        }
        commands.extend(sync::commands(state, *node, request));
        if request.lacks_space && request.only_jobs.is_empty() {
            commands.extend(placement::release_due(state, *node));
        }
        // They share an entry, so the reply follows them all.
        let Some(last) = commands.pop() else {
            let reply = self.sync_reply(at, request);
            return self.answer(at, waiter, reply);
        };
        commands.into_iter().for_each(|command| self.enter(at, cmd_of("agent", command), Waiter::Duty));
        self.enter(at, cmd_of("agent", last), waiter.clone());
    }

    pub(super) fn sync_reply(&mut self, at: usize, request: &v1::SyncCheckpointsRequest) -> RpcResponse {
        let Replica { state, leadership, .. } = &mut self.replicas[at];
        let Some(&node) = state.index.node_by_name.get(&request.node) else { return RpcResponse::Refused };
        let mut of_former_leader = Inventory::default();
        let inventory = leadership.as_deref_mut().map_or(&mut of_former_leader, |leadership| &mut leadership.inventory);
        let source =
            |_, holder: NodeId| Some(v1::TreeSource { node: state.node_name(holder).to_owned(), ..Default::default() });
        inventory.inputs.record(state, node, request.inputs.as_ref());
        // Nothing is left to order once the page's orders have been accepted.
        if let Some(page) = &request.results
            && drain_orders(state, node, page).is_empty()
        {
            inventory.drains.record(state, node, page);
        }
        let mut reply = sync::reply(state, inventory, node, request, source);
        inventory.inputs.complete_reply(state, node, request, &mut reply);
        RpcResponse::Snapshots(Box::new(reply))
    }
}
