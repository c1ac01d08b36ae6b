//! Managed checkpoints as users see them.

use std::collections::BTreeSet;

use proto::v1;
use statemachine::files::versions::COPIES;
use statemachine::record::{CheckpointSet, CheckpointVersion};
use statemachine::{JobId, State, TaskKey};

use super::placement::stalled_shard;

const NO_CHECKPOINT: &str = "the job has no checkpoint to resume from";

/// The recorded checkpoint, or else the persistent directory.
pub fn displayed_path(set: &CheckpointSet, version: &CheckpointVersion) -> String {
    let is_directory = version.is_automatic() && !set.persist.is_empty() || version.path.is_empty();
    if is_directory { set.persist.clone() } else { version.path.clone() }
}

pub fn versions(state: &State, set: &CheckpointSet) -> Vec<v1::CheckpointSnapshot> {
    let view = |version: &CheckpointVersion| {
        let holders = version.nonempty_shards().flat_map(|shard| &shard.holders);
        let nodes: BTreeSet<&str> = holders.map(|node| state.node_name(*node)).collect();
        v1::CheckpointSnapshot {
            path: displayed_path(set, version),
            attempt: version.attempt,
            step: version.step,
            saved_unix_ms: version.wall_ms,
            bytes: version.bytes(),
            copies: state.reachable_copies(version) as u32,
            nodes: nodes.into_iter().map(str::to_owned).collect(),
        }
    };
    set.saved().map(view).collect()
}

pub fn warnings(state: &State, job: JobId, set: &CheckpointSet) -> Vec<String> {
    let recorded = state.tasks.get(&TaskKey::only(job)).and_then(|task| task.value.checkpoint.as_ref());
    let has_checkpoint = set.saved().next().is_some() || recorded.is_some_and(|checkpoint| !checkpoint.is_managed);
    if !has_checkpoint && !set.warning.is_empty() {
        return vec![format!("{NO_CHECKPOINT}: {}", set.warning)];
    }
    let fallback = set.restore.as_ref().map(|restore| restore.notice.clone());
    let all = [fallback, Some(set.warning.clone()), replication_warning(state, set)];
    all.into_iter().flatten().filter(|warning| !warning.is_empty()).collect()
}

pub(super) fn replication_warning(state: &State, set: &CheckpointSet) -> Option<String> {
    set.saved().next()?;
    let reason = match stalled_shard(state, set) {
        _ if set.keeps_one_copy => "the other node's disk ran low",
        _ if state.required_copies(set) < COPIES => "the cluster has no other node that may store it",
        Some(shard) if shard.failed.is_empty() => "no other node is reachable",
        shard => shard?.error.as_str(),
    };
    Some(format!("the checkpoint has only one copy ({reason})"))
}
