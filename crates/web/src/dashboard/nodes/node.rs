//! One node: its GPUs with what holds them, the links between them, and its history.

use std::f64::consts::TAU;

use maud::{Markup, html};
use proto::v1;
use vocabulary::NodeState;

use super::map;
use crate::dashboard::format::{self, memory};
use crate::dashboard::layout::{Tab, View, beneath, facts, table};
use crate::dashboard::request::PageRequest;
use crate::dashboard::{audit, query};
use crate::problem::Problem;
use reports::overview::{self as summary, Mark, counted};

/// The links of more GPUs are not drawn.
const MAX_DRAWN_GPUS: usize = 16;
/// The diagram's centre, and the radius of its circle of GPUs.
const CENTRE: f64 = 150.0;
const RADIUS: f64 = 120.0;

pub(crate) async fn view(visit: &PageRequest<'_>, overview: &v1::Overview, name: &str) -> Result<View, Problem> {
    let missing = || Problem::not_found(format!("no node is named {name:?}"));
    let machine = overview.machines.iter().find(|machine| machine.name == name).ok_or_else(missing)?;
    let nodes = super::list(visit, vec![name.to_owned()]).await?;
    let node = nodes.iter().find(|node| node.id == machine.id).ok_or_else(missing)?;
    let links = node.links.as_ref().filter(|links| (2..=MAX_DRAWN_GPUS).contains(&(links.gpus as usize)));
    let trouble = if node.reason.is_empty() { summary::trouble(machine) } else { node.reason.clone() };
    let history = audit::card(visit, "History", Some(name)).await;
    let main = html! {
        div.head {
            h1 { span.soft { "Node" } " " bdi { (name) } " " (format::badge(&node.state)) }
            a href=(query::address("/map", [("at", name)])) { "Show on the map" }
        }
        @if !trouble.is_empty() { p.lead.alarm { (format::sentence(&trouble)) } }
        div.pair {
            section.card { h2 { "Details" } (described(node)) }
            @if let Some(links) = links { section.card { h2 { "GPU links" } (linked(machine, links)) } }
        }
        @if !node.gpus.is_empty() || !node.missing_gpus.is_empty() {
            section.card { h2 { "GPUs" } (gpus(overview, machine, node)) }
        }
        (history)
    };
    let command =
        format!("{}; {}", format::command(["ares", "nodes", name]), format::command(["ares", "topology", name]));
    Ok(View { title: name.to_owned(), tab: Tab::Map, command, unix_ms: overview.now_unix_ms, main })
}

fn described(node: &v1::Node) -> Markup {
    let sorted = |mut texts: Vec<String>| {
        texts.sort_unstable();
        html! { (texts.join(", ")) }
    };
    let device = |(of, its): (&String, &v1::DeviceCount)| format!("{of}: {} of {} free", its.free, its.count);
    let cells = api_model::view::NodeLoadCells::new(node);
    facts([
        (
            "State",
            html! { @if node.since_unix_ms != 0 {
                (node.state.to_lowercase()) " since " (format::moment(node.since_unix_ms, false))
                @if node.state == NodeState::Out { ", by " bdi { (node.changed_by) } }
            } },
        ),
        (
            "Jobs",
            html! { a href=(query::address("/queue", [("node", &*node.name)])) { (counted(node.leases.into(), "job")) } },
        ),
        ("Users", super::users(node)),
        ("Still has", html! { (api_model::view::describe_needs(node).unwrap_or_default()) }),
        ("Cores", html! { (node.cores_free) " of " (node.cores) " free" }),
        ("Memory", html! { (memory(node.mem_free_mib)) " of " (memory(node.mem_mib)) " not held by jobs" }),
        (
            "Measured",
            html! { @if node.host_load.is_some() { "load " (cells.load) ", " (cells.mem_used) " of memory used" } },
        ),
        ("Devices", sorted(node.devices.iter().map(device).collect())),
        ("Labels", sorted(node.labels.iter().map(|(name, value)| format!("{name}={value}")).collect())),
        (
            "Reservations",
            html! { @for window in &node.windows {
                div { bdi { (window.reservation) } ": " (format::moment(window.start_unix_ms, false)) " to " (format::moment(window.end_unix_ms, false)) }
            } },
        ),
        ("Agent", html! { (node.version) " at " (node.address) @if node.simulated { ", with simulated GPUs" } }),
        ("GPU driver", html! { (node.driver) }),
    ])
}

