//! Answers an agent's `SyncCheckpoints`, without I/O.
//!
//! A checkpoint *version* has one *shard* for each node of its attempt. In a sync, an agent reports its copies of
//! shards and its jobs' requests for new versions. The RPC handler answers in two steps:
//!
//! 1. It commits the [`commands`], which record what the report changes.
//! 2. It builds the [`reply`] from the resulting state: what the node should capture, pull, keep and delete, and how
//!    far each request has got.
//!
//! For the jobs in its [`Scope`], a report lists all of the node's copies, and the reply all of its assignments. A full
//! report follows a failed sync and a reconnect, and so makes up for whatever was lost, also under a new leader.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::{self, SnapshotPhase};
use statemachine::files::versions::{JobReport, MAX_JOBS_PER_COMMAND, ShardReport};
use statemachine::record::{CheckpointSet, CheckpointVersion, PartState, Shard, ShardContent, VersionId};
use statemachine::{Command, JobId, NodeId, State, Token, clip};
use vocabulary::checkpoint::{is_checkpoint_path, tree_name};

use super::obsolete::{is_obsolete, is_superseded};
use super::persist::{awaits_capture, trigger_of, trigger_to_proto};
use super::placement::stalled_shard;
use super::scope::Scope;
use super::view::replication_warning;
use crate::files::removals;
use crate::leader::node_needs::{Inventory, needs};

/// Pulls in one reply, since each costs a signature.
const MAX_PULLS: usize = 8;

/// A shard's version, and its index in that version.
type ShardKey = (VersionId, u32);

pub(super) fn split(id: Option<v1::ShardId>) -> ShardKey {
    let v1::ShardId { token, sequence, index } = id.unwrap_or_default();
    (VersionId { token: Token(token), sequence }, index)
}

fn content_of(copy: &v1::Shard) -> ShardContent {
    match copy.digest[..].try_into() {
        _ if copy.is_empty => ShardContent::Empty,
        Ok(digest) => ShardContent::Sealed { bytes: copy.bytes, digest },
        Err(_) => ShardContent::Captured { bytes: copy.bytes },
    }
}

/// The commands that record the node's report. Jobs for which it changes nothing are left out, so an idle sync adds
/// nothing to the log.
pub fn commands(state: &State, node: NodeId, request: &v1::SyncCheckpointsRequest) -> Vec<Command> {
    let scope = Scope::of(request);
    if scope.is_too_narrow(state, node, request) {
        return Vec::new();
    }
    let mut reports = job_reports(state, node, &scope, request);
    reports.retain(|report| scope.covers(report.job));
    reports.retain(|report| state.checkpoints_after(node, report).as_ref() != state.checkpoints.get(&report.job));
    reports
        .chunks(MAX_JOBS_PER_COMMAND)
        .map(|reports| Command::ReportCheckpoints { node, reports: reports.to_vec() })
        .collect()
}

/// Divides the node's report by job.
fn job_reports(state: &State, node: NodeId, scope: &Scope, request: &v1::SyncCheckpointsRequest) -> Vec<JobReport> {
    let shards = reported_shards(request);
    let jobs = jobs_by_version(state, node, scope, &shards);
    let jobs_of = |version: VersionId| jobs.get(&version).into_iter().flatten();

    // An empty report is needed too: it says that the node no longer has the job's copies.
    let mut reports = BTreeMap::<JobId, JobReport>::new();
    for &job in jobs.values().flatten() {
        reports.insert(job, JobReport { job, sequence: request.sequence, ..JobReport::default() });
    }
    for (shard, content) in shards {
        let shard = shard_report(state, shard, content);
        for job in jobs_of(shard.version) {
            reports.entry(*job).or_default().shards.push(shard.clone());
        }
    }
    for failure in &request.failures {
        let (version, index) = split(failure.id);
        for job in jobs_of(version) {
            let report = reports.entry(*job).or_default();
            report.failures.push((version, index, clip(&failure.message)));
            if failure.blocks_restart && state.is_at_latest_level() {
                report.blocks_restart.push(version);
            }
        }
    }
    for suspect in &request.suspects {
        let (version, index) = split(Some(*suspect));
        for job in jobs_of(version) {
            reports.entry(*job).or_default().suspects.push((version, index));
        }
    }
    reports.into_values().collect()
}

