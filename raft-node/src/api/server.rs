//! The server for clients and agents: one listener for all gRPC services and for HTTP, with message limits.
//!
//! A secure cluster serves users' connections on a runtime of their own, apart from agents and the leader's tasks.

pub(super) mod admission;
mod health_reflection;
mod leader_proxy;
pub mod quorum_monitor;
pub mod response_headers;
mod write_batching;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use proto::etcdserverpb::auth_server::AuthServer;
use proto::etcdserverpb::cluster_server;
use proto::etcdserverpb::kv_server::KvServer;
use proto::etcdserverpb::lease_server::LeaseServer;
use proto::etcdserverpb::maintenance_server::MaintenanceServer;
use proto::etcdserverpb::watch_server::WatchServer;
use proto::server::{self, Port};
use proto::v1::agent_files_server::AgentFilesServer;
use proto::v1::agent_logs_server::AgentLogsServer;
use proto::v1::agent_steps_server::AgentStepsServer;
use proto::v1::agents_server::AgentsServer;
use proto::v1::audit_server::AuditServer;
use proto::v1::cluster_server::ClusterServer;
use proto::v1::clusters_server::ClustersServer;
use proto::v1::inputs_server::InputsServer;
use proto::v1::invitations_server::InvitationsServer;
use proto::v1::jobs_server::JobsServer;
use proto::v1::keyspace_server::KeyspaceServer;
use proto::v1::locks_server::LocksServer;
use proto::v1::metrics_server::MetricsServer;
use proto::v1::overviews_server::OverviewsServer;
use proto::v1::partners_server::PartnersServer;
use proto::v1::people_server::PeopleServer;
use proto::v1::reports_server::ReportsServer;
use proto::v1::reservations_server::ReservationsServer;
use proto::v1::services_server::ServicesServer;
use proto::v1::tenants_server::TenantsServer;
use proto::v1::uploads_server::UploadsServer;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::service::Routes;
use tower::ServiceBuilder;
use web::{Host, Http};

use super::Api;
use super::audit::denied_calls::DenialCounter;
use super::etcd::with_bearer;
use super::proxy::{ProxyServer, ServiceListener};
use crate::auth::layer::AuthLayer;
use crate::runtime::RuntimeGuard;
use crate::server::Access;
use admission::{Admission, Placement};
use health_reflection::StandardServices;
use leader_proxy::LeaderProxy;
use write_batching::BatchingConnection;

/// Largest request, in bytes; a job's body may take 256 KiB of it.
const MAX_REQUEST: usize = 4 << 20;
const MAX_SERVICE_CONNECTIONS: usize = 16_384;
/// A silent connection is pinged after this time, and closed if the ping takes as long again.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// A running server.
pub struct ServerHandle {
    pub addr: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    task: tokio::task::JoinHandle<()>,
    proxy: ProxyServer,
}

impl ServerHandle {
    /// Stops accepting connections, waits up to `drain_timeout` for open calls, and then aborts them.
    pub async fn stop(mut self, drain_timeout: Duration) {
        // First, since some of its connections pass through the API.
        self.proxy.drain().await;
        if let Some(stop) = self.stop.take() {
            let _ = stop.send(());
        }
        if tokio::time::timeout(drain_timeout, &mut self.task).await.is_err() {
            self.task.abort();
        }
    }
}

