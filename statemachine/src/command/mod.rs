//! The commands in the replicated log, and their answers.
//!
//! Enums here are append-only: the log stores a variant's position as its number, and no number is ever reused.
//! Decisions that depend on a replica's own configuration are made before a command is proposed, so that `apply` only
//! sees facts.

mod capture;
pub(crate) mod context;
mod options;
mod removal;
mod requirements;
mod service;
mod site;
pub mod txn;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use vocabulary::Cause;

use crate::auth::rbac::CreateToken;
use crate::encoding::extension::Extension;
use crate::federation::Federate;
use crate::id::*;
use crate::record::{
    Class, Consumption, DeviceLinks, Devices, GpuCause, GpuHealth, History, KillStrength, OutCause, Partition, Role,
    StoredReply, VerdictKind,
};
use txn::{Txn, TxnReply};

pub use crate::record::jobs::submission::{SubmitJob, default_retry};
pub use crate::record::{PlacementPart, RankExit};
pub use crate::settings::{SetPolicy, SetTenant};
pub use capture::{CaptureFiles, CapturePurpose};
pub use options::{NewOption, SetReservation};
pub use removal::RemoveFiles;
pub use requirements::{NewGpus, RequirementsUpdate};
pub use service::{DeployService, ScaleAction};
pub use site::{ApplySite, Site};

