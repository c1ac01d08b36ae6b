//! The checkpoints that a resubmitted job inherits: for each unsuccessful task, the newest one that it recorded, or
//! else the one that it inherited.

use std::sync::Arc;

use proto::restore::{self, Checkpoints};
use proto::{error, reason};
use statemachine::record::{Job, Task, TaskOutcome};
use statemachine::storage::StateImage;
use statemachine::{Command, JobId, State, TaskKey};
use tonic::Status;

use crate::api::Api;
use crate::api::jobs::history::HistoryReadError;
use crate::files::captures::Results;
use crate::leader::timer::ACTOR;

/// Most tasks whose records are read for one new array.
const MAX_TASKS: usize = 50_000;
const MAX_CONCURRENT_ORDERS: usize = 256;
/// Maximum size of the encoded checkpoint list.
const MAX_LIST_BYTES: usize = 131_072;

#[derive(Clone)]
pub struct OriginalJob {
    pub id: JobId,
    pub job: Job,
    /// The tasks of an array that are run again.
    pub indexes: Vec<(u32, u32)>,
    /// The checkpoints that this job inherited, if it was itself a resubmission.
    pub inherited: Checkpoints,
    /// Its managed checkpoints that still exist, which the state machine passes on.
    pub managed: Checkpoints,
}

impl Api {
    /// Orders the versions that the resubmitted tasks lack, because they were brief. Returns the state that has them.
    pub(super) async fn capture_brief_jobs(
        &self,
        state: State,
        old: &OriginalJob,
        includes_successes: bool,
    ) -> Result<State, Status> {
        let old = old.clone();
        let image = self.replica.image();
        let find = move || old.missing_versions(&state, image.as_deref(), includes_successes);
        let orders = tokio::task::spawn_blocking(find).await;
        let orders = orders.map_err(|_| Status::internal("the search for checkpoints was interrupted"))?;
        for batch in orders.chunks(MAX_CONCURRENT_ORDERS) {
            let commits = batch.iter().map(|order| self.commit(None, ACTOR.to_owned(), order.clone()));
            futures::future::try_join_all(commits).await?;
        }
        Ok(self.state_now())
    }

    pub(super) async fn checkpoints(&self, state: State, old: OriginalJob) -> Result<Checkpoints, Status> {
        let both = Arc::new((state, old));
        self.read_with_repair(|| {
            let (both, image) = (both.clone(), self.image());
            async move {
                // Use a blocking thread, since an array may have millions of tasks.
                let found = tokio::task::spawn_blocking(move || both.1.left(&both.0, &image)).await;
                found.unwrap_or_else(|_| Err(Status::internal("the search for checkpoints was interrupted").into()))
            }
        })
        .await
    }
}

/// Encodes the checkpoints for the new job's environment variable.
pub fn encode_list(checkpoints: &Checkpoints) -> Result<String, Status> {
    let list = restore::written(checkpoints);
    match list.len() > MAX_LIST_BYTES {
        true => {
            Err(too_many(&format!("the checkpoints of these tasks have more than {MAX_LIST_BYTES} bytes of paths")))
        }
        false => Ok(list),
    }
}

fn too_many(what: &str) -> Status {
    error::refusal(reason::TOO_LARGE, format!("{what}: select fewer tasks, or run them without their checkpoints"))
}

impl OriginalJob {
    fn missing_versions(&self, state: &State, image: Option<&StateImage>, includes_successes: bool) -> Vec<Command> {
        let has_succeeded = |id: JobId| matches!(state.ended_job(id), Some((TaskOutcome::Succeeded, _)));
        let tasks = self.started(0).map(|(_, id)| id).filter(|id| includes_successes || !has_succeeded(*id));
        let mut orders = Vec::new();
        for id in tasks.take(MAX_TASKS) {
            if let Some(Some(results)) = Results::find(state, image, id)
                && (results.left_files || includes_successes)
                && results.lacks_exit_version(state)
            {
                orders.extend(results.order(state, vocabulary::removal::EVERYTHING));
            }
        }
        orders
    }

    fn left(&self, state: &State, image: &Result<Arc<StateImage>, Status>) -> Result<Checkpoints, HistoryReadError> {
        let mut found = self.inherited.clone();
        let own = self.job.spec.lone_task().map_or(0, |lone| lone.index);
        found.retain(|index, _| if self.job.array().is_some() { self.has(*index) } else { *index == own });
        let mut read = 0;
        for (index, id) in self.started(own) {
            let job = state.jobs.get(&id);
            let outcome = job.and_then(|job| job.value.ended.as_ref()).map(|end| end.outcome);
            if outcome.or_else(|| state.ended_job(id).map(|(outcome, _)| outcome)) == Some(TaskOutcome::Succeeded) {
                found.remove(&index);
                continue;
            }
            read += 1;
            if read > MAX_TASKS {
                let what = format!("at most {MAX_TASKS} unsuccessful tasks can be searched for checkpoints");
                return Err(too_many(&what).into());
            }
            let newest = |task: &Task| task.checkpoint.clone();
            let recorded = if job.is_some() {
                state.tasks.get(&TaskKey::only(id)).and_then(|task| newest(&task.value))
            } else {
                let row = image.as_ref().map_err(Status::clone)?.history(state, id)?;
                row.and_then(|row| row.task.as_ref().and_then(|task| newest(&task.value)))
            };
            // A checkpoint on shared storage is passed on beside a persistent directory.
            if recorded.as_ref().is_some_and(|checkpoint| checkpoint.is_managed) {
                if self.managed.contains_key(&index) {
                    found.remove(&index);
                    continue;
                }
                let message = format!("the checkpoint of job {id} has been deleted: add --afresh to start over");
                return Err(error::refusal(reason::CONFLICT, message).into());
            }
            found.extend(recorded.map(|checkpoint| (index, checkpoint.path)));
        }
        Ok(found)
    }

    fn has(&self, index: u32) -> bool {
        self.indexes.iter().any(|(first, last)| (*first..=*last).contains(&index))
    }

    /// The indexes and IDs of the resubmitted tasks that have their own records. `own` is the index for a non-array
    /// job.
    fn started(&self, own: u32) -> Box<dyn Iterator<Item = (u32, JobId)> + '_> {
        let Some((array, progress)) = self.job.array() else { return Box::new(std::iter::once((own, self.id))) };
        let all = (0..progress.begun).zip(array.ranges.iter().flat_map(|(first, last)| *first..=*last));
        let started = all.filter(move |(number, index)| {
            self.has(*index) && progress.end_of(*number).is_none() && !progress.is_unstarted(*number)
        });
        Box::new(started.map(move |(number, index)| (index, self.id.nth_task(number))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_oversized_checkpoint_list_is_rejected_with_advice() {
        let of = |tasks: u32| (0..tasks).map(|index| (index, "/c".repeat(50))).collect::<Checkpoints>();
        assert_eq!(restore::read(&encode_list(&of(1_000)).expect("it fits")), of(1_000));
        assert!(
            encode_list(&of(2_000))
                .is_err_and(|no| no.message().contains("select fewer tasks, or run them without their checkpoints"))
        );
    }
}
