//! What must hold for jobs' files beyond a job's own saves, judged by the model's disks.
//!
//! - `pin_readable`: a pin with an unfinished reader keeps a copy, unless a disk was lost.
//! - `orderly_keeps_results`: no node is switched off before its results are synced, or retired with the last copy of an
//!   ended job's results, of an input or of a pin.
//! - `last_copy_stays`: once results have had two copies, no agent deletes the last, however low its disk is.
//! - `one_job_per_run`: no two unfinished jobs continue each other's files.
//! - `unsaved_holds`: a job whose files could not be saved does not start before its release.

use std::collections::{BTreeMap, BTreeSet};

use gpu_agent::agent::files::versions::core::{Key, is_pin, key_of};
use proto::v1;
use raft_node::files::inputs::{find_origin, tree_name};
use statemachine::collections::table::Table;
use statemachine::command::{CapturePurpose, SubmitJob};
use statemachine::files::pins::KEEP_UNREAD_MS;
use statemachine::files::versions::JobReport;
use statemachine::record::{CheckpointSet, ShardContent, StoredReply};
use statemachine::{Command, JobId, NodeId, Outcome, Reply, State, Token};
use vocabulary::checkpoint::BRIEF_JOB_MS;
use vocabulary::removal::EVERYTHING;

use super::versions::{Id, has_small_limit};
use crate::sim::coverage::{
    BRIEF_UNRECORDED, CHILD_STARTED, ENDED_PINNED, INPUT_MOVED, LONG_RECORDED, RESULTS_MOVED, RUN_CONTINUED,
    RUNNING_PINNED, SECOND_COPY_DELETED, UNSAVED_RELEASED,
};
use crate::sim::faults::maintenance::ORDERLY;
use crate::sim::model::results::WorkDirectory;
use crate::sim::world::World;

/// The kinds of fault that destroy synced files.
const DISK_LOSSES: [&str; 4] = ["put_back", "lose_key", "old_disk", "dead_node"];

/// What has happened on the disks.
#[derive(Default)]
pub struct FileLedger {
    /// By token.
    attempts: BTreeMap<u64, AttemptFiles>,
    /// The shards that were captured after their attempt's end.
    pub final_shards: BTreeSet<Key>,
    /// The shards that a second node has pulled.
    pub replicated: BTreeSet<Key>,
    /// The shards that were not sealed when their node lost power.
    pub lost_to_power_cuts: BTreeSet<Key>,
    /// The versions that a pin or a resubmission may keep after their job has dropped them.
    pub(super) shared: BTreeSet<Id>,
    /// Below level 7, a full quota deletes the results of ended jobs. It may have met the attempts up to this token.
    evictable_up_to: u64,
}

#[derive(Default)]
struct AttemptFiles {
    job: u64,
    agents: BTreeSet<usize>,
    /// The indexes of the nodes that have written files.
    writers: BTreeSet<u32>,
    persists_by_default: bool,
}

/// What the auditor has learnt from the log.
#[derive(Clone, Default)]
pub struct FileModel {
    /// As they were before the entry.
    pub(super) sets: Table<JobId, CheckpointSet>,
    /// By job or array, the pins that it reads, with their shards.
    readers: BTreeMap<JobId, Vec<(JobId, Vec<Key>)>>,
    pins_of_running_jobs: BTreeSet<JobId>,
    /// For each resubmission that continues a run, the run's first job.
    runs: BTreeMap<JobId, JobId>,
    /// The jobs that wait for a release.
    pub unsaved: BTreeSet<JobId>,
}

impl FileLedger {
    pub fn note_directory(&mut self, agent: usize, token: u64, work: &WorkDirectory) {
        let attempt = self.attempts.entry(token).or_default();
        attempt.job = work.job;
        attempt.persists_by_default = work.persists_by_default;
        attempt.agents.insert(agent);
        attempt.writers.extend(work.has_files.then_some(work.index));
    }

    /// A node may store a job's version under a pin or a resubmission that shares it.
    pub fn filed_by_author(&self, shard: &v1::Shard) -> v1::Shard {
        match self.attempts.get(&key_of(shard).0) {
            Some(attempt) if !is_pin(shard) => v1::Shard { job_id: attempt.job, ..shard.clone() },
            _ => shard.clone(),
        }
    }

