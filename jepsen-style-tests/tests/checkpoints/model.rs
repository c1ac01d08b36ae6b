//! The real state machine, leader functions and agent cores of managed checkpoints, with simulated disks and one job.

use std::collections::{BTreeMap, BTreeSet};

use gpu_agent::agent::files::versions::core::{Action, Core, Key, Operation, OperationError, is_open, key_of};
use gpu_agent::agent::files::versions::surplus::Conditions;
use job_runtime::checkpoint_log::Response;
use proto::v1;
use raft_node::files::versions::{affected_nodes, placement, sync};
use raft_node::leader::node_needs::{self, Need};
use statemachine::command::{NodeOut, PartReport, RegisterNode, SubmitJob};
use statemachine::record::CheckpointSet;
use statemachine::{Command, JobId, LEVEL, NodeId, Token};

use super::world::{self, World};

/// The manual's bound on the wait for a silent node's files.
pub const SILENCE_TIMEOUT_MS: u64 = 5 * 60_000;

#[derive(Default)]
pub struct Agent {
    pub core: Core,
    /// A corrupt copy has another digest here than in the core.
    pub disk: BTreeMap<Key, v1::Shard>,
    /// The attempts whose work directories still have checkpoint files.
    pub directories: BTreeSet<u64>,
    pub operations: Vec<(Key, Operation)>,
    pub request: Option<(v1::Shard, Option<Response>)>,
    pub reply: Option<(v1::SyncCheckpointsRequest, v1::SyncCheckpointsReply)>,
    pub offline_ms: u64,
    pub is_down: bool,
    pub is_full: bool,
    pub is_low_on_space: bool,
}

pub struct Site {
    pub world: World,
    pub agents: Vec<Agent>,
    pub job: JobId,
    pub token: Token,
    pub gang: Vec<usize>,
    /// Also the sequence number and path of the latest request.
    pub step: u64,
    /// The last step for which `--wait` would have succeeded.
    pub durable: u64,
    /// Turns a reply into that of another release.
    pub rewrite_reply: fn(&mut v1::SyncCheckpointsReply),
    /// The copies in all reports so far, and the assignments in all replies.
    pub entries_sent: usize,
    restarts: u64,
}

pub fn node(agent: usize) -> NodeId {
    NodeId(agent as u32 + 1)
}

impl Site {
    pub fn new(nodes: u8, gang: &[usize]) -> Self {
        Self::with_job(nodes, gang, |_| {})
    }

    pub fn with_job(nodes: u8, gang: &[usize], change: impl FnOnce(&mut SubmitJob)) -> Self {
        Self::with_releases(LEVEL, vocabulary::release::PREVIOUS, nodes, gang, change)
    }

    /// A cluster at this feature level, whose agents have this version.
    pub fn with_releases(
        level: u16,
        version: &str,
        nodes: u8,
        gang: &[usize],
        change: impl FnOnce(&mut SubmitJob),
    ) -> Self {
        let mut world = World { level, ..World::new() };
        for n in 1..=nodes {
            world.register(RegisterNode { version: version.into(), ..world::new_node(&format!("n{n}"), n, 1) });
        }
        let mut submit = world::job(world::on_nodes(gang.len() as u16).gpus(1));
        change(&mut submit);
        let job = world.submit(submit);
        let agents = (0..nodes).map(|_| Agent::default()).collect();
        let mut site = Self {
            world,
            agents,
            job,
            token: Token(0),
            gang: Vec::new(),
            step: 0,
            durable: 0,
            rewrite_reply: |_| {},
            entries_sent: 0,
            restarts: 0,
        };
        assert_eq!(site.start(gang), Some(0));
        site
    }

    pub fn set(&self) -> CheckpointSet {
        self.world.state.checkpoints.get(&self.job).cloned().unwrap_or_default()
    }

    /// The steps and copies of the saved versions, newest first.
    pub fn saved(&self) -> Vec<(u64, usize)> {
        self.set().saved().map(|version| (version.step, self.world.state.reachable_copies(version))).collect()
    }

    pub fn run(&mut self, command: Command) {
        let before = self.world.state.checkpoints.clone();
        assert_eq!(World::code(&self.world.run(command)), None);
        for (node, jobs) in affected_nodes(&before, &self.world.state.checkpoints) {
            self.agents[node.0 as usize - 1].core.request_sync_of(&jobs);
        }
    }