/// One entry of the replicated log: time and randomness from the leader, then commands of many clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Feature level that the commands need; a replica below it stops.
    pub level: u16,
    /// The leader's cluster time; the state's clock is the highest one seen.
    pub clock_ms: u64,
    /// The leader's wall time, for display and calendar rules only.
    pub wall_ms: i64,
    /// Random number from the leader: the only randomness that `apply` may use.
    pub salt: u64,
    pub cmds: Vec<Cmd>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cmd {
    pub request: Option<RequestId>,
    /// The user that the server authenticated; interned by `apply`.
    pub actor: String,
    pub body: Command,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    SubmitJob(Box<SubmitJob>),
    Cancel {
        job: JobId,
    },
    Plan(Plan),
    RegisterNode(Box<RegisterNode>),
    /// Facts about a GPU's health, and the action that the server decided on.
    GpuHealth(GpuHealthChange),
    Report(Report),
    /// The node has been silent for longer than its leases allow, or an operator confirmed that nothing runs on a
    /// silent node.
    NodeSilent {
        node: NodeId,
        epoch: u64,
        tokens: Vec<Token>,
    },
    LeaseDue {
        token: Token,
        cause: DueCause,
    },
    /// An operator confirms that no process of the part is alive.
    ConfirmDead {
        node: NodeId,
        token: Option<Token>,
    },
    OpenSession {
        owner: String,
        ttl_ms: u64,
    },
    EndSession {
        session: SessionId,
    },
    Acquire {
        session: SessionId,
        name: String,
    },
    Unlock {
        session: SessionId,
        name: String,
    },
    Member {
        replica: u64,
        level: u16,
    },
    Compact {
        rev: Revision,
    },
    Retain {
        bucket: u32,
    },
    /// Changes nothing: replicas keep a copy of their state at this entry, to compare it.
    Mark,
    /// Runs due timers and chores.
    Tick,
    /// Takes a node out of scheduling, with a reason, or back in.
    NodeAdmin {
        node: NodeId,
        out: Option<NodeOut>,
    },
    /// Keeps a job from starting until it is released.
    Hold {
        job: JobId,
    },
    Release {
        job: JobId,
    },
    /// Sends a job back to its place in the queue; a running attempt ends as PREEMPTED.
    Requeue {
        job: JobId,
    },
    SetTenant(Box<SetTenant>),
    RemoveTenant {
        name: String,
    },
    SetPriority(SetPriority),
    RemovePriority {
        name: String,
    },
    /// The cluster continues from a backup, as a new generation.
    Restore {
        generation: u32,
        /// Milliseconds into the generation's minute, from 1, so that two restores in the same minute mint different
        /// tokens. 0 = at its beginning.
        #[serde(with = "Extension::<2>")]
        within_ms: u16,
    },
    SetPolicy(Box<SetPolicy>),
    Preempt(Preempt),
    /// A running attempt recorded a checkpoint; its token authorizes the command.
    Checkpoint {
        token: Token,
        path: String,
        step: u64,
    },
    CreateReservation(Box<CreateReservation>),
    /// Ends a reservation early, or cancels it before it begins; running jobs run on.
    EndReservation {
        name: String,
    },
    /// Removes a node permanently.
    RemoveNode {
        node: NodeId,
    },
    UpdateJob(UpdateJob),
    Invite(Invite),
    Accept(Accept),
    /// Cancels those tasks of an array whose indexes are in these ranges; both ends are included.
    CancelTasks {
        array: JobId,
        ranges: Vec<(u32, u32)>,
    },
    /// Gives a person of a secure cluster a role.
    SetPerson {
        name: String,
        role: Role,
    },
    CreateToken(CreateToken),
    RevokeToken {
        name: String,
    },
    ShutOut(ShutOut),
    /// Adds an audit record for an event that has no command of its own, such as a backup or a denied request.
    Note {
        subject: String,
        change: String,
    },
    Txn(Txn),
    /// Takes one GPU out of service, with a reason, or back in.
    GpuAdmin {
        node: NodeId,
        gpu: GpuUuid,
        out: Option<String>,
        /// With `out`. `None` below feature level 7.
        #[serde(with = "Extension::<236>")]
        cause: Option<GpuCause>,
    },
    /// Sets the cluster's count of a license.
    SetLicense {
        name: String,
        /// 0 removes the license.
        count: u32,
    },
    /// Defines a named set of nodes.
    SetPartition {
        name: String,
        /// `None` = the partition is removed.
        partition: Option<Partition>,
    },
    /// The collector has the traces of the jobs that ended up to this revision.
    Traced {
        rev: Revision,
    },
    /// Holds or releases those tasks of an array with these indexes that have not started.
    HoldTasks {
        array: JobId,
        ranges: Vec<(u32, u32)>,
        held: bool,
    },
    Federate(Box<Federate>),
    /// After a restore: what a node ran and still runs.
    History(History),
    /// Gives running attempts a longer lease, until they end.
    ExtendLeases {
        tokens: Vec<Token>,
        ttl_ms: u64,
    },
    /// Reserves quota for an archive of the actor's.
    ReserveUpload {
        digest: String,
        size: u64,
    },
    /// A majority of the replicas has synced the actor's archive. Repeating it restarts the retention.
    ConfirmUpload {
        digest: String,
        serial: u64,
    },
    /// Gives running attempts an idle warning, or withdraws it.
    WarnIdle {
        tokens: Vec<Token>,
        is_idle: bool,
    },
    /// Preempts attempts whose idle warning is overdue, and holds their jobs.
    ReclaimIdle(Preempt),
    /// Nodes that stopped or resumed sending heartbeats. Naming a node again during its outage confirms that outage.
    RecordReachability {
        unreachable: Vec<NodeId>,
        reachable: Vec<NodeId>,
    },
    /// The leader's finding about the silence of a running attempt.
    Stall {
        token: Token,
        change: StallChange,
    },
    /// Cancels a job without a grace period.
    Kill {
        job: JobId,
        /// Inclusive ranges of array indexes; empty = the whole job.
        ranges: Vec<(u32, u32)>,
    },
    /// The result of fencing a node during this boot.
    RecordFencing {
        node: NodeId,
        boot_id: [u8; 16],
        status: crate::record::FenceStatus,
    },
    ApplySite(Box<ApplySite>),
    /// What a node has of these jobs' managed checkpoints.
    ReportCheckpoints {
        node: NodeId,
        reports: Vec<crate::files::versions::JobReport>,
    },
    /// Brings these jobs' managed checkpoints up to date with the nodes and the time.
    ReconcileCheckpoints {
        jobs: Vec<JobId>,
    },
    DeployService(Box<DeployService>),
    RemoveService {
        name: String,
    },
    /// The controller's decisions, made when the service had this sequence number.
    ScaleService {
        name: String,
        sequence: u64,
        actions: Vec<ScaleAction>,
    },
    CreateServiceToken {
        service: String,
        name: String,
        /// SHA-256 of the token's secret.
        secret: [u8; 32],
        lasts_ms: u64,
    },
    RevokeServiceToken {
        service: String,
        name: String,
    },
    /// Follows `Restore` in the same entry: no job starts until `ConfirmRestore`.
    HoldRestore,
    /// An admin confirms that every node of the old cluster is connected or off.
    ConfirmRestore,
    /// The leader's choice of the nodes that store shards of managed checkpoints.
    PlaceCopies {
        placements: Vec<crate::files::versions::CopyPlacement>,
    },
    /// Deploys the service's previous working generation as its next one.
    RollbackService {
        name: String,
    },
    ControlJob(Box<ControlJob>),
    SetReservation(Box<SetReservation>),
    /// Deletes files of a job, or of tasks of an array, on all nodes.
    RemoveFiles(Box<RemoveFiles>),
    /// Records which version of its image an attempt's job runs, unless that is known already.
    PinImage {
        token: Token,
        pin: Box<crate::spec::ImagePin>,
    },
    /// A call of the fence program for this node has failed.
    RecordFencingFailure {
        node: NodeId,
    },
    CaptureFiles(Box<CaptureFiles>),
    /// Gives up the node's second copies of these sets, because its disk is low.
    ReleaseCopies {
        node: NodeId,
        sets: Vec<JobId>,
    },
    /// Begins a browser's session with an access token. Both are named by the SHA-256 of their secrets.
    SignIn {
        token: [u8; 32],
        session: [u8; 32],
    },
    SignOut {
        token: [u8; 32],
        session: [u8; 32],
    },
}

