//! The nodes by rack: a cell for each GPU, or in a large cluster for each node. Cells differ by shape as by colour.

use std::collections::BTreeSet;
use std::fmt::Write;

use api_model::view::format_gpus;
use maud::{Markup, PreEscaped, html};
use proto::gpu_share::MILLI_PER_GPU;
use proto::v1;

use crate::dashboard::format;
use crate::dashboard::layout::{Tab, View, beneath, table};
use crate::dashboard::query::{self, Query};
use crate::problem::Problem;
use crate::theme::grouped;
use reports::overview::{self as summary, IN_DETAIL, Mark, Part, Tally, counted};

/// Users that have a colour and a letter of their own.
const LETTERS: [char; 8] = ['A', 'B', 'C', 'D', 'E', 'F', 'G', 'H'];
/// Users that the table lists.
const MAX_LISTED_USERS: usize = 50;
/// Nodes per row of a rack's tile, and a node's side length in pattern units.
const NODES_PER_ROW: usize = 8;
const CELL_SIZE: usize = 10;

/// The fill pattern for each mark.
const PATTERNS: [(Mark, &str); 8] = [
    (Mark::Idle, r#"<path d="M1.5 1h2.6v8H1.5zM5.9 1h2.6v8H5.9z"/>"#),
    (Mark::Held, r#"<rect x="1" y="1" width="8" height="8" rx="2"/>"#),
    (Mark::Partly, r#"<rect class="ring" x="1.5" y="1.5" width="7" height="7" rx="1.6"/><path d="M1.5 5h7v3.5h-7z"/>"#),
    (Mark::Free, r#"<rect class="ring" x="1.5" y="1.5" width="7" height="7" rx="1.6"/>"#),
    (Mark::SetAside, r#"<path d="M5 .6 9.4 5 5 9.4.6 5z"/>"#),
    (Mark::Sick, r#"<path class="stroke" d="M2 2l6 6M8 2 2 8"/>"#),
    (Mark::Out, r#"<path class="stroke" d="M2 5h6"/>"#),
    (Mark::Silent, r#"<path d="M5 1l4.4 8H.6z"/>"#),
];

pub(crate) fn class(mark: Mark) -> &'static str {
    match mark {
        Mark::Idle => "idle",
        Mark::Partly => "partly",
        Mark::SetAside => "aside",
        Mark::Out => "out",
        Mark::Sick => "sick",
        Mark::Silent => "silent",
        Mark::Gone => "gone",
        other => other.word(),
    }
}

pub(crate) fn view(overview: &v1::Overview, query: &Query) -> Result<View, Problem> {
    let (at, by_user) = (query.get("at"), query.get("by") == "user");
    let parts = summary::parts(&overview.machines);
    let chosen = parts.iter().find(|part| part.machines.iter().any(|node| node.name == at));
    if chosen.is_none() && !at.is_empty() {
        return Err(Problem::not_found(format!("no node is named {at:?}")));
    }
    let nodes = chosen.map_or(&overview.machines[..], |part| part.machines);
    let (gpus, in_detail) = (Tally::of_gpus(nodes), nodes.len() <= IN_DETAIL);
    let main = html! {
        div.head {
            div {
                h1 { "Map" @if let Some(part) = chosen { " of " bdi { (part.name) } } }
                p.soft {
                    (counted(nodes.len() as u64, "node")) " with " (counted(gpus.all(), "GPU")) ". "
                    @if chosen.is_some() { a href="/map" { "All nodes" } }
                    @else if !in_detail { "Choose a rack to see its GPUs." }
                    " " a href="/machines" { "Users and load by node" }
                }
            }
            @if in_detail {
                nav.tabs aria-label="Colours" {
                    a href=(query.with("/map", "by", "")) aria-current=[(!by_user).then_some("true")] { "By state" }
                    a href=(query.with("/map", "by", "user")) aria-current=[by_user.then_some("true")] { "By user" }
                }
            }
        }
        section.card aria-label="Nodes" { (picture(overview, nodes, by_user)) }
        @if gpus.all() > 0 { section.card { h2 { "GPUs by type" } (types(nodes)) } }
        @if gpus.held() > 0 { section.card id="users" { h2 { "GPUs by user" } (users(overview, nodes, chosen.is_some())) } }
    };
    Ok(View { title: "Map".into(), tab: Tab::Map, command: "ares nodes".into(), unix_ms: overview.now_unix_ms, main })
}

/// The map of these nodes, with its legend and its table. Keyboards and screen readers go by the table.
pub(crate) fn picture(overview: &v1::Overview, nodes: &[v1::MachineGlance], by_user: bool) -> Markup {
    let parts = summary::parts(nodes);
    html! {
        @if nodes.is_empty() {
            p.soft { "No nodes have joined. Run " code { "ares agent" } " to add one." }
        } @else if nodes.len() <= IN_DETAIL {
            div.racks aria-hidden="true" { @for part in &parts { (rack(overview, part, by_user)) } }
            p.legend {
                "Each cell is a GPU: "
                @if by_user {
                    @for (nth, user) in overview.users.iter().take(LETTERS.len()).enumerate() {
                        span { (lettered(nth)) bdi { (user.name) } }
                    }
                    @if overview.users.len() > LETTERS.len() { span { (lettered(LETTERS.len())) "other users" } }
                }
                @for (mark, _) in Tally::of_gpus(nodes).present().filter(|(mark, _)| !by_user || !mark.is_held()) {
                    span { (cell(mark)) (mark.word()) }
                }
            }
            (beneath("The map", &["Node", "Rack", "GPU type", "State", "#Held", "#Idle", "#Free", "#Unhealthy", "Jobs"], html! {
                @for node in nodes { (row_of_node(overview, node)) }
            }))
        } @else {
            svg.patterns aria-hidden="true" { defs {
                @for (mark, shape) in PATTERNS {
                    pattern id={ "p-" (class(mark)) } class=(class(mark)) width=(CELL_SIZE) height=(CELL_SIZE) patternUnits="userSpaceOnUse" {
                        (PreEscaped(shape))
                    }
                }
            } }
            div.tiles aria-hidden="true" { @for part in &parts { (tile(part)) } }
            p.legend {
                "Each cell is a node: "
                @for (mark, count) in Tally::of_machines(nodes).present() {
                    span {
                        svg viewBox="0 0 10 10" aria-hidden="true" { (filled(mark, "M0 0h10v10H0z")) }
                        (grouped(count)) " " (mark.word())
                    }
                }
            }
            (beneath("The map", &["Rack", "GPU type", "#Nodes", "#GPUs held", "#Idle", "#Free", "#Unhealthy", "#Nodes with problems"], html! {
                @for part in &parts { (row_of_part(part)) }
            }))
        }
    }
}

pub(crate) fn cell(mark: Mark) -> Markup {
    html! { span class={ "cell " (class(mark)) } aria-hidden="true" {} }
}

fn letter(user: usize) -> (String, char) {
    LETTERS.get(user).map_or(("s8".to_owned(), '·'), |letter| (format!("s{user}"), *letter))
}

fn lettered(user: usize) -> Markup {
    let (class, letter) = letter(user);
    html! { span class={ "cell " (class) } data-letter=(letter) aria-hidden="true" {} }
}

/// A job that holds a GPU or a share of it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Holder<'a> {
    job: u64,
    user_index: usize,
    user: &'a str,
    /// `None` for the whole GPU.
    share_milli: Option<u32>,
}

impl Holder<'_> {
    /// ` (ann)`, or ` (ann, 0.25 GPU)`.
    fn detail(&self) -> String {
        let share = self.share_milli.map(|milli| format!(", {} GPU", format_gpus(milli.into())));
        format!(" ({}{})", self.user, share.unwrap_or_default())
    }
}

pub(crate) fn holders<'a>(overview: &'a v1::Overview, node: &v1::MachineGlance, slot: usize) -> Vec<Holder<'a>> {
    let holder = |job: u64, user: u32, share_milli| {
        let user_index = user as usize;
        Some(Holder { job, user_index, user: &overview.users.get(user_index)?.name, share_milli })
    };
    let shares = node.shares.iter().filter(|share| share.slot as usize == slot);
    let shares: Vec<_> = shares.filter_map(|share| holder(share.job_id, share.user, Some(share.milli))).collect();
    let whole = || holder(*node.jobs.get(slot).filter(|job| **job != 0)?, *node.users.get(slot)?, None);
    if shares.is_empty() { Vec::from_iter(whole()) } else { shares }
}

pub(crate) fn holder_links(holders: &[Holder<'_>]) -> Markup {
    html! {
        @for (nth, holder) in holders.iter().enumerate() {
            @if nth > 0 { ", " } (format::job(holder.job)) bdi { (holder.detail()) }
        }
    }
}

/// A shared GPU fills from the bottom, with one band per job.
fn gpu(overview: &v1::Overview, node: &v1::MachineGlance, slot: usize, mark: Mark, by_user: bool) -> Markup {
    let holders = holders(overview, node, slot);
    let mut title = format!("GPU #{slot}, {}: {}", summary::gpu_type(node, slot), mark.word());
    title.extend(holders.iter().map(|holder| format!("\njob {}{}", holder.job, holder.detail())));
    match holders.as_slice() {
        [] => html! { span class={ "cell " (class(mark)) } title=(title) {} },
        [Holder { job, user_index, share_milli: None, .. }] => {
            let (colour, letter) = letter(*user_index);
            html! {
                a class={ "cell " (if by_user { &colour } else { class(mark) }) } href=(query::of_job(*job)) tabindex="-1"
                    data-job=(job) data-letter=[by_user.then_some(letter)] title=(title) {}
            }
        }
        shares => {
            let bands = shares.iter().scan(MILLI_PER_GPU, |top, holder| {
                *top = top.saturating_sub(holder.share_milli?);
                Some((*top, holder))
            });
            html! {
                a class={ "cell bands " (if by_user { "grey" } else { class(mark) }) }
                    href=(query::of_machine(&node.name)) tabindex="-1" title=(title) {
                    svg viewBox={ "0 0 1 " (MILLI_PER_GPU) } preserveAspectRatio="none" { @for (top, holder) in bands {
                        rect class=[by_user.then(|| letter(holder.user_index).0)] y=(top) width="1" height=[holder.share_milli] {}
                    } }
                }
            }
        }
    }
}

fn rack(overview: &v1::Overview, part: &Part<'_>, by_user: bool) -> Markup {
    html! {
        div.rack {
            @if !part.machines[0].rack.is_empty() { b { (part.name) } }
            div.machines { @for node in part.machines {
                div.machine {
                    a.name href=(query::of_machine(&node.name)) tabindex="-1" {
                        span { (node.name) } " " small { (type_names(std::slice::from_ref(node))) }
                    }
                    span.gpus {
                        @for (slot, mark) in Mark::of_gpus(node).enumerate() { (gpu(overview, node, slot, mark, by_user)) }
                        @if node.gpus.is_empty() { small { "no GPUs" } }
                        @let mark = Mark::of_machine(node);
                        @if mark >= Mark::Sick && !Mark::of_gpus(node).any(|gpu| gpu >= Mark::Sick) {
                            small { (mark.word()) }
                        }
                    }
                }
            } }
        }
    }
}

fn filled(mark: Mark, outline: &str) -> Markup {
    html! { path fill={ "url(#p-" (class(mark)) ")" } d=(outline) {} }
}

fn address(part: &Part<'_>) -> String {
    query::address("/map", [("at", part.machines[0].name.as_str())])
}

/// One shape for each mark, so that ten thousand nodes are a few thousand elements.
fn tile(part: &Part<'_>) -> Markup {
    let marks: Vec<Mark> = part.machines.iter().map(Mark::of_machine).collect();
    let mut outlines: [String; Mark::ALL.len()] = Default::default();
    for (row, marks) in marks.chunks(NODES_PER_ROW).enumerate() {
        let mut left = 0;
        for run in marks.chunk_by(|one, next| one == next) {
            let width = run.len() * CELL_SIZE;
            let _ = write!(outlines[run[0] as usize], "M{left} {}h{width}v{CELL_SIZE}h-{width}z", row * CELL_SIZE);
            left += width;
        }
    }
    let free = Tally::of_gpus(part.machines).count(Mark::Free);
    html! {
        a href=(address(part)) tabindex="-1" title={ (part.name) ": " (counted(free, "free GPU")) } {
            svg viewBox={ "0 0 " (NODES_PER_ROW * CELL_SIZE) " " (marks.len().div_ceil(NODES_PER_ROW) * CELL_SIZE) } {
                @for (mark, outline) in Mark::ALL.into_iter().zip(&outlines) {
                    @if !outline.is_empty() { (filled(mark, outline)) }
                }
            }
            span { (part.name) br; (type_names(part.machines)) }
        }
    }
}

fn counts(gpus: &Tally) -> Markup {
    html! {
        td.n { (grouped(gpus.held())) }
        @for mark in [Mark::Idle, Mark::Free, Mark::Sick] { td.n { (grouped(gpus.count(mark))) } }
    }
}

fn type_names(nodes: &[v1::MachineGlance]) -> String {
    let names: BTreeSet<&str> = nodes.iter().flat_map(|node| &node.gpu_types).map(String::as_str).collect();
    Vec::from_iter(names).join(", ")
}

fn types(nodes: &[v1::MachineGlance]) -> Markup {
    let rows = html! {
        @for (name, gpus) in Tally::by_gpu_type(nodes) {
            tr { th scope="row" { (name) } td.n { (grouped(gpus.all())) } (counts(&gpus)) }
        }
    };
    table("GPUs by type", &["Type", "#GPUs", "#Held", "#Held but idle", "#Free", "#Unhealthy"], rows)
}

fn row_of_node(overview: &v1::Overview, node: &v1::MachineGlance) -> Markup {
    let mut jobs: Vec<_> = (0..node.jobs.len()).flat_map(|slot| holders(overview, node, slot)).collect();
    jobs.sort_unstable();
    jobs.dedup();
    html! {
        tr {
            th scope="row" { (format::machine(&node.name)) }
            td { (node.rack) }
            td { (type_names(std::slice::from_ref(node))) }
            td { (Mark::of_machine(node).word()) }
            (counts(&Tally::of_gpus(std::slice::from_ref(node))))
            td.text { (holder_links(&jobs)) }
        }
    }
}

fn row_of_part(part: &Part<'_>) -> Markup {
    html! {
        tr {
            th scope="row" { a href=(address(part)) { (part.name) } }
            td { (type_names(part.machines)) }
            td.n { (part.machines.len()) }
            (counts(&Tally::of_gpus(part.machines)))
            td.n { (summary::troubled(part.machines).len()) }
        }
    }
}

fn users(overview: &v1::Overview, nodes: &[v1::MachineGlance], is_part: bool) -> Markup {
    let all = Tally::of_gpus(nodes).all().max(1);
    let users = summary::gpu_milli_by_user(overview, nodes);
    let rows = html! {
        @for (user, gpu_milli) in users.iter().take(MAX_LISTED_USERS) {
            tr {
                td { (format::user(user)) }
                td.n { (format_gpus(*gpu_milli)) }
                td.share { (share(*gpu_milli, all * u64::from(MILLI_PER_GPU))) }
            }
        }
    };
    let whole = if is_part { "Share of these nodes" } else { "Share of the cluster" };
    html! {
        (table("GPUs by user", &["User", "#GPUs", whole], rows))
        @if users.len() > MAX_LISTED_USERS { p.soft { "And " (counted((users.len() - MAX_LISTED_USERS) as u64, "more user")) "." } }
    }
}

/// A part of a whole, as a bar and in percent.
pub(crate) fn share(part: u64, whole: u64) -> Markup {
    let percent = format!("{:.0}", part as f64 * 100.0 / whole.max(1) as f64);
    html! { span.meter { svg aria-hidden="true" { rect width={ (percent) "%" } height="100%" {} } (percent) " %" } }
}
