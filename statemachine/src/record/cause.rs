//! The causes that are stored beside texts. Code decides by a cause, and only displays the text.
//!
//! Records and commands from before feature level 7 have none. The accessors here then ask `wording`.

use serde::{Deserialize, Serialize};

use super::{AttemptRow, Gpu, Node, NodeAdmin, Verdict, wording};

/// Why a node is out of service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutCause {
    /// It stays out until somebody resumes it.
    Operator,
    /// Its agent reports that it can take no work.
    Agent,
    /// Its machine has registered under another name.
    Renamed { to: String },
    /// Launches failed on it, and it is tried again later.
    LaunchFailures,
    /// It registered again after an operator had removed it.
    Removed,
    /// Its certificate is revoked.
    Revoked,
    /// Its agent has not registered since a restore.
    Restore,
}

/// Why a GPU has its health.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GpuCause {
    /// Its agent reported something other than an XID.
    Agent,
    /// The driver reported an error.
    Xid,
    /// An operator took it out of service.
    Operator,
    /// `ares gpu reset` took it out of service.
    Reset,
    /// An operator returned it to service.
    Released,
    /// Its node no longer registers it.
    Left,
}

/// What decided an attempt, where its `VerdictKind` does not say enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VerdictCause {
    Other,
    /// The end of this rank.
    Rank(u32),
    /// A user requeued the job.
    Requeue,
    /// The job's own user did. A requeue from before feature level 7 is always `Requeue`.
    RequeueByOwner,
    /// It was preempted because its GPUs were idle.
    IdleReclaim,
    /// The node has no usable account for the job's user.
    NoAccount,
    /// The node could not restore the job's checkpoint.
    RestoreFailed,
}

impl VerdictCause {
    pub fn is_requeue(self) -> bool {
        matches!(self, Self::Requeue | Self::RequeueByOwner)
    }
}

impl NodeAdmin {
    /// Why the node is out of service, if it is.
    pub fn cause(&self) -> Option<OutCause> {
        let NodeAdmin::Out { reason, back_ms, recorded_cause, .. } = self else { return None };
        Some(recorded_cause.clone().unwrap_or_else(|| wording::out_cause(reason, *back_ms)))
    }

    /// Whether the node is out of service until its agent, not an operator, returns it.
    pub fn is_unfit(&self) -> bool {
        matches!(self.cause(), Some(OutCause::Agent | OutCause::Renamed { .. }))
    }

    /// The code of the agent's report, such as DISK_FULL, if the node is unfit.
    pub fn unfit_code(&self) -> Option<&str> {
        let reason = self.reason()?;
        if self.is_unfit() { Some(wording::unfit_code(reason)) } else { None }
    }

    pub fn is_renamed(&self) -> bool {
        matches!(self.cause(), Some(OutCause::Renamed { .. }))
    }

    /// Whether the machine's certificate is revoked, so that resuming the node is not enough to bring it back.
    pub fn is_revoked(&self) -> bool {
        self.cause() == Some(OutCause::Revoked)
    }
}

impl Gpu {
    /// For a GPU that may be withheld, ask [`Node::gpu_cause`].
    pub fn cause(&self) -> GpuCause {
        self.recorded_cause.unwrap_or_else(|| wording::gpu_cause(&self.reason))
    }
}

impl Node {
    pub fn gpu_cause(&self, gpu: &Gpu) -> GpuCause {
        match self.withheld.get(&gpu.uuid) {
            Some(reason) if gpu.is_present() => {
                self.withheld_causes.get(&gpu.uuid).copied().unwrap_or_else(|| wording::withheld_cause(reason))
            }
            _ => gpu.cause(),
        }
    }
}

impl Verdict {
    pub fn cause(&self) -> VerdictCause {
        self.recorded_cause.unwrap_or_else(|| wording::verdict_cause(&self.text))
    }

    pub(crate) fn is_requeue_by_owner(&self, owner: &str) -> bool {
        match self.recorded_cause {
            Some(cause) => cause == VerdictCause::RequeueByOwner,
            None => wording::is_requeue_by(&self.text, owner),
        }
    }
}

impl AttemptRow {
    pub fn verdict_cause(&self) -> VerdictCause {
        self.recorded_cause.unwrap_or_else(|| wording::verdict_cause(&self.text))
    }
}
