//! Chooses the nodes that store each shard.
//!
//! A shard needs [`COPIES`] copies. A copy on a drained node protects the shard, but is about to leave, so it is
//! replaced if a node in service can take it. Once enough copies are on such nodes, the others become surplus. Of an ended
//! job only the last copy moves, or each driver update would move a month of results.

use statemachine::files::versions::{COPIES, CopyPlacement, MAX_JOBS_PER_COMMAND};
use statemachine::nodes::network_domain::Level;
use statemachine::record::{CheckpointSet, CheckpointVersion, NodeAdmin, Shard};
use statemachine::{Command, JobId, NodeId, State};

/// Nodes that are compared for one copy.
const MAX_CANDIDATES: usize = 128;
/// The sets that lose a copy for one report of a low disk, the oldest first. The next report tells if that was enough.
const MAX_RELEASES: usize = 32;

/// The command to propose, if the copies of one of these sets are not where they should be.
pub fn due<'a>(state: &State, sets: impl Iterator<Item = (JobId, &'a CheckpointSet)>) -> Option<Command> {
    let of_jobs = sets.map(|(job, set)| changes(state, job, set)).filter(|changes| !changes.is_empty());
    let placements: Vec<CopyPlacement> = of_jobs.take(MAX_JOBS_PER_COMMAND).flatten().collect();
    (!placements.is_empty()).then_some(Command::PlaceCopies { placements })
}

/// Like [`due`], for all jobs.
pub fn all_due(state: &State) -> Option<Command> {
    due(state, state.checkpoints.iter().map(|(job, set)| (*job, set)))
}

fn changes(state: &State, job: JobId, set: &CheckpointSet) -> Vec<CopyPlacement> {
    let mut placements = Vec::new();
    for version in [set.durable(), state.version_in_transfer(set)].into_iter().flatten() {
        for (index, shard) in (0..).zip(&version.shards).filter(|(_, shard)| shard.content.is_sealed()) {
            let (target, released) = (next_target(state, set, version, shard), surplus(state, set, version, shard));
            if target != shard.target || !released.is_empty() {
                placements.push(CopyPlacement { job, version: version.id, index, target, released });
            }
        }
    }
    placements
}

pub fn is_in_service(state: &State, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| node.value.admin == NodeAdmin::Ready)
}

fn is_allowed(state: &State, set: &CheckpointSet, node: NodeId) -> bool {
    state.may_store(set.allowed_nodes.as_ref(), &set.user, node)
}

/// Whether a copy of the set can stay on this node.
fn is_lasting(state: &State, set: &CheckpointSet, node: NodeId) -> bool {
    is_in_service(state, node) && is_allowed(state, set, node)
}

/// The node that should make the shard's next copy; `None` if it needs none, or no node can take one.
pub fn next_target(state: &State, set: &CheckpointSet, version: &CheckpointVersion, shard: &Shard) -> Option<NodeId> {
    let holders: Vec<NodeId> = state.counted_holders(shard, version.was_durable).collect();
    let is_missing = holders.len() < set.wanted_copies();
    let wanted_lasting = if set.ended_ms.is_some() { 1 } else { COPIES };
    if !is_missing && holders.iter().filter(|node| is_lasting(state, set, **node)).count() >= wanted_lasting {
        return None;
    }
    // A drained node is better than a missing copy, but no copy moves there.
    let is_usable = |node: NodeId| {
        state.can_pull(shard, node) && is_allowed(state, set, node) && (is_missing || is_in_service(state, node))
    };
    if let Some(target) = shard.target.filter(|target| is_usable(*target)) {
        return Some(target);
    }
    let source = *shard.holders.iter().find(|node| state.serves_checkpoints(**node))?;
    let rack = state.nodes.get(&source)?.value.domain(Level::Rack);
    // A node with an earlier copy of a persistent directory needs only the files that have changed.
    let earlier = set.durable().filter(|durable| durable.persist.is_some() && version.persist.is_some());
    let position = version.shards.iter().position(|other| std::ptr::eq(other, shard));
    let earlier = earlier.zip(position).and_then(|(durable, position)| durable.shards.get(position));
    let is_good = |node: &NodeId| is_usable(*node) && is_in_service(state, *node);
    if let Some(holder) = earlier.and_then(|shard| shard.holders.iter().copied().find(is_good)) {
        return Some(holder);
    }
    let nodes = state.nodes.range(source..).chain(state.nodes.range(..source));
    let best = nodes.filter(|(id, _)| is_usable(**id)).take(MAX_CANDIDATES).min_by_key(|(id, node)| {
        let is_reserved = state.reserved_on(**id).any(|(_, reservation)| reservation.begun.is_some());
        let is_in_same_rack = node.value.domain(Level::Rack) == rack;
        (!is_in_service(state, **id), is_reserved, is_in_same_rack, spread(version.id.token.0, source, **id))
    });
    best.map(|(id, _)| *id)
}

/// Orders equally good targets, differently for each attempt and source.
pub(crate) fn spread(token: u64, source: NodeId, target: NodeId) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed([source.0, target.0].map(u32::to_le_bytes).as_flattened(), token)
}

/// The holders that the shard no longer needs.
fn surplus(state: &State, set: &CheckpointSet, version: &CheckpointVersion, shard: &Shard) -> Vec<NodeId> {
    // The holders in a backup may be wrong.
    if !version.was_durable || version.is_recovered || shard.holders.len() <= COPIES {
        return Vec::new();
    }
    let is_good = |node: &NodeId| state.serves_checkpoints(*node) && is_lasting(state, set, *node);
    let kept: Vec<NodeId> = shard.holders.iter().copied().filter(is_good).take(COPIES).collect();
    shard.holders.iter().copied().filter(|node| kept.len() == COPIES && !kept.contains(node)).collect()
}

/// The command that frees space on a node with a low disk, if it has second copies that nothing needs.
pub fn release_due(state: &State, node: NodeId) -> Option<Command> {
    if !state.is_at_latest_level() {
        return None;
    }
    let second = state.checkpoints_on(node).filter(|(key, set)| state.is_second_copy(*key, set, node));
    let sets: Vec<JobId> = second.map(|(key, _)| key).take(MAX_RELEASES).collect();
    (!sets.is_empty()).then_some(Command::ReleaseCopies { node, sets })
}

/// The shard that keeps the job's newer versions from becoming durable, because no node can take a copy of it.
pub fn stalled_shard<'a>(state: &State, set: &'a CheckpointSet) -> Option<&'a Shard> {
    let version = state.version_in_transfer(set)?;
    version.shards.iter().find(|shard| {
        let lacks_copy = shard.content.is_sealed() && state.counted_holders(shard, false).count() < COPIES;
        lacks_copy && shard.target.is_none() && next_target(state, set, version, shard).is_none()
    })
}
