//! Middleware that checks each call's token or certificate against its rule (`proto::rpc`) before a service sees it.

use std::future::ready;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, Either};
use proto::client::{CLUSTER, JOIN_TOKEN};
use proto::rpc::{Caller, Proof};
use proto::{Rpc, Secret, error, reason};
use statemachine::FLOOR;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tower::{Layer, Service};
use trust::{PeerInfo, Role, Via};

use super::authenticate::{self, PresentedCredentials};
use super::node_certificates::{self, CallingMachine};
use super::rbac;
use crate::proposer::as_follower;
use crate::raft::state::machine::{Applied, Shared};
use crate::raft::transport::pool::REPLICA;
use crate::replica::Replica;

/// How long a call waits for a newly elected leader to apply what its predecessor committed.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks the callers of one port. It is a layer in front of the port's services.
#[derive(Clone)]
pub struct AuthLayer {
    /// The cluster's id in hex.
    cluster: Arc<str>,
    /// Set on the peer port: this replica's ID in decimal, which requests must name, and its client address.
    replica: Option<(Arc<str>, Arc<str>)>,
    join_token: Secret,
    applied: watch::Receiver<Applied>,
    is_secure: bool,
    /// Set on a secure cluster's client port, to look up users and tokens.
    state: Option<Replica>,
    /// Set on the peer port, to look up removed replicas.
    shared: Option<Arc<Shared>>,
}

impl AuthLayer {
    /// Creates the layer for the port that clients and agents use.
    pub fn of_clients(cluster: &str, join_token: &Secret, applied: watch::Receiver<Applied>) -> Self {
        Self {
            cluster: cluster.into(),
            replica: None,
            join_token: join_token.clone(),
            applied,
            is_secure: false,
            state: None,
            shared: None,
        }
    }

    /// Enables user authentication, for a secure cluster's client port.
    pub fn authenticating(self, replica: Replica) -> Self {
        Self { is_secure: true, state: Some(replica), ..self }
    }

    pub fn secured(self, is_secure: bool) -> Self {
        Self { is_secure, ..self }
    }

    pub(crate) fn knowing_the_removed(self, shared: Arc<Shared>) -> Self {
        Self { shared: Some(shared), ..self }
    }

    /// Creates the layer for the peer port. `clients` is the address of the client port.
    pub fn of_replicas(
        cluster: &str,
        (me, clients): (u64, &str),
        join_token: &Secret,
        applied: watch::Receiver<Applied>,
    ) -> Self {
        let replica = Some((me.to_string().into(), clients.into()));
        Self { replica, ..Self::of_clients(cluster, join_token, applied) }
    }

    /// Returns the replica if the request needs authorization and local state may lack a committed permission change.
    fn maybe_behind(&self, request: &Request<Body>) -> Option<Replica> {
        let replica = self.state.as_ref().filter(|replica| !replica.is_leader())?;
        let caller = Rpc::at(request.uri().path())?.rule().caller;
        (caller != Caller::Anyone).then(|| replica.clone())
    }

