//! How long the files and the output of an ended job stay.

use crate::id::JobId;
use crate::settings::Planning;
use crate::state::State;

const DAY_MS: u64 = 24 * 3_600_000;
pub const DEFAULT_KEEP_FILES_MS: u64 = 30 * DAY_MS;
pub const MIN_KEEP_FILES_MS: u64 = DAY_MS;
/// 100 years.
pub const MAX_KEEP_FILES_MS: u64 = 36_525 * DAY_MS;

impl Planning {
    pub(crate) fn files_keep_ms(&self) -> u64 {
        if self.keep_files_ms > 0 { self.keep_files_ms } else { self.inherited_keep_ms() }
    }

    /// The retention that holds unless an administrator sets one.
    pub fn inherited_keep_ms(&self) -> u64 {
        if self.agents_keep_ms > 0 { self.agents_keep_ms } else { DEFAULT_KEEP_FILES_MS }
    }
}

impl State {
    /// How long a job's files stay after its end. Below the latest level each agent has a retention of its own instead.
    pub fn files_keep_ms(&self) -> u64 {
        self.meta.settings.planning.files_keep_ms()
    }

    /// Whether the job's date is still to come at this wall time. False for a job that the cluster does not know.
    pub fn is_before_files_date(&self, id: JobId, wall_ms: i64) -> bool {
        if self.may_still_run(id) {
            return true;
        }
        let ended_ms = match self.jobs.get(&id) {
            Some(job) => job.value.ended.as_ref().map(|end| end.wall_ms),
            // No job of an hour of history has ended after the last of them was archived.
            None => self.ended_job(id).and_then(|(_, hour)| self.buckets.get(&hour)).map(|hour| hour.newest_wall_ms),
        };
        ended_ms.is_some_and(|ended_ms| wall_ms < ended_ms.saturating_add_unsigned(self.files_keep_ms()))
    }
}
