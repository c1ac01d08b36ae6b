//! All calls, and the caller and proof that each requires. `build.rs` generates the list from the `.proto` files; a
//! call without a rule does not compile.

use std::marker::PhantomData;

include!(concat!(env!("OUT_DIR"), "/rpcs.rs"));

/// An RPC with the request and response types of its `.proto` file.
pub(crate) struct Method<Request, Response> {
    pub rpc: Rpc,
    types: PhantomData<fn(Request) -> Response>,
}

/// A constant for each RPC of `ares.v1`, named like its variant of `Rpc`.
#[allow(dead_code, non_upper_case_globals)]
pub(crate) mod methods {
    use super::{Method, PhantomData, Rpc};

    include!(concat!(env!("OUT_DIR"), "/methods.rs"));
}

/// The role that a call requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// Includes machines that have not joined yet. The handler checks any credentials.
    Anyone,
    Viewer,
    User,
    /// The owner of the job or of its tenant; operators too.
    Owner,
    /// The job's own attempt, its owner or an admin.
    Attempt,
    Operator,
    Admin,
    /// A new replica that asks to join.
    Invited,
    /// An agent, for its own machine.
    Machine,
    Replica,
}

/// What an open cluster requires: a cluster in which callers have no identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Proof {
    Nothing,
    /// The cluster's join token.
    Token,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    pub caller: Caller,
    pub proof: Proof,
}

