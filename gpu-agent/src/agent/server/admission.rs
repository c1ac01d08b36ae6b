//! Runs before every handler: checks the connection, reads the first message under the limits of an anonymous caller, and
//! attributes the call to the holder of its permit. Handlers then check that the permit covers the attempt.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use proto::server::Quota;
use proto::server::calls::{self, Call, Calls, FirstMessage, Protocol};
use proto::v1::Grant;
use proto::{Rpc, error, reason, server};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tower::ServiceExt;
use trust::{PeerInfo, Role, Tls, Via};

use super::authorization::{ClusterTime, ROOT};
use super::revocations::Revocations;

/// Four for each rank of the fullest node.
const MAX_CALLS_PER_USER: usize = 4_096;
const MAX_BYTES_PER_USER: usize = 64 << 20;
/// What a client may send before it must hear from the agent. It limits piped input over a long round trip.
pub const WINDOW_BYTES: u32 = 4 << 20;

pub struct Admission {
    /// `None` in an open cluster.
    tls: Option<Tls>,
    time: ClusterTime,
    calls: Calls,
    turns: Quota,
    revocations: Arc<Revocations>,
}

impl Admission {
    pub fn new(tls: Option<Tls>, time: ClusterTime, revocations: Arc<Revocations>) -> Arc<Self> {
        Arc::new(Self {
            tls,
            time,
            calls: Calls::new(MAX_CALLS_PER_USER, MAX_BYTES_PER_USER).with_window(WINDOW_BYTES as usize),
            turns: Quota::new(1),
            revocations,
        })
    }

    pub fn respond(
        self: Arc<Self>,
        routes: Routes,
        mut request: Request<Body>,
    ) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
        Box::pin(async move {
            match self.admit(&mut request).await {
                Ok(call) => routes.oneshot(request).await.map(|response| response.map(|body| call.response(body))),
                Err(status) => Ok(status.into_http()),
            }
        })
    }

    pub async fn abort_revoked_calls(self: Arc<Self>) {
        loop {
            tokio::time::sleep(calls::SWEEP_INTERVAL).await;
            for call in self.calls.sweep() {
                if let Some(grant) = call.grant().filter(|grant| self.revocations.poll(grant)) {
                    call.abort(&revoked(grant));
                }
            }
        }
    }

    async fn admit(&self, request: &mut Request<Body>) -> Result<Call, Status> {
        let peer = self.check_peer(request)?;
        let (rpc, source) = (Rpc::at(request.uri().path()), calls::source(Some(&peer)));
        let call = self.calls.admit_anonymous(&source, Protocol::Grpc(rpc))?;
        let body = request.body_mut();
        *body = call.request(std::mem::take(body), FirstMessage::SMALL);
        let Some(rpc) = rpc else { return Ok(call) };
        let permit = calls::peek_permit(rpc, body).await?;
        // Verifying a permit takes CPU time, so a source starts one call for each turn of the runtime.
        let turn = self.turns.of(&source).acquire_owned().await;
        tokio::task::yield_now().await;
        let (grant, age) = match (&self.tls, permit, &peer.account) {
            (None, ..) => (None, Duration::MAX),
            (Some(tls), Some(permit), _) => {
                let Ok(terms) = permit.verify(tls.ca()) else { return Ok(call) };
                let age_ms = self.time.now_ms().map(|now_ms| now_ms.abs_diff(terms.given_unix_ms));
                (terms.grant, age_ms.map_or(Duration::MAX, Duration::from_millis))
            }
            (_, None, Some(account)) if rpc.takes_permit() => {
                let grant = Grant { user: account.name.to_string(), role: "user".to_owned(), ..Default::default() };
                (Some(grant).filter(|grant| grant.user != ROOT), Duration::MAX)
            }
            _ => return Ok(call),
        };
        drop(turn);
        self.calls.promote(&call, &source, grant)?;
        if let Some(grant) = call.grant()
            && self.revocations.check(grant, age).await
        {
            return Err(revoked(grant));
        }
        Ok(call)
    }

    /// Refuses plaintext from other hosts, removed replicas, and other agents unless they read a tree.
    fn check_peer(&self, request: &mut Request<Body>) -> Result<PeerInfo, Status> {
        server::admit(request.extensions_mut())?;
        let reads_tree = request.uri().path() == Rpc::AgentTreesRead.path();
        let peer = request.extensions().get::<PeerInfo>().filter(|peer| peer.via != Via::Exposed);
        let peer = peer.ok_or_else(error::tls_needed)?;
        let is_removed = |key| self.tls.as_ref().is_some_and(|tls| tls.is_revoked(key));
        if peer.via == Via::Tls(Some(Role::Agent)) && !reads_tree || peer.key.as_ref().is_some_and(is_removed) {
            return Err(error::refusal(reason::ROLE_NEEDED, "the agent accepts requests only from users and replicas"));
        }
        Ok(peer.clone())
    }
}

fn revoked(grant: &Grant) -> Status {
    error::refusal(reason::NOT_OWNER, format!("the credential or role of {} no longer allows this", grant.user))
}