    fn note_shared(&mut self, set: Option<&CheckpointSet>) {
        let versions = set.into_iter().flat_map(|set| &set.versions);
        self.shared.extend(versions.map(|version| (version.id.token.0, version.id.sequence)));
    }
}

impl World {
    /// `state` is from after the entry. `is_alone`: the entry has no other command.
    pub(super) fn note_file_command(&mut self, state: &State, command: &Command, outcome: &Outcome, is_alone: bool) {
        match (command, outcome) {
            (Command::SubmitJob(submit), Outcome::Done(Reply::Stored(StoredReply::Job(id)))) => {
                self.note_follow_up(state, *id, submit);
            }
            (Command::CaptureFiles(capture), Outcome::Done(Reply::Stored(StoredReply::Job(key)))) => {
                if matches!(capture.purpose, CapturePurpose::Present(_)) {
                    self.audit.files.note_shared(state.checkpoints.get(key));
                    if self.audit.alive.iter().any(|(_, token, _)| *token == capture.token.0) {
                        self.audit.log.files.pins_of_running_jobs.insert(*key);
                    }
                }
            }
            (Command::ReportCheckpoints { node, reports }, _) if is_alone => {
                reports.iter().for_each(|report| self.note_unsaved(state, *node, report));
            }
            (Command::Release { job }, _) if self.audit.log.files.unsaved.contains(job) => {
                self.audit.log.files.unsaved.remove(job);
                self.sometimes.hit(UNSAVED_RELEASED);
            }
            _ => {}
        }
    }

    fn note_follow_up(&mut self, state: &State, id: JobId, submit: &SubmitJob) {
        let model = &mut self.audit.log.files;
        if submit.spec.shape.node_selector.as_ref().is_some_and(|selector| selector.checkpoints) {
            let original = submit.spec.again_of();
            model.runs.insert(id, model.runs.get(&original).copied().unwrap_or(original));
            self.audit.files.note_shared(state.checkpoints.get(&id));
        }
        for pin in submit.body.inputs.iter().filter_map(|input| input.pin) {
            // The API refuses a pin that was removed or lost before the submission.
            let Some(version) = state.checkpoints.get(&pin).and_then(|set| set.saved().next()) else { continue };
            let shards = (0..).zip(&version.shards).filter(|(_, shard)| shard.content != ShardContent::Empty);
            let keys: Vec<Key> = shards.map(|(index, _)| (version.id.token.0, version.id.sequence, index)).collect();
            if keys.iter().all(|key| self.has_copy(key, None)) {
                self.audit.log.files.readers.entry(id).or_default().push((pin, keys));
            }
        }
    }

    /// The hold begins if the report ends the wait for the version after the job's exit.
    fn note_unsaved(&mut self, state: &State, node: NodeId, report: &JobReport) {
        let model = &mut self.audit.log.files;
        let Some(exit) = model.sets.get(&report.job).and_then(CheckpointSet::pending_exit) else { return };
        let is_awaited = exit.shards.iter().any(|shard| shard.target == Some(node));
        let is_given_up = state.checkpoints.get(&report.job).is_none_or(|set| set.get(exit.id).is_none());
        if report.blocks_restart.contains(&exit.id) && is_awaited && is_given_up && state.may_still_run(report.job) {
            model.unsaved.insert(report.job);
        }
    }

    /// Call this after the entry's events.
    pub(super) fn audit_runs(&mut self) {
        let log = &self.audit.log;
        let is_unfinished = |job: &JobId| log.jobs.get(job) == Some(&false);
        let mut owners = BTreeMap::new();
        for (&job, &first) in log.files.runs.iter().filter(|(job, _)| is_unfinished(job)) {
            if let Some(other) = owners.insert(first, job).or(is_unfinished(&first).then_some(first)) {
                return self.violate("one_job_per_run", format!("jobs {other} and {job} have the run of job {first}"));
            }
        }
    }

