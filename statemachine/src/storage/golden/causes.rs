//! Samples of the causes beside texts.

use super::*;

const GPU_CAUSES: [GpuCause; 6] =
    [GpuCause::Agent, GpuCause::Xid, GpuCause::Operator, GpuCause::Reset, GpuCause::Released, GpuCause::Left];

pub(super) fn records(golden: &mut Golden) {
    let out_causes = [
        ("operator", OutCause::Operator),
        ("agent", OutCause::Agent),
        ("renamed", OutCause::Renamed { to: "n2".into() }),
        ("launch_failures", OutCause::LaunchFailures),
        ("removed", OutCause::Removed),
        ("revoked", OutCause::Revoked),
        ("restore", OutCause::Restore),
    ];
    for (name, cause) in out_causes {
        let out = NodeAdmin::Out { reason: "fans".into(), evict_ms: None, back_ms: 0, recorded_cause: Some(cause) };
        golden.record(&format!("node_admin.cause.{name}"), &out);
    }
    let mut node = node(NodeAdmin::Ready, KillStrength::Weak);
    for (gpu, cause) in node.gpus.iter_mut().zip(GPU_CAUSES) {
        gpu.recorded_cause = Some(cause);
    }
    node.withheld_causes.insert(GpuUuid([7; 16]), GpuCause::Reset);
    node.fence_failed_wall_ms = Some(70_000);
    golden.record("node.causes", &node);
    let verdict_causes = [
        VerdictCause::Other,
        VerdictCause::Rank(300),
        VerdictCause::Requeue,
        VerdictCause::RequeueByOwner,
        VerdictCause::IdleReclaim,
        VerdictCause::NoAccount,
        VerdictCause::RestoreFailed,
    ];
    let rows = verdict_causes.map(|cause| AttemptRow { recorded_cause: Some(cause), ..attempt(VerdictKind::Lost) });
    golden.record("attempt.causes", &rows.to_vec());
    let recorded_cause = Some(VerdictCause::Requeue);
    let verdict = lease(LeasePhase::Running).verdict.map(|verdict| Verdict { recorded_cause, ..verdict });
    golden.record("verdict.cause", &verdict);
    golden.record("remote_attempt.cause", &RemoteAttempt { recorded_cause, ..RemoteAttempt::default() });
}

pub(super) fn commands() -> Vec<Cmd> {
    let mut cmds = Vec::new();
    for mut body in super::commands() {
        match &mut body {
            Command::NodeAdmin { out: Some(out), .. } => out.cause = Some(OutCause::Operator),
            Command::GpuHealth(change) => change.cause = Some(GpuCause::Xid),
            Command::GpuAdmin { cause, .. } => *cause = Some(GpuCause::Reset),
            _ => continue,
        }
        cmds.push(Cmd { request: None, actor: "ann".into(), body });
    }
    cmds
}
