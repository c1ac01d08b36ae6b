//! Checks that each node of a gang can reach rank 0's node. Once the barrier opens, each connects to the port that rank
//! 0's agent still holds. Without this check a firewall would show only as a hung job.

use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use proto::names;
use tokio::net::TcpListener;

/// How long a node tries to reach that of rank 0.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two tries.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long rank 0's agent waits for its peers before releasing the port. Older agents never connect.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long operators see a warning about an unreachable node.
const WARNING_TTL: Duration = Duration::from_secs(600);

/// Waits for `others` connections, then releases the port.
pub async fn accept_peers(port: std::net::TcpListener, others: u32) {
    let all = async {
        port.set_nonblocking(true)?;
        let port = TcpListener::from_std(port)?;
        let mut left = others;
        while left > 0 {
            // Keep listening after an error, or the remaining peers would be refused.
            let Ok((visitor, _)) = port.accept().await else {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            };
            // Reset the connection: TIME_WAIT would keep rank 0 from binding the port for a minute.
            visitor.set_zero_linger()?;
            left -= 1;
        }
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

/// Connects to rank 0's `host:port`, with retries until the timeout. `waits`: its agent holds the port for this check.
/// The error is a phrase that follows the node's name.
pub async fn connect_to_master(master: &str, waits: bool) -> Result<(), String> {
    let mut failure = None;
    let met = async {
        while let Err(error) = names::connect(master).await {
            if has_answered(&error, waits) {
                break;
            }
            failure = Some(error);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    let is_over = tokio::time::timeout(CONNECT_TIMEOUT, met).await.is_err();
    match failure.filter(|_| is_over) {
        Some(error) if keeps_apart(&error) => Err(format!("at {master}: {error}")),
        Some(error) => {
            tracing::warn!(%error, "cannot verify that {master} is reachable; starting the ranks anyway");
            Ok(())
        }
        None if is_over => Err(format!("at {master}: no answer within {} s", CONNECT_TIMEOUT.as_secs())),
        None => Ok(()),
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
            connect_to_master(&master, true).await.unwrap();
        }
        receiving.await.unwrap();
        assert!(began.elapsed() < ACCEPT_TIMEOUT, "nothing else is waited for");
        // Without SO_REUSEADDR, as a job may bind it.
        let socket =
            rustix::net::socket(rustix::net::AddressFamily::INET, rustix::net::SocketType::STREAM, None).unwrap();
        wait_until("the port is free", || rustix::net::bind(&socket, &address).is_ok());
        assert_eq!(connect_to_master(&master, false).await, Ok(()), "the machine answers");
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
        assert_eq!(reached, Ok(()));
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
        assert_eq!(reached, Ok(()));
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