    /// `token` was just granted to the job.
    pub(super) fn audit_files_at_start(&mut self, state: &State, job: JobId, token: Token) {
        let model = &self.audit.log.files;
        if model.unsaved.contains(&job) {
            return self.violate("unsaved_holds", format!("job {job} got token {token} before its release"));
        }
        if model.runs.contains_key(&job) && state.version_restore(job, token).is_some() {
            self.sometimes.hit(RUN_CONTINUED);
        }
        for (pin, keys) in model.readers.get(&state.body_id(job)).cloned().unwrap_or_default() {
            let is_listed = state.checkpoints.get(&pin).is_some_and(|set| set.saved().next().is_some());
            let is_stored = |key| self.has_copy(key, None) || self.audit.files.lost_to_power_cuts.contains(key);
            let is_readable = is_listed && keys.iter().all(is_stored);
            if !is_readable && !self.has_lost_disk() {
                let detail = format!("job {job} cannot read {keys:?} of {:?}", state.checkpoints.get(&pin));
                return self.violate("pin_readable", detail);
            }
            let was_running = self.audit.log.files.pins_of_running_jobs.contains(&pin);
            self.sometimes.hit(if was_running { RUNNING_PINNED } else { ENDED_PINNED });
            if state.body(job).is_some_and(|body| body.parent.is_some()) {
                self.sometimes.hit(CHILD_STARTED);
            }
        }
    }

    /// The job has just ended with this attempt.
    pub(super) fn note_briefness(&mut self, state: &State, job: JobId, token: Token) {
        let Some(attempt) = self.audit.files.attempts.get(&token.0) else { return };
        if !attempt.persists_by_default || attempt.writers.is_empty() {
            return;
        }
        let ran_us = self.audit.truth.get(&token.0).and_then(|truth| truth.ran_us.values().copied().max());
        if !state.checkpoints.contains(&job) {
            self.sometimes.hit(BRIEF_UNRECORDED);
        } else if ran_us >= Some(BRIEF_JOB_MS * 1_000) {
            self.sometimes.hit(LONG_RECORDED);
        }
    }

    /// The agent has just deleted its copy.
    pub(crate) fn audit_deletion(&mut self, agent: usize, shard: &v1::Shard, is_disk_low: bool) {
        let key = key_of(shard);
        let files = &self.audit.files;
        // A pin that nothing reads expires.
        let may_expire = is_pin(shard) && self.now / 1_000 >= KEEP_UNREAD_MS;
        let is_result = files.final_shards.contains(&key) && files.replicated.contains(&key) && self.is_result(key.0);
        if self.has_copy(&key, None) {
            if is_result && is_disk_low {
                self.sometimes.hit(SECOND_COPY_DELETED);
            }
        } else if !self.has_lost_disk() {
            let pinned = self.pinned_shards().find(|(_, pinned)| *pinned == key);
            if let Some((reader, _)) = pinned {
                return self
                    .violate("pin_readable", format!("n{agent} deletes the last {key:?} that job {reader} reads"));
            }
            if is_result && !may_expire {
                self.violate("last_copy_stays", format!("n{agent} deletes the last copy of {shard:?}"));
            }
        }
    }

    /// The node is about to be switched off in an orderly way. `retired` is the leader's state if that is for good.
    pub(crate) fn audit_results(&mut self, agent: usize, retired: Option<&State>) {
        let mut loss = retired.and_then(|state| self.loss_by_retirement(agent, state));
        if self.is_syncing_results(agent) && self.nodes[agent].agent.is_some() {
            loss = Some("results that are not synced".to_owned());
        }
        if let Some(loss) = loss
            && self.took.keys().all(|kind| ORDERLY.contains(kind))
        {
            self.violate("orderly_keeps_results", format!("n{agent} is switched off with {loss}"));
        }
    }

    /// What only this node has.
    fn loss_by_retirement(&mut self, agent: usize, state: &State) -> Option<String> {
        let is_last = |key: &Key| self.has_copy(key, None) && !self.has_copy(key, Some(agent));
        if let Some((reader, key)) = self.pinned_shards().find(|(_, key)| is_last(key)) {
            return Some(format!("the last {key:?} that job {reader} reads"));
        }
        // A version above the size limit is refused, and the node is then not kept for it.
        if has_small_limit(state) {
            return None;
        }
        self.lost_input(agent, state).or_else(|| self.lost_results(agent, state))
    }

