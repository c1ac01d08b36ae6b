//! Checks that each node of a gang can reach rank 0's node. Once the barrier opens, each connects to the port that rank
//! 0's agent still holds. Without this check a firewall would show only as a hung job.
//!
//! NCCL and gloo also listen on ports that the kernel chooses. So rank 0's agent opens such a port too, and sends its
//! number on each connection. A node that cannot reach it only warns, since some jobs need no port but MASTER_PORT.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use proto::names;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// How long a node tries to reach that of rank 0.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two tries.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long rank 0's agent waits for its peers before releasing the port.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it waits for a peer to close its connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long operators see a warning about an unreachable node.
const WARNING_TTL: Duration = Duration::from_secs(600);

/// Waits for `others` connections, then releases the port.
pub async fn accept_peers(port: std::net::TcpListener, others: u32) {
    let all = async {
        port.set_nonblocking(true)?;
        let port = TcpListener::from_std(port)?;
        let other_port = listen_for_probes(port.local_addr()?).await.ok();
        let (mut left, mut visits) = (others, JoinSet::new());
        while left > 0 {
            // Keep listening after an error, or the remaining peers would be refused.
            let Ok((visitor, _)) = port.accept().await else {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            };
            // Reset the connection: TIME_WAIT would keep rank 0 from binding the port for a minute.
            visitor.set_zero_linger()?;
            visits.spawn(send_port(visitor, other_port));
            left -= 1;
        }
        // An open connection would keep rank 0 from binding the port, too.
        visits.join_all().await;
        Ok::<_, io::Error>(())
    };
    match tokio::time::timeout(ACCEPT_TIMEOUT, all).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "failed to wait for the other machines of a gang"),
        Err(_) => {
            tracing::warn!("some nodes of a multi-node job have not connected to this one; starting its ranks anyway")
        }
    }
}

/// Opens a port of the kernel's choice beside `master`, for as long as a peer may try it. The kernel completes their
/// connections by itself.
async fn listen_for_probes(master: SocketAddr) -> io::Result<u16> {
    let listener = TcpListener::bind((master.ip(), 0)).await?;
    let port = listener.local_addr()?.port();
    tokio::spawn(async move {
        let accept_all = async { while listener.accept().await.is_ok() {} };
        let _ = tokio::time::timeout(ACCEPT_TIMEOUT + CONNECT_TIMEOUT * 2, accept_all).await;
    });
    Ok(port)
}

/// Waits for the peer to close the connection, since a reset could overtake the number.
async fn send_port(mut peer: TcpStream, port: Option<u16>) {
    if let Some(port) = port
        && peer.write_u16(port).await.is_ok()
    {
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, peer.read_u8()).await;
    }
}

/// Tries the port whose number rank 0's agent sends on `connection`, if it could open one. The error is as that of
/// [`connect_to_master`].
pub async fn probe_other_port(mut connection: TcpStream) -> Result<(), String> {
    let Ok(Ok(port)) = tokio::time::timeout(ACCEPT_TIMEOUT, connection.read_u16()).await else { return Ok(()) };
    let Ok(master) = connection.peer_addr() else { return Ok(()) };
    drop(connection);
    let address = SocketAddr::new(master.ip(), port).to_string();
    let reached = connect_to_master(&address, true).await;
    reached.map(drop).map_err(|why| format!("{why}, although MASTER_PORT is open. NCCL and gloo need all TCP ports"))
}

