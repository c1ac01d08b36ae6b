//! `ares gpu quarantine` and `release`: take one GPU out of service and back.

use std::process::ExitCode;

use proto::{Client, v1};
use serde_json::json;
use vocabulary::GpuHealth;

use crate::connect::{client, runtime};
use crate::exit::{Failure, NOT_FOUND, Outcome};
use crate::global::Global;
use crate::output::{self, Format};

#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Stop scheduling jobs on a GPU until `ares gpu release`; running jobs and the node's other GPUs are not affected
    Quarantine {
        /// GPU as NODE:INDEX (such as n01:3), UUID or UUID prefix (see `ares node health NODE`)
        gpu: String,
        /// Reason to show to users
        #[arg(long, default_value = super::drain_reasons::DEFAULT_REASON, value_parser = clap::builder::NonEmptyStringValueParser::new())]
        reason: String,
    },
    /// Return a GPU to service after a quarantine or fault, or accept that a missing GPU is gone for good
    Release {
        /// GPU as NODE:INDEX (such as n01:3), UUID or UUID prefix; a missing GPU has no index
        gpu: String,
    },
}

pub fn run(verb: Verb, global: Global) -> Outcome {
    match verb {
        Verb::Quarantine { gpu, reason } => change(&gpu, reason, &global),
        Verb::Release { gpu } => change(&gpu, String::new(), &global),
    }
}

/// Quarantines a GPU, or releases it if the reason is empty.
fn change(word: &str, out_reason: String, global: &Global) -> Outcome {
    let client = client(global)?;
    let name = runtime()?.block_on(async {
        let nodes = client.list_nodes(v1::ListNodesRequest::default()).await?.nodes;
        match find_missing(&nodes, word)? {
            Some((node, gpu)) if out_reason.is_empty() => accept_loss(&client, node, gpu).await,
            _ => change_service(&client, find(&nodes, word)?, out_reason).await,
        }
    })?;
    match global.output {
        Format::Json | Format::Jsonl => output::json(&json!({ "gpu": name })),
        Format::Name => output::data_line(&name),
        Format::Table => {}
    }
    Ok(ExitCode::SUCCESS)
}

async fn set_admin(client: &Client, node: &v1::Node, uuid: &str, out_reason: String) -> Result<(), Failure> {
    let (request_id, gpu_uuid) = (proto::request_id(), uuid.to_owned());
    client
        .set_gpu_admin(v1::SetGpuAdminRequest {
            request_id,
            node: node.name.clone(),
            gpu_uuid,
            out_reason,
            for_reset: false,
        })
        .await?;
    Ok(())
}

/// Returns the GPU's name, as does the next function.
async fn change_service(
    client: &Client,
    (node, gpu): (&v1::Node, &v1::Gpu),
    out_reason: String,
) -> Result<String, Failure> {
    let (name, is_out) = (named(node, gpu), !out_reason.is_empty());
    set_admin(client, node, &gpu.uuid, out_reason).await?;
    let after = client.list_nodes(v1::ListNodesRequest::default()).await.unwrap_or_default().nodes;
    let state = find(&after, &gpu.uuid).map(|(_, gpu)| gpu.clone()).unwrap_or_default();
    match (is_out, GpuHealth::parse(&state.health)) {
        (true, _) => eprintln!("GPU {name} accepts no new jobs. Return it to service with ares gpu release {name}."),
        (false, GpuHealth::Ok | GpuHealth::Unknown("")) => eprintln!("GPU {name} is back in service."),
        (false, _) => eprintln!(
            "GPU {name} is still out of service: {}",
            super::health::with_reason(&state.health, &state.reason)
        ),
    }
    if gpu.health != GpuHealth::Ok && gpu.reason != state.reason {
        let reason = gpu.reason.split("; ares gpu").next().unwrap_or_default();
        eprintln!("It was {} for \"{reason}\".", gpu.health);
    }
    Ok(name)
}

