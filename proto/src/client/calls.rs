//! One method for each RPC. A request is encoded once, and the retry loop and tonic's client see only bytes. So they are
//! compiled once, here, and not for every RPC in every crate that calls it.

use std::borrow::Borrow;

use futures::FutureExt;
use futures::future::BoxFuture;
use prost::Message;
use prost::bytes::Bytes;
use tokio::sync::mpsc;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Streaming};

use super::{Client, MAX_MESSAGE, Target, Transport};
use crate::codec::{PreEncoded, Raw, decoder};
use crate::error::Error;
use crate::rpc::{Method, methods};
use crate::{Rpc, tunnel, v1};

/// A transport is always ready, so callers skip `Grpc::ready`.
fn grpc(transport: Transport) -> Grpc<Transport> {
    Grpc::new(transport).max_decoding_message_size(MAX_MESSAGE)
}

impl Client {
    pub(crate) async fn unary<Q: Message, R: Message + Default>(
        &self,
        target: Target,
        method: Method<Q, R>,
        request: &Q,
    ) -> Result<R, Error> {
        let response = self.unary_bytes(target, method.rpc, request.encode_to_vec().into()).await?;
        R::decode(response).map_err(|error| Error::Unknown(error.to_string()))
    }

    fn unary_bytes(&self, target: Target, rpc: Rpc, request: Bytes) -> BoxFuture<'_, Result<Bytes, Error>> {
        let attempt = move |transport| {
            let (request, path) = (Request::new(request.clone()), PathAndQuery::from_static(rpc.path()));
            async move { grpc(transport).unary(request, path, PreEncoded(Raw)).await }.boxed()
        };
        self.attempts(target).run(attempt).boxed()
    }

    async fn streaming<Q: Message, R: Message + Default + Clone + 'static>(
        &self,
        target: Target,
        method: Method<Q, Streaming<R>>,
        request: &Q,
    ) -> Result<Streaming<R>, Error> {
        let (rpc, request) = (method.rpc, Bytes::from(request.encode_to_vec()));
        let attempt = move |mut transport: Transport| {
            // Unread chunks would use up the flow-control window of the connection that renews the agent's leases.
            if rpc == Rpc::UploadsDownload {
                transport.channel = transport.channel.separate();
            }
            let (request, path) = (Request::new(request.clone()), PathAndQuery::from_static(rpc.path()));
            async move { grpc(transport).server_streaming(request, path, PreEncoded(decoder())).await }.boxed()
        };
        self.attempts(target).run(attempt).boxed().await
    }

    /// Opens a connection to a service through any replica, for [`tunnel::copy`].
    pub async fn tunnel_to_service(
        &self,
        service: &str,
        owner: &str,
    ) -> Result<(mpsc::Sender<v1::ForwardChunk>, Streaming<v1::ForwardChunk>), Error> {
        let attempt = |mut transport: Transport| async move {
            // Streams share a connection's flow-control window, so one that stalls would block the others.
            transport.channel = transport.channel.separate();
            let (outgoing, mut chunks) = mpsc::channel(tunnel::MAX_BUFFERED_CHUNKS);
            let target = v1::ForwardTarget {
                service: service.to_owned(),
                service_owner: owner.to_owned(),
                ..Default::default()
            };
            let _ = outgoing.try_send(v1::ForwardChunk { target: Some(target), ..Default::default() });
            let chunks = futures::stream::poll_fn(move |cx| chunks.poll_recv(cx));
            let response = v1::services_client::ServicesClient::new(transport).tunnel(chunks).await?;
            Ok(response.map(|incoming| (outgoing, incoming)))
        };
        self.read_call(attempt).await
    }
}

macro_rules! calls {
    ($($target:ident $kind:ident $name:ident($request:ty) -> $response:ty = $method:ident;)*) => {
        impl Client {
            $(pub async fn $name(&self, request: impl Borrow<$request>) -> Result<$response, Error> {
                self.$kind(Target::$target, methods::$method, request.borrow()).await
            })*
        }
    };
}

