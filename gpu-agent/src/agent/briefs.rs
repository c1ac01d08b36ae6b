//! [Brief](crate::shim::brief) tasks under way. While the launcher has more to start, it takes their ends itself, and their shims for the
//! next ones: no other thread is woken for a task.

use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::time::Timespec;

use super::arrivals::{Arrivals, Ordered};
use super::part::Rank;
use super::spawn::Started;
use super::staying::Line;
use crate::shim::brief::BRIEF;
use crate::shim::record::Outcome;

/// After this time a task is watched like any other rank. Its shim has noticed a little earlier.
const LASTS: Duration = BRIEF.saturating_add(Duration::from_millis(10));
/// How long a start waits for a busy shim: as long as it takes to make one.
const NEW_SHIM: Duration = Duration::from_millis(2);
/// How long ends are gathered for the core, which looks at all attempts for each news.
const GATHER: Duration = Duration::from_millis(10);

pub struct Briefs {
    arrivals: Arrivals,
    running: Vec<(Ordered, Line)>,
    ended: Vec<(Ordered, Outcome)>,
    told: Instant,
    /// With fewer under way, a further shim is of use.
    enough: usize,
}

impl Briefs {
    pub fn new(arrivals: Arrivals) -> Self {
        let enough = 2 * std::thread::available_parallelism().map_or(1, usize::from);
        Self { arrivals, running: Vec::new(), ended: Vec::new(), told: Instant::now(), enough }
    }

    pub fn add(&mut self, attempt: Ordered, line: Line) {
        self.running.push((attempt, line));
    }

    /// Frees the shims of those that have ended. `needs_shim`: none is free, so it may wait a moment.
    pub fn look(&mut self, needs_shim: bool) {
        if !self.running.is_empty() {
            let wait = if needs_shim && self.running.len() >= self.enough { NEW_SHIM } else { Duration::ZERO };
            let mut lines: Vec<_> = self.running.iter().map(|(_, line)| PollFd::new(line, PollFlags::IN)).collect();
            let _ = poll(&mut lines, Some(&Timespec::try_from(wait).unwrap_or_default()));
            let spoken: Vec<bool> = lines.iter().map(|line| !line.revents().is_empty()).collect();
            for ((attempt, line), has_spoken) in std::mem::take(&mut self.running).into_iter().zip(spoken) {
                match has_spoken.then(|| line.hear()) {
                    Some(Ok(outcome)) => self.ended.push((attempt, outcome)),
                    None if line.age() < LASTS => self.running.push((attempt, line)),
                    _ => self.arrivals.await_shims(attempt, vec![Ok(Started::Brief(line))]),
                }
            }
        }
        if self.told.elapsed() >= GATHER {
            self.tell();
        }
    }

    /// Leaves all to tasks of the runtime: the launcher turns to something else.
    pub fn leave(&mut self) {
        self.tell();
        for (attempt, line) in self.running.drain(..) {
            let arrivals = self.arrivals.clone();
            self.arrivals.runtime.spawn(async move {
                match tokio::time::timeout(LASTS.saturating_sub(line.age()), line.outcome()).await {
                    Ok(Some(outcome)) => {
                        drop(line);
                        arrivals.tell(attempt, vec![Rank::Ended(outcome)]);
                    }
                    _ => arrivals.await_shims(attempt, vec![Ok(Started::Brief(line))]),
                }
            });
        }
    }

    fn tell(&mut self) {
        self.told = Instant::now();
        for (attempt, outcome) in self.ended.drain(..) {
            self.arrivals.tell(attempt, vec![Rank::Ended(outcome)]);
        }
    }
}
