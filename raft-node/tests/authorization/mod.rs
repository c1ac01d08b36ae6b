//! Every RPC and route, with every kind of credential, on the caller's own objects and on another user's.

mod fixture;
mod origins;
mod services;
mod table;

use std::time::Duration;

use proto::client::CLUSTER;
use proto::{Failure, Rpc, etcdserverpb, v1};
use statemachine::command::SetTenant;
use statemachine::record::Role;
use statemachine::{Command, JobId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use self::table::Access;
use crate::callers::{encrypted_to, run};
use fixture::{Credential, HOUR_MS, Kind, Site, TEAMMATE};

const TIMEOUT: Duration = Duration::from_secs(60);
/// EPOCH_STALE is the refusal for another machine's node.
const DENIED: [&str; 6] =
    ["LOGIN_NEEDED", "ROLE_NEEDED", "JOIN_TOKEN_REFUSED", "TLS_NEEDED", "NOT_OWNER", "EPOCH_STALE"];

/// Whether the credential has this access to alice's objects.
fn allows(access: Access, Credential { kind, name, role, .. }: &Credential) -> bool {
    let is_owner = *name == "alice" && *role >= Role::User;
    let is_own_agent = *name == "alice" && *kind == Kind::Agent;
    match access {
        Access::Public => true,
        Access::AtLeast(needed) => *role >= needed,
        Access::OwnerOr(needed) => is_owner || *role >= needed,
        Access::Readers => is_owner || *name == TEAMMATE && *role >= Role::User || *role >= Role::Operator,
        Access::OwnerOnly => is_owner,
        Access::OwnerOutsideJobs => is_owner && *kind != Kind::JobPass,
        Access::Attempt => is_owner || is_own_agent || *role >= Role::Admin,
        Access::Agents => matches!(kind, Kind::Agent | Kind::Replica | Kind::JoinToken),
        Access::OwnAgent => is_own_agent,
        Access::Replicas => matches!(kind, Kind::Replica | Kind::JoinToken),
        Access::Peers => *kind == Kind::Replica,
        Access::Permit => false,
    }
}

struct Caller<'a> {
    site: &'a Site,
    credential: &'a Credential,
    api: Channel,
    peer: Channel,
}

impl<'a> Caller<'a> {
    fn all(site: &'a Site) -> impl Iterator<Item = Self> {
        site.credentials.iter().map(move |credential| {
            let to = |address: &str| encrypted_to(address, credential.tls.clone());
            Self { site, credential, api: to(&site.running.api_addr), peer: to(&site.running.replica.peer().peer_addr) }
        })
    }

    async fn send(&self, rpc: Rpc, message: impl prost::Message + 'static) -> Result<Streaming<()>, Status> {
        let mut request = Request::new(tokio_stream::once(message));
        let replica = &self.site.running.replica;
        let target = [(CLUSTER, replica.cluster().to_string()), ("ares-replica", replica.id().to_string())];
        for (key, value) in target.iter().chain(&self.credential.header) {
            request.metadata_mut().insert(*key, value.parse().unwrap());
        }
        let mut grpc = Grpc::new(if table::of_rpc(rpc) == Access::Peers { &self.peer } else { &self.api }.clone());
        grpc.ready().await.unwrap();
        let response = grpc.streaming(request, rpc.path().parse().unwrap(), ProstCodec::default());
        Ok(tokio::time::timeout(TIMEOUT, response).await.unwrap()?.into_inner())
    }