calls! {
    Leader unary submit_job(v1::SubmitJobRequest) -> v1::SubmitJobReply = JobsSubmitJob;
    Leader unary submit_jobs(v1::SubmitJobsRequest) -> v1::SubmitJobsReply = JobsSubmitJobs;
    Leader unary cancel_job(v1::CancelJobRequest) -> v1::CancelJobReply = JobsCancelJob;
    Leader unary hold_tasks(v1::SteerTasksRequest) -> v1::SteerJobReply = JobsHoldTasks;
    Leader unary release_tasks(v1::SteerTasksRequest) -> v1::SteerJobReply = JobsReleaseTasks;
    Leader unary cancel_tasks(v1::CancelTasksRequest) -> v1::CancelTasksReply = JobsCancelTasks;
    Leader unary kill_job(v1::KillJobRequest) -> v1::KillJobReply = JobsKillJob;
    Leader unary remove_files(v1::RemoveFilesRequest) -> v1::RemoveFilesReply = JobsRemoveFiles;
    Leader unary await_removal(v1::AwaitRemovalRequest) -> v1::AwaitRemovalReply = JobsAwaitRemoval;
    Leader unary pin_files(v1::PinFilesRequest) -> v1::PinFilesReply = JobsPinFiles;
    Leader unary hold_job(v1::SteerJobRequest) -> v1::SteerJobReply = JobsHoldJob;
    Leader unary release_job(v1::SteerJobRequest) -> v1::SteerJobReply = JobsReleaseJob;
    Leader unary requeue_job(v1::SteerJobRequest) -> v1::SteerJobReply = JobsRequeueJob;
    Leader unary update_job(v1::UpdateJobRequest) -> v1::UpdateJobReply = JobsUpdateJob;
    Leader unary resubmit_job(v1::ResubmitJobRequest) -> v1::SubmitJobReply = JobsResubmitJob;
    Leader unary record_checkpoint(v1::RecordCheckpointRequest) -> v1::RecordCheckpointReply = JobsRecordCheckpoint;
    AnyReplica unary get_job(v1::GetJobRequest) -> v1::Job = JobsGetJob;
    AnyReplica unary why_job(v1::WhyJobRequest) -> v1::Why = JobsWhyJob;
    AnyReplica unary preview_job(v1::SubmitJobRequest) -> v1::Why = JobsPreviewJob;
    AnyReplica unary list_jobs(v1::ListJobsRequest) -> v1::ListJobsReply = JobsListJobs;
    AnyReplica unary summarize_queue(v1::SummarizeQueueRequest) -> v1::QueueSummary = JobsSummarizeQueue;
    AnyReplica unary list_tasks(v1::ListTasksRequest) -> v1::ListTasksReply = JobsListTasks;
    AnyReplica streaming watch_job(v1::WatchJobRequest) -> Streaming<v1::Job> = JobsWatchJob;
    AnyReplica unary read_jobs(v1::ReadJobsRequest) -> v1::ReadJobsReply = JobsReadJobs;
    AnyReplica unary permit_steps(v1::PermitStepsRequest) -> v1::PermitStepsReply = JobsPermitSteps;
    AnyReplica unary get_overview(v1::GetOverviewRequest) -> v1::Overview = OverviewsGetOverview;
    AnyReplica unary get(v1::GetRequest) -> v1::GetReply = KeyspaceGet;
    AnyReplica streaming watch(v1::WatchRequest) -> Streaming<v1::WatchReply> = KeyspaceWatch;
    Leader unary open_session(v1::OpenSessionRequest) -> v1::OpenSessionReply = LocksOpenSession;
    Leader unary keep_alive(v1::KeepAliveRequest) -> v1::KeepAliveReply = LocksKeepAlive;
    Leader unary end_session(v1::EndSessionRequest) -> v1::EndSessionReply = LocksEndSession;
    Leader unary acquire(v1::AcquireRequest) -> v1::AcquireReply = LocksAcquire;
    AnyReplica unary validate(v1::ValidateRequest) -> v1::ValidateReply = LocksValidate;
    Leader unary release(v1::ReleaseRequest) -> v1::ReleaseReply = LocksRelease;
    AnyReplica unary status(v1::StatusRequest) -> v1::StatusReply = ClusterStatus;
    Leader unary add_replica(v1::AddReplicaRequest) -> v1::AddReplicaReply = ClusterAddReplica;
    Leader unary promote_replica(v1::ReplicaRequest) -> v1::ReplicaReply = ClusterPromoteReplica;
    Leader unary remove_replica(v1::ReplicaRequest) -> v1::ReplicaReply = ClusterRemoveReplica;
    Leader unary transfer_leader(v1::ReplicaRequest) -> v1::ReplicaReply = ClusterTransferLeader;
    Leader unary level(v1::LevelRequest) -> v1::LevelReply = ClusterLevel;
    Leader unary confirm_dead(v1::ConfirmDeadRequest) -> v1::ConfirmDeadReply = ClusterConfirmDead;
    Leader unary confirm_restore(v1::ConfirmRestoreRequest) -> v1::ConfirmRestoreReply = ClusterConfirmRestore;
    Leader unary extend_leases(v1::ExtendLeasesRequest) -> v1::ExtendLeasesReply = ClusterExtendLeases;
    Leader unary test_fencing(v1::TestFencingRequest) -> v1::TestFencingReply = ClusterTestFencing;
    Leader unary set_node_admin(v1::SetNodeAdminRequest) -> v1::SetNodeAdminReply = ClusterSetNodeAdmin;
    Leader unary set_gpu_admin(v1::SetGpuAdminRequest) -> v1::SetGpuAdminReply = ClusterSetGpuAdmin;
    Leader unary set_tenant(v1::SetTenantRequest) -> v1::SetTenantReply = TenantsSetTenant;
    Leader unary remove_tenant(v1::RemoveTenantRequest) -> v1::RemoveTenantReply = TenantsRemoveTenant;
    AnyReplica unary list_tenants(v1::ListTenantsRequest) -> v1::ListTenantsReply = TenantsListTenants;
    Leader unary set_priority(v1::SetPriorityRequest) -> v1::SetPriorityReply = TenantsSetPriority;
    Leader unary set_policy(v1::SetPolicyRequest) -> v1::SetPolicyReply = TenantsSetPolicy;
    AnyReplica unary get_policy(v1::GetPolicyRequest) -> v1::Policy = TenantsGetPolicy;
    Leader unary set_license(v1::SetLicenseRequest) -> v1::SetLicenseReply = TenantsSetLicense;
    AnyReplica unary list_licenses(v1::ListLicensesRequest) -> v1::ListLicensesReply = TenantsListLicenses;
    Leader unary set_partition(v1::SetPartitionRequest) -> v1::SetPartitionReply = TenantsSetPartition;
    AnyReplica unary list_partitions(v1::ListPartitionsRequest) -> v1::ListPartitionsReply = TenantsListPartitions;
    AnyReplica unary list_rules(v1::ListRulesRequest) -> v1::ListRulesReply = TenantsListRules;
    AnyReplica unary get_site(v1::GetSiteRequest) -> v1::Site = TenantsGetSite;
    Leader unary apply_site(v1::ApplySiteRequest) -> v1::ApplySiteReply = TenantsApplySite;
    Leader unary remove_priority(v1::RemovePriorityRequest) -> v1::RemovePriorityReply = TenantsRemovePriority;
    AnyReplica unary list_priorities(v1::ListPrioritiesRequest) -> v1::ListPrioritiesReply = TenantsListPriorities;
    Leader unary create_reservation(v1::CreateReservationRequest) -> v1::CreateReservationReply = ReservationsCreateReservation;
    Leader unary set_reservation(v1::SetReservationRequest) -> v1::SetReservationReply = ReservationsSetReservation;
    Leader unary delete_reservation(v1::DeleteReservationRequest) -> v1::DeleteReservationReply = ReservationsDeleteReservation;
    AnyReplica unary list_reservations(v1::ListReservationsRequest) -> v1::ListReservationsReply = ReservationsListReservations;
    AnyReplica unary get_usage(v1::GetUsageRequest) -> v1::UsageReport = ReportsGetUsage;
    Leader unary get_idle(v1::GetIdleRequest) -> v1::IdleReport = ReportsGetIdle;
    AnyReplica unary get_service(v1::GetServiceRequest) -> v1::ServiceReport = ReportsGetService;
    AnyReplica unary get_efficiency(v1::GetEfficiencyRequest) -> v1::EfficiencyReport = ReportsGetEfficiency;
    Leader unary mark_state(v1::MarkStateRequest) -> v1::MarkStateReply = AuditMarkState;
    AnyReplica streaming save_snapshot(v1::SaveSnapshotRequest) -> Streaming<v1::SnapshotPart> = AuditSaveSnapshot;
    AnyReplica unary list_records(v1::ListRecordsRequest) -> v1::ListRecordsReply = AuditListRecords;
    Leader unary register(v1::RegisterRequest) -> v1::RegisterReply = AgentsRegister;
    Leader unary report(v1::ReportRequest) -> v1::ReportReply = AgentsReport;
    Leader unary report_history(v1::ReportHistoryRequest) -> v1::ReportHistoryReply = AgentsReportHistory;
    Leader unary report_health(v1::ReportHealthRequest) -> v1::ReportHealthReply = AgentsReportHealth;
    AnyReplica unary list_people(v1::ListPeopleRequest) -> v1::ListPeopleReply = PeopleListPeople;
    Leader unary set_person(v1::SetPersonRequest) -> v1::SetPersonReply = PeopleSetPerson;
    AnyReplica unary list_tokens(v1::ListTokensRequest) -> v1::ListTokensReply = PeopleListTokens;
    Leader unary create_token(v1::CreateTokenRequest) -> v1::CreateTokenReply = PeopleCreateToken;
    Leader unary revoke_token(v1::RevokeTokenRequest) -> v1::RevokeTokenReply = PeopleRevokeToken;
    Leader unary invite(v1::InviteRequest) -> v1::InviteReply = InvitationsInvite;
    Leader unary accept(v1::AcceptRequest) -> v1::AcceptReply = InvitationsAccept;
    Leader unary accept_login(v1::AcceptLoginRequest) -> v1::AcceptLoginReply = InvitationsAcceptLogin;
    AnyReplica unary renew(v1::RenewRequest) -> v1::RenewReply = InvitationsRenew;
    Leader unary fetch_bodies(v1::FetchBodiesRequest) -> v1::FetchBodiesReply = AgentsFetchBodies;
    Leader unary seek(v1::SeekRequest) -> v1::SeekReply = AgentsSeek;
    Leader unary check_grants(v1::CheckGrantsRequest) -> v1::CheckGrantsReply = AgentsCheckGrants;
    Leader unary sync_checkpoints(v1::SyncCheckpointsRequest) -> v1::SyncCheckpointsReply = AgentsSyncCheckpoints;
    Leader unary sync_job_checkpoints(v1::SyncCheckpointsRequest) -> v1::SyncCheckpointsReply = AgentsSyncJobCheckpoints;
    Leader unary pin_image(v1::PinImageRequest) -> v1::PinImageReply = AgentsPinImage;
    Leader unary list_clusters(v1::ListClustersRequest) -> v1::ListClustersReply = ClustersListClusters;
    Leader unary set_cluster(v1::SetClusterRequest) -> v1::ClusterReply = ClustersSetCluster;
    Leader unary invite_cluster(v1::InviteClusterRequest) -> v1::InviteClusterReply = ClustersInviteCluster;
    Leader unary join_cluster(v1::JoinClusterRequest) -> v1::ClusterReply = ClustersJoinCluster;
    Leader unary leave_cluster(v1::LeaveClusterRequest) -> v1::LeaveClusterReply = ClustersLeaveCluster;
    Leader unary host_cluster(v1::HostClusterRequest) -> v1::ClusterReply = ClustersHostCluster;
    Leader unary write_off_cluster(v1::WriteOffClusterRequest) -> v1::WriteOffClusterReply = ClustersWriteOffCluster;
    AnyReplica unary find_guest(v1::FindGuestRequest) -> v1::FindGuestReply = ClustersFindGuest;
    Leader unary ask_elsewhere(v1::AskElsewhereRequest) -> v1::AskElsewhereReply = ClustersAskElsewhere;
    Leader unary list_jobs_elsewhere(v1::ListJobsElsewhereRequest) -> v1::ListJobsReply = ClustersListJobsElsewhere;
    Leader unary meet(v1::MeetRequest) -> v1::ClusterSummary = PartnersMeet;
    Leader unary tell(v1::TellRequest) -> v1::ClusterSummary = PartnersTell;
    Leader unary depart(v1::DepartRequest) -> v1::DepartReply = PartnersDepart;
    Leader unary settle(v1::SettleRequest) -> v1::Statement = PartnersSettle;
    AnyReplica streaming read_guest_log(v1::ReadGuestLogRequest) -> Streaming<v1::LogChunk> = PartnersReadGuestLog;
    AnyReplica streaming fetch_guest_files(v1::FetchGuestFilesRequest) -> Streaming<v1::FilePiece> = PartnersFetchGuestFiles;
    AnyReplica unary estimate(v1::EstimateRequest) -> v1::StartElsewhere = PartnersEstimate;
    AnyReplica unary glance(v1::GlanceRequest) -> v1::ListJobsReply = PartnersGlance;
    AnyReplica streaming download_lent_upload(v1::DownloadLentUploadRequest) -> Streaming<v1::UploadChunk> = PartnersDownloadLentUpload;
    Leader unary locate_input(v1::LocateInputRequest) -> v1::LocateInputReply = InputsLocate;
    Leader unary list_pinned(v1::PinnedJobs) -> v1::PinnedJobs = InputsListPinned;
    Leader unary put_upload(v1::PutUploadRequest) -> v1::PutUploadReply = UploadsPut;
    AnyReplica streaming download_upload(v1::DownloadUploadRequest) -> Streaming<v1::UploadChunk> = UploadsDownload;
    AnyReplica streaming export_upload(v1::UploadArchive) -> Streaming<v1::UploadChunk> = UploadsExport;
    Leader unary deploy_service(v1::DeployServiceRequest) -> v1::DeployServiceReply = ServicesDeployService;
    Leader unary rollback_service(v1::RollbackServiceRequest) -> v1::RollbackServiceReply = ServicesRollbackService;
    AnyReplica unary list_services(v1::ListServicesRequest) -> v1::ListServicesReply = ServicesListServices;
    Leader unary remove_service(v1::RemoveServiceRequest) -> v1::RemoveServiceReply = ServicesRemoveService;
    Leader unary create_service_token(v1::CreateServiceTokenRequest) -> v1::CreateServiceTokenReply = ServicesCreateServiceToken;
    Leader unary revoke_service_token(v1::RevokeServiceTokenRequest) -> v1::RevokeServiceTokenReply = ServicesRevokeServiceToken;
    Leader unary report_demand(v1::ReportDemandRequest) -> v1::ReportDemandReply = ServicesReportDemand;
}
