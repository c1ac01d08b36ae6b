//! A sweep is an array with the jobs that rerun its unsuccessful tasks. Each keeps its own record and result, and the
//! replica puts them together, so that all clients agree.

mod dependencies;
mod index;
mod members;
mod view;

use std::collections::BTreeMap;
use std::future::ready;
use std::time::Duration;

use proto::named::id_of;
use proto::v1;
use statemachine::record::{Job, TaskOutcome};
use statemachine::storage::{StateImage, StorageError};
use statemachine::{JobId, RequestId, State};
use tonic::Status;

use super::history::HistoryReadError;
use crate::api::{Api, requests};
use crate::auth::authenticate::Person;
pub(in crate::api) use index::ResubmissionIndex;
pub(in crate::api) use members::{Member, Sweep};

/// A job that a change of a sweep applies to.
pub(super) struct Subject {
    pub id: JobId,
    pub request: RequestId,
    /// `None` for the whole job.
    pub ranges: Option<Vec<v1::IndexRange>>,
}

impl Api {
    /// `None` unless the job is an array that has reruns.
    pub(in crate::api) async fn sweep(&self, state: &State, id: JobId) -> Result<Option<Sweep>, Status> {
        if !may_have_reruns(state, id) {
            return Ok(None);
        }
        self.read_with_repair(|| {
            let state = state.clone();
            let image = self.image();
            let index = self.resubmissions.clone();
            // An array may have millions of tasks.
            let read = tokio::task::spawn_blocking(move || Ok(read_sweep(&state, &*image?, &index, id)?));
            async {
                read.await.unwrap_or_else(|_| Err(Status::internal("the search for reruns was interrupted").into()))
            }
        })
        .await
    }

    /// Like [`Api::job`], with the sweep of an array in its place.
    pub(super) async fn job_with_reruns(
        &self,
        state: &State,
        reader: Option<&Person>,
        id: JobId,
        age: Duration,
    ) -> Result<v1::Job, Status> {
        let mut job = self.job(state, reader, id, age).await?;
        let mut shown = v1::Sweep { named_job_id: id.0, reruns: Vec::new() };
        if job.again_of != 0 && job.array_job_id == 0 {
            shown.named_job_id = self.named_job(state, id).await?.0;
        }
        if let Some(sweep) = self.sweep(state, id).await? {
            shown.reruns = sweep.reruns().iter().map(|rerun| view::rerun(state, rerun)).collect();
            let leading = self.job(state, reader, view::leading_member(&sweep).id, age).await?;
            view::merge(&mut job, state, &sweep, leading);
        }
        job.sweep = Some(shown);
        Ok(job)
    }

    /// The member of the job's sweep that explains its state.
    pub(super) async fn leading_job(&self, state: &State, id: JobId) -> Result<JobId, Status> {
        Ok(self.sweep(state, id).await?.map_or(id, |sweep| view::leading_member(&sweep).id))
    }

    /// As in `Sweep.named_job_id`. A lone task never takes the name of its array, whose failures that would hide.
    async fn named_job(&self, state: &State, mut id: JobId) -> Result<JobId, Status> {
        while let Some((original, is_lone)) = self.read_with_repair(|| ready(self.namesake(state, id))).await? {
            let has_it = |sweep: Sweep| sweep.reruns().iter().any(|rerun| rerun.id == id);
            if !is_lone && !self.sweep(state, original).await?.is_some_and(has_it) {
                break;
            }
            id = original;
        }
        Ok(id)
    }

    /// The job or array that this one repeats, if that has the same name, and whether this one is a lone task.
    fn namesake(&self, state: &State, id: JobId) -> Result<Option<(JobId, bool)>, HistoryReadError> {
        let image = self.image()?;
        let Some(job) = record(state, &image, id)?.filter(|job| job.spec.again_of() != JobId(0)) else {
            return Ok(None);
        };
        let original = job.spec.again_of();
        let whole = self.task_position(state, original)?.map_or(original, |task| task.array);
        let earlier = record(state, &image, whole)?.filter(|earlier| earlier.spec.name == job.spec.name);
        Ok(earlier.map(|_| (whole, job.spec.lone_task().is_some())))
    }

    /// The jobs to which a change of `named` applies: that one while it is unfinished or has no unfinished rerun, and then
    /// those reruns.
    pub(super) async fn unfinished_subjects(&self, named: Subject, user: &str) -> Result<Vec<Subject>, Status> {
        let state = self.replica.state();
        let Some(sweep) = self.sweep(&state, named.id).await? else { return Ok(vec![named]) };
        let mut subjects = Vec::new();
        for rerun in sweep.reruns() {
            let Some(subject) = named.within(rerun, user)? else { continue };
            // A repeated request gets its first answer, although the rerun has ended by now.
            if rerun.job.ended.is_none() || state.requests.contains(&subject.request) {
                subjects.push(subject);
            }
        }
        if subjects.is_empty() || sweep.members[0].job.ended.is_none() {
            subjects.insert(0, named);
        }
        Ok(subjects)
    }
}

impl Subject {
    /// The same change for a rerun; `None` if that has none of the tasks.
    pub(super) fn within(&self, rerun: &Member, user: &str) -> Result<Option<Self>, Status> {
        let mut ranges = self.ranges.as_ref().map(|ranges| api_model::tasks::intersection(ranges, &rerun.indexes));
        if ranges.as_ref().is_some_and(Vec::is_empty) {
            return Ok(None);
        }
        if rerun.is_lone_task() {
            ranges = None;
        }
        // Derived, so that repeating the request repeats this one too.
        let request = requests::request_id(id_of(user, &format!("{}/{}", self.request, rerun.id)).as_bytes())?;
        Ok(Some(Self { id: rerun.id, request, ranges }))
    }
}

/// A quick test that spares most jobs the search.
fn may_have_reruns(state: &State, id: JobId) -> bool {
    let Some(job) = state.jobs.get(&id) else {
        return state.outcome_of_job(id).is_some_and(|outcome| outcome != TaskOutcome::Succeeded);
    };
    let Some((_, progress)) = job.value.array() else { return false };
    progress.ended.iter().sum::<u32>() > progress.ended[TaskOutcome::Succeeded as usize]
}

/// A job's record from memory or history.
fn record(state: &State, image: &StateImage, id: JobId) -> Result<Option<Job>, StorageError> {
    match state.jobs.get(&id) {
        Some(job) => Ok(Some(job.value.clone())),
        None => Ok(image.history(state, id)?.map(|row| row.job.value.clone())),
    }
}

fn read_sweep(
    state: &State,
    image: &StateImage,
    index: &ResubmissionIndex,
    id: JobId,
) -> Result<Option<Sweep>, StorageError> {
    let Some(array) = record(state, image, id)? else { return Ok(None) };
    if array.array().is_none() {
        return Ok(None);
    }
    // By ID, with the original's position among the members. A resubmission is newer than its original.
    let mut candidates: BTreeMap<JobId, usize> =
        index.find(state, image, id, &array)?.into_iter().map(|new| (new, 0)).collect();
    if candidates.is_empty() {
        return Ok(None);
    }
    let mut members = vec![Member::new(state, id, array)];
    while let Some((new_id, original)) = candidates.pop_first() {
        let Some(job) = record(state, image, new_id)? else { continue };
        let new = Member::new(state, new_id, job);
        if members::is_rerun(&new, &members[original], &members) {
            candidates.extend(index.find(state, image, new_id, &new.job)?.into_iter().map(|it| (it, members.len())));
            members.push(new);
        }
    }
    let array = members.remove(0);
    Ok(if members.is_empty() { None } else { Some(Sweep::new(array, members)) })
}
