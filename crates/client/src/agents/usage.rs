//! What a running job uses, as the agents of its machines tell it.

use std::time::Duration;

use api_model::view;
use futures::{StreamExt, stream};
use proto::v1::agent_logs_client::AgentLogsClient;
use proto::{Client, v1};
use serde_json::Value;
use tokio::time::{Instant, timeout_at};
use tonic::Code;
use vocabulary::text::memory;

use super::output_location::own_permit;
use crate::output::humanize::span;

/// Maximum concurrent agent requests.
const MAX_CONCURRENT: usize = 128;
/// Jobs with at most this many GPUs get a line per GPU.
const MAX_LISTED_GPUS: usize = 16;
/// Older GPU samples are shown with their age.
const STALE_THRESHOLD_MS: u64 = 30_000;
const SILENT: &str = "its agent did not respond in time";
const NO_LOAD: &str =
    "no utilisation samples yet: the agent samples every 10 s, and simulated GPUs report none by default";

/// One node of a running job.
pub struct NodeUsage {
    pub node: String,
    /// The job's GPUs there: their numbers and UUIDs.
    gpus: Vec<(u32, String)>,
    /// The measurement, or why it is unavailable.
    pub response: Result<v1::MeasureReply, &'static str>,
}

/// Queries all nodes of a running job within `timeout`. In a secure cluster, another user's job must carry a permit.
pub async fn measure(client: &Client, job: &v1::Job, timeout: Duration) -> Vec<NodeUsage> {
    if job.token == 0 || job.started_clock_ms == 0 || job.lent.is_some() {
        return Vec::new();
    }
    let until = Instant::now() + timeout;
    let permit = &match &job.permit {
        Some(permit) => Ok(Some(permit.clone())),
        None => {
            timeout_at(until, own_permit(client, job)).await.map_err(|_| "no replica authorised the request in time")
        }
    };
    let of_part = async |part: &v1::PlacedPart| {
        let query = async {
            let request = v1::MeasureRequest { token: job.token, permit: permit.clone()?, ..Default::default() };
            let transport = client.transport_to_agent(&part.address).map_err(|_| SILENT)?;
            let reply = AgentLogsClient::new(transport).measure(request).await;
            reply.map(tonic::Response::into_inner).map_err(|status| why_not(status.code()))
        };
        let gpus = part.gpu_slots.iter().copied().zip(part.gpu_uuids.iter().cloned()).collect();
        NodeUsage { node: part.node.clone(), gpus, response: timeout_at(until, query).await.unwrap_or(Err(SILENT)) }
    };
    stream::iter(job.parts.iter().map(of_part)).buffered(MAX_CONCURRENT).collect().await
}

fn why_not(code: Code) -> &'static str {
    match code {
        Code::PermissionDenied => "it is visible to the job's owner only",
        Code::NotFound => "the job has not started there",
        _ => SILENT,
    }
}

impl NodeUsage {
    /// Each of the job's GPUs with its number, and what was seen of it.
    fn each_gpu(&self) -> impl Iterator<Item = (u32, &str, Option<&v1::MeasuredGpu>)> {
        let seen = self.response.as_ref().map_or(&[][..], |response| response.gpus.as_slice());
        self.gpus.iter().map(move |(slot, uuid)| (*slot, uuid.as_str(), seen.iter().find(|gpu| gpu.uuid == *uuid)))
    }

    /// A stable format, as that of the job.
    pub fn json(&self) -> Value {
        let gpus = self.gpus.iter().map(|(slot, uuid)| (*slot, uuid.as_str()));
        view::to_json(view::NodeUsage::new(&self.node, gpus, self.response.as_ref().map_err(|why| *why)))
    }
}

/// The lines of `ares show`, each behind its head.
pub fn lines(all: &[NodeUsage]) -> Vec<(String, String)> {
    let are_few = all.iter().map(|node| node.gpus.len()).sum::<usize>() <= MAX_LISTED_GPUS;
    let mut lines = Vec::new();
    for node in all {
        let uses = node
            .response
            .as_ref()
            .map_or_else(|why| format!("unknown, because {why}"), |response| of_ranks(&response.ranks));
        lines.push(("Uses".to_owned(), format!("on {}: {uses}", node.node)));
        let Some(response) = node.response.as_ref().ok().filter(|_| !node.gpus.is_empty()) else { continue };
        if response.gpus.is_empty() {
            lines.push(("  GPUs".to_owned(), NO_LOAD.to_owned()));
        } else if are_few {
            let line = |(slot, _, seen): (u32, &str, Option<&v1::MeasuredGpu>)| {
                (
                    format!("  GPU {slot}"),
                    seen.map_or("not measured".to_owned(), |seen| of_gpus(std::slice::from_ref(seen))),
                )
            };
            lines.extend(node.each_gpu().map(line));
        } else {
            lines.push(("  GPUs".to_owned(), of_gpus(&response.gpus)));
        }
    }
    lines
}

