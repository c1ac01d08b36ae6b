//! Bounds the overtaking of a job whose start is unknown, or too far away for a planned start.
//!
//! Nodes should not idle behind a notebook, but a sweep must not refill them forever. The difference is turnover: once
//! everything in a job's way has started while it waited, those resources are reserved for it. Each such attempt is
//! awaited for a multiple of the wait before its start. So idle time is proportional to that wait, and the timeout
//! outgrows the tasks of any sweep.

use statemachine::command::{PlacementPart, Preempt};
use statemachine::record::{Job, Lease};
use statemachine::spec::Shape;
use statemachine::{JobId, State, TaskKey};

use super::earliest_start::FutureStart;
use super::reserve::BACKFILL_HORIZON_MS;
use crate::placement::allocations::{DAY_MS, End, due, idle_gpus};
use crate::plan::cycle::Cycle;
use crate::queue::fair_share::is_aged;

/// With tasks of length L, those that start after L/2 are awaited to their end, and the job starts within 2.5 L.
const TIMEOUT_FACTOR: u64 = 2;
/// Jobs that are submitted together do not overtake each other.
const MIN_WAIT_MS: u64 = 1_000;

/// Which running attempts one waiting job can expect to end.
#[derive(Clone, Copy)]
pub(crate) struct Turnover {
    now_ms: u64,
    queued_ms: u64,
    max_timeout_ms: u64,
    /// Time limits that expire before this count too.
    horizon_ms: u64,
}

impl Turnover {
    pub(crate) fn expects(self, end: End) -> bool {
        self.is_due(end) || self.has_overtaken(end)
    }

    fn is_due(self, end: End) -> bool {
        end.seen_at(self.now_ms).is_ok_and(|end_ms| end_ms < self.horizon_ms)
    }

    fn has_overtaken(self, end: End) -> bool {
        let since_ms = match end {
            End::By(_) => self.now_ms,
            End::Due { since_ms, .. } | End::Unknown { since_ms } => since_ms,
        };
        let waited_ms = since_ms.saturating_sub(self.queued_ms);
        let timeout_ms = waited_ms.saturating_mul(TIMEOUT_FACTOR).min(self.max_timeout_ms);
        waited_ms >= MIN_WAIT_MS && self.now_ms.saturating_sub(since_ms) <= timeout_ms
    }

    pub(super) fn stays(self, state: &State, lease: &Lease) -> bool {
        !self.expects(due(state, lease))
    }

    /// Enough licenses will be free, and some are free now for others to take.
    pub(super) fn frees_licenses(self, state: &State, job: &Job) -> bool {
        let mut has_idle = false;
        for (name, needed) in job.spec.licenses().into_iter().flatten() {
            let (mut now, mut later) = (state.licenses_of(name), state.licenses_of(name));
            for (token, count) in state.license_holders(name) {
                now = now.saturating_sub(count);
                if state.leases.get(&token).is_some_and(|lease| self.stays(state, &lease.value)) {
                    later = later.saturating_sub(count);
                }
            }
            if later < *needed {
                return false;
            }
            has_idle |= now > 0;
        }
        has_idle
    }
}

/// Some of these resources are free now, so a smaller job could take them.
pub(super) fn has_idle(state: &State, parts: &[PlacementPart]) -> bool {
    parts.iter().any(|part| {
        let has_device =
            state.allocs.get(&part.node).is_some_and(|alloc| !alloc.devices_free.common(&part.devices).is_empty());
        part.gpu_order.is_empty() || has_device || idle_gpus(state, part) > 0
    })
}