/// The node's copies, and its requests as pending shards. Oldest first, and a copy before the request for it.
fn reported_shards(request: &v1::SyncCheckpointsRequest) -> Vec<(&v1::Shard, ShardContent)> {
    let mut shards = Vec::new();
    for shard in &request.requests {
        // After a restore, an answered request would start its version anew, and displace the copies on other nodes.
        if !request.answered.contains(&shard.id.unwrap_or_default()) {
            shards.push((shard, ShardContent::Pending));
        }
    }
    for copy in &request.copies {
        shards.push((copy, content_of(copy)));
    }
    shards.retain(|(shard, _)| is_recordable(shard));
    shards.sort_by_key(|(shard, content)| (split(shard.id), *content == ShardContent::Pending));
    shards
}

/// A shard needs a valid checkpoint path. That of a persistent directory may have none.
fn is_recordable(shard: &v1::Shard) -> bool {
    match trigger_of(shard) {
        None => is_checkpoint_path(&shard.path),
        Some(_) => shard.path.is_empty() || is_checkpoint_path(&shard.path),
    }
}

/// The jobs that use each version that concerns the node. A resubmitted job shares versions with its original.
fn jobs_by_version(
    state: &State,
    node: NodeId,
    scope: &Scope,
    shards: &[(&v1::Shard, ShardContent)],
) -> BTreeMap<VersionId, BTreeSet<JobId>> {
    let mut jobs = BTreeMap::<VersionId, BTreeSet<JobId>>::new();
    let restored_sets = restoring(state, node).map(|(_, job, set, _)| (job, set));
    for (job, set) in scope.sets_on(state, node).into_iter().chain(restored_sets) {
        for version in &set.versions {
            jobs.entry(version.id).or_default().insert(job);
        }
    }
    for (shard, _) in shards {
        let (version, _) = split(shard.id);
        jobs.entry(version).or_default().insert(JobId(shard.job_id));
    }
    jobs
}

fn shard_report(state: &State, shard: &v1::Shard, content: ShardContent) -> ShardReport {
    let (version, index) = split(shard.id);
    // Only a version that a backup may lack has to be rebuilt from the nodes' reports.
    let empty_shards = if state.is_before_restore(version.token) { shard.empty_shards.clone() } else { Vec::new() };
    ShardReport {
        version,
        index,
        count: shard.count,
        attempt: shard.attempt,
        path: shard.path.clone(),
        step: shard.step,
        content,
        empty_shards,
        persist: trigger_of(shard),
    }
}

/// The attempts on the node that start from a version.
fn restoring(state: &State, node: NodeId) -> impl Iterator<Item = (Token, JobId, &CheckpointSet, &CheckpointVersion)> {
    state.allocs.get(&node).into_iter().flat_map(|alloc| &alloc.leases).filter_map(|token| {
        let job = state.leases.get(token)?.value.task.job;
        let set = state.checkpoints.get(&job)?;
        Some((*token, job, set, set.get(state.version_restore(job, *token)?.version)?))
    })
}

