//! SetPolicy: the planner's order, and its rules for preemption.
//!
//! Refuses INVALID_SPEC with all wrong fields at once. Changes no key.

use super::tenant;
use crate::command::context::DONE;
use crate::command::{Code, Rejection, Reply, SetPolicy};
use crate::files::retention::{MAX_KEEP_FILES_MS, MIN_KEEP_FILES_MS};
use crate::settings::table::Pass;
use crate::state::State;

pub(crate) fn set(state: &mut State, set: &SetPolicy) -> Result<Reply, Rejection> {
    tenant::check_idle(state, set.idle.as_deref())?;
    let now = &state.meta.settings.planning;
    let mut planning = now.clone();
    planning.table(&mut set.clone(), Pass::Store);
    planning.idle = now.idle.updated(set.idle.as_deref());
    planning.stall = state.updated_stall_defaults(set);
    planning.uploads = set.uploads.map_or(now.uploads, |change| now.uploads.updated(change));
    planning.keep_files_ms = set.keep_files_ms.unwrap_or(now.keep_files_ms);
    planning.agents_keep_ms = now.agents_keep_ms.max(set.agents_keep_ms.unwrap_or(0));
    if let Some(class) =
        set.default_class.as_ref().filter(|class| !class.is_empty() && !state.priorities.contains(class))
    {
        return Err(tenant::unknown_priority(class));
    }
    let mut wrong = planning.validation_errors(state.meta.level);
    if let Some(keep_ms) = set.keep_files_ms
        && !(MIN_KEEP_FILES_MS..=MAX_KEEP_FILES_MS).contains(&keep_ms)
    {
        wrong.push(format!("keep_files_ms is {keep_ms}, must be {MIN_KEEP_FILES_MS} to {MAX_KEEP_FILES_MS}"));
    }
    if !wrong.is_empty() {
        return Err(Rejection::new(Code::InvalidSpec, wrong.join("; ")));
    }
    if now.trace_collector.is_empty() && !planning.trace_collector.is_empty() {
        state.meta.traced_rev = state.meta.rev;
    }
    if planning.gpu_sharing != state.meta.settings.planning.gpu_sharing {
        state.set_gpu_sharing(planning.gpu_sharing);
    }
    let changes_share = planning.cpu_job_share_ppm != state.cpu_job_share_ppm();
    state.meta.settings.planning = planning;
    if changes_share {
        state.apply_cpu_job_share();
    }
    state.meta.policy = state.meta.policy.saturating_add(1);
    DONE
}
