//! The typed client: it finds the leader through any replica's address, follows leader changes, and repeats a call with
//! the same request id until it is answered or its deadline passes. The caller makes the request and its id.

mod attempts;
mod identity;
mod submissions;

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use prost::bytes::Bytes;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Code, Response, Status};
use trust::{AccessToken, Ca, Role, Tls};

use attempts::Attempts;
pub use attempts::classify;
use identity::ascii;
pub use identity::{CA, CALLER, CLUSTER, Identity, JOIN_TOKEN, PASS_ON, PROVEN, Transport, USER};

use crate::error::Error;
use crate::members::Members;
use crate::reason;
use crate::v1;
use crate::wire::Channel;

/// How long calls may take.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// One call with all its attempts.
    pub call: Duration,
    /// One attempt at one replica.
    pub attempt: Duration,
}

impl Default for Patience {
    fn default() -> Self {
        Self { call: Duration::from_secs(15), attempt: Duration::from_secs(5) }
    }
}

/// A client of one cluster. Cloning shares connections and the known leader.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    pub patience: Patience,
    /// Called once for a call that got no answer for 2 s: the address, and how long the call may still take.
    pub on_silence: Option<fn(&str, Duration)>,
    /// Called with a given address that answers for another cluster, while the known cluster still answers at another
    /// given address.
    pub on_stranger: Option<fn(&str)>,
    /// Called once for a call whose token or pass no replica knows any more: a new one, if there is one.
    pub on_ended: Option<fn() -> Option<AccessToken>>,
    /// Whether a client that knows no CA takes over the one that an answer names: see [`Client::note_ca`].
    pub takes_ca: bool,
    /// See [`Client::staying`].
    stays: bool,
    /// See [`Client::doubling_to`].
    longest_attempt: Duration,
}

struct Shared {
    servers: Vec<String>,
    /// Called when the cluster's members change. `None`: the client asks only the given replicas and the leaders that
    /// they name.
    keep: Option<Keep>,
    known: Mutex<Known>,
}

/// Stores the members of the cluster for the next client.
pub type Keep = Box<dyn Fn(&Members) + Send + Sync>;

/// For this long a silent address is asked after all others.
const SILENT_FOR: Duration = Duration::from_secs(30);
/// After this long a client tries an unreachable leader again; until then other replicas forward its calls.
const UNREACHED_FOR: Duration = Duration::from_secs(300);

#[derive(Default)]
struct Known {
    identity: Identity,
    channels: BTreeMap<(String, Role), Channel>,
    leader: Option<String>,
    /// A leader that other replicas name but that this client can't reach, and when that was noticed.
    unreached: Option<(String, Instant)>,
    members: Option<Members>,
    /// The cluster that has answered this client, in hex. Its ids of jobs mean other jobs in another one, so the client stays with it.
    answered: Option<String>,
    /// Addresses that did not answer, and when that was noticed.
    silent: BTreeMap<String, Instant>,
    /// Where the next read begins, so that reads spread over the replicas.
    next_read: usize,
    /// The same for the output of jobs in a partner cluster.
    next_abroad: usize,
}

impl Client {
    /// `servers`: `host:port` of one replica or more. No connection is made before the first call.
    pub fn new(servers: Vec<String>, identity: Identity) -> Self {
        Self::with(servers, identity, None, None)
    }

    /// A client that follows its cluster: it learns the other replicas from each answer, and asks them once the given
    /// ones fail. `members`: what an earlier client stored.
    pub fn following(servers: Vec<String>, identity: Identity, members: Option<Members>, keep: Keep) -> Self {
        Self::with(servers, identity, members, Some(keep))
    }

    fn with(servers: Vec<String>, identity: Identity, members: Option<Members>, keep: Option<Keep>) -> Self {
        let known = Known { identity, members, ..Known::default() };
        let shared = Shared { servers, keep, known: Mutex::new(known) };
        Self {
            shared: Arc::new(shared),
            patience: Patience::default(),
            on_silence: None,
            on_stranger: None,
            on_ended: None,
            takes_ca: false,
            stays: false,
            longest_attempt: Duration::ZERO,
        }
    }

