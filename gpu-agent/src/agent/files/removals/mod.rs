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
    /// The token of the oldest order in the running batch.
    running: Option<u64>,
    /// The leader has said which of all stored copies the orders up to this token make obsolete.
    checked: u64,
    /// The last result of [`Self::start_completion`].
    completing: u64,
    completed: u64,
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
        if self.running.is_some() || self.queue.is_empty() {
            return None;
        }
        self.running = self.queue.iter().map(|removal| removal.token).min();
        Some(std::mem::take(&mut self.queue))
    }

    /// `postponed` are the orders that have to be tried again.
    pub fn finish_batch(&mut self, postponed: Vec<FileRemoval>) {
        self.running = None;
        self.queue.extend(postponed);
    }

    /// The reply to this report has been applied to the stored copies.
    pub fn note_answered(&mut self, sent: &v1::SyncCheckpointsRequest) {
        if sent.only_jobs.is_empty() {
            self.checked = self.checked.max(sent.last_removal.unwrap_or(0));
        }
    }

    /// A new token up to which all orders are carried out, once the deletions of stored copies that have begun are done. Then
    /// call [`Self::complete`].
    pub fn start_completion(&mut self) -> Option<u64> {
        let pending = self.queue.iter().map(|removal| removal.token).chain(self.running);
        let token = pending.map(|token| token.saturating_sub(1)).fold(self.checked, u64::min);
        if token <= self.completing {
            return None;
        }
        self.completing = token;
        Some(token)
    }

    pub fn complete(&mut self, token: u64) {
        self.completed = self.completed.max(token);
    }

    /// For the next report.
    pub fn completed(&self) -> u64 {
        self.completed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_is_complete_only_after_a_full_report_and_all_earlier_orders() {
        let order = |token| FileRemoval { token, ..Default::default() };
        let mut removals = Removals::default();
        removals.receive(&v1::SyncCheckpointsReply { removals: vec![order(5), order(9)], ..Default::default() });
        let full = v1::SyncCheckpointsRequest { last_removal: Some(removals.last()), ..Default::default() };
        removals.start_batch().unwrap();
        removals.finish_batch(vec![order(9)]);
        removals.note_answered(&v1::SyncCheckpointsRequest { only_jobs: vec![1], ..full.clone() });
        assert_eq!(removals.start_completion(), None);

        removals.note_answered(&full);
        assert_eq!(removals.start_completion(), Some(8));
        removals.start_batch().unwrap();
        assert_eq!(removals.start_completion(), None);
        removals.finish_batch(Vec::new());
        assert_eq!(removals.start_completion(), Some(9));
        assert_eq!(removals.completed(), 0);
    }
}
