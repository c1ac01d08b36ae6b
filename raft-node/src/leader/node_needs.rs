//! Says whether a node is still needed.
//!
//! Files outlive leases, so a node without jobs is not necessarily empty. A shutdown, `ares nodes` and the removal of a
//! node all ask [`needs`].

use std::collections::BTreeSet;

use statemachine::record::{CheckpointSet, Part, PartState, Shard, Snapshot};
use statemachine::{JobId, NodeId, State};

use super::checkpoints::inputs::{InputCopies, InputNeed};
use super::checkpoints::placement::{is_in_service, next_target, stalled_shard};

/// What the agents have reported of their files during this term, beyond what the state records.
#[derive(Clone, Default)]
pub struct Inventory {
    syncing_results: BTreeSet<NodeId>,
    pub inputs: InputCopies,
}

impl Inventory {
    pub fn record_results(&mut self, node: NodeId, is_syncing: bool) {
        if is_syncing {
            self.syncing_results.insert(node);
        } else {
            self.syncing_results.remove(&node);
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Lease,
    /// The node's part has ended, but a snapshot by another node of the gang would need its files.
    SavingPeer,
    /// The node takes part in a snapshot that is not complete.
    Capture,
    UnsyncedResults,
    /// The node has the only usable copy of a shard, or part of a snapshot that is not durable yet.
    Checkpoint,
    /// The node has the only usable copy of an input.
    Input,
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
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Need {
    pub kind: Kind,
    /// 0 for unsynced results.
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
    let mut needs = of_leases(state, node);
    for (job, set) in state.checkpoints_on(node) {
        let takes_part = |shard: &Shard| shard.target == Some(node) || shard.holders.contains(&node);
        if set.snapshots.iter().any(|snapshot| snapshot.caller.is_some() && snapshot.shards.iter().any(takes_part)) {
            needs.push(Need { delays_shutdown: true, ..Need::new(Kind::Capture, job) });
        }
        needs.extend(of_checkpoint(state, job, set, node));
    }
    for InputNeed { reader, is_being_copied, is_last_copy } in inventory.inputs.needs(state, node) {
        needs.push(Need { kind: Kind::Input, job: reader, delays_shutdown: is_being_copied, is_last_copy });
    }
    if inventory.syncing_results.contains(&node) {
        needs.push(Need::new(Kind::UnsyncedResults, JobId(0)));
    }
    needs
}

fn of_leases(state: &State, node: NodeId) -> Vec<Need> {
    let mut needs = Vec::new();
    // The node's allocation no longer lists a lease whose part it has released.
    for (_, lease) in state.leases.iter() {
        let (job, parts) = (lease.value.task.job, &lease.value.parts);
        let Some(own) = parts.iter().find(|part| part.node == node) else { continue };
        if own.state != PartState::Released {
            needs.push(Need::new(Kind::Lease, job));
        }
        let may_save = |peer: &Part| {
            peer.node != node
                && !matches!(peer.state, PartState::Released | PartState::Stuck)
                && !peer.all_exited()
                && state.serves_checkpoints(peer.node)
        };
        if (own.state == PartState::Released || own.all_exited()) && parts.iter().any(may_save) {
            // A gang that is not being stopped may run for days.
            needs.push(Need { delays_shutdown: lease.value.verdict.is_some(), ..Need::new(Kind::SavingPeer, job) });
        }
    }
    needs
}

fn of_checkpoint(state: &State, job: JobId, set: &CheckpointSet, node: NodeId) -> Option<Need> {
    let durable = set.durable().map(|snapshot| snapshot.id);
    let is_stored = |shard: &Shard| shard.holders.iter().any(|holder| state.nodes.contains(holder));
    let may_be_restored = |snapshot: &&Snapshot| {
        Some(snapshot.id) >= durable && !set.was_skipped(snapshot.id) && snapshot.nonempty_shards().all(is_stored)
    };
    let (mut need, mut is_needed) = (Need::new(Kind::Checkpoint, job), false);
    for snapshot in set.saved().filter(may_be_restored) {
        for shard in snapshot.nonempty_shards().filter(|shard| shard.holders.contains(&node)) {
            let is_copied = !shard.content.is_sealed()
                || shard.target.is_some()
                || next_target(state, set, snapshot, shard).is_some();
            let mut others = shard.holders.iter().filter(|other| **other != node && state.nodes.contains(other));
            // A copy on another drained node is enough only if there is no better place.
            let is_enough =
                |other: &NodeId| state.serves_checkpoints(*other) && (is_in_service(state, *other) || !is_copied);
            // Until the snapshot is durable, a restart could fall back to an older one while its holders reboot.
            if snapshot.was_durable && others.clone().any(is_enough) {
                continue;
            }
            is_needed = true;
            need.delays_shutdown |= (is_copied || !snapshot.was_durable) && state.has_reachable_shards(snapshot);
            need.is_last_copy |= others.next().is_none() && state.may_still_run(job);
        }
    }
    need.delays_shutdown = need.delays_shutdown && stalled_shard(state, set).is_none();
    (is_needed && (need.delays_shutdown || state.may_still_run(job))).then_some(need)
}
