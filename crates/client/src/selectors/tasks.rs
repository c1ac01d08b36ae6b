//! Some tasks of an array. Those that have started are jobs of their own.

use std::fmt;

use proto::{Client, reason, v1};
use vocabulary::JobState;

use super::job::{JobRef, array_of};
use crate::array::{MAX_RANGES, all_indexes, difference, indexes, intersection, join, nth_of, unstarted};
use crate::connect::calls::{kill, known, own_tasks_that_ended};
use crate::connect::user;
use crate::exit::{CONFLICT, Failure, NOT_FOUND};

#[derive(Clone, Debug, PartialEq)]
pub struct Tasks {
    /// Without an index.
    pub array: JobRef,
    /// Ascending, without overlap.
    pub ranges: Vec<v1::IndexRange>,
}

impl fmt::Display for Tasks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}", self.array, all_indexes(&self.ranges))
    }
}

/// What can be done to tasks without ending them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskAction {
    Hold,
    Release,
    Requeue,
}

/// What a cancel, hold or requeue carries besides its jobs.
#[derive(Clone, Debug, Default)]
pub struct Motive {
    pub reason: String,
    /// If the caller is an operator, only an operator can release the hold.
    pub as_operator: bool,
}

impl Motive {
    pub fn request(&self, job_id: u64) -> v1::SteerJobRequest {
        let Self { reason, as_operator } = self.clone();
        v1::SteerJobRequest { request_id: proto::request_id(), job_id, user: user(), reason, as_operator }
    }
}

/// An update cannot apply to just `some` unstarted tasks.
pub fn advice_to_update_unstarted(array: JobRef, some: &dyn fmt::Display) -> String {
    format!(
        "use ares update {array} for all of its tasks that have not started; for only these tasks, run ares cancel \
         {some}, then ares resubmit {some}, and update the new job"
    )
}

impl Tasks {
    /// The selected tasks that exist in the array. Each range must match at least one.
    fn named(&self, array: &v1::Array) -> Result<Vec<v1::IndexRange>, Failure> {
        let mut named = Vec::new();
        for range in &self.ranges {
            let common = intersection(std::slice::from_ref(range), &array.ranges);
            if common.is_empty() {
                let what = format!("array {} has no task {}", self.array, indexes(std::slice::from_ref(range)));
                return Err(Failure::new(NOT_FOUND, what).advise(format!("its indexes are {}", indexes(&array.ranges))));
            }
            named.extend(common);
        }
        Ok(named)
    }

    /// Fetches the array, and returns the selected tasks that it has.
    pub async fn of_array(&self, client: &Client) -> Result<Vec<v1::IndexRange>, Failure> {
        self.named(&array_of(client, self.array.number(), self).await?)
    }

    /// Each task by itself, whether it has started or not.
    pub async fn each(&self, client: &Client) -> Result<Vec<JobRef>, Failure> {
        Ok(self.tasks(&self.of_array(client).await?))
    }

    /// The job IDs of the selected tasks.
    pub async fn ids(&self, client: &Client) -> Result<Vec<u64>, Failure> {
        let array = array_of(client, self.array.number(), self).await?;
        Ok(self.ids_of(&array.ranges, &self.named(&array)?))
    }

    /// `all`: the ranges of the array.
    fn ids_of(&self, all: &[v1::IndexRange], named: &[v1::IndexRange]) -> Vec<u64> {
        let nths = named.iter().flat_map(|range| range.first..=range.last).filter_map(|index| nth_of(all, index));
        nths.map(|nth| self.array.number() + 1 + u64::from(nth)).collect()
    }

    fn tasks(&self, ranges: &[v1::IndexRange]) -> Vec<JobRef> {
        ranges.iter().flat_map(|range| range.first..=range.last).map(|index| self.array.task(index)).collect()
    }

    async fn whole(&self, client: &Client) -> Result<v1::Job, Failure> {
        let request = v1::GetJobRequest::of(self.array.number());
        client.get_job(request).await.map_err(|error| known(error, self.array.number()))
    }

    /// The jobs to change: started tasks individually, and the array for unstarted ones, all of which must then be
    /// selected.
    pub async fn jobs(&self, client: &Client) -> Result<Vec<JobRef>, Failure> {
        let named = self.of_array(client).await?;
        let job = self.whole(client).await?;
        self.split(&named, &unstarted(&job), &job.cancelled_indexes)
    }

