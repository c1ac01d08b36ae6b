//! The reasons why a task waits, each with a stable code, its numbers and a line of text (`messages`). `explain` finds
//! the one that applies.

mod messages;

pub(crate) use messages::describe_window;
use statemachine::jobs::gang_layout::NearestLayouts;
use statemachine::nodes::network_domain::Level;
use statemachine::record::{Holds, ShareRequest};
use statemachine::rules::caps::QuotaHit;
use statemachine::spec::AfterKind;
use statemachine::tenants::budget::BudgetShortfall;
pub use statemachine::text::span;
use statemachine::{JobId, State};
pub use vocabulary::pending::{CODES, PULLING};

/// Why a task does not start. `code()` names it, `Display` gives one line with the numbers, `CODES` says what to do.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    NoNodes,
    NoSuchGpuType {
        wanted: Vec<String>,
        present: Vec<String>,
    },
    Never {
        needs: Requirements,
        lack: Shortfall,
    },
    /// The job's node selector blocks it: `able` selected nodes could run it, and `others` excluded ones.
    Constraint {
        needs: Requirements,
        /// The selection, as the job states it.
        text: String,
        /// The selection has a --constraint.
        has_labels: bool,
        able: u32,
        others: u32,
        /// Nodes of its --nodelist that were removed since it was submitted.
        gone: Vec<String>,
        /// What the selected nodes are too small for, in words; empty if they are only too few.
        short: Box<str>,
    },
    /// The job has an image: `able` nodes with a container runtime could run it, and `others` without.
    Containers {
        needs: Requirements,
        able: u32,
        others: u32,
    },
    /// These nodes could run it, and `more` others, but not as its user.
    Account {
        needs: Requirements,
        user: String,
        nodes: Vec<String>,
        more: usize,
        /// Suitable nodes that have the account but are unavailable.
        away: UnavailableNodes,
    },
    /// Like `Account`, for nodes that lack a prerequisite. Only its `kind` is shown, because its name may be private to
    /// the job's owner.
    Lacking {
        needs: Requirements,
        kind: String,
        nodes: Vec<String>,
        more: usize,
        away: UnavailableNodes,
    },
    NodesOut {
        needs: Requirements,
        able: u32,
        out: u32,
        silent: u32,
        /// In service, with too few healthy GPUs.
        sick: u32,
        /// The domain of these nodes if the gang must be in one; else empty.
        domain: String,
    },
    GpusBusy {
        needs: Requirements,
        ready: u32,
        best: ClosestNode,
        unhealthy: u32,
        away: UnavailableNodes,
    },
    /// Each node needs `count` devices of type `of`; `best` has the number free.
    DevicesBusy {
        needs: Requirements,
        of: String,
        count: u32,
        ready: u32,
        best: ClosestNode,
        away: UnavailableNodes,
    },
    CoresBusy {
        needs: Requirements,
        ready: u32,
        best: ClosestNode,
        away: UnavailableNodes,
    },
    /// `best` in MiB.
    MemBusy {
        needs: Requirements,
        ready: u32,
        best: ClosestNode,
        away: UnavailableNodes,
    },
    LeasesFull {
        needs: Requirements,
        limit: u32,
    },
    /// `best` in MB/s.
    Bandwidth {
        needs: Requirements,
        ready: u32,
        best: ClosestNode,
        wanted_mbps: u32,
    },
    /// Enough nodes have room, but not in one domain. `rooms` names the domains with the most, and `more` counts the
    /// others.
    Topology {
        needs: Requirements,
        rooms: Vec<(String, u32)>,
        more: u32,
        away: UnavailableNodes,
    },
    /// What is free is kept for the planned start of `job`. With a time limit of `fits_ms` or less, this job would
    /// start now.
    Reserved {
        needs: Requirements,
        job: JobId,
        starts_in_ms: Option<u64>,
        fits_ms: Option<u64>,
        /// `job` may preempt this one, so a time limit does not help.
        may_end: bool,
        /// The reservation covers guarantee headroom rather than nodes.
        in_guarantee: bool,
    },
    /// What is free is set aside by a reservation. With a time limit of `fits_ms` or less, the job would start now: it
    /// ends before the reservation begins, and before nodes are kept for another job.
    SetAside {
        needs: Requirements,
        name: String,
        maintenance: bool,
        /// 0 = it has begun.
        starts_in_ms: u64,
        ends_in_ms: u64,
        fits_ms: Option<u64>,
    },
    /// The reservation that the job names has not begun.
    ReservationAhead {
        name: String,
        in_ms: u64,
    },
    ReservationGone {
        name: String,
    },
    /// `victims` jobs are being preempted for this one.
    Preempting {
        needs: Requirements,
        victims: u32,
    },
    Held {
        holds: Holds,
        /// The time after which the hold ends by itself, if that is known.
        ends_in_ms: Option<u64>,
    },
    /// On hold because these nodes failed under the job, or under `task` of its array.
    LostNodes {
        task: Option<String>,
        nodes: Vec<String>,
    },
    /// On hold after a restore, until these nodes report what they ran.
    Reconciling {
        nodes: String,
    },
    /// The cluster was restored with `--hold`, and the operator has not confirmed that yet.
    RestoreUnconfirmed,
    /// The last attempt's managed checkpoint is still being written to disk.
    CheckpointSyncing,
    /// The last attempt's directory could not be saved, and a restart would lose its newest files.
    FilesUnsaved {
        why: String,
    },
    /// The newest save is on silent nodes. The job goes on without it once the wait ends.
    CheckpointAwaited {
        nodes: String,
        ends_in_ms: u64,
    },
    /// No managed checkpoint has a complete copy on reachable nodes. `nodes` are the unreachable holders.
    CheckpointUnavailable {
        nodes: String,
    },
    Quota {
        hit: QuotaHit,
        text: String,
    },
    Budget(Box<BudgetShortfall>),
    /// The user's stored files have reached the quota. `largest` has finished jobs with their bytes.
    FilesQuota {
        bytes: u64,
        quota_mib: u64,
        largest: Vec<(JobId, u64)>,
    },
    /// Too few licenses are free, or they are reserved for another job.
    LicensesBusy {
        name: String,
        needs: u32,
        free: u32,
        all: u32,
        kept_for: Option<JobId>,
    },
    Dependency {
        first: (AfterKind, JobId),
        parents: u32,
    },
    /// The server of a `ready` dependency is not ready.
    Server {
        job: JobId,
        status: String,
    },
    BeginTime {
        in_ms: u64,
    },
    Backoff {
        attempt: u32,
        in_ms: u64,
    },
    /// As many tasks of the array are under way as its limit allows.
    ArrayLimit {
        open: u32,
        limit: u32,
    },
    /// The job may run only in other clusters, and none has accepted it.
    Elsewhere {
        /// Which ones, and how its last loan ended.
        text: String,
    },
    /// A partner cluster has the job, or is offered it.
    Lent {
        text: String,
    },
    Soon,
}