/// The reply to a report whose [`commands`] are in `state`. `source` describes how the node reads a tree from a holder.
pub fn reply(
    state: &State,
    inventory: &Inventory,
    node: NodeId,
    request: &v1::SyncCheckpointsRequest,
    source: impl Fn(v1::Tree, NodeId) -> Option<v1::TreeSource>,
) -> v1::SyncCheckpointsReply {
    let scope = Scope::of(request);
    if scope.is_too_narrow(state, node, request) {
        return v1::SyncCheckpointsReply::default();
    }
    let assignments = assigned_shards(state, node, &scope, &source);
    // A copy that is not assigned is deleted only if it is known to be obsolete. Otherwise it stays as surplus.
    let mut obsolete = Vec::new();
    for copy in &request.copies {
        let key = split(copy.id);
        if !assignments.contains_key(&key) && is_obsolete(state, JobId(copy.job_id), key, content_of(copy)) {
            obsolete.extend(copy.id);
        }
    }
    let directories = classify_directories(state, &request.directories);
    let statuses = request.requests.iter().map(|request| status(state, request));
    v1::SyncCheckpointsReply {
        sequence: newest_sequence(state, node, &scope, request),
        assignments: assignments.into_values().collect(),
        statuses: statuses.map(|(phase, message)| v1::SnapshotStatus { phase: phase.into(), message }).collect(),
        restores: pending_restores(state, node, &source),
        max_bytes: state.meta.settings.planning.checkpoints.max_bytes(),
        is_replicating: scope.is_partial() || needs(state, inventory, node).iter().any(|need| need.delays_shutdown),
        obsolete,
        superseded_directories: directories.superseded,
        final_directories: directories.of_ended_jobs,
        captured_directories: directories.captured,
        results_after: inventory.drains.next_page(state, node),
        allows_holes: true,
        removals: request.last_removal.map(|last| removals::after(state, Token(last))).unwrap_or_default(),
        accepts_partial: true,
        // `InputCopies::complete_reply` fills these in.
        input_assignments: Vec::new(),
        surplus_inputs: Vec::new(),
    }
}

/// The shards that the node holds, or is to capture or pull. The oldest versions get the reply's [`MAX_PULLS`].
fn assigned_shards(
    state: &State,
    node: NodeId,
    scope: &Scope,
    source: &impl Fn(v1::Tree, NodeId) -> Option<v1::TreeSource>,
) -> BTreeMap<ShardKey, v1::ShardAssignment> {
    let sets = scope.sets_on(state, node).into_iter();
    let mut versions: Vec<_> = sets.flat_map(|(job, set)| set.versions.iter().map(move |it| (job, set, it))).collect();
    versions.sort_by_key(|(.., version)| version.wall_ms);

    let mut assignments = BTreeMap::<ShardKey, v1::ShardAssignment>::new();
    let mut pulls = 0;
    for (job, set, version) in versions {
        for (index, shard) in (0..).zip(&version.shards) {
            let is_target = shard.target == Some(node);
            if !is_target && !shard.holders.contains(&node) {
                continue;
            }
            // Jobs that share a version share its assignment.
            let assigned =
                assignments.entry((version.id, index)).or_insert_with(|| assignment(job, set, version, index));
            assigned.audits = assigned.audits.wrapping_add(shard.audits);
            // A caller captures its shard for its own request.
            let is_ordered = version.is_in_progress() && version.caller != Some(node);
            assigned.capture |= is_target && shard.content == ShardContent::Pending && is_ordered;
            if is_target && shard.content.is_sealed() && pulls < MAX_PULLS {
                assigned.sources = sources(state, node, (version.id, index), shard, source);
                pulls += 1;
            }
        }
    }
    assignments
}

/// The work directories about which the leader has decided, by token. The agent reports the others again.
#[derive(Default)]
struct Directories {
    /// These no longer await the capture after their attempt's exit.
    captured: Vec<u64>,
    /// Their checkpoint files have a durable successor, and are deleted.
    superseded: Vec<u64>,
    /// Their checkpoint files become ordinary results.
    of_ended_jobs: Vec<u64>,
}

fn classify_directories(state: &State, reported: &[v1::CheckpointDirectory]) -> Directories {
    let mut directories = Directories::default();
    for directory in reported {
        if directory.awaits_capture {
            if !awaits_capture(state, directory) {
                directories.captured.push(directory.token);
            }
        } else if is_superseded(state, directory) {
            directories.superseded.push(directory.token);
        } else if !state.may_still_run(JobId(directory.job_id)) {
            directories.of_ended_jobs.push(directory.token);
        }
    }
    directories
}

