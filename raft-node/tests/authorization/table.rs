//! Who may make each call, written down independently of `proto::rpc`. A new RPC without a row does not compile, and a new
//! route without one fails the test.

use proto::Rpc;
use statemachine::record::Role::{self, Admin, Operator, User, Viewer};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// No credential; the request may carry a secret of its own.
    Public,
    AtLeast(Role),
    /// The object's owner as a user, or anyone with this role.
    OwnerOr(Role),
    /// The owner and their teammates as users, and operators.
    Readers,
    OwnerOnly,
    /// The owner, but not with a job's pass.
    OwnerOutsideJobs,
    /// The job's owner, operators, and the agent that runs it.
    Attempt,
    Agents,
    /// The agent of the node that the request names.
    OwnAgent,
    Replicas,
    /// A replica's certificate on the peer port.
    Peers,
    /// Agents serve it and take permits alone, which WatchJob and PermitSteps issue.
    Permit,
}

#[rustfmt::skip]
pub fn of_rpc(rpc: Rpc) -> Access {
    use Rpc::*;
    match rpc {
        ClusterStatus | InvitationsAccept | InvitationsAcceptLogin | PartnersMeet | PartnersTell | PartnersDepart
        | PartnersSettle | PartnersReadGuestLog | PartnersFetchGuestFiles | PartnersEstimate | PartnersGlance
        | PartnersDownloadLentUpload | PeopleSignOut
        | EtcdClusterMemberList | EtcdMaintenanceAlarm | EtcdMaintenanceStatus | EtcdAuthAuthenticate => Access::Public,

        JobsGetJob | JobsListJobs | JobsListTasks | JobsWhyJob | KeyspaceGet | KeyspaceWatch | LocksValidate
        | MetricsScrape | OverviewsGetOverview | ClusterListNodes | ClusterListUnheard | TenantsListTenants
        | TenantsListPriorities | TenantsGetPolicy | TenantsListLicenses | TenantsListPartitions | TenantsListRules
        | ReservationsListReservations | ReportsGetUsage | ReportsGetIdle | ReportsGetService | ReportsGetEfficiency
        | JobsSummarizeQueue | PeopleListPeople | PeopleSignIn
        | PeopleListTokens | ClustersListClusters | ClustersFindGuest | ClustersAskElsewhere | ClustersListJobsElsewhere
        | EtcdKVRange | EtcdWatchWatch | EtcdLeaseLeaseTimeToLive => Access::AtLeast(Viewer),

        JobsSubmitJob | JobsSubmitJobs | JobsPreviewJob | LocksOpenSession | EtcdKVPut | EtcdKVDeleteRange | EtcdKVTxn
        | EtcdLeaseLeaseGrant | UploadsPut | JobsAwaitRemoval => Access::AtLeast(User),

        // With a permit for the output.
        JobsWatchJob | JobsReadJobs => Access::Readers,
        JobsCancelJob | JobsCancelTasks | JobsHoldJob | JobsReleaseJob | JobsHoldTasks | JobsReleaseTasks
        | JobsRequeueJob | JobsUpdateJob | LocksKeepAlive | LocksEndSession | LocksAcquire | LocksRelease
        | JobsKillJob | JobsRemoveFiles | JobsPinFiles | EtcdLeaseLeaseRevoke
        | EtcdLeaseLeaseKeepAlive => Access::OwnerOr(Operator),
        JobsPermitSteps => Access::OwnerOr(Admin),
        JobsResubmitJob => Access::OwnerOnly,
        JobsRecordCheckpoint => Access::Attempt,

        ServicesListServices => Access::AtLeast(Viewer),
        ServicesDeployService | ServicesRollbackService | ServicesTunnel => Access::OwnerOnly,
        ServicesCreateServiceToken => Access::OwnerOutsideJobs,
        ServicesRemoveService | ServicesRevokeServiceToken => Access::OwnerOr(Operator),
        ServicesReportDemand => Access::Replicas,

        ClusterPromoteReplica | ClusterTransferLeader | ClusterLevel | ClusterConfirmDead | ClusterSetNodeAdmin
        | ClusterSetGpuAdmin | TenantsSetTenant | TenantsRemoveTenant | TenantsSetPriority | TenantsRemovePriority
        | TenantsGetSite | TenantsApplySite
        | TenantsSetPolicy | TenantsSetLicense | TenantsSetPartition | ReservationsCreateReservation
        | ReservationsSetReservation | ReservationsDeleteReservation | AuditMarkState | AuditVerifyState
        | ClusterExtendLeases | ClusterTestFencing | AuditListRecords => Access::AtLeast(Operator),

        // Below that, only a local account manages its own tokens.
        PeopleCreateToken | PeopleRevokeToken
        | PeopleSetPerson | ClusterRemoveReplica | InvitationsInvite | InvitationsRenew | AuditSaveSnapshot
        | ClustersSetCluster | ClustersInviteCluster | ClustersJoinCluster | ClustersLeaveCluster | ClustersHostCluster
        | ClustersWriteOffCluster | ClusterConfirmRestore | UploadsExport => Access::AtLeast(Admin),

        AgentsRegister | AgentsSession | AgentsFetchBodies | AgentsCheckGrants | UploadsDownload => Access::Agents,
        AgentsWatchElections | InputsLocate | InputsListPinned => Access::Agents,
        AgentsReport | AgentsReportHealth | AgentsReportHistory | AgentsSeek => Access::OwnAgent,
        AgentsSyncCheckpoints | AgentsSyncJobCheckpoints | AgentsPinImage => Access::OwnAgent,
        ClusterAddReplica | AuditNote => Access::Replicas,

        PeerAppend | PeerVote | PeerPreVote | PeerSnapshot | PeerMissingFiles | PeerTransferLeader | PeerReadIndex
        | PeerKnownLevel | PeerFetchSnapshot | PeerFetchHistory | PeerIdentify | PeerMembership | PeerIntroduce
        | PeerTryLarge | PeerRenew | PeerReadUpload | PeerStoreUpload | PeerListUploads => Access::Peers,

        AgentLogsIdentify => Access::AtLeast(Viewer),
        AgentLogsReadLog | AgentLogsSendInput | AgentLogsMeasure | AgentFilesFetchFiles
        | AgentFilesLook | AgentStepsTalk | AgentStepsForward | AgentTreesRead => Access::Permit,
    }
}

