//! Under load, a follower without which the majority commits gets its entries several at a time: it then has a fraction of the messages and
//! syncs (docs/decisions/0067-a-follower-that-rests.md). Only the moment of an append changes, never what counts as stored.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{Stream, StreamExt};
use tokio::time::{Instant, sleep_until};

use super::commits::{Append, BUSY_BYTES, bytes_of};
use super::pool::locked;
use super::settings::APPEND_ENTRIES;
use super::types::LogId;

/// Between two appends to a follower that rests. If the others stall, a commit is late by this at most.
const REST: Duration = Duration::from_millis(5);
/// For so long the same follower may rest, and no other one.
const TURN: Duration = Duration::from_millis(200);
/// Between two turns all get their entries at once, so that the next one goes to a follower that is slower by itself.
const RACE: Duration = Duration::from_millis(10);
/// Load is so many large appends in a row, each within [`LULL`] of the last. The few entries of a lone job are none.
const LOAD: u32 = 8;
const LULL: Duration = Duration::from_millis(20);
/// A follower that got so much in one append may lack more.
const CATCHING_UP_BYTES: usize = 512 << 10;

/// Which follower's turn it is, and since when. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Turns(Arc<Mutex<Option<(u64, Instant)>>>);

impl Turns {
    fn take(&self, follower: u64, now: Instant) -> bool {
        let mut turn = locked(&self.0);
        let (holder, since) = turn.filter(|(_, since)| now < *since + TURN + RACE).unwrap_or((follower, now));
        *turn = Some((holder, since));
        holder == follower && now < since + TURN
    }
}

/// The index up to which a follower has answered a stream's appends. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Stored(Arc<AtomicU64>);

impl Stored {
    /// Call it before openraft hears the answer, so that a commit by this answer is not taken for one without it.
    pub(super) fn note(&self, upto: Option<LogId>) {
        self.0.fetch_max(upto.map_or(0, |id| id.index), Ordering::Relaxed);
    }
}

/// Decides on the rests of one stream.
pub(super) struct Rests {
    turns: Turns,
    follower: u64,
    stored: Stored,
    /// Large appends in a row, and the time of the last.
    large: (u32, Instant),
}

impl Rests {
    pub(super) fn new(turns: Turns, follower: u64, stored: Stored) -> Self {
        Self { turns, follower, stored, large: (0, Instant::now()) }
    }

    /// The appends, with a rest behind some. openraft makes each when it is asked for, of all entries that have come meanwhile.
    pub(super) fn between(self, appends: impl Stream<Item = Append> + Unpin) -> impl Stream<Item = Append> {
        futures::stream::unfold((self, appends, None), |(mut rests, mut appends, until)| async move {
            if let Some(until) = until {
                sleep_until(until).await;
            }
            let (append, now) = (appends.next().await?, Instant::now());
            let until = rests.follows(&append, now).then_some(now + REST);
            Some((append, (rests, appends, until)))
        })
    }

    /// Whether a rest follows this append.
    fn follows(&mut self, append: &Append, now: Instant) -> bool {
        let (bytes, (in_row, last)) = (bytes_of(append), &mut self.large);
        if now > *last + LULL {
            *in_row = 0;
        }
        if bytes >= BUSY_BYTES {
            (*in_row, *last) = (in_row.saturating_add(1), now);
        }
        let is_outrun = append.leader_commit.is_some_and(|commit| commit.index > self.stored.0.load(Ordering::Relaxed));
        let catches_up = bytes >= CATCHING_UP_BYTES || append.entries.len() as u64 >= APPEND_ENTRIES;
        *in_row >= LOAD && is_outrun && !catches_up && self.turns.take(self.follower, now)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;
    use crate::raft::commits::tests::append;
    use crate::raft::types::log_id;

    const STORED: u64 = 7;
    const OUTRUN: u64 = STORED + 1;

    /// Of a follower that has answered up to [`STORED`], and has had load until `now`.
    fn loaded(turns: &Turns, follower: u64, now: Instant) -> Rests {
        let mut rests = Rests::new(turns.clone(), follower, Stored::default());
        rests.stored.note(Some(log_id(1, 1, STORED)));
        assert!((0..LOAD).all(|_| !rests.follows(&append(STORED, 1, BUSY_BYTES), now)));
        rests
    }

    #[test]
    fn a_follower_rests_only_while_the_majority_commits_without_it() {
        let now = Instant::now();
        let mut rests = loaded(&Turns::default(), 2, now);
        assert!(rests.follows(&append(OUTRUN, 0, 0), now));
        assert!(rests.follows(&append(OUTRUN, 3, BUSY_BYTES), now));
        // The other follower is gone: this one's answers make the commits.
        rests.stored.note(Some(log_id(1, 1, OUTRUN)));
        assert!(!rests.follows(&append(OUTRUN, 1, BUSY_BYTES), now));
    }

    #[test]
    fn small_entries_and_large_ones_with_lulls_are_no_load() {
        for (bytes, apart) in [(BUSY_BYTES - 1, Duration::ZERO), (BUSY_BYTES, LULL + REST)] {
            let (mut rests, began) = (Rests::new(Turns::default(), 2, Stored::default()), Instant::now());
            assert!((0..3 * LOAD).all(|nth| !rests.follows(&append(OUTRUN, 1, bytes), began + nth * apart)));
        }
        let now = Instant::now();
        assert!(!loaded(&Turns::default(), 2, now).follows(&append(OUTRUN, 1, BUSY_BYTES), now + LULL + REST));
    }

    #[test]
    fn a_follower_that_catches_up_does_not_rest() {
        let now = Instant::now();
        let mut rests = loaded(&Turns::default(), 2, now);
        assert!(!rests.follows(&append(OUTRUN, APPEND_ENTRIES, 1), now));
        assert!(!rests.follows(&append(OUTRUN, 1, CATCHING_UP_BYTES), now));
        assert!(rests.follows(&append(OUTRUN, APPEND_ENTRIES - 1, 1), now));
    }

    #[test]
    fn one_follower_rests_at_a_time_and_none_between_two_turns() {
        let (turns, began) = (Turns::default(), Instant::now());
        let rests = |follower, now| loaded(&turns, follower, now).follows(&append(OUTRUN, 0, 0), now);
        assert_eq!([2, 3].map(|follower| rests(follower, began)), [true, false]);
        assert_eq!([3, 2].map(|follower| rests(follower, began + TURN - REST)), [false, true]);
        assert_eq!([3, 2].map(|follower| rests(follower, began + TURN)), [false, false]);
        assert_eq!([3, 2].map(|follower| rests(follower, began + TURN + RACE)), [true, false]);
    }

    #[tokio::test]
    async fn the_append_behind_a_rest_is_made_after_it() {
        let began = Instant::now();
        // However slow the test is, the load has no lull.
        let rests = loaded(&Turns::default(), 2, began + Duration::from_secs(3_600));
        let made = Mutex::new(Vec::new());
        let appends = futures::stream::iter([OUTRUN, STORED]).inspect(|_| locked(&made).push(began.elapsed()));
        assert_eq!(pin!(rests.between(appends.map(|commit| append(commit, 0, 0)))).count().await, 2);
        let made = locked(&made);
        assert!(made[1] >= made[0] + REST, "{made:?}");
    }
}
