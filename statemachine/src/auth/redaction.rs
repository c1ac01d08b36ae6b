//! Decides who may read a job in a secure cluster, and redacts it for the others. Each response about a job, from memory or history, is built from the
//! records that `State::redacted` returns.

use std::borrow::Cow;

use crate::id::{JobId, TenantId, UserId};
use crate::record::{Body, Job, Role, Task};
use crate::state::State;

/// An authenticated user who reads jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reader<'a> {
    pub name: &'a str,
    /// The credential's role, which for a token may be lower than its user's.
    pub role: Role,
}

/// Why a user may read a job's details, output and files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadRight {
    /// As its user, an owner of its tenant, or an operator.
    Manager,
    /// As a member of a tenant that shares its jobs. This covers neither the environment nor any change.
    Teammate,
}

/// A job's records, as far as a reader may see them.
#[derive(Clone, Debug)]
pub struct RedactedJob<'a> {
    /// Hidden: its labels, except the public ones.
    pub job: Cow<'a, Job>,
    /// Absent if it is hidden. A teammate gets it without the variables.
    pub body: Option<Cow<'a, Body>>,
    /// Hidden: the checkpoint, and the texts of attempts, which may name files.
    pub task: Option<Cow<'a, Task>>,
    pub is_partial: bool,
    /// The reader sees it only as a teammate.
    pub is_shared: bool,
}

impl State {
    /// The one rule for reading a job of `tenant`, given as its ID and its user. `None` in place of the job asks whether
    /// the reader may still read any of the other users' jobs there.
    ///
    /// Uses the current role, so that a demotion also affects open watches.
    pub fn read_right(&self, reader: Reader<'_>, tenant: TenantId, job: Option<(JobId, UserId)>) -> Option<ReadRight> {
        if reader.role.min(self.role_of(reader.name)) < Role::User {
            return None;
        }
        if job.is_some_and(|(_, user)| self.user_name(user) == reader.name) || self.oversees(reader, Some(tenant)) {
            return Some(ReadRight::Manager);
        }
        let policy = &self.tenants.get(&tenant).filter(|tenant| !tenant.removed)?.policy;
        let first = policy.first_shared_job?;
        let is_listed = |name: &str| policy.members.iter().any(|member| member == name);
        let is_shared = job.is_none_or(|(id, user)| id >= first && is_listed(self.user_name(user)));
        (is_shared && is_listed(reader.name)).then_some(ReadRight::Teammate)
    }

    /// The job's records for this reader. Without one, as in an open cluster, nothing is hidden.
    pub fn redacted<'a>(
        &self,
        reader: Option<Reader<'_>>,
        (id, job): (JobId, &'a Job),
        body: Option<&'a Body>,
        task: Option<&'a Task>,
    ) -> RedactedJob<'a> {
        let right = match reader {
            // Users see the records of their own jobs with any role.
            Some(reader) if reader.name != self.user_name(job.user) => {
                self.read_right(reader, job.tenant, Some((id, job.user)))
            }
            _ => Some(ReadRight::Manager),
        };
        if let Some(right) = right {
            let is_shared = right == ReadRight::Teammate;
            let body =
                body.map(|body| if is_shared { Cow::Owned(without_variables(body)) } else { Cow::Borrowed(body) });
            let (job, task) = (Cow::Borrowed(job), task.map(Cow::Borrowed));
            return RedactedJob { job, body, task, is_partial: false, is_shared };
        }
        let mut job = job.clone();
        let is_viewer = reader.is_some_and(|reader| reader.role >= Role::Viewer);
        job.spec.labels.retain(|name, value| is_viewer && self.is_public_label(name, value));
        let task = task.cloned().map(|mut task| {
            task.checkpoint = None;
            for attempt in &mut task.attempts {
                attempt.text.clear();
                attempt.recorded_cause = None;
            }
            Cow::Owned(task)
        });
        RedactedJob { job: Cow::Owned(job), body: None, task, is_partial: true, is_shared: false }
    }

    /// The Slurm commands store a job's partitions and task count as labels.
    fn is_public_label(&self, name: &str, value: &str) -> bool {
        match name {
            "partition" => value.split(',').all(|partition| self.meta.partitions.contains_key(partition)),
            "tasks" => value.parse::<u32>().is_ok(),
            _ => false,
        }
    }

    /// Whether the reader is an operator, or owns the tenant and has the user role. Uses the current role, so that a
    /// demotion also affects open watches.
    pub(crate) fn oversees(&self, Reader { name, role }: Reader<'_>, tenant: Option<TenantId>) -> bool {
        let role = role.min(self.role_of(name));
        role >= Role::Operator
            || role >= Role::User && tenant.is_some_and(|tenant| self.owners_of(tenant).any(|owner| owner == name))
    }
}

fn without_variables(body: &Body) -> Body {
    let mut body = body.clone();
    body.env.clear();
    body.container.env.clear();
    body
}
