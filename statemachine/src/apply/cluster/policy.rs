//! SetPolicy: the planner's order, and its rules for preemption.
//!
//! Refuses INVALID_SPEC with all wrong fields at once. Changes no key.

use super::tenant;
use crate::command::context::DONE;
use crate::command::{Code, Rejection, Reply, SetPolicy};
use crate::files::retention::{MAX_KEEP_FILES_MS, MIN_KEEP_FILES_MS};
use crate::record::CheckpointLimits;
use crate::settings::{Planning, UNLIMITED_LEASE_TTL_MS};
use crate::spec::MAX_LIMIT_MS;
use crate::state::State;

/// Planned starts per pool; each costs the planner a look at every node.
pub(crate) const MAX_PLANNED_STARTS: u32 = 64;
/// The shortest waiting time after which a task may be raised, in ms.
pub(crate) const MIN_AGING_DELAY_MS: u64 = 60_000;
/// The longest time that can be set during which an attempt is safe from preemption: a month.
const MAX_PROTECTED_RUN_MS: u64 = 31 * 24 * 3_600_000;
/// The highest limit on preemptions of one job.
const MAX_PREEMPTIONS: u32 = 1_000;
/// GPU time of a turn: a year of a thousand GPUs.
const MAX_TURN_GPU_MS: u64 = 1_000 * 366 * 24 * 3_600_000;
/// A turn shorter than a second would be spent on starts.
const TURN_RUN_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=MAX_PROTECTED_RUN_MS;
/// A claim keeps GPUs idle: it lasts at least as long as a start takes, at most an hour.
const CLAIM_TTL_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=3_600_000;
/// A job's kill grace is at most a quarter of its lease, and 30 s by default: so the shortest lease is 120 s.
const LEASE_TTL_RANGE_MS: std::ops::RangeInclusive<u64> = 120_000..=24 * 3_600_000;
const MAX_URL_BYTES: usize = 512;

pub(crate) fn set(state: &mut State, set: &SetPolicy) -> Result<Reply, Rejection> {
    tenant::check_idle(state, set.idle.as_deref())?;
    let now = &state.meta.settings.planning;
    let planning = Planning {
        order: set.order.unwrap_or(now.order),
        reservations: set.reservations.unwrap_or(now.reservations),
        aged_after_ms: set.aged_after_ms.unwrap_or(now.aged_after_ms),
        min_run_ms: set.min_run_ms.unwrap_or(now.min_run_ms),
        preemptions: set.preemptions.unwrap_or(now.preemptions),
        claim_ms: set.claim_ms.unwrap_or(now.claim_ms),
        preempt_grace_ms: set.preempt_grace_ms.unwrap_or(now.preempt_grace_ms),
        turn_gpu_ms: set.turn_gpu_ms.unwrap_or(now.turn_gpu_ms),
        turn_run_ms: set.turn_run_ms.unwrap_or(now.turn_run_ms),
        turn_wait_ms: set.turn_wait_ms.unwrap_or(now.turn_wait_ms),
        idle: now.idle.updated(set.idle.as_deref()),
        default_class: set.default_class.clone().unwrap_or_else(|| now.default_class.clone()),
        max_priority: set.max_priority.unwrap_or(now.max_priority),
        lease_ms: set.lease_ms.unwrap_or(now.lease_ms),
        stall: state.updated_stall_defaults(set),
        trace_collector: set.trace_collector.clone().unwrap_or_else(|| now.trace_collector.clone()),
        uploads: set.uploads.map_or(now.uploads, |change| now.uploads.updated(change)),
        checkpoints: CheckpointLimits {
            max_mib: set.checkpoint_size_mib.unwrap_or(now.checkpoints.max_mib),
            quota_mib: set.checkpoint_quota_mib.unwrap_or(now.checkpoints.quota_mib),
        },
        gpu_sharing: set.gpu_sharing.unwrap_or(now.gpu_sharing),
        keep_files_ms: set.keep_files_ms.unwrap_or(now.keep_files_ms),
        agents_keep_ms: now.agents_keep_ms.max(set.agents_keep_ms.unwrap_or(0)),
    };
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
    state.meta.settings.planning = planning;
    state.meta.policy = state.meta.policy.saturating_add(1);
    DONE
}

impl Planning {
    /// What is out of bounds, with the bounds.
    pub(crate) fn validation_errors(&self, level: u16) -> Vec<String> {
        let mut wrong = self.uploads.validation_errors();
        if self.trace_collector.len() > MAX_URL_BYTES {
            wrong.push(format!(
                "the URL of trace_collector has {} bytes, the limit is {MAX_URL_BYTES}",
                self.trace_collector.len()
            ));
        }
        wrong.extend(self.stall.limits.validation_error());
        if self.reservations > MAX_PLANNED_STARTS {
            wrong.push(format!("reservations is {}, the limit is {MAX_PLANNED_STARTS}", self.reservations));
        }
        for (name, age) in [("aged_after_ms", self.aged_after_ms), ("turn_wait_ms", self.turn_wait_ms)] {
            if age != 0 && !(MIN_AGING_DELAY_MS..=MAX_LIMIT_MS).contains(&age) {
                wrong.push(format!("{name} is {age}, must be {MIN_AGING_DELAY_MS} to {MAX_LIMIT_MS}, or 0 for never"));
            }
        }
        if self.min_run_ms > MAX_PROTECTED_RUN_MS {
            wrong.push(format!("min_run_ms is {}, the limit is {MAX_PROTECTED_RUN_MS}", self.min_run_ms));
        }
        if self.preemptions > MAX_PREEMPTIONS {
            wrong.push(format!("preemptions is {}, the limit is {MAX_PREEMPTIONS}", self.preemptions));
        }
        if !CLAIM_TTL_RANGE_MS.contains(&self.claim_ms) {
            let (least, most) = (CLAIM_TTL_RANGE_MS.start(), CLAIM_TTL_RANGE_MS.end());
            wrong.push(format!("claim_ms is {}, must be {least} to {most}", self.claim_ms));
        }
        if self.preempt_grace_ms > MAX_LIMIT_MS {
            wrong.push(format!("preempt_grace_ms is {}, the limit is {MAX_LIMIT_MS}", self.preempt_grace_ms));
        }
        if self.turn_gpu_ms > MAX_TURN_GPU_MS {
            wrong.push(format!("turn_gpu_ms is {}, the limit is {MAX_TURN_GPU_MS}", self.turn_gpu_ms));
        }
        if !TURN_RUN_RANGE_MS.contains(&self.turn_run_ms) {
            let (least, most) = (TURN_RUN_RANGE_MS.start(), TURN_RUN_RANGE_MS.end());
            wrong.push(format!("turn_run_ms is {}, must be {least} to {most}", self.turn_run_ms));
        }
        let is_unlimited = self.lease_ms == UNLIMITED_LEASE_TTL_MS && level >= 3;
        if self.lease_ms != 0 && !is_unlimited && !LEASE_TTL_RANGE_MS.contains(&self.lease_ms) {
            let (least, most) = (LEASE_TTL_RANGE_MS.start(), LEASE_TTL_RANGE_MS.end());
            wrong.push(format!("lease_ms is {}, must be {least} to {most}", self.lease_ms));
        }
        wrong
    }
}
