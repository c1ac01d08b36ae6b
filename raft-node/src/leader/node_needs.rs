//! Says whether a node is still needed.
//!
//! Files outlive leases, so a node without jobs is not necessarily empty. A shutdown, `ares nodes` and the removal of a
//! node all ask [`needs`].

use std::cell::OnceCell;
use std::collections::BTreeMap;

use proto::v1;
use statemachine::collections::table::Table;
use statemachine::record::{CheckpointSet, CheckpointVersion, Part, PartState, Shard};
use statemachine::{JobId, NodeId, State, Token};

use crate::files::drains::{Drains, can_move_results, is_drained, is_out_by_operator};
use crate::files::inputs::{InputCopies, InputNeed};
use crate::files::versions::placement::{is_in_service, next_target, stalled_shard};

/// What the agents have reported of their files during this term, beyond what the state records.
#[derive(Clone, Default)]
pub struct Inventory {
    /// A persistent map, because each sync takes a copy.
    results: Table<NodeId, Results>,
    /// The token up to which each node has carried out the removals.
    completed_removals: Table<NodeId, Token>,
    pub inputs: InputCopies,
    pub drains: Drains,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Results {
    is_syncing: bool,
    jobs: u32,
}

impl Inventory {
    pub fn record_results(&mut self, node: NodeId, heartbeat: &v1::AgentMessage) {
        let results = Results { is_syncing: heartbeat.is_syncing_results, jobs: heartbeat.jobs_with_results };
        if self.results.get(&node) != Some(&results) {
            self.results.insert(node, results);
        }
    }

    pub fn record_removals(&mut self, node: NodeId, completed: Token) {
        if !self.has_removed(node, completed) {
            self.completed_removals.insert(node, completed);
        }
    }

    pub fn has_removed(&self, node: NodeId, removal: Token) -> bool {
        self.completed_removals.get(&node).is_some_and(|completed| *completed >= removal)
    }

    /// Whether a drain would move results that have no other copy.
    pub fn has_unmoved_results(&self, state: &State, node: NodeId) -> bool {
        self.results_of(node).jobs > 0 && !self.drains.is_complete(node) && can_move_results(state, node)
    }

    /// Also true if the node was not heard during this term, or was last heard while a job could still leave files.
    pub fn may_have_unmoved_results(&self, node: NodeId) -> bool {
        self.results.get(&node) != Some(&Results::default()) && !self.drains.is_complete(node)
    }

    fn results_of(&self, node: NodeId) -> Results {
        self.results.get(&node).copied().unwrap_or_default()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Lease,
    /// The node's part has ended, but a checkpoint version by another node of the gang would need its files.
    SavingPeer,
    /// The node takes part in a checkpoint version that is not complete.
    Capture,
    UnsyncedResults,
    /// The node has the only usable copy of a shard, or part of a checkpoint version that is not durable yet.
    Checkpoint,
    /// The node has the only usable copy of an input.
    Input,
    /// A finished job's persistent directory could not be captured, so only its work directories have the final files.
    FinalFiles,
    /// The node is drained, and has yet to list the results that are to move.
    Results,
}

impl Kind {
    /// As in `NodeNeed.kind`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Lease => "LEASE",
            Self::SavingPeer => "SAVING_PEER",
            Self::Capture => "CAPTURE",
            Self::UnsyncedResults => "UNSYNCED_RESULTS",
            Self::Checkpoint => "CHECKPOINT",
            Self::Input => "INPUT",
            Self::FinalFiles => "FINAL_FILES",
            Self::Results => "RESULTS",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Need {
    pub kind: Kind,
    /// 0 for results.
    pub job: JobId,
    /// It ends by itself if the node stays up. The agent waits for its own ranks and results without being told.
    pub delays_shutdown: bool,
    /// An unfinished job would lose files for good if the node were removed.
    pub is_last_copy: bool,
}

impl Need {
    fn new(kind: Kind, job: JobId) -> Self {
        Self { kind, job, delays_shutdown: false, is_last_copy: false }
    }
}

/// Why the node should stay up; empty if nothing depends on it.
pub fn needs(state: &State, inventory: &Inventory, node: NodeId) -> Vec<Need> {
    Survey::new(state, inventory).needs(node)
}

/// Answers [`needs`] for many nodes, with one pass over the leases.
pub struct Survey<'a> {
    state: &'a State,
    inventory: &'a Inventory,
    of_leases: OnceCell<BTreeMap<NodeId, Vec<Need>>>,
}

impl<'a> Survey<'a> {
    pub fn new(state: &'a State, inventory: &'a Inventory) -> Self {
        Self { state, inventory, of_leases: OnceCell::new() }
    }

