//! The job page's verdict on efficiency: what each node and GPU did.

use api_model::view::Efficiency;
use maud::{Markup, html};
use reports::overview::counted;

use crate::dashboard::format::{self, memory, span};
use crate::dashboard::layout::table;
use crate::dashboard::nodes::map::share;

const MAX_LISTED_NODES: usize = 64;

pub(super) fn card(Efficiency { attempt, nodes, advice }: &Efficiency) -> Markup {
    let rows = html! {
        @for node in nodes.iter().take(MAX_LISTED_NODES) {
            tr {
                th scope="row" { (format::machine(&node.node)) }
                td { (counted(node.cores.into(), "core")) ", " (span(node.cpu_ms as i64)) " of CPU time" }
                td { (share(node.cpu_pct.into(), 100)) }
                td.n { (memory(node.peak_mem_mib)) " of " (memory(node.mem_mib)) }
            }
            @for gpu in &node.gpus {
                tr {
                    td {}
                    td { "GPU #" (gpu.slot) }
                    td { @if let Some(busy) = gpu.busy_pct { (share(busy.into(), 100)) } @else { span.soft { "not measured" } } }
                    td.n { @if gpu.busy_pct.is_some() { (memory(gpu.peak_mem_mib)) } }
                }
            }
        }
    };
    html! {
        section.card id="efficiency" {
            h2 { "Efficiency " span.soft { "attempt " (attempt) } }
            @if let Some(advice) = advice { p.alarm { (format::sentence(advice)) } }
            (table("Efficiency", &["Node", "Resource", "Load", "#Peak memory"], rows))
            @if nodes.len() > MAX_LISTED_NODES { p.soft { "And " (counted((nodes.len() - MAX_LISTED_NODES) as u64, "more node")) "." } }
        }
    }
}
