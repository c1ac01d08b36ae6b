//! `ares node health`: the machines and GPUs that take no job, and why.

use std::process::ExitCode;

use proto::v1;
use serde_json::json;
use vocabulary::{GpuHealth, NodeState};

use super::gpu::{how_to_accept, named};
use crate::connect::calls::no_node;
use crate::connect::{client, runtime};
use crate::exit::Outcome;
use crate::global::Global;
use crate::output::humanize::{counted, minute};
use crate::output::{self, Row};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Show these nodes, such as n01 or gpu[01-04], and all their GPUs [default: only unhealthy nodes and GPUs]
    #[arg(value_name = "NODE")]
    node: Option<String>,
}

/// A GPU's health with its reason, which may begin with the same code.
pub(super) fn with_reason(health: &str, reason: &str) -> String {
    let prefix = format!("{health}: ");
    format!("{prefix}{}", reason.strip_prefix(&prefix).unwrap_or(reason))
}

pub fn run(args: &Args, global: &Global) -> Outcome {
    let client = client(global)?;
    let nodes = runtime()?.block_on(client.list_nodes(v1::ListNodesRequest::default()))?.nodes;
    let rows: Vec<Row> = match &args.node {
        Some(list) => {
            let mut rows = Vec::new();
            for name in crate::values::node_names("NODE", std::slice::from_ref(list))? {
                let node = nodes.iter().find(|node| node.name == name).ok_or_else(|| no_node(&name))?;
                rows.extend(std::iter::once(of_node(node)).chain(node.gpus.iter().map(|gpu| of_gpu(node, gpu))));
                rows.extend(missing_gpus(node));
            }
            rows
        }
        None => nodes.iter().flat_map(unwell).collect(),
    };
    if rows.is_empty() {
        let gpus = nodes.iter().map(|node| node.gpus.len() as u32).sum();
        eprintln!("{} and {} are healthy.", counted(nodes.len() as u32, "node"), counted(gpus, "GPU"));
    }
    output::rows(global.output, &["NODE", "GPU", "HEALTH", "JOB", "REASON"], rows);
    Ok(ExitCode::SUCCESS)
}

/// Rows for the node and its GPUs that need attention.
fn unwell(node: &v1::Node) -> Vec<Row> {
    let machine = (node.state != NodeState::Ready || !node.reason.is_empty()).then(|| of_node(node));
    let gpus = node.gpus.iter().filter(|gpu| gpu.health != GpuHealth::Ok).map(|gpu| of_gpu(node, gpu));
    machine.into_iter().chain(gpus).chain(missing_gpus(node)).collect()
}

fn of_node(node: &v1::Node) -> Row {
    let cells = [node.name.as_str(), "-", &node.state, "-", &node.reason].map(str::to_owned).to_vec();
    let json = json!({ "node": node.name, "gpu": null, "health": node.state, "reason": node.reason });
    Row { name: node.name.clone(), cells, json }
}

fn of_gpu(node: &v1::Node, gpu: &v1::Gpu) -> Row {
    let jobs: Vec<String> = gpu.job_ids().iter().map(u64::to_string).collect();
    let job = if jobs.is_empty() { "-".to_owned() } else { jobs.join(",") };
    Row {
        name: named(node, gpu),
        cells: vec![node.name.clone(), gpu.slot.to_string(), gpu.health.clone(), job, gpu.reason.clone()],
        json: json!({
            "node": node.name,
            "gpu": gpu.slot,
            "uuid": gpu.uuid,
            "health": gpu.health,
            "job": (gpu.job_id > 0).then_some(gpu.job_id),
            "reason": gpu.reason,
        }),
    }
}

fn missing_gpus(node: &v1::Node) -> impl Iterator<Item = Row> {
    node.missing_gpus.iter().map(|gpu| {
        let reason = format!("{} since {}; {}", gpu.r#type, minute(gpu.since_unix_ms), how_to_accept(gpu));
        Row {
            name: gpu.uuid.clone(),
            cells: [node.name.as_str(), "-", "MISSING", "-", &reason].map(str::to_owned).to_vec(),
            json: json!({
                "node": node.name,
                "gpu": null,
                "uuid": gpu.uuid,
                "health": "MISSING",
                "job": null,
                "reason": reason,
            }),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_is_not_repeated_in_its_reason() {
        assert_eq!(with_reason("DIRTY", "DIRTY: 900 MiB"), "DIRTY: 900 MiB");
        assert_eq!(with_reason("DRAIN_WHEN_IDLE", "SLOWED: heat"), "DRAIN_WHEN_IDLE: SLOWED: heat");
    }

    #[test]
    fn only_unhealthy_nodes_and_gpus_are_listed() {
        let gpu = |slot: u32, health: &str| v1::Gpu { slot, health: health.into(), ..Default::default() };
        let node = |state: &str, reason: &str, gpus| {
            let (name, state, reason) = ("n1".into(), state.into(), reason.into());
            v1::Node { name, state, reason, gpus, ..Default::default() }
        };
        let names = |node: &v1::Node| unwell(node).into_iter().map(|row| row.name).collect::<Vec<_>>();
        assert!(names(&node("READY", "", vec![gpu(0, "OK")])).is_empty());
        assert_eq!(names(&node("READY", "", vec![gpu(0, "OK"), gpu(1, "DIRTY")])), ["n1:1"]);
        assert_eq!(names(&node("OUT", "CHECK_FAILED: fans", vec![gpu(0, "OK")])), ["n1"]);
        assert_eq!(names(&node("READY", "its clock is wrong", Vec::new())), ["n1"]);
    }
}
