//! `ares nodes --usage`: who is on each node, and what they hold and use.

use api_model::view::{self, NodeLoadCells};
use proto::v1;

use crate::output;
use crate::selectors::spans;

const HEADS: [&str; 8] = ["NODE", "STATE", "GPUS HELD", "CORES HELD", "LOAD", "MEM HELD", "MEM USED", "USERS AND JOBS"];

pub(super) fn print<'a>(nodes: impl Iterator<Item = &'a v1::Node>) {
    output::table(&HEADS, nodes.map(cells));
}

fn cells(node: &v1::Node) -> Vec<String> {
    let NodeLoadCells { gpus_held, cores_held, load, mem_held, mem_used } = NodeLoadCells::new(node);
    vec![node.name.clone(), node.state.clone(), gpus_held, cores_held, load, mem_held, mem_used, users_and_jobs(node)]
}

/// `ann (4 GPUs): 17, 20-22; bob: 31`
fn users_and_jobs(node: &v1::Node) -> String {
    let mut entries = Vec::new();
    for (user, gpu_milli) in view::node_users(node) {
        let mut ids: Vec<u64> = node.jobs.iter().filter(|job| job.user == user).map(|job| job.job_id).collect();
        ids.sort_unstable();
        let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
        let gpus = if gpu_milli == 0 { String::new() } else { format!(" ({})", view::counted_gpus(gpu_milli)) };
        entries.push(format!("{user}{gpus}: {}", spans(&ids)));
    }
    entries.join("; ")
}