    /// Makes the call on an object of alice, or with an empty request if it has no owner.
    async fn call(&self, rpc: Rpc) -> Result<Streaming<()>, Status> {
        use Rpc::*;
        let Site { job_id, token, node_id, .. } = *self.site;
        let (request_id, user, name) = (proto::request_id(), "alice".to_owned(), "lock".to_owned());
        let session = async || self.site.session().await;
        // Requests that begin with the same fields share an arm.
        match rpc {
            JobsCancelJob | JobsKillJob | JobsHoldJob | JobsReleaseJob | JobsRequeueJob | JobsUpdateJob
            | JobsResubmitJob => {
                self.send(rpc, v1::SteerJobRequest { request_id, job_id, user, ..Default::default() }).await
            }
            JobsCancelTasks | JobsHoldTasks | JobsReleaseTasks => {
                self.send(rpc, v1::SteerJobRequest { request_id, job_id, ..Default::default() }).await
            }
            JobsWatchJob => self.send(rpc, v1::WatchJobRequest::of(job_id, true)).await,
            JobsReadJobs => self.send(rpc, v1::ReadJobsRequest { job_ids: vec![job_id] }).await,
            JobsPermitSteps => self.send(rpc, v1::PermitStepsRequest { job_id, ..Default::default() }).await,
            JobsRemoveFiles => {
                let (job_id, paths) = (self.site.ended_job().await, vec![".".to_owned()]);
                self.send(rpc, v1::RemoveFilesRequest { request_id, job_id, paths, ..Default::default() }).await
            }
            JobsPinFiles => {
                let job_id = self.site.ended_job().await;
                self.send(rpc, v1::PinFilesRequest { request_id, job_id, path: name, ..Default::default() }).await
            }
            JobsRecordCheckpoint => {
                self.send(rpc, v1::RecordCheckpointRequest { request_id, token, path: name, step: 1 }).await
            }
            LocksEndSession | LocksAcquire | LocksRelease => {
                self.send(rpc, v1::AcquireRequest { request_id, session_id: session().await, name }).await
            }
            LocksKeepAlive | EtcdLeaseLeaseRevoke | EtcdLeaseLeaseKeepAlive => {
                let mut responses =
                    self.send(rpc, etcdserverpb::LeaseRevokeRequest { id: session().await.cast_signed() }).await?;
                responses.message().await.map(|_| responses)
            }
            AgentsReport | AgentsReportHealth | AgentsReportHistory | AgentsSeek | AgentsPinImage => {
                self.send(rpc, v1::ReportRequest { node_id, epoch: 1, items: vec![] }).await
            }
            AgentsSyncCheckpoints | AgentsSyncJobCheckpoints => {
                self.send(rpc, v1::SyncCheckpointsRequest { node: user, last_removal: Some(0), ..Default::default() })
                    .await
            }
            ServicesDeployService => self.send(rpc, services::deployment(&self.site.service().await, |_| {})).await,
            ServicesRemoveService
            | ServicesRollbackService
            | ServicesCreateServiceToken
            | ServicesRevokeServiceToken => self.send(rpc, services::new_token(&self.site.service().await)).await,
            ServicesTunnel => {
                let target = v1::ForwardTarget { service: self.site.service().await, ..Default::default() };
                self.send(rpc, v1::ForwardChunk { target: Some(target), ..Default::default() }).await
            }
            _ => self.send(rpc, ()).await,
        }
    }
}

