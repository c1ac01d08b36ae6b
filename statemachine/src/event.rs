//! Events: what changed at which revision, for watches and for a job's history.
//!
//! An event holds the values of its keys at that time. The exception is a job's spec, which is read from its record.
//! `keyspace` turns events into keys and values.

use std::ops::Range;

use crate::id::*;
pub use crate::record::event::{Change, Event, QueuePosition};
use crate::state::State;

/// Maximum bytes of earlier and present values in the events for watches.
pub(crate) const MAX_WATCH_HISTORY_BYTES: u64 = 128 << 20;

impl Event {
    fn is_followed_by(&self, next: &Event) -> bool {
        match next.sub {
            0 => next.rev.0 == self.rev.0.saturating_add(1),
            sub => next.rev == self.rev && sub == self.sub.saturating_add(1),
        }
    }
}

/// Identifies the keys that a change writes. If two changes of one command have the same subject, only the later one
/// counts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject<'a> {
    Job(JobId),
    State(TaskKey),
    Queue(QueuePosition),
    Retry(TaskKey),
    Lease(Token),
    JobFence(TaskKey),
    GpuFence(Token),
    Result(TaskKey),
    Node(NodeId),
    Lock(&'a str),
    UserKey(&'a str),
}

impl Change {
    fn subject(&self) -> Subject<'_> {
        match self {
            Change::JobSubmitted { job } => Subject::Job(*job),
            Change::TaskState { task, .. } => Subject::State(*task),
            Change::Queued { place } | Change::Dequeued { place } => Subject::Queue(*place),
            Change::RetrySet { task, .. } | Change::RetryOver { task } => Subject::Retry(*task),
            Change::LeaseShown { token, .. } | Change::LeaseClosed { token } => Subject::Lease(*token),
            Change::JobFenced { task, .. } => Subject::JobFence(*task),
            Change::GpusFenced { token, .. } => Subject::GpuFence(*token),
            Change::ResultCommitted { task, .. } => Subject::Result(*task),
            Change::NodeShown { node, .. } | Change::NodeGone { node, .. } => Subject::Node(*node),
            Change::LockShown { name, .. } | Change::LockFree { name } => Subject::Lock(name),
            Change::UserKey { key, .. } => Subject::UserKey(key),
        }
    }

    /// Keeps the last change of each subject.
    fn last_of_each(changes: Vec<Change>) -> Vec<Change> {
        /// Up to this many changes are compared pairwise, which avoids an allocation.
        const FEW: usize = 8;
        let is_again = |(at, change): (usize, &Change)| changes[..at].iter().any(|it| it.subject() == change.subject());
        if changes.len() <= FEW && !changes.iter().enumerate().any(is_again) {
            return changes;
        }
        let mut seen = std::collections::BTreeSet::new();
        let mut keep: Vec<bool> = changes.iter().rev().map(|change| seen.insert(change.subject())).collect();
        keep.reverse();
        drop(seen);
        changes.into_iter().zip(keep).filter_map(|(change, keep)| keep.then_some(change)).collect()
    }
}

/// A watch requested revisions that this replica no longer holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("revisions up to {floor} were compacted: read the keys again and watch from there")]
pub struct Compacted {
    /// The smallest revision after which a watch may begin.
    pub floor: Revision,
}

impl State {
    /// The smallest revision after which [`State::events_since`] is complete.
    pub fn events_floor(&self) -> Revision {
        let ring = match self.events.front() {
            // The first events of this revision have left the ring, so it is incomplete.
            Some(first) if first.sub > 0 => first.rev,
            Some(first) => Revision(first.rev.0.saturating_sub(1)),
            None => self.meta.rev,
        };
        ring.max(self.meta.compacted_rev)
    }