/// Serves on a bound listener, so that the caller knows the port.
pub fn serve(
    listener: TcpListener,
    service_listener: Option<ServiceListener>,
    api: Api,
    Access { accounts, site, .. }: Access,
) -> std::io::Result<ServerHandle> {
    let addr = listener.local_addr()?;
    let (stop, stopped) = oneshot::channel::<()>();
    let tls = api.replica.tls().map(|tls| tls.with_site(site.certificate.clone()));
    let accept_on =
        |listener, limit| server::incoming_up_to(listener, limit, tls.clone(), accounts.clone().unwrap_or_default());
    let mut proxy = ProxyServer::start(&api, site.clone(), service_listener.as_ref().map(|it| it.url.clone()))?;
    let mut max_connections = Port::Api.max_connections();
    if let Some(listener) = service_listener {
        let share = (max_connections / 4).min(MAX_SERVICE_CONNECTIONS);
        max_connections -= share;
        proxy.accept(accept_on(listener.socket, share));
    }
    let mut incoming = accept_on(listener, max_connections);
    let start = |name| api.replica.is_secure().then(|| RuntimeGuard::for_users(name)).transpose();
    let runtimes = [start("ares-users")?, start("ares-bulk")?];
    let [user_runtime, bulk_runtime] =
        runtimes.each_ref().map(|runtime| runtime.as_ref().map_or_else(Handle::current, |it| it.handle().clone()));
    let placement = Placement::new(user_runtime.clone(), bulk_runtime);
    if api.replica.is_secure() {
        user_runtime.spawn(api.clone().abort_revoked_calls());
    }
    let (roll, trend, partners) = (api.roll.clone(), api.clone().note_trend(), api.clone().send_summaries());
    let (loans, is_stopping) = (api.clone().run_lending(), api.is_stopping.clone());
    let auth = AuthLayer::of_clients(&api.cluster, &api.join_token, api.replica.applied());
    let auth = if api.replica.is_secure() { auth.authenticating(api.replica.clone()) } else { auth };
    let shared = Arc::new(api.clone());
    let host: Arc<dyn Host> = shared.clone();
    let layers = ServiceBuilder::new()
        .layer_fn(move |inner| Http::new(inner, host.clone(), site.clone()))
        .map_request(with_bearer)
        .layer_fn(|inner| Admission { inner, api: shared.clone(), placement: placement.clone() })
        .layer_fn(|inner| StandardServices::new(inner, shared.clone()))
        .layer_fn(|inner| LeaderProxy::new(inner, shared.clone()))
        .map_response(move |answer| roll.name_in(answer))
        .layer_fn(|inner| DenialCounter::new(inner, shared.clone()))
        .layer(auth);
    let routes = Routes::default()
        .add_service(JobsServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(OverviewsServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(KeyspaceServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(InputsServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(UploadsServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(LocksServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(MetricsServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(ClusterServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(AuditServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(TenantsServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(ReservationsServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(ServicesServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(ReportsServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(InvitationsServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(PeopleServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(ClustersServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(PartnersServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(AgentLogsServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(AgentFilesServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(AgentStepsServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(KvServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(WatchServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(LeaseServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(cluster_server::ClusterServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(MaintenanceServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(AuthServer::new(api.clone()).max_decoding_message_size(MAX_REQUEST))
        .add_service(AgentsServer::new(api).max_decoding_message_size(MAX_REQUEST))
        .prepare();
    let (service, mut servers) = (layers.service(routes), JoinSet::new());
    let [machines, users] = [&Handle::current(), &user_runtime].map(|runtime| {
        let (sender, connections) = mpsc::unbounded_channel();
        let connections = UnboundedReceiverStream::new(connections).map(Ok::<_, std::io::Error>);
        let server = server::builder(KEEP_ALIVE_INTERVAL, KEEP_ALIVE_INTERVAL).accept_http1(true);
        // It shuts down gracefully once the sender is dropped.
        let serving = server.serve_with_incoming_shutdown(service.clone(), connections, std::future::pending::<()>());
        servers.spawn_on(serving, runtime);
        sender
    });
    let accept = async move {
        while let Some(Ok(connection)) = incoming.next().await {
            let server = if connection.is_machine() { &machines } else { &users };
            let _ = server.send(BatchingConnection::new(connection));
        }
    };
    let task = tokio::spawn(async move {
        tokio::select! {
            () = accept => {}
            _ = stopped => {}
            () = trend => {}
            () = partners => {}
            () = loans => {}
        }
        is_stopping.send_replace(true);
        while servers.join_next().await.is_some() {}
        drop(runtimes);
    });
    Ok(ServerHandle { addr, stop: Some(stop), task, proxy })
}
