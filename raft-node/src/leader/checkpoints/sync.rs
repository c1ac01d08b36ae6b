//! Answers an agent's `SyncCheckpoints`, without I/O: first [`commands`] are committed, and then [`reply`] is rendered.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use proto::v1::{self, SnapshotPhase};
use statemachine::checkpoints::{JobReport, MAX_JOBS_PER_COMMAND, ShardReport};
use statemachine::record::{CheckpointSet, CheckpointVersion, PartState, Shard, ShardContent, VersionId};
use statemachine::{Command, JobId, NodeId, State, Token, clip};
use vocabulary::checkpoint::{is_checkpoint_path, tree_name};

use super::obsolete::{is_obsolete, is_superseded};
use super::persist::{awaits_capture, finished_jobs, trigger_of, trigger_to_proto};
use super::placement::stalled_shard;
use super::view::replication_warning;
use crate::leader::node_needs::{Inventory, needs};

/// Pulls in one reply, since each costs a signature.
const MAX_PULLS: usize = 8;

fn split(id: Option<v1::ShardId>) -> (VersionId, u32) {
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

/// Whether a restore is in progress from a backup below level 4, and the node's copies prove that the lost cluster had
/// reached that level.
pub fn proves_upgrade(state: &State, request: &v1::SyncCheckpointsRequest) -> bool {
    state.meta.level < 4
        && (state.wants_history() || !state.index.restoring.is_empty())
        && request.copies.iter().any(|copy| state.is_before_restore(split(copy.id).0.token))
}

/// The parts of the node's report that change the state.
pub fn commands(state: &State, node: NodeId, request: &v1::SyncCheckpointsRequest) -> Vec<Command> {
    if state.meta.level < 4 {
        return Vec::new();
    }
    // A resubmitted job shares versions with its original.
    let mut jobs_of = BTreeMap::<VersionId, BTreeSet<JobId>>::new();
    for (job, set) in state.checkpoints_on(node).chain(restoring(state, node).map(|(_, job, set, _)| (job, set))) {
        set.versions.iter().for_each(|version| jobs_of.entry(version.id).or_default().extend([job]));
    }
    let copies = request.copies.iter().map(|copy| (copy, content_of(copy)));
    // After a restore, an answered request would start its version anew, and displace the copies on other nodes.
    let waiting = request.requests.iter().filter(|it| !request.answered.contains(&it.id.unwrap_or_default()));
    let mut shards: Vec<_> = waiting.map(|it| (it, ShardContent::Pending)).chain(copies).collect();
    shards.retain(|(shard, _)| match trigger_of(shard) {
        None => is_checkpoint_path(&shard.path),
        Some(_) => state.meta.level >= 5 && (shard.path.is_empty() || is_checkpoint_path(&shard.path)),
    });
    shards.sort_by_key(|(shard, content)| (split(shard.id), *content == ShardContent::Pending));
    shards.iter().for_each(|(shard, _)| jobs_of.entry(split(shard.id).0).or_default().extend([JobId(shard.job_id)]));

    let empty = |job: &JobId| (*job, JobReport { job: *job, sequence: request.sequence, ..JobReport::default() });
    let mut reports: BTreeMap<JobId, JobReport> = jobs_of.values().flatten().map(empty).collect();
    let mut add = |version: VersionId, change: &dyn Fn(&mut JobReport)| {
        jobs_of.get(&version).into_iter().flatten().for_each(|job| change(reports.entry(*job).or_default()));
    };
    for (shard, content) in shards {
        let ((version, index), &v1::Shard { count, attempt, step, .. }) = (split(shard.id), shard);
        let is_needed = state.is_before_restore(version.token);
        let empty_shards = if is_needed { shard.empty_shards.clone() } else { Vec::new() };
        let (path, persist) = (shard.path.clone(), trigger_of(shard));
        let shard = ShardReport { version, index, count, attempt, path, step, content, empty_shards, persist };
        add(version, &|report| report.shards.push(shard.clone()));
    }
    for failure in &request.failures {
        let (version, index) = split(failure.id);
        add(version, &|report| report.failures.push((version, index, clip(&failure.message))));
    }
    for suspect in request.suspects.iter().map(|id| split(Some(*id))) {
        add(suspect.0, &|report| report.suspects.push(suspect));
    }
    for job in request.expired_jobs.iter().filter(|_| state.meta.level >= 5) {
        reports.entry(JobId(*job)).and_modify(|report| report.has_expired = true);
    }
    let is_change =
        |report: &JobReport| state.checkpoints_after(node, report).as_ref() != state.checkpoints.get(&report.job);
    let reports: Vec<JobReport> = reports.into_values().filter(is_change).collect();
    reports
        .chunks(MAX_JOBS_PER_COMMAND)
        .map(|reports| Command::ReportCheckpoints { node, reports: reports.to_vec() })
        .collect()
}

/// The attempts on the node that start from a version.
fn restoring(state: &State, node: NodeId) -> impl Iterator<Item = (Token, JobId, &CheckpointSet, &CheckpointVersion)> {
    state.allocs.get(&node).into_iter().flat_map(|alloc| &alloc.leases).filter_map(|token| {
        let job = state.leases.get(token)?.value.task.job;
        let set = state.checkpoints.get(&job)?;
        Some((*token, job, set, set.get(state.version_restore(job, *token)?.version)?))
    })
}

/// `source` describes how the node reads a tree from a holder.
pub fn reply(
    state: &State,
    inventory: &Inventory,
    node: NodeId,
    request: &v1::SyncCheckpointsRequest,
    source: impl Fn(v1::Tree, NodeId) -> Option<v1::TreeSource>,
) -> v1::SyncCheckpointsReply {
    let sources = |id: VersionId, index: u32, shard: &Shard| sources(state, node, (id, index), shard, &source);
    let sets = state.checkpoints_on(node);
    let mut versions: Vec<_> = sets.flat_map(|(job, set)| set.versions.iter().map(move |it| (job, set, it))).collect();
    versions.sort_by_key(|(.., version)| version.wall_ms);
    let (mut assignments, mut pulls) = (BTreeMap::new(), 0);
    for (job, set, version) in versions {
        for (index, shard) in (0..).zip(&version.shards) {
            let is_target = shard.target == Some(node);
            if !is_target && !shard.holders.contains(&node) {
                continue;
            }
            let assigned =
                assignments.entry((version.id, index)).or_insert_with(|| assignment(job, set, version, index));
            assigned.audits = assigned.audits.wrapping_add(shard.audits);
            // A caller captures its shard for its own request.
            let is_ordered = version.is_in_progress() && version.caller != Some(node);
            assigned.capture |= is_target && shard.content == ShardContent::Pending && is_ordered;
            if is_target && shard.content.is_sealed() && pulls < MAX_PULLS {
                assigned.sources = sources(version.id, index, shard);
                pulls += 1;
            }
        }
    }
    let mut obsolete = Vec::new();
    for copy in &request.copies {
        let Entry::Vacant(unlisted) = assignments.entry(split(copy.id)) else { continue };
        if is_obsolete(state, JobId(copy.job_id), split(copy.id), content_of(copy)) {
            obsolete.extend(copy.id);
        } else {
            unlisted.insert(v1::ShardAssignment { shard: Some(copy.clone()), is_surplus: true, ..Default::default() });
        }
    }
    let (awaiting, settled): (Vec<&v1::CheckpointDirectory>, Vec<&v1::CheckpointDirectory>) =
        request.directories.iter().partition(|directory| directory.awaits_capture);
    let captured = awaiting.into_iter().filter(|directory| !awaits_capture(state, directory));
    let (superseded, kept): (Vec<&v1::CheckpointDirectory>, Vec<_>) =
        settled.into_iter().partition(|it| is_superseded(state, it));
    let of_ended_jobs = kept.into_iter().filter(|directory| !state.may_still_run(JobId(directory.job_id)));
    let is_staging = |token: Token| {
        let mut parts = state.leases.get(&token).into_iter().flat_map(|lease| &lease.value.parts);
        parts.any(|part| part.node == node && part.state == PartState::Held)
    };
    let restores = restoring(state, node).filter(|(token, ..)| is_staging(*token)).map(|(token, job, set, version)| {
        v1::SnapshotRestore { token: token.0, shards: readable_shards(state, node, (job, set, version), &source) }
    });
    let statuses = request.requests.iter().map(|request| status(state, request));
    let named =
        request.copies.iter().chain(&request.requests).filter_map(|it| state.checkpoints.get(&JobId(it.job_id)));
    let merged = named.chain(state.checkpoints_on(node).map(|(_, set)| set)).filter_map(|set| set.reports.get(&node));
    v1::SyncCheckpointsReply {
        sequence: merged.copied().max().unwrap_or(0),
        assignments: assignments.into_values().collect(),
        statuses: statuses.map(|(phase, message)| v1::SnapshotStatus { phase: phase.into(), message }).collect(),
        restores: restores.collect(),
        max_bytes: state.meta.settings.planning.checkpoints.max_bytes(),
        is_replicating: needs(state, inventory, node).iter().any(|need| need.delays_shutdown),
        obsolete,
        superseded_directories: superseded.iter().map(|directory| directory.token).collect(),
        final_directories: of_ended_jobs.map(|directory| directory.token).collect(),
        captured_directories: captured.map(|directory| directory.token).collect(),
        finished_jobs: finished_jobs(state, node),
        // `InputCopies::complete_reply` fills these in.
        input_assignments: Vec::new(),
        surplus_inputs: Vec::new(),
    }
}

/// The holders from which the node can read a shard. Its own copy comes first, and a gang's reads are spread out.
fn sources(
    state: &State,
    node: NodeId,
    (id, index): (VersionId, u32),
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

fn status(state: &State, request: &v1::Shard) -> (SnapshotPhase, String) {
    let (job, (id, index)) = (JobId(request.job_id), split(request.id));
    let failed = |reason: &str| (SnapshotPhase::Failed, format!("{} was not saved: {reason}", request.path));
    let attempt = state.latest_attempt(job, id.token);
    if state.meta.level < 4 || attempt.as_ref().is_some_and(|(_, nodes)| !state.manages_checkpoints(job, nodes)) {
        return (SnapshotPhase::Unmanaged, String::new());
    }
    let none = CheckpointSet::default();
    let set = state.checkpoints.get(&job).unwrap_or(&none);
    // If several nodes request the same path, the last request serves them all.
    let serves = |it: &&CheckpointVersion| match request.persist() {
        v1::PersistTrigger::Interval => it.id == id,
        _ => it.id >= id && it.id.token == id.token && it.path == request.path,
    };
    // An automatic version in progress stands in for nothing, since it may be given up.
    let serves = |it: &&CheckpointVersion| serves(it) && (it.id == id || !it.is_automatic() || !it.is_in_progress());
    let Some(version) = set.versions.iter().find(serves) else {
        return match attempt {
            // The next report has the copy, which is then recovered. A gang's version needs the lease.
            None if request.count == 1
                && id.token > set.watermark.token
                && state.awaits_adoption(id.token)
                && state.may_have_unadopted_attempt(job) =>
            {
                (SnapshotPhase::Capturing, String::new())
            }
            None if state.is_before_restore(id.token) && state.wants_history() => {
                failed("the restored cluster has not adopted this attempt yet")
            }
            None => (SnapshotPhase::Stale, format!("token {} names no live lease: the attempt is over", id.token)),
            Some(_) if set.warning.is_empty() => failed("another checkpoint has superseded it"),
            Some(_) => (SnapshotPhase::Failed, set.warning.clone()),
        };
    };
    let has_peers = (0..).zip(&version.shards).all(|(other, it)| other == index || it.content != ShardContent::Pending);
    let phase = match version.caller {
        Some(_) if version.id == id && has_peers => SnapshotPhase::AwaitsCaller,
        Some(_) => SnapshotPhase::Capturing,
        None if version.was_durable => SnapshotPhase::Durable,
        None if version.shards.get(index as usize).is_some_and(|own| own.content == ShardContent::Pending) => {
            return failed("the cluster was restored from a backup meanwhile");
        }
        None if version.is_captured() && version.nonempty_shards().any(|it| it.holders.is_empty()) => {
            return failed("its only copy was lost");
        }
        None if stalled_shard(state, set).is_some_and(|shard| !shard.failed.is_empty()) => SnapshotPhase::Degraded,
        None => SnapshotPhase::Saved,
    };
    (phase, replication_warning(state, set).unwrap_or_default())
}
