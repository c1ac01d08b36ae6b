//! Selectors where a job's output or files are read. There a name stands for a whole sweep, with its reruns.

use api_model::request::child;
use api_model::sweep::{self, JobReader, Sweep};
use proto::{Client, reason, v1};
use vocabulary::JobState;

use super::job::JobRef;
use super::syntax::JobSelector;
use super::tasks::Tasks;
use crate::connect::calls::{known, read_mode, tasks_that_ended};
use crate::exit::Failure;

struct Reader<'a>(&'a Client);

impl JobReader for Reader<'_> {
    type Error = Failure;

    async fn job(&self, job_id: u64) -> Result<Option<v1::Job>, Failure> {
        match self.0.get_job(v1::GetJobRequest { job_id, read: read_mode(false) }).await {
            Err(error) if error.reason() == reason::NOT_FOUND.name => Ok(None),
            job => Ok(Some(job?)),
        }
    }

    async fn page(&self, request: v1::ListJobsRequest) -> Result<v1::ListJobsReply, Failure> {
        Ok(self.0.list_jobs(&request).await?)
    }

    async fn ended(&self, array: u64, outcomes: &[JobState<'_>]) -> Result<Vec<v1::IndexRange>, Failure> {
        tasks_that_ended(self.0, array, outcomes).await
    }
}

pub async fn read_sweep(client: &Client, array: v1::Job) -> Result<Sweep, Failure> {
    Sweep::read(&Reader(client), array).await
}

/// See [`child::add_parent_input`].
pub async fn add_parent_input(client: &Client, spec: &mut v1::JobSpec) -> Result<(), Failure> {
    child::add_parent_input(&Reader(client), spec).await
}

/// See [`sweep::reruns`].
pub async fn reruns(client: &Client, array: &v1::Job) -> Result<Vec<v1::Job>, Failure> {
    sweep::reruns(&Reader(client), array).await
}

impl JobSelector {
    /// Like [`Self::resolve_one`], but a name means the first array of its sweep.
    pub async fn resolve_to_read(self, client: &Client) -> Result<(u64, Option<Vec<v1::IndexRange>>), Failure> {
        if self.name().is_none() {
            return self.resolve_one(client).await;
        }
        let named = self.resolve_alias(client).await?;
        let job_id = named.ids().first;
        let request = v1::GetJobRequest { job_id, read: read_mode(false) };
        let newest = client.get_job(request).await.map_err(|error| known(error, job_id))?;
        let original = sweep::original(&Reader(client), newest).await?;
        let array = JobRef::from_id(original.id);
        let index = match named {
            JobSelector::Tasks(Tasks { ranges, .. }) => {
                return JobSelector::Tasks(Tasks { array, ranges }).resolve_one(client).await;
            }
            JobSelector::Job(job) => job.index(),
            JobSelector::Span(..) => None,
        };
        let Some(index) = index else { return Ok((original.id, None)) };
        match read_sweep(client, original).await?.replacement(index) {
            Some(rerun) => Ok((rerun.id, None)),
            None => Ok((array.task(index).resolve(client).await?, None)),
        }
    }
}