fn mark(node: &v1::MachineGlance, slot: usize) -> Mark {
    Mark::of_gpus(node).nth(slot).unwrap_or(Mark::Gone)
}

fn gpus(overview: &v1::Overview, machine: &v1::MachineGlance, node: &v1::Node) -> Markup {
    let rows = html! {
        @for (slot, gpu) in node.gpus.iter().enumerate() {
            tr {
                th scope="row" title=(gpu.uuid) { (slot) }
                td { (map::cell(mark(machine, slot))) " " (mark(machine, slot).word()) }
                td { (gpu.r#type) }
                td.n { (memory(gpu.mem_mib)) }
                td.text { (map::holder_links(&map::holders(overview, machine, slot))) }
                td.text { (format::badge(&gpu.health)) " " (gpu.reason) }
            }
        }
        @for gpu in &node.missing_gpus {
            tr {
                th scope="row" title=(gpu.uuid) { "-" }
                td { (map::cell(Mark::Gone)) " " (Mark::Gone.word()) }
                td { (gpu.r#type) }
                td {}
                td {}
                td.text {
                    "Since " (format::moment(gpu.since_unix_ms, false)) ". If it is gone for good, run "
                    code { (format::command(["ares", "gpu", "release", &gpu.uuid])) }
                }
            }
        }
    };
    table("GPUs", &["GPU", "State", "Type", "#Memory", "Held by", "Health"], rows)
}

/// As `nvidia-smi topo -m` names a link.
fn link(links: &v1::MachineLinks, one: usize, other: usize) -> String {
    let at = one * links.gpus as usize + other;
    match links.nvlinks.get(at) {
        _ if one == other => "X".to_owned(),
        Some(count @ 1..) => format!("NV{count}"),
        _ => links.pci().nth(at).map_or("?", |class| class.as_str_name().trim_start_matches("PCI_CLASS_")).to_owned(),
    }
}

/// The GPUs in a circle, with a line for their NVLinks.
fn linked(node: &v1::MachineGlance, links: &v1::MachineLinks) -> Markup {
    let gpus = links.gpus as usize;
    let place = |slot: usize| {
        let (sin, cos) = (TAU * (slot as f64 + 0.5) / gpus as f64).sin_cos();
        ((CENTRE + RADIUS * sin).round(), (CENTRE - RADIUS * cos).round())
    };
    let pairs = (0..gpus).flat_map(|one| (0..one).map(move |other| (one, other)));
    let counted = pairs.map(|(one, other)| (one, other, links.nvlinks.get(one * gpus + other).copied().unwrap_or(0)));
    let lines: Vec<_> = match links.nvswitch {
        true => (0..gpus).map(|slot| (place(slot), (CENTRE, CENTRE), 2)).collect(),
        false => counted
            .filter(|(.., count)| *count > 0)
            .map(|(one, other, count)| (place(one), place(other), count))
            .collect(),
    };
    let about = match links.nvswitch {
        true => "All GPUs are linked through a switch.",
        false if lines.is_empty() => "No NVLink: the GPUs communicate over PCIe.",
        false => "Lines are NVLink connections; thicker lines have more links.",
    };
    let heads: Vec<String> = ["GPU".to_owned()].into_iter().chain((0..gpus).map(|slot| slot.to_string())).collect();
    let heads: Vec<&str> = heads.iter().map(String::as_str).collect();
    html! {
        svg.links viewBox="0 0 300 300" role="img" aria-label=(about) {
            @for (from, to, count) in &lines {
                line x1=(from.0) y1=(from.1) x2=(to.0) y2=(to.1) stroke-width=((*count).min(4) as f64 * 1.5) {}
            }
            @if links.nvswitch {
                rect x="108" y="135" width="84" height="30" rx="8" {}
                text x=(CENTRE) y=(CENTRE) { "NVSwitch" }
            }
            @for slot in 0..gpus {
                @let (x, y) = place(slot);
                circle class=(map::class(mark(node, slot))) cx=(x) cy=(y) r="18" {}
                text x=(x) y=(y) { (slot) }
            }
        }
        p.soft { (about) }
        (beneath("The links", &heads, html! {
            @for one in 0..gpus { tr { th scope="row" { (one) } @for other in 0..gpus { td { (link(links, one, other)) } } } }
        }))
    }
}
