//! Incoming connections. Silent ones are closed, and their number is limited, so that disk and Raft keep enough file
//! descriptors: a port scanner that leaves connections open must not stop a replica.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt, TryStreamExt, future};
use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Sleep;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::server::Connected;
use trust::{Accepted, Met, Tls, accounts};

/// How long a new connection may stay silent: callers speak first, and at once.
const SILENT: Duration = Duration::from_secs(10);
/// The same while more than half of the connections are taken.
const SILENT_IN_A_CROWD: Duration = Duration::from_secs(1);
/// Time between two log lines about refused connections.
const TOLD: Duration = Duration::from_secs(60);

/// A connection that a client, an agent or a replica opened.
pub struct Caller {
    stream: Accepted,
    /// Runs until the caller has sent something.
    silence: Option<Pin<Box<Sleep>>>,
    _place: OwnedSemaphorePermit,
}

/// One of a replica's two ports.
#[derive(Clone, Copy)]
pub enum Port {
    /// For clients and agents.
    Api,
    Peers,
}

impl Port {
    /// Most connections, for a process that may open so many files. Each agent holds one.
    fn connections(self, files: u64) -> u64 {
        match self {
            Port::Api => files - (files / 2).min(4_096),
            Port::Peers => (files / 4).min(2_048),
        }
    }
}

/// Binds the port of clients and agents. As many connections may wait there as the kernel allows, since all agents come at once to a
/// new leader. With the library's 128 most would be dropped, and their agents would take the leader for unreachable.
pub async fn listen(addr: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(addr).await?;
    rustix::net::listen(&listener, i32::MAX)?;
    Ok(listener)
}

/// Accepts connections, as long as enough file descriptors are left. `tls`: of a secure cluster.
pub fn incoming(listener: TcpListener, port: Port, tls: Option<Tls>) -> impl Stream<Item = io::Result<Caller>> {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let most = usize::try_from(port.connections(files)).unwrap_or(usize::MAX).clamp(1, Semaphore::MAX_PERMITS);
    let (places, told) = (Arc::new(Semaphore::new(most)), Mutex::new(None::<Instant>));
    let taken = TcpListenerStream::new(listener).filter_map(move |stream| {
        let taken = stream.map(|stream| {
            let is_crowded = places.available_permits() < most / 2;
            let Ok(place) = places.clone().try_acquire_owned() else {
                refused(&told, &stream, most);
                return None;
            };
            // tonic does not apply its own setting to connections that are handed to it. With the delay on, answers
            // would wait for the peer's ACKs.
            if let Err(err) = stream.set_nodelay(true) {
                tracing::debug!(%err, "a connection keeps its delay");
            }
            Some((stream, if is_crowded { SILENT_IN_A_CROWD } else { SILENT }, place))
        });
        future::ready(taken.transpose())
    });
    let Some(tls) = tls else {
        let callers = taken.map_ok(|(stream, patience, place)| Caller::new(Accepted::plain(stream), patience, place));
        return callers.left_stream();
    };
    let greeted = taken.map(move |taken| greet(taken, tls.clone())).buffer_unordered(most);
    greeted.filter_map(|caller| future::ready(caller.transpose())).right_stream()
}

type Taken = (TcpStream, Duration, OwnedSemaphorePermit);

/// Finds out which account or machine calls. `None`: the connection ended, or showed another cluster's certificate.
async fn greet(taken: io::Result<Taken>, tls: Tls) -> io::Result<Option<Caller>> {
    let (stream, patience, place) = taken?;
    // A directory of accounts on another machine may not answer.
    let account = tokio::time::timeout(patience, accounts::behind(&stream)).await.unwrap_or_default();
    let from = stream.peer_addr();
    let met = tokio::time::timeout(patience, tls.accept(stream)).await.unwrap_or_else(|late| Err(late.into()));
    if let Err(error) = &met {
        tracing::debug!(%error, ?from, "a connection was not taken");
    }
    Ok(met.ok().map(|stream| Caller::new(stream.opened_by(account), patience, place)))
}

fn refused(told: &Mutex<Option<Instant>>, stream: &TcpStream, most: usize) {
    let mut told = told.lock().unwrap_or_else(PoisonError::into_inner);
    if told.is_none_or(|told| told.elapsed() >= TOLD) {
        *told = Some(Instant::now());
        let from = stream.peer_addr().map(|addr| addr.to_string()).unwrap_or_default();
        tracing::error!(
            from,
            most,
            "connections are refused: as many as the limit of open files allows are open. Raise it (LimitNOFILE of a systemd unit), or look for \
             the client that opens them"
        );
    }
}

impl Caller {
    fn new(stream: Accepted, patience: Duration, place: OwnedSemaphorePermit) -> Self {
        Self { stream, silence: Some(Box::pin(tokio::time::sleep(patience))), _place: place }
    }
}

impl Connected for Caller {
    type ConnectInfo = Met;

    fn connect_info(&self) -> Met {
        self.stream.connect_info()
    }
}

impl AsyncRead for Caller {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(cx, into);
        if read.is_ready() {
            self.silence = None;
        } else if let Some(silence) = &mut self.silence
            && silence.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        read
    }
}

impl AsyncWrite for Caller {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn connections_leave_files_for_the_disk() {
        let left = |files| files - Port::Api.connections(files) - Port::Peers.connections(files);
        assert_eq!([64, 1_024, 8_192, 20_000, 524_288].map(left), [16, 256, 2_048, 2_048, 2_048]);
    }

    #[tokio::test]
    async fn a_crowd_of_connections_waits_for_a_busy_replica() {
        const CROWD: usize = 300;
        let allowed = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap_or_default();
        if !allowed.trim().parse().is_ok_and(|allowed: usize| allowed >= CROWD) {
            return eprintln!(
                "SKIPPED: a_crowd_of_connections_waits_for_a_busy_replica: net.core.somaxconn is too low"
            );
        }
        let listener = listen(([127, 0, 0, 1], 0).into()).await.unwrap();
        for number in 0..CROWD {
            // It keeps its place in the queue when it is closed.
            let opened = std::net::TcpStream::connect_timeout(&listener.local_addr().unwrap(), SILENT);
            assert!(opened.is_ok(), "connection {number}: {opened:?}");
        }
    }

    #[tokio::test]
    async fn a_connection_that_says_nothing_is_closed_and_one_that_speaks_stays() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let places = Arc::new(Semaphore::new(2));
        let patience = Duration::from_millis(200);
        let open = async || {
            let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let place = places.clone().try_acquire_owned().unwrap();
            (client, Caller::new(Accepted::plain(listener.accept().await.unwrap().0), patience, place))
        };
        let (_silent, mut opened) = open().await;
        assert_eq!(opened.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        let (mut speaks, mut opened) = open().await;
        speaks.write_all(b"a").await.unwrap();
        assert_eq!(opened.read_u8().await.unwrap(), b'a');
        assert!(
            tokio::time::timeout(patience * 2, opened.read_u8()).await.is_err(),
            "it may be quiet once it has spoken"
        );
        drop(opened);
        assert_eq!(places.available_permits(), 1, "its place is free again");
    }
}
