//! RemoveFiles: records an order to delete files, which every agent fetches, and takes the files out of the jobs'
//! checkpoints. A resubmission has its own list of versions, so the copies that it shares stay assigned to it.
//!
//! Refuses INVALID_SPEC, NOT_FOUND, NOT_OWNER, CONFLICT (the files are in use), LIMIT. Emits the changes of the jobs'
//! holds.

use vocabulary::removal::is_removed;

use crate::command::context::{Ctx, DONE};
use crate::command::{Code, Rejection, RemoveFiles, Reply};
use crate::id::{JobId, TaskKey, Token};
use crate::record::{CheckpointSet, Removal};
use crate::state::{HOUR_MS, State};

pub(crate) fn apply(state: &mut State, ctx: &mut Ctx<'_>, remove: RemoveFiles) -> Result<Reply, Rejection> {
    state.check_removal(ctx.actor, &remove)?;
    let token = state.mint().ok_or_else(|| Rejection::new(Code::Limit, "the tokens are used up".to_owned()))?;
    let sets: Vec<_> = state.sets_to_remove(&remove).map(|(job, set)| (job, remaining(set, &remove))).collect();
    for (job, set) in sets {
        forget_checkpoint(state, job, &remove.paths);
        state.store_checkpoints(ctx, job, Some(set));
    }
    let earlier = state.removals_naming(remove.subject).filter(|(_, earlier)| remove.supersedes(earlier));
    for superseded in earlier.map(|(token, _)| token).collect::<Vec<_>>() {
        forget(state, superseded);
    }
    let RemoveFiles { subject, jobs, paths, .. } = remove;
    let (by, wall_ms, clock_ms) = (ctx.actor.to_owned(), state.meta.wall_ms, state.meta.clock_ms);
    state.removals.insert(token, Removal { subject, jobs, paths, by, wall_ms, clock_ms });
    state.index.removals.insert((subject, token));
    DONE
}

/// The set without the versions that lose all their files. The others cannot change, so they list what to omit.
fn remaining(old: &CheckpointSet, remove: &RemoveFiles) -> CheckpointSet {
    let mut set = old.clone();
    let (emptied, kept): (Vec<_>, Vec<_>) = set.versions.drain(..).partition(|version| remove.empties(old, version));
    set.watermark = emptied.iter().map(|version| version.id).fold(set.watermark, Ord::max);
    set.versions = kept;
    for version in &mut set.versions {
        version.removed.extend(remove.paths.iter().cloned());
        if is_removed(&remove.paths, &version.path) {
            version.path.clear();
        }
    }
    let has_directory = !set.uncopied.is_empty() && !is_removed(&remove.paths, &set.persist);
    if !has_directory {
        set.uncopied.clear();
    }
    if set.versions.is_empty() && !has_directory {
        set.clear();
        set.warning.clear();
    }
    set
}

/// A job that runs again must not count on a recorded checkpoint that is gone.
fn forget_checkpoint(state: &mut State, job: JobId, paths: &[String]) {
    if state.may_still_run(job) {
        state.tasks.update(&TaskKey::only(job), |task| {
            task.value.checkpoint.take_if(|checkpoint| checkpoint.is_managed && is_removed(paths, &checkpoint.path));
        });
    }
}

fn forget(state: &mut State, token: Token) {
    if let Some(removal) = state.removals.remove(&token) {
        state.index.removals.remove(&(removal.subject, token));
    }
}

/// Forgets removals as old as the history, once per hour of cluster time. A node that was away for longer deletes the
/// files because of their age. `before_ms` is the clock at the previous entry.
pub(crate) fn expire(state: &mut State, before_ms: u64) {
    if before_ms / HOUR_MS == state.meta.clock_ms / HOUR_MS {
        return;
    }
    let kept_ms = state.meta.clock_ms.saturating_sub(state.meta.settings.history_keep_ms);
    let old = state.removals.iter().take_while(|(_, removal)| removal.clock_ms < kept_ms);
    for token in old.map(|(token, _)| *token).collect::<Vec<_>>() {
        forget(state, token);
    }
}