async fn accept_loss(client: &Client, node: &v1::Node, gpu: &v1::MissingGpu) -> Result<String, Failure> {
    set_admin(client, node, &gpu.uuid, String::new()).await?;
    eprintln!("{} is no longer listed as missing from {}.", gpu.uuid, node.name);
    Ok(gpu.uuid.clone())
}

pub fn how_to_accept(gpu: &v1::MissingGpu) -> String {
    format!("if it is gone for good, run ares gpu release {}", gpu.uuid)
}

fn is_uuid_prefix(word: &str, uuid: &str) -> bool {
    (word.starts_with("GPU-") || word.starts_with("MIG-")) && uuid.starts_with(word)
}

/// The missing GPU that a UUID prefix names. The prefix must fit no other GPU, missing or not.
fn find_missing<'a>(nodes: &'a [v1::Node], word: &str) -> Result<Option<(&'a v1::Node, &'a v1::MissingGpu)>, Failure> {
    let missing = || nodes.iter().flat_map(|node| node.missing_gpus.iter().map(move |gpu| (node, gpu)));
    let Some((node, gpu)) = missing().find(|(_, gpu)| is_uuid_prefix(word, &gpu.uuid)) else { return Ok(None) };
    let present = nodes.iter().flat_map(|node| &node.gpus).map(|gpu| &gpu.uuid);
    let mut uuids = missing().map(|(_, gpu)| &gpu.uuid).chain(present);
    if uuids.any(|uuid| *uuid != gpu.uuid && is_uuid_prefix(word, uuid)) {
        return Err(Failure::usage(format!("{word:?} matches several GPUs")).advise("specify the whole UUID"));
    }
    Ok(Some((node, gpu)))
}

/// `n01:3`
pub fn named(node: &v1::Node, gpu: &v1::Gpu) -> String {
    format!("{}:{}", node.name, gpu.slot)
}

/// The GPU that `NODE:SLOT` or a UUID prefix names.
pub fn find<'a>(nodes: &'a [v1::Node], word: &str) -> Result<(&'a v1::Node, &'a v1::Gpu), Failure> {
    let is_meant = |node: &v1::Node, gpu: &v1::Gpu| named(node, gpu) == word || is_uuid_prefix(word, &gpu.uuid);
    let all = nodes.iter().flat_map(|node| node.gpus.iter().map(move |gpu| (node, gpu)));
    let found: Vec<(&v1::Node, &v1::Gpu)> = all.filter(|(node, gpu)| is_meant(node, gpu)).collect();
    match found[..] {
        [one] => Ok(one),
        [] => Err(Failure::new(NOT_FOUND, format!("there is no GPU {word:?}"))
            .advise("use NODE:INDEX, such as n01:3; ares node health NODE lists the GPUs")),
        _ => {
            let names: Vec<String> = found.iter().map(|(node, gpu)| named(node, gpu)).collect();
            Err(Failure::usage(format!("{word:?} matches several GPUs: {}", names.join(", ")))
                .advise("specify one of them"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_is_found_by_node_and_slot_or_by_uuid_prefix() {
        let gpu = |slot: u32, uuid: &str| v1::Gpu { slot, uuid: uuid.into(), ..Default::default() };
        let node = |name: &str, gpus| v1::Node { name: name.into(), gpus, ..Default::default() };
        let nodes = [node("n1", vec![gpu(0, "GPU-a1"), gpu(1, "GPU-a2")]), node("n11", vec![gpu(1, "GPU-b1")])];
        let found = |word: &str| find(&nodes, word).map(|(node, gpu)| named(node, gpu)).map_err(|failure| failure.code);
        for (word, place) in [("n1:1", "n1:1"), ("n11:1", "n11:1"), ("GPU-b", "n11:1"), ("GPU-a2", "n1:1")] {
            assert_eq!(found(word).as_deref(), Ok(place));
        }
        assert_eq!((found("n1"), found("n1:7"), found("a2")), (Err(NOT_FOUND), Err(NOT_FOUND), Err(NOT_FOUND)));
        assert!(find(&nodes, "GPU-a").is_err_and(|failure| failure.message.ends_with("n1:0, n1:1")));
    }
}