    fn split(
        &self,
        named: &[v1::IndexRange],
        left: &[v1::IndexRange],
        cancelled: &[v1::IndexRange],
    ) -> Result<Vec<JobRef>, Failure> {
        let waiting = intersection(named, left);
        if !waiting.is_empty() && !difference(left, named).is_empty() {
            let what = format!("tasks {} of array {} have not started", indexes(&waiting), self.array);
            let some = Self { array: self.array, ranges: waiting };
            return Err(Failure::new(CONFLICT, what).advise(advice_to_update_unstarted(self.array, &some)));
        }
        let begun = difference(&difference(named, left), cancelled);
        Ok((!waiting.is_empty()).then_some(self.array).into_iter().chain(self.tasks(&begun)).collect())
    }

    /// Holds or releases those that have not started; a requeue leaves them in their places. Returns them, if there are any,
    /// and the jobs that the caller has to change.
    pub async fn steer(
        &self,
        client: &Client,
        how: TaskAction,
        motive: &Motive,
    ) -> Result<(Option<Self>, Vec<JobRef>), Failure> {
        let named = self.of_array(client).await?;
        let mut job = self.whole(client).await?;
        let left = unstarted(&job);
        let waiting = intersection(&named, &left);
        // The array's own release also ends its other holds, such as that after a restore.
        let is_whole = how == TaskAction::Release && difference(&left, &named).is_empty();
        if waiting.is_empty() || is_whole {
            return Ok((None, self.split(&named, &left, &job.cancelled_indexes)?));
        }
        let ranges = if waiting.len() <= MAX_RANGES { waiting.clone() } else { self.ranges.clone() };
        if ranges.len() > MAX_RANGES && how != TaskAction::Requeue {
            let what = format!(
                "the selection has {} ranges of tasks that have not started, the limit is {MAX_RANGES}",
                waiting.len()
            );
            return Err(
                Failure::new(CONFLICT, what).advise(format!("use contiguous ranges, such as {}_50-99", self.array))
            );
        }
        let request_id = proto::request_id();
        let array_job_id = self.array.number();
        let Motive { reason, as_operator } = motive.clone();
        let request = v1::SteerTasksRequest { request_id, array_job_id, ranges, user: user(), reason, as_operator };
        match how {
            TaskAction::Hold => {
                client.hold_tasks(request).await?;
                // Some may have started in the meantime.
                job = self.whole(client).await?;
            }
            TaskAction::Release => drop(client.release_tasks(request).await?),
            TaskAction::Requeue => {}
        }
        let ended = own_tasks_that_ended(client, array_job_id, &JobState::OUTCOMES).await?;
        let begun = difference(&difference(&named, &unstarted(&job)), &job.cancelled_indexes);
        Ok((Some(Self { array: self.array, ranges: waiting }), self.tasks(&difference(&begun, &ended))))
    }

    pub async fn cancel(&self, client: &Client, why: &str) -> Result<(), Failure> {
        let array = array_of(client, self.array.number(), self).await?;
        let named = self.named(&array)?;
        if self.ranges.len() <= MAX_RANGES {
            return self.cancel_ranges(client, self.ranges.clone(), why).await;
        }
        let request = v1::GetJobRequest::of(self.array.number());
        let job = client.get_job(request).await?;
        let left = unstarted(&job);
        let (waiting, begun): (Vec<v1::IndexRange>, Vec<v1::IndexRange>) =
            named.into_iter().partition(|range| !intersection(std::slice::from_ref(range), &left).is_empty());
        let mut is_done = false;
        if !waiting.is_empty() {
            let gaps = self.gaps(&waiting, &job.cancelled_indexes)?;
            is_done = gaps != job.cancelled_indexes;
            if is_done {
                self.cancel_ranges(client, gaps, why).await?;
            }
        }
        match self.cancel_begun(client, &array.ranges, &begun, why).await {
            Err(failure) if is_done && failure.reason == reason::ALREADY_ENDED.name => Ok(()),
            done => done,
        }
    }

    /// Fails with ALREADY_ENDED only if all of the tasks have ended.
    pub async fn kill(&self, client: &Client, why: &str) -> Result<(), Failure> {
        let named = self.named(&array_of(client, self.array.number(), self).await?)?;
        let ranges = if self.ranges.len() <= MAX_RANGES { &self.ranges } else { &named };
        let (mut killed, mut ended) = (false, None);
        for batch in ranges.chunks(MAX_RANGES) {
            match kill(client, self.array.number(), batch.to_vec(), user(), why.to_owned()).await {
                Ok(()) => killed = true,
                Err(error) if error.reason() == reason::ALREADY_ENDED.name => ended = Some(error),
                Err(error) => return Err(error.into()),
            }
        }
        ended.filter(|_| !killed).map_or(Ok(()), |error| Err(error.into()))
    }

