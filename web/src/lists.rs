//! Machines, keys and the replica itself.

use proto::v1::metrics_client::MetricsClient;
use proto::{reason, v1};
use serde::Deserialize;
use serde_json::json;
use tonic::body::Body;
use tonic::codegen::http::{Response, StatusCode};

use crate::answer;
use crate::asked::Asked;
use crate::calls::Calls;
use crate::layer::Common;
use crate::problem::Problem;

/// Machines of a page, unless the request names another number: the largest take some kilobytes each.
const PAGE: u32 = 500;
/// The content type of Prometheus' text format.
pub(crate) const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Paged {
    limit: u32,
    page: String,
    prefix: String,
}

async fn page_of_nodes(asked: &Asked, limit: u32, page: String) -> Result<v1::ListNodesReply, Problem> {
    let request = v1::ListNodesRequest { limit, page, ..Default::default() };
    let call = |calls: Calls| {
        let request = request.clone();
        async move { calls.cluster().list_nodes(request).await }
    };
    asked.calls.read(call).await
}

pub(crate) async fn nodes(asked: &Asked) -> Result<Response<Body>, Problem> {
    let Paged { limit, page, .. } = asked.parameters()?;
    let reply = page_of_nodes(asked, if limit == 0 { PAGE } else { limit }, page).await?;
    let document = json!({
        "nodes": reply.nodes.iter().map(proto::json::node).collect::<Vec<_>>(),
        "next_page": Some(reply.next_page).filter(|page| !page.is_empty()),
        "revision": reply.revision,
    });
    Ok(answer::json(StatusCode::OK, &document))
}

#[derive(Debug, Deserialize)]
struct Named {
    name: String,
}

pub(crate) async fn node(asked: &Asked) -> Result<Response<Body>, Problem> {
    let Named { name } = asked.parameters()?;
    let mut page = String::new();
    loop {
        let reply = page_of_nodes(asked, PAGE, page).await?;
        if let Some(node) = reply.nodes.iter().find(|node| node.name == name) {
            return Ok(answer::json(StatusCode::OK, &proto::json::node(node)));
        }
        page = reply.next_page;
        if page.is_empty() {
            return Err(Problem::not_found(format!("no node is named {name:?}")).advise("GET /v1/nodes lists them"));
        }
    }
}

/// Refuses a prefix that no key can have.
pub(crate) fn check_prefix(prefix: &str) -> Result<(), Problem> {
    match prefix.is_empty() || prefix.starts_with('/') {
        true => Ok(()),
        false => Err(Problem::of_field("prefix", format!("{prefix:?}; each key begins with /, as /results/17 does"))),
    }
}

pub(crate) async fn keys(asked: &Asked) -> Result<Response<Body>, Problem> {
    let Paged { limit, page, prefix } = asked.parameters()?;
    check_prefix(&prefix)?;
    let request = v1::GetRequest { key: prefix, prefix: true, limit, after: page, ..Default::default() };
    let call = |calls: Calls| {
        let request = request.clone();
        async move { calls.keyspace().get(request).await }
    };
    let reply = asked.calls.read(call).await?;
    let last = reply.kvs.last().filter(|_| reply.more).map(|kv| kv.key.clone());
    let document = json!({
        "keys": reply.kvs.iter().map(|kv| proto::json::key_value(kv, false)).collect::<Vec<_>>(),
        "next_page": last,
        "revision": reply.revision,
    });
    Ok(answer::json(StatusCode::OK, &document))
}

async fn status(asked: &Asked) -> Result<v1::StatusReply, Problem> {
    asked.calls.read(|calls| async move { calls.cluster().status(v1::StatusRequest {}).await }).await
}

pub(crate) async fn cluster(asked: &Asked, common: &Common) -> Result<Response<Body>, Problem> {
    let status = status(asked).await?;
    Ok(answer::json(StatusCode::OK, &proto::json::status(&common.host.address(), &status)))
}

pub(crate) async fn version(asked: &Asked) -> Result<Response<Body>, Problem> {
    let v1::StatusReply { version, level, known_level, .. } = status(asked).await?;
    Ok(answer::json(StatusCode::OK, &json!({ "version": version, "level": level.max(1), "known_level": known_level })))
}

/// For load balancers: whether the replica can answer more than its own status.
pub(crate) async fn ready(asked: &Asked) -> Result<Response<Body>, Problem> {
    if !status(asked).await?.is_ready() {
        let what = "this replica is in touch with no leader that has a majority";
        return Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, reason::NO_QUORUM, what));
    }
    Ok(answer::text(StatusCode::OK, answer::TEXT, "ok\n".to_owned()))
}

pub(crate) async fn metrics(asked: &Asked) -> Result<Response<Body>, Problem> {
    let call = |calls: Calls| async move {
        let mut metrics = MetricsClient::new(calls).max_decoding_message_size(proto::client::MAX_MESSAGE);
        metrics.scrape(v1::ScrapeRequest::default()).await
    };
    Ok(answer::text(StatusCode::OK, METRICS, asked.calls.read(call).await?.text))
}
