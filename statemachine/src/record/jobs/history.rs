//! What is kept of jobs that left memory, and the names that they use.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::encoding::extension::Extension;
use crate::id::*;
use crate::record::{Body, Job, Task, TaskOutcome, Versioned};

/// Outcomes of 256 consecutive jobs: tells whether a job succeeded, and in which bucket its history row is, without a
/// disk read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ended {
    /// (job id modulo 256) -> (outcome, bucket), for jobs that left memory.
    pub jobs: BTreeMap<u8, (TaskOutcome, u32)>,
    /// By the first id modulo 256, for arrays that left memory. The last of them may reach into later chunks.
    #[serde(with = "Extension::<101>")]
    pub unbegun: BTreeMap<u8, UnstartedTasks>,
}

/// Tasks of an array with consecutive ids, which ended before they became jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnstartedTasks {
    pub tasks: u32,
    pub outcome: TaskOutcome,
    /// Of the array's history row.
    pub bucket: u32,
}

/// Totals of an hour of history, which is dropped as a whole.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bucket {
    pub rows: u64,
    pub bytes: u64,
    /// Wrapping sum of the rows' hashes, so that buckets can be compared without reading them.
    pub sum: u128,
    pub highest_job: JobId,
    pub newest_wall_ms: i64,
    /// Cluster time at which the oldest of its jobs was submitted; 0 = not known.
    #[serde(with = "Extension::<13>")]
    pub oldest_ms: u64,
    /// Wall time at which the first of its jobs ended; 0 = not known.
    #[serde(with = "Extension::<72>")]
    pub first_end_ms: i64,
}

/// A job that ended and left memory, as it is kept on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryRow {
    pub id: JobId,
    pub job: Versioned<Job>,
    /// Empty if [`HistoryRow::body_in`] names another job.
    pub body: Body,
    pub task: Option<Versioned<Task>>,
    pub bucket: u32,
}

impl HistoryRow {
    /// The array whose row has this task's body. Rows written below level 2 have their own.
    pub fn body_in(&self) -> Option<JobId> {
        // Every job has a program, so an empty `argv` means that the body is elsewhere.
        self.job.value.element().filter(|_| self.body.argv.is_empty()).map(|element| element.array)
    }
}

/// The subject of a name that jobs in history may need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NameKey {
    User(UserId),
    GpuType(GpuTypeId),
    /// A removed node.
    Node(NodeId),
    /// A removed tenant; its record has the name.
    Tenant(TenantId),
}

/// The names that a job's records use.
pub(crate) fn names_of<'a>(job: &'a Job, task: Option<&'a Task>) -> impl Iterator<Item = NameKey> + 'a {
    let types = job.spec.shape.gpu_types.iter().map(|id| NameKey::GpuType(*id));
    let nodes = task.into_iter().flat_map(|task| task.attempts.iter().flat_map(|row| &row.nodes));
    let of_tasks = job.array().into_iter().flat_map(|(_, progress)| progress.cancelled_by.iter().copied());
    let users = [Some(job.user), job.stop().map(|stop| stop.by)].into_iter().flatten().chain(of_tasks);
    users.map(NameKey::User).chain([NameKey::Tenant(job.tenant)]).chain(types).chain(nodes.map(|id| NameKey::Node(*id)))
}

/// When a new record last used a name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastUse {
    /// Day of cluster time, from 0.
    pub day: u32,
    /// For a removed machine or tenant, the revision of its removal: earlier watches may still see its keys.
    pub rev: Revision,
}