    /// The step from which the attempt resumes; `None` if it is not granted.
    pub fn start(&mut self, gang: &[usize]) -> Option<u64> {
        self.token = self.world.place(self.job, &gang.iter().copied().map(node).collect::<Vec<_>>()).ok()?;
        self.gang = gang.to_vec();
        let Some(restore) = self.world.state.version_restore(self.job, self.token) else { return Some(0) };
        for at in gang {
            let directory = v1::CheckpointDirectory {
                token: self.token.0,
                job_id: self.job.0,
                awaits_capture: false,
                has_saved: false,
            };
            self.agents[*at].directories.insert(directory.token);
            self.agents[*at].core.track(directory);
            self.agents[*at].core.request_sync();
        }
        Some(restore.version.sequence)
    }

    pub fn preempt(&mut self) {
        self.run(Command::Requeue { job: self.job });
        for agent in self.gang.clone() {
            self.world.report(node(agent), self.token, PartReport::Released).unwrap();
        }
        self.world.wait(60_000);
    }

    pub fn save(&mut self) {
        self.step += 1;
        let id = Some(v1::ShardId { token: self.token.0, sequence: self.step, index: 0 });
        let (job_id, count, step) = (self.job.0, self.gang.len() as u32, self.step);
        let mut shard = v1::Shard { id, job_id, attempt: 1, count, path: step.to_string(), step, ..Default::default() };
        if self.world.state.persists(self.job) {
            shard.set_persist(v1::PersistTrigger::Request);
        }
        self.agents[self.gang[0]].request = Some((shard, None));
        self.poll(self.gang[0]);
    }

    pub fn response(&self) -> Option<&Response> {
        self.agents[self.gang[0]].request.as_ref()?.1.as_ref()
    }

    pub fn poll(&mut self, at: usize) {
        let agent = &mut self.agents[at];
        let open = agent.request.iter().filter(|(_, response)| is_open(response.as_ref())).cloned().collect();
        for action in agent.core.step(open, agent.offline_ms) {
            match action {
                Action::Start(key, operation) => agent.operations.push((key, operation)),
                Action::Persist(shard) => drop(agent.disk.insert(key_of(&shard), shard)),
                Action::Delete(key) => drop(agent.disk.remove(&key)),
                Action::Prune(directory) => drop(agent.directories.remove(&directory.token)),
                Action::Untrack(_) | Action::Conclude(..) | Action::EndCapture(_) => {}
                Action::Respond(_, response) => {
                    let request = agent.request.as_mut().unwrap();
                    if matches!(response, Response::Durable { .. }) {
                        self.durable = request.0.step;
                    }
                    request.1 = Some(response);
                }
            }
        }
    }

    /// Delivers the agent's next report or reply, if there is one.
    pub fn exchange(&mut self, at: usize) -> bool {
        if let Some((request, reply)) = self.agents[at].reply.take() {
            self.agents[at].offline_ms = 0;
            let spare_bytes = if self.agents[at].is_low_on_space { 0 } else { u64::MAX };
            let conditions = Conditions { now_ms: self.world.state.meta.clock_ms, spare_bytes };
            self.agents[at].core.end_sync(&request, &reply, conditions);
            self.poll(at);
            return true;
        }
        let Some(request) = self.agents[at].core.begin_sync() else { return false };
        sync::commands(&self.world.state, node(at), &request).into_iter().for_each(|command| self.run(command));
        let source =
            |_, holder: NodeId| Some(v1::TreeSource { node: (holder.0 - 1).to_string(), ..Default::default() });
        let mut reply = sync::reply(&self.world.state, &Default::default(), node(at), &request, source);
        (self.rewrite_reply)(&mut reply);
        self.entries_sent += request.copies.len() + reply.assignments.len();
        self.agents[at].reply = Some((request, reply));
        true
    }

