//! Checks that this machine reaches the cluster's replicas and nodes, and that the cluster's policy is sound.

use std::path::Path;
use std::time::Duration;

use client::connect::{client, servers, timeout, tls, users_ca};
use client::exit::Failure;
use client::global::Global;
use client::settings::SYSTEM_FILE;
use gpu_agent::agent::leader_client::enrollment;
use gpu_agent::clock::wall_ms;
use proto::{Client, Identity, v1};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::Finding;
use crate::daemon::setup::agent_servers;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONNECTIONS: usize = 256;
const REPLICA_FIX: &str =
    "start ares-replica there and open its port in the firewall, or name another one with --server";
const SETUP_FIX: &str = "run sudo ares setup; if a cluster exists, start ares-replica or name a replica with --server";
const NODE_FIX: &str = "start ares-agent there; behind a firewall, set a port with listen in agent.toml and open it";

pub(super) struct Report {
    pub replicas: Finding,
    pub nodes: Finding,
    pub lease: Finding,
    pub level: Finding,
    pub node_addresses: Vec<String>,
    pub clock_skew_ms: Option<u64>,
}

pub(super) async fn probe(global: &Global, agent_dir: Option<&Path>) -> Report {
    let knows_cluster = !global.server.is_empty()
        || Path::new(SYSTEM_FILE).exists()
        || agent_dir.is_some_and(|dir| !agent_servers(dir).unwrap_or_default().is_empty());
    try_probe(global.clone(), agent_dir).await.unwrap_or_else(|failure| Report {
        replicas: Finding::failed(failure.message, if knows_cluster { REPLICA_FIX } else { SETUP_FIX }),
        nodes: Finding::skipped("no replica responded"),
        lease: Finding::skipped("no replica responded"),
        level: Finding::skipped("no replica responded"),
        node_addresses: Vec::new(),
        clock_skew_ms: None,
    })
}

async fn try_probe(mut global: Global, agent_dir: Option<&Path>) -> Result<Report, Failure> {
    let mut ca = users_ca()?;
    if let Some(dir) = agent_dir.filter(|_| global.server.is_empty()) {
        global.server = agent_servers(dir).unwrap_or_default();
        ca = enrollment::load(dir).ok().flatten().map(|enrollment| enrollment.tls.ca()).or(ca);
    }
    // Root on a node has no login, and a replica's status needs none.
    let mut replicas = servers(&global)?;
    let mut anonymous = Client::new(replicas.clone(), Identity::default().trusting(tls(ca)?));
    anonymous.patience.call = timeout(&global);
    let mut clock_skew_ms = None;
    let level = match anonymous.status(v1::StatusRequest {}).await {
        Ok(status) => {
            replicas = status.members.iter().map(|member| member.api_addr.clone()).collect();
            clock_skew_ms = Some(wall_ms().abs_diff(status.now_unix_ms.unsigned_abs()));
            feature_level(&status)
        }
        // A refusal also shows that the replica is reachable.
        Err(proto::Error::Refused { .. }) => Finding::skipped("the replica refused to tell it"),
        Err(error) => return Err(error.into()),
    };
    let (nodes, node_addresses) = match node_addresses(&global).await {
        Ok(addresses) => (connect_all(addresses.clone(), NODE_FIX).await, addresses),
        Err(failure) => (Finding::skipped(format!("cannot list them: {}", failure.message)), Vec::new()),
    };
    let lease = match default_lease_ms(&global).await {
        Ok(lease_ms) => default_lease(lease_ms, node_addresses.len()),
        Err(failure) => Finding::skipped(format!("cannot read the policy: {}", failure.message)),
    };
    Ok(Report {
        replicas: connect_all(replicas, REPLICA_FIX).await,
        nodes,
        node_addresses,
        lease,
        level,
        clock_skew_ms,
    })
}

async fn default_lease_ms(global: &Global) -> Result<u64, Failure> {
    Ok(client(global)?.get_policy(v1::GetPolicyRequest::default()).await?.lease_ms)
}

pub(super) fn default_lease(lease_ms: u64, nodes: usize) -> Finding {
    match vocabulary::lease::too_short(lease_ms, nodes) {
        _ if nodes == 0 => Finding::skipped("no nodes are listed"),
        Some(problem) => Finding::warning(problem, "raise the default with ares policy set --lease"),
        None => Finding::ok("the default is long enough for the cluster's size"),
    }
}

/// Nothing else reminds an admin of the last step of an upgrade.
pub(super) fn feature_level(&v1::StatusReply { level, known_level, .. }: &v1::StatusReply) -> Finding {
    if level >= known_level {
        return Finding::ok(level.to_string());
    }
    Finding::warning(
        format!("the cluster uses {level}, but a replica supports {known_level}"),
        format!("once all replicas are upgraded and you will not roll back, run ares cluster level {known_level}"),
    )
}

async fn node_addresses(global: &Global) -> Result<Vec<String>, Failure> {
    let listed = client(global)?.list_nodes(v1::ListNodesRequest::default()).await?;
    Ok(listed.nodes.into_iter().map(|node| node.address).collect())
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
