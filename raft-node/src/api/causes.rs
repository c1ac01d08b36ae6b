//! Stored causes as the protocol names them.

use proto::v1;
use statemachine::record::{Gpu, GpuCause, GpuHealth, Node, OutCause, VerdictCause};

pub(crate) fn out_cause(node: &Node) -> v1::OutCause {
    match node.admin.cause() {
        None => v1::OutCause::Unspecified,
        Some(OutCause::Operator) => v1::OutCause::Operator,
        Some(OutCause::Agent) => v1::OutCause::Agent,
        Some(OutCause::Renamed { .. }) => v1::OutCause::Renamed,
        Some(OutCause::LaunchFailures) => v1::OutCause::LaunchFailures,
        Some(OutCause::Removed) => v1::OutCause::Removed,
        Some(OutCause::Revoked) => v1::OutCause::Revoked,
        Some(OutCause::Restore) => v1::OutCause::Restore,
    }
}

pub(crate) fn gpu_cause(node: &Node, gpu: &Gpu) -> v1::GpuCause {
    if gpu.health == GpuHealth::Ok {
        return v1::GpuCause::Unspecified;
    }
    match node.gpu_cause(gpu) {
        GpuCause::Agent | GpuCause::Released => v1::GpuCause::Agent,
        GpuCause::Xid => v1::GpuCause::Xid,
        GpuCause::Operator => v1::GpuCause::Operator,
        GpuCause::Reset => v1::GpuCause::Reset,
        GpuCause::Left => v1::GpuCause::Left,
    }
}

pub(crate) fn set_verdict_cause(attempt: &mut v1::Attempt, cause: VerdictCause) {
    let named = match cause {
        VerdictCause::Other => v1::VerdictCause::Other,
        VerdictCause::Rank(rank) => {
            attempt.deciding_rank = Some(rank);
            v1::VerdictCause::Rank
        }
        VerdictCause::Requeue | VerdictCause::RequeueByOwner => v1::VerdictCause::Requeue,
        VerdictCause::IdleReclaim => v1::VerdictCause::IdleReclaim,
        VerdictCause::NoAccount => v1::VerdictCause::NoAccount,
        VerdictCause::RestoreFailed => v1::VerdictCause::RestoreFailed,
    };
    attempt.set_verdict_cause(named);
}

/// The cause that a partner reports for an attempt, if it does.
pub(crate) fn read_verdict_cause(attempt: &v1::Attempt) -> Option<VerdictCause> {
    match attempt.verdict_cause() {
        v1::VerdictCause::Unspecified => None,
        v1::VerdictCause::Other => Some(VerdictCause::Other),
        v1::VerdictCause::Rank => attempt.deciding_rank.map(VerdictCause::Rank),
        v1::VerdictCause::Requeue => Some(VerdictCause::Requeue),
        v1::VerdictCause::IdleReclaim => Some(VerdictCause::IdleReclaim),
        v1::VerdictCause::NoAccount => Some(VerdictCause::NoAccount),
        v1::VerdictCause::RestoreFailed => Some(VerdictCause::RestoreFailed),
    }
}