/// What the node must read for attempts that start from a version, and have not started there yet.
fn pending_restores(
    state: &State,
    node: NodeId,
    source: &impl Fn(v1::Tree, NodeId) -> Option<v1::TreeSource>,
) -> Vec<v1::SnapshotRestore> {
    let mut restores = Vec::new();
    for (token, job, set, version) in restoring(state, node) {
        let Some(lease) = state.leases.get(&token) else { continue };
        if lease.value.parts.iter().any(|part| part.node == node && part.state == PartState::Held) {
            let shards = readable_shards(state, node, (job, set, version), source);
            let removed_paths = version.removed.iter().cloned().collect();
            restores.push(v1::SnapshotRestore { token: token.0, shards, removed_paths });
        }
    }
    restores
}

/// The number of the node's newest recorded report. An agent whose numbers are lower continues from it.
fn newest_sequence(state: &State, node: NodeId, scope: &Scope, request: &v1::SyncCheckpointsRequest) -> u64 {
    let shards = request.copies.iter().chain(&request.requests);
    let reported_sets = shards.filter_map(|shard| state.checkpoints.get(&JobId(shard.job_id)));
    let recorded_sets = scope.sets_on(state, node).into_iter().map(|(_, set)| set);
    reported_sets.chain(recorded_sets).filter_map(|set| set.reports.get(&node)).copied().max().unwrap_or(0)
}

/// The holders from which the node can read a shard. Its own copy comes first, and a gang's reads are spread out.
fn sources(
    state: &State,
    node: NodeId,
    (id, index): ShardKey,
    shard: &Shard,
    source: &impl Fn(v1::Tree, NodeId) -> Option<v1::TreeSource>,
) -> Vec<v1::TreeSource> {
    let tree = v1::Tree { name: tree_name(id.token.0, id.sequence, index), ..Default::default() };
    let mut holders: Vec<NodeId> = shard.holders.iter().copied().collect();
    holders.retain(|holder| shard.content.is_sealed() && state.serves_checkpoints(*holder));
    holders.sort_by_key(|holder| (*holder != node, holder.0 ^ node.0));
    holders.into_iter().filter_map(|holder| source(tree.clone(), holder)).collect()
}

/// What the node needs to read a whole version: its shards that are not empty, by index.
pub fn readable_shards(
    state: &State,
    node: NodeId,
    (job, set, version): (JobId, &CheckpointSet, &CheckpointVersion),
    source: &impl Fn(v1::Tree, NodeId) -> Option<v1::TreeSource>,
) -> Vec<v1::ShardAssignment> {
    let shards = (0..).zip(&version.shards).filter(|(_, shard)| shard.content != ShardContent::Empty);
    let readable = |(index, shard)| v1::ShardAssignment {
        sources: sources(state, node, (version.id, index), shard, source),
        ..assignment(job, set, version, index)
    };
    shards.map(readable).collect()
}

/// An assignment that only describes the shard. The caller adds what the node is to do.
fn assignment(job: JobId, set: &CheckpointSet, version: &CheckpointVersion, index: u32) -> v1::ShardAssignment {
    let content = version.shards[index as usize].content;
    let empty = (0..).zip(&version.shards).filter(|(_, it)| it.content == ShardContent::Empty).map(|(index, _)| index);
    let shard = v1::Shard {
        id: Some(v1::ShardId { token: version.id.token.0, sequence: version.id.sequence, index }),
        job_id: job.0,
        attempt: version.attempt,
        count: version.shards.len() as u32,
        path: version.path.clone(),
        step: version.step,
        bytes: content.bytes(),
        digest: if let ShardContent::Sealed { digest, .. } = content {
            digest.to_vec().into()
        } else {
            Default::default()
        },
        is_empty: content == ShardContent::Empty,
        empty_shards: if content.is_sealed() && version.is_captured() { empty.collect() } else { Vec::new() },
        persist: trigger_to_proto(version.persist).into(),
    };
    v1::ShardAssignment { shard: Some(shard), user: set.user.clone(), ..Default::default() }
}

