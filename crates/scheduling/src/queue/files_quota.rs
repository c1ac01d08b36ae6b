//! Keeps back the new jobs of a user whose stored files have reached the quota, if they would store more.
//!
//! A job that has run may start again, since its files count already. Nothing is reserved or preempted for a job that
//! waits here, so other users are never affected.

use std::collections::BTreeMap;
use std::sync::Arc;

use statemachine::record::Job;
use statemachine::{State, TaskKey, UserId};

use crate::explain::reason::Reason;

/// How many finished jobs a reason names.
const NAMED_JOBS: usize = 3;

/// Looks at each user of one state once.
pub(crate) struct FilesQuota {
    /// Naming the largest jobs takes a look at all of the user's.
    names_jobs: bool,
    by_user: BTreeMap<UserId, Option<Arc<Reason>>>,
}

impl FilesQuota {
    pub fn new(names_jobs: bool) -> Self {
        Self { names_jobs, by_user: BTreeMap::new() }
    }

    /// Why the task must wait for the quota, if it must.
    pub fn hit(&mut self, state: &State, task: TaskKey, job: &Job) -> Option<Arc<Reason>> {
        let named = if self.names_jobs { NAMED_JOBS } else { 0 };
        let reason =
            self.by_user.entry(job.user).or_insert_with(|| reason_at_quota(state, job.user, named)).as_ref()?;
        if !state.persists(task.job) || state.tasks.get(&task).is_some_and(|task| task.value.attempt > 0) {
            return None;
        }
        Some(reason.clone())
    }
}

fn reason_at_quota(state: &State, user: UserId, named_jobs: usize) -> Option<Arc<Reason>> {
    let user = state.user_name(user);
    let bytes = state.files_at_quota(user)?;
    let quota_mib = state.meta.settings.planning.checkpoints.quota_mib;
    let largest = if named_jobs > 0 { state.largest_ended_jobs(user, named_jobs) } else { Vec::new() };
    Some(Arc::new(Reason::FilesQuota { bytes, quota_mib, largest }))
}