/// What a person can do about a code.
pub fn advice_on(code: &str) -> &'static str {
    CODES.iter().find(|(known, ..)| *known == code).map_or("", |(.., advice)| advice)
}

/// The part of a gang's request that a reason shows.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Requirements {
    /// 0 = the fewest nodes across which the GPUs split evenly.
    pub machines: u32,
    /// GPUs per node.
    pub gpus: u32,
    /// With a share, `ClosestNode::has` counts free thousandths of a GPU, or its MiB if the job can never fit.
    pub share: Option<ShareRequest>,
    /// Accepted types; empty = any.
    pub types: Vec<String>,
    /// Cores and MiB on the node that `best` names.
    pub cores: u32,
    pub mem_mib: u64,
    /// It shares its nodes with no other job.
    pub whole_nodes: bool,
    /// All nodes must be in one domain of this level.
    pub within: Option<Level>,
    /// The number of nodes that the job's selection allows, and of all nodes.
    pub allowed: Option<(u32, u32)>,
    /// The reservation to which the job is restricted; empty = none.
    pub inside: String,
    /// Set if `cpu-job-share` is the obstacle. `ClosestNode::has` is then what the share leaves.
    pub cpu_job_share_ppm: Option<u32>,
}

/// The node that is closest to fitting, and how much it has of the scarce resource.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClosestNode {
    pub node: String,
    pub has: u64,
}

/// Counts the nodes that could run the job but are unavailable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnavailableNodes {
    /// Out of service or silent.
    pub out: u32,
    /// In service, with too few healthy GPUs.
    pub sick: u32,
}

/// What the nodes lack even when idle.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shortfall {
    Gpus(ClosestNode),
    Cores(ClosestNode),
    /// In MiB.
    Memory(ClosestNode),
    /// In MB/s.
    Bandwidth(ClosestNode),
    /// Only `able` nodes have `count` devices of type `of`.
    Devices {
        of: String,
        count: u32,
        able: u32,
    },
    /// Only `able` nodes could hold a part.
    Machines {
        able: u32,
    },
    /// The domain with the most nodes that could hold a part, and how many. Empty if none of them names its domain.
    Domain {
        domain: String,
        able: u32,
    },
    /// The GPUs cannot be split evenly across nodes. Holds the nearest counts that can.
    Cut(NearestLayouts),
}

impl Reason {
    /// Whether a node or a partner may still run an attempt from before a restore, and no other hold comes first.
    pub fn awaits_reports_after_restore(&self) -> bool {
        match self {
            Reason::Held { holds, .. } => (holds.restore || holds.partners) && !holds.user && !holds.launch,
            Reason::Reconciling { .. } => true,
            _ => false,
        }
    }

