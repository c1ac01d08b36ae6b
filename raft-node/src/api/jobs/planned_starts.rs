//! Encodes and decodes the starts for which the leader reserves nodes, so that followers explain pending jobs
//! consistently with its next plan.

use std::sync::Arc;

use proto::v1;
use scheduling::queue::tenant_queue::{Carryover, CarryoverSummary};
use statemachine::{JobId, State};

pub(crate) fn to_proto(carryover: &Carryover) -> v1::KeptStarts {
    let ids = |jobs: Vec<JobId>| jobs.into_iter().map(|job| job.0).collect();
    let CarryoverSummary { planned, known_starts, protected } = carryover.kept_for();
    v1::KeptStarts { planned: ids(planned), told: ids(known_starts), firm: ids(protected) }
}

/// The leader's carryover on a replica with this state.
pub(crate) fn from_proto(state: &State, kept: v1::KeptStarts) -> Arc<Carryover> {
    let jobs = |ids: Vec<u64>| ids.into_iter().map(JobId).collect();
    let v1::KeptStarts { planned, told, firm: protected } = kept;
    scheduling::carryover_of(
        state,
        CarryoverSummary { planned: jobs(planned), known_starts: jobs(told), protected: jobs(protected) },
    )
}