/// Cancels, holds or requeues a job, and records who did so and why.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlJob {
    pub job: JobId,
    /// Inclusive ranges of array indexes; empty = the whole job.
    pub ranges: Vec<(u32, u32)>,
    pub action: JobAction,
    /// May be empty only for an operator's hold.
    pub reason: String,
}

/// The author of the notes that the leader leaves by itself.
pub const LEADER_NAME: &str = "Ares";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobAction {
    Cancel,
    Kill,
    Hold,
    /// A hold that only an operator can release.
    OperatorHold,
    Requeue,
}

impl JobAction {
    pub fn past_tense(self) -> &'static str {
        match self {
            JobAction::Cancel => "cancelled",
            JobAction::Kill => "killed",
            JobAction::Hold => "held",
            JobAction::OperatorHold => "held until an operator releases it",
            JobAction::Requeue => "sent back to the queue",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StallChange {
    /// It has been silent for much longer than usual.
    Flag { silent_ms: u64 },
    /// It is active again.
    Clear,
    /// It has exceeded its stall timeout.
    End { silent_ms: u64 },
    /// Like `End`, but unrelated jobs fell silent at the same time.
    EndInOutage { silent_ms: u64 },
}

impl Command {
    /// The feature level that introduced this variant. For its fields see `encoding::extension`.
    pub fn level(&self) -> u16 {
        match self {
            Command::PinImage { .. } | Command::RecordFencingFailure { .. } => 7,
            Command::CaptureFiles(_) | Command::ReleaseCopies { .. } => 7,
            Command::SignIn { .. } | Command::SignOut { .. } => 7,
            Command::UpdateJob(update) if update.options.iter().any(NewOption::is_of_level_7) => 7,
            Command::ControlJob(_) | Command::SetReservation(_) | Command::RemoveFiles(_) => 6,
            Command::HoldRestore | Command::ConfirmRestore => 5,
            Command::SubmitJob(submit) if submit.spec.is_client() => 4,
            Command::UpdateJob(update) if update.needs.as_ref().is_some_and(|needs| needs.names_server()) => 4,
            Command::Report(report) if report.items.iter().any(|it| matches!(it.what, PartReport::Server(_))) => 4,
            Command::RemoveNode { .. } | Command::UpdateJob(_) | Command::CancelTasks { .. } => 2,
            Command::Invite(_) | Command::Accept(_) => 2,
            Command::SetPerson { .. } | Command::CreateToken(_) | Command::RevokeToken { .. } => 2,
            Command::WarnIdle { .. } | Command::ReclaimIdle(_) => 3,
            Command::History(_) | Command::ExtendLeases { .. } | Command::RecordReachability { .. } => 3,
            Command::Stall { change: StallChange::EndInOutage { .. }, .. } => 4,
            Command::RecordFencing { .. } => 4,
            Command::ApplySite(_) => 4,
            Command::Stall { .. } => 3,
            Command::Kill { .. } => 4,
            Command::ReportCheckpoints { .. } | Command::ReconcileCheckpoints { .. } => 4,
            Command::PlaceCopies { .. } => 5,
            Command::DeployService(_) | Command::RemoveService { .. } => 4,
            Command::ScaleService { actions, .. } => actions.iter().map(ScaleAction::level).max().unwrap_or(4),
            Command::RollbackService { .. } => 5,
            Command::CreateServiceToken { .. } | Command::RevokeServiceToken { .. } => 4,
            Command::ReserveUpload { .. } | Command::ConfirmUpload { .. } => 3,
            Command::ShutOut(_) => 2,
            Command::Note { .. } | Command::Txn(_) | Command::GpuAdmin { .. } | Command::SetLicense { .. } => 2,
            Command::SetPartition { .. } | Command::Traced { .. } => 2,
            Command::HoldTasks { .. } | Command::Federate(_) => 2,
            Command::SubmitJob(submit) if submit.spec.after().iter().any(|it| it.kind.delay_ms().is_some()) => 2,
            Command::Report(report) if report.items.iter().any(|item| item.what.is_of_level_2()) => 2,
            _ => 1,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateReservation {
    pub name: String,
    /// No job may use the nodes.
    pub maintenance: bool,
    /// Tenants and users that may use it, unless it is for maintenance; `*` = all.
    pub tenants: Vec<String>,
    pub users: Vec<String>,
    pub nodes: NodeSelection,
    /// 0 = at once.
    pub start_wall_ms: i64,
    pub duration_ms: u64,
    pub requeue: bool,
    pub reason: String,
}

/// The nodes of a reservation: by name, or all that match the other fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSelection {
    pub names: Vec<String>,
    /// GPU type; empty = any. Names and the fields from here on exclude each other.
    pub gpu_type: String,
    pub labels: BTreeMap<String, String>,
    /// How many of the matching nodes to take, free ones first; 0 = all of them.
    pub count: u32,
}

/// Ends running attempts and sends them back to the queue, so that a waiting task can start: all of them or none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preempt {
    pub task: TaskKey,
    pub victims: Vec<Token>,
    /// The resources that this command claims for the task.
    pub parts: Vec<PlacementPart>,
}

/// Changes a submitted job's spec; absent fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateJob {
    pub job: JobId,
    /// 0 = no limit, as at a submission.
    pub limit_ms: Option<u64>,
    #[serde(with = "Extension::<70>")]
    pub order: NewOrder,
    /// For an array: its `throttle`.
    #[serde(with = "Extension::<88>")]
    pub array_limit: Option<u32>,
    #[serde(with = "Extension::<90>")]
    pub needs: Option<Box<RequirementsUpdate>>,
    #[serde(with = "Extension::<112>")]
    pub name: Option<String>,
    /// Puts the job at the top of the queue, or takes that back.
    #[serde(with = "Extension::<216>")]
    pub top: Option<bool>,
    #[serde(with = "Extension::<217>")]
    pub options: Vec<NewOption>,
    /// In place of `limit_ms`: added to the job's present limit.
    #[serde(with = "Extension::<227>")]
    pub limit_change_ms: i64,
}

/// Changes a job's queue position; absent fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewOrder {
    /// As at submission, setting either `priority` or `class` replaces both.
    pub priority: Option<i32>,
    /// Empty = the default class.
    pub class: Option<String>,
    pub nice: Option<i16>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeOut {
    pub reason: String,
    /// Milliseconds of cluster time after which work that still runs there goes back to the queue; absent = it runs on.
    pub evict_in_ms: Option<u64>,
    /// `None` below feature level 7.
    #[serde(with = "Extension::<232>")]
    pub cause: Option<OutCause>,
}

/// A node whose access to the cluster is revoked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShutOut {
    Node(NodeId),
    Replica { id: u64, key: MachineKey },
}

/// Creates or replaces a named priority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetPriority {
    pub name: String,
    pub create: bool,
    pub value: i32,
    /// The tenants that may use it; `*` = all.
    pub tenants: Vec<String>,
    pub preempts: bool,
    pub preemptible: bool,
    #[serde(with = "Extension::<261>")]
    pub across_tenants: bool,
}

