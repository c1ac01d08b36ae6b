//! The site checks that keep this node out of service, and what each is rerun with. Pure.
//!
//! A rerun is the same check: the program that failed, for the same job. But a check before a job may also fail because of
//! that job, which would then take one node after another out for good. So after a while it may pass without a job, and the
//! next jobs show whose fault it is.

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::site_checks::{CheckContext, CheckPhase, Failure};

/// That while, if only one user's jobs have failed the check, and otherwise.
const ONE_USER_TIMEOUT: Duration = Duration::from_secs(120);
const SEVERAL_USERS_TIMEOUT: Duration = Duration::from_secs(3_600);

#[derive(Clone, Debug)]
pub struct FailedCheck {
    pub when: CheckPhase,
    pub about: CheckContext,
    pub failure: Failure,
    pub since: Instant,
    /// The file that makes the next agent repeat the check.
    pub marker: Option<PathBuf>,
}

#[derive(Default)]
pub struct FailedChecks {
    /// Oldest first.
    queue: VecDeque<FailedCheck>,
    /// The users whose jobs have failed since a job last passed.
    refused: BTreeSet<String>,
    /// Those after whose failure another user's job has passed, until one of their own does.
    to_blame: BTreeSet<String>,
}

/// The user of the job that waits for this check.
fn waiting_user(when: CheckPhase, about: &CheckContext) -> Option<&String> {
    if when == CheckPhase::Before && about.has_job() { Some(&about.job.user) } else { None }
}

impl FailedChecks {
    /// Returns false if the failure is the job's fault, so that the node stays in service.
    pub fn add(&mut self, failed: FailedCheck) -> bool {
        if let Some(user) = waiting_user(failed.when, &failed.about) {
            if self.to_blame.contains(user) {
                return false;
            }
            self.refused.insert(user.clone());
        }
        self.queue.push_back(failed);
        true
    }

    pub fn note_pass(&mut self, when: CheckPhase, about: &CheckContext) {
        if let Some(user) = waiting_user(when, about) {
            self.to_blame.append(&mut self.refused);
            self.to_blame.remove(user);
        }
    }

    pub fn oldest(&self) -> Option<&FailedCheck> {
        self.queue.front()
    }

    pub fn set_failure_of_oldest(&mut self, failure: Failure) {
        if let Some(oldest) = self.queue.front_mut() {
            oldest.failure = failure;
        }
    }

    pub fn remove_oldest(&mut self) {
        self.queue.pop_front();
    }

    /// Never for a check after a job, which may have to clean up for the next user.
    pub fn may_pass_without_job(&self, failed: &FailedCheck, now: Instant) -> bool {
        let timeout = if self.refused.len() < 2 { ONE_USER_TIMEOUT } else { SEVERAL_USERS_TIMEOUT };
        waiting_user(failed.when, &failed.about).is_some() && now >= failed.since + timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::health::site_checks::JobDetails;

    fn failed_for(user: &str) -> FailedCheck {
        let job = JobDetails { user: user.into(), ..JobDetails::default() };
        let about = CheckContext { job_id: 7, job, ..CheckContext::default() };
        let failure = Failure { program: PathBuf::new(), why: String::new(), is_of_gpus: false };
        FailedCheck { when: CheckPhase::Before, about, failure, since: Instant::now(), marker: None }
    }

    #[test]
    fn one_users_jobs_keep_a_node_out_for_a_while_and_two_users_jobs_for_longer() {
        let mut checks = FailedChecks::default();
        for (user, may_pass_soon) in [("ann", true), ("ann", true), ("bob", false)] {
            let failed = failed_for(user);
            assert!(checks.add(failed.clone()));
            let waits = [Duration::ZERO, ONE_USER_TIMEOUT, SEVERAL_USERS_TIMEOUT];
            let may_pass = waits.map(|wait| checks.may_pass_without_job(&failed, failed.since + wait));
            assert_eq!(may_pass, [false, may_pass_soon, true], "{user}");
            checks.note_pass(CheckPhase::Before, &CheckContext::default());
            checks.remove_oldest();
        }
        let after = FailedCheck { when: CheckPhase::After, ..failed_for("ann") };
        assert!(!checks.may_pass_without_job(&after, after.since + SEVERAL_USERS_TIMEOUT));
    }

    #[test]
    fn a_users_jobs_no_longer_take_the_node_out_once_another_users_job_has_passed() {
        let mut checks = FailedChecks::default();
        assert!(checks.add(failed_for("ann")));
        checks.note_pass(CheckPhase::Before, &failed_for("bob").about);
        assert!(!checks.add(failed_for("ann")));
        assert!(checks.add(FailedCheck { when: CheckPhase::After, ..failed_for("ann") }));
        assert!(checks.add(failed_for("bob")));
        checks.note_pass(CheckPhase::Before, &failed_for("ann").about);
        assert!(checks.add(failed_for("ann")));
    }
}