    /// The same client with other patience.
    pub fn with_patience(&self, patience: Patience) -> Self {
        Self { patience, ..self.clone() }
    }

    /// The same client, whose attempts get twice the time after each that used up its own, up to `longest_attempt`.
    pub fn doubling_to(self, longest_attempt: Duration) -> Self {
        Self { longest_attempt, ..self }
    }

    /// The same client, whose questions don't go to the replicas in turn but where its changes go. A short program then needs one
    /// connection, and the pages of a list come from the replica that has prepared them.
    pub fn staying(&self) -> Self {
        Self { stays: true, ..self.clone() }
    }

    /// The given replicas, then the other known ones.
    pub fn servers(&self) -> Vec<String> {
        let mut servers = self.shared.servers.clone();
        let known = self.known();
        let learned = known.members.iter().flat_map(|members| &members.servers);
        servers.extend(learned.filter(|server| !self.shared.servers.contains(server)).cloned());
        servers
    }

    /// The replicas by the addresses that the cluster tells; the given ones until it has answered.
    pub fn members(&self) -> Vec<String> {
        let told = self.known().members.as_ref().map(|members| members.servers.clone());
        told.unwrap_or_else(|| self.shared.servers.clone())
    }

    /// Whether the client talks over TLS, to a secure cluster.
    pub fn is_encrypted(&self) -> bool {
        self.known().identity.tls.is_some()
    }

    /// Sets the identity for all later calls. Connections stay as they are.
    pub fn introduce(&self, identity: Identity) {
        let mut known = self.known();
        let tls = known.identity.tls.take();
        known.identity = identity.trusting(tls);
    }

    /// Shows this token from now on.
    fn hold(&self, token: &AccessToken) {
        let mut known = self.known();
        known.identity = std::mem::take(&mut known.identity).holding(token);
    }

    /// Takes over the CA that an answer in plaintext names. A secure cluster gives such answers on the replica's own
    /// machine alone, where the kernel vouches for the replica; all other machines are called with TLS from then on. The
    /// connection to this address stays as it is.
    pub fn note_ca(&self, addr: &str, answer: &MetadataMap) {
        let mut known = self.known();
        if !self.takes_ca || known.identity.tls.is_some() {
            return;
        }
        let named = answer.get(CA).and_then(|ca| ca.to_str().ok()?.parse::<Ca>().ok());
        let Some(tls) = named.and_then(|ca| Tls::of_client(ca).ok()) else { return };
        known.identity.tls = Some(tls);
        known.channels.retain(|(to, _), _| to == addr);
    }

    /// Takes over the members that a replica names, if they are newer than the known ones.
    pub fn learn(&self, members: Members) {
        let Some(keep) = &self.shared.keep else { return };
        let mut known = self.known();
        if members.replaces(known.members.as_ref()) {
            keep(&members);
            known.members = Some(members);
        }
    }

    /// Calls none of these replicas any more: a secure cluster has removed them.
    pub fn shut_out(&self, replicas: &[Bytes]) {
        let mut known = self.known();
        let Some(tls) = known.identity.tls.clone().filter(|_| !replicas.is_empty()) else { return };
        if tls.shut_out(replicas.iter().filter_map(|key| <[u8; 32]>::try_from(key.as_ref()).ok())) {
            // New connections show whom they reach.
            known.channels.clear();
        }
    }

    /// Marks an address as silent, for callers that notice it outside of a call: it is asked after all others for some
    /// time.
    pub fn found_silent(&self, addr: &str) {
        let mut known = self.known();
        known.silent.insert(addr.to_owned(), Instant::now());
        known.leader.take_if(|leader| leader == addr);
    }

    /// The last leader that answered, `host:port`.
    pub fn leader(&self) -> Option<String> {
        self.known().leader.clone()
    }

