//! The API's names for the state machine's enums and ids, each defined once.

use statemachine::GpuUuid;
use statemachine::jobs::view::ShownState;
use statemachine::record::{ExitCause, Gpu, KillStrength, PartState, PciClass, TaskOutcome};

/// `GPU-xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx`, or `MIG-` for a slice, as NVML writes it and CUDA reads it.
pub fn gpu_uuid(gpu: &Gpu) -> String {
    let kind = if gpu.gpu_type.is_slice() { "MIG-" } else { "GPU-" };
    let mut digits = uuid::Uuid::encode_buffer();
    [kind, uuid::Uuid::from_bytes(gpu.uuid.0).hyphenated().encode_lower(&mut digits)].concat()
}

pub fn parse_gpu_uuid(text: &str) -> Option<GpuUuid> {
    let digits = text.strip_prefix("GPU-").or_else(|| text.strip_prefix("MIG-"))?;
    hex::FromHex::from_hex(digits.replace('-', "")).ok().map(GpuUuid)
}

/// A two-way table between an enum and its words.
macro_rules! words {
    ($($(#[$doc:meta])* $to:ident, $from:ident: $ty:ident { $($variant:ident = $word:literal),* $(,)? })*) => {
        $($(#[$doc])*
        pub fn $to(value: $ty) -> &'static str {
            match value { $($ty::$variant => $word),* }
        }

        pub fn $from(word: &str) -> Option<$ty> {
            match word { $($word => Some($ty::$variant),)* _ => None }
        })*
    };
}

words! {
    kill, parse_kill: KillStrength { PidNamespace = "pidns", Cgroup = "cgroup", Weak = "weak" }
    cause, parse_cause: ExitCause {
        Own = "OWN", Stopped = "STOPPED", TimeLimit = "TIME_LIMIT", LeaseEnd = "LEASE_END", GpuFault = "GPU_FAULT",
    }
}

/// The state of an ended task, in the same word as in the keyspace.
pub fn outcome(value: TaskOutcome) -> &'static str {
    ShownState::from(value).name()
}

pub fn part_state(state: PartState) -> &'static str {
    match state {
        PartState::Held => "HELD",
        PartState::Prepared { .. } => "PREPARED",
        PartState::Started => "STARTED",
        PartState::Exited => "EXITED",
        PartState::Released => "RELEASED",
        PartState::Stuck => "STUCK",
    }
}

pub fn pci_class(class: PciClass) -> proto::v1::PciClass {
    match class {
        PciClass::Same => proto::v1::PciClass::Same,
        PciClass::Pix => proto::v1::PciClass::Pix,
        PciClass::Pxb => proto::v1::PciClass::Pxb,
        PciClass::Phb => proto::v1::PciClass::Phb,
        PciClass::Node => proto::v1::PciClass::Node,
        PciClass::Sys => proto::v1::PciClass::Sys,
    }
}

pub fn parse_pci_class(number: i32) -> Option<PciClass> {
    Some(match proto::v1::PciClass::try_from(number).ok()? {
        proto::v1::PciClass::Same => PciClass::Same,
        proto::v1::PciClass::Pix => PciClass::Pix,
        proto::v1::PciClass::Pxb => PciClass::Pxb,
        proto::v1::PciClass::Phb => PciClass::Phb,
        proto::v1::PciClass::Node => PciClass::Node,
        proto::v1::PciClass::Sys => PciClass::Sys,
    })
}

#[cfg(test)]
mod tests {
    use statemachine::GpuTypeId;
    use statemachine::record::GpuHealth;

    use super::*;

    #[test]
    fn a_gpu_uuid_round_trips_through_text() {
        let uuid = GpuUuid([0x12, 0x34, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 0xff]);
        for (slice, prefix) in [(false, "GPU-"), (true, "MIG-")] {
            let gpu = Gpu {
                uuid,
                gpu_type: GpuTypeId(u16::from(slice) << 15),
                mem_mib: 1,
                numa: 0,
                health: GpuHealth::Ok,
                reason: String::new(),
                xid: 0,
                recorded_cause: None,
            };
            let text = gpu_uuid(&gpu);
            assert!(text.starts_with(prefix) && parse_gpu_uuid(&text) == Some(uuid), "{text}");
        }
        assert_eq!(parse_gpu_uuid("GPU-123"), None);
    }
}
