//! Results on the nodes: the work directories, their sync after an attempt, and the copies that inputs and drains call
//! for. Leader and agent run their real decisions.

use std::collections::{BTreeMap, BTreeSet};

use gpu_agent::agent::files::inputs::copies::InputAction;
use proto::v1::{self, report_item::What};
use raft_node::files::captures::Results;
use raft_node::files::drains;
use raft_node::files::inputs::find_origin;
use statemachine::{Command, JobId, NodeId, State};

use super::node::{Script, SimNode};
use super::versions::VersionEvent;
use crate::sim::coverage::INPUT_CAPTURED;
use crate::sim::event::Rpc;
use crate::sim::random::Rng;
use crate::sim::world::World;

/// Much shorter than an agent's, so that a drain takes several pages.
const PAGE_LENGTH: usize = 4;

#[derive(Clone, Debug, Default)]
pub struct ResultDisk {
    /// When the results of all ended attempts are synced.
    pub synced_us: u64,
    /// The plain copies of inputs, by name. Only a cluster at the previous feature level makes them.
    pub inputs: BTreeSet<String>,
    /// By token. Empty unless the seed has files.
    pub work: BTreeMap<u64, WorkDirectory>,
}

/// An attempt's own directory on one node.
#[derive(Clone, Copy, Debug)]
pub struct WorkDirectory {
    pub job: u64,
    /// Of this node's shard.
    pub index: u32,
    pub has_files: bool,
    pub persists_by_default: bool,
    is_gang: bool,
    /// From then on it survives a power cut.
    synced_us: u64,
}

impl ResultDisk {
    /// The agent has forgotten the attempt, and now syncs its results.
    pub fn begin_sync(&mut self, token: u64, now_us: u64) {
        let synced_us = now_us + Rng::new(token, 31).pick(&[5_000, 5_000, 300_000, 4_000_000]);
        self.synced_us = self.synced_us.max(synced_us);
        self.work.entry(token).and_modify(|work| work.synced_us = work.synced_us.min(synced_us));
    }

    pub fn lose_unsynced(&mut self, now_us: u64) {
        self.work.retain(|_, work| work.synced_us <= now_us);
    }

    /// Mirrors the agent's `note_left_files`, for the jobs whose versions depend on it.
    pub fn note_left_files(&self, rpc: &mut Rpc) {
        let note = |token: u64, exits: &[v1::RankExit], consumed: &mut Option<v1::Consumption>| {
            let Some(work) = self.work.get(&token) else { return };
            let is_success =
                |rank: &v1::RankExit| rank.cause == "OWN" && rank.exit.unwrap_or_default() == v1::Exit::default();
            let has_succeeded = !exits.is_empty() && exits.iter().all(is_success);
            if work.persists_by_default && work.has_files && (work.is_gang || !has_succeeded) {
                consumed.get_or_insert_default().left_files = true;
            }
        };
        match rpc {
            Rpc::Report(request) => {
                for item in &mut request.items {
                    match &mut item.what {
                        Some(What::Exited(end)) if end.released => note(item.token, &end.exits, &mut end.consumed),
                        Some(What::Released(end)) => note(item.token, &[], &mut end.consumed),
                        _ => {}
                    }
                }
            }
            Rpc::Register(request, _) => {
                request.finished.iter_mut().for_each(|part| note(part.token, &part.exits, &mut part.consumed));
            }
            _ => {}
        }
    }
}

impl SimNode {
    pub fn has_ended(&self, token: u64) -> bool {
        self.shims.range((token, 0)..=(token, u32::MAX)).next().is_none()
    }

    /// By token.
    pub fn ended_with_files(&self) -> impl Iterator<Item = (u64, &WorkDirectory)> {
        let all = self.disk.results.work.iter().map(|(token, work)| (*token, work));
        all.filter(|(token, work)| work.has_files && self.has_ended(*token))
    }

    /// Mirrors the agent's `results::page`.
    pub(super) fn results_page(&self, after: u64) -> v1::ResultsPage {
        let later = self.ended_with_files().filter(|(token, _)| *token > after).take(PAGE_LENGTH);
        let attempts = later.map(|(token, work)| v1::AttemptResults { token, job_id: work.job }).collect();
        v1::ResultsPage { after, attempts }
    }
}

/// The commands for a drained node's page. The model has no history, so it passes over archived jobs.
pub(super) fn drain_orders(state: &State, node: NodeId, page: &v1::ResultsPage) -> Vec<Command> {
    let mut page = page.clone();
    page.attempts.retain(|listed| state.jobs.contains(&JobId(listed.job_id)));
    drains::orders(state, None, node, &page).expect("jobs in memory need no history")
}

