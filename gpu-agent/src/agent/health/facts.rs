//! Turns the driver's GPU events into facts for the leader: the state of a GPU, and whether its jobs are requeued. The
//! meaning of error numbers is in the table of [`xid`](crate::discovery::xid). Pure.

use proto::v1;

use crate::discovery::xid::{Action, Remedy};
use crate::discovery::{Fault, HealthEvent};

/// What follows from an event for its GPU; `None` if it concerns only the program. The other GPUs go on.
pub fn from_event(event: &HealthEvent) -> Option<v1::GpuHealthFact> {
    let actions = event.judgement.actions;
    let any = |wanted: &[Action]| wanted.iter().any(|action| actions.contains(*action));
    let xid = if let Fault::Xid { code, .. } = event.what { code } else { 0 };
    let health = if event.what == Fault::Lost {
        "GONE"
    } else if any(&[Action::DrainGpu, Action::ResetGpu, Action::RebootNode, Action::Human]) {
        "QUARANTINED"
    } else if any(&[Action::DrainGpuWhenIdle, Action::ResetGpuWhenIdle]) {
        "DRAIN_WHEN_IDLE"
    } else {
        "OK"
    };
    let end_lease = any(&[Action::Requeue, Action::RequeueAll]);
    if health == "OK" && !end_lease {
        return None;
    }
    let what = match xid {
        0 => event.judgement.meaning.to_owned(),
        xid => format!("XID {xid}: {}", event.judgement.meaning),
    };
    let then = event.judgement.remedy().map(|step| format!("; {}", step.instruction(&event.gpu_uuid)));
    Some(v1::GpuHealthFact {
        slot: event.slot,
        gpu_uuid: event.gpu_uuid.clone(),
        health: health.into(),
        xid,
        reason: what + &then.unwrap_or_default(),
        end_lease,
    })
}

/// The fact for a GPU that failed a test and needs an operator. Returns `None` for an unknown GPU.
pub fn from_failed_test(gpus: &[v1::GpuFacts], gpu: &str, why: &str) -> Option<v1::GpuHealthFact> {
    let slot = gpus.iter().position(|known| known.uuid == gpu)?;
    let reason = format!("{why}; {}", Remedy::Reset.instruction(gpu));
    Some(v1::GpuHealthFact {
        slot: slot as u32,
        gpu_uuid: gpu.to_owned(),
        health: "QUARANTINED".into(),
        reason: reason.chars().take(MAX_REASON_CHARS).collect(),
        ..Default::default()
    })
}

/// First words of a reason that comes from the agent, not from the driver.
pub const DISK_FULL: &str = "DISK_FULL";
pub const DISK_HANGS: &str = "DISK_HANGS";
pub const READ_ONLY: &str = "READ_ONLY";
pub const IN_USE: &str = "IN_USE";
pub const DRIVER_UPGRADED: &str = "DRIVER_UPGRADED";
pub const DRIVER_HANGS: &str = "DRIVER_HANGS";
pub const DRIVER_ASKS: &str = "DRIVER_ASKS";
pub const SLOWED: &str = "SLOWED";
pub const REMAP_PENDING: &str = "REMAP_PENDING";
pub const NVLINK_DOWN: &str = "NVLINK_DOWN";
pub const NO_FABRIC: &str = "NO_FABRIC";
pub const DIRTY: &str = "DIRTY";
const AGENT_REASONS: [&str; 12] = [
    DISK_FULL,
    DISK_HANGS,
    READ_ONLY,
    IN_USE,
    DRIVER_UPGRADED,
    DRIVER_HANGS,
    DRIVER_ASKS,
    SLOWED,
    REMAP_PENDING,
    NVLINK_DOWN,
    NO_FABRIC,
    DIRTY,
];
/// Reasons for which the whole node gets no new work.
pub const CHECK_FAILED: &str = "CHECK_FAILED";
pub const DIR_CLOSED: &str = "DIR_CLOSED";
/// Characters of a reason that the leader keeps.
const MAX_REASON_CHARS: usize = 256;

fn is_ours(reason: &str) -> bool {
    AGENT_REASONS.iter().any(|word| reason.starts_with(word))
}

/// Whether the fact comes from [`from_node_state`], and so is superseded by the next such fact.
pub fn is_transient(fact: &v1::GpuHealthFact) -> bool {
    !fact.end_lease && (fact.health == "OK" || is_ours(&fact.reason))
}

/// A GPU's health according to its transient condition `why`, ignoring faults.
fn by_trouble((slot, gpu): (usize, &v1::GpuFacts), why: Option<String>) -> v1::GpuHealthFact {
    let reason: String = why.unwrap_or_default().chars().take(MAX_REASON_CHARS).collect();
    let health = match reason.as_str() {
        "" => "OK",
        why if why.starts_with(DIRTY) => "DIRTY",
        _ => "DRAIN_WHEN_IDLE",
    };
    v1::GpuHealthFact {
        slot: slot as u32,
        gpu_uuid: gpu.uuid.clone(),
        health: health.into(),
        reason,
        ..Default::default()
    }
}

pub(super) fn has_fault(gpu: &v1::GpuFacts) -> bool {
    gpu.health != "OK" && !is_ours(&gpu.reason)
}

/// Facts that follow from the node's state. `why` returns the reason for which a healthy GPU gets no new work.
/// Running jobs go on.
pub fn from_node_state(gpus: &[v1::GpuFacts], why: impl Fn(&v1::GpuFacts) -> Option<String>) -> Vec<v1::GpuHealthFact> {
    let news = |(slot, gpu): (usize, &v1::GpuFacts)| {
        Some(by_trouble((slot, gpu), why(gpu))).filter(|fact| fact.health != gpu.health || fact.reason != gpu.reason)
    };
    gpus.iter().enumerate().filter(|(_, gpu)| !has_fault(gpu)).filter_map(news).collect()
}