    /// All events after revision `rev`, in order.
    pub fn events_since(&self, rev: Revision) -> Result<impl Iterator<Item = &Event> + '_, Compacted> {
        let floor = self.events_floor();
        if rev < floor {
            return Err(Compacted { floor });
        }
        Ok(self.events.iter_from(self.first_event_after(rev)))
    }

    /// Turns the changes of one command into events of the next revision. `new_jobs`: the ids that it has given out.
    pub(crate) fn publish(&mut self, changes: Vec<Change>, new_jobs: Range<u64>) {
        if changes.is_empty() {
            return;
        }
        self.meta.rev = Revision(self.meta.rev.0.saturating_add(1));
        for (sub, what) in Change::last_of_each(changes).into_iter().enumerate() {
            let is_new = match &what {
                Change::JobSubmitted { job } => new_jobs.contains(&job.0),
                Change::TaskState { task, .. } => new_jobs.contains(&task.job.0),
                _ => false,
            };
            debug_assert!(!is_new || self.key_revisions(&what).is_empty(), "{what:?} is of a new job");
            // Earlier releases don't know this field.
            let key_revisions = if self.meta.level >= 2 && !is_new { self.key_revisions(&what) } else { Vec::new() };
            let event = Event {
                rev: self.meta.rev,
                sub: u16::try_from(sub).unwrap_or(u16::MAX),
                clock_ms: self.meta.clock_ms,
                wall_ms: self.meta.wall_ms,
                what,
                lives: key_revisions,
            };
            self.event_bytes = self.event_bytes.saturating_add(event.value_bytes());
            self.events.push_back(event);
        }
        self.drop_events(self.events.len().saturating_sub(self.meta.settings.event_ring as usize));
        while self.event_bytes > MAX_WATCH_HISTORY_BYTES && !self.events.is_empty() {
            self.drop_events(1);
        }
    }

    /// Restores stored events, given in order. Only those that lead without a gap to the state's revision are kept: a
    /// watch may be refused, but never misses an event.
    pub(crate) fn restore_events(&mut self, mut stored: Vec<Event>) {
        if stored.last().is_none_or(|last| last.rev != self.meta.rev) {
            stored.clear();
        }
        let hole = stored.windows(2).rposition(|pair| !pair[0].is_followed_by(&pair[1])).map_or(0, |at| at + 1);
        let over = stored.len().saturating_sub(self.meta.settings.event_ring as usize);
        self.events = stored.drain(..).skip(hole.max(over)).collect();
        self.event_bytes = self.events.iter().map(|event| event.value_bytes()).sum();
        self.drop_events_to(self.meta.compacted_rev);
    }

    /// Forgets the events up to `rev`.
    pub(crate) fn drop_events_to(&mut self, rev: Revision) {
        self.drop_events(self.first_event_after(rev));
    }

    /// Forgets the oldest events.
    fn drop_events(&mut self, count: usize) {
        if self.event_bytes > 0 {
            let bytes = self.events.iter().take(count).map(Event::value_bytes).sum();
            self.event_bytes = self.event_bytes.saturating_sub(bytes);
        }
        self.events.drop_front(count);
    }

    fn first_event_after(&self, rev: Revision) -> usize {
        self.events.partition_point(|event| event.rev <= rev)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(events: &[(u64, u16)]) -> Vec<Event> {
        let event = |(rev, sub)| Event {
            rev: Revision(rev),
            sub,
            clock_ms: 0,
            wall_ms: 0,
            what: Change::JobSubmitted { job: JobId(rev) },
            lives: Vec::new(),
        };
        events.iter().map(|place| event(*place)).collect()
    }

    fn restored(rev: u64, compacted: u64, ring: u32, events: &[(u64, u16)]) -> Vec<(u64, u16)> {
        let mut state = State::default();
        (state.meta.rev, state.meta.compacted_rev) = (Revision(rev), Revision(compacted));
        state.meta.settings.event_ring = ring;
        state.restore_events(stored(events));
        state.events.iter().map(|event| (event.rev.0, event.sub)).collect()
    }

    #[test]
    fn first_event_after_is_correct_for_any_revision_and_ring_length() {
        for last in [0, 1, 5, 6, 26, 27, 400] {
            let all: Vec<(u64, u16)> = (1..=last).flat_map(|rev| (0..3).map(move |sub| (rev, sub))).collect();
            let state = State { events: stored(&all).into_iter().collect(), ..State::default() };
            for rev in 0..=last + 1 {
                assert_eq!(state.first_event_after(Revision(rev)), all.partition_point(|event| event.0 <= rev));
            }
        }
    }

    #[test]
    fn only_stored_events_after_the_last_gap_are_restored() {
        let whole = [(3, 1), (3, 2), (4, 0), (5, 0), (5, 1)];
        assert_eq!(restored(5, 0, 9, &whole), whole);
        assert_eq!(restored(5, 0, 9, &[]), []);
        assert_eq!(restored(6, 0, 9, &whole), [], "the newest revision is missing");
        assert_eq!(restored(5, 0, 9, &[(3, 0), (5, 0), (5, 1)]), [(5, 0), (5, 1)], "revision 4 is missing");
        assert_eq!(restored(5, 0, 9, &[(4, 0), (4, 2), (5, 0)]), [(4, 2), (5, 0)], "a part of revision 4 is missing");
        assert_eq!(restored(5, 0, 2, &whole), [(5, 0), (5, 1)], "the ring is shorter now");
        assert_eq!(restored(5, 4, 9, &whole), [(5, 0), (5, 1)], "compacted");
    }
}