/// Connects to rank 0's `host:port`, with retries until the timeout. `waits`: its agent holds the port for this check.
/// Returns the connection, if one was made. The error is a phrase that follows the node's name.
pub async fn connect_to_master(master: &str, waits: bool) -> Result<Option<TcpStream>, String> {
    let mut failure = None;
    let met = async {
        loop {
            match names::connect(master).await {
                Ok(connection) => return Some(connection),
                Err(error) if has_answered(&error, waits) => return None,
                Err(error) => failure = Some(error),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    if let Ok(connection) = tokio::time::timeout(CONNECT_TIMEOUT, met).await {
        return Ok(connection);
    }
    match failure {
        Some(error) if keeps_apart(&error) => Err(format!("at {master}: {error}")),
        Some(error) => {
            tracing::warn!(%error, "cannot verify that {master} is reachable; starting the ranks anyway");
            Ok(None)
        }
        None => Err(format!("at {master}: no answer within {} s", CONNECT_TIMEOUT.as_secs())),
    }
}

/// The connection failed, but the node was reached.
fn has_answered(error: &io::Error, waits: bool) -> bool {
    match error.kind() {
        // `accept_peers` resets every connection that it accepts.
        ErrorKind::ConnectionReset => true,
        // Rank 0 has its port already.
        ErrorKind::ConnectionRefused => !waits,
        _ => false,
    }
}

/// Whether the error, if it persists, indicates a network partition rather than a transient local problem.
fn keeps_apart(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionRefused | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable | ErrorKind::TimedOut
    )
}

/// The last node that was not reached. Clones share it.
#[derive(Clone, Default)]
pub struct UnreachablePeer(Arc<Mutex<Option<(Instant, String)>>>);

impl UnreachablePeer {
    /// `why`: as [`connect_to_master`] says it; `None` = a node was reached.
    pub fn note(&self, why: Option<String>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = why.map(|why| (Instant::now(), why));
    }

    /// A warning for operators, as a clause without a full stop.
    pub fn warning(&self) -> Option<String> {
        let last = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let (_, why) = last.filter(|(at, _)| at.elapsed() < WARNING_TTL)?;
        Some(format!("it could not reach another node of a job {why}; check the firewalls of both"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::wait_until;

    #[tokio::test]
    async fn the_port_is_released_once_all_peers_have_connected() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let master = address.to_string();
        let (began, receiving) = (Instant::now(), tokio::spawn(accept_peers(listener, 2)));
        for _ in 0..2 {
            let connection = connect_to_master(&master, true).await.unwrap().unwrap();
            assert_eq!(probe_other_port(connection).await, Ok(()));
        }
        receiving.await.unwrap();
        assert!(began.elapsed() < ACCEPT_TIMEOUT, "nothing else is waited for");
        // Without SO_REUSEADDR, as a job may bind it.
        let socket =
            rustix::net::socket(rustix::net::AddressFamily::INET, rustix::net::SocketType::STREAM, None).unwrap();
        wait_until("the port is free", || rustix::net::bind(&socket, &address).is_ok());
        assert!(connect_to_master(&master, false).await.is_ok(), "the machine answers");
        assert!(connect_to_master(&master, true).await.unwrap_err().starts_with(&format!("at {master}: ")));
    }

    /// Rank 0's agent ends a connection once it has taken it, at times before the other side has seen that it was made.
    #[tokio::test]
    async fn a_connection_reset_right_after_accept_counts_as_success() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let master = listener.local_addr().unwrap().to_string();
        let end = async {
            let (visitor, _) = listener.accept().unwrap();
            visitor.set_nonblocking(true).unwrap();
            tokio::net::TcpStream::from_std(visitor).unwrap().set_zero_linger().unwrap();
        };
        let (reached, ()) = tokio::join!(biased; connect_to_master(&master, true), end);
        assert_eq!(reached.err(), None);
    }

    #[tokio::test]
    async fn a_port_that_is_refused_for_a_moment_is_tried_again() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = socket.local_addr().unwrap();
        let master = address.to_string();
        let open = async {
            tokio::time::sleep(RETRY_DELAY * 3).await;
            accept_peers(socket.listen(1).unwrap().into_std().unwrap(), 1).await;
        };
        let (reached, ()) = tokio::join!(connect_to_master(&master, true), open);
        assert_eq!(reached.err(), None);
    }

    #[tokio::test]
    async fn a_blocked_port_beside_master_port_is_reported() {
        // A bound socket that does not listen refuses connections, as a firewall may.
        let blocked = tokio::net::TcpSocket::new_v4().unwrap();
        blocked.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let blocked_port = blocked.local_addr().unwrap().port();
        let master = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (sent, is_reported) in [(Some(blocked_port), true), (None, false)] {
            let connection = TcpStream::connect(master.local_addr().unwrap()).await.unwrap();
            let (peer, _) = master.accept().await.unwrap();
            let (probed, ()) = tokio::join!(probe_other_port(connection), send_port(peer, sent));
            assert_eq!(probed.is_err_and(|why| why.contains(&format!(":{blocked_port}:"))), is_reported);
        }
    }

    #[test]
    fn only_network_errors_mark_a_peer_unreachable() {
        for (kind, apart) in [
            (ErrorKind::TimedOut, true),
            (ErrorKind::HostUnreachable, true),
            (ErrorKind::NetworkUnreachable, true),
            (ErrorKind::ConnectionRefused, true),
            (ErrorKind::AddrNotAvailable, false),
            (ErrorKind::Other, false),
        ] {
            assert_eq!(keeps_apart(&io::Error::from(kind)), apart, "{kind:?}");
        }
    }

    #[test]
    fn an_unreachable_peer_is_reported_until_a_connection_succeeds() {
        let unreached = UnreachablePeer::default();
        assert_eq!(unreached.warning(), None);
        unreached.note(Some("at g1:29500: no answer within 3 s".into()));
        assert!(unreached.warning().unwrap().contains("at g1:29500: no answer"));
        unreached.note(None);
        assert_eq!(unreached.warning(), None);
    }
}