/// Also returns a valid body for the route.
pub fn of_route(method: &str, path: &str) -> (Access, &'static str) {
    let (owner, operator) = (Access::OwnerOr(Operator), Access::AtLeast(Operator));
    let steps: Vec<&str> = path.trim_start_matches("/v1").split('/').skip(1).collect();
    match (method, steps.as_slice()) {
        ("get", ["version" | "docs" | "livez" | "readyz" | "openapi.json" | "cluster"]) => (Access::Public, ""),
        ("get", ["jobs", _, "logs" | "usage" | "files" | "table", ..]) => (Access::Readers, ""),
        ("get", ["jobs"] | ["jobs" | "job-names", _] | ["jobs", _, "why" | "tasks" | "reruns", ..])
        | ("get", ["nodes" | "tenants" | "priorities" | "reservations" | "services" | "report" | "metrics", ..])
        | ("get", ["policy" | "rules" | "keys" | "events" | "queue"]) => (Access::AtLeast(Viewer), ""),
        ("get", ["audit"]) => (operator, ""),
        ("post", ["jobs" | "preview"]) => (Access::AtLeast(User), r#"{"command": ["true"], "gpus": 1}"#),
        ("post", ["jobs", _, "cancel" | "kill" | "hold" | "release" | "requeue"]) => (owner, ""),
        ("delete", ["jobs", _, "files", ..]) => (owner, ""),
        // It lists the jobs, and each removal is authorized by itself.
        ("delete", ["files"]) => (Access::AtLeast(Viewer), ""),
        ("post", ["jobs", _, "update"]) => (owner, r#"{"nice": 1}"#),
        ("post", ["jobs", _, "cancel-tasks" | "kill-tasks"]) => (owner, r#"{"indexes": [[0, 0]]}"#),
        ("post", ["jobs", _, "resubmit"]) => (Access::OwnerOnly, "{}"),
        ("post", ["nodes", _, "drain"]) => (operator, r#"{"reason": "a fan"}"#),
        ("post", ["nodes", _, "resume"]) | ("delete", ["tenants" | "priorities" | "reservations", _]) => (operator, ""),
        ("put", ["tenants", _] | ["policy"]) => (operator, "{}"),
        ("put", ["services", _]) => (Access::OwnerOnly, r#"{"job": {"command": ["true"], "ready": "/"}}"#),
        ("post", ["services", _, "rollback"]) => (Access::OwnerOnly, ""),
        ("post", ["services", _, "tokens"]) => (
            Access::OwnerOutsideJobs,
            r#"{"sha256": "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef", "ttl_ms": 60000}"#,
        ),
        ("delete", ["services", _] | ["services", _, "tokens", _]) => (owner, ""),
        ("put", ["uploads", _]) => (Access::AtLeast(User), ""),
        ("put", ["priorities", _]) => (operator, r#"{"value": 5}"#),
        ("put", ["reservations", _]) => (operator, r#"{"nodes": ["alice"], "duration_ms": 3600000}"#),
        ("post", ["reservations", _, "update"]) => (operator, r#"{"duration_ms": 7200000}"#),
        _ => panic!("{method} {path} has no row"),
    }
}
