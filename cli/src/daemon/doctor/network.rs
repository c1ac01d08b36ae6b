//! Checks what the ranks of a multi-node job need in order to reach each other.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::time::Duration;

use gpu_agent::agent::host_name;
use gpu_agent::agent::launch::gloo_interface::resolve;
use proto::names;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::Finding;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONNECTIONS: usize = 256;
const MAX_NAMED_HOSTS: usize = 8;
/// In Linux's range of ephemeral ports. No job listens here, since the kernel gives listeners the odd ones first.
const UNUSED_PORT: u16 = 60_998;

/// Both checks; `node_addresses` has those of all nodes' agents, and is empty unless this machine is a node.
pub(super) async fn check(node_addresses: &[String]) -> (Finding, Finding) {
    let hosts = node_addresses.iter().filter(|address| !names::is_loopback(address));
    let mut hosts: Vec<&str> = hosts.map(|address| names::host(address).trim_matches(['[', ']'])).collect();
    hosts.sort_unstable();
    hosts.dedup();
    if hosts.len() < 2 {
        let skipped = || Finding::skipped("this is not one of several nodes that can be listed");
        return (skipped(), skipped());
    }
    let name = host_name();
    (own_name(&name, resolve(name.clone()).first().copied()), firewall(hosts).await)
}

pub(super) fn own_name(name: &str, address: Option<IpAddr>) -> Finding {
    let problem = match address {
        Some(address) if proto::interfaces::is_beyond_link(address) => {
            return Finding::ok(format!("{name} is {address}"));
        }
        Some(address) => format!("{name} resolves to {address}"),
        None => format!("{name} does not resolve"),
    };
    Finding::warning(
        format!("{problem}. Ares sets gloo's interface, but a program that announces this name cannot be reached"),
        format!("give {name} this node's network address in /etc/hosts"),
    )
}

async fn firewall(hosts: Vec<&str>) -> Finding {
    let count = hosts.len();
    let probe = |host: String| async move { is_filtered(&host).await.then_some(host) };
    let mut filtered: Vec<String> = Vec::new();
    for batch in hosts.chunks(MAX_CONNECTIONS) {
        let probes: JoinSet<Option<String>> = batch.iter().map(|host| probe((*host).to_owned())).collect();
        filtered.extend(probes.join_all().await.into_iter().flatten());
    }
    filtered.sort();
    if filtered.is_empty() {
        return Finding::ok(format!("{count} hosts answer on a port that NCCL and gloo could use"));
    }
    let more = filtered.len().checked_sub(MAX_NAMED_HOSTS).filter(|more| *more > 0);
    let more = more.map(|more| format!(" and {more} more")).unwrap_or_default();
    let named = filtered[..filtered.len().min(MAX_NAMED_HOSTS)].join(", ");
    Finding::warning(
        format!("no answer on port {UNUSED_PORT} of {named}{more}: if they are up, multi-node jobs there will fail"),
        "let the nodes' firewalls accept all TCP ports from each other",
    )
}

/// Without a firewall, a host refuses a connection to an unused port at once.
async fn is_filtered(host: &str) -> bool {
    match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((host, UNUSED_PORT))).await {
        Ok(Ok(_)) => false,
        Ok(Err(error)) => error.kind() != ErrorKind::ConnectionRefused,
        Err(_) => true,
    }
}