/// How far a job's request for a version has got, with a warning or the reason for its failure.
fn status(state: &State, request: &v1::Shard) -> (SnapshotPhase, String) {
    let job = JobId(request.job_id);
    let (id, _) = split(request.id);
    let attempt = state.latest_attempt(job, id.token);
    if attempt.as_ref().is_some_and(|(_, nodes)| !state.manages_checkpoints(job, nodes)) {
        return (SnapshotPhase::Unmanaged, String::new());
    }
    let empty = CheckpointSet::default();
    let set = state.checkpoints.get(&job).unwrap_or(&empty);
    match set.versions.iter().find(|version| serves(version, request)) {
        Some(version) => status_of_version(state, set, version, request),
        None if attempt.is_none() => status_without_attempt(state, set, request),
        None if set.warning.is_empty() => not_saved(request, "another checkpoint has superseded it"),
        None => (SnapshotPhase::Failed, set.warning.clone()),
    }
}

/// Whether the version answers the request. If several nodes request the same path, the last request serves them all.
fn serves(version: &CheckpointVersion, request: &v1::Shard) -> bool {
    let (id, _) = split(request.id);
    if request.persist() == v1::PersistTrigger::Interval {
        return version.id == id;
    }
    let saves_path = version.id >= id && version.id.token == id.token && version.path == request.path;
    // An automatic version in progress stands in for nothing, since it may be given up.
    saves_path && (version.id == id || !version.is_automatic() || !version.is_in_progress())
}

/// The status of a request that this version serves.
fn status_of_version(
    state: &State,
    set: &CheckpointSet,
    version: &CheckpointVersion,
    request: &v1::Shard,
) -> (SnapshotPhase, String) {
    let (id, index) = split(request.id);
    let are_peers_captured =
        (0..).zip(&version.shards).all(|(other, shard)| other == index || shard.content != ShardContent::Pending);
    let phase = match version.caller {
        Some(_) if version.id == id && are_peers_captured => SnapshotPhase::AwaitsCaller,
        Some(_) => SnapshotPhase::Capturing,
        None if version.was_durable => SnapshotPhase::Durable,
        None if version.shards.get(index as usize).is_some_and(|own| own.content == ShardContent::Pending) => {
            return not_saved(request, "the cluster was restored from a backup meanwhile");
        }
        None if version.is_captured() && version.nonempty_shards().any(|it| it.holders.is_empty()) => {
            return not_saved(request, "its only copy was lost");
        }
        None if stalled_shard(state, set).is_some_and(|shard| !shard.failed.is_empty()) => SnapshotPhase::Degraded,
        None => SnapshotPhase::Saved,
    };
    (phase, replication_warning(state, set).unwrap_or_default())
}

/// The status of a request without a version, from an attempt that is not known as its job's latest. The attempt is
/// over, or a restored cluster has yet to adopt it.
fn status_without_attempt(state: &State, set: &CheckpointSet, request: &v1::Shard) -> (SnapshotPhase, String) {
    let job = JobId(request.job_id);
    let (id, _) = split(request.id);
    // The next report has the copy, which is then recovered. A gang's version needs the lease.
    if request.count == 1
        && id.token > set.watermark.token
        && state.awaits_adoption(id.token)
        && state.may_have_unadopted_attempt(job)
    {
        return (SnapshotPhase::Capturing, String::new());
    }
    if state.is_before_restore(id.token) && state.wants_history() {
        return not_saved(request, "the restored cluster has not adopted this attempt yet");
    }
    (SnapshotPhase::Stale, format!("token {} names no live lease: the attempt is over", id.token))
}

fn not_saved(request: &v1::Shard, reason: &str) -> (SnapshotPhase, String) {
    (SnapshotPhase::Failed, format!("{} was not saved: {reason}", request.path))
}
