//! The job page's plots of load and memory over time, one for each node and GPU. The agents keep the series.

use std::fmt::Write;
use std::time::Duration;

use futures::future::join_all;
use maud::{Markup, html};
use proto::v1;
use proto::v1::agent_logs_client::AgentLogsClient;
use reports::overview::counted;

use crate::api::output::agent::{self, RankAgent};
use crate::dashboard::format::{self, memory, span};
use crate::dashboard::query;
use crate::dashboard::request::PageRequest;

/// A larger gang is shown in pages of this many nodes.
const NODES_PER_PAGE: u32 = 4;
/// An unreachable agent must not hold up the rest of the page.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);

/// The plots for the page of nodes that contains `rank`. `None` if the user may not read the job's output.
pub(super) async fn card(visit: &PageRequest<'_>, job_id: u64, attempt: u32, rank: u32) -> Option<Markup> {
    let (job, _) = agent::watch_with_permit(&visit.rpc, job_id).await.ok()?;
    let per_node = job.spec.as_ref()?.shape.as_ref()?.ranks_per_node.max(1);
    let find = |rank| RankAgent::find(&job, Some(attempt), rank).ok();
    find(rank)?;
    let per_page = per_node * NODES_PER_PAGE;
    let first = rank - rank % per_page;
    let nodes: Vec<_> = (0..NODES_PER_PAGE).map_while(|nth| find(first + nth * per_node)).collect();
    let histories = join_all(nodes.iter().map(|node| fetch(visit, node))).await;
    let end_ms = histories.iter().flatten().map(duration_ms).max().unwrap_or_default();
    let link = |rank| query::of_rank(job_id, attempt, rank) + "#gpus";
    Some(html! {
        section.card id="gpus" {
            div.head {
                h2 { "Usage over time " span.soft { "attempt " (attempt) } }
                p.legend {
                    @if end_ms > 0 { span { i.load {} "load" } span { i.memory {} "memory" } "0 to 100 % of the granted cores and memory, and of each whole GPU" }
                    @if first > 0 { a href=(link(first - per_page)) { "Previous nodes" } }
                    @if find(first + per_page).is_some() { a href=(link(first + per_page)) { "Next nodes" } }
                }
            }
            @for (node, history) in nodes.iter().zip(&histories) {
                h3 { (format::machine(&node.node)) }
                @match history {
                    Ok(history) if duration_ms(history) == 0 => p.soft { "No samples have been recorded." },
                    Ok(history) => div.series {
                        @if !history.host.is_empty() { (host_plot(history, granted(&job, node), end_ms)) }
                        @for gpu in &history.gpus { (gpu_plot(gpu, history.interval_ms, end_ms)) }
                    },
                    Err(error) => p.soft { (format::sentence(error)) },
                }
            }
        }
    })
}

async fn fetch(visit: &PageRequest<'_>, node: &RankAgent) -> Result<v1::GpuHistory, String> {
    if proto::abroad::is_abroad(&node.node) {
        return Err("usage over time is not available from a partner cluster".to_owned());
    }
    let mut client = AgentLogsClient::new(node.agent(visit.host).map_err(|problem| problem.detail.clone())?);
    let request =
        v1::MeasureRequest { token: node.token, permit: node.permit.clone(), history: true, ..Default::default() };
    let reply = tokio::time::timeout(AGENT_TIMEOUT, node.call(client.measure(request))).await;
    let reply = reply.map_err(|_| "the agent did not respond in time")?.map_err(|problem| problem.detail.clone())?;
    Ok(reply.into_inner().history.unwrap_or_default())
}

fn duration_ms(history: &v1::GpuHistory) -> u64 {
    let points = history.gpus.iter().map(|gpu| gpu.points.len()).fold(history.host.len(), usize::max);
    history.interval_ms.saturating_mul(points as u64)
}