    pub fn needs(&self, node: NodeId) -> Vec<Need> {
        let of_leases = self.of_leases.get_or_init(|| of_leases(self.state));
        let mut needs = of_leases.get(&node).cloned().unwrap_or_default();
        // The flag is also set for a running attempt, and an agent that has stopped cannot clear it.
        let is_idle = needs.iter().all(|need| need.kind != Kind::Lease) && self.state.serves_checkpoints(node);
        needs.extend(of_files(self.state, self.inventory, node));
        if is_idle && self.inventory.results_of(node).is_syncing {
            needs.push(Need::new(Kind::UnsyncedResults, JobId(0)));
        }
        if is_idle && is_out_by_operator(self.state, node) && self.inventory.has_unmoved_results(self.state, node) {
            needs.push(Need { delays_shutdown: is_drained(self.state, node), ..Need::new(Kind::Results, JobId(0)) });
        }
        needs
    }

    /// The jobs whose ended attempts have left files on the node.
    pub fn jobs_with_results(&self, node: NodeId) -> u32 {
        self.inventory.results_of(node).jobs
    }
}

fn of_files(state: &State, inventory: &Inventory, node: NodeId) -> Vec<Need> {
    let mut needs = Vec::new();
    for (key, set) in state.checkpoints_on(node) {
        let job = set.job(key);
        let takes_part = |shard: &Shard| shard.target == Some(node) || shard.holders.contains(&node);
        if set.versions.iter().any(|version| version.is_in_progress() && version.shards.iter().any(takes_part)) {
            needs.push(Need { delays_shutdown: true, ..Need::new(Kind::Capture, job) });
        }
        needs.extend(of_checkpoint(state, key, set, node));
        let has_final_version = set.versions.last().is_some_and(|version| set.is_final(version));
        if set.uncopied.contains(&node) && !has_final_version && !state.may_still_run(job) {
            needs.push(Need::new(Kind::FinalFiles, job));
        }
    }
    for InputNeed { reader, is_being_copied, is_last_copy } in inventory.inputs.needs(state, node) {
        needs.push(Need { kind: Kind::Input, job: reader, delays_shutdown: is_being_copied, is_last_copy });
    }
    needs
}

fn of_leases(state: &State) -> BTreeMap<NodeId, Vec<Need>> {
    let mut needs = BTreeMap::<NodeId, Vec<Need>>::new();
    let has_ended = |part: &Part| part.state == PartState::Released || part.all_exited();
    let may_save =
        |part: &Part| !has_ended(part) && part.state != PartState::Stuck && state.serves_checkpoints(part.node);
    // A node's allocation no longer lists a lease whose part it has released.
    for lease in state.leases.iter().map(|(_, lease)| &lease.value) {
        let job = lease.task.job;
        // A persistent directory is captured on all nodes once the lease has closed.
        let is_saving = lease.parts.iter().any(may_save) || lease.parts.len() > 1 && state.persists(job);
        for part in lease.parts.iter() {
            if part.state != PartState::Released {
                needs.entry(part.node).or_default().push(Need::new(Kind::Lease, job));
            }
            if is_saving && has_ended(part) {
                // A gang that is not being stopped may run for days.
                let need = Need { delays_shutdown: lease.verdict.is_some(), ..Need::new(Kind::SavingPeer, job) };
                needs.entry(part.node).or_default().push(need);
            }
        }
    }
    needs
}

fn of_checkpoint(state: &State, key: JobId, set: &CheckpointSet, node: NodeId) -> Option<Need> {
    let durable = set.durable().map(|version| version.id);
    let is_stored = |shard: &Shard| shard.holders.iter().any(|holder| state.nodes.contains(holder));
    let may_be_restored = |version: &&CheckpointVersion| {
        Some(version.id) >= durable && !set.was_skipped(version.id) && version.nonempty_shards().all(is_stored)
    };
    let is_in_use = state.is_set_in_use(key, set);
    let mut need = Need::new(Kind::Checkpoint, set.job(key));
    let mut is_needed = false;
    for version in set.saved().filter(may_be_restored) {
        for shard in version.nonempty_shards().filter(|shard| shard.holders.contains(&node)) {
            let is_copied = !shard.content.is_sealed()
                || shard.target.is_some()
                || next_target(state, set, version, shard).is_some();
            let mut others = shard.holders.iter().filter(|other| **other != node && state.nodes.contains(other));
            // A copy on another drained node is enough only if there is no better place.
            let is_enough =
                |other: &NodeId| state.serves_checkpoints(*other) && (is_in_service(state, *other) || !is_copied);
            // Until the checkpoint version is durable, a restart could fall back to an older one while its holders reboot.
            if version.was_durable && others.clone().any(is_enough) {
                continue;
            }
            is_needed = true;
            need.delays_shutdown |= (is_copied || !version.was_durable) && state.has_reachable_shards(version);
            need.is_last_copy |= others.next().is_none() && is_in_use;
        }
    }
    need.delays_shutdown = need.delays_shutdown && stalled_shard(state, set).is_none();
    // A finished job's persistent directory is its result, which is promised a second copy.
    let is_result = !set.persist.is_empty() && set.pin.is_none_or(|pin| pin.is_final);
    (is_needed && (need.delays_shutdown || is_in_use || is_result)).then_some(need)
}
