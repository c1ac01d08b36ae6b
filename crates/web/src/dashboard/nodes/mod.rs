//! Each node's users, jobs, and measured load and memory: the table of `ares nodes --usage`.

pub(super) mod map;
pub(super) mod node;

use api_model::view::{self, NodeLoadCells};
use maud::{Markup, html};
use proto::v1;

use super::layout::{Tab, View, table};
use super::request::PageRequest;
use super::{format, query};
use crate::problem::Problem;
use crate::rpc::RpcClient;

const PAGE_SIZE: usize = 200;
const HEADS: [&str; 9] =
    ["Node", "State", "#GPUs held", "#Cores held", "#Load", "#Memory held", "#Memory used", "#Jobs", "Users"];

/// Only the leader has the measurements, but pages must also load without one.
async fn list(visit: &PageRequest<'_>, names: Vec<String>) -> Result<Vec<v1::Node>, Problem> {
    let list = |rpc: RpcClient, read| {
        let request = v1::ListNodesRequest { read, names: names.clone(), ..Default::default() };
        async move { rpc.cluster().list_nodes(request).await }
    };
    Ok(visit.read_newest(list).await?.nodes)
}

pub(super) async fn view(visit: &PageRequest<'_>, overview: &v1::Overview) -> Result<View, Problem> {
    // The overview has the order of the map.
    let from = overview.machines.iter().position(|node| node.name == visit.query.get("from")).unwrap_or(0);
    let names: Vec<String> = overview.machines[from..].iter().take(PAGE_SIZE).map(|node| node.name.clone()).collect();
    let nodes = list(visit, names.clone()).await?;
    let rows = html! {
        @for node in names.iter().filter_map(|name| nodes.iter().find(|node| node.name == *name)) { (row(node)) }
    };
    let main = html! {
        div.head { h1 { "Nodes" } a href="/map" { "View map" } }
        section.card aria-label="Nodes" {
            (table("Nodes", &HEADS, rows))
            p.soft { "Jobs hold what they were granted. The 5-minute load and the used memory are measured, on the whole machine." }
            @if let Some(next) = overview.machines.get(from + PAGE_SIZE) {
                p { a href=(query::address("/machines", [("from", next.name.as_str())])) { "Next page" } }
            }
        }
    };
    let command = "ares nodes --usage".to_owned();
    Ok(View { title: "Nodes".into(), tab: Tab::Map, command, unix_ms: overview.now_unix_ms, main })
}

fn row(node: &v1::Node) -> Markup {
    let NodeLoadCells { gpus_held, cores_held, load, mem_held, mem_used } = NodeLoadCells::new(node);
    html! {
        tr {
            th scope="row" { (format::machine(&node.name)) }
            td { (format::badge(&node.state)) }
            @for cell in [gpus_held, cores_held, load, mem_held, mem_used] { td.n { (cell) } }
            td.n { a href=(query::address("/queue", [("node", node.name.as_str())])) { (node.leases) } }
            td.text { (users(node)) }
        }
    }
}

/// `ann (4 GPUs), bob`
pub(super) fn users(node: &v1::Node) -> Markup {
    html! {
        @for (nth, (user, gpu_milli)) in view::node_users(node).into_iter().enumerate() {
            @if nth > 0 { ", " }
            (format::user(user))
            @if gpu_milli > 0 { span.soft.unbroken { " (" (view::counted_gpus(gpu_milli)) ")" } }
        }
    }
}