impl Rpc {
    pub fn rule(self) -> Rule {
        use Caller::*;
        use Proof::*;
        let (caller, proof) = match self {
            Rpc::JobsGetJob
            | Rpc::JobsListJobs
            | Rpc::JobsListTasks
            | Rpc::JobsReadJobs
            | Rpc::JobsSummarizeQueue
            | Rpc::JobsWatchJob
            | Rpc::JobsWhyJob
            | Rpc::OverviewsGetOverview
            | Rpc::KeyspaceGet
            | Rpc::KeyspaceWatch
            | Rpc::ClusterListNodes
            | Rpc::ClusterListUnheard
            | Rpc::ClustersListClusters
            | Rpc::ClustersAskElsewhere
            | Rpc::ClustersFindGuest
            | Rpc::ClustersListJobsElsewhere
            | Rpc::TenantsListTenants
            | Rpc::TenantsListPriorities
            | Rpc::TenantsGetPolicy
            | Rpc::TenantsListLicenses
            | Rpc::TenantsListPartitions
            | Rpc::TenantsListRules
            | Rpc::ReservationsListReservations
            | Rpc::ServicesListServices
            | Rpc::ReportsGetUsage
            | Rpc::ReportsGetIdle
            | Rpc::ReportsGetService
            | Rpc::ReportsGetEfficiency
            | Rpc::PeopleListPeople
            | Rpc::PeopleListTokens
            | Rpc::PeopleSignIn
            | Rpc::LocksValidate
            | Rpc::MetricsScrape
            | Rpc::EtcdKVRange
            | Rpc::EtcdWatchWatch
            | Rpc::EtcdLeaseLeaseTimeToLive => (Viewer, Nothing),
            // Machines ask for the cluster's id before they have a certificate.
            Rpc::ClusterStatus | Rpc::InvitationsAccept | Rpc::InvitationsAcceptLogin => (Anyone, Nothing),
            // These authenticate with an invitation or the partners' shared key.
            Rpc::PartnersMeet | Rpc::PartnersTell | Rpc::PartnersDepart | Rpc::PartnersEstimate | Rpc::PartnersGlance | Rpc::PartnersSettle | Rpc::PartnersReadGuestLog | Rpc::PartnersFetchGuestFiles => {
                (Anyone, Nothing)
            }
            // The same for etcd's clients, which look for the members without a token.
            Rpc::EtcdClusterMemberList
            | Rpc::EtcdMaintenanceStatus
            | Rpc::EtcdMaintenanceAlarm
            | Rpc::EtcdAuthAuthenticate => (Anyone, Nothing),

            Rpc::PartnersDownloadLentUpload => (Anyone, Nothing),
            // The request has the session's secret, and a user who has lost their role can still sign out.
            Rpc::PeopleSignOut => (Anyone, Nothing),

            Rpc::JobsSubmitJob
            | Rpc::JobsSubmitJobs
            | Rpc::UploadsPut
            // Only for the caller's own services.
            | Rpc::ServicesDeployService
            | Rpc::ServicesRollbackService
            | Rpc::ServicesCreateServiceToken
            // Only for those who may call the service.
            | Rpc::ServicesTunnel
            // Only for the caller's own jobs.
            | Rpc::JobsResubmitJob
            | Rpc::JobsPreviewJob
            | Rpc::JobsAwaitRemoval
            // The handler requires the job's user or an admin.
            | Rpc::JobsPermitSteps
            | Rpc::LocksOpenSession
            | Rpc::LocksKeepAlive
            | Rpc::LocksEndSession
            | Rpc::LocksAcquire
            | Rpc::LocksRelease
            | Rpc::EtcdKVPut
            | Rpc::EtcdKVDeleteRange
            | Rpc::EtcdKVTxn
            | Rpc::EtcdLeaseLeaseGrant
            | Rpc::EtcdLeaseLeaseRevoke
            | Rpc::EtcdLeaseLeaseKeepAlive
            // Only for the caller's own account, unless the caller is an admin.
            | Rpc::PeopleCreateToken
            | Rpc::PeopleRevokeToken => (User, Nothing),

            Rpc::JobsCancelJob
            | Rpc::JobsCancelTasks
            | Rpc::JobsKillJob
            | Rpc::JobsRemoveFiles
            | Rpc::JobsPinFiles
            | Rpc::JobsHoldJob
            | Rpc::JobsReleaseJob
            | Rpc::JobsHoldTasks
            | Rpc::JobsReleaseTasks
            | Rpc::JobsRequeueJob
            | Rpc::JobsUpdateJob => (Owner, Nothing),
            Rpc::ServicesRemoveService | Rpc::ServicesRevokeServiceToken => (Owner, Nothing),
            // Served on the agent's own port.
            Rpc::AgentLogsReadLog
            | Rpc::AgentLogsSendInput
            | Rpc::AgentLogsMeasure
            | Rpc::AgentFilesFetchFiles
            | Rpc::AgentStepsForward
            | Rpc::AgentStepsTalk => (Owner, Nothing),
            Rpc::AgentLogsIdentify => (Viewer, Nothing),
            Rpc::AgentFilesLook => (Replica, Nothing),
            Rpc::AgentTreesRead => (Machine, Nothing),
            Rpc::JobsRecordCheckpoint => (Attempt, Nothing),

            Rpc::ClusterConfirmDead
            | Rpc::ClusterExtendLeases
            | Rpc::ClusterTestFencing
            | Rpc::ClusterSetNodeAdmin
            | Rpc::ClusterSetGpuAdmin
            | Rpc::ClusterPromoteReplica
            | Rpc::ClusterTransferLeader
            | Rpc::ClusterLevel
            | Rpc::AuditMarkState
            | Rpc::AuditVerifyState
            | Rpc::AuditListRecords
            | Rpc::TenantsSetTenant
            | Rpc::TenantsRemoveTenant
            | Rpc::TenantsSetPriority
            | Rpc::TenantsRemovePriority
            | Rpc::TenantsSetPolicy
            | Rpc::TenantsSetLicense
            | Rpc::TenantsSetPartition
            | Rpc::TenantsGetSite
            | Rpc::TenantsApplySite
            | Rpc::ReservationsCreateReservation
            | Rpc::ReservationsSetReservation
            | Rpc::ReservationsDeleteReservation => (Operator, Nothing),

            Rpc::ClusterRemoveReplica | Rpc::ClusterConfirmRestore | Rpc::PeopleSetPerson => (Admin, Nothing),
            Rpc::ClustersSetCluster | Rpc::ClustersLeaveCluster => (Admin, Nothing),
            Rpc::ClustersInviteCluster | Rpc::ClustersJoinCluster | Rpc::ClustersHostCluster | Rpc::ClustersWriteOffCluster => (Admin, Token),
            // A snapshot holds the environments of all jobs.
            Rpc::AuditSaveSnapshot | Rpc::UploadsExport => (Admin, Token),
            Rpc::ClusterAddReplica => (Invited, Token),
            Rpc::InvitationsInvite | Rpc::InvitationsRenew => (Admin, Token),
            Rpc::AuditNote | Rpc::ServicesReportDemand => (Replica, Token),

            Rpc::AgentsRegister
            | Rpc::AgentsSession
            | Rpc::AgentsWatchElections
            | Rpc::AgentsReport
            | Rpc::AgentsReportHistory
            | Rpc::AgentsReportHealth
            | Rpc::AgentsFetchBodies
            | Rpc::AgentsSyncCheckpoints
            | Rpc::AgentsSyncJobCheckpoints
            | Rpc::AgentsPinImage
            | Rpc::AgentsCheckGrants
            | Rpc::UploadsDownload
            | Rpc::InputsLocate
            | Rpc::InputsListPinned
            | Rpc::AgentsSeek => (Machine, Token),

            Rpc::PeerAppend
            | Rpc::PeerVote
            | Rpc::PeerPreVote
            | Rpc::PeerSnapshot
            | Rpc::PeerMissingFiles
            | Rpc::PeerTransferLeader
            | Rpc::PeerReadIndex
            | Rpc::PeerKnownLevel
            | Rpc::PeerFetchSnapshot
            | Rpc::PeerFetchHistory
            | Rpc::PeerReadUpload
            | Rpc::PeerStoreUpload
            | Rpc::PeerListUploads
            | Rpc::PeerIdentify
            | Rpc::PeerMembership
            | Rpc::PeerIntroduce
            | Rpc::PeerTryLarge
            | Rpc::PeerRenew => (Replica, Token),
        };
        Rule { caller, proof }
    }