/// `199 MiB of memory (at most 210 MiB in a rank so far), 14 s of CPU time`.
fn of_ranks(ranks: &[v1::MeasuredRank]) -> String {
    let Some(peak) = ranks.iter().map(|rank| rank.peak_mem_mib).max() else { return "no process yet".to_owned() };
    let now: u64 = ranks.iter().map(|rank| rank.mem_mib).sum();
    let cpu = span(i64::try_from(ranks.iter().map(|rank| rank.cpu_ms).sum::<u64>()).unwrap_or(i64::MAX));
    format!("{} of memory (peak {} per rank), {cpu} of CPU time", memory(now), memory(peak))
}

/// `busy 40 % (38 % on average), 30 GiB of memory (peak 31 GiB)`; of several GPUs `busy 3 to 40 %`.
fn of_gpus(gpus: &[v1::MeasuredGpu]) -> String {
    let range = |of: fn(&v1::MeasuredGpu) -> Option<u64>, show: fn(u64) -> String| {
        let (least, most) = (show(gpus.iter().filter_map(of).min()?), show(gpus.iter().filter_map(of).max()?));
        Some(if least == most { most } else { format!("{least} to {most}") })
    };
    let number = |value: u64| value.to_string();
    let busy =
        range(|gpu| gpu.busy_pct.map(u64::from), number).zip(range(|gpu| gpu.mean_busy_pct.map(u64::from), number));
    let busy = busy.map(|(now, mean)| format!("busy {now} % ({mean} % on average)"));
    let most = |of: fn(&v1::MeasuredGpu) -> u64| gpus.iter().map(of).max().unwrap_or(0);
    let peak = memory(most(|gpu| gpu.peak_mem_mib));
    let memory = range(|gpu| Some(gpu.mem_mib), memory).map(|now| format!("{now} of memory (peak {peak})"));
    let age = Some(most(|gpu| gpu.seen_ms_ago)).filter(|ms| *ms >= STALE_THRESHOLD_MS);
    let age = age.map(|ms| format!("sampled {} ago", span(i64::try_from(ms).unwrap_or(i64::MAX))));
    [busy, memory, age].into_iter().flatten().collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn machine(gpus: u32, seen: u32) -> NodeUsage {
        let gpu = |slot: u32| v1::MeasuredGpu {
            uuid: format!("GPU-{slot}"),
            busy_pct: Some(10 * slot),
            mean_busy_pct: Some(5),
            mem_mib: 100,
            peak_mem_mib: 200,
            seen_ms_ago: 0,
            power_mw: None,
        };
        let rank = |rank| v1::MeasuredRank { rank, mem_mib: 30, peak_mem_mib: 40, cpu_ms: 1_000, ..Default::default() };
        let response = v1::MeasureReply {
            ranks: vec![rank(0), rank(1)],
            gpus: (0..seen).map(gpu).collect(),
            ..Default::default()
        };
        NodeUsage {
            node: "n1".into(),
            gpus: (0..gpus).map(|slot| (slot, format!("GPU-{slot}"))).collect(),
            response: Ok(response),
        }
    }

    fn text(all: &[NodeUsage]) -> Vec<String> {
        lines(all).into_iter().map(|(head, value)| format!("{head} {value}")).collect()
    }

    #[test]
    fn missing_measurements_are_never_shown_as_zero() {
        let expected = [
            "Uses on n1: 60 MiB of memory (peak 40 MiB per rank), 2 s of CPU time",
            "  GPU 0 busy 0 % (5 % on average), 100 MiB of memory (peak 200 MiB)",
            "  GPU 1 not measured",
        ];
        assert_eq!(text(&[machine(2, 1)]), expected);
        let unseen = &text(&[machine(2, 0)])[1];
        assert!(unseen.starts_with("  GPUs no utilisation samples yet") && unseen.contains("simulated"), "{unseen}");
        assert_eq!(machine(2, 1).json()["gpus"][1]["busy_pct"], Value::Null);
        let silent = NodeUsage { response: Err(SILENT), ..machine(2, 2) };
        assert_eq!((&silent.json()["error"], &silent.json()["ranks"]), (&json!(SILENT), &json!([])));
        assert_eq!(text(&[silent]), ["Uses on n1: unknown, because its agent did not respond in time"]);
    }

    #[test]
    fn a_large_job_has_one_gpu_usage_line_per_node() {
        let rendered = text(&[machine(8, 8), machine(8, 8), machine(8, 8)]);
        assert!(
            rendered.len() == 6 && rendered[1].starts_with("  GPUs busy 0 to 70 % (5 % on average), 100 MiB"),
            "{rendered:?}"
        );
    }
}
