//! Decides when each planning cycle runs, how much of the queue it scans, and what it inherits from the last one.
//! Pure: the caller passes the time.
//!
//! A long cycle is followed by a cooldown, in which only the front of the queue is planned
//! (docs/decisions/scheduling.md).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use scheduling::plan::{Cache, Carryover, Limits, Plan};
use scheduling::queue::fair_share::Position;
use scheduling::recall_with_starts;
use statemachine::{NodeId, State};

use crate::leader::liveness::HEARTBEAT_TIMEOUT_MS;
use crate::leader::rate_limiter::RateLimiter;

/// Under sustained load, changes within this interval share one cycle.
const COALESCE_INTERVAL: Duration = Duration::from_millis(2);
/// Under sustained load, the planner pauses for this multiple of its last cycle's duration. Long and short cycles thus
/// each use at most a quarter of a core.
const PAUSE_FACTOR: u32 = 3;
/// A cycle with more steps than this takes milliseconds, and counts as long.
const MAX_QUICK_STEPS: u64 = 4_096;
/// A front-only cycle stops after this many jobs that cannot start.
pub(super) const MAX_FRONT_JOBS: usize = 128;
/// A new cycle begins after this time even without a change: a node may have gone silent.
pub(super) const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// What a cycle has cost.
#[derive(Clone, Copy)]
pub struct Cost {
    pub took: Duration,
    pub is_long: bool,
}

impl Cost {
    pub fn from_plan(plan: &Plan, took: Duration) -> Self {
        Self { took, is_long: plan.steps > MAX_QUICK_STEPS }
    }
}

/// What the previous leader's last cycle would have passed on.
pub struct PreviousPlan(Arc<Carryover>);

impl PreviousPlan {
    /// Plans as if all nodes but the `dead` ones were usable, because a new leader has yet to hear from most of them.
    pub fn reconstruct(state: &State, cache: &mut Cache, dead: &BTreeSet<NodeId>) -> Self {
        Self(recall_with_starts(state, cache, dead))
    }
}

/// Paces planning cycles. All times are relative to an origin that the caller chooses.
pub struct Cycles {
    /// Limits of the next cycle outside a cooldown.
    limits: Limits,
    front: usize,
    pace: RateLimiter,
    cooldown_until: Option<Duration>,
    is_quick: bool,
    last: LastCycle,
    /// Whether a start was held shortly before the time by which all live nodes have reported to this leader.
    was_holding_early: bool,
}

/// How the last cycle ended.
enum LastCycle {
    Complete,
    /// It scanned only the front of the queue, so it left the planner's carryover and scan position unchanged.
    Front,
    /// It reached a step or placement limit.
    Unfinished {
        reached: Option<Position>,
        is_out_of_steps: bool,
    },
}

impl Cycles {
    /// During a cooldown, a cycle stops after `front` jobs that cannot start.
    pub fn new(front: usize) -> Self {
        let (limits, pace) = (Limits::for_leader(), RateLimiter::new(COALESCE_INTERVAL));
        Self {
            limits,
            front,
            pace,
            cooldown_until: None,
            is_quick: false,
            last: LastCycle::Complete,
            was_holding_early: false,
        }
    }

    /// Continues from the previous leader's planned starts.
    pub fn take_over(&mut self, previous: PreviousPlan) {
        self.limits.carryover = previous.0;
    }

    /// Whether to take over once more, counting the unusable nodes as dead. That is due once, if a start is still held
    /// for a node that has not reported since the election: the node was probably dead before. A node that has
    /// reported cannot fall silent before the heartbeat timeout, so a hold that begins later keeps its full time.
    pub fn must_take_over_again(&mut self, since_election: Duration) -> bool {
        let is_holding = self.limits.carryover.is_holding();
        if since_election < Duration::from_millis(HEARTBEAT_TIMEOUT_MS) {
            self.was_holding_early = is_holding;
            return false;
        }
        std::mem::take(&mut self.was_holding_early) && is_holding
    }

    /// The longest wait for a change.
    pub fn idle(&self, now: Duration) -> Duration {
        self.cooldown_until.map_or(IDLE_INTERVAL, |end| IDLE_INTERVAL.min(end.saturating_sub(now)))
    }

    /// The delay before handling a change. Call it once per wake-up.
    pub fn pause(&mut self, now: Duration) -> Duration {
        self.pace.pause(now)
    }

    /// Ends an expired cooldown. Call it at each wake-up, even if no cycle follows.
    pub fn wake(&mut self, now: Duration) {
        self.cooldown_until.take_if(|end| *end <= now);
    }

    /// The limits of the next cycle.
    pub fn limits(&self) -> Limits {
        if self.cooldown_until.is_some() { self.limits.for_queue_front(self.front) } else { self.limits.clone() }
    }

    /// The planner's carryover from the last cycle that was not front-only.
    pub fn carryover(&self) -> Arc<Carryover> {
        self.limits.carryover.clone()
    }

    /// Clears the planner's carryover, since the usage that it records will be stale when the next job arrives.
    pub fn queue_is_empty(&mut self) {
        self.limits.carryover = Arc::default();
    }

    /// Whether the last cycle scanned the whole queue quickly.
    pub fn is_quick(&self) -> bool {
        self.is_quick
    }

    /// Whether a plan made within [`Self::limits`] covers only the front of the queue.
    pub fn ends_at_front(&self, plan: &Plan) -> bool {
        self.cooldown_until.is_some() && plan.unfinished
    }

    /// Records a cycle that ended at `now`, with its plan's `memory`.
    pub fn planned(&mut self, plan: &Plan, carryover: Arc<Carryover>, cost: Cost, now: Duration) {
        // A cycle during a cooldown can be long too: on many nodes, a few jobs cost many steps.
        if self.cooldown_until.is_some() || !cost.is_long {
            self.pace.add_delay(cost.took * PAUSE_FACTOR, now);
        }
        if self.ends_at_front(plan) {
            self.last = LastCycle::Front;
            return;
        }
        self.cooldown_until = cost.is_long.then(|| now + cost.took * PAUSE_FACTOR);
        self.is_quick = !cost.is_long && !plan.unfinished;
        self.limits.carryover = carryover;
        self.last = match plan.unfinished {
            true => LastCycle::Unfinished {
                reached: plan.reached.clone(),
                is_out_of_steps: plan.steps >= self.limits.steps,
            },
            false => LastCycle::Complete,
        };
    }

    /// Records a cycle that produced no plan.
    pub fn failed(&mut self) {
        self.is_quick = false;
    }

    /// Records how many placements and preemptions were `accepted`. Returns whether nothing more can start until the
    /// state changes.
    pub fn applied(&mut self, accepted: usize) -> bool {
        match std::mem::replace(&mut self.last, LastCycle::Complete) {
            LastCycle::Front => {}
            LastCycle::Complete => self.limits.after = None,
            // After running out of steps, resume after the last job scanned, so that jobs behind many blocked ones get
            // their turn. After reaching the placement limit, restart at the front.
            LastCycle::Unfinished { reached, is_out_of_steps } => {
                self.limits.after = reached.filter(|_| accepted == 0 || is_out_of_steps);
                return false;
            }
        }
        accepted == 0
    }
}

#[cfg(test)]
#[path = "cycles_tests.rs"]
mod tests;
