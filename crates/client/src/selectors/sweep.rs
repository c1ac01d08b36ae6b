//! An array's ID or name stands for its whole sweep, which the replica resolves.

use api_model::reader::JobReader;
use api_model::request::child;
use api_model::sweep::{Part, Sweep, reruns};
use api_model::tasks::intersection;
use proto::{Client, reason, v1};

use super::job::JobRef;
use super::resolve::Target;
use super::syntax::JobSelector;
use super::tasks::Tasks;
use crate::connect::calls::known;
use crate::exit::Failure;

pub(super) struct Reader<'a>(pub &'a Client);

impl JobReader for Reader<'_> {
    type Error = Failure;

    async fn job(&self, job_id: u64) -> Result<Option<v1::Job>, Failure> {
        match self.0.get_job(v1::GetJobRequest::of_sweep(job_id)).await {
            Err(error) if error.reason() == reason::NOT_FOUND.name => Ok(None),
            job => Ok(Some(job?)),
        }
    }

    async fn page(&self, request: v1::ListJobsRequest) -> Result<v1::ListJobsReply, Failure> {
        Ok(self.0.list_jobs(&request).await?)
    }
}

/// The job; an array with its reruns.
pub async fn job_with_reruns(client: &Client, job_id: u64) -> Result<v1::Job, Failure> {
    client.get_job(v1::GetJobRequest::of_sweep(job_id)).await.map_err(|error| known(error, job_id))
}

/// All reruns of these tasks of an array; without `indexes`, of all its tasks. An unknown job has none.
pub async fn reruns_of(client: &Client, job_id: u64, indexes: &[v1::IndexRange]) -> Result<Vec<Part>, Failure> {
    let job = Reader(client).job(job_id).await?.unwrap_or_default();
    let part = |rerun: &v1::Rerun| Part {
        job_id: rerun.job_id,
        is_lone_task: rerun.is_lone_task,
        indexes: if indexes.is_empty() { rerun.indexes.clone() } else { intersection(indexes, &rerun.indexes) },
    };
    Ok(reruns(&job).iter().map(part).filter(|part| !part.indexes.is_empty()).collect())
}

/// See [`child::add_parent_input`].
pub async fn add_parent_input(client: &Client, spec: &mut v1::JobSpec) -> Result<(), Failure> {
    child::add_parent_input(&Reader(client), spec).await
}

impl From<Part> for Target {
    fn from(Part { job_id, is_lone_task, indexes }: Part) -> Self {
        let job = JobRef::from_id(job_id);
        if is_lone_task { Target::Job(job) } else { Target::Tasks(Tasks { array: job, ranges: indexes }) }
    }
}

impl Tasks {
    /// These tasks, with the reruns in place of those that they stand for.
    pub(super) async fn with_reruns(self, client: &Client) -> Result<Vec<Target>, Failure> {
        let sweep = Sweep::new(job_with_reruns(client, self.array.number()).await?);
        if sweep.replaced().is_empty() {
            return Ok(vec![Target::Tasks(self)]);
        }
        Ok(sweep.parts(&self.of_array(client).await?).into_iter().map(Target::from).collect())
    }
}

impl JobSelector {
    /// The reruns of the array or the tasks that this word names by ID.
    pub(super) async fn reruns(&self, client: &Client) -> Result<Vec<Self>, Failure> {
        if matches!(self, Self::Span(..)) {
            return Ok(Vec::new());
        }
        let parts = reruns_of(client, self.ids().first, &self.indexes().unwrap_or_default()).await?;
        let word = |part: Part| match Target::from(part) {
            Target::Job(job) => Self::Job(job),
            Target::Tasks(tasks) => Self::Tasks(tasks),
        };
        Ok(parts.into_iter().map(word).collect())
    }
}

impl JobRef {
    /// The task that stands for this index in the sweep of this array.
    pub(super) async fn standing_task(self, client: &Client, index: u32) -> Result<Self, Failure> {
        Ok(match Sweep::new(job_with_reruns(client, self.number()).await?).task(index) {
            Some(task) if task.is_lone => Self::from_id(task.id),
            Some(task) => Self::from_id(task.array).task(index),
            None => self.task(index),
        })
    }
}