impl World {
    pub(super) fn make_work_directory(
        &mut self,
        agent: usize,
        lease: &v1::DesiredLease,
        body: &v1::JobBody,
        script: Script,
    ) {
        if !self.setup.has_files() {
            return;
        }
        let v1::DesiredLease { token, job_id: job, .. } = *lease;
        let index = lease.first_rank / lease.ranks;
        let disk = &mut self.nodes[agent].disk;
        let has_version = script.save_interval_ms > 0 || disk.versions.directories.contains_key(&token);
        // Any other directory that persists by default is captured only on demand.
        let awaits_capture = script.persists && (!body.persists_by_default || has_version);
        let is_writer = awaits_capture || has_version || body.ready.is_empty() && job % 3 > 0;
        // In some gangs, only the first node writes.
        let has_files = is_writer && (index == 0 || job.is_multiple_of(2));
        let persists_by_default = body.persists_by_default;
        let work =
            WorkDirectory { job, index, has_files, persists_by_default, is_gang: lease.nodes > 1, synced_us: u64::MAX };
        disk.results.work.insert(token, work);
        self.audit.files.note_directory(agent, token, &work);
        if awaits_capture {
            self.pin_directory(agent, token, job);
        }
    }

    pub(crate) fn is_syncing_results(&self, agent: usize) -> bool {
        self.nodes[agent].disk.results.synced_us > self.now
    }

    /// Mirrors the leader's `plan_copies`. Returns the nodes to notify, and the commands to propose.
    pub(super) fn plan_copies(&mut self, at: usize) -> (BTreeSet<NodeId>, Vec<Command>) {
        let replica = &mut self.replicas[at];
        let Some(leadership) = replica.leadership.as_deref_mut() else { return Default::default() };
        let state = &replica.state;
        let inventory = &mut leadership.inventory;
        let unknown = inventory.inputs.unknown_origins(state).into_iter();
        let found = unknown.filter_map(|job| Some((job, find_origin(state, None, job)?))).collect();
        let mut notified = inventory.inputs.plan(state, found);
        notified.extend(inventory.drains.plan(state));
        let order = |(job, path): (JobId, String)| Results::find(state, None, job)??.order(state, &path);
        let orders: Vec<Command> = inventory.inputs.due_versions(state).into_iter().filter_map(order).collect();
        if !orders.is_empty() {
            self.sometimes.hit(INPUT_CAPTURED);
        }
        (notified, orders)
    }

    pub(super) fn act_on_input(&mut self, agent: usize, action: InputAction) {
        match action {
            InputAction::Pull(assignment) => {
                let duration_us = self.rng.pick(&[2_000, 300_000, 3_000_000]);
                self.version_after(duration_us, agent, VersionEvent::InputPulled(Box::new(assignment)));
            }
            InputAction::Delete(name) => _ = self.nodes[agent].disk.results.inputs.remove(&name),
        }
    }

    /// Returns whether the copy was stored.
    pub(super) fn pull_input(&mut self, agent: usize, assignment: &v1::InputAssignment) -> bool {
        let source = JobId(assignment.input.as_ref().map_or(0, |input| input.job_id));
        let state = self.raft.leader.map(|leader| &self.replicas[leader].state);
        let is_running = |other: usize| self.nodes[other].agent.is_some();
        let is_stored = self.nodes[agent].bad_until <= self.now
            && state.is_some_and(|state| self.can_read_plainly(state, source, &assignment.name, is_running));
        if is_stored {
            self.nodes[agent].disk.results.inputs.insert(assignment.name.clone());
        }
        is_stored
    }

    /// Whether these nodes have all of the job's own results, or the named copy.
    pub(crate) fn can_read_plainly(
        &self,
        state: &State,
        source: JobId,
        name: &str,
        counts: impl Fn(usize) -> bool,
    ) -> bool {
        let nodes = || self.nodes.iter().enumerate().filter(|(agent, _)| counts(*agent)).map(|(_, it)| it);
        let is_present = |node: &NodeId| nodes().any(|sim_node| sim_node.name == state.node_name(*node));
        let origin = find_origin(state, None, source).flatten();
        origin.is_some_and(|origin| origin.nodes.iter().all(is_present))
            || nodes().any(|sim_node| sim_node.disk.results.inputs.contains(name))
    }
}
