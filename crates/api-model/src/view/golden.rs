//! The JSON of a job, a machine and a tenant with each field set, in `tests/golden/*.json`. Scripts read these keys: a
//! released key stays, with the same value. New ones are added by running the tests with `ARES_BLESS=1`.

use std::collections::HashMap;
use std::path::Path;

use proto::v1;
use serde_json::{Value, json};

use super::{Job, Node, Tenant, to_json};

#[path = "sample.rs"]
pub mod sample;

/// Compares a document with its file.
fn check(name: &str, document: &Value) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name).with_extension("json");
    let text = std::fs::read_to_string(&path).unwrap_or_else(|_| "{}".to_owned());
    let old: Value = serde_json::from_str(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    assert!(keeps(&old, document), "{} is printed differently: {document:#}", path.display());
    if std::env::var_os("ARES_BLESS").is_some() {
        std::fs::create_dir_all(path.parent().expect("a directory")).unwrap();
        std::fs::write(&path, format!("{document:#}\n")).unwrap();
        return;
    }
    assert!(old == *document, "{} lacks new keys, ARES_BLESS=1 adds them: {document:#}", path.display());
}

/// Whether `new` preserves every key and value of `old`.
fn keeps(old: &Value, new: &Value) -> bool {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            old.iter().all(|(key, old)| new.get(key).is_some_and(|new| keeps(old, new)))
        }
        (Value::Array(old), Value::Array(new)) => {
            old.len() == new.len() && old.iter().zip(new).all(|(old, new)| keeps(old, new))
        }
        _ => old == new,
    }
}