    /// Calls the leader, with retries: the request must carry a request id or be idempotent.
    pub async fn leader_call<T, F, Fut>(&self, call: F) -> Result<T, Error>
    where
        F: Fn(Transport) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        Attempts::new(self, self.leader(), 0, true).run(call).await
    }

    /// Calls any replica; after a failure, the next one.
    pub async fn read_call<T, F, Fut>(&self, call: F) -> Result<T, Error>
    where
        F: Fn(Transport) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        if self.stays {
            return Attempts::new(self, self.leader(), 0, false).run(call).await;
        }
        let start = {
            let mut known = self.known();
            known.next_read = known.next_read.wrapping_add(1);
            known.next_read
        };
        Attempts::new(self, None, start, false).run(call).await
    }

    /// A transport to one replica, connected when it is first used.
    pub fn transport(&self, addr: &str) -> Result<Transport, Error> {
        self.transport_to(addr, Role::Replica, (false, None), !self.shared.servers.iter().any(|given| given == addr))
    }

    /// The same for an agent's own port.
    pub fn transport_to_agent(&self, addr: &str) -> Result<Transport, Error> {
        let Some(machine) = crate::abroad::header(addr) else {
            return self.transport_to(addr, Role::Agent, (false, None), true);
        };
        // A partner's machine, through one replica after the other.
        let (silent, mut servers) = (self.silent(), self.servers());
        if servers.iter().any(|server| !silent.contains(server)) {
            servers.retain(|server| !silent.contains(server));
        }
        let turn = {
            let mut known = self.known();
            known.next_abroad = known.next_abroad.wrapping_add(1);
            known.next_abroad - 1
        };
        let server = servers.iter().cycle().nth(turn % servers.len().max(1)).map_or("", String::as_str);
        self.transport_to(server, Role::Replica, (false, ascii("machine", machine)?), true)
    }

    /// `known_only`: name the known cluster, so that another cluster that took over the address refuses the call.
    fn transport_to(
        &self,
        addr: &str,
        role: Role,
        (passed_on, abroad): (bool, Option<AsciiMetadataValue>),
        known_only: bool,
    ) -> Result<Transport, Error> {
        let mut known = self.known();
        let to = (addr.to_owned(), role);
        let channel = match known.channels.get(&to) {
            Some(channel) => channel.clone(),
            None => {
                let channel = connect_lazy(addr, known.identity.tls.clone().map(|tls| (tls, role)))?;
                known.channels.insert(to, channel.clone());
                channel
            }
        };
        let mut identity = Identity { passed_on, abroad, ..known.identity.clone() };
        if role == Role::Agent {
            // A machine that runs jobs could call with them in the person's name.
            (identity.token, identity.join_token) = (None, None);
        }
        if let Some(cluster) = known.answered.as_ref().filter(|_| known_only && identity.cluster.is_none()) {
            identity.cluster = ascii("cluster id", cluster)?;
        }
        if let Some(members) = known.members.as_ref().filter(|_| known_only)
            && (members.servers.iter().chain(&self.shared.servers)).any(|server| server == addr)
        {
            identity.cluster = identity.cluster.or(ascii("cluster id", &members.cluster)?);
        }
        Ok(Transport { channel, identity })
    }

    /// Whether the known cluster answers at another given address.
    async fn lives_beside(&self, stranger: &str) -> bool {
        const PATIENCE: Duration = Duration::from_secs(1);
        for server in self.shared.servers.iter().filter(|server| *server != stranger) {
            let Ok(transport) = self.transport_to(server, Role::Replica, (false, None), true) else { continue };
            let mut replica = v1::cluster_client::ClusterClient::new(transport);
            if matches!(tokio::time::timeout(PATIENCE, replica.status(v1::StatusRequest {})).await, Ok(Ok(_))) {
                return true;
            }
        }
        false
    }

    /// Whether calls should ask followers to forward them to the leader.
    fn needs_relay(&self) -> bool {
        let mut known = self.known();
        known.unreached.take_if(|(_, since)| since.elapsed() >= UNREACHED_FOR);
        known.unreached.is_some()
    }

    fn silent(&self) -> Vec<String> {
        let mut known = self.known();
        known.silent.retain(|_, since| since.elapsed() < SILENT_FOR);
        known.silent.keys().cloned().collect()
    }

    /// A replica that answers is not silent, and names its members.
    fn note_answer(&self, addr: &str, answer: &MetadataMap) {
        if answer.is_empty() {
            return;
        }
        self.known().silent.remove(addr);
        if self.shared.keep.is_some()
            && let Some(members) = Members::of(answer)
        {
            self.learn(members);
        }
    }

    /// Notes the cluster of the first call that succeeded.
    fn note_success(&self, answer: &MetadataMap) {
        let mut known = self.known();
        if known.answered.is_none() {
            known.answered = Members::of(answer).map(|members| members.cluster);
        }
    }

    fn known(&self) -> std::sync::MutexGuard<'_, Known> {
        self.shared.known.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