    /// Finishes the agent's oldest operation, if there is one. A shard has 1 MiB, and one byte more if it is torn.
    pub fn work(&mut self, at: usize) -> bool {
        if self.agents[at].operations.is_empty() {
            return false;
        }
        let (key, operation) = self.agents[at].operations.remove(0);
        let has = |agent: &Agent, shard: &v1::Shard| {
            !agent.is_down && agent.disk.get(&key).is_some_and(|it| it.digest == shard.digest)
        };
        let is_transient = !matches!(operation, Operation::Verify(_));
        let result = match operation {
            Operation::Verify(shard) => has(&self.agents[at], &shard).then_some(shard),
            _ if self.agents[at].is_full => None,
            Operation::Capture { shard, .. } => {
                let is_paused = self.step == shard.step && self.response().is_none();
                self.agents[at].directories.insert(key.0);
                Some(v1::Shard { bytes: (1 << 20) + u64::from(!is_paused), ..shard })
            }
            Operation::Seal(shard) => Some(v1::Shard { digest: vec![shard.step as u8; 32].into(), ..shard }),
            Operation::Pull(v1::ShardAssignment { shard, sources, .. }) => {
                let pulled = shard.filter(|shard| {
                    sources.iter().any(|it| has(&self.agents[it.node.parse::<usize>().unwrap()], shard))
                });
                if pulled.is_none() {
                    self.agents[at].core.suspect(key);
                }
                pulled
            }
        };
        self.agents[at].disk.extend(result.clone().filter(|shard| !shard.digest.is_empty()).map(|shard| (key, shard)));
        self.agents[at].core.finish(
            key,
            result.ok_or_else(|| OperationError { message: "failed".into(), is_transient, blocks_restart: false }),
        );
        self.poll(at);
        true
    }

    pub fn retry_seals(&mut self, at: usize) {
        self.agents[at].core.retry_seals();
        self.poll(at);
    }

    pub fn restart(&mut self, at: usize) {
        let Agent { disk, request, .. } = std::mem::take(&mut self.agents[at]);
        // The clock is set back at some restarts.
        self.restarts += 1;
        let unix_us = (self.restarts * 37 % 101) << 32;
        self.agents[at] =
            Agent { core: Core::new(disk.values().cloned().collect(), unix_us), disk, request, ..Agent::default() };
        self.agents[at].core.request_sync();
        self.poll(at);
    }

    pub fn set_down(&mut self, at: usize, is_down: bool) {
        self.agents[at].is_down = is_down;
        let (unreachable, reachable) = [node(at)].into_iter().partition(|_| is_down);
        self.run(Command::RecordReachability { unreachable, reachable });
        self.reconcile();
    }

    /// The node stays silent for so long that no job waits for its files any more.
    pub fn lose(&mut self, at: usize) {
        self.set_down(at, true);
        self.world.wait(SILENCE_TIMEOUT_MS);
        self.reconcile();
    }

    pub fn needs(&self, at: usize) -> Vec<Need> {
        node_needs::needs(&self.world.state, &Default::default(), node(at))
    }

    pub fn delays_shutdown(&self, at: usize) -> bool {
        self.needs(at).iter().any(|need| need.delays_shutdown)
    }

    pub fn has_last_copy(&self, at: usize) -> bool {
        self.needs(at).iter().any(|need| need.is_last_copy)
    }

    pub fn drain(&mut self, at: usize) {
        let out = Some(NodeOut { reason: "maintenance".into(), evict_in_ms: None, cause: None });
        self.run(Command::NodeAdmin { node: node(at), out });
    }

    /// The agents that hold the first shard of the newest version.
    pub fn holders(&self) -> Vec<usize> {
        self.set().saved().next().unwrap().shards[0].holders.iter().map(|node| node.0 as usize - 1).collect()
    }

    pub fn reconcile(&mut self) {
        self.world.state.checkpoints_due().into_iter().for_each(|command| self.run(command));
        placement::all_due(&self.world.state).into_iter().for_each(|command| self.run(command));
        assert_eq!((self.world.state.checkpoints_due(), placement::all_due(&self.world.state)), (None, None));
    }

    /// Runs these agents until they are idle.
    pub fn settle_on(&mut self, agents: &[usize]) {
        for _ in 0..1_000 {
            self.reconcile();
            if !agents.iter().any(|at| !self.agents[*at].is_down && (self.exchange(*at) || self.work(*at))) {
                return;
            }
        }
        panic!("no fixed point: {:#?}", self.set());
    }

    pub fn settle(&mut self) {
        self.settle_on(&(0..self.agents.len()).collect::<Vec<_>>());
    }

    /// What the agents' timers do.
    pub fn sync_all(&mut self) {
        self.agents.iter_mut().for_each(|agent| agent.core.request_sync());
        self.settle();
    }

    pub fn copies_on_disks(&self) -> usize {
        self.agents.iter().map(|agent| agent.disk.len()).sum()
    }
}
