//! Connects to a TCP port of an attempt, for `ares forward`. Jobs share the node's network and may share an account, so
//! a port counts as the attempt's only if one of its processes holds the listening socket.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use proto::{error, reason};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::block_in_place;
use tonic::Status;
use trust::socket_owner::{self, Owner, SocketEntry};

use super::logs::missing;
use crate::agent::data_dir::attempts::{AttemptRecord, Attempts};
use crate::agent::workers::{self, Workers};
use crate::ipc::record::Pid;
use crate::shim::isolation::process_scan::descendants;
use crate::worker::sockets::{CreateSocket, ListSockets};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_SUGGESTED_PORTS: usize = 8;

pub async fn connect(attempts: &Attempts, token: u64, port: u32) -> Result<TcpStream, Status> {
    let record = block_in_place(|| attempts.read_record(token).map_err(|_| missing(attempts, token)))?;
    let listeners = block_in_place(socket_owner::listeners);
    let (owner, pids) = block_in_place(|| (attempts.owner(token), processes(attempts, token, &record)));
    let (owner, inodes) = (owner?, listeners.iter().map(|it| it.inode).collect());
    let held = attempts.workers().run(&owner, ListSockets { pids, inodes }).await?;
    let own: Vec<&SocketEntry> = listeners.iter().filter(|it| held.contains(&it.inode)).collect();
    let is_exclusive = |listeners: &[SocketEntry], address| {
        listeners.iter().all(|it| held.contains(&it.inode) || !accepts(it.local, address))
    };
    let mut failure = not_listening(port, &own);
    for listener in &own {
        for address in addresses(listener.local) {
            if u32::from(address.port()) != port || !is_exclusive(&listeners, address) {
                continue;
            }
            match connect_as(attempts.workers(), &owner, address).await {
                Ok(stream) => {
                    // The job may have closed the port meanwhile, and another user may have taken it.
                    let now = block_in_place(socket_owner::listeners);
                    let is_same = now.contains(listener)
                        || socket_owner::owner_of_half_closed(&stream).await == Owner::Uid(listener.uid);
                    if is_same && is_exclusive(&now, address) {
                        return Ok(stream);
                    }
                }
                Err(error) => failure = format!("cannot connect to {address}: {error}"),
            }
        }
    }
    Err(error::refusal(reason::NOT_FOUND, failure))
}

fn processes(attempts: &Attempts, token: u64, record: &AttemptRecord) -> Vec<i32> {
    let ranks = record.live.first_rank..record.live.first_rank + record.live.ranks;
    let shims = ranks.filter_map(|rank| Pid::read(&attempts.rank_dir(token, rank)).ok()).filter(Pid::is_alive);
    shims.flat_map(|shim| descendants(shim.number)).collect()
}

/// Where a listener with this address may be reachable.
fn addresses(listener: SocketAddr) -> Vec<SocketAddr> {
    let ips: Vec<IpAddr> = match listener.ip() {
        ip if !ip.is_unspecified() => vec![ip],
        IpAddr::V4(_) => vec![Ipv4Addr::LOCALHOST.into()],
        IpAddr::V6(_) => vec![Ipv6Addr::LOCALHOST.into(), Ipv4Addr::LOCALHOST.into()],
    };
    ips.into_iter().map(|ip| SocketAddr::new(ip, listener.port())).collect()
}

fn accepts(listener: SocketAddr, address: SocketAddr) -> bool {
    let is_wildcard = listener.ip().is_unspecified() && listener.is_ipv4() == address.is_ipv4();
    listener.port() == address.port() && (is_wildcard || listener.ip() == address.ip())
}

/// The socket belongs to the job's user, since servers and firewalls may trust its owner.
async fn connect_as(workers: &Workers, owner: &workers::Owner, address: SocketAddr) -> io::Result<TcpStream> {
    let worker = workers.start(owner, CreateSocket { ipv6: address.is_ipv6() }).await?;
    let socket = TcpSocket::from_std_stream(worker.into_descriptor().await?.into());
    // Fails for another host's address, on which a job can listen with IP_FREEBIND.
    socket.bind(SocketAddr::new(address.ip(), 0))?;
    tokio::time::timeout(CONNECT_TIMEOUT, socket.connect(address)).await?
}

fn not_listening(port: u32, own: &[&SocketEntry]) -> String {
    let ports: BTreeSet<u32> = own.iter().map(|it| u32::from(it.local.port())).collect();
    let list: Vec<String> = ports.iter().take(MAX_SUGGESTED_PORTS).map(u32::to_string).collect();
    if ports.contains(&port) {
        format!("the job has closed port {port}, or shares it with another program")
    } else if ports.is_empty() {
        format!("the job is not listening on port {port}")
    } else {
        format!("the job is not listening on port {port}, but on {}", list.join(", "))
    }
}
