//! Submissions of jobs that wait, as those of `ares bench submit` with 64 clients.

use std::collections::BTreeMap;

use statemachine::command::{SubmitJob, default_retry};
use statemachine::spec::{Body, JobSpec, Shape};
use statemachine::{Cmd, Command, RequestId};

pub const COMMAND_BYTES: usize = 300;

pub fn plain_body() -> Body {
    Body { argv: vec!["x".repeat(COMMAND_BYTES)], ..Body::default() }
}

pub fn wall_ms(number: u64) -> i64 {
    1_764_000_000_000 + (number / 17) as i64
}

pub fn submission(number: u64, body: Body) -> Cmd {
    let shape = Shape {
        nodes: 1,
        ranks_per_node: 1,
        gpus_per_rank: 1,
        gpu_types: [].into(),
        mix_types: false,
        cores_per_rank: 0,
        mem_mib_per_rank: 0,
        min_bandwidth_mbps: 0,
        host: Default::default(),
        topology: None,
        node_selector: None,
    };
    let spec = JobSpec {
        name: "bench".into(),
        priority: 0,
        shape,
        limit_ms: 0,
        lease_ttl_ms: 30_000,
        kill_grace_ms: 5_000,
        retry: default_retry(),
        labels: BTreeMap::new(),
        terms: None,
    };
    let submit = SubmitJob {
        tenant: "default".into(),
        queue: "default".into(),
        gpu_types: vec!["none".into()],
        spec,
        body,
        hold: false,
        priority_class: String::new(),
        request_digest: None,
        job_defaults: Vec::new(),
    };
    Cmd {
        request: Some(request_id(number)),
        actor: format!("bench-{}", number / 100 % 64),
        body: Command::SubmitJob(Box::new(submit)),
    }
}

/// As a UUIDv7: 17 ids a millisecond, then bits that look random.
fn request_id(number: u64) -> RequestId {
    let mut id = [0; 16];
    id[..6].copy_from_slice(&wall_ms(number).to_be_bytes()[2..]);
    id[6..14].copy_from_slice(&number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
    id[6] = 0x70 | id[6] & 0xf;
    id[8] = 0x80 | id[8] & 0x3f;
    RequestId(id)
}
