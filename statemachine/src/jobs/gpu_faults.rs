//! Holds a job under which one GPU after another fails. A program can trigger a driver fault, and would otherwise
//! quarantine another GPU with each attempt. An array counts as one job.

use crate::command::context::Ctx;
use crate::record::{Lease, VerdictKind};
use crate::state::State;

/// Successive faults within the window that put a job on hold.
const MAX_GPU_FAULTS: usize = 3;
const WINDOW_MS: u64 = 86_400_000;

impl State {
    /// Counts an attempt that ended with a GPU fault, and returns whether its job must be held. For a task it holds the
    /// array instead.
    pub(super) fn count_gpu_fault(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, verdict: VerdictKind) -> bool {
        if verdict != VerdictKind::GpuFault || self.meta.level < 3 {
            return false;
        }
        let (id, now_ms) = (self.body_id(lease.task.job), self.meta.clock_ms);
        let is_at_limit = self.jobs.update(&id, |job| {
            let faults = &mut job.value.rare.get_or_insert_default().gpu_faults_ms;
            // One failing node ends many concurrent tasks.
            if faults.last().is_some_and(|last_ms| lease.granted_ms < *last_ms) {
                return false;
            }
            faults.retain(|at_ms| now_ms.saturating_sub(*at_ms) < WINDOW_MS);
            if faults.len() == MAX_GPU_FAULTS {
                faults.remove(0);
            }
            faults.push(now_ms);
            faults.len() == MAX_GPU_FAULTS
        }) == Some(true);
        let is_array = id != lease.task.job;
        if is_at_limit && is_array {
            self.change_job(ctx, id, |state, _| state.jobs.update(&id, |job| job.value.holds.launch = true));
        }
        is_at_limit && !is_array
    }
}
