//! Listens on loopback ports, and forwards each connection to the current attempt of a job.

use std::cell::RefCell;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;
use std::time::Duration;

use futures::StreamExt;
use proto::tunnel;
use proto::v1::agent_steps_client::AgentStepsClient;
use proto::v1::{ForwardChunk, ForwardTarget};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Code, Streaming};
use trust::{AllowedAccounts, socket_owner};

use super::source::{Source, in_time};
use super::steps::{permit, running};
use crate::connect::follow::Follower;
use crate::exit::{CONFLICT, FAILURE, Failure, NOT_ALLOWED};
use crate::output;

/// Further connections wait in the listen queue.
const MAX_CONNECTIONS: usize = 256;
/// After a failed `accept`, as when file descriptors have run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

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

/// Bound local ports.
#[derive(Default)]
pub struct Forwards {
    mappings: Vec<PortMapping>,
    /// With the job's port.
    listeners: Vec<(TcpListener, u16)>,
    allowed: AllowedAccounts,
}

impl Forwards {
    /// Without `allowed`, only this user and root may connect.
    pub async fn bind(mappings: &[PortMapping], allowed: Option<AllowedAccounts>) -> Result<Self, Failure> {
        let allowed = allowed.unwrap_or_else(|| {
            if cfg!(target_os = "linux") || mappings.is_empty() {
                return AllowedAccounts::OWN;
            }
            eprintln!("On this operating system, every local user can connect to a forwarded port.");
            AllowedAccounts::All
        });
        let mut forwards = Self { allowed, ..Self::default() };
        for &mapping in mappings {
            forwards.add(mapping).await.map_err(|error| {
                Failure::new(CONFLICT, format!("cannot listen on local port {}: {error}", mapping.local))
                    .advise(format!("choose another with LOCAL:{0}, or any free one with 0:{0}", mapping.remote))
            })?;
        }
        Ok(forwards)
    }

    async fn add(&mut self, PortMapping { local, remote }: PortMapping) -> io::Result<()> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local)).await?;
        let local = listener.local_addr()?.port();
        self.listeners.push((listener, remote));
        // Otherwise another user could listen there, and receive the requests for `localhost`.
        match TcpListener::bind((Ipv6Addr::LOCALHOST, local)).await {
            Ok(listener) => self.listeners.push((listener, remote)),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            Err(_) => {}
        }
        self.mappings.push(PortMapping { local, remote });
        Ok(())
    }

    /// A line for each port.
    pub fn describe(&self, job_id: u64) -> impl Iterator<Item = String> {
        let line =
            move |it: &PortMapping| format!("Forwarding 127.0.0.1:{} to port {} of job {job_id}.", it.local, it.remote);
        self.mappings.iter().map(line)
    }

    /// Forwards connections to the node of this rank until `work` completes.
    pub async fn during<T>(self, follower: &Follower, job_id: u64, rank: u32, work: impl Future<Output = T>) -> T {
        let Self { listeners, allowed, .. } = self;
        let forwarder =
            Forwarder { follower, job_id, rank, allowed, attempt: RefCell::default(), last_error: RefCell::default() };
        let accept = |(listener, port)| TcpListenerStream::new(listener).map(move |socket| (socket, port));
        let serving = futures::stream::select_all(listeners.into_iter().map(accept))
            .for_each_concurrent(MAX_CONNECTIONS, |(socket, port)| forwarder.serve(socket, port));
        let mut work = Box::pin(work);
        tokio::select! {
            result = &mut work => result,
            // There are no ports.
            () = serving => work.await,
        }
    }
}

type Call = (mpsc::Sender<ForwardChunk>, Streaming<ForwardChunk>);

struct Forwarder<'a> {
    follower: &'a Follower,
    job_id: u64,
    rank: u32,
    allowed: AllowedAccounts,
    /// Where the last connection went. While it works, no replica is consulted.
    attempt: RefCell<Option<Source>>,
    /// Browsers retry, so repeated errors are printed once.
    last_error: RefCell<String>,
}

impl Forwarder<'_> {
    async fn serve(&self, socket: io::Result<TcpStream>, port: u16) {
        if socket.is_err() {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
        }
        if let Err(Failure { message, .. }) = async { self.forward(socket?, port).await }.await
            && self.last_error.replace(message.clone()) != message
        {
            eprintln!("Cannot forward a connection: {}.", output::visible(&message));
        }
    }

    async fn forward(&self, socket: TcpStream, port: u16) -> Result<(), Failure> {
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
        let (outgoing, mut incoming) = self.open(port).await?;
        self.last_error.take();
        if tunnel::copy(socket, &mut incoming, outgoing).await.is_ok() {
            // The agent ends the call once it has received everything.
            let _ = incoming.message().await;
        }
        Ok(())
    }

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
        let target = ForwardTarget { token: source.token, port: port.into(), permit: source.permit.clone() };
        let (outgoing, chunks) = mpsc::channel(tunnel::MAX_BUFFERED_CHUNKS);
        let _ = outgoing.try_send(ForwardChunk { target: Some(target), ..Default::default() });
        let response = in_time(client, agent.forward(ReceiverStream::new(chunks))).await.map_err(|status| {
            let cause = match status.code() {
                Code::Unimplemented => "its agent needs an upgrade to forward ports",
                _ => status.message(),
            };
            Failure::new(FAILURE, format!("node {}: {cause}", source.node))
        })?;
        Ok((outgoing, response.into_inner()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
