//! etcd's membership, status and authentication RPCs.

use std::fs;
use std::path::Path;

use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::auth_server::Auth;
use proto::etcdserverpb::cluster_server::Cluster;
use proto::etcdserverpb::maintenance_server::Maintenance;
use proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, AuthenticateRequest, AuthenticateResponse, Member,
    MemberListRequest, MemberListResponse, StatusRequest, StatusResponse,
};
use tonic::{Request, Response, Status};

use super::signed;
use crate::api::Api;
use crate::auth::authenticate::PresentedCredentials;

/// The etcd version to report, from which clients infer the supported features.
const VERSION: &str = "3.4.0";

#[tonic::async_trait]
impl Cluster for Api {
    /// Works without a quorum, since clients use it to find one.
    async fn member_list(&self, _: Request<MemberListRequest>) -> Result<Response<MemberListResponse>, Status> {
        let scheme = if self.replica.is_secure() { "https" } else { "http" };
        let members = self.replica.members().into_iter().map(|member| Member {
            id: member.id,
            // As `ares cluster members` shows it; etcd's clients print the id in hex.
            name: member.id.to_string(),
            peer_urls: vec![format!("{scheme}://{}", member.peer.peer_addr)],
            client_urls: vec![format!("{scheme}://{}", member.peer.api_addr)],
            is_learner: !member.voter,
        });
        Ok(Response::new(MemberListResponse { header: self.header(self.newest()), members: members.collect() }))
    }
}

#[tonic::async_trait]
impl Maintenance for Api {
    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        if request.get_ref().action() != AlarmAction::Get {
            return Err(Status::unimplemented("alarms come and go with their causes"));
        }
        let full = AlarmMember { member_id: self.replica.id(), alarm: AlarmType::Nospace.into() };
        let alarms = self.replica.disk_full().then_some(full).into_iter().collect();
        Ok(Response::new(AlarmResponse { header: self.header(self.newest()), alarms }))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let metrics = self.replica.metrics();
        let image = self.replica.image().map(|image| image.dir().to_owned());
        let bytes = tokio::task::spawn_blocking(move || image.map_or(0, |dir| bytes_below(&dir)));
        let db_size = signed(bytes.await.unwrap_or(0));
        let no_leader = metrics.leader.is_none().then_some("etcdserver: no leader");
        let errors = no_leader.into_iter().chain(metrics.disk_full.then_some("the disk is full"));
        Ok(Response::new(StatusResponse {
            header: self.header(self.newest()),
            version: VERSION.to_owned(),
            db_size,
            leader: metrics.leader.as_ref().map_or(0, |(id, _)| *id),
            raft_index: metrics.committed_index,
            raft_term: metrics.term,
            raft_applied_index: metrics.applied_index,
            errors: errors.map(str::to_owned).collect(),
            db_size_in_use: db_size,
            is_learner: metrics.role == "LEARNER",
        }))
    }
}

#[tonic::async_trait]
impl Auth for Api {
    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        if !self.replica.is_secure() {
            return Err(Status::failed_precondition("etcdserver: authentication is not enabled"));
        }
        let AuthenticateRequest { name, password } = request.into_inner();
        let shown = PresentedCredentials::of_token(&password);
        let person = self.replica.look_now(|state, now_ms| shown.authenticate(state, now_ms));
        if person.is_ok_and(|person| person.name == name) {
            return Ok(Response::new(AuthenticateResponse { header: self.header(self.newest()), token: password }));
        }
        Err(Status::invalid_argument("etcdserver: authentication failed, invalid user ID or password"))
    }
}

/// Bytes of all files below a directory, as far as it can be read.
fn bytes_below(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let bytes = entries.map(|entry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_below(&entry.path()),
        Ok(found) => found.len(),
        Err(_) => 0,
    });
    bytes.sum()
}
