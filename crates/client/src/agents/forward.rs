//! Listens on loopback ports, and forwards each connection to the current attempt of a job, or to a service.

use std::cell::RefCell;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::str::FromStr;
use std::time::Duration;

use futures::future::select_all;
use futures::{StreamExt, TryStreamExt, stream};
use proto::v1::agent_steps_client::AgentStepsClient;
use proto::v1::{self, ForwardChunk, ForwardTarget};
use proto::{Client, tunnel};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use trust::{AllowedAccounts, socket_owner};

use super::source::{Source, in_time, part_of};
use super::steps::{current, permit, running};
use crate::connect::follow::{Follower, seen_until_ended};
use crate::exit::{CONFLICT, FAILURE, Failure, NOT_ALLOWED};

/// Further connections wait in the listen queue.
const MAX_CONNECTIONS: usize = 256;
/// After a failed `accept`, as when file descriptors have run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// How long the connections of an ended job may take before the user learns what the command waits for.
const QUIET_DRAIN: Duration = Duration::from_secs(2);

/// `[LOCAL:]PORT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortMapping {
    /// 0 = any free port.
    local: u16,
    remote: u16,
}

impl FromStr for PortMapping {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (local, remote) = text.split_once(':').unwrap_or((text, text));
        match (local.parse(), remote.parse()) {
            (Ok(local), Ok(remote @ 1..)) => Ok(Self { local, remote }),
            _ => Err("expected PORT or LOCAL:PORT, from 1 to 65535, such as 8888 or 9000:8888"),
        }
    }
}

/// With the job's port.
type Connection = (io::Result<TcpStream>, u16);

impl PortMapping {
    /// A service has one port, so only the local one matters.
    pub fn for_service(text: &str) -> Result<Self, &'static str> {
        if text == "0" { Ok(Self { local: 0, remote: 0 }) } else { text.parse() }
    }

    /// Replaces a local port of 0 with the one that was bound.
    async fn bind(&mut self) -> io::Result<Vec<TcpListener>> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, self.local)).await?;
        self.local = listener.local_addr()?.port();
        let mut listeners = vec![listener];
        // Otherwise another user could listen there, and receive the requests for `localhost`.
        match TcpListener::bind((Ipv6Addr::LOCALHOST, self.local)).await {
            Ok(listener) => listeners.push(listener),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            Err(_) => {}
        }
        Ok(listeners)
    }

    /// A job on this host needs its port itself, and is reachable there without a forward.
    fn listens(self, location: Location) -> bool {
        self.local != self.remote || location == Location::OtherHost
    }
}

/// Where the job's rank runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Location {
    #[default]
    Unplaced,
    ThisHost,
    OtherHost,
}

impl Location {
    pub fn of(job: &v1::Job, rank: u32) -> Self {
        match part_of(job, rank) {
            None => Self::Unplaced,
            Some(part) if is_listening_here(&part.address) => Self::ThisHost,
            Some(_) => Self::OtherHost,
        }
    }
}

/// The IP address alone is not enough: an agent behind a relay may advertise a loopback address.
fn is_listening_here(agent: &str) -> bool {
    let port: Option<u16> = agent.rsplit(':').next().and_then(|port| port.parse().ok());
    let is_own = |address: SocketAddr| UdpSocket::bind((address.ip(), 0)).is_ok();
    socket_owner::listeners().iter().any(|listener| Some(listener.local.port()) == port)
        && agent.to_socket_addrs().is_ok_and(|mut addresses| addresses.any(is_own))
}

struct LocalPort {
    mapping: PortMapping,
    /// Empty while the port is left to the job.
    listeners: Vec<TcpListener>,
}

impl LocalPort {
    /// Waits for a connection, and meanwhile binds or releases the port as the job moves.
    async fn accept(&mut self, location: &watch::Sender<Location>) -> Connection {
        let mut location = location.subscribe();
        loop {
            if !self.mapping.listens(*location.borrow_and_update()) {
                self.listeners.clear();
                let _ = location.changed().await;
                continue;
            }
            let PortMapping { local, remote } = self.mapping;
            if self.listeners.is_empty() {
                match self.mapping.bind().await {
                    Ok(listeners) => self.listeners = listeners,
                    Err(error) => {
                        tokio::time::sleep(ACCEPT_BACKOFF).await;
                        return (
                            Err(io::Error::other(format!("cannot listen on local port {local}: {error}"))),
                            remote,
                        );
                    }
                }
            }
            let accepting = select_all(self.listeners.iter().map(|listener| Box::pin(listener.accept())));
            tokio::select! {
                (accepted, ..) = accepting => return (accepted.map(|(socket, _)| socket), remote),
                _ = location.changed() => {}
            }
        }
    }
}

/// The local ends of a job's forwarded ports.
#[derive(Default)]
pub struct Forwards {
    ports: Vec<LocalPort>,
    location: Location,
    allowed: AllowedAccounts,
}

