//! A job with a value in each field that a cluster stores. The golden JSON shows it, and `raft-node` submits it to test
//! that no field is lost.

use std::collections::HashMap;

use super::v1;

pub fn spec() -> v1::JobSpec {
    v1::JobSpec {
        name: "digits".into(),
        priority: -2,
        shape: Some(v1::Shape {
            nodes: 2,
            ranks_per_node: 4,
            gpus_per_rank: 1,
            gpu_types: vec!["h100".into(), "a100".into()],
            cores_per_rank: 8,
            mem_mib_per_rank: 65_536,
            min_bandwidth_mbps: 20_000,
            mix_types: true,
            topology: "rack:require".into(),
            constraint: "ssd&rack!=r1".into(),
            nodelist: vec!["n1".into(), "n2".into()],
            exclude: vec!["n3".into()],
            most_gpus_per_rank: 8,
        }),
        limit_ms: 3_600_000,
        lease_ttl_ms: 40_000,
        kill_grace_ms: 9_000,
        retry: Some(v1::Retry { max: 3, initial_ms: 2_000, mult_milli: 1_500, max_ms: 60_000, on_exit: vec![1, 137] }),
        labels: HashMap::from([("team".into(), "vision".into())]),
        tenant: "lab".into(),
        queue: "default".into(),
        body: Some(v1::Body {
            argv: vec!["python3".into(), "train.py".into()],
            env: HashMap::from([("SEED".into(), "7".into())]),
            cwd: "/work".into(),
            cwd_inode: 70_000,
            input: true,
            gpu_indexes: true,
            no_rank_variables: true,
            attached: Some(v1::Attached {
                script: "#!/bin/sh\n".into(),
                items: "a\nb".into(),
                json_items: true,
                stdout: "/work/%j.out".into(),
                stderr: "/work/%j.err".into(),
                appends: true,
                known_as: "python3".into(),
                once: true,
                slurm: true,
                mail_types: vec!["BEGIN".into(), "FAIL".into()],
                mail_user: "ada@example.org".into(),
            }),
            mounts: vec![v1::Mount { source: "/data".into(), target: "/d".into(), read_only: true }],
            workdir: "/opt".into(),
            container_env: HashMap::from([("PATH".into(), "/opt/bin".into())]),
            terminal: true,
            warning: Some(v1::Warning { signal: 12, before_ms: 600_000 }),
        }),
        image: "docker.io/library/python:3.12".into(),
        hold: true,
        begin_unix_ms: 1_800_000_000_000,
        deadline_unix_ms: 1_900_000_000_000,
        after: vec![v1::After { kind: "afterok".into(), job_id: 5, delay_ms: 0 }],
        priority_class: "urgent".into(),
        checkpoint_signal: 10,
        reservation: "spring".into(),
        array: Some(v1::Array { ranges: vec![v1::IndexRange { first: 2, last: 11 }], throttle: 3 }),
        nice: -300,
        devices: HashMap::from([("fpga".into(), 2)]),
    }
}
