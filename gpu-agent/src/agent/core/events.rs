//! Inputs ([`Event`]) and outputs ([`Action`]) of the state machine.

use proto::v1;

use super::inspection::Probe;
use super::part::{Container, ContainerRoot, Part, RankState};
use super::readiness::ProbeOutcome;
use crate::agent::containers::RuntimeKind;
use crate::preflight::requirements::UnmetRequirement;

/// What a registration reports of this node's attempts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AttemptListing {
    pub running: Vec<v1::RunningPart>,
    pub finished: Vec<v1::FinishedPart>,
    pub dead: Vec<u64>,
    /// Epoch of the newest registration known when this list was made; 0 = none.
    pub after_epoch: u64,
}

/// One attempt to start.
#[derive(Clone, Debug, PartialEq)]
pub struct Launch {
    pub lease: v1::DesiredLease,
    pub body: v1::JobBody,
    /// The attempt's container, if it has one.
    pub root: Option<ContainerRoot>,
    /// ms of CLOCK_BOOTTIME.
    pub deadline: u64,
    /// Start at once; otherwise wait at the barrier.
    pub open: bool,
}

#[derive(Clone, Debug, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "few events are queued at a time")]
pub enum Event {
    Tick,
    Registered(v1::RegisterReply),
    /// Precedes `Registered`: attempts that a restored cluster may yet adopt. They are neither stopped nor reported on.
    Undecided(Vec<u64>),
    /// Another registration of this node came first, perhaps this agent's own with a lost answer; `epoch` is the
    /// newest.
    Overtaken {
        epoch: u64,
    },
    /// The registration failed, and is repeated after a wait.
    RegisterFailed,
    Connected,
    Disconnected,
    FromLeader(v1::LeaderMessage),
    Bodies(Vec<v1::JobBody>),
    BodiesFailed,
    /// The attempt has waited long for site checks. They have their own timeout, so the leader's must not run.
    SlowChecks(u64),
    Container {
        token: u64,
        container: Container,
    },
    /// MASTER_PORT of an attempt whose shims are about to start. Their events may overtake [`Event::Launched`].
    PortChosen {
        token: u64,
        port: u32,
    },
    /// Likewise for PORT, on rank 0's node of a job with `--ready`.
    ServerPortChosen {
        token: u64,
        port: u16,
    },
    /// The result of one [`Action::ProbeServer`].
    ServerProbed {
        token: u64,
        outcome: ProbeOutcome,
    },
    /// The result of a launch: one state per rank, and the port chosen for MASTER_PORT (0 = none).
    Launched {
        token: u64,
        port: u32,
        ranks: Vec<RankState>,
    },
    Rank {
        token: u64,
        local: u32,
        rank: RankState,
    },
    /// The attempt does not start here, since this node lacks what it needs.
    Lacks {
        token: u64,
        lack: UnmetRequirement,
    },
    /// Ranks that wait at the barrier can't reach the node of rank 0.
    Apart {
        token: u64,
        why: String,
    },
    /// The result of one [`Action::Probe`]; `Unspecified` = it found no fault.
    Probed {
        token: u64,
        finding: v1::Finding,
    },
    /// What the processes of a share use of its GPU.
    GpuMemory {
        token: u64,
        used_mib: u64,
    },
    /// An unresolved attempt is resolved. `deadline`: that of its shims, 0 = none is alive.
    Found {
        token: u64,
        part: Part,
        deadline: u64,
    },
    /// A user whose jobs were refused now has an account here. The next registration readmits those jobs.
    AccountFound,
    /// A missing prerequisite may be available again, or the last job without a PID namespace has ended. The next
    /// registration reports it.
    Regained,
    /// The advertised address has changed. The next registration reports it.
    Moved,
    /// The available container runtime has changed. The next registration reports it.
    Equipped(Option<RuntimeKind>),
    /// One result per report item: the rejection reason, or empty if it was recorded.
    Reported(Vec<String>),
    /// The leader may or may not have recorded the report; `stale_epoch`: it was refused because a newer registration
    /// exists.
    ReportFailed {
        stale_epoch: bool,
    },
}

impl Event {
    /// The attempt whose first rank on this node has started.
    pub fn started_token(&self) -> Option<u64> {
        match self {
            Event::Launched { token, ranks, .. } if ranks.first() == Some(&RankState::Started) => Some(*token),
            Event::Rank { token, local: 0, rank: RankState::Started } => Some(*token),
            _ => None,
        }
    }

    /// The attempt's token, if the event concerns its ranks.
    pub fn rank_event_token(&self) -> Option<u64> {
        match self {
            Self::Rank { token, .. } | Self::Launched { token, .. } => Some(*token),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    Register(AttemptListing),
    /// An acknowledgement is overdue: open a second stream, and keep the first meanwhile. Unless the acknowledgement
    /// arrives, [`Event::Connected`] follows on success, and [`Event::Disconnected`] on failure.
    Doubt,
    /// Open a session with the leader, and close the present one.
    Connect,
    Heartbeat {
        number: u64,
        tokens: Vec<u64>,
    },
    Fetch(Vec<u64>),
    /// Unpack the attempt's upload and create its container, both of which must precede the launch.
    Contain {
        token: u64,
        node_rank: u32,
        body: Box<v1::JobBody>,
        /// Also restore its managed checkpoint.
        restores: bool,
    },
    /// Start these attempts after one fence write for all of them. `set`: (generation, index) of the desired set that
    /// asks for them.
    Launch {
        set: (u32, u64),
        launches: Vec<Launch>,
    },
    Extend {
        token: u64,
        deadline: u64,
    },
    /// The barrier has opened for a gang that spans `nodes` nodes.
    Open {
        token: u64,
        nodes: u32,
        master_addr: String,
        master_port: u32,
        server_port: u32,
    },
    Stop {
        token: u64,
        signal: u8,
        grace_ms: u64,
    },
    /// The time limit of each rank, counted from its start; 0 = none.
    Limit {
        token: u64,
        limit_ms: u64,
    },
    /// A message for the job's output; empty = the last one no longer applies.
    Notice {
        token: u64,
        text: String,
    },
    /// Look for a fault that explains the failure of this attempt.
    Probe {
        token: u64,
        probe: Probe,
    },
    /// Check whether the attempt's server is ready.
    ProbeServer {
        token: u64,
    },
    Report(Vec<v1::ReportItem>),
    /// The leader has acknowledged the end of these attempts.
    Forget(Vec<u64>),
    /// Another process registered this node later: exit, and let the shims go on.
    Leave(String),
}