    fn admit(&self, request: &mut Request<Body>) -> Result<(), Status> {
        proto::server::admit(request.extensions_mut())?;
        let (path, headers, peer) = (request.uri().path(), request.headers(), request.extensions().get::<PeerInfo>());
        self.check_port(headers)?;
        let rpc = Rpc::at(path);
        if self.is_secure && peer.is_none_or(|peer| peer.via == Via::Exposed) {
            return Err(error::tls_needed());
        }
        if self.is_secure && self.replica.is_some() && authenticate::machine(peer) != Some(Role::Replica) {
            return Err(error::refusal(
                reason::TLS_NEEDED,
                "only replicas with a certificate of this cluster may use this port",
            ));
        }
        // Newer clients rely on this status to detect unsupported methods.
        let rpc =
            rpc.ok_or_else(|| Status::unimplemented(format!("this replica does not support the method {path}")))?;
        self.check_destination(headers)?;
        self.check_floor(rpc)?;
        // `PeerIntroduce` is exempt, because its response informs a replica of its removal.
        if let Some(shared) = self.shared.as_ref().filter(|_| self.is_secure && rpc != Rpc::PeerIntroduce)
            && shared.with_state(|state| node_certificates::was_removed(peer, state))
        {
            return Err(Status::failed_precondition("this replica was removed from the group"));
        }
        let presented = headers.get(JOIN_TOKEN).map(|value| value.as_bytes()).unwrap_or_default();
        if let Some(replica) = &self.state {
            let join_token = (!presented.is_empty()).then(|| self.join_token.is(presented));
            let presented = PresentedCredentials { join_token, ..PresentedCredentials::from_request(peer, headers) };
            let (machine, person) = replica.look_now(|state, now_ms| {
                let machine = CallingMachine::authenticate(peer, &presented, state)?;
                rbac::authorize(rpc, &presented, state, now_ms).map(|person| (machine, person))
            })?;
            if let Some(person) = person {
                request.extensions_mut().insert(person);
            }
            // Always insert it: a service that finds no `CallingMachine` assumes an open cluster.
            request.extensions_mut().insert(machine);
            return Ok(());
        }
        // A replica's certificate replaces the join token, which may differ between replicas while the cluster becomes
        // secure.
        if self.is_secure
            || rpc.rule().proof == Proof::Nothing
            || PresentedCredentials::from_request(peer, headers).machine == Some(Role::Replica)
        {
            return Ok(());
        }
        if !self.join_token.is(presented) {
            let what =
                if presented.is_empty() { "no join token was sent" } else { "the join token is not this cluster's" };
            return Err(error::refusal(reason::JOIN_TOKEN_REFUSED, what));
        }
        Ok(())
    }

    /// Keeps a state below the floor from every service on the client port. The status still answers, since it shows an
    /// operator why no leader has raised the level.
    fn check_floor(&self, rpc: Rpc) -> Result<(), Status> {
        let is_peer_port = self.replica.is_some();
        if is_peer_port || rpc == Rpc::ClusterStatus || self.applied.borrow().level >= FLOOR {
            return Ok(());
        }
        let what = format!(
            "this replica serves requests once it has caught up with a cluster at feature level {FLOOR} or above. If the \
             cluster runs at a lower one, run ares cluster level {FLOOR}"
        );
        Err(error::refusal(reason::NOT_LEADER, what))
    }

    /// Rejects clients that connected to the peer port, and names the right address.
    fn check_port(&self, headers: &HeaderMap) -> Result<(), Status> {
        match &self.replica {
            Some((_, clients)) if !headers.contains_key(REPLICA) => {
                let what = format!("this port is only for replicas; clients and agents use {clients}");
                Err(Status::failed_precondition(what))
            }
            _ => Ok(()),
        }
    }

    /// Refuses a call that names another cluster; a client that does not know its cluster yet names none. Replicas must
    /// name the cluster and the replica that they mean, since an address may have passed to another replica.
    fn check_destination(&self, headers: &HeaderMap) -> Result<(), Status> {
        let header = |key: &str| headers.get(key).map(|value| String::from_utf8_lossy(value.as_bytes()));
        let Some((replica, _)) = &self.replica else {
            return match header(CLUSTER) {
                Some(theirs) if *theirs != *self.cluster => Err(error::refusal(
                    reason::CLUSTER_MISMATCH,
                    format!("this replica belongs to cluster {}, but the request is for {theirs}", self.cluster),
                )),
                _ => Ok(()),
            };
        };
        for (key, mine) in [(CLUSTER, &self.cluster), (REPLICA, replica)] {
            let theirs = header(key).unwrap_or("nothing".into());
            if *theirs != **mine {
                return Err(Status::failed_precondition(format!("{key} is {theirs}, this replica has {mine}")));
            }
        }
        Ok(())
    }
}

impl<S> Layer<S> for AuthLayer {
    type Service = AuthService<S>;

    fn layer(&self, inner: S) -> AuthService<S> {
        AuthService { inner, auth: self.clone() }
    }
}