/// All current transient conditions, changed or not. On a faulty GPU they apply once an operator clears the fault.
pub fn transient_conditions(
    gpus: &[v1::GpuFacts],
    why: impl Fn(&v1::GpuFacts) -> Option<String>,
) -> Vec<v1::GpuHealthFact> {
    gpus.iter().enumerate().filter_map(|(slot, gpu)| Some(by_trouble((slot, gpu), Some(why(gpu)?)))).collect()
}

/// Drops the faults that an operator has cleared from the node's record.
pub fn forget(gpus: &mut [v1::GpuFacts], is_ended: impl Fn(&String) -> bool) {
    for gpu in gpus.iter_mut().filter(|gpu| has_fault(gpu) && is_ended(&gpu.uuid)) {
        (gpu.health, gpu.reason) = ("OK".to_owned(), String::new());
    }
}

/// Updates the node's record: a later registration must not report a sick GPU as healthy.
pub fn remember(gpus: &mut [v1::GpuFacts], facts: &[v1::GpuHealthFact]) {
    for fact in facts {
        if let Some(gpu) = gpus.iter_mut().find(|gpu| gpu.uuid == fact.gpu_uuid) {
            gpu.health.clone_from(&fact.health);
            gpu.reason.clone_from(&fact.reason);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::discovery::xid;

    fn gpus() -> Vec<v1::GpuFacts> {
        let gpu = |uuid: &str| v1::GpuFacts { uuid: uuid.into(), health: "OK".into(), ..Default::default() };
        vec![gpu("GPU-a"), gpu("GPU-b")]
    }

    fn of(what: Fault, judgement: xid::Diagnosis) -> Option<v1::GpuHealthFact> {
        from_event(&HealthEvent { gpu_uuid: "GPU-b".into(), slot: 1, what, judgement })
    }

    fn xid_of(code: u32) -> Option<v1::GpuHealthFact> {
        of(Fault::Xid { code, pid: None }, xid::diagnose(code))
    }

    #[test]
    fn an_application_xid_produces_no_health_fact() {
        assert_eq!((xid_of(31), xid_of(43)), (None, None));
    }

    #[test]
    fn a_double_bit_error_quarantines_the_gpu_and_requeues_its_job() {
        let fact = xid_of(48).unwrap();
        assert_eq!((fact.health.as_str(), fact.end_lease, fact.xid), ("QUARANTINED", true, 48));
        assert_eq!(fact.reason, "XID 48: double-bit memory error; reset it: ares gpu reset GPU-b");
        let fact = of(Fault::Memory, xid::REMAP_FAILED).unwrap();
        assert_eq!((fact.health.as_str(), fact.end_lease), ("QUARANTINED", false));
        assert!(fact.reason.ends_with("have it replaced (RMA)"), "{}", fact.reason);
    }

    #[test]
    fn a_gpu_that_failed_a_test_is_quarantined() {
        let fact = from_failed_test(&gpus(), "GPU-b", &"x".repeat(400)).unwrap();
        assert_eq!((fact.slot, fact.health.as_str(), fact.reason.len()), (1, "QUARANTINED", MAX_REASON_CHARS));
        assert_eq!(from_failed_test(&gpus(), "GPU-c", "it does not answer"), None);
    }

    #[test]
    fn a_full_disk_drains_healthy_gpus_until_space_is_freed() {
        let mut record = gpus();
        record[1].health = "QUARANTINED".into();
        let of_disk = |full: bool, record: &[v1::GpuFacts]| {
            from_node_state(record, |_| full.then(|| format!("{DISK_FULL}: the disk is full")))
        };
        let facts = of_disk(true, &record);
        assert_eq!(facts.len(), 1);
        assert!(
            facts[0].health == "DRAIN_WHEN_IDLE" && facts[0].reason.starts_with("DISK_FULL") && !facts[0].end_lease
        );
        remember(&mut record, &facts);
        assert_eq!(of_disk(true, &record), vec![]);
        let hangs = from_node_state(&record, |_| Some(format!("{DISK_HANGS}: the disk hangs")));
        assert!(hangs.len() == 1 && hangs[0].reason.starts_with("DISK_HANGS"), "another reason is told: {hangs:?}");
        let room = of_disk(false, &record);
        remember(&mut record, &room);
        assert_eq!((record[0].health.as_str(), record[1].health.as_str()), ("OK", "QUARANTINED"));
    }

    #[test]
    fn a_lost_gpu_leaves_the_others_in_service() {
        let fact = of(Fault::Lost, xid::LOST).unwrap();
        assert_eq!((fact.health.as_str(), fact.end_lease), ("GONE", true));
        assert_eq!(fact.reason, "GPU lost; reboot the machine");
        let mut record = gpus();
        remember(&mut record, &[fact]);
        assert_eq!((record[0].health.as_str(), record[1].health.as_str()), ("OK", "GONE"));
    }

    #[test]
    fn leftover_gpu_memory_marks_the_gpu_dirty() {
        let left =
            from_node_state(&gpus(), |gpu| (gpu.uuid == "GPU-a").then(|| format!("{DIRTY}: 900 MiB are in use")));
        assert_eq!((left.len(), left[0].health.as_str()), (1, "DIRTY"));
    }
}
