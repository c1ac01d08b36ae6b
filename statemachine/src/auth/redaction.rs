//! Redacts other users' jobs in a secure cluster. Each response about a job, from memory or history, is built from the
//! records that `State::redacted` returns.

use std::borrow::Cow;

use crate::id::TenantId;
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
    /// Hidden: its labels, except the public ones.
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
        let is_viewer = reader.is_some_and(|reader| reader.role >= Role::Viewer);
        job.spec.labels.retain(|name, value| is_viewer && self.is_public_label(name, value));
        let task = task.cloned().map(|mut task| {
            task.checkpoint = None;
            task.attempts.iter_mut().for_each(|attempt| attempt.text.clear());
            Cow::Owned(task)
        });
        RedactedJob { job: Cow::Owned(job), body: None, task, is_partial: true }
    }

    /// The Slurm commands store a job's partitions and task count as labels.
    fn is_public_label(&self, name: &str, value: &str) -> bool {
        match name {
            "partition" => value.split(',').all(|partition| self.meta.partitions.contains_key(partition)),
            "tasks" => value.parse::<u32>().is_ok(),
            _ => false,
        }
    }

    fn shows_all(&self, reader: Reader<'_>, job: &Job) -> bool {
        reader.name == self.user_name(job.user) || self.oversees(reader, Some(job.tenant))
    }

    /// Whether the reader is an operator, or owns the tenant and has the user role. Uses the current role, so that a
    /// demotion also affects open watches.
    pub(crate) fn oversees(&self, Reader { name, role }: Reader<'_>, tenant: Option<TenantId>) -> bool {
        let role = role.min(self.role_of(name));
        role >= Role::Operator
            || role >= Role::User && tenant.is_some_and(|tenant| self.owners_of(tenant).any(|owner| owner == name))
    }
}
