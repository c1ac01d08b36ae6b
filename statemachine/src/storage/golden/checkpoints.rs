//! Samples of managed checkpoints.

use super::Golden;
use crate::command::{Command, RemoveFiles, SetPolicy};
use crate::files::versions::{CopyPlacement, JobReport, ShardReport};
use crate::id::{JobId, NodeId, TenantId, Token};
use crate::record::nodes::selector::Selector;
use crate::record::*;
use crate::settings::Planning;

use crate::record::{Body, Consumption, PersistTrigger};

const ID: VersionId = VersionId { token: Token(7), sequence: 70_000 };
const SEALED: ShardContent = ShardContent::Sealed { bytes: 300, digest: [9; 32] };

pub(super) fn report() -> Command {
    let shard = ShardReport {
        version: ID,
        index: 1,
        count: 2,
        attempt: 3,
        path: "c".into(),
        step: 4,
        content: SEALED,
        empty_shards: vec![0],
        persist: None,
    };
    let report = JobReport {
        job: JobId(300),
        sequence: 6,
        shards: vec![shard],
        failures: vec![(ID, 0, "full".into())],
        suspects: vec![(ID, 1)],
        has_expired: false,
        blocks_restart: Vec::new(),
    };
    Command::ReportCheckpoints { node: NodeId(5), reports: vec![report] }
}

pub(super) fn place() -> Command {
    let (target, released) = (Some(NodeId(2)), vec![NodeId(3)]);
    Command::PlaceCopies {
        placements: vec![CopyPlacement { job: JobId(300), version: ID, index: 1, target, released }],
    }
}

pub(super) fn remove_files() -> Command {
    let (jobs, paths) = (vec![(JobId(301), JobId(302))], vec!["out/c".into()]);
    let remove = RemoveFiles { subject: JobId(300), jobs, paths, owner: "bob".into(), tenant: TenantId(4) };
    Command::RemoveFiles(remove.into())
}

pub(super) fn records(golden: &mut Golden) {
    let (jobs, paths) = (vec![(JobId(301), JobId(302))], vec!["out/c".into()]);
    golden.record("removal", &Removal { subject: JobId(300), jobs, paths, by: "ann".into(), wall_ms: 5, clock_ms: 6 });
    let shard = |content| Shard {
        content,
        holders: [NodeId(1)].into(),
        target: Some(NodeId(2)),
        failed: [NodeId(3)].into(),
        retry_ms: 4,
        error: "full".into(),
        audits: 5,
    };
    let shards =
        [ShardContent::Pending, ShardContent::Empty, ShardContent::Captured { bytes: 6 }, SEALED].map(shard).into();
    let version = CheckpointVersion {
        id: ID,
        attempt: 1,
        path: "c".into(),
        step: 2,
        wall_ms: 3,
        caller: Some(NodeId(4)),
        was_durable: true,
        is_recovered: true,
        shards,
        persist: None,
        removed: Default::default(),
    };
    golden.record("snapshot.removed", &CheckpointVersion { removed: ["out/c".into()].into(), ..version.clone() });
    for trigger in [PersistTrigger::Request, PersistTrigger::Interval, PersistTrigger::Exit] {
        golden.record(
            &format!("snapshot.persist.{trigger:?}"),
            &CheckpointVersion { persist: Some(trigger), ..version.clone() },
        );
    }
    let shards = vec![ShardReport { persist: Some(PersistTrigger::Exit), ..ShardReport::default() }];
    golden.record("job_report.persist", &JobReport { shards, has_expired: true, ..JobReport::default() });
    golden.record("body.persist", &Body { persist: "out".into(), ..Body::default() });
    golden.record("body.mounts_work", &Body { mounts_work: true, ..Body::default() });
    golden.record("selector.persist", &Selector { persist: true, ..Selector::default() });
    golden.record("consumption.left_files", &Consumption { left_files: true, ..Consumption::default() });
    golden.record("checkpoint_set.persist", &CheckpointSet { persist: "out".into(), ..CheckpointSet::default() });
    let set = CheckpointSet {
        user: "ann".into(),
        task: (JobId(300), 1),
        versions: vec![version],
        watermark: ID,
        discarded: VersionId { sequence: 1, ..ID },
        first_since_restore: VersionId { sequence: 2, ..ID },
        restore: Some(VersionRestore { token: Token(8), version: ID, path: "c".into(), notice: "older".into() }),
        warning: "large".into(),
        ended_ms: Some(9),
        reports: [(NodeId(1), 10)].into(),
        allowed_nodes: None,
        persist: String::new(),
        uncopied: Default::default(),
        pin: None,
        is_unsaved: false,
        keeps_one_copy: false,
    };
    golden.record("checkpoint_set.uncopied", &CheckpointSet { uncopied: [NodeId(2)].into(), ..set.clone() });
    golden.record("checkpoint_set", &set);
    golden.record(
        "checkpoint.is_managed",
        &Checkpoint { path: "c".into(), attempt: 1, clock_ms: 2, step: 3, is_managed: true },
    );
    golden.record("holds.checkpoint", &Holds { checkpoint: true, ..Holds::default() });
    golden.record("selector.checkpoints", &Selector { checkpoints: true, ..Selector::default() });
    let checkpoints = CheckpointLimits { max_mib: 300, ..CheckpointLimits::default() };
    golden.record("planning.checkpoints", &Planning { checkpoints, ..Planning::default() });
    let policy = SetPolicy { checkpoint_size_mib: Some(1), checkpoint_quota_mib: Some(2), ..SetPolicy::default() };
    golden.record("set_policy.checkpoints", &policy);
    golden.record("planning.keep_files", &Planning { keep_files_ms: 1, agents_keep_ms: 2, ..Planning::default() });
    let policy = SetPolicy { keep_files_ms: Some(1), agents_keep_ms: Some(2), ..SetPolicy::default() };
    golden.record("set_policy.keep_files", &policy);
    let (only, without) = (["n1".to_owned()].into(), ["n2".to_owned()].into());
    let (constraint, partitions) = ("rack=r1".parse().unwrap(), super::access_rules::partition_access());
    let allowed_nodes = Some(NodeFilter { constraint, only, without, persist: true, partitions });
    golden.record("checkpoint_set.allowed_nodes", &CheckpointSet { allowed_nodes, ..set });
}
