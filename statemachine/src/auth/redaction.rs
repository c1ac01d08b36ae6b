//! Redacts other users' jobs in a secure cluster. Each response about a job, from memory or history, is built from the
//! records that `State::redacted` returns.

use std::borrow::Cow;

use crate::record::{Body, Job, Role, Task};
use crate::state::State;

/// An authenticated user who reads jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reader<'a> {
    pub name: &'a str,
    /// The credential's role, which for a token may be lower than its user's.
    pub role: Role,
}

/// A job's records, as far as a reader may see them.
#[derive(Clone, Debug)]
pub struct RedactedJob<'a> {
    /// Hidden: its labels.
    pub job: Cow<'a, Job>,
    /// Absent if it is hidden.
    pub body: Option<&'a Body>,
    /// Hidden: the checkpoint, and the texts of attempts, which may name files.
    pub task: Option<Cow<'a, Task>>,
    pub is_partial: bool,
}

impl State {
    /// The job's records for this reader. Without one, as in an open cluster, nothing is hidden.
    pub fn redacted<'a>(
        &self,
        reader: Option<Reader<'_>>,
        job: &'a Job,
        body: Option<&'a Body>,
        task: Option<&'a Task>,
    ) -> RedactedJob<'a> {
        if reader.is_none_or(|reader| self.shows_all(reader, job)) {
            return RedactedJob { job: Cow::Borrowed(job), body, task: task.map(Cow::Borrowed), is_partial: false };
        }
        let mut job = job.clone();
        job.spec.labels.clear();
        let task = task.cloned().map(|mut task| {
            task.checkpoint = None;
            task.attempts.iter_mut().for_each(|attempt| attempt.text.clear());
            Cow::Owned(task)
        });
        RedactedJob { job: Cow::Owned(job), body: None, task, is_partial: true }
    }

    /// Uses the reader's current role, so that a demotion also affects open watches.
    fn shows_all(&self, Reader { name, role }: Reader<'_>, job: &Job) -> bool {
        role.min(self.role_of(name)) >= Role::Operator
            || self.owners_of_job(job.user, job.tenant).any(|owner| owner == name)
    }
}
