//! The replica itself: status, version, probes, metrics and the API's description.

use api_model::view;
use axum::http::StatusCode;
use axum::response::Response;
use proto::{reason, v1};
use schemars::JsonSchema;
use serde::Serialize;

use crate::extract::Context;
use crate::openapi::page;
use crate::problem::Problem;
use crate::response::{self, Json};
use crate::rpc::call;

const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

pub(super) async fn cluster(cx: Context) -> Result<Json<view::ReplicaStatus>, Problem> {
    let status = cx.rpc.status().await?;
    Ok(Json(view::ReplicaStatus::new(&cx.state.host.address(), &status)))
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Version {
    version: String,
    /// The feature level of the cluster.
    level: u32,
    /// The highest feature level that this replica supports.
    known_level: u32,
}

pub(super) async fn version(cx: Context) -> Result<Json<Version>, Problem> {
    let v1::StatusReply { version, level, known_level, .. } = cx.rpc.status().await?;
    Ok(Json(Version { version, level, known_level }))
}

pub(super) async fn live() -> Result<Response, Problem> {
    Ok(response::text(StatusCode::OK, response::TEXT, "ok\n".to_owned()))
}

pub(super) async fn ready(cx: Context) -> Result<Response, Problem> {
    if !cx.rpc.status().await?.is_ready() {
        let what = "this replica cannot reach a leader that has a quorum";
        return Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, reason::NO_QUORUM, what));
    }
    live().await
}

pub(super) async fn metrics(cx: Context) -> Result<Response, Problem> {
    let reply = cx.rpc.read(call!(metrics, scrape, v1::ScrapeRequest::default())).await?;
    Ok(response::text(StatusCode::OK, PROMETHEUS_TEXT, reply.text))
}

pub(super) async fn gpu_metrics(cx: Context) -> Result<Response, Problem> {
    let (mut text, mut page) = (String::new(), 0);
    loop {
        let reply = cx.rpc.read(call!(metrics, scrape, v1::ScrapeRequest { gpus: true, page })).await?;
        text.push_str(&reply.text);
        page = reply.next_page;
        if page == 0 {
            return Ok(response::text(StatusCode::OK, PROMETHEUS_TEXT, text));
        }
    }
}

pub(super) async fn openapi(cx: Context) -> Result<Response, Problem> {
    Ok(response::json(StatusCode::OK, cx.openapi))
}

pub(super) async fn docs(cx: Context) -> Result<Response, Problem> {
    Ok(page::respond(cx.openapi, &cx.base_url))
}