/// Whether the transport's message means that the request was never sent: connection refused or timed out, or the name
/// did not resolve.
pub fn never_connected(message: &str) -> bool {
    ["tcp connect error", "dns error", "tls connect error"].iter().any(|error| message.contains(error))
}

/// Whether the transport's message tells of a program that answered, and can't be this cluster's replica.
fn has_met(message: &str) -> bool {
    message.contains("tls connect error")
}

fn connect_lazy(addr: &str, tls: Option<(Tls, Role)>) -> Result<Channel, Error> {
    Channel::lazy(addr, Duration::from_millis(1_000), tls).map_err(|_| Error::Refused {
        reason: reason::INVALID_ARGUMENT.name.to_owned(),
        code: Code::InvalidArgument,
        message: format!("{addr:?} is no address: write host:port"),
        retry_after: None,
    })
}

// The request is passed by reference, since each attempt clones it anyway. The future of a call has some kilobytes and
// would be copied into each future around it, so it is boxed.
macro_rules! calls {
    ($($(#[$doc:meta])* $via:ident $method:ident($client:path, $request:ty) -> $reply:ty;)*) => {
        impl Client {
            $($(#[$doc])*
            pub async fn $method(&self, request: impl Borrow<$request>) -> Result<$reply, Error> {
                self.$via(|transport| {
                    let request = request.borrow().clone();
                    Box::pin(async move { <$client>::new(transport).max_decoding_message_size(MAX_MESSAGE).$method(request).await })
                }).await
            })*
        }
    };
}

/// Largest message that a client accepts, in bytes.
pub const MAX_MESSAGE: usize = 16 << 20;

calls! {
    leader_call cancel_job(v1::jobs_client::JobsClient<Transport>, v1::CancelJobRequest) -> v1::CancelJobReply;
    leader_call hold_tasks(v1::jobs_client::JobsClient<Transport>, v1::SteerTasksRequest) -> v1::SteerJobReply;
    leader_call release_tasks(v1::jobs_client::JobsClient<Transport>, v1::SteerTasksRequest) -> v1::SteerJobReply;
    leader_call cancel_tasks(v1::jobs_client::JobsClient<Transport>, v1::CancelTasksRequest) -> v1::CancelTasksReply;
    leader_call hold_job(v1::jobs_client::JobsClient<Transport>, v1::SteerJobRequest) -> v1::SteerJobReply;
    leader_call release_job(v1::jobs_client::JobsClient<Transport>, v1::SteerJobRequest) -> v1::SteerJobReply;
    leader_call requeue_job(v1::jobs_client::JobsClient<Transport>, v1::SteerJobRequest) -> v1::SteerJobReply;
    leader_call update_job(v1::jobs_client::JobsClient<Transport>, v1::UpdateJobRequest) -> v1::UpdateJobReply;
    leader_call resubmit_job(v1::jobs_client::JobsClient<Transport>, v1::ResubmitJobRequest) -> v1::SubmitJobReply;
    leader_call record_checkpoint(v1::jobs_client::JobsClient<Transport>, v1::RecordCheckpointRequest) -> v1::RecordCheckpointReply;
    read_call get_job(v1::jobs_client::JobsClient<Transport>, v1::GetJobRequest) -> v1::Job;
    read_call why_job(v1::jobs_client::JobsClient<Transport>, v1::WhyJobRequest) -> v1::Why;
    read_call preview_job(v1::jobs_client::JobsClient<Transport>, v1::SubmitJobRequest) -> v1::Why;
    read_call list_jobs(v1::jobs_client::JobsClient<Transport>, v1::ListJobsRequest) -> v1::ListJobsReply;
    read_call list_tasks(v1::jobs_client::JobsClient<Transport>, v1::ListTasksRequest) -> v1::ListTasksReply;
    read_call watch_job(v1::jobs_client::JobsClient<Transport>, v1::WatchJobRequest) -> tonic::Streaming<v1::Job>;
    read_call permit_steps(v1::jobs_client::JobsClient<Transport>, v1::PermitStepsRequest) -> v1::PermitStepsReply;
    read_call get_overview(v1::overviews_client::OverviewsClient<Transport>, v1::GetOverviewRequest) -> v1::Overview;
    read_call get(v1::keyspace_client::KeyspaceClient<Transport>, v1::GetRequest) -> v1::GetReply;
    read_call watch(v1::keyspace_client::KeyspaceClient<Transport>, v1::WatchRequest) -> tonic::Streaming<v1::WatchReply>;
    leader_call open_session(v1::locks_client::LocksClient<Transport>, v1::OpenSessionRequest) -> v1::OpenSessionReply;
    leader_call keep_alive(v1::locks_client::LocksClient<Transport>, v1::KeepAliveRequest) -> v1::KeepAliveReply;
    leader_call end_session(v1::locks_client::LocksClient<Transport>, v1::EndSessionRequest) -> v1::EndSessionReply;
    leader_call acquire(v1::locks_client::LocksClient<Transport>, v1::AcquireRequest) -> v1::AcquireReply;
    read_call validate(v1::locks_client::LocksClient<Transport>, v1::ValidateRequest) -> v1::ValidateReply;
    leader_call release(v1::locks_client::LocksClient<Transport>, v1::ReleaseRequest) -> v1::ReleaseReply;
    read_call status(v1::cluster_client::ClusterClient<Transport>, v1::StatusRequest) -> v1::StatusReply;
    leader_call add_replica(v1::cluster_client::ClusterClient<Transport>, v1::AddReplicaRequest) -> v1::AddReplicaReply;
    leader_call promote_replica(v1::cluster_client::ClusterClient<Transport>, v1::ReplicaRequest) -> v1::ReplicaReply;
    leader_call remove_replica(v1::cluster_client::ClusterClient<Transport>, v1::ReplicaRequest) -> v1::ReplicaReply;
    leader_call transfer_leader(v1::cluster_client::ClusterClient<Transport>, v1::ReplicaRequest) -> v1::ReplicaReply;
    leader_call level(v1::cluster_client::ClusterClient<Transport>, v1::LevelRequest) -> v1::LevelReply;
    leader_call confirm_dead(v1::cluster_client::ClusterClient<Transport>, v1::ConfirmDeadRequest) -> v1::ConfirmDeadReply;
    leader_call set_node_admin(v1::cluster_client::ClusterClient<Transport>, v1::SetNodeAdminRequest) -> v1::SetNodeAdminReply;
    leader_call set_gpu_admin(v1::cluster_client::ClusterClient<Transport>, v1::SetGpuAdminRequest) -> v1::SetGpuAdminReply;
    leader_call set_tenant(v1::tenants_client::TenantsClient<Transport>, v1::SetTenantRequest) -> v1::SetTenantReply;
    leader_call remove_tenant(v1::tenants_client::TenantsClient<Transport>, v1::RemoveTenantRequest) -> v1::RemoveTenantReply;
    read_call list_tenants(v1::tenants_client::TenantsClient<Transport>, v1::ListTenantsRequest) -> v1::ListTenantsReply;
    leader_call set_priority(v1::tenants_client::TenantsClient<Transport>, v1::SetPriorityRequest) -> v1::SetPriorityReply;
    leader_call set_policy(v1::tenants_client::TenantsClient<Transport>, v1::SetPolicyRequest) -> v1::SetPolicyReply;
    read_call get_policy(v1::tenants_client::TenantsClient<Transport>, v1::GetPolicyRequest) -> v1::Policy;
    leader_call set_license(v1::tenants_client::TenantsClient<Transport>, v1::SetLicenseRequest) -> v1::SetLicenseReply;
    read_call list_licenses(v1::tenants_client::TenantsClient<Transport>, v1::ListLicensesRequest) -> v1::ListLicensesReply;
    leader_call set_partition(v1::tenants_client::TenantsClient<Transport>, v1::SetPartitionRequest) -> v1::SetPartitionReply;
    read_call list_partitions(v1::tenants_client::TenantsClient<Transport>, v1::ListPartitionsRequest) -> v1::ListPartitionsReply;
    leader_call remove_priority(v1::tenants_client::TenantsClient<Transport>, v1::RemovePriorityRequest) -> v1::RemovePriorityReply;
    read_call list_priorities(v1::tenants_client::TenantsClient<Transport>, v1::ListPrioritiesRequest) -> v1::ListPrioritiesReply;
    leader_call create_reservation(v1::reservations_client::ReservationsClient<Transport>, v1::CreateReservationRequest) -> v1::CreateReservationReply;
    leader_call delete_reservation(v1::reservations_client::ReservationsClient<Transport>, v1::DeleteReservationRequest) -> v1::DeleteReservationReply;
    read_call list_reservations(v1::reservations_client::ReservationsClient<Transport>, v1::ListReservationsRequest) -> v1::ListReservationsReply;
    read_call get_usage(v1::reports_client::ReportsClient<Transport>, v1::GetUsageRequest) -> v1::UsageReport;
    leader_call get_idle(v1::reports_client::ReportsClient<Transport>, v1::GetIdleRequest) -> v1::IdleReport;
    read_call get_service(v1::reports_client::ReportsClient<Transport>, v1::GetServiceRequest) -> v1::ServiceReport;
    leader_call mark_state(v1::audit_client::AuditClient<Transport>, v1::MarkStateRequest) -> v1::MarkStateReply;
    read_call save_snapshot(v1::audit_client::AuditClient<Transport>, v1::SaveSnapshotRequest) -> tonic::Streaming<v1::SnapshotPart>;
    read_call list_records(v1::audit_client::AuditClient<Transport>, v1::ListRecordsRequest) -> v1::ListRecordsReply;
    leader_call register(v1::agents_client::AgentsClient<Transport>, v1::RegisterRequest) -> v1::RegisterReply;
    leader_call report(v1::agents_client::AgentsClient<Transport>, v1::ReportRequest) -> v1::ReportReply;
    leader_call report_health(v1::agents_client::AgentsClient<Transport>, v1::ReportHealthRequest) -> v1::ReportHealthReply;
    read_call list_people(v1::people_client::PeopleClient<Transport>, v1::ListPeopleRequest) -> v1::ListPeopleReply;
    leader_call set_person(v1::people_client::PeopleClient<Transport>, v1::SetPersonRequest) -> v1::SetPersonReply;
    read_call list_tokens(v1::people_client::PeopleClient<Transport>, v1::ListTokensRequest) -> v1::ListTokensReply;
    leader_call create_token(v1::people_client::PeopleClient<Transport>, v1::CreateTokenRequest) -> v1::CreateTokenReply;
    leader_call revoke_token(v1::people_client::PeopleClient<Transport>, v1::RevokeTokenRequest) -> v1::RevokeTokenReply;
    leader_call invite(v1::invitations_client::InvitationsClient<Transport>, v1::InviteRequest) -> v1::InviteReply;
    leader_call accept(v1::invitations_client::InvitationsClient<Transport>, v1::AcceptRequest) -> v1::AcceptReply;
    leader_call accept_login(v1::invitations_client::InvitationsClient<Transport>, v1::AcceptLoginRequest) -> v1::AcceptLoginReply;
    read_call renew(v1::invitations_client::InvitationsClient<Transport>, v1::RenewRequest) -> v1::RenewReply;
    leader_call fetch_bodies(v1::agents_client::AgentsClient<Transport>, v1::FetchBodiesRequest) -> v1::FetchBodiesReply;
    leader_call seek(v1::agents_client::AgentsClient<Transport>, v1::SeekRequest) -> v1::SeekReply;
    leader_call list_clusters(v1::clusters_client::ClustersClient<Transport>, v1::ListClustersRequest) -> v1::ListClustersReply;
    leader_call set_cluster(v1::clusters_client::ClustersClient<Transport>, v1::SetClusterRequest) -> v1::ClusterReply;
    leader_call invite_cluster(v1::clusters_client::ClustersClient<Transport>, v1::InviteClusterRequest) -> v1::InviteClusterReply;
    leader_call join_cluster(v1::clusters_client::ClustersClient<Transport>, v1::JoinClusterRequest) -> v1::ClusterReply;
    leader_call leave_cluster(v1::clusters_client::ClustersClient<Transport>, v1::LeaveClusterRequest) -> v1::LeaveClusterReply;
    leader_call host_cluster(v1::clusters_client::ClustersClient<Transport>, v1::HostClusterRequest) -> v1::ClusterReply;
    leader_call write_off_cluster(v1::clusters_client::ClustersClient<Transport>, v1::WriteOffClusterRequest) -> v1::WriteOffClusterReply;
    read_call find_guest(v1::clusters_client::ClustersClient<Transport>, v1::FindGuestRequest) -> v1::FindGuestReply;
    leader_call ask_elsewhere(v1::clusters_client::ClustersClient<Transport>, v1::AskElsewhereRequest) -> v1::AskElsewhereReply;
    leader_call list_jobs_elsewhere(v1::clusters_client::ClustersClient<Transport>, v1::ListJobsElsewhereRequest) -> v1::ListJobsReply;
    leader_call meet(v1::partners_client::PartnersClient<Transport>, v1::MeetRequest) -> v1::ClusterSummary;
    leader_call tell(v1::partners_client::PartnersClient<Transport>, v1::TellRequest) -> v1::ClusterSummary;
    leader_call depart(v1::partners_client::PartnersClient<Transport>, v1::DepartRequest) -> v1::DepartReply;
    leader_call settle(v1::partners_client::PartnersClient<Transport>, v1::SettleRequest) -> v1::Statement;
    read_call read_guest_log(v1::partners_client::PartnersClient<Transport>, v1::ReadGuestLogRequest) -> tonic::Streaming<v1::LogChunk>;
    read_call fetch_guest_files(v1::partners_client::PartnersClient<Transport>, v1::FetchGuestFilesRequest) -> tonic::Streaming<v1::FilePiece>;
    read_call estimate(v1::partners_client::PartnersClient<Transport>, v1::EstimateRequest) -> v1::StartElsewhere;
    read_call glance(v1::partners_client::PartnersClient<Transport>, v1::GlanceRequest) -> v1::ListJobsReply;
}

/// A fresh request id: 16 bytes of a UUIDv7.
pub fn request_id() -> Bytes {
    Bytes::copy_from_slice(uuid::Uuid::now_v7().as_bytes())
}

impl v1::SubmitJobRequest {
    /// A submission with a fresh request id.
    pub fn new(job: v1::JobSpec, user: impl Into<String>) -> Self {
        Self { request_id: request_id(), job: Some(Box::new(job)), user: user.into() }
    }
}

/// A request id as users see it; empty for bytes that are none.
pub fn request_text(id: &[u8]) -> String {
    uuid::Uuid::from_slice(id).map(|id| id.to_string()).unwrap_or_default()
}

#[cfg(test)]
mod tests;
