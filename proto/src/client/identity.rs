//! The identity that a client sends with each call, and the metadata keys.

use std::task::{Context, Poll};

use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::metadata::{AsciiMetadataValue, MetadataMap, MetadataValue};
use tonic::{Code, Status};
use tower::Service;
use trust::{AccessToken, Tls};

use super::agent_route::AgentRouter;
use crate::error::Error;
use crate::reason;
use crate::wire::{Channel, Received};

/// Metadata of every call once the caller knows its cluster: the id in hex.
pub const CLUSTER: &str = "ares-cluster";
/// Metadata that asks a follower to forward the call to the leader, which the client can't reach. The value is that
/// leader's address, or `1` for any leader.
pub const PASS_ON: &str = "ares-pass-on";
/// Metadata that asks a replica to relay the call to the agent with this address.
pub const RELAY_TO: &str = "ares-relay-to";
/// Metadata of a forwarded call: the address of its client.
pub const CALLER: &str = "ares-caller";
/// Metadata with the name of the user, for the replicas' logs. It is not authenticated.
pub const USER: &str = "ares-user";
/// Metadata of calls that need the cluster's join token.
pub const JOIN_TOKEN: &str = "ares-join-token";

/// Metadata of a forwarded call in a secure cluster: the role or account that its client proved, or `none`.
pub const PROVEN: &str = "ares-proven";
/// Metadata of every answer of a secure cluster: the fingerprint of its CA.
pub const CA: &str = "ares-ca";

/// A channel that carries the caller's metadata.
#[derive(Clone)]
pub struct Transport {
    pub(super) channel: Channel,
    pub(super) identity: Identity,
    /// For calls to an agent.
    pub(super) router: Option<Box<AgentRouter>>,
}

impl Transport {
    /// Gives each call to an agent its own connection. Streams share a connection's flow control window, so one that
    /// stalls would block the others.
    pub fn exclusive(mut self) -> Self {
        if let Some(router) = &mut self.router {
            router.is_exclusive = true;
        }
        self
    }
}

/// The identity and credentials sent with each call.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    pub(super) cluster: Option<AsciiMetadataValue>,
    pub(super) join_token: Option<AsciiMetadataValue>,
    pub(super) user: Option<AsciiMetadataValue>,
    /// `Bearer`, and the person's access token.
    pub(super) token: Option<AsciiMetadataValue>,
    pub(super) unreachable_leader: Option<AsciiMetadataValue>,
    pub(super) relay_to: Option<AsciiMetadataValue>,
    /// The machine in a partner cluster that the call is for.
    pub(super) abroad: Option<AsciiMetadataValue>,
    /// In a secure cluster: how connections are encrypted, with the machine's certificate if it has one.
    pub(super) tls: Option<Tls>,
}

impl Identity {
    /// Empty strings are left out; a value that is not plain ASCII is refused.
    pub fn new(cluster: &str, join_token: &str) -> Result<Self, Error> {
        let mut join_token = ascii("join token", join_token)?;
        if let Some(token) = &mut join_token {
            // Keeps the token out of debug output.
            token.set_sensitive(true);
        }
        Ok(Self { cluster: ascii("cluster id", cluster)?, join_token, user: None, ..Self::default() })
    }

    /// `None`: the cluster is open.
    pub fn trusting(self, tls: Option<Tls>) -> Self {
        Self { tls, ..self }
    }

    /// Authenticates with this token or pass.
    pub fn holding(self, token: &AccessToken) -> Self {
        let mut token = MetadataValue::try_from(format!("Bearer {}", token.expose())).ok();
        token.iter_mut().for_each(|token| token.set_sensitive(true));
        Self { token, ..self }
    }

    /// Adds the user's name; a name that is not plain ASCII is left out.
    pub fn named(self, user: &str) -> Self {
        Self { user: MetadataValue::try_from(user).ok(), ..self }
    }
}

pub(super) fn ascii(what: &str, text: &str) -> Result<Option<AsciiMetadataValue>, Error> {
    if text.is_empty() {
        return Ok(None);
    }
    let value = MetadataValue::try_from(text).map_err(|_| Error::Refused {
        reason: reason::INVALID_ARGUMENT.name.to_owned(),
        code: Code::InvalidArgument,
        message: format!("the {what} contains characters that are not plain ASCII"),
        retry_after: None,
        metadata: Default::default(),
    })?;
    Ok(Some(value))
}

impl Service<Request<Body>> for Transport {
    type Response = Response<Received>;
    type Error = Status;
    type Future = <Channel as Service<Request<Body>>>::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(router) = self.router.as_deref() {
            let direct = Self { channel: self.channel.clone(), identity: self.identity.clone(), router: None };
            return router.clone().call(direct, request);
        }
        let Identity { cluster, join_token, user, token, unreachable_leader, relay_to, abroad, tls: _ } =
            &self.identity;
        let entries = [
            (CLUSTER, cluster),
            (JOIN_TOKEN, join_token),
            (USER, user),
            ("authorization", token),
            (crate::abroad::HEADER, abroad),
            (PASS_ON, unreachable_leader),
            (RELAY_TO, relay_to),
        ];
        let mut metadata = MetadataMap::from_headers(std::mem::take(request.headers_mut()));
        for (name, value) in entries {
            value.iter().for_each(|value| drop(metadata.insert(name, value.clone())));
        }
        *request.headers_mut() = metadata.into_headers();
        self.channel.call(request)
    }
}