#[derive(Clone)]
pub struct AuthService<S> {
    inner: S,
    auth: AuthLayer,
}

impl<S> Service<Request<Body>> for AuthService<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(replica) = self.auth.maybe_behind(&request) {
            // The service that was polled is the one that is ready.
            let fresh = self.clone();
            let Self { mut inner, auth } = std::mem::replace(self, fresh);
            return Either::Right(Box::pin(async move {
                // A follower does not wait here, since it proposes no commands.
                let Ok(leads) = tokio::time::timeout(CATCH_UP_TIMEOUT, replica.proposer().ensure_leadership()).await
                else {
                    let what = "this replica was elected, but is not ready to lead yet";
                    return Ok(error::refusal(reason::NOT_LEADER, what).into_http());
                };
                match auth.admit(&mut request) {
                    Ok(()) if leads.is_ok() => inner.call(request).await,
                    Ok(()) => as_follower(inner.call(request)).await,
                    Err(refusal) => Ok(refusal.into_http()),
                }
            }));
        }
        match self.auth.admit(&mut request) {
            Ok(()) => Either::Left(self.inner.call(request)),
            Err(refusal) => Either::Right(Box::pin(ready(Ok(refusal.into_http())))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secure_peer_port_requires_a_replica_certificate() {
        let (_, applied) = watch::channel(Applied::default());
        let replicas = AuthLayer::of_replicas("c0", (7, "r1:7401"), &"secret".into(), applied).secured(true);
        let headers = [(CLUSTER, "c0"), (REPLICA, "7"), (JOIN_TOKEN, "secret")];
        let no_tls = reason::TLS_NEEDED.name;
        for (via, refused) in [
            (Via::Plain, no_tls),
            (Via::Tls(None), no_tls),
            (Via::Tls(Some(Role::Agent)), no_tls),
            (Via::Tls(Some(Role::Replica)), ""),
        ] {
            let mut request = Request::new(Body::empty());
            *request.uri_mut() = Rpc::PeerVote.path().parse().expect("a path");
            request.extensions_mut().insert(PeerInfo { from: None, via, key: None, account: None, in_job: false });
            for (key, value) in headers {
                request.headers_mut().insert(key, value.parse().expect("plain ASCII"));
            }
            let refusal = replicas.admit(&mut request).err().map(|status| proto::Failure::from(status).reason);
            assert_eq!(refusal.unwrap_or_default(), refused, "{via:?}");
            // A client that connected to the peer port by mistake.
            request.headers_mut().remove(REPLICA);
            let refusal = replicas.admit(&mut request).expect_err("it is no replica");
            assert!(refusal.message().ends_with("clients and agents use r1:7401"), "{via:?}: {refusal}");
        }
    }

    #[test]
    fn below_the_floor_only_peers_and_the_status_are_served() {
        for level in 1..=statemachine::LEVEL {
            let (_, applied) = watch::channel(Applied { level, ..Applied::default() });
            let clients = AuthLayer::of_clients("c0", &"secret".into(), applied.clone());
            let replicas = AuthLayer::of_replicas("c0", (7, "r1:7401"), &"secret".into(), applied);
            for rpc in Rpc::ALL.iter().copied() {
                let is_peer_call = rpc.path().contains(".Peer/");
                let port = if is_peer_call { &replicas } else { &clients };
                let mut request = Request::new(Body::empty());
                *request.uri_mut() = rpc.path().parse().expect("a path");
                for (key, value) in [(CLUSTER, "c0"), (REPLICA, "7"), (JOIN_TOKEN, "secret")] {
                    request.headers_mut().insert(key, value.parse().expect("plain ASCII"));
                }
                let is_served = level >= FLOOR || is_peer_call || rpc == Rpc::ClusterStatus;
                let expected = if is_served { Ok(()) } else { Err(tonic::Code::Unavailable) };
                assert_eq!(port.admit(&mut request).map_err(|status| status.code()), expected, "{rpc:?} at {level}");
            }
        }
    }
}
