//! What each user's stored files take of the quota. The planner decides what follows from it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::id::JobId;
use crate::state::{Index, State};

impl State {
    /// The bytes that the user has stored, if they have reached the quota.
    pub fn files_at_quota(&self, user: &str) -> Option<u64> {
        let bytes = *self.index.checkpoint_totals.get(user)?;
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        (self.is_at_latest_level() && bytes >= self.meta.settings.planning.checkpoints.quota_bytes()).then_some(bytes)
    }

    pub fn users_at_files_quota(&self) -> impl Iterator<Item = &str> {
        self.index.checkpoint_totals.keys().map(String::as_str).filter(|user| self.files_at_quota(user).is_some())
    }

    /// The user's ended jobs with their bytes, the largest first. A pin counts for its job.
    pub fn largest_ended_jobs(&self, user: &str, count: usize) -> Vec<(JobId, u64)> {
        let mut by_job: BTreeMap<JobId, u64> = BTreeMap::new();
        for (key, bytes) in self.checkpoint_usage(user) {
            let job = self.checkpoints.get(&key).map_or(key, |set| set.job(key));
            let sum = by_job.entry(job).or_default();
            *sum = sum.saturating_add(bytes);
        }
        let mut jobs: Vec<_> =
            by_job.into_iter().filter(|(job, bytes)| *bytes > 0 && !self.may_still_run(*job)).collect();
        jobs.sort_by_key(|(_, bytes)| Reverse(*bytes));
        jobs.truncate(count);
        jobs
    }
}

impl Index {
    /// Sets what a job or pin takes of its user's quota; `None` = it has no saved version.
    pub(crate) fn set_stored_bytes(&mut self, user: &str, job: JobId, bytes: Option<u64>) {
        let key = (user.to_owned(), job);
        let before = match bytes {
            Some(bytes) => self.checkpoint_bytes.insert(key, bytes),
            None => self.checkpoint_bytes.remove(&key),
        };
        let others = self.checkpoint_totals.get(user).copied().unwrap_or(0) - u128::from(before.unwrap_or(0));
        match others + u128::from(bytes.unwrap_or(0)) {
            0 => self.checkpoint_totals.remove(user),
            total => self.checkpoint_totals.insert(user.to_owned(), total),
        };
    }
}