impl Forwards {
    /// Without `allowed`, only this user and root may connect.
    pub async fn bind(
        mappings: &[PortMapping],
        location: Location,
        allowed: Option<AllowedAccounts>,
    ) -> Result<Self, Failure> {
        let allowed = allowed.unwrap_or_else(|| {
            if cfg!(target_os = "linux") || mappings.is_empty() {
                return AllowedAccounts::OWN;
            }
            eprintln!("On this operating system, every local user can connect to a forwarded port.");
            AllowedAccounts::All
        });
        let mut ports = Vec::new();
        for mut mapping in mappings.iter().copied() {
            let listeners = match mapping.bind().await {
                Ok(listeners) => listeners,
                Err(_) if location == Location::ThisHost && !mapping.listens(location) => Vec::new(),
                Err(error) => {
                    return Err(Failure::new(
                        CONFLICT,
                        format!("cannot listen on local port {}: {error}", mapping.local),
                    )
                    .advise(format!("choose another with LOCAL:{0}, or any free one with 0:{0}", mapping.remote)));
                }
            };
            ports.push(LocalPort { mapping, listeners });
        }
        ports.iter_mut().filter(|port| !port.mapping.listens(location)).for_each(|port| port.listeners.clear());
        Ok(Self { ports, location, allowed })
    }

    /// A line for each port.
    pub fn describe(&self, job_id: u64) -> impl Iterator<Item = String> {
        let line =
            move |it: &PortMapping| format!("Forwarding 127.0.0.1:{} to port {} of job {job_id}.", it.local, it.remote);
        self.ports.iter().map(|port| &port.mapping).map(line)
    }

    /// Forwards connections to the node of this rank until `work` completes. If the job has ended by then, they
    /// still deliver what it sent.
    pub async fn during<T>(self, follower: &Follower, job_id: u64, rank: u32, work: impl Future<Output = T>) -> T {
        let forwarder = Forwarder { follower, job_id, rank, attempt: RefCell::default() };
        let follows_job = self.ports.iter().any(|port| !port.mapping.listens(Location::ThisHost));
        let location = &watch::Sender::new(self.location);
        let locating = seen_until_ended(follower, v1::WatchJobRequest::of(job_id, false), |job| {
            location.send_replace(Location::of(job, rank));
        });
        let unfinished = &watch::Sender::new(());
        let mut serving = Box::pin(self.serve(location, unfinished, |port| forwarder.open(port)));
        let work = async {
            let result = work.await;
            if !unfinished.is_closed() && current(follower, job_id).await.is_ok_and(|job| job.result.is_some()) {
                drain(unfinished).await;
            }
            result
        };
        let locating = async {
            if follows_job {
                let _ = Box::pin(locating).await;
            }
            std::future::pending().await
        };
        let mut work = Box::pin(work);
        tokio::select! {
            result = &mut work => result,
            result = locating => result,
            // There are no ports.
            () = &mut serving => work.await,
        }
    }

    pub fn local_ports(&self) -> impl Iterator<Item = u16> {
        self.ports.iter().map(|port| port.mapping.local)
    }

    /// Forwards connections to a replica's proxy, which routes each request, until the future is dropped.
    pub async fn serve_service(self, client: &Client, name: &str, owner: &str) {
        let location = watch::Sender::new(self.location);
        let unfinished = watch::Sender::new(());
        self.serve(&location, &unfinished, |_| async move {
            client.tunnel_to_service(name, owner).await.map_err(Failure::from)
        })
        .await;
    }

    /// Carries each connection over a call that `open` makes for its remote port. Each subscribes to `unfinished`
    /// until it has all the data of the other side.
    async fn serve<F: Future<Output = Result<Call, Failure>>>(
        self,
        location: &watch::Sender<Location>,
        unfinished: &watch::Sender<()>,
        open: impl Fn(u16) -> F,
    ) {
        let acceptor = Acceptor { allowed: self.allowed, unfinished, last_error: RefCell::default() };
        let accept = move |mut port: LocalPort| async move { Some((port.accept(location).await, port)) };
        stream::select_all(self.ports.into_iter().map(|port| Box::pin(stream::unfold(port, accept))))
            .for_each_concurrent(MAX_CONNECTIONS, |(socket, port)| acceptor.serve(socket, open(port)))
            .await;
    }
}

async fn drain(unfinished: &watch::Sender<()>) {
    if tokio::time::timeout(QUIET_DRAIN, unfinished.closed()).await.is_err() {
        eprintln!("Waiting until the job's last data is read from its forwarded ports.");
        unfinished.closed().await;
    }
}

type Call = (mpsc::Sender<ForwardChunk>, Streaming<ForwardChunk>);

