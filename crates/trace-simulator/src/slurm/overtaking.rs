//! Counts how often each user's jobs started before older jobs of other users, to explain who gains and who loses.
//! The causes are inferred from the finished schedule.

use std::collections::{BTreeMap, BTreeSet};

use crate::planner::workload::{Job, Workload};
use crate::schedule::Schedule;

/// Most waiting jobs that a starting job is compared with.
const MAX_COMPARISONS: usize = 256;

/// With fewer running jobs, a user's usage does not affect the order.
const MIN_HEAVY_USER_JOBS: u32 = 4;

/// What distinguishes a job from an older one that it overtakes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// It is smaller.
    Backfill,
    /// It runs for a shorter time.
    Shorter,
    /// Its user has fewer running jobs.
    FairShare,
}

/// One user's counts, by `Cause`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Overtakes {
    pub made: [u64; 3],
    pub suffered: [u64; 3],
}

/// In their order within a second. Jobs that start together all leave the queue first, so none overtakes another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Enqueue,
    Dequeue,
    End,
    Start,
}

/// Returns the counts by user.
pub(super) fn count_overtakes(workload: &Workload, schedule: &Schedule, users: usize) -> Vec<Overtakes> {
    let mut overtakes = vec![Overtakes::default(); users];
    let mut running = vec![0u32; users];
    // By user and node set, oldest first.
    let mut waiting: BTreeMap<(usize, usize), BTreeSet<usize>> = BTreeMap::new();
    let mut overlaps: BTreeMap<(usize, usize), bool> = BTreeMap::new();
    let sets = &workload.node_sets;
    let overlap = |a: usize, b: usize| sets[a].iter().any(|node| sets[b].binary_search(node).is_ok());
    for (_, event, index) in events(workload, schedule) {
        let job = &workload.jobs[index];
        let (user, set) = (job.submission.user as usize, job.submission.gang.node_set);
        match event {
            Event::Enqueue => _ = waiting.entry((user, set)).or_default().insert(index),
            Event::Dequeue => {
                running[user] += 1;
                let queue = waiting.entry((user, set)).or_default();
                queue.remove(&index);
                if queue.is_empty() {
                    waiting.remove(&(user, set));
                }
            }
            Event::End => running[user] -= 1,
            Event::Start if job.running_on.is_some() => {}
            Event::Start => {
                for (&(other_user, other_set), queue) in waiting.iter().take(MAX_COMPARISONS) {
                    if other_user != user
                        && let Some(other) = queue.first().map(|oldest| &workload.jobs[*oldest])
                        && other.submission.submit_s < job.submission.submit_s
                        && *overlaps.entry((set, other_set)).or_insert_with(|| overlap(set, other_set))
                        && let Some(cause) = cause(job, other, &running)
                    {
                        overtakes[user].made[cause as usize] += 1;
                        overtakes[other_user].suffered[cause as usize] += 1;
                    }
                }
            }
        }
    }
    overtakes
}

/// The time, the event and the job, in order.
fn events(workload: &Workload, schedule: &Schedule) -> Vec<(u64, Event, usize)> {
    let mut events = Vec::new();
    for (index, (job, outcome)) in workload.jobs.iter().zip(&schedule.outcomes).enumerate() {
        let Some(outcome) = outcome else { continue };
        events.extend([
            (job.submission.submit_s, Event::Enqueue, index),
            (outcome.start_s, Event::Dequeue, index),
            (outcome.start_s, Event::Start, index),
            (outcome.end_s, Event::End, index),
        ]);
    }
    events.sort_unstable();
    events
}

fn cause(job: &Job, overtaken: &Job, running: &[u32]) -> Option<Cause> {
    let size = |job: &Job| {
        let gang = job.submission.gang;
        [gang.per_machine.gpus, gang.per_machine.cpus].map(|each| u64::from(each) * u64::from(gang.nodes))
    };
    let usage = |job: &Job| running[job.submission.user as usize];
    if size(job) < size(overtaken) {
        Some(Cause::Backfill)
    } else if usage(overtaken) >= MIN_HEAVY_USER_JOBS && usage(job) < usage(overtaken) {
        Some(Cause::FairShare)
    } else {
        (job.runtime_s < overtaken.runtime_s).then_some(Cause::Shorter)
    }
}
