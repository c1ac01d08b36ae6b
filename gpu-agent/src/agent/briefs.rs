//! [Brief](crate::shim::brief) tasks under way. While the launcher has more to start, it takes their ends itself, and their shims for the
//! next ones: no other thread is woken for a task.

use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::time::Timespec;

use super::arrivals::{Arrivals, Ordered};
use super::core::Launch;
use super::part::Rank;
use super::spawn::Started;
use super::staying::Line;
use crate::shim::brief::{BRIEF, Task};
use crate::shim::record::Outcome;

/// After this time a task is watched like any other rank. Its shim has noticed a little earlier.
const LASTS: Duration = BRIEF.saturating_add(Duration::from_millis(10));
/// How long a start waits for a busy shim: as long as it takes to make one.
const NEW_SHIM: Duration = Duration::from_millis(2);
/// How long ends are gathered for the core, which looks at all attempts for each news.
const GATHER: Duration = Duration::from_millis(10);
/// The ends of more tasks than this that start together wait for each other on their way to the disk.
const BUSY: usize = 16;
/// How long ends go to one journal, and for how many starts.
const JOURNAL: (Duration, usize) = (Duration::from_secs(10), 4_000);

pub struct Briefs {
    arrivals: Arrivals,
    running: Vec<(Ordered, Line)>,
    ended: Vec<(Ordered, Outcome)>,
    told: Instant,
    /// With fewer under way, a further shim is of use.
    enough: usize,
    /// Its name, its first use, and the starts since.
    journal: Option<(u64, Instant, usize)>,
    /// More than [`BUSY`] are being started.
    is_busy: bool,
}

impl Briefs {
    pub fn new(arrivals: Arrivals) -> Self {
        let enough = 8 * std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            arrivals,
            running: Vec::new(),
            ended: Vec::new(),
            told: Instant::now(),
            enough,
            journal: None,
            is_busy: false,
        }
    }

    /// The launcher is about to start so many attempts, of which this is the first.
    pub fn begin(&mut self, token: u64, count: usize) {
        self.journal.take_if(|(_, since, starts)| since.elapsed() >= JOURNAL.0 || *starts >= JOURNAL.1);
        self.journal.get_or_insert((token, Instant::now(), 0)).2 += count;
        self.is_busy = count > BUSY;
    }

    /// What the short way needs. `None` = this attempt can't go that way.
    pub fn task(&self, Launch { lease, deadline, open, .. }: &Launch) -> Option<Task> {
        let (journal, ..) = self.journal.filter(|_| lease.array_job_id != 0 && *open && lease.ranks == 1)?;
        let (array, token, rank) = (lease.array_job_id, lease.token, lease.first_rank);
        Some(Task { array, token, rank, deadline: *deadline, journal, gathers: self.is_busy })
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
