//! The cases in which a kill only cancels.

use statemachine::{JobId, State};

/// These agents cannot shorten a grace period after they have sent the stop signal.
const AGENTS_WITHOUT_KILL: [&str; 3] = ["0.1.0", "0.2.0", "0.3.0"];

/// Why some of the selected processes keep their grace period. `state` is from before the kill.
pub(super) fn warning(state: &State, job: JobId, ranges: &[(u32, u32)]) -> Option<String> {
    state.selected_jobs(job, ranges).find_map(|(id, job)| {
        let reason = if job.holds.away {
            "it is in a partner cluster".to_owned()
        } else {
            let lease = state.leases.get(&state.lease_token(id)?).filter(|lease| lease.value.verdict.is_some())?;
            let mut nodes = lease.value.parts.iter().filter_map(|part| state.nodes.get(&part.node));
            let node = &nodes.find(|node| AGENTS_WITHOUT_KILL.contains(&node.value.version.as_str()))?.value;
            format!("node {} runs agent {}", node.name, node.version)
        };
        Some(format!("job {id} is cancelled, but keeps its grace period because {reason}"))
    })
}
