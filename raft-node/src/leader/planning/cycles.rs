//! When each planning cycle runs, and how far it looks. Pure: the planner's loop and the simulation tell the time.
//!
//! After a long cycle the planner rests, and meanwhile plans for the front of the queue alone
//! (docs/decisions/0059-short-planning-cycles.md).

use std::sync::Arc;
use std::time::Duration;

use scheduling::plan::{Limits, Memory, Plan};
use scheduling::queue::fair_share::Position;

use crate::leader::rate_limiter::RateLimiter;

/// While changes go on, those within this time share one cycle.
const COALESCE_INTERVAL: Duration = Duration::from_millis(2);
/// While changes never stop, the planner rests this many times as long as its last cycle took. So long cycles use at
/// most a quarter of a core, and so do the others.
const PAUSE_FACTOR: u32 = 3;
/// A cycle of more steps is long: it takes some milliseconds.
const MAX_QUICK_STEPS: u64 = 4_096;
/// A cycle for the front of the queue ends behind so many jobs that don't start.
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

/// All times count from one moment of the caller's choice.
pub struct Cycles {
    /// Of the next cycle outside a rest.
    limits: Limits,
    front: usize,
    pace: RateLimiter,
    rests_until: Option<Duration>,
    is_quick: bool,
    last: LastCycle,
}

/// How the last cycle ended.
enum LastCycle {
    Complete,
    /// At the end of the front. It knows nothing of the jobs further behind, and leaves memory and position alone.
    Front,
    /// At a limit.
    Unfinished {
        reached: Option<Position>,
        is_out_of_steps: bool,
    },
}

impl Cycles {
    /// `front`: a cycle within a rest ends behind so many jobs that don't start.
    pub fn new(front: usize) -> Self {
        let (limits, pace) = (Limits::for_leader(), RateLimiter::new(COALESCE_INTERVAL));
        Self { limits, front, pace, rests_until: None, is_quick: false, last: LastCycle::Complete }
    }

    /// The longest wait for a change.
    pub fn idle(&self, now: Duration) -> Duration {
        self.rests_until.map_or(IDLE_INTERVAL, |end| IDLE_INTERVAL.min(end.saturating_sub(now)))
    }

    /// The pause between a change and the look at it. Call it once for each look.
    pub fn pause(&mut self, now: Duration) -> Duration {
        self.pace.pause(now)
    }

    /// Call it at each look, also if no cycle follows.
    pub fn wake(&mut self, now: Duration) {
        self.rests_until.take_if(|end| *end <= now);
    }

    /// Those of the next cycle.
    pub fn limits(&self) -> Limits {
        if self.rests_until.is_some() { self.limits.for_queue_front(self.front) } else { self.limits.clone() }
    }

    /// What the last cycle that did not end at the front has left for the next ones.
    pub fn memory(&self) -> Arc<Memory> {
        self.limits.memory.clone()
    }

    /// What users had running when the last job left the queue says nothing of the next one.
    pub fn queue_is_empty(&mut self) {
        self.limits.memory = Arc::default();
    }

    /// Whether the last cycle came through the whole queue in a moment.
    pub fn is_quick(&self) -> bool {
        self.is_quick
    }

    /// Whether a plan that was made within [`Self::limits`] is one for the front alone.
    pub fn ends_at_front(&self, plan: &Plan) -> bool {
        self.rests_until.is_some() && plan.unfinished
    }

    /// A cycle has ended at `now`. `memory` is that of its plan.
    pub fn planned(&mut self, plan: &Plan, memory: Arc<Memory>, cost: Cost, now: Duration) {
        // A cycle within a rest may be long, too: few jobs cost many steps on many machines.
        if self.rests_until.is_some() || !cost.is_long {
            self.pace.add_delay(cost.took * PAUSE_FACTOR, now);
        }
        if self.ends_at_front(plan) {
            self.last = LastCycle::Front;
            return;
        }
        self.rests_until = cost.is_long.then(|| now + cost.took * PAUSE_FACTOR);
        self.is_quick = !cost.is_long && !plan.unfinished;
        self.limits.memory = memory;
        self.last = match plan.unfinished {
            true => LastCycle::Unfinished {
                reached: plan.reached.clone(),
                is_out_of_steps: plan.steps >= self.limits.steps,
            },
            false => LastCycle::Complete,
        };
    }

    /// The cycle has made no plan.
    pub fn failed(&mut self) {
        self.is_quick = false;
    }

    /// Apply has accepted so many of the plan's placements and preemptions. True = nothing more can start before a change.
    pub fn applied(&mut self, accepted: usize) -> bool {
        match std::mem::replace(&mut self.last, LastCycle::Complete) {
            LastCycle::Front => {}
            LastCycle::Complete => self.limits.after = None,
            // A cycle that ran out of steps continues behind the last job that it looked at, whatever it placed, so that
            // jobs behind many blocked ones get their turn. A cycle that reached its limit of placements begins again at
            // the front.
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
