//! The agent's decisions about the orders of `ares rm`, without I/O or clocks.
//!
//! Nothing of this is stored. A restarted agent receives all recorded orders again, which also completes a deletion that a
//! crash interrupted. That is harmless, because an order concerns only attempts that are older than itself.

pub(super) mod remover;

use proto::v1::{self, FileRemoval};
use vocabulary::removal::is_everything;

#[derive(Clone, Debug, Default)]
pub struct Removals {
    /// The token of the newest order that was received.
    last: u64,
    /// The orders that are not carried out yet, and are not in the running batch.
    queue: Vec<FileRemoval>,
    is_running: bool,
}

/// Whether the order names this job.
fn names_job(removal: &FileRemoval, job_id: u64) -> bool {
    removal.jobs.iter().any(|range| (range.first..=range.last).contains(&job_id))
}

/// Whether the order concerns this attempt of the job.
pub fn concerns(removal: &FileRemoval, job_id: u64, token: u64) -> bool {
    token < removal.token && names_job(removal, job_id)
}

/// Whether a stored input from this attempt of the job has become useless. After the removal of a path, readers still use
/// the copy, and omit that path.
pub fn voids_input(removal: &FileRemoval, job_id: u64, token: u64) -> bool {
    is_everything(&removal.paths) && concerns(removal, job_id, token)
}

impl Removals {
    /// For the next report.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Returns whether another sync is due, since a reply may not have all orders.
    pub fn receive(&mut self, reply: &v1::SyncCheckpointsReply) -> bool {
        let known = self.last;
        for removal in reply.removals.iter().filter(|removal| removal.token > known) {
            self.last = self.last.max(removal.token);
            self.queue.push(removal.clone());
        }
        self.last > known
    }

    /// The orders to carry out now. Ends with a call of [`Self::finish_batch`].
    pub fn start_batch(&mut self) -> Option<Vec<FileRemoval>> {
        if self.is_running || self.queue.is_empty() {
            return None;
        }
        self.is_running = true;
        Some(std::mem::take(&mut self.queue))
    }

    /// `postponed` are the orders that have to be tried again.
    pub fn finish_batch(&mut self, postponed: Vec<FileRemoval>) {
        self.is_running = false;
        self.queue.extend(postponed);
    }
}
