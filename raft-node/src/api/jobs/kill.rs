//! The case in which a kill only cancels.

use statemachine::{JobId, State};

/// Why some of the selected processes keep their grace period. `state` is from before the kill.
pub(super) fn warning(state: &State, job: JobId, ranges: &[(u32, u32)]) -> Option<String> {
    let (id, _) = state.selected_jobs(job, ranges).find(|(_, job)| job.holds.away)?;
    Some(format!("job {id} is cancelled, but keeps its grace period because it is in a partner cluster"))
}
