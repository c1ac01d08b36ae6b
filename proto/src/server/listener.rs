//! Accepts connections. Their number is limited, so that a port scanner can't use up the process's file descriptors.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::BoxStream;
use futures::{StreamExt, future};
use rustix::process::{Resource, getrlimit};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_stream::wrappers::TcpListenerStream;
use trust::socket_owner::{self, Owner};
use trust::{Accepted, AllowedAccounts, Tls};

use super::handshakes::{Handshake, Handshakes};
use super::{Connection, Quota};

/// Limit per remote host or local account in a secure cluster, capped at half of the port's. Machines are exempt.
const MAX_CONNECTIONS_PER_SOURCE: usize = 16_384;
/// Account lookups take a blocking thread.
const MAX_LOOKUPS_PER_SOURCE: usize = 8;
/// For each of the account lookup, the TLS handshake and the HTTP/2 preface.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two log lines about refused connections.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// After a failed `accept`, as when file descriptors have run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(20);
/// How long to wait for a port that is in use. A listener outlives its closing while a child that was just forked has
/// not yet called exec, and a killed process holds its ports until the kernel has freed its memory.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const BIND_RETRY_DELAY: Duration = Duration::from_millis(20);

#[derive(Clone, Copy)]
pub enum Port {
    /// A replica's, for clients and agents.
    Api,
    /// A replica's, for other replicas.
    Peers,
    Agent,
}

impl Port {
    /// The connection limit in this process.
    pub fn max_connections(self) -> usize {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        usize::try_from(self.connections(files)).unwrap_or(usize::MAX)
    }

    /// The connection limit for a process that may open `files` files. Each agent holds one connection to each replica.
    fn connections(self, files: u64) -> u64 {
        match self {
            Port::Api => files - (files / 2).min(4_096),
            Port::Agent => files / 2,
            Port::Peers => (files / 4).min(2_048),
        }
    }
}

/// Binds a replica's port. As many connections may wait there as the kernel allows, since all agents come at once to a
/// new leader. With the library's 128 most would be dropped, and their agents would take the leader for unreachable.
pub async fn listen(addr: SocketAddr) -> io::Result<TcpListener> {
    let began = Instant::now();
    let listener = loop {
        match TcpListener::bind(addr).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && began.elapsed() < PORT_RELEASE_TIMEOUT => {
                tokio::time::sleep(BIND_RETRY_DELAY).await;
            }
            bound => break bound?,
        }
    };
    rustix::net::listen(&listener, i32::MAX)?;
    Ok(listener)
}

/// Accepts connections, as long as enough file descriptors are left. `tls`: of a secure cluster.
pub fn incoming(
    listener: TcpListener,
    port: Port,
    tls: Option<Tls>,
    allowed: AllowedAccounts,
) -> BoxStream<'static, io::Result<Connection>> {
    incoming_up_to(listener, port.max_connections(), tls, allowed)
}

/// Like [`incoming`], for listeners that divide a port's [`Port::max_connections`] between them.
pub fn incoming_up_to(
    listener: TcpListener,
    max_connections: usize,
    tls: Option<Tls>,
    allowed: AllowedAccounts,
) -> BoxStream<'static, io::Result<Connection>> {
    let most = max_connections.clamp(1, Semaphore::MAX_PERMITS);
    let (permits, mut logged) = (Arc::new(Semaphore::new(most)), None);
    let acceptor = Arc::new(Acceptor::new(tls, allowed, most));
    let mut unfinished = Handshakes::default();
    let handshakes = TcpListenerStream::new(listener).filter_map(back_off).filter_map(move |stream| {
        let permit = permits.clone().try_acquire_owned().inspect_err(|_| log_refusal(&mut logged, &stream, most));
        let free = permits.available_permits();
        future::ready(permit.ok().map(|permit| acceptor.clone().handshake(stream, unfinished.begin(free), permit)))
    });
    handshakes.buffer_unordered(most).filter_map(future::ready).map(Ok).boxed()
}

async fn back_off(accepted: io::Result<TcpStream>) -> Option<TcpStream> {
    if let Err(error) = &accepted {
        tracing::debug!(%error, "accept failed");
        tokio::time::sleep(ACCEPT_BACKOFF).await;
    }
    accepted.ok()
}

struct Acceptor {
    tls: Option<Tls>,
    allowed: AllowedAccounts,
    per_source: Quota,
    /// Leaves a quarter of the connections to machines.
    all_users: Arc<Semaphore>,
    lookups: Quota,
}

