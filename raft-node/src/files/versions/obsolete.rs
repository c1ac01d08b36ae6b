//! Decides which of a node's files are obsolete.
//!
//! An agent deletes a copy because the leader says so. Each rule here therefore needs a recorded fact, such as a newer
//! durable checkpoint version. A leader that knows less, as after a restore from a backup, deletes less.

use proto::v1;
use statemachine::record::{ShardContent, TaskOutcome, VersionId};
use statemachine::{JobId, State, Token};

/// Whether the job can never restore this copy of a shard.
pub(super) fn is_obsolete(state: &State, job: JobId, (id, index): (VersionId, u32), content: ShardContent) -> bool {
    // The log has every event of an attempt that was granted since the last restore.
    let knows_history = !state.is_before_restore(id.token);
    let has_succeeded = matches!(state.ended_job(job), Some((TaskOutcome::Succeeded, _)));
    let Some(set) = state.checkpoints.get(&job) else {
        return has_succeeded || knows_history && !state.may_still_run(job);
    };
    if let Some(version) = set.get(id) {
        let expected = version.shards.get(index as usize).map(|shard| shard.content);
        return expected.is_some_and(|expected| expected.is_sealed() && content.is_sealed() && expected != content);
    }
    let is_superseded = set.durable().is_some_and(|durable| id < durable.id);
    let was_dropped = id <= set.discarded || knows_history && id <= set.watermark;
    let has_expired = set.ended_ms.is_some() && set.versions.is_empty();
    is_superseded || was_dropped || has_expired
}

/// Whether the checkpoint files in an attempt's work directory have a durable successor.
///
/// The directory of the last attempt that saved keeps its files, because `ares fetch` reads them there.
pub(super) fn is_superseded(state: &State, directory: &v1::CheckpointDirectory) -> bool {
    let (job, token) = (JobId(directory.job_id), Token(directory.token));
    let Some(set) = state.checkpoints.get(&job) else { return false };
    let Some(durable) = set.durable() else { return false };
    if durable.id.token > token {
        return true;
    }
    // A job that keeps failing before its next save would leave one restored copy for each attempt.
    let is_newest_durable = set.saved().next().is_some_and(|newest| newest.was_durable);
    !directory.has_saved && is_newest_durable && state.newest_token(job) > token
}
