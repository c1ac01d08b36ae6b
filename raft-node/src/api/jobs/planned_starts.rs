//! Encodes and decodes the starts for which the leader reserves nodes, so that followers explain pending jobs
//! consistently with its next plan.

use std::sync::Arc;

use proto::v1;
use scheduling::RecordedStart;
use scheduling::queue::tenant_queue::{Carryover, CarryoverSummary};
use statemachine::command::PlacementPart;
use statemachine::record::GpuShare;
use statemachine::{JobId, NodeId, State, UserId};

pub(crate) fn to_proto(carryover: &Carryover) -> v1::KeptStarts {
    let ids = |jobs: Vec<JobId>| jobs.into_iter().map(|job| job.0).collect();
    let CarryoverSummary { planned, starts, known_starts, protected } = carryover.kept_for();
    let starts = starts.into_iter().map(start_to_proto).collect();
    v1::KeptStarts { planned: ids(planned), told: ids(known_starts), firm: ids(protected), starts }
}

/// The leader's carryover on a replica with this state.
pub(crate) fn from_proto(state: &State, kept: v1::KeptStarts) -> Arc<Carryover> {
    let jobs = |ids: Vec<u64>| ids.into_iter().map(JobId).collect();
    let v1::KeptStarts { planned, told, firm: protected, starts } = kept;
    let starts = starts.into_iter().map(start_from_proto).collect();
    scheduling::carryover_of(
        state,
        CarryoverSummary { planned: jobs(planned), starts, known_starts: jobs(told), protected: jobs(protected) },
    )
}

fn start_to_proto(start: RecordedStart) -> v1::RecordedStart {
    let part = |part: PlacementPart| v1::RecordedPart {
        node_id: part.node.0,
        gpu_slots: part.gpu_order.into(),
        cores_by_numa: part.cores_by_numa.into_iter().map(u32::from).collect(),
        mem_mib: part.mem_mib,
        devices: part.devices.iter().map(|(of, mask)| (of.to_owned(), mask)).collect(),
        share_milli: part.share.map_or(0, |share| share.milli.into()),
        share_user_id: part.share.and_then(|share| share.user).map(|user| user.0),
    };
    v1::RecordedStart {
        job_id: start.job.0,
        start_clock_ms: start.start_ms,
        parts: start.parts.into_iter().map(part).collect(),
        held_until_clock_ms: start.held_until_ms,
    }
}

fn start_from_proto(start: v1::RecordedStart) -> RecordedStart {
    let narrow = |number: u32| u16::try_from(number).unwrap_or(u16::MAX);
    let part = |part: v1::RecordedPart| PlacementPart {
        node: NodeId(part.node_id),
        // Only a grant checks the epoch, and a recorded start is never granted.
        epoch: 0,
        gpu_order: part.gpu_slots.into(),
        cores_by_numa: part.cores_by_numa.into_iter().map(narrow).collect(),
        mem_mib: part.mem_mib,
        devices: part.devices.into_iter().collect(),
        share: (part.share_milli > 0)
            .then(|| GpuShare { milli: narrow(part.share_milli), user: part.share_user_id.map(UserId) }),
    };
    RecordedStart {
        job: JobId(start.job_id),
        start_ms: start.start_clock_ms,
        parts: start.parts.into_iter().map(part).collect(),
        held_until_ms: start.held_until_clock_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_receives_a_recorded_start_unchanged() {
        let part = |share| PlacementPart {
            node: NodeId(3),
            epoch: 0,
            gpu_order: vec![5],
            cores_by_numa: vec![0, 14],
            mem_mib: 4_096,
            devices: [("fpga".to_owned(), 0b110)].into_iter().collect(),
            share,
        };
        let parts = vec![part(None), part(Some(GpuShare { milli: 250, user: Some(UserId(0)) }))];
        let start = RecordedStart { job: JobId(7), start_ms: 90_000, parts, held_until_ms: Some(31_000) };
        assert_eq!(start_from_proto(start_to_proto(start.clone())), start);
    }
}
