//! Elections on slow disks. A candidate saves its vote, then each voter does, then the winner once more. openraft begins
//! the next term after a fixed time that suits fast disks: where a sync takes 60 ms, no election would ever end.
//!
//! So a replica that was slow to save a vote neither begins nor supports another election for twice that time
//! ([`ElectionPacer`]). With fast disks this has no effect.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::mutex::locked;

/// How long a voter may take, and the longest pause between two elections.
pub const VOTE_TIMEOUT: Duration = Duration::from_secs(8);
/// A vote that is saved within this time causes no pause.
const FAST_SYNC_THRESHOLD: Duration = Duration::from_millis(25);
/// Saving a vote logs a warning if it takes longer than this.
const SLOW_SYNC_LOG_THRESHOLD: Duration = Duration::from_millis(250);

/// Tracks whether an election that this replica voted in may still be in progress. Clones share the state.
#[derive(Clone, Default)]
pub struct ElectionPacer(Arc<Mutex<Option<Instant>>>);

impl ElectionPacer {
    /// Notes how long the saving of a vote took.
    pub fn saved(&self, took: Duration) {
        *locked(&self.0) = (took > FAST_SYNC_THRESHOLD).then(|| Instant::now() + (took * 2).min(VOTE_TIMEOUT));
        if took > SLOW_SYNC_LOG_THRESHOLD {
            tracing::warn!(
                ms = took.as_millis(),
                "the disk was slow to save a vote: elections and all changes take longer"
            );
        }
    }

    pub fn is_open(&self) -> bool {
        locked(&self.0).is_some_and(|until| Instant::now() < until)
    }
}