impl Cycle<'_> {
    /// `None` unless an attempt has overtaken the job whose end is unknown or beyond the backfill horizon.
    pub(super) fn turnover(&mut self, id: JobId, job: &Job) -> Option<Turnover> {
        self.turnover_within(id, job, BACKFILL_HORIZON_MS)
    }

    fn turnover_within(&mut self, id: JobId, job: &Job, within_ms: u64) -> Option<Turnover> {
        let state = self.nodes.state;
        let (now_ms, is_aged) = (state.meta.clock_ms, is_aged(state, TaskKey::only(id)));
        // Time slicing serves a larger job without idling GPUs, but not behind a sweep whose tasks are shorter than a turn.
        let awaits_turn = state.takes_turns(job) && job.spec.shape.gpus() > 1 && !is_aged;
        if self.nodes.optimistic {
            return None;
        }
        let turnover = Turnover {
            now_ms,
            queued_ms: now_ms.saturating_sub(state.in_line_ms(job)),
            max_timeout_ms: if is_aged { u64::MAX } else { DAY_MS },
            horizon_ms: now_ms.saturating_add(within_ms),
        };
        let newest = state.leases.iter().rev().map(|(_, lease)| &lease.value);
        let is_overtaken = newest.take_while(|lease| lease.granted_ms > turnover.queued_ms).any(|lease| {
            self.steps += 1;
            if awaits_turn && state.body_id(lease.task.job) == lease.task.job {
                return false;
            }
            let end = due(state, lease);
            !turnover.is_due(end) && turnover.has_overtaken(end)
        });
        is_overtaken.then_some(turnover)
    }

    /// The earliest start from `from_ms` on that needs only the expected attempts to end.
    pub(super) fn start_after(
        &mut self,
        turnover: Turnover,
        job: (JobId, &Job),
        shape: &Shape,
        from_ms: u64,
    ) -> Option<FutureStart> {
        // The cached lower bounds serve all searches, so they must come from the true ends.
        self.availability.for_shape(&self.nodes, shape, None, &mut self.steps);
        self.nodes.turnover = Some(turnover);
        let start = self.find_start(job, (shape, from_ms), true);
        self.nodes.turnover = None;
        start
    }

    /// For a one-GPU job, a partly free GPU whose shares have all overtaken it. These usually end long before the
    /// time limits on which its planned start rests.
    pub(super) fn start_after_shares(
        &mut self,
        id: JobId,
        job: &Job,
        shape: &Shape,
    ) -> Option<(Turnover, FutureStart)> {
        if !self.nodes.has_shares() || shape.gpus() != 1 || shape.share_request().is_some() {
            return None;
        }
        let turnover = self.turnover_within(id, job, 0)?;
        let start = self.start_after(turnover, (id, job), shape, 0)?;
        has_idle(self.nodes.state, &start.parts).then_some((turnover, start))
    }

    /// Keeps an overtaken job's queue position, as idle GPUs do. Its reservation drains the sweep, and an array without
    /// running tasks could rank first again just when the resources are free.
    pub(super) fn keep_position(&mut self, id: JobId, job: &Job) {
        if self.turnover_within(id, job, 0).is_some() {
            self.plan.overtaken.push(id);
        }
    }

    /// Whether a time slice would refill a node for which another tenant's overtaken or aged job waits.
    pub(crate) fn turn_overtakes(&self, job: &Job, preempt: &Preempt) -> bool {
        let state = self.nodes.state;
        let mut victims = preempt.victims.iter().filter_map(|it| state.jobs.get(&state.leases.get(it)?.value.task.job));
        victims.any(|victim| victim.value.tenant == job.tenant && state.takes_turns_with(job, &victim.value))
            && self
                .awaited_nodes
                .iter()
                .any(|(tenant, node)| *tenant != job.tenant && preempt.parts.iter().any(|part| part.node == *node))
    }

    pub(super) fn await_nodes(&mut self, job: &Job, parts: &[PlacementPart]) {
        self.awaited_nodes.extend(parts.iter().map(|part| (job.tenant, part.node)));
    }

    /// Reserves the nodes of a start from `start_after`.
    pub(super) fn reserve_after(&mut self, turnover: Turnover, (id, job): (JobId, &Job), start: &FutureStart) {
        let until_ms = job.spec.length_ms().map_or(u64::MAX, |length| start.at_ms.saturating_add(length));
        for part in &start.parts {
            // Backfill must not count on the attempts that this start does not count on.
            let ended = self.nodes.holdings(part.node).into_iter().filter(|(end_ms, _)| *end_ms <= start.at_ms);
            let staying = ended.filter(|(_, held)| !turnover.expects(held.end()));
            let mut kept: Vec<PlacementPart> = staying.map(|(_, held)| held.cores_and_memory(part)).collect();
            kept.push(part.clone());
            kept.into_iter().for_each(|part| self.nodes.keep(start.at_ms, until_ms, part));
        }
        self.plan.overtaken.push(id);
    }
}
