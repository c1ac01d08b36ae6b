//! CaptureFiles: enters a version with a pending shard for each node of an attempt, and replies with the key of its set.
//! The nodes capture their shards when they next sync. A pin shares a version of the job if that has the same files.
//!
//! Refuses INVALID_SPEC (the path), NOT_FOUND (the job), CONFLICT (the attempt does not suit the purpose), LIMIT.

use vocabulary::checkpoint::is_checkpoint_path;

use super::MAX_GANG_NODES;
use crate::command::context::Ctx;
use crate::command::{CaptureFiles, CapturePurpose, Code, Rejection, Reply};
use crate::files::pins::{self, MAX_PINS_IN_USE};
use crate::id::JobId;
use crate::record::{CheckpointSet, CheckpointVersion, PersistTrigger, Pin, Shard, StoredReply, VersionId};
use crate::state::{HOUR_MS, State};

pub(super) fn apply(state: &mut State, ctx: &mut Ctx<'_>, capture: CaptureFiles) -> Result<Reply, Rejection> {
    if capture.job.0 >= state.meta.next_job {
        return Err(Rejection::new(Code::NotFound, format!("there is no job {}", capture.job)));
    }
    let is_present = matches!(capture.purpose, CapturePurpose::Present(_));
    if !is_present && state.may_still_run(capture.job) {
        return Err(Rejection::new(Code::Conflict, format!("job {} has not ended", capture.job)));
    }
    let (key, set) = match &capture.purpose {
        CapturePurpose::Exit => (capture.job, with_exit_version(state, &capture)?),
        CapturePurpose::Results(path) => new_pin(state, &capture, path, true)?,
        CapturePurpose::Present(path) => new_pin(state, &capture, path, false)?,
    };
    state.store_checkpoints(ctx, key, Some(set));
    Ok(Reply::Stored(StoredReply::Job(key)))
}

fn with_exit_version(state: &State, capture: &CaptureFiles) -> Result<CheckpointSet, Rejection> {
    let id = VersionId::after_exit(capture.token);
    let mut set = state.checkpoints.get(&capture.job).cloned().unwrap_or_else(|| empty_set(state, capture, "."));
    if id <= set.watermark || !set.versions.is_empty() {
        return Err(Rejection::new(Code::Conflict, format!("job {} has had a version of those files", capture.job)));
    }
    set.versions.push(pending_version(state, capture, id, PersistTrigger::Exit)?);
    set.watermark = id;
    set.uncopied = capture.nodes.iter().copied().collect();
    Ok(set)
}

fn new_pin(
    state: &mut State,
    capture: &CaptureFiles,
    path: &str,
    is_final: bool,
) -> Result<(JobId, CheckpointSet), Rejection> {
    let job = capture.job;
    if !is_checkpoint_path(path) {
        return Err(Rejection::new(Code::InvalidSpec, "the path must be relative, without .."));
    }
    if !is_final && pins_in_use(state, job) >= MAX_PINS_IN_USE {
        let detail = format!(
            "unfinished jobs read {MAX_PINS_IN_USE} versions of job {job}'s files, which is the limit: wait for some, or \
             cancel them"
        );
        return Err(Rejection::new(Code::Limit, detail));
    }
    let shared = if is_final { None } else { version_to_resume_from(state, job, path).cloned() };
    let is_shared = shared.is_some();
    let mut version = match shared {
        Some(version) => version,
        None => pending_version(state, capture, VersionId::default(), PersistTrigger::Pin)?,
    };
    let token = state.mint().ok_or_else(|| Rejection::new(Code::Limit, "the tokens are used up"))?;
    if !is_shared {
        // The attempt numbers its own versions by the clock, so a token is far below them.
        version.id = VersionId { token: capture.token, sequence: token.0 };
        path.clone_into(&mut version.path);
    }
    let key = pins::key_for(token);
    let mut set = empty_set(state, capture, path);
    set.task = (key, 0);
    set.pin = Some(Pin { job, is_final });
    set.watermark = version.id;
    set.versions.push(version);
    if !is_final {
        set.ended_ms = None;
    }
    Ok((key, set))
}

fn pins_in_use(state: &State, job: JobId) -> usize {
    state.pins_of(job, job).filter(|(key, set)| set.pending_exit().is_some() || state.has_pin_reader(job, *key)).count()
}

/// The job's newest version, if it has this path and no attempt is changing the files.
fn version_to_resume_from<'a>(state: &'a State, job: JobId, path: &str) -> Option<&'a CheckpointVersion> {
    let set = state.checkpoints.get(&job)?;
    // The nodes have newer files than any version.
    let is_outdated = set.pending_exit().is_none() && set.uncopied.iter().any(|node| state.serves_checkpoints(*node));
    let is_running =
        state.lease_of(job).and_then(|token| state.leases.get(&token)).is_some_and(|it| it.value.started_ms.is_some());
    if is_running || is_outdated || !set.covers(path) {
        return None;
    }
    set.pending_exit().or_else(|| set.saved().find(|version| version.persist.is_some()))
}

/// The copies expire with the files that they were made from.
fn empty_set(state: &State, capture: &CaptureFiles, path: &str) -> CheckpointSet {
    let ended_ms = state.ended_job(capture.job).map(|(_, hour)| (u64::from(hour) + 1) * HOUR_MS);
    CheckpointSet {
        user: capture.user.clone(),
        task: capture.task,
        allowed_nodes: Some(capture.allowed_nodes.clone()),
        persist: path.to_owned(),
        ended_ms,
        ..CheckpointSet::default()
    }
}

fn pending_version(
    state: &State,
    capture: &CaptureFiles,
    id: VersionId,
    trigger: PersistTrigger,
) -> Result<CheckpointVersion, Rejection> {
    let CaptureFiles { job, nodes, .. } = capture;
    if nodes.is_empty() || nodes.len() > MAX_GANG_NODES as usize {
        return Err(Rejection::new(Code::Conflict, format!("job {job} has not run in this cluster, and has no files")));
    }
    if !state.may_all_have_files(nodes) || !state.captures_on_demand(nodes) {
        let detail = format!("a node with the files of job {job} is gone, or its agent is too old to capture them");
        return Err(Rejection::new(Code::Conflict, detail));
    }
    Ok(CheckpointVersion {
        id,
        attempt: capture.attempt,
        wall_ms: state.meta.wall_ms,
        shards: nodes.iter().map(|node| Shard { target: Some(*node), ..Shard::default() }).collect(),
        persist: Some(trigger),
        removed: capture.removed.clone(),
        ..CheckpointVersion::default()
    })
}