impl Acceptor {
    fn new(tls: Option<Tls>, allowed: AllowedAccounts, connections: usize) -> Self {
        let per_source = Quota::new(connections.div_ceil(2).min(MAX_CONNECTIONS_PER_SOURCE));
        let all_users = Arc::new(Semaphore::new(connections - connections / 4));
        Self { tls, allowed, per_source, all_users, lookups: Quota::new(MAX_LOOKUPS_PER_SOURCE) }
    }

    /// Finds out which account or machine calls. `None`: the connection ended, was evicted, or showed another cluster's
    /// certificate.
    async fn handshake(
        self: Arc<Self>,
        stream: TcpStream,
        mut handshake: Handshake,
        permit: OwnedSemaphorePermit,
    ) -> Option<Connection> {
        // tonic does not apply its own setting to connections that are handed to it.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "TCP_NODELAY was not set");
        }
        let needs_owner = self.tls.is_some() || self.allowed != AllowedAccounts::All;
        let owner = if needs_owner { socket_owner::owner_of(&stream).await } else { Owner::Unknown };
        let denied = (!self.allowed.allows(owner)).then_some(owner);
        let Some(tls) = &self.tls else {
            return Some(Connection::new(Accepted::plain(stream), denied, HANDSHAKE_TIMEOUT, handshake, permit));
        };
        let from = stream.peer_addr().ok()?;
        let source = match owner {
            Owner::Uid(uid) => uid.to_string(),
            Owner::Closed | Owner::Unknown => from.ip().to_canonical().to_string(),
        };
        let Some(share) = self.per_source.try_acquire(&source, 1) else {
            tracing::debug!(source, "refused a connection: its host or account has too many");
            return None;
        };
        let lookup = async {
            let _turn = self.lookups.of(&source).acquire_owned().await;
            owner.account().await
        };
        let authenticate = async {
            let in_job = trust::job_connection::is_from_job(&stream, owner).await;
            // A directory service on another machine may not respond.
            let account = tokio::time::timeout(HANDSHAKE_TIMEOUT, lookup).await.unwrap_or_default();
            let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await??;
            Ok(stream.opened_by(account, in_job))
        };
        let accepted = tokio::select! {
            accepted = authenticate => accepted,
            () = &mut handshake => Err(io::Error::other("too many handshakes are unfinished, and this is the oldest")),
        };
        let stream = accepted.inspect_err(|error| tracing::debug!(%error, ?from, "a handshake failed")).ok()?;
        let mut connection = Connection::new(stream, denied, HANDSHAKE_TIMEOUT, handshake, permit);
        if !connection.is_machine() {
            connection.user_permits.extend([share, self.all_users.clone().try_acquire_owned().ok()?]);
        }
        Some(connection)
    }
}

