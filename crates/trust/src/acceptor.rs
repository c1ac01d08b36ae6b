//! The server's side of a connection. One port takes TLS and plaintext: the first byte tells them apart.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

use crate::{Role, Tls, certificate_verifier};

/// The first byte of a TLS connection: a handshake record. HTTP/2 in plaintext begins with `P`.
const HANDSHAKE: u8 = 0x16;

/// How a caller reached this program, and what it proved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Via {
    /// Plaintext: to an open cluster, or from this machine.
    Plain,
    /// Plaintext from another machine to a secure cluster: its calls must be refused.
    Exposed,
    /// TLS, with the role in the caller's certificate if it showed one.
    Tls(Option<Role>),
}

/// An account of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    pub name: Arc<str>,
    /// Whether the account belongs to a service rather than a person.
    pub is_system: bool,
}

/// What a server knows about a connection's peer. It is stored in each request's extensions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    pub from: Option<SocketAddr>,
    pub via: Via,
    /// Identifies the machine that presented a certificate: see [`crate::key_of_replica`].
    pub key: Option<[u8; 32]>,
    /// The caller's local account, as reported by the kernel. Used by secure clusters.
    pub account: Option<Account>,
    /// Whether a job on this machine opened the connection: see [`crate::job_connection`].
    pub in_job: bool,
}

/// Whether a connection comes from this machine, which reaches its own address from that same address.
pub fn is_same_host(stream: &TcpStream) -> io::Result<bool> {
    let (peer, own) = (stream.peer_addr()?.ip().to_canonical(), stream.local_addr()?.ip().to_canonical());
    Ok(peer == own || peer.is_loopback())
}

/// An accepted connection.
pub struct Accepted {
    stream: Stream,
    via: Via,
    account: Option<Account>,
    in_job: bool,
    key: Option<[u8; 32]>,
}

enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl Tls {
    /// Waits for the caller's first byte, and completes the TLS handshake if it begins one.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<Accepted> {
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first[0] != HANDSHAKE {
            let via = if is_same_host(&stream)? { Via::Plain } else { Via::Exposed };
            return Ok(Accepted { stream: Stream::Plain(stream), via, account: None, in_job: false, key: None });
        }
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let config = self.server(handshake.client_hello().server_name())?;
        let stream = handshake.into_stream(config).await?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let (via, key) = (
            Via::Tls(certificate.and_then(certificate_verifier::role_of)),
            certificate.and_then(certificate_verifier::key_of),
        );
        Ok(Accepted { stream: Stream::Tls(Box::new(stream)), via, account: None, in_job: false, key })
    }
}

impl Accepted {
    pub fn socket(&self) -> &TcpStream {
        match &self.stream {
            Stream::Plain(socket) => socket,
            Stream::Tls(stream) => stream.get_ref().0,
        }
    }

    /// A connection to an open cluster.
    pub fn plain(stream: TcpStream) -> Self {
        Self { stream: Stream::Plain(stream), via: Via::Plain, account: None, in_job: false, key: None }
    }

    /// Attaches the account that opened the connection, as [`crate::socket_owner::owner_of`] found it before the first
    /// read.
    pub fn opened_by(self, account: Option<Account>, in_job: bool) -> Self {
        Self { account, in_job, ..self }
    }
}

impl Connected for Accepted {
    type ConnectInfo = PeerInfo;

    fn connect_info(&self) -> PeerInfo {
        let tcp = match &self.stream {
            Stream::Plain(stream) => stream,
            Stream::Tls(stream) => stream.get_ref().0,
        };
        PeerInfo {
            from: tcp.peer_addr().ok(),
            via: self.via,
            key: self.key,
            account: self.account.clone(),
            in_job: self.in_job,
        }
    }
}

impl AsyncRead for Accepted {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().stream {
            Stream::Plain(stream) => Pin::new(stream).poll_read(cx, into),
            Stream::Tls(stream) => Pin::new(stream).poll_read(cx, into),
        }
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match &mut self.get_mut().stream {
            Stream::Plain(stream) => Pin::new(stream).poll_write(cx, bytes),
            Stream::Tls(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().stream {
            Stream::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Stream::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().stream {
            Stream::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Stream::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.get_mut().stream {
            Stream::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Stream::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.stream {
            Stream::Plain(stream) => stream.is_write_vectored(),
            Stream::Tls(stream) => stream.is_write_vectored(),
        }
    }
}
