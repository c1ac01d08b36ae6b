//! Checks that this machine reaches the cluster's replicas and nodes.

use std::path::Path;
use std::time::Duration;

use client::connect::{client, runtime};
use client::exit::Failure;
use client::global::Global;
use gpu_agent::clock::wall_ms;
use proto::v1;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::Finding;
use crate::daemon::setup::agent_servers;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONNECTIONS: usize = 256;
const REPLICA_FIX: &str =
    "start ares-replica there and open its port in the firewall, or name another one with --server";
const NODE_FIX: &str = "start ares-agent there; behind a firewall, set a port with listen in agent.toml and open it";

pub(super) struct Report {
    pub replicas: Finding,
    pub nodes: Finding,
    pub clock_skew_ms: Option<u64>,
}

pub(super) fn probe(global: &Global, agent_dir: Option<&Path>) -> Result<Report, Failure> {
    let (mut global, mut nodes) = (global.clone(), Finding::skipped("no replica responded"));
    if global.server.is_empty() {
        global.server = agent_dir.and_then(|dir| agent_servers(dir).ok()).unwrap_or_default();
    }
    let mut clock_skew_ms = None;
    let replicas = runtime()?.block_on(async {
        let client = client(&global)?;
        let status = client.status(v1::StatusRequest {}).await?;
        clock_skew_ms = (status.now_unix_ms > 0).then(|| wall_ms().abs_diff(status.now_unix_ms.unsigned_abs()));
        nodes = match client.list_nodes(v1::ListNodesRequest::default()).await {
            Ok(listed) => connect_all(listed.nodes.into_iter().map(|node| node.address).collect(), NODE_FIX).await,
            Err(error) => Finding::skipped(format!("cannot list them: {error}")),
        };
        Ok(connect_all(client.members(), REPLICA_FIX).await)
    });
    let replicas = replicas.unwrap_or_else(|failure: Failure| Finding::failed(failure.message, REPLICA_FIX));
    Ok(Report { replicas, nodes, clock_skew_ms })
}

async fn connect_all(addresses: Vec<String>, fix: &str) -> Finding {
    let connect = |address: String| async move {
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(&address)).await;
        let error = connected.unwrap_or_else(|timeout| Err(timeout.into())).err()?;
        Some(format!("{address} ({})", error.kind()))
    };
    let mut errors = Vec::new();
    for batch in addresses.chunks(MAX_CONNECTIONS) {
        errors
            .extend(batch.iter().cloned().map(connect).collect::<JoinSet<_>>().join_all().await.into_iter().flatten());
    }
    errors.sort();
    match errors.is_empty() {
        true => Finding::ok(format!("{} reachable", addresses.len())),
        false => Finding::warning(format!("cannot reach {}", errors.join(", ")), fix),
    }
}