/// The cores and the MiB of memory that the attempt has or had on this node; zeros if that is no longer known.
fn granted(job: &v1::Job, node: &RankAgent) -> (u32, u64) {
    let live = job.parts.iter().find(|part| node.is_live && part.node == node.node);
    let past = job.attempts.iter().filter(|attempt| attempt.token == node.token).flat_map(|attempt| &attempt.used);
    let past = past.filter(|used| used.node == node.node).map(|used| (used.cores, used.mem_mib)).next();
    live.map(|part| (part.cores, part.mem_mib)).or(past).unwrap_or_default()
}

fn host_plot(history: &v1::GpuHistory, (cores, mem_mib): (u32, u64), end_ms: u64) -> Markup {
    let most_pct = history.host.iter().filter_map(|point| point.busy_pct).max().unwrap_or(0);
    let cores = cores.max(most_pct / 100).max(1);
    let of_all_cores =
        |point: &v1::GpuPoint| v1::GpuPoint { busy_pct: point.busy_pct.map(|pct| pct / cores), ..*point };
    let points: Vec<_> = history.host.iter().map(of_all_cores).collect();
    plot(html! { b { "CPU" } " " (counted(cores.into(), "core")) }, &points, mem_mib, history.interval_ms, end_ms)
}

fn gpu_plot(gpu: &v1::GpuSeries, interval_ms: u64, end_ms: u64) -> Markup {
    plot(html! { b { "GPU #" (gpu.slot) } " rank " (gpu.rank) }, &gpu.points, gpu.total_mib.into(), interval_ms, end_ms)
}

/// One unit of the x axis is one point. All plots end at `end_ms`, so that they can be compared.
fn plot(caption: Markup, points: &[v1::GpuPoint], total_mib: u64, interval_ms: u64, end_ms: u64) -> Markup {
    let width = end_ms.div_ceil(interval_ms.max(1));
    let loads: Vec<_> = points.iter().map(|point| point.busy_pct.map(u64::from)).collect();
    let mean = loads.iter().flatten().sum::<u64>().checked_div(loads.iter().flatten().count() as u64);
    let peak_mib = points.iter().filter_map(|point| point.mem_mib).max().unwrap_or(0);
    let total_mib = peak_mib.max(total_mib);
    let used: Vec<_> = points.iter().map(|point| point.mem_mib?.saturating_mul(100).checked_div(total_mib)).collect();
    html! {
        figure {
            figcaption { (caption) }
            svg viewBox={ "0 0 " (width) " 100" } preserveAspectRatio="none" aria-hidden="true" {
                path.grid d={ "M0 0H" (width) "M0 50H" (width) "M0 100H" (width) } {}
                path.load d=(steps(&loads, true)) {}
                path.memory d=(steps(&used, false)) {}
            }
            p aria-hidden="true" { span { "start" } span { (span(end_ms as i64)) } }
            p { "Mean load " b { @if let Some(mean) = mean { (mean) " %" } @else { "not reported" } } }
            p { "Peak memory " b { (memory(peak_mib)) " of " (memory(total_mib)) } }
        }
    }
}

/// An SVG step line through percentages, or the area under it. Missing values leave gaps.
fn steps(values: &[Option<u64>], is_area: bool) -> String {
    let (mut path, mut x) = (String::new(), 0);
    for segment in values.chunk_by(|one, next| one.is_some() == next.is_some()) {
        let y = |value: Option<u64>| 100_u64.saturating_sub(value.unwrap_or(0));
        if segment[0].is_some() {
            let _ = write!(path, "M{x} {}", if is_area { 100 } else { y(segment[0]) });
            for run in segment.chunk_by(PartialEq::eq) {
                let _ = write!(path, "V{}h{}", y(run[0]), run.len());
            }
            path += if is_area { "V100z" } else { "" };
        }
        x += segment.len();
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_samples_leave_a_gap_in_the_gpu_plot() {
        let values = [Some(90), Some(90), Some(0), None, None, Some(250)];
        assert_eq!(steps(&values, false), "M0 10V10h2V100h1M5 0V0h1");
        assert_eq!(steps(&values, true), "M0 100V10h2V100h1V100zM5 100V0h1V100z");
    }
}
