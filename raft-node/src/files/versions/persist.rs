//! What the leader tells agents and users about persistent directories.

use proto::v1;
use statemachine::record::{
    AttemptRow, CheckpointSet, Job, PersistTrigger, ShardContent, Task, TaskOutcome, VerdictKind, VersionId,
};
use statemachine::text::utc;
use statemachine::{JobId, State, TaskKey, Token};

pub(super) fn trigger_of(shard: &v1::Shard) -> Option<PersistTrigger> {
    match shard.persist() {
        v1::PersistTrigger::None => None,
        v1::PersistTrigger::Request => Some(PersistTrigger::Request),
        v1::PersistTrigger::Interval => Some(PersistTrigger::Interval),
        v1::PersistTrigger::Exit => Some(PersistTrigger::Exit),
        v1::PersistTrigger::Pin => Some(PersistTrigger::Pin),
    }
}

pub(super) fn trigger_to_proto(trigger: Option<PersistTrigger>) -> v1::PersistTrigger {
    match trigger {
        None => v1::PersistTrigger::None,
        Some(PersistTrigger::Request) => v1::PersistTrigger::Request,
        Some(PersistTrigger::Interval) => v1::PersistTrigger::Interval,
        Some(PersistTrigger::Exit) => v1::PersistTrigger::Exit,
        Some(PersistTrigger::Pin) => v1::PersistTrigger::Pin,
    }
}

/// Whether the work directory may still be captured after its attempt's exit.
pub(super) fn awaits_capture(state: &State, directory: &v1::CheckpointDirectory) -> bool {
    let token = Token(directory.token);
    let pending = state.checkpoints.get(&JobId(directory.job_id)).and_then(CheckpointSet::pending_exit);
    state.leases.contains(&token)
        || pending.is_some_and(|version| version.id.token == token)
        || state.awaits_adoption(token)
}

/// The copies of a persistent directory that stand in for nodes of the job's last attempt.
#[derive(Default)]
pub struct CopiesToFetch {
    pub current: Vec<v1::PersistedCopy>,
    /// The job has ended, and these are from before its end.
    pub stale: Vec<v1::PersistedCopy>,
}

/// The set that has a copy of the job's results: its own, or else a pin of them all.
pub fn set_to_fetch(state: &State, job: JobId) -> Option<&CheckpointSet> {
    let has_results = |set: &&CheckpointSet| {
        set.saved().any(|version| version.persist.is_some()) && (set.pin.is_none() || set.covers("."))
    };
    // A pin is taken only if the job's own set lacks the final files, so it is never the older one.
    state.final_sets(job).map(|(_, set)| set).filter(has_results).last()
}

/// Where `ares fetch` reads the directory, for each node of the last attempt that does not have it.
pub fn copies_to_fetch(state: &State, job: JobId, set: &CheckpointSet, attempts: &[&AttemptRow]) -> CopiesToFetch {
    let is_settled = state.lease_of(job).is_none() && set.pending_exit().is_none();
    let version = set.saved().find(|version| version.persist.is_some() && state.has_reachable_shards(version));
    let Some((version, last)) = version.zip(attempts.last()).filter(|_| is_settled) else { return Default::default() };
    // A permit covers the job's own attempts, and not those of the job that it was resubmitted from.
    if attempts.iter().all(|attempt| attempt.token != version.id.token) {
        return Default::default();
    }
    let mut copies = Vec::new();
    for (index, shard) in (0..).zip(&version.shards) {
        let mut holders = shard.holders.iter().copied().filter(|node| state.serves_checkpoints(*node));
        let origin = last.nodes.get(index as usize).filter(|_| last.started_ms.is_some());
        // If the version after the exit was refused, the node's own files are newer than any copy.
        let has_origin = if version.id == VersionId::after_exit(last.token) {
            holders.clone().any(|holder| Some(&holder) == origin)
        } else {
            origin.is_some_and(|node| state.serves_checkpoints(*node))
        };
        if shard.content == ShardContent::Empty || has_origin {
            continue;
        }
        let Some(node) = holders.next().and_then(|holder| state.nodes.get(&holder)) else { continue };
        copies.push(v1::PersistedCopy {
            shard: Some(v1::ShardId { token: version.id.token.0, sequence: version.id.sequence, index }),
            node: node.value.name.clone(),
            address: node.value.address.clone(),
            attempt: version.attempt,
            saved_unix_ms: version.wall_ms,
        });
    }
    let last_run = attempts.iter().rfind(|attempt| may_have_written(attempt));
    let is_final = matches!(version.persist, Some(PersistTrigger::Exit | PersistTrigger::Pin))
        && last_run.is_none_or(|attempt| version.id.token >= attempt.token);
    if state.may_still_run(job) || is_final {
        CopiesToFetch { current: copies, stale: Vec::new() }
    } else {
        CopiesToFetch { current: Vec::new(), stale: copies }
    }
}

