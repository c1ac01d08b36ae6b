//! A *pin* is an immutable version of one path of a job, which other jobs read. No attempt resumes from it.
//!
//! Each pin has a [`CheckpointSet`] of its own, under a number that is no job's ID. So its copies are captured, placed
//! and repaired like those of any version, and the job's later saves do not displace it.

use crate::id::{JobId, Token};
use crate::record::{CheckpointSet, CheckpointVersion, Pin, VersionId};
use crate::state::{HOUR_MS, State};

const PIN_BIT: u64 = 1 << 63;
/// Long enough to submit the reader, or to resubmit one that has failed.
pub const KEEP_UNREAD_MS: u64 = HOUR_MS;
/// Of one job, for its unfinished readers. Evaluations that never start would fill the disks.
pub const MAX_PINS_IN_USE: usize = 64;

pub(crate) fn key_for(token: Token) -> JobId {
    JobId(PIN_BIT | token.0)
}

impl State {
    pub fn is_pin(key: JobId) -> bool {
        key.0 & PIN_BIT != 0
    }

    /// The pins of the jobs in this range of IDs.
    pub fn pins_of(&self, first: JobId, last: JobId) -> impl Iterator<Item = (JobId, &CheckpointSet)> {
        let pins = self.index.pins.range((first, JobId(0))..=(last, JobId(u64::MAX)));
        pins.filter_map(|(_, key)| Some((*key, self.checkpoints.get(key)?)))
    }

    /// Whether a service or an unfinished job names this pin of the job.
    pub fn has_pin_reader(&self, job: JobId, key: JobId) -> bool {
        self.inputs_from(job).any(|input| input.pin == Some(key))
    }

    /// Whether an unfinished job or a service needs the set with this key.
    pub fn is_set_in_use(&self, key: JobId, set: &CheckpointSet) -> bool {
        match set.pin {
            Some(Pin { job, is_final: false }) => self.has_pin_reader(job, key),
            Some(Pin { job, is_final: true }) => self.is_pinned_input(job),
            None => self.may_still_run(key) || !set.persist.is_empty() && self.is_pinned_input(key),
        }
    }

    /// The sets that may have the files with which the job ended: its own, and then its final pins.
    pub fn final_sets(&self, job: JobId) -> impl Iterator<Item = (JobId, &CheckpointSet)> {
        let pins = self.pins_of(job, job).filter(|(_, set)| set.pin.is_some_and(|pin| pin.is_final));
        self.checkpoints.get(&job).map(|set| (job, set)).into_iter().chain(pins)
    }

    /// A version that has all of the path as this attempt left it, or will once it is captured. With its set and key.
    pub fn final_version(
        &self,
        job: JobId,
        token: Token,
        path: &str,
    ) -> Option<(JobId, &CheckpointSet, &CheckpointVersion)> {
        self.final_sets(job).filter(|(_, set)| set.covers(path)).find_map(|(key, set)| {
            let version = if set.pin.is_some() { set.versions.last() } else { set.get(VersionId::after_exit(token)) }?;
            let is_stored = version.nonempty_shards().all(|shard| !shard.holders.is_empty());
            (version.id.token == token && (is_stored || version.is_pending_exit())).then_some((key, set, version))
        })
    }

    /// Notes since when nothing has needed the pin, and returns whether it has expired. One that has failed stays for a
    /// while too, so that its error can be read, and the capture is not repeated at once.
    pub(super) fn age_pin(&self, key: JobId, pin: Pin, set: &mut CheckpointSet) -> bool {
        let now_ms = self.meta.clock_ms;
        if pin.is_final && !set.versions.is_empty() {
            let ended_ms = set.ended_ms.get_or_insert(now_ms);
            // As with a job's own versions, a data set must not expire between two readers.
            if now_ms.saturating_sub(*ended_ms) >= HOUR_MS && self.is_pinned_input(pin.job) {
                *ended_ms = now_ms;
            }
            return now_ms.saturating_sub(*ended_ms) >= self.files_keep_ms();
        }
        if set.pending_exit().is_some() || self.has_pin_reader(pin.job, key) {
            set.ended_ms = None;
            return false;
        }
        now_ms.saturating_sub(*set.ended_ms.get_or_insert(now_ms)) >= KEEP_UNREAD_MS
    }
}