fn log_refusal(logged: &mut Option<Instant>, stream: &TcpStream, most: usize) {
    if logged.is_none_or(|logged| logged.elapsed() >= LOG_INTERVAL) {
        *logged = Some(Instant::now());
        let from = stream.peer_addr().map(|addr| addr.to_string()).unwrap_or_default();
        tracing::error!(
            from,
            most,
            "connections are refused: the open file limit is reached. Raise it (LimitNOFILE in a systemd unit), \
             or find the client that opens them"
        );
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn connection_limits_reserve_file_descriptors_for_storage() {
        let left = |files| files - Port::Api.connections(files) - Port::Peers.connections(files);
        assert_eq!([64, 1_024, 8_192, 20_000, 524_288].map(left), [16, 256, 2_048, 2_048, 2_048]);
    }

    #[tokio::test]
    async fn listening_waits_briefly_for_a_port_in_use() {
        // On 127.0.0.1, an outgoing connection could take the port once it is released.
        let holder = std::net::TcpListener::bind("127.0.0.2:0").unwrap();
        let addr = holder.local_addr().unwrap();
        assert_eq!(listen(addr).await.unwrap_err().kind(), io::ErrorKind::AddrInUse);

        let mut listening = Box::pin(listen(addr));
        assert!(futures::poll!(&mut listening).is_pending());
        drop(holder);
        assert_eq!(listening.await.unwrap().local_addr().unwrap(), addr);
    }

    #[tokio::test]
    async fn the_listen_backlog_holds_a_burst_of_connections() {
        const CROWD: usize = 300;
        let allowed = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap_or_default();
        if !allowed.trim().parse().is_ok_and(|allowed: usize| allowed >= CROWD) {
            return eprintln!(
                "SKIPPED: the_listen_backlog_holds_a_burst_of_connections: net.core.somaxconn is too low"
            );
        }
        let listener = listen(([127, 0, 0, 1], 0).into()).await.unwrap();
        for number in 0..CROWD {
            // It keeps its place in the queue when it is closed.
            let opened = std::net::TcpStream::connect_timeout(&listener.local_addr().unwrap(), HANDSHAKE_TIMEOUT);
            assert!(opened.is_ok(), "connection {number}: {opened:?}");
        }
    }

    #[tokio::test]
    async fn one_source_address_is_limited_to_half_of_the_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tls = Tls::for_client(trust::Authority::generate().unwrap().ca()).unwrap();
        let acceptor = Arc::new(Acceptor::new(Some(tls), AllowedAccounts::All, 2));
        let connect = async || {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            client.write_all(b"P").await.unwrap();
            let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
            acceptor.clone().handshake(listener.accept().await.unwrap().0, Handshakes::default().begin(0), permit).await
        };
        let first = connect().await.unwrap();
        assert!(connect().await.is_none());
        drop(first);
        assert!(connect().await.is_some());
    }

    #[tokio::test]
    async fn unfinished_handshakes_hold_at_most_half_of_the_free_connections() {
        const PREFACE: [u8; 24] = [0; 24];
        const ESTABLISHED: usize = 6;
        const FREE: usize = 4;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let mut accepted = incoming_up_to(listener, ESTABLISHED + FREE, None, AllowedAccounts::All);
        tokio::spawn(async move {
            while let Some(Ok(connection)) = accepted.next().await {
                let (mut from, mut to) = tokio::io::split(connection);
                tokio::spawn(async move { tokio::io::copy(&mut from, &mut to).await });
            }
        });
        let echoes = async |client: &mut TcpStream| {
            client.write_all(&PREFACE).await.is_ok() && client.read_exact(&mut [0; PREFACE.len()]).await.is_ok()
        };
        let mut clients = Vec::new();
        for number in 0..=ESTABLISHED + FREE / 2 {
            let mut client = TcpStream::connect(addr).await.unwrap();
            assert!(number >= ESTABLISHED || echoes(&mut client).await);
            clients.push(client);
        }
        let (established, silent) = clients.split_at_mut(ESTABLISHED);
        let closed = tokio::time::timeout(HANDSHAKE_TIMEOUT / 2, silent[0].read(&mut [0])).await;
        assert!(matches!(closed, Ok(Ok(0) | Err(_))), "the oldest stays open: {closed:?}");
        assert!(echoes(&mut silent[1]).await && echoes(&mut established[0]).await);
    }

    #[tokio::test]
    async fn an_evicted_tls_handshake_does_not_wait_for_its_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tls = Tls::for_client(trust::Authority::generate().unwrap().ca()).unwrap();
        let acceptor = Arc::new(Acceptor::new(Some(tls), AllowedAccounts::All, 2));
        let _silent = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut unfinished = Handshakes::default();
        let (oldest, _newest) = (unfinished.begin(1), unfinished.begin(0));
        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        let handshake = acceptor.handshake(listener.accept().await.unwrap().0, oldest, permit);
        assert!(matches!(tokio::time::timeout(HANDSHAKE_TIMEOUT / 2, handshake).await, Ok(None)));
    }

    #[tokio::test]
    async fn a_connection_may_be_idle_only_after_the_preface() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (permits, timeout) = (Arc::new(Semaphore::new(1)), Duration::from_millis(50));
        for sent in [0, 1, 23, 24] {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            client.write_all(&[0; 24][..sent]).await.unwrap();
            let (stream, _) = listener.accept().await.unwrap();
            if sent > 0 {
                stream.readable().await.unwrap();
            }
            let permit = permits.clone().try_acquire_owned().expect("the previous connection released it");
            let mut connection =
                Connection::new(Accepted::plain(stream), None, timeout, Handshakes::default().begin(0), permit);
            let read = tokio::time::timeout(timeout * 4, connection.read_exact(&mut [0; 25])).await;
            let error = read.ok().map(|read| read.unwrap_err().kind());
            assert_eq!(error, (sent < 24).then_some(io::ErrorKind::TimedOut), "{sent} bytes");
        }
    }
}