    /// Whether any replica answers it, and not only the leader.
    pub fn is_read(self) -> bool {
        match self {
            // Only the leader receives node heartbeats.
            Rpc::ClusterListNodes | Rpc::ClusterListUnheard | Rpc::ReportsGetIdle => false,
            // A viewer may make this change.
            Rpc::PeopleSignIn => false,
            // Only the leader receives lease keep-alives.
            Rpc::EtcdLeaseLeaseTimeToLive => false,
            Rpc::UploadsDownload | Rpc::UploadsExport | Rpc::PartnersDownloadLentUpload => true,
            // And the partners.
            Rpc::ClustersListClusters | Rpc::ClustersAskElsewhere | Rpc::ClustersListJobsElsewhere => false,
            Rpc::PartnersEstimate | Rpc::PartnersGlance | Rpc::PartnersReadGuestLog | Rpc::PartnersFetchGuestFiles => true,
            Rpc::InputsLocate | Rpc::InputsListPinned | Rpc::ServicesTunnel => true,
            _ if self.takes_permit() => true,
            Rpc::ClusterStatus
            | Rpc::TenantsGetSite
            | Rpc::JobsPreviewJob
            | Rpc::JobsPermitSteps
            | Rpc::AgentsCheckGrants
            | Rpc::AgentsWatchElections
            | Rpc::AuditSaveSnapshot
            | Rpc::AuditVerifyState
            | Rpc::AuditListRecords
            | Rpc::EtcdClusterMemberList
            | Rpc::EtcdMaintenanceStatus
            | Rpc::EtcdMaintenanceAlarm
            | Rpc::EtcdAuthAuthenticate
            // The handler forwards this call itself.
            | Rpc::InvitationsRenew => true,
            _ => self.rule().caller == Caller::Viewer,
        }
    }

    /// Whether a permit authorises it. Agents serve these calls, and any replica relays them.
    pub fn takes_permit(self) -> bool {
        matches!(
            self,
            Rpc::AgentLogsReadLog
                | Rpc::AgentLogsSendInput
                | Rpc::AgentLogsMeasure
                | Rpc::AgentFilesFetchFiles
                | Rpc::AgentStepsTalk
                | Rpc::AgentStepsForward
        )
    }

    /// Whether etcd's clients make this call.
    pub fn is_etcds(self) -> bool {
        self.path().starts_with("/etcdserverpb.")
    }
}
