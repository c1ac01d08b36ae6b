//! Jobs on silent machines: it is not known whether they still run, which the state RUNNING alone would hide.

use std::collections::BTreeMap;

use proto::{Client, v1};

use crate::connect::calls::machines_of;
use crate::words::span;

/// Silent machines, and for how many ms, if the answering replica knows.
pub type Silent = BTreeMap<String, Option<u64>>;

/// The silent machines among those of these jobs.
pub async fn machines(client: &Client, jobs: &[v1::Job]) -> Silent {
    silent(&machines_of(client, jobs).await)
}

fn silent(nodes: &[v1::Node]) -> Silent {
    let silent = nodes.iter().filter(|node| node.state == "SILENT");
    silent.map(|node| (node.name.clone(), node.heard_ms_ago)).collect()
}

/// Lines of `ares show`: the job's silent machines, and the remarks of its machines' agents.
pub async fn lines(client: &Client, job: &v1::Job) -> Vec<(&'static str, String)> {
    let nodes = machines_of(client, std::slice::from_ref(job)).await;
    let is_its = |node: &&v1::Node| job.parts.iter().any(|part| part.node == node.name);
    let remarks = nodes.iter().filter(is_its).filter(|node| !node.remark.is_empty());
    let remarks = remarks.map(|node| ("Machine", format!("{}: {}", node.name, node.remark)));
    told(job, &silent(&nodes)).into_iter().map(|told| ("Silent", told)).chain(remarks).collect()
}

/// The machines of a job as `ares queue` lists them.
pub fn marked(job: &v1::Job, silent: &Silent) -> String {
    let name = |part: &v1::PlacedPart| match silent.contains_key(&part.node) {
        true => format!("{} (silent)", part.node),
        false => part.node.clone(),
    };
    job.parts.iter().map(name).collect::<Vec<_>>().join(",")
}

/// Warnings about the job's silent machines, a line each.
fn told(job: &v1::Job, silent: &Silent) -> Vec<String> {
    let line = |part: &v1::PlacedPart| {
        // A leader knows nothing of the time before its term.
        let since =
            silent.get(&part.node)?.map(|ms| format!(" for at least {}", span(i64::try_from(ms).unwrap_or(i64::MAX))));
        Some(format!(
            "{} has not been heard{}: whether the job still runs there is not known. If that machine is dead, ares node confirm-dead {} lets \
             the job start elsewhere at once.",
            part.node,
            since.unwrap_or_default(),
            part.node
        ))
    };
    job.parts.iter().filter(|part| part.state != "RELEASED").filter_map(line).collect()
}