    fn lost_input(&mut self, agent: usize, state: &State) -> Option<String> {
        for &(source, reader) in state.index.inputs.iter().filter(|(_, reader)| state.may_still_run(*reader)) {
            let Some(Some(origin)) = find_origin(state, None, source) else { continue };
            let inputs = state.body(reader).into_iter().flat_map(|body| &body.inputs);
            for input in inputs.filter(|input| input.job == source && input.pin.is_none()) {
                let token = origin.token.0;
                let Some(attempt) = self.audit.files.attempts.get(&token) else { continue };
                let is_readable = |without: Option<usize>| {
                    let is_left = |other: usize| Some(other) != without && !self.nodes[other].is_dead;
                    self.can_read_plainly(state, source, &tree_name(origin.token, &input.path), is_left)
                        || attempt.writers.iter().all(|index| self.has_final_copy(token, *index, "out", without))
                };
                if is_readable(None) && !is_readable(Some(agent)) && self.is_result(token) {
                    return Some(format!("the only copy of job {reader}'s input from job {source}"));
                }
                if attempt.agents.contains(&agent) {
                    self.sometimes.hit(INPUT_MOVED);
                }
            }
        }
        None
    }

    fn lost_results(&mut self, agent: usize, state: &State) -> Option<String> {
        // Below that level, nothing moves results.
        if !state.is_at_latest_level() {
            return None;
        }
        for (token, work) in self.nodes[agent].ended_with_files() {
            // A version needs all nodes of a gang, and one without files is retired without asking for a version.
            let is_gang_whole = self.audit.files.attempts[&token].agents.iter().all(|it| !self.nodes[*it].is_dead);
            if !self.is_result(token) || !state.jobs.contains(&JobId(work.job)) || !is_gang_whole {
                continue;
            }
            if !self.has_final_copy(token, work.index, EVERYTHING, Some(agent)) {
                let sets: Vec<_> = state.final_sets(JobId(work.job)).collect();
                return Some(format!("the only results of job {}, token {token}: {sets:?}", work.job));
            }
            self.sometimes.hit(RESULTS_MOVED);
        }
        None
    }

    pub(super) fn note_checkpoint_report(&mut self, state: &State) {
        if state.meta.level < 7 && has_small_limit(state) {
            self.audit.files.evictable_up_to = state.meta.token.0;
        }
    }

    /// Whether this attempt has ended its job, and nobody has removed its files.
    fn is_result(&self, token: u64) -> bool {
        if token <= self.audit.files.evictable_up_to {
            return false;
        }
        self.audit.files.attempts.get(&token).is_some_and(|attempt| {
            self.audit.log.results.get(&JobId(attempt.job)) == Some(&Token(token))
                && !self.audit.versions.removed.contains_key(&attempt.job)
        })
    }

    /// The shards that unfinished jobs read, each with such a job.
    fn pinned_shards(&self) -> impl Iterator<Item = (JobId, Key)> {
        let log = &self.audit.log;
        let unfinished = log.files.readers.iter().filter(|(reader, _)| log.jobs.get(reader) == Some(&false));
        unfinished.flat_map(|(reader, pins)| pins.iter().flat_map(|(_, keys)| keys).map(|key| (*reader, *key)))
    }

    /// The copies on each node that may boot again.
    fn stored_copies(&self, without: Option<usize>) -> impl Iterator<Item = &BTreeMap<Key, (v1::Shard, u64)>> {
        let nodes = self.nodes.iter().enumerate().filter(move |(agent, node)| Some(*agent) != without && !node.is_dead);
        nodes.map(|(_, node)| &node.disk.versions.copies)
    }

    fn has_copy(&self, key: &Key, without: Option<usize>) -> bool {
        self.stored_copies(without).any(|copies| copies.contains_key(key))
    }

    /// Whether a sealed copy has this path as one node of the attempt left it.
    fn has_final_copy(&self, token: u64, index: u32, path: &str, without: Option<usize>) -> bool {
        let mut copies = self.stored_copies(without).flat_map(|it| it.range((token, 0, 0)..=(token, u64::MAX, index)));
        copies.any(|(key, (shard, _))| {
            let has_path = !is_pin(shard) || shard.path == EVERYTHING || shard.path == path;
            key.2 == index && has_path && !shard.digest.is_empty() && self.audit.files.final_shards.contains(key)
        })
    }

    /// A restore from a backup counts too, since the cluster may then not know a copy.
    fn has_lost_disk(&self) -> bool {
        self.restores > 0 || DISK_LOSSES.iter().any(|kind| self.took.contains_key(kind))
    }
}