fn reason<T>(response: Result<T, Status>) -> String {
    response.err().map(|status| Failure::from(status).reason).unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_rpc_is_authorized_by_the_credential() {
    let site = Site::start().await;
    let wrong = misjudged_rpcs(&site).await;
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    site.running.stop().await;
}

async fn misjudged_rpcs(site: &Site) -> Vec<String> {
    let mut wrong = Vec::new();
    for caller in Caller::all(site) {
        let Credential { kind, name, role, .. } = caller.credential;
        for rpc in Rpc::ALL.iter().copied() {
            let (access, response) = (table::of_rpc(rpc), caller.call(rpc).await.map(drop));
            let is_denied =
                access == Access::Permit && response.is_err() || DENIED.contains(&&*reason(response.clone()));
            if is_denied == allows(access, caller.credential) {
                wrong.push(format!(
                    "{rpc:?} by {kind:?} of {name:?} as {role:?}: {:?}",
                    response.map_err(Failure::from)
                ));
            }
        }
    }
    wrong
}

async fn http(site: &Site, request: &str, header: &str, body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(&site.running.api_addr).await.unwrap();
    let head = format!(
        "{request} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/json\r\n{header}"
    );
    stream.write_all(format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes()).await.unwrap();
    stream
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_is_authorized_by_the_credential() {
    let site = Site::start().await;
    let wrong = misjudged_routes(&site).await;
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    site.running.stop().await;
}

async fn misjudged_routes(site: &Site) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut text = String::new();
    http(site, "GET /openapi.json", "", "").await.read_to_string(&mut text).await.unwrap();
    let document: serde_json::Value = serde_json::from_str(text.split_once("\r\n\r\n").unwrap().1).unwrap();
    let paths = document["paths"].as_object().unwrap();
    let routes = paths.iter().flat_map(|(path, it)| it.as_object().unwrap().keys().map(move |method| (method, path)));
    for (method, path) in routes {
        let (access, body) = table::of_route(method, path);
        let job_id = if path.ends_with("/resubmit") { site.ended_job().await } else { site.job_id };
        let path = path.replace("{id}", &job_id.to_string()).replace("{name}", "alice").replace("{index}", "0");
        let path = path.replace("{digest}", &"0".repeat(64)).replace("{token}", "ci");
        let path = path.replace("/v1/files", "/v1/files?name=none");
        let request = format!("{} {}", method.to_uppercase(), path.replace("{path}", "file"));
        for credential in site.credentials.iter().filter(|it| !matches!(it.kind, Kind::Agent | Kind::Replica)) {
            let Credential { kind, name, role, header, .. } = credential;
            let header = header.as_ref().map(|(key, value)| format!("{key}: {value}\r\n")).unwrap_or_default();
            if path.starts_with("/v1/services/") {
                site.service().await;
            }
            let mut response = http(site, &request, &header, body).await;
            let mut line = *b"HTTP/1.1 000";
            tokio::time::timeout(TIMEOUT, response.read_exact(&mut line)).await.unwrap().unwrap();
            if (line.ends_with(b"401") || line.ends_with(b"403")) == allows(access, credential) {
                wrong.push(format!("{request} by {kind:?} of {name:?} as {role:?}: {}", line.escape_ascii()));
            }
        }
    }
    wrong
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_credential_of_an_admin_has_no_operator_privileges() {
    let site = Site::start().await;
    let (members, default_limit_ms) = (Some(vec!["carol".into()]), Some(HOUR_MS));
    let closed = SetTenant { name: "default".into(), members, default_limit_ms, ..Default::default() };
    run(&site.running, Command::SetTenant(closed.into())).await;
    let job_id = site.job_id;
    let update =
        |ms| v1::UpdateJobRequest { request_id: proto::request_id(), job_id, limit_ms: Some(ms), ..Default::default() };
    let body = v1::Body { argv: vec!["true".into()], ..Default::default() };
    let submit = || v1::SubmitJobRequest::new(v1::JobSpec { body: Some(body.clone()), ..Default::default() }, "");
    let own_ms = site.running.replica.state().jobs.get(&JobId(job_id)).unwrap().value.spec.limit_ms;
    for (role, extension, submission, limit_ms) in
        [(Role::User, "ROLE_NEEDED", "TENANT_DENIED", own_ms), (Role::Operator, "", "", 0)]
    {
        for caller in Caller::all(&site).filter(|it| (it.credential.name, it.credential.role) == ("alice", role)) {
            assert_eq!(reason(caller.send(Rpc::JobsUpdateJob, update(9 * HOUR_MS)).await), extension);
            assert_eq!(reason(caller.send(Rpc::JobsUpdateJob, update(0)).await), extension);
            assert_eq!(site.running.replica.state().jobs.get(&JobId(job_id)).unwrap().value.spec.limit_ms, limit_ms);
            for rpc in [Rpc::JobsSubmitJob, Rpc::JobsPreviewJob] {
                assert_eq!(reason(caller.send(rpc, submit()).await), submission, "{rpc:?}");
            }
            assert_eq!(reason(caller.call(Rpc::JobsResubmitJob).await), submission);
            assert_eq!(reason(caller.call(Rpc::ServicesDeployService).await), submission);
        }
    }
    site.running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_teammates_permit_is_for_reading_and_ends_with_the_membership() {
    let site = Site::start().await;
    let teammate = site.credentials.iter().find(|it| (it.name, it.role) == (TEAMMATE, Role::User)).unwrap();
    let mut request = Request::new(v1::WatchJobRequest::of(site.job_id, true));
    let (key, value) = teammate.header.as_ref().unwrap();
    request.metadata_mut().insert(*key, value.parse().unwrap());
    let mut jobs = v1::jobs_client::JobsClient::new(encrypted_to(&site.running.api_addr, teammate.tls.clone()));
    let job = jobs.watch_job(request).await.unwrap().into_inner().message().await.unwrap().unwrap();
    let terms: v1::PermitTerms = prost::Message::decode(job.permit.unwrap().terms).unwrap();
    let grant = terms.grant.unwrap();
    // Agents take input only with a grant that has no tenant.
    assert_eq!((job.is_shared, terms.steps, grant.tenant.as_str()), (true, false, "default"));

    let agent = site.credentials.iter().find(|it| it.kind == Kind::Agent).unwrap();
    let mut agents = v1::agents_client::AgentsClient::new(encrypted_to(&site.running.api_addr, agent.tls.clone()));
    for (members, is_revoked) in [("+carol", false), ("-tess", true)] {
        let set = SetTenant { name: "default".into(), members: Some(vec![members.into()]), ..Default::default() };
        run(&site.running, Command::SetTenant(set.into())).await;
        let reply = agents.check_grants(v1::CheckGrantsRequest { grants: vec![grant.clone()] }).await.unwrap();
        assert_eq!(reply.into_inner().revoked, [is_revoked]);
    }
    site.running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_checkpoint_requests_do_not_grow_the_raft_log() {
    let site = Site::start().await;
    let caller = Caller::all(&site).find(|caller| caller.credential.name == "mallory").unwrap();
    let index = || site.running.replica.with_state(|state| state.meta.applied.index);
    let before = index();
    for token in 1..=50 {
        let request = v1::RecordCheckpointRequest { request_id: proto::request_id(), token, path: "x".into(), step: 0 };
        caller.send(Rpc::JobsRecordCheckpoint, request).await.unwrap_err();
    }
    assert!(index() < before + 10, "only ticks and the audit log's summary");
    site.running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_ends_when_its_token_is_replaced_by_one_of_the_same_name() {
    let mut site = Site::start().await;
    let caller =
        Caller::all(&site).find(|it| (it.credential.name, it.credential.role) == ("alice", Role::Admin)).unwrap();
    let mut updates = caller.call(Rpc::JobsWatchJob).await.unwrap();
    let _connection = caller.api;
    run(&site.running, Command::RevokeToken { name: "alice-admin".into() }).await;
    site.add_token("alice", Role::Admin).await;
    let end = async { while let Ok(Some(_)) = updates.message().await {} };
    tokio::time::timeout(TIMEOUT, end).await.expect("the stream ends");
    site.running.stop().await;
}