/// The attempt whose files are the results of this ended job.
pub fn last_run<'a>(job: &Job, task: &'a Task) -> Option<&'a AttemptRow> {
    let has_succeeded = job.ended.as_ref()?.outcome == TaskOutcome::Succeeded;
    task.attempts.iter().rfind(|attempt| has_succeeded || may_have_written(attempt))
}

/// A short attempt may end, and a lost one may have run, without a report of its start.
pub fn may_have_written(attempt: &AttemptRow) -> bool {
    attempt.started_ms.is_some() || attempt.exit.is_some() || attempt.verdict == VerdictKind::Lost
}

/// Why an input cannot be read once the node that produced it is gone, if its job has only an earlier copy.
pub fn stale_input_error(state: &State, job: JobId) -> Option<String> {
    let set = state.checkpoints.get(&job)?;
    let newest = set.saved().next().filter(|newest| newest.persist.is_some() && !set.is_final(newest))?;
    Some(format!(
        "the node with the final files of job {job} is gone, and their only copy is from {}, before the job's end. \
         To use that copy, download it with ares fetch {job} . --allow-stale, and upload it",
        utc(newest.wall_ms)
    ))
}

/// The last attempt before this one in which the job's command ran.
fn previous_attempt(state: &State, job: JobId, attempt: u32) -> Option<&AttemptRow> {
    let rows = state.tasks.get(&TaskKey::only(job))?.value.attempts.iter().rev();
    rows.filter(|row| row.attempt < attempt).find(|row| row.started_ms.is_some() || row.consumed.left_files)
}

/// Tells an attempt which state of its persistent directory it starts from.
pub fn resume_notice(state: &State, job: JobId, token: Token, attempt: u32) -> Option<String> {
    let set = state.checkpoints.get(&job)?;
    let reason = if set.warning.is_empty() { String::new() } else { format!(" ({})", set.warning) };
    let Some(restore) = state.version_restore(job, token) else {
        let has_lost_files =
            !set.persist.is_empty() && !reason.is_empty() && previous_attempt(state, job, attempt).is_some();
        return has_lost_files
            .then(|| format!("attempt {attempt} starts without the files of earlier attempts{reason}"));
    };
    let version = set.get(restore.version)?;
    let (instant, saver) = (utc(version.wall_ms), version.attempt);
    Some(match version.persist? {
        PersistTrigger::Exit => format!("the persistent directory is as attempt {saver} left it at {instant}{reason}"),
        PersistTrigger::Request | PersistTrigger::Interval | PersistTrigger::Pin => {
            format!(
                "the persistent directory is as it was at {instant}, during attempt {saver}; later changes are lost{reason}"
            )
        }
    })
}

/// Tells an attempt that it lacks files of its predecessor, because not all of its directory persists.
pub fn left_files_notice(state: &State, job: JobId, attempt: u32) -> Option<String> {
    let previous = previous_attempt(state, job, attempt).filter(|row| row.consumed.left_files)?.attempt;
    let place = match state.body(job).map(|body| body.persist.as_str()) {
        Some(".") => return None,
        None | Some("") => String::new(),
        Some(directory) => format!(" outside --persist {directory}"),
    };
    let has_checkpoint = state.checkpoints.get(&job).is_some_and(|set| set.saved().any(|it| !it.path.is_empty()));
    let exception = if has_checkpoint { ", other than its recorded checkpoint" } else { "" };
    Some(format!(
        "attempt {attempt} starts without the files that attempt {previous} wrote{place}{exception}. \
         ares fetch {job} --attempt {previous} lists them"
    ))
}
