//! `ares rm`: users remove the files of jobs in any state, and each agent's real queue of orders says which work
//! directories to empty. No removal is accepted while the files are in use, and no agent empties the directory of an
//! attempt that no accepted removal preceded (`removes_only_on_order`).

use gpu_agent::agent::files::removals::concerns;
use proto::v1::FileRemoval;
use statemachine::command::{RemoveFiles, SubmitJob};
use statemachine::{Command, JobId, State, TenantId};

use crate::sim::world::World;

const INVARIANT: &str = "removes_only_on_order";

pub(super) fn command(subject: JobId, user: &str, job: &SubmitJob) -> Command {
    let last = JobId(subject.0 + job.spec.array().map_or(0, |array| u64::from(array.tasks())));
    let (jobs, paths) = (vec![(subject, last)], vec![".".to_owned()]);
    Command::RemoveFiles(RemoveFiles { subject, jobs, paths, owner: user.to_owned(), tenant: TenantId(0) }.into())
}

impl World {
    pub(super) fn removes_files(&self, n: usize) -> bool {
        self.setup.has_files() && n % 4 == 1
    }

    /// `state` is from after the entry in which the removal was accepted.
    pub(crate) fn note_removal(&mut self, state: &State, remove: &RemoveFiles) {
        let token = state.last_removal();
        for job in remove.jobs.iter().flat_map(|(first, last)| first.0..=last.0) {
            self.audit.versions.forget(job);
            self.audit.log.files.unsaved.remove(&JobId(job));
            self.audit.versions.removed.insert(job, token.0);
            if state.leases.iter().any(|(own, lease)| lease.value.task.job.0 == job && *own < token) {
                self.violate(INVARIANT, format!("the files of job {job} were removed while it had a lease"));
            }
        }
    }

    /// Returns the orders that have to wait for an attempt's processes.
    pub(super) fn remove_results(&mut self, agent: usize, batch: Vec<FileRemoval>) -> Vec<FileRemoval> {
        let attempts = self.nodes[agent].disk.attempts.iter();
        let attempts: Vec<(u64, u64)> = attempts.map(|(token, dir)| (*token, dir.lease.job_id)).collect();
        let mut postponed = Vec::new();
        for removal in batch {
            let mut is_done = true;
            for &(token, job) in attempts.iter().filter(|(token, job)| concerns(&removal, *job, *token)) {
                if self.audit.versions.removed.get(&job).is_none_or(|removed| *removed < token) {
                    self.violate(INVARIANT, format!("n{agent} empties the directory of token {token} of job {job}"));
                }
                if self.audit.runs(agent, token) {
                    is_done = false;
                } else if let Some(work) = self.nodes[agent].disk.results.work.get_mut(&token) {
                    work.has_files = false;
                }
            }
            if !is_done {
                postponed.push(removal);
            }
        }
        postponed
    }
}
