//! What the leader tells agents and users about persistent directories.

use std::path::Path;

use proto::v1;
use statemachine::record::{
    AttemptRow, CheckpointSet, CheckpointVersion, Job, PersistTrigger, ShardContent, Task, TaskOutcome, VerdictKind,
    VersionId,
};
use statemachine::spec::JobInput;
use statemachine::text::utc;
use statemachine::{JobId, NodeId, State, TaskKey, Token};

pub(super) fn trigger_of(shard: &v1::Shard) -> Option<PersistTrigger> {
    match shard.persist() {
        v1::PersistTrigger::None => None,
        v1::PersistTrigger::Request => Some(PersistTrigger::Request),
        v1::PersistTrigger::Interval => Some(PersistTrigger::Interval),
        v1::PersistTrigger::Exit => Some(PersistTrigger::Exit),
    }
}

pub(super) fn trigger_to_proto(trigger: Option<PersistTrigger>) -> v1::PersistTrigger {
    match trigger {
        None => v1::PersistTrigger::None,
        Some(PersistTrigger::Request) => v1::PersistTrigger::Request,
        Some(PersistTrigger::Interval) => v1::PersistTrigger::Interval,
        Some(PersistTrigger::Exit) => v1::PersistTrigger::Exit,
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

/// The ended jobs whose copies on the node may expire, oldest first.
pub(super) fn finished_jobs(state: &State, node: NodeId) -> Vec<v1::FinishedJob> {
    let mut jobs = Vec::new();
    for (job, set) in state.checkpoints_on(node) {
        if let Some(ended_ms) = set.ended_ms.filter(|_| !set.persist.is_empty() && !state.is_pinned_input(job)) {
            jobs.push(v1::FinishedJob { job_id: job.0, ended_ago_ms: state.meta.clock_ms.saturating_sub(ended_ms) });
        }
    }
    jobs.sort_by_key(|job| std::cmp::Reverse(job.ended_ago_ms));
    jobs
}

/// The version that has all of the input, as the attempt with this token left it.
pub fn version_with_input<'a>(
    state: &'a State,
    input: &JobInput,
    token: Token,
) -> Option<(&'a CheckpointSet, &'a CheckpointVersion)> {
    let set = state.checkpoints.get(&input.job).filter(|set| !set.persist.is_empty())?;
    let path = Path::new(&input.path);
    let is_within = set.persist == "." || path.strip_prefix(".").unwrap_or(path).starts_with(&set.persist);
    let version = set.saved().find(|version| version.id == VersionId::after_exit(token))?;
    let is_stored = version.nonempty_shards().all(|shard| !shard.holders.is_empty());
    (is_within && is_stored).then_some((set, version))
}

/// The copies of a persistent directory that stand in for nodes of the job's last attempt.
#[derive(Default)]
pub struct CopiesToFetch {
    pub current: Vec<v1::PersistedCopy>,
    /// The job has ended, and these are from before its end.
    pub stale: Vec<v1::PersistedCopy>,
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
        let has_origin = match version.id == VersionId::after_exit(last.token) {
            true => holders.clone().any(|holder| Some(&holder) == origin),
            false => origin.is_some_and(|node| state.serves_checkpoints(*node)),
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
    let is_final = version.persist == Some(PersistTrigger::Exit)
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
fn may_have_written(attempt: &AttemptRow) -> bool {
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
        PersistTrigger::Request | PersistTrigger::Interval => {
            format!(
                "the persistent directory is as it was at {instant}, during attempt {saver}; later changes are lost{reason}"
            )
        }
    })
}

/// Tells an attempt that it lacks files of its predecessor.
pub fn left_files_notice(state: &State, job: JobId, attempt: u32) -> Option<String> {
    let previous = previous_attempt(state, job, attempt).filter(|row| row.consumed.left_files)?.attempt;
    let has_checkpoint = state.checkpoints.get(&job).is_some_and(|set| set.saved().any(|it| !it.path.is_empty()));
    let exception = if has_checkpoint { ", other than its recorded checkpoint" } else { "" };
    let (place, advice) = match state.body(job).map(|body| body.persist.as_str()) {
        None | Some("") => (String::new(), "Submit with --persist to keep them across restarts; "),
        Some(directory) => (format!(" outside --persist {directory}"), ""),
    };
    Some(format!(
        "attempt {attempt} starts without the files that attempt {previous} wrote{place}{exception}. \
         {advice}ares fetch {job} --attempt {previous} lists them"
    ))
}