    /// The array's cancelled ranges after adding the unstarted tasks in `waiting`.
    fn gaps(&self, waiting: &[v1::IndexRange], cancelled: &[v1::IndexRange]) -> Result<Vec<v1::IndexRange>, Failure> {
        let mut gaps = [waiting, cancelled].concat();
        gaps.sort_unstable_by_key(|range| range.first);
        join(&mut gaps);
        match (waiting.first(), waiting.last()) {
            (Some(first), Some(last)) if gaps.len() > MAX_RANGES => Err(Failure::new(
                CONFLICT,
                format!(
                    "array {} can skip at most {MAX_RANGES} ranges of tasks that have not started, and this would \
                     make {}: nothing was cancelled",
                    self.array,
                    gaps.len()
                ),
            )
            .advise(format!(
                "cancel contiguous ranges, such as {}_{}-{}, and submit the tasks that you still need as a new array",
                self.array, first.first, last.last
            ))),
            _ => Ok(gaps),
        }
    }

    /// At most 64 ranges, of which each must name a task.
    async fn cancel_ranges(&self, client: &Client, ranges: Vec<v1::IndexRange>, why: &str) -> Result<(), Failure> {
        let request_id = proto::request_id();
        let request = v1::CancelTasksRequest {
            request_id,
            array_job_id: self.array.number(),
            ranges,
            user: user(),
            reason: why.to_owned(),
        };
        client.cancel_tasks(request).await.map(drop).map_err(|error| {
            let has_ended = error.reason() == reason::ALREADY_ENDED.name;
            let failure = Failure::from(error);
            if has_ended { failure.advise(format!("see ares show {} for details", self.array)) } else { failure }
        })
    }

    /// Cancels tasks that have started, one by one: for more ranges than a request may have.
    async fn cancel_begun(
        &self,
        client: &Client,
        all: &[v1::IndexRange],
        named: &[v1::IndexRange],
        why: &str,
    ) -> Result<(), Failure> {
        let (mut cancelled, mut ended) = (false, None);
        for job_id in self.ids_of(all, named) {
            let request =
                v1::CancelJobRequest { request_id: proto::request_id(), job_id, user: user(), reason: why.to_owned() };
            match client.cancel_job(request).await {
                Ok(_) => cancelled = true,
                Err(error) if error.reason() == reason::ALREADY_ENDED.name => ended = Some(error),
                Err(error) => return Err(error.into()),
            }
        }
        ended.filter(|_| !cancelled).map_or(Ok(()), |error| Err(error.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(text: &str) -> Vec<v1::IndexRange> {
        if text.is_empty() { Vec::new() } else { crate::array::read(text, 10_000).expect("indexes").ranges }
    }

    #[test]
    fn unstarted_tasks_can_be_updated_only_together_through_their_array() {
        let jobs = |named: &str, left: &str, cancelled: &str| {
            let tasks = Tasks { array: JobRef::from_id(17), ranges: ranges(named) };
            let jobs = tasks.split(&ranges(named), &ranges(left), &ranges(cancelled));
            jobs.map(|jobs| jobs.iter().map(JobRef::to_string).collect::<Vec<_>>().join(" "))
                .map_err(|failure| format!("{}. {}", failure.message, failure.advice))
        };
        assert_eq!(jobs("0-2", "5-9", ""), Ok("17_0 17_1 17_2".to_owned()));
        assert_eq!(jobs("3-9", "5-9", "4"), Ok("17 17_3".to_owned()), "a cancelled one has ended");
        let apart = jobs("6-7", "5-9", "").expect_err("the others would be updated, too");
        assert!(apart.starts_with("tasks 6-7 of array 17 have not started. use ares update 17 for all"), "{apart}");
    }

    #[test]
    fn task_ranges_merge_across_cancelled_tasks() {
        let gaps = |waiting: &str, cancelled: &[v1::IndexRange]| {
            let tasks = Tasks { array: JobRef::from_id(17), ranges: Vec::new() };
            tasks
                .gaps(&ranges(waiting), cancelled)
                .map_err(|failure| format!("{}. {}", failure.message, failure.advice))
        };
        assert_eq!(gaps("1-199:2", &ranges("0-199:2")), Ok(ranges("0-199")), "they lie between the others");
        let many = gaps("1-200:2", &[]).expect_err("100 ranges");
        assert!(
            many.contains("this would make 100: nothing was cancelled. cancel contiguous ranges, such as 17_1-199, "),
            "{many}"
        );
    }
}
