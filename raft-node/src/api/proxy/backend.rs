//! Gives the proxy its routes, access checks and tunnels. None of them needs a leader.

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use proto::client::Transport;
use proto::v1::agent_steps_client::AgentStepsClient;
use proto::{Client, Identity, error, reason, server, tunnel, v1};
use service_proxy::{AccessCheck, Backend, Connector, Instance, Refusal, Routes, Tunnel};
use statemachine::record::Role;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::codegen::http::request::Parts;
use trust::{PeerInfo, Via};
use web::Site;

use super::access::{self, Caller, ExpectedOwner};
use crate::api::Api;
use crate::auth::authenticate::{AuthMethod, Person};

/// Refused requests cause at most one quorum check in this time.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(50);

pub struct ClusterBackend {
    api: Arc<Api>,
    site: Site,
    last_catch_up: Mutex<Instant>,
}

impl ClusterBackend {
    pub fn new(api: Api, site: Site) -> Self {
        Self { api: Arc::new(api), site, last_catch_up: Mutex::new(Instant::now()) }
    }

    fn authorize(&self, service: &str, request: &Parts) -> Result<(String, AccessCheck), Status> {
        let (replica, service) = (self.api.replica.clone(), service.to_owned());
        let caller = match request.extensions.get::<Caller>() {
            None if replica.is_secure() => Caller::identify(&replica, &request.headers)?,
            // No token is needed, so a web page could send this request.
            of_tunnel => {
                web::check_site(&*self.api, &self.site, request)?;
                if request.headers.get("sec-fetch-site").is_some_and(|site| site == "cross-site") {
                    return Err(error::refusal(reason::HTTP_REFUSED, "cross-site requests are not allowed"));
                }
                of_tunnel.cloned().unwrap_or(Caller::Anonymous)
            }
        };
        let owner = match request.extensions.get::<ExpectedOwner>() {
            Some(ExpectedOwner(owner)) => owner.clone(),
            None => caller.check(&replica, &service)?,
        };
        let expected = owner.clone();
        let check: AccessCheck = Box::new(move || {
            if caller.check(&replica, &service)? != expected {
                return Err(error::refusal(reason::NOT_FOUND, format!("{expected}'s service {service} was removed")));
            }
            Ok(())
        });
        check()?;
        Ok((owner, check))
    }

    async fn catch_up(&self) {
        let requested = Instant::now();
        let mut last = self.last_catch_up.lock().await;
        if *last <= requested {
            sleep_until(*last + CATCH_UP_INTERVAL).await;
            *last = Instant::now();
            access::catch_up(&self.api.replica).await;
        }
    }
}

#[tonic::async_trait]
impl Backend for ClusterBackend {
    async fn authenticate(&self, service: &str, request: &mut Parts) -> Result<(String, AccessCheck), Status> {
        server::admit(&mut request.extensions)?;
        if self.api.replica.is_secure() && request.extensions.get::<PeerInfo>().is_some_and(|it| it.via == Via::Exposed)
        {
            return Err(error::refusal(reason::TLS_NEEDED, "requests from other hosts need HTTPS"));
        }
        let result = self.authorize(service, request);
        if result.is_ok() || self.api.replica.is_leader() {
            return result;
        }
        self.catch_up().await;
        self.authorize(service, request)
    }

    fn routes(&self, service: &str) -> Routes {
        self.api.replica.with_state(|state| {
            let Some(service) = state.service(service) else { return Routes::Removed };
            let instances = state.endpoints(service).filter_map(|it| {
                let agent = state.nodes.get(&it.node)?.value.address.clone();
                Some(Instance { job: it.job.0, token: it.token.0, agent, port: it.port })
            });
            let instances: Vec<Instance> = instances.collect();
            if instances.is_empty() && state.refuses_requests(service) {
                return Routes::Failed;
            }
            Routes::Ready { instances, limit: state.is_scaling_up(service).then_some(service.settings.concurrency) }
        })
    }

    fn connector(&self, service: &str, instance: &Instance) -> Connector {
        let api = self.api.clone();
        let transport = Identity::new(&api.cluster, "")
            .map(|identity| Client::new(Vec::new(), identity.trusting(api.replica.tls())))
            .and_then(|client| client.tunnel_transport_to_agent(&instance.agent))
            .map_err(|error| Status::unavailable(error.to_string()));
        // The agent counts the tunnels against the owner's limits. It checks a permit's expiry only when one opens.
        let user = api.replica.with_state(|state| state.service(service).map(|it| it.owner.clone()));
        let grant = user.map(|user| v1::Grant { user, role: Role::None.name().to_owned(), ..Default::default() });
        let (token, port) = (instance.token, u32::from(instance.port));
        Arc::new(move || {
            let (transport, permit) = (transport.clone(), api.permit_of(vec![token], true, grant.clone()));
            let target =
                permit.map(|permit| v1::ForwardTarget { token, port, permit, drains: true, ..Default::default() });
            async move { open_tunnel(transport?, target?).await }.boxed()
        })
    }

    async fn explain(&self, service: &str) -> Refusal {
        let stranger = Person { name: String::new(), role: Role::Viewer, by: AuthMethod::Account, in_job: false };
        let reader = self.api.replica.is_secure().then_some(stranger);
        match self.api.why_service(self.api.state_now(), reader, service).await {
            Ok(why) => Refusal::unavailable(&why.code, format!("{service} has no ready instance: {}", why.reason)),
            Err(status) => status.into(),
        }
    }
}

async fn open_tunnel(transport: Transport, target: v1::ForwardTarget) -> Result<Tunnel, Status> {
    let (outgoing, chunks) = mpsc::channel(tunnel::MAX_BUFFERED_CHUNKS);
    let _ = outgoing.try_send(v1::ForwardChunk { target: Some(target), ..Default::default() });
    let incoming = AgentStepsClient::new(transport).forward(ReceiverStream::new(chunks)).await?;
    Ok(Tunnel::new(outgoing, incoming.into_inner().boxed()))
}