/// Placements computed at one log index. `apply` checks each again, since the state may have changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub base_index: u64,
    pub places: Vec<TaskPlacement>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskPlacement {
    pub task: TaskKey,
    /// The number that the attempt will have.
    pub attempt: u32,
    pub parts: Vec<PlacementPart>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterNode {
    pub name: String,
    pub address: String,
    pub host: String,
    pub machine_id: [u8; 16],
    pub boot_id: [u8; 16],
    pub version: String,
    pub class: Class,
    pub cores_by_numa: Vec<u16>,
    pub mem_mib: u64,
    pub gpus: Vec<GpuFacts>,
    pub simulated: bool,
    pub kill: KillStrength,
    pub labels: BTreeMap<String, String>,
    /// The highest token in the agent's fence file: the token counter is raised to at least this.
    pub max_token: Token,
    /// The fence file was created anew within the same boot, so it may lack parts that still run: only silence frees
    /// them.
    pub fence_new: bool,
    /// Parts whose shim is alive.
    pub running: Vec<RunningPart>,
    /// Parts that ended; the agent keeps their exits until they are acknowledged.
    pub finished: Vec<FinishedPart>,
    /// Parts in the fence file without shim or exit status, whose processes are gone.
    pub dead: Vec<Token>,
    /// Epoch of the node's newest registration when the agent wrote this one; 0 = none. If the node has registered
    /// since, this one is late and its lists are out of date.
    pub after_epoch: u64,
    /// Proven by the machine's certificate.
    #[serde(with = "Extension::<35>")]
    pub key: MachineKey,
    /// The agent presented the join token, so it may take over a name that is bound to another key.
    #[serde(with = "Extension::<36>")]
    pub has_join_token: bool,
    /// As in the node's record.
    #[serde(with = "Extension::<49>")]
    pub enforced: BTreeMap<String, String>,
    /// As in the node's record.
    #[serde(with = "Extension::<60>")]
    pub devices: Devices,
    /// As in the node's record.
    #[serde(with = "Extension::<84>")]
    pub linked: DeviceLinks,
    /// Real time at which parts started that are running or finished, where the agent knows it.
    #[serde(with = "Extension::<102>")]
    pub began_ms: BTreeMap<Token, u64>,
    /// The version of the GPU driver; empty = not known.
    #[serde(with = "Extension::<221>")]
    pub driver: String,
    /// The GPUs have no memory of their own, and take theirs from `mem_mib`.
    #[serde(with = "Extension::<283>")]
    pub has_unified_memory: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuFacts {
    pub uuid: GpuUuid,
    pub gpu_type: String,
    pub mem_mib: u32,
    pub numa: u8,
    pub health: GpuHealth,
    pub reason: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningPart {
    pub token: Token,
    pub job: JobId,
    pub gpus: Vec<GpuUuid>,
    /// All ranks of the part were started.
    pub started: bool,
    #[serde(with = "Extension::<61>")]
    pub devices: Devices,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishedPart {
    pub token: Token,
    pub exits: Vec<RankExit>,
    #[serde(with = "Extension::<48>")]
    pub consumed: Consumption,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuHealthChange {
    pub node: NodeId,
    pub epoch: u64,
    pub slot: u8,
    pub health: GpuHealth,
    pub xid: u16,
    pub reason: String,
    /// Ends the lease on this GPU as GPU_FAULT: the job is requeued without using up a retry.
    pub end_lease: bool,
    /// `None` below feature level 7, and may be without a reason.
    #[serde(with = "Extension::<234>")]
    pub cause: Option<GpuCause>,
}

impl GpuHealthChange {
    /// Whether an operator returns the GPU to service.
    pub(crate) fn is_release(&self) -> bool {
        self.cause.unwrap_or_else(|| crate::record::wording::gpu_cause(&self.reason)) == GpuCause::Released
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub node: NodeId,
    pub epoch: u64,
    pub items: Vec<ReportItem>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportItem {
    pub token: Token,
    pub what: PartReport,
    /// For `Started`: the real time of the start, if it is reported late; 0 = now.
    #[serde(with = "Extension::<43>")]
    pub began_ms: u64,
    /// With the release of a part: what all its ranks used.
    #[serde(with = "Extension::<47>")]
    pub consumed: Consumption,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartReport {
    /// Ready at the barrier; rank 0's agent names the port it reserved, the others 0.
    Prepared { port: u16 },
    /// All ranks of the part run; on a single node with the port that the agent picked.
    Started { port: u16 },
    /// Ranks that ended; `released` if no process of the part is left and the GPUs are clean.
    Exited { exits: Vec<RankExit>, released: bool },
    /// No process of the part is left: it was stopped, or never started.
    Released,
    LaunchFailed {
        fault: LaunchFault,
        why: String,
        /// No such command, directory or script: another attempt would fail the same way.
        #[serde(with = "Extension::<11>")]
        in_vain: bool,
    },
    /// The node fetches the job's image. The next report on the part ends that.
    Fetching,
    /// The node lacks something that the job needs.
    Lacks {
        /// The agent's name for the missing prerequisite; empty if other nodes are not known to have it.
        what: String,
        why: String,
    },
    /// The node can't reach rank 0's node. `why` has the address and the error.
    Unreached { why: String },
    /// The port and readiness of the job's server, from rank 0's agent.
    Server(ServerReport),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerReport {
    pub port: u16,
    /// Orders an attempt's reports within an epoch.
    pub serial: u64,
    pub readiness: crate::record::Readiness,
    /// The address that the server listens on; empty = all.
    pub ip: String,
}

impl PartReport {
    fn is_of_level_2(&self) -> bool {
        matches!(self, PartReport::Fetching | PartReport::Lacks { .. } | PartReport::Unreached { .. })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LaunchFault {
    /// Command, directory or user not found; bad environment.
    Job,
    /// Disk, cgroup, dirty GPU, shim.
    Node,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DueCause {
    StartTimeout,
    TimeLimit,
}

// -------------------------------------------------------------------------------------------------------- answers

/// The answer to one command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Done(Reply),
    /// The request id was answered before: the same reply, no new effect.
    Replayed(StoredReply),
    Rejected(Rejection),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    Stored(StoredReply),
    Registered {
        node: NodeId,
        epoch: u64,
    },
    /// One per placement, in order.
    Plan(Vec<Result<Token, Rejection>>),
    /// One per report item, in order. After a refusal the agent must not send the item again.
    Report(Vec<Result<(), Rejection>>),
    Txn(TxnReply),
}

/// An expected refusal: the same on every replica, and nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rejection {
    pub code: Code,
    /// Names the field, the value and the limit.
    pub detail: String,
    /// Sent to the client as error metadata, and never stored.
    #[serde(skip)]
    pub cause: Option<Box<Cause>>,
}

impl Rejection {
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        Self { code, detail: detail.into(), cause: None }
    }

    pub(crate) fn already_exists(kind: &str, name: &str) -> Self {
        Self::new(Code::Conflict, format!("{kind} {name:?} exists already"))
            .with_cause(Cause::AlreadyExists { kind: kind.to_owned(), name: name.to_owned() })
    }

    pub fn with_cause(self, cause: Cause) -> Self {
        Self { cause: Some(Box::new(cause)), ..self }
    }
}

pub(crate) fn stale(token: Token) -> Rejection {
    Rejection::new(Code::TokenStale, format!("token {token} names no live lease of this node"))
}

pub(crate) fn decided(token: Token, kind: VerdictKind) -> Rejection {
    Rejection::new(Code::AlreadyDecided, format!("lease {token} was already decided: {}", kind.name()))
}

macro_rules! codes {
    ($($code:ident $name:literal;)*) => {
        /// The stable reasons of refusal; in UPPER_SNAKE on the wire.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum Code {
            $($code),*
        }

        impl Code {
            /// Every code, by its stored number.
            pub const ALL: &[Code] = &[$(Code::$code),*];

            /// The name on the wire, in REST problems and in the command line.
            pub fn name(self) -> &'static str {
                match self {
                    $(Code::$code => $name),*
                }
            }
        }
    };
}

codes! {
    RequestMismatch "REQUEST_MISMATCH";
    RequestExpired "REQUEST_EXPIRED";
    RequestFromFuture "REQUEST_FROM_FUTURE";
    RequestsFull "REQUESTS_FULL";
    TenantUnknown "TENANT_UNKNOWN";
    QueueUnknown "QUEUE_UNKNOWN";
    NeverFits "NEVER_FITS";
    InvalidSpec "INVALID_SPEC";
    StateFull "STATE_FULL";
    NotFound "NOT_FOUND";
    AlreadyEnded "ALREADY_ENDED";
    NotOwner "NOT_OWNER";
    TaskGone "TASK_GONE";
    AttemptMoved "ATTEMPT_MOVED";
    NodeNotReady "NODE_NOT_READY";
    EpochMoved "EPOCH_MOVED";
    GpuTaken "GPU_TAKEN";
    GpuUnhealthy "GPU_UNHEALTHY";
    NoFit "NO_FIT";
    Quota "QUOTA";
    IdentityConflict "IDENTITY_CONFLICT";
    Limit "LIMIT";
    EpochStale "EPOCH_STALE";
    TokenStale "TOKEN_STALE";
    AlreadyDecided "ALREADY_DECIDED";
    NotDue "NOT_DUE";
    NotStuck "NOT_STUCK";
    SessionUnknown "SESSION_UNKNOWN";
    LockNotHeld "LOCK_NOT_HELD";
    FutureRevision "FUTURE_REVISION";
    LevelTooOld "LEVEL_TOO_OLD";
    DependencyUnknown "DEPENDENCY_UNKNOWN";
    DeadlineTooSoon "DEADLINE_TOO_SOON";
    GenerationStale "GENERATION_STALE";
    Conflict "CONFLICT";
    NotEmpty "NOT_EMPTY";
    QuotaPending "QUOTA_PENDING";
    PriorityUnknown "PRIORITY_UNKNOWN";
    PriorityDenied "PRIORITY_DENIED";
    Claimed "CLAIMED";
    VictimProtected "VICTIM_PROTECTED";
    Reserved "RESERVED";
    ReservationUnknown "RESERVATION_UNKNOWN";
    ReservationDenied "RESERVATION_DENIED";
    InvitationRefused "INVITATION_REFUSED";
    RoleNeeded "ROLE_NEEDED";
    MachineRemoved "MACHINE_REMOVED";
    TenantDenied "TENANT_DENIED";
    RuleRefused "RULE_REFUSED";
}

impl From<Federate> for Command {
    fn from(change: Federate) -> Self {
        Self::Federate(Box::new(change))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invite {
    pub secret: [u8; 32],
    pub replica: bool,
    pub lasts_ms: u64,
}

/// A machine redeems an invitation by presenting its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accept {
    pub secret: [u8; 32],
    pub replica: bool,
    pub machine: [u8; 32],
}
