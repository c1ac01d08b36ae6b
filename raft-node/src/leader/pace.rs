//! Lets a loop take the few changes of one job at once, and an endless stream of changes in batches.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Rounds that may follow each other without a wait: a job's submission, placement, start and end.
const BURST: u32 = 4;

pub(super) struct Pace {
    every: Duration,
    /// When the rounds so far would have ended if each had waited.
    due: Instant,
}

impl Pace {
    /// One round in this time, in the long run.
    pub(super) fn of(every: Duration) -> Self {
        Self { every, due: Instant::now() }
    }

    /// Call it before each round.
    pub(super) async fn wait(&mut self) {
        if let Some(at) = self.next(Instant::now()) {
            sleep_until(at).await;
        }
    }

    /// When the next round may begin; `None` = at once.
    fn next(&mut self, now: Instant) -> Option<Instant> {
        self.due = self.due.max(now) + self.every;
        let ahead = self.every * BURST;
        (self.due > now + ahead).then(|| self.due - ahead)
    }

    /// Counts a rest that the loop owes.
    pub(super) fn owe(&mut self, rest: Duration) {
        self.due = self.due.max(Instant::now()) + rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_rounds_go_at_once_and_many_in_step() {
        let every = Duration::from_millis(10);
        let mut pace = Pace::of(every);
        let mut now = pace.due;
        for _ in 0..2 {
            let began = now;
            for round in 1..=20u32 {
                now = pace.next(now).unwrap_or(now);
                assert_eq!(now - began, every * round.saturating_sub(BURST));
            }
            now += every * BURST;
        }
    }
}
