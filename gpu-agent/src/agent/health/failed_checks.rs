//! The site checks that keep this node out of service, and what each is rerun with. Pure.
//!
//! A rerun is the same check: all programs of the phase, for the same job. But a check may also fail because of the job,
//! which would then take one node after another out for good. So while only one user's jobs have failed it, it may pass
//! without a job after [`ONE_USER_TIMEOUT`], and the next job decides.

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::site_checks::{CheckContext, CheckPhase};

pub const ONE_USER_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Debug)]
pub struct FailedCheck {
    pub when: CheckPhase,
    pub about: CheckContext,
    pub why: String,
    pub since: Instant,
    /// The file that makes the next agent repeat the check.
    pub marker: Option<PathBuf>,
}

#[derive(Default)]
pub struct FailedChecks {
    /// Oldest first.
    queue: VecDeque<FailedCheck>,
    /// By phase: the users whose jobs have failed it since it last passed for a job.
    users: [BTreeSet<String>; 2],
}

impl FailedChecks {
    pub fn add(&mut self, failed: FailedCheck) {
        if failed.about.has_job() {
            self.users[failed.when as usize].insert(failed.about.job.user.clone());
        }
        self.queue.push_back(failed);
    }

    pub fn note_pass(&mut self, when: CheckPhase, about: &CheckContext) {
        if about.has_job() {
            self.users[when as usize].clear();
        }
    }

    pub fn oldest(&self) -> Option<&FailedCheck> {
        self.queue.front()
    }

    pub fn set_reason_of_oldest(&mut self, why: String) {
        if let Some(oldest) = self.queue.front_mut() {
            oldest.why = why;
        }
    }

    pub fn remove_oldest(&mut self) {
        self.queue.pop_front();
    }

    pub fn may_pass_without_job(&self, failed: &FailedCheck, now: Instant) -> bool {
        failed.about.has_job() && self.users[failed.when as usize].len() < 2 && now >= failed.since + ONE_USER_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::health::site_checks::JobDetails;

    #[test]
    fn one_users_jobs_keep_a_node_out_for_a_while_and_two_users_jobs_until_the_check_passes() {
        let since = Instant::now();
        let later = since + ONE_USER_TIMEOUT;
        let failed_for = |user: &str| {
            let job = JobDetails { user: user.into(), ..JobDetails::default() };
            let about = CheckContext { job_id: 7, job, ..CheckContext::default() };
            FailedCheck { when: CheckPhase::Before, about, why: String::new(), since, marker: None }
        };
        let mut checks = FailedChecks::default();
        for (user, may_pass) in [("ann", true), ("ann", true), ("bob", false)] {
            checks.add(failed_for(user));
            assert!(!checks.may_pass_without_job(&failed_for(user), since));
            assert_eq!(checks.may_pass_without_job(&failed_for(user), later), may_pass, "{user}");
            checks.note_pass(CheckPhase::Before, &CheckContext::default());
            checks.remove_oldest();
        }
        checks.note_pass(CheckPhase::Before, &failed_for("bob").about);
        checks.add(failed_for("eve"));
        assert!(checks.may_pass_without_job(&failed_for("eve"), later));
    }
}