fn job() -> v1::Job {
    let exit = Some(v1::Exit { code: 3, signal: 9 });
    v1::Job {
        id: 17,
        restore_hold: 0,
        keep_files_ms: 86_400_000,
        has_reader: true,
        has_unsaved_files: false,
        spec: Some(sample::spec()),
        user: "ann".into(),
        state: "FAILED".into(),
        ending: "PREEMPTED".into(),
        reason: "all GPUs are taken".into(),
        attempt: 2,
        token: 1 << 60,
        parts: vec![v1::PlacedPart {
            node_id: 4,
            node: "n1".into(),
            address: "n1:7402".into(),
            gpu_uuids: vec!["GPU-00000000-0000-0000-0000-000000000001".into()],
            gpu_slots: vec![3],
            gpu_share_milli: 250,
            gpu_mem_limit_mib: 20_389,
            first_rank: 4,
            ranks: 1,
            cores: 8,
            mem_mib: 65_536,
            state: "STARTED".into(),
            devices: HashMap::from([("fpga".into(), v1::DeviceNumbers { numbers: vec![0, 2] })]),
        }],
        result: Some(v1::Result {
            outcome: "FAILED".into(),
            token: 1 << 60,
            attempt: 2,
            exit,
            has_exit: true,
            revision: 301,
            unix_ms: 1_800_000_900_000,
            cause: "PARENT".into(),
            parent_id: 5,
            cancelled_by: "carol".into(),
        }),
        partitions_in_use: vec!["short".into()],
        sweep: None,
        attempts: vec![v1::Attempt {
            used: vec![v1::NodeUse {
                node: "n1".into(),
                cores: 8,
                mem_mib: 4_096,
                cpu_ms: 900,
                peak_mem_mib: 512,
                gpus: vec![v1::GpuUse {
                    slot: 2,
                    samples: 30,
                    mean_busy_pct: 45,
                    peak_busy_pct: 90,
                    peak_mem_mib: 2_048,
                }],
            }],
            verdict_cause: v1::VerdictCause::Rank.into(),
            deciding_rank: Some(4),
            attempt: 2,
            token: 1 << 60,
            verdict: "FAILED".into(),
            exit,
            has_exit: true,
            nodes: vec!["n1".into(), "n2".into()],
            granted_clock_ms: 9_000,
            started_clock_ms: 10_000,
            ended_clock_ms: 70_000,
            text: "rank 4 failed".into(),
            preemptor_id: 18,
            lost_gpu_ms: 480_000,
            gpu_milli: 0,
            cores: 0,
            mem_mib: 0,
            peak_mem_mib: 4_096,
            cpu_ms: 70_000,
            system_cpu_ms: 0,
            cause: "OUT_OF_MEMORY".into(),
            gpu_busy_pct: Some(87),
            peak_gpu_mem_mib: 39_000,
            oom_killed_rank: Some(4),
        }],
        submitted_unix_ms: 1_800_000_000_000,
        ended_unix_ms: 1_800_000_900_000,
        retries_used: 1,
        create_revision: 300,
        mod_revision: 301,
        placement_why: vec!["n1: 40 GB/s predicted".into()],
        request_id: "0192f0c1-0000-7000-8000-000000000001".into(),
        reason_code: "GPUS_BUSY".into(),
        latest_start_unix_ms: 1_800_000_060_000,
        checkpoint: Some(v1::Checkpoint { path: "/c/7".into(), attempt: 1, step: 700, clock_ms: 8_000 }),
        checkpoint_snapshots: vec![v1::CheckpointSnapshot {
            path: "c/7".into(),
            copies: 2,
            saved_unix_ms: 1_800_000_060_000,
            ..Default::default()
        }],
        persisted_copies: Vec::new(),
        stale_copies: Vec::new(),
        lost_nodes: Vec::new(),
        quota_limit: 0,
        notes: vec![v1::JobNote {
            action: "HOLD".into(),
            user: "oscar".into(),
            reason: "fills the disk".into(),
            needs_operator: true,
            indexes: vec![v1::IndexRange { first: 5, last: 9 }],
            text: "tasks 5-9 held by operator oscar: fills the disk".into(),
        }],
        top_by: "oscar".into(),
        rules: vec!["share".into()],
        defaults: vec![v1::GivenDefault {
            setting: Some(v1::RuleSetting {
                table: "default".into(),
                key: "time-limit".into(),
                names: Vec::new(),
                range: Some(v1::NumberRange { least: 3_600_000, most: Some(3_600_000) }),
            }),
            source: "rule all".into(),
        }],
        charged_gpu_milli: 4_000,
        image_digest: "sha256:0f".into(),
        removals: vec![v1::FileRemoval {
            paths: vec!["c/6".into()],
            user: "ann".into(),
            unix_ms: 1_800_000_060_000,
            ..Default::default()
        }],
        checkpoint_warnings: vec!["c/8 was not saved".into()],
        made_room: 1,
        array_job_id: 0,
        array_index: 0,
        item: "[1]".into(),
        array: Some(v1::ArrayProgress {
            tasks: 10,
            left: 1,
            next_index: 9,
            open: 2,
            succeeded: 3,
            failed: 1,
            timed_out: 1,
            cancelled: 1,
            skipped: 1,
            never_started: 1,
        }),
        cancelled_indexes: vec![v1::IndexRange { first: 7, last: 8 }],
        held_indexes: vec![v1::IndexRange { first: 9, last: 9 }],
        unstarted_indexes: vec![v1::IndexRange { first: 9, last: 9 }],
        started_clock_ms: 10_000,
        permit: None,
        node_addresses: Default::default(),
        details_for: "alice, carol".into(),
        is_shared: false,
        ended_clock_ms: 70_000,
        again_of: 12,
        held_gpu_ms: None,
        stalled_since_unix_ms: 1_800_000_030_000,
        server: Some(v1::JobServer {
            ready: true,
            url: "http://n1:30000".into(),
            port: 30_000,
            status: "ready at http://n1:30000".into(),
        }),
        lent: Some(v1::Lent {
            cluster: "berlin".into(),
            job_id: 7,
            since_unix_ms: 1_800_000_000_000,
            is_unsure: false,
        }),
        idle_warning: "the job's GPUs were less than 1% busy for 30 min".into(),
        loan_remark: "berlin gave it back".into(),
        service: String::new(),
        home: "tokyo/9".into(),
    }
}

#[test]
fn job_json_matches_the_golden_file() {
    check("job", &to_json(Job::new(&job())));
    let task = v1::Job { array_job_id: 16, array_index: 5, ..job() };
    assert_eq!(to_json(Job::new(&task))["array"], json!({ "job": 16, "index": 5, "item": [1], "item_json": "[1]" }));
    let rate = v1::Job { item: "1.8851465981286194e-05".into(), ..task.clone() };
    assert_eq!(to_json(Job::new(&rate))["array"]["item"], 1.885_146_598_128_619_4e-5);
    let line = v1::Job { spec: None, ..task };
    assert_eq!(to_json(Job::new(&line))["array"], json!({ "job": 16, "index": 5, "item": "[1]", "item_json": null }));
}

