//! The only place that reads a cause from a text: for what was stored before feature level 7, and for the codes with
//! which agents begin their reports.
//!
//! Logs of those levels must replay to the same state, so the texts and the rules here are frozen.

use vocabulary::checkpoint::RESTORE_FAILED;

use super::{GpuCause, OutCause, VerdictCause};

/// The codes with which the agents of those levels reported that their node can take no work.
const UNFIT: [&str; 9] = [
    "DISK_FULL",
    "DISK_HANGS",
    "READ_ONLY",
    "ADDRESS_GONE",
    "ROOT_JOBS",
    "CAP_KILL",
    "DIR_CLOSED",
    "NO_NAMESPACES",
    "CHECK_FAILED",
];
const RENAMED: &str = "RENAMED";
const RENAMED_TO: &str = "RENAMED: it is called ";
/// The reason of a removed machine that registered again.
pub const REMOVED: &str = "removed by an operator; ares node resume takes it back";
/// The reason of a machine that was revoked.
pub const ACCESS_REVOKED: &str = "shut out by an operator; ares invite lets it join again";
pub(crate) const NOT_REGISTERED_SINCE_RESTORE: &str = "its agent has not registered since the restore from a backup";

/// The reason of a GPU that an operator returned to service.
pub const RELEASED: &str = "released by an operator";
pub(crate) const VANISHED: &str = "its UUID vanished";
/// The name of the GPU's new node follows.
pub(crate) const MOVED: &str = "registered by node ";
const DRAINED_FOR_RESET: &str = "drained for ares gpu reset";

/// How the verdict of a requeued attempt begins.
pub(crate) const REQUEUED_BY: &str = "requeued by";
/// How the verdict of a reclaimed attempt begins.
pub(crate) const RECLAIMED: &str = "idle GPUs reclaimed";

/// The reason of a node whose machine was renamed to `name`.
pub fn renamed_reason(name: &str) -> String {
    format!("{RENAMED_TO}{name} now")
}

pub(super) fn out_cause(reason: &str, back_ms: u64) -> OutCause {
    if reason.starts_with(RENAMED) {
        let name = reason.strip_prefix(RENAMED_TO).and_then(|rest| rest.strip_suffix(" now"));
        return OutCause::Renamed { to: name.unwrap_or_default().to_owned() };
    }
    match reason {
        REMOVED => OutCause::Removed,
        ACCESS_REVOKED => OutCause::Revoked,
        NOT_REGISTERED_SINCE_RESTORE => OutCause::Restore,
        _ if UNFIT.iter().any(|code| reason.starts_with(code)) => OutCause::Agent,
        _ if back_ms > 0 => OutCause::LaunchFailures,
        _ => OutCause::Operator,
    }
}

pub(crate) fn gpu_cause(reason: &str) -> GpuCause {
    if reason == RELEASED {
        GpuCause::Released
    } else if reason == VANISHED || reason.starts_with(MOVED) {
        GpuCause::Left
    } else {
        registered_gpu_cause(reason)
    }
}

pub(super) fn withheld_cause(reason: &str) -> GpuCause {
    if reason.starts_with(DRAINED_FOR_RESET) { GpuCause::Reset } else { GpuCause::Operator }
}

pub(super) fn verdict_cause(text: &str) -> VerdictCause {
    if text.starts_with(REQUEUED_BY) {
        VerdictCause::Requeue
    } else if text.starts_with(RECLAIMED) {
        VerdictCause::IdleReclaim
    } else if let Some(rank) = leading_rank(text) {
        VerdictCause::Rank(rank)
    } else {
        node_fault_cause(text)
    }
}

fn leading_rank(text: &str) -> Option<u32> {
    let (rank, _) = text.strip_prefix("rank ")?.split_once(' ')?;
    rank.parse().ok()
}

pub(super) fn is_requeue_by(text: &str, user: &str) -> bool {
    text.strip_prefix(REQUEUED_BY).is_some_and(|by| by.trim_start() == user)
}

/// The cause of a GPU's health in an agent's registration.
pub(crate) fn registered_gpu_cause(reason: &str) -> GpuCause {
    if reason.starts_with("XID ") { GpuCause::Xid } else { GpuCause::Agent }
}

/// The cause of a launch failure that an agent takes for its node's fault. A job's fault may begin with a user's text.
pub(crate) fn node_fault_cause(why: &str) -> VerdictCause {
    if why.starts_with("ACCOUNT:") {
        VerdictCause::NoAccount
    } else if why.starts_with(RESTORE_FAILED) {
        VerdictCause::RestoreFailed
    } else {
        VerdictCause::Other
    }
}

/// The code of an agent's report that its node can take no work.
pub(super) fn unfit_code(reason: &str) -> &str {
    reason.split_once(':').map_or(reason, |(code, _)| code)
}
