//! Random delays that keep thousands of clients from retrying at once.

use std::time::Duration;

use tokio::time::Instant;

/// After a failover, agents spread their reconnects so that replicas see about this many per second.
const RECONNECTS_PER_SECOND: u64 = 2_000;
/// Below the time after which a new leader considers a node silent.
const MAX_JITTER_MS: u64 = 5_000;
/// A delay takes at most this share of the remaining budget, which leaves time for further retries.
const BUDGET_DIVISOR: u32 = 3;
/// The limit stops shrinking at this share of the maximum, since many clients may use up their budgets together.
const FLOOR_DIVISOR: u32 = 8;

#[derive(Clone, Copy, Debug, Default)]
pub struct Jitter {
    pub(super) max: Duration,
    deadline: Option<Instant>,
}

impl Jitter {
    /// Delays of up to `max`. They get shorter as `budget` runs out, so the most urgent clients go first.
    pub fn new(max: Duration, budget: Option<Duration>) -> Self {
        Self { max, deadline: budget.and_then(|budget| Instant::now().checked_add(budget)) }
    }

    /// The maximum that the agents of a cluster use.
    pub fn max_for_nodes(nodes: u32) -> Duration {
        Duration::from_millis((u64::from(nodes) * 1_000 / RECONNECTS_PER_SECOND).min(MAX_JITTER_MS))
    }

    pub(super) fn limit(self, now: Instant) -> Duration {
        let left = self.deadline.map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(now));
        (left / BUDGET_DIVISOR).clamp(self.max / FLOOR_DIVISOR, self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_jitter_limit_shrinks_towards_the_deadline() {
        let (start, secs) = (Instant::now(), Duration::from_secs);
        let jitter = Jitter { max: secs(4), deadline: Some(start + secs(60)) };
        let limits = [0, 51, 57, 60, 99].map(|elapsed| jitter.limit(start + secs(elapsed)).as_millis());
        assert_eq!(limits, [4_000, 3_000, 1_000, 500, 500]);
        assert_eq!(Jitter::new(secs(4), Some(Duration::MAX)).limit(start), secs(4));
        assert_eq!(Jitter::default().limit(start), Duration::ZERO);
    }
}