#[test]
fn node_json_matches_the_golden_file() {
    let machine = v1::Node {
        out_cause: v1::OutCause::Operator.into(),
        is_silent: false,
        is_host_alive: false,
        drain_reason: None,
        id: 4,
        name: "n1".into(),
        former_names: vec!["n0".into()],
        address: "n1:7402".into(),
        epoch: 2,
        version: "0.2.0".into(),
        state: "OUT".into(),
        reason: "fans".into(),
        simulated: true,
        cores: 64,
        cores_free: 8,
        mem_mib: 1 << 20,
        mem_free_mib: 1 << 18,
        gpus: vec![v1::Gpu {
            cause: v1::GpuCause::Xid.into(),
            slot: 3,
            uuid: "GPU-00000000-0000-0000-0000-000000000001".into(),
            r#type: "h100".into(),
            mem_mib: 81_559,
            numa: 1,
            health: "QUARANTINED".into(),
            reason: "Xid 79".into(),
            shares: vec![v1::GpuShare { token: 1 << 60, job_id: 17, milli: 250 }],
            token: 1 << 60,
            job_id: 17,
        }],
        kill: "cgroup".into(),
        cores_by_numa: vec![32, 32],
        links: Some(v1::MachineLinks::default()),
        heard_ms_ago: Some(900),
        labels: HashMap::from([("rack".into(), "r1".into())]),
        evict_in_ms: Some(60_000),
        leases: 1,
        windows: vec![v1::NodeWindow {
            reservation: "spring".into(),
            maintenance: true,
            start_unix_ms: 1_800_000_000_000,
            end_unix_ms: 1_800_003_600_000,
            begun: true,
        }],
        remark: "its clock is wrong".into(),
        needs: vec![v1::NodeNeed { kind: "CHECKPOINT".into(), job_id: 17 }],
        jobs_with_results: 3,
        jobs: vec![v1::NodeJob { job_id: 17, user: "ann".into(), gpu_milli: 250 }],
        host_load: Some(v1::HostLoad { load_centi: 435, mem_total_mib: 1 << 20, mem_available_mib: 1 << 19 }),
        since_unix_ms: 1_800_000_000_000,
        changed_by: "ann".into(),
        driver: "570.86".into(),
        missing_gpus: vec![v1::MissingGpu {
            uuid: "GPU-00000000-0000-0000-0000-000000000002".into(),
            r#type: "h100".into(),
            since_unix_ms: 1_800_000_000_000,
        }],
        enforced: HashMap::from([("memory".into(), "cgroup2".into())]),
        devices: HashMap::from([("fpga".into(), v1::DeviceCount { count: 4, free: 1, linked: vec![0b101] })]),
    };
    check("machine", &to_json(Node::new(&machine)));
}

#[test]
fn tenant_json_matches_the_golden_file() {
    let gpus = |count: u32| HashMap::from([("h100".to_owned(), count)]);
    let tenant = v1::Tenant {
        name: "lab".into(),
        parent: "site".into(),
        depth: 1,
        weight: 3,
        guaranteed: gpus(8),
        limit_by_type: gpus(16),
        limit_gpus: Some(24),
        limit_cores: Some(512),
        limit_mem_mib: Some(1 << 22),
        may_borrow: true,
        default_limit_ms: 3_600_000,
        max_pending: 1_000,
        used_gpus: gpus(4),
        used_gpu_milli: HashMap::from([("h100".to_owned(), 3_250)]),
        used_cores: 32,
        used_mem_mib: 1 << 18,
        live_jobs: 9,
        running_jobs: 2,
        usage_gpu_ms: 7_200_000,
        usage_core_ms: 57_600_000,
        fair_ppm: 750_000,
        used_ppm: 500_000,
        owed_gpu_ms: -3_600_000,
        max_limit_ms: 7_200_000,
        idle: Some(v1::IdlePolicy {
            mode: "preempt".into(),
            window_ms: 1_800_000,
            grace_ms: 600_000,
            threshold_pct: 1,
            exempt_classes: vec!["service".into()],
            inherited: vec!["threshold_pct".into()],
        }),
        max_pending_per_user: 100,
        default_priority_class: "normal".into(),
        owners: vec!["carol".into()],
        members: vec!["alice".into()],
        members_read: true,
        forbids_pending: false,
        forbids_pending_per_user: false,
        default_for: vec!["alice".into()],
        limit_gpus_per_user: Some(8),
        limit_jobs_per_user: Some(4),
        start_within_ms: 900_000,
        start_share_ppm: 950_000,
        budget: Some(v1::Budget { budget_gpu_ms: 3_600_000_000, ..Default::default() }),
    };
    check("tenant", &to_json(Tenant::new(&tenant)));
}
