//! Chooses how calls reach an agent: directly, or through a replica if the client cannot connect to the node.
//!
//! A streaming request cannot be replayed, so routes are probed before the first call, and again after a failure.

use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::{Code, Status};
use tower::ServiceExt;
use trust::Role;

use super::identity::ascii;
use super::{Client, Transport};
use crate::error::Error;
use crate::v1::IdentifyRequest;
use crate::v1::agent_logs_client::AgentLogsClient;
use crate::wire::Channel;

/// The head start of a direct connection. A firewall may drop it silently.
const RELAY_DELAY: Duration = Duration::from_millis(250);
const RELAY_PROBE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(super) enum Route {
    Direct,
    /// It has its own connection, so that unread output cannot block other calls to the replica.
    Relay {
        server: String,
        channel: Channel,
    },
}

#[derive(Clone)]
pub(super) struct AgentRouter {
    pub client: Client,
    pub address: String,
    /// Each call opens its own connection.
    pub is_exclusive: bool,
}

impl AgentRouter {
    pub fn call(self, direct: Transport, request: Request<Body>) -> BoxFuture<'static, Result<Response<Body>, Status>> {
        Box::pin(async move {
            let mut transport = match self.route(direct.channel.clone()).await? {
                Route::Direct => direct,
                Route::Relay { server, channel } => {
                    let relay = self.through(&server).map_err(|error| Status::unavailable(error.to_string()))?;
                    Transport { channel, ..relay }
                }
            };
            if self.is_exclusive {
                transport.channel = transport.channel.separate();
            }
            let response = transport.oneshot(request).await;
            let status = response.as_ref().ok().and_then(|response| Status::from_header_map(response.headers()));
            if response.is_err() || status.is_some_and(|status| status.code() == Code::Unavailable) {
                self.client.known().routes.remove(&self.address);
            }
            response
        })
    }

    /// Fails with the error of the direct connection.
    async fn route(&self, direct: Channel) -> Result<Route, Status> {
        let cached = self.client.known().routes.get(&self.address).cloned();
        if let Some(route) = cached {
            return Ok(route);
        }
        let relay = async {
            tokio::time::sleep(RELAY_DELAY).await;
            tokio::time::timeout(RELAY_PROBE_TIMEOUT, self.find_relay()).await.ok().flatten()
        };
        // Any response shows that the agent is reachable.
        let probe = direct.oneshot(Request::new(Body::empty()));
        tokio::pin!(relay, probe);
        let route = tokio::select! {
            biased;
            response = &mut probe => match response {
                Ok(_) => Route::Direct,
                Err(status) => relay.await.ok_or(status)?,
            },
            found = &mut relay => match found {
                Some(route) => route,
                None => probe.await.map(|_| Route::Direct)?,
            },
        };
        Ok(self.client.known().routes.entry(self.address.clone()).or_insert(route).clone())
    }

    /// The first replica through which the agent responds.
    async fn find_relay(&self) -> Option<Route> {
        let mut probes: FuturesUnordered<_> = self.client.servers().into_iter().map(|it| self.probe(it)).collect();
        loop {
            if let Some(route) = probes.next().await? {
                return Some(route);
            }
        }
    }

    async fn probe(&self, server: String) -> Option<Route> {
        let transport = self.through(&server).ok()?;
        let channel = transport.channel.separate();
        AgentLogsClient::new(transport).identify(IdentifyRequest::default()).await.ok()?;
        tracing::debug!(agent = self.address, replica = server, "relaying calls to an agent");
        Some(Route::Relay { server, channel })
    }

    fn through(&self, server: &str) -> Result<Transport, Error> {
        let mut transport = self.client.transport_to(server, Role::Replica, (None, None), true)?;
        transport.identity.relay_to = ascii("agent's address", &self.address)?;
        Ok(transport)
    }
}