/// Checks each connection's account before a call is made with this user's credential.
struct Acceptor<'a> {
    allowed: AllowedAccounts,
    unfinished: &'a watch::Sender<()>,
    /// Browsers retry, so repeated errors are printed once.
    last_error: RefCell<String>,
}

impl Acceptor<'_> {
    async fn serve(&self, socket: io::Result<TcpStream>, open: impl Future<Output = Result<Call, Failure>>) {
        if socket.is_err() {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
        }
        if let Err(Failure { message, .. }) = async { self.forward(socket?, open).await }.await
            && self.last_error.replace(message.clone()) != message
        {
            eprintln!("Cannot forward a connection: {message}.");
        }
    }

    async fn forward(
        &self,
        socket: TcpStream,
        open: impl Future<Output = Result<Call, Failure>>,
    ) -> Result<(), Failure> {
        match socket_owner::owner_of_half_closed(&socket).await {
            owner if self.allowed.allows(owner) => {}
            socket_owner::Owner::Closed => return Ok(()),
            _ => {
                return Err(Failure::new(
                    NOT_ALLOWED,
                    "it is not from your account (see ares forward --allow-accounts)",
                ));
            }
        }
        // Unless the other side ends the connection, it is reset.
        socket.set_zero_linger()?;
        let (outgoing, mut incoming) = open.await?;
        self.last_error.take();
        let mut subscription = Some(self.unfinished.subscribe());
        let chunks = (&mut incoming).inspect_ok(move |chunk| {
            if chunk.end {
                subscription.take();
            }
        });
        if tunnel::copy_chunks(socket, chunks, outgoing).await.is_ok() {
            // The peer ends the call once it has received everything.
            let _ = incoming.message().await;
        }
        Ok(())
    }
}

struct Forwarder<'a> {
    follower: &'a Follower,
    job_id: u64,
    rank: u32,
    /// Where the last connection went. While it works, no replica is consulted.
    attempt: RefCell<Option<Source>>,
}

impl Forwarder<'_> {
    async fn open(&self, port: u16) -> Result<Call, Failure> {
        let cached = self.attempt.borrow().clone();
        if let Some(source) = cached
            && let Ok(call) = self.call(&source, port).await
        {
            return Ok(call);
        }
        // The permit may have expired, or the job may have a new attempt.
        self.attempt.take();
        let source = running(self.follower, self.job_id, self.rank).await?;
        let source = Source { permit: permit(self.follower, self.job_id).await?, ..source };
        let call = self.call(&source, port).await?;
        self.attempt.replace(Some(source));
        Ok(call)
    }

    async fn call(&self, source: &Source, port: u16) -> Result<Call, Failure> {
        let client = &self.follower.client;
        let mut agent = AgentStepsClient::new(client.transport_to_agent(&source.address)?.exclusive());
        let target = ForwardTarget {
            token: source.token,
            port: port.into(),
            permit: source.permit.clone(),
            ..Default::default()
        };
        let (outgoing, chunks) = mpsc::channel(tunnel::MAX_BUFFERED_CHUNKS);
        let _ = outgoing.try_send(ForwardChunk { target: Some(target), ..Default::default() });
        let response = in_time(client, agent.forward(ReceiverStream::new(chunks)))
            .await
            .map_err(|status| Failure::new(FAILURE, format!("node {}: {}", source.node, status.message())))?;
        Ok((outgoing, response.into_inner()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_forwarded_port_is_bound_only_while_the_job_runs_on_another_host() {
        let number = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port();
        let mapping = PortMapping { local: number, remote: number };
        let mut port = Forwards::bind(&[mapping], Location::Unplaced, None).await.unwrap().ports.remove(0);
        assert!(port.listeners.is_empty());
        let location = watch::Sender::new(Location::Unplaced);
        let mut accepting = Box::pin(port.accept(&location));
        for next in [Location::ThisHost, Location::OtherHost, Location::Unplaced, Location::OtherHost] {
            location.send_replace(next);
            assert!(futures::FutureExt::now_or_never(&mut accepting).is_none());
            assert_eq!(TcpListener::bind(("127.0.0.1", number)).await.is_err(), next == Location::OtherHost);
        }
    }

    #[test]
    fn random_mappings_parse_only_if_both_ports_are_valid() {
        let mut seed = 1_u64;
        let mut next = || {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 47) >> ((seed >> 32) % 18)
        };
        for _ in 0..2_000 {
            let (local, remote) = (next(), next());
            let parse = |text: String| text.parse::<PortMapping>().ok().map(|it| (it.local.into(), it.remote.into()));
            let is_port = (1..65_536).contains(&remote);
            assert_eq!(parse(format!("{local}:{remote}")), (is_port && local < 65_536).then_some((local, remote)));
            assert_eq!(parse(remote.to_string()), is_port.then_some((remote, remote)));
            assert_eq!(parse(format!("{local}:host:{remote}")), None);
        }
    }
}