    /// The stable name.
    pub fn code(&self) -> &'static str {
        match self {
            Reason::NoNodes => "NO_NODES",
            Reason::NoSuchGpuType { .. } => "NO_SUCH_GPU_TYPE",
            Reason::Never { .. } => "NEVER",
            Reason::Constraint { .. } => "CONSTRAINT",
            Reason::Containers { .. } => "NO_CONTAINERS",
            Reason::Account { .. } => "ACCOUNT",
            Reason::Lacking { .. } => "LACKING",
            Reason::NodesOut { .. } => "NODES_OUT",
            Reason::GpusBusy { .. } => "GPUS_BUSY",
            Reason::DevicesBusy { .. } => "DEVICES_BUSY",
            Reason::CoresBusy { .. } => "CORES_BUSY",
            Reason::MemBusy { .. } => "MEM_BUSY",
            Reason::LeasesFull { .. } => "LEASES_FULL",
            Reason::Bandwidth { .. } => "BANDWIDTH",
            Reason::Topology { .. } => "TOPOLOGY",
            Reason::Reserved { .. } => "RESERVED",
            Reason::SetAside { maintenance: true, .. } => "MAINTENANCE",
            Reason::SetAside { .. } => "SET_ASIDE",
            Reason::ReservationAhead { .. } => "RESERVATION_AHEAD",
            Reason::ReservationGone { .. } => "RESERVATION_GONE",
            Reason::Preempting { .. } => "PREEMPTING",
            Reason::Held { .. } | Reason::Reconciling { .. } | Reason::RestoreUnconfirmed => "HELD",
            Reason::CheckpointSyncing
            | Reason::FilesUnsaved { .. }
            | Reason::CheckpointAwaited { .. }
            | Reason::CheckpointUnavailable { .. } => "HELD",
            Reason::LostNodes { .. } => "HELD",
            Reason::Quota { .. } => "QUOTA",
            Reason::Budget(_) => "BUDGET",
            Reason::FilesQuota { .. } => "FILES_QUOTA",
            Reason::LicensesBusy { .. } => "LICENSES_BUSY",
            Reason::Dependency { .. } | Reason::Server { .. } => "DEPENDENCY",
            Reason::BeginTime { .. } => "BEGIN_TIME",
            Reason::Backoff { .. } => "BACKOFF",
            Reason::ArrayLimit { .. } => "ARRAY_LIMIT",
            Reason::Elsewhere { .. } => "ELSEWHERE",
            Reason::Lent { .. } => "LENT",
            Reason::Soon => vocabulary::pending::SOON,
        }
    }

    /// The reason for individually held array tasks.
    pub fn held_by_user() -> Self {
        Reason::Held { holds: Holds { user: true, ..Holds::default() }, ends_in_ms: None }
    }

    /// What a person can do about it.
    pub fn advice(&self) -> &'static str {
        match self {
            Reason::Held { holds, .. } if holds.user || holds.launch => return "run ares release to let it start",
            Reason::Held { holds, .. } if holds.partners => {
                return "wait for the partners listed by ares clusters; if one is permanently gone, run ares clusters \
                     write-off";
            }
            Reason::Held { holds, ends_in_ms: None } if holds.restore && !holds.orphan => {
                return "its lease never expires: run ares release once every node that joined after the backup is back or off";
            }
            Reason::LostNodes { .. } => {
                return "look for the cause in its output and those nodes' kernel logs, such as exhausted memory; then \
                     run ares release, or ares cancel";
            }
            Reason::CheckpointSyncing => return "wait; it rejoins the queue by itself",
            Reason::CheckpointAwaited { .. } => {
                return "wait, or start their agents; for a node that is dead, an operator runs ares node confirm-dead NODE";
            }
            Reason::FilesUnsaved { .. } => {
                return "get its files with ares fetch, or run ares release to go on from the last saved version, if any";
            }
            Reason::CheckpointUnavailable { .. } => {
                return "bring back a node with a copy, or run ares release to start over without the checkpoint";
            }
            Reason::Reconciling { .. } => {
                return "start their agents; for a node that is dead, run ares node confirm-dead NODE";
            }
            Reason::RestoreUnconfirmed => {
                return "an admin runs ares backup confirm, once every node is connected or off";
            }
            Reason::Held { .. } => return "wait: it starts automatically once no node can still be running it",
            Reason::Quota { hit, .. } if hit.is_permanent() => {
                return "reduce the request to the limit, or ask an operator to raise the limit";
            }
            Reason::LicensesBusy { needs, all, .. } if needs > all => {
                return "reduce the request to what the cluster has";
            }
            Reason::Budget(shortfall) if shortfall.cost_ms.is_none() => {
                return "set a time limit: ares update JOB --time-limit TIME";
            }
            Reason::Budget(shortfall) if shortfall.is_permanent() => {
                return "shorten the time limit, request fewer GPUs, or ask an operator to raise the budget";
            }
            Reason::Reserved { may_end: true, .. } => return "wait",
            Reason::Constraint { gone, .. } if !gone.is_empty() => {
                return "submit it again with nodes that exist; see ares nodes";
            }
            Reason::Constraint { short, .. } if !short.is_empty() => {
                return "request fewer resources, or choose other nodes";
            }
            Reason::Never { needs, .. } if needs.cpu_job_share_ppm == Some(0) => {
                return "request a GPU, or ask an operator to raise cpu-job-share";
            }
            Reason::Never { needs, .. } if needs.cpu_job_share_ppm.is_some() => {
                return "request less or the node's GPUs too, use sbatch --exclusive, or ask an operator to raise cpu-job-share";
            }
            Reason::CoresBusy { needs, .. } | Reason::MemBusy { needs, .. } if needs.cpu_job_share_ppm.is_some() => {
                return "wait for other jobs without GPUs to end, or request less";
            }
            Reason::GpusBusy { needs, .. } | Reason::CoresBusy { needs, .. } | Reason::MemBusy { needs, .. }
                if needs.whole_nodes =>
            {
                return "wait for an idle node, or submit it without --exclusive";
            }
            Reason::CoresBusy { needs, .. } if needs.gpus == 0 => {
                return "wait, or request fewer cores; by default, a GPU job holds all cores local to its GPUs";
            }
            Reason::MemBusy { needs, .. } if needs.gpus == 0 => {
                return "wait, or request less --mem; by default, a GPU job holds memory in proportion to its GPUs";
            }
            _ => {}
        }
        advice_on(self.code())
    }

    /// The job may start once other jobs have ended.
    pub(crate) fn preemption_may_help(&self) -> bool {
        self.ends_with_time() || matches!(self, Reason::Quota { hit, .. } if hit.account.is_shared())
    }

    /// Whether some suitable nodes, or their GPUs, are out of service.
    pub(crate) fn lacks_nodes(&self) -> bool {
        match self {
            Reason::NodesOut { out, sick, .. } => out + sick > 0,
            Reason::Account { away, .. }
            | Reason::Lacking { away, .. }
            | Reason::GpusBusy { away, .. }
            | Reason::DevicesBusy { away, .. }
            | Reason::CoresBusy { away, .. }
            | Reason::MemBusy { away, .. }
            | Reason::Topology { away, .. } => *away != UnavailableNodes::default(),
            _ => false,
        }
    }

    /// Whether the job could not run even with all nodes idle and in service, or permanently exceeds a limit.
    pub fn is_infeasible(&self) -> bool {
        match self {
            Reason::NoSuchGpuType { .. }
            | Reason::Never { .. }
            | Reason::Constraint { .. }
            | Reason::Containers { .. } => true,
            Reason::Account { away, .. } | Reason::Lacking { away, .. } => *away == UnavailableNodes::default(),
            Reason::Quota { hit, .. } => hit.is_permanent(),
            Reason::Budget(shortfall) => shortfall.is_permanent(),
            Reason::LicensesBusy { needs, all, .. } => needs > all,
            _ => false,
        }
    }

    /// The job would wait even if all others ended now.
    pub(crate) fn outlasts_jobs(&self) -> bool {
        let lacks_all = matches!(
            self,
            Reason::NoNodes
                | Reason::NodesOut { .. }
                | Reason::Account { .. }
                | Reason::Lacking { .. }
                | Reason::ReservationGone { .. }
        );
        lacks_all || self.is_infeasible()
    }

    /// The job starts once enough running jobs have ended, if nothing else changes.
    pub fn ends_with_time(&self) -> bool {
        matches!(
            self,
            Reason::GpusBusy { .. }
                | Reason::DevicesBusy { .. }
                | Reason::CoresBusy { .. }
                | Reason::MemBusy { .. }
                | Reason::LeasesFull { .. }
                | Reason::Bandwidth { .. }
                | Reason::Topology { .. }
                | Reason::Reserved { .. }
                | Reason::SetAside { .. }
                | Reason::ReservationAhead { .. }
        ) || matches!(self, Reason::LicensesBusy { .. }) && !self.is_infeasible()
    }
}

/// Formats a job id. An array task also gets the id that `ares queue` shows.
pub(crate) fn id_of(state: &State, job: JobId) -> String {
    match state.jobs.get(&job).and_then(|job| job.value.element()) {
        Some(task) => format!("{job} ({}_{})", task.array, task.index),
        None => job.to_string(),
    }
}
