//! Nodes: list, show, drain and resume.

use api_model::view::{self, non_empty};
use axum::response::NoContent;
use proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::params::MAX_PAGE_SIZE;
use crate::extract::{Context, JsonBody, Params, RawBody};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::call;

/// Nodes per page by default. A large node takes several kilobytes.
const DEFAULT_PAGE_SIZE: u32 = 500;

/// The default of `ares node drain`.
const DEFAULT_DRAIN_REASON: &str = "taken out by an operator";

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct ListParams {
    /// Maximum number of results.
    #[schemars(range(min = 1, max = MAX_PAGE_SIZE))]
    limit: Option<u32>,
    /// The next_page value from the previous response.
    #[schemars(length(max = 1_024))]
    page: String,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Nodes {
    nodes: Vec<view::Node>,
    next_page: Option<String>,
    revision: u64,
}

pub(super) async fn list(
    cx: Context,
    Params(ListParams { limit, page }): Params<ListParams>,
) -> Result<Json<Nodes>, Problem> {
    let request = v1::ListNodesRequest { limit: limit.unwrap_or(DEFAULT_PAGE_SIZE), page, ..Default::default() };
    let reply = cx.rpc.read(call!(cluster, list_nodes, request)).await?;
    let nodes = reply.nodes.iter().map(view::Node::new).collect();
    Ok(Json(Nodes { nodes, next_page: non_empty(&reply.next_page), revision: reply.revision }))
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct NodePath {
    name: String,
}

pub(super) async fn show(
    cx: Context,
    Params(NodePath { name }): Params<NodePath>,
) -> Result<Json<view::Node>, Problem> {
    let request = v1::ListNodesRequest { names: vec![name.clone()], ..Default::default() };
    let reply = cx.rpc.read(call!(cluster, list_nodes, request)).await?;
    let missing = || Problem::not_found(format!("no node is named {name:?}")).with_advice("GET /v1/nodes lists them");
    let node = reply.nodes.iter().find(|node| node.name == name).ok_or_else(missing)?;
    Ok(Json(view::Node::new(node)))
}

/// The reason, and what happens to running jobs. The body is optional.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Drain {
    #[schemars(length(min = 1))]
    reason: Option<String>,
    /// Requeue the node's jobs after this time. By default they keep running.
    #[schemars(range(max = 2_678_400_000_u64))]
    evict_in_ms: Option<u64>,
}

pub(super) async fn drain(
    cx: Context,
    Params(NodePath { name }): Params<NodePath>,
    JsonBody(Drain { reason, evict_in_ms }, raw): JsonBody<Drain>,
) -> Result<NoContent, Problem> {
    let out_reason = reason.unwrap_or_else(|| DEFAULT_DRAIN_REASON.to_owned());
    set_admin(&cx, v1::SetNodeAdminRequest { node: name, out_reason, evict_in_ms, ..Default::default() }, &raw).await
}

/// The body is optional.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Resume {
    /// Also release the node's GPUs from quarantine.
    release_gpus: bool,
}

pub(super) async fn resume(
    cx: Context,
    Params(NodePath { name }): Params<NodePath>,
    JsonBody(Resume { release_gpus }, raw): JsonBody<Resume>,
) -> Result<NoContent, Problem> {
    set_admin(&cx, v1::SetNodeAdminRequest { node: name, release_gpus, ..Default::default() }, &raw).await
}

async fn set_admin(cx: &Context, request: v1::SetNodeAdminRequest, raw: &RawBody) -> Result<NoContent, Problem> {
    let request = v1::SetNodeAdminRequest { request_id: cx.request_id()?, ..request };
    let done = cx.rpc.change(call!(cluster, set_node_admin, request)).await;
    done.map(|_| NoContent).map_err(|problem| problem.with_fields_of(&raw.json))
}
