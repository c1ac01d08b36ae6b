//! One job by its id, `17_5` for the task of index 5 of array 17, `last` for the caller's newest job, and `munich/17` for
//! a partner's job that runs here.

use std::fmt;
use std::str::FromStr;

use proto::{Client, v1};

use super::last::newest;
use crate::array::{indexes, nth_of, task};
use crate::connect::calls::known;
use crate::exit::{Failure, NOT_FOUND};

/// In place of an id: the newest job of the user who types it.
const LAST: &str = "last";

/// A job by its id, or the task of an array by the array's id and its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobRef {
    /// `None`: the caller's newest job, or a guest.
    id: Option<u64>,
    /// A guest's home cluster, and its ID there.
    guest: Option<(&'static str, u64)>,
    index: Option<u32>,
}

impl FromStr for JobRef {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let at_home = text.split_once('/').filter(|(home, _)| !home.is_empty());
        if let Some((home, id)) = at_home.and_then(|(home, id)| Some((home, id.parse().ok()?))) {
            // A command line has few words, and they live as long as the program.
            return Ok(Self { id: None, guest: Some((home.to_owned().leak(), id)), index: None });
        }
        let (id, index) = match text.split_once('_') {
            Some((id, index)) => (id, Some(index)),
            None => (text, None),
        };
        let job = || {
            format!(
                "{text:?} is not a job id. Use an id such as 17, 17_5 for task 5 of array 17, or last for your \
                 newest job; ares queue --all lists ids and names"
            )
        };
        let id = if id == LAST { None } else { Some(id.parse().map_err(|_| job())?) };
        Ok(Self { id, guest: None, index: index.map(str::parse).transpose().map_err(|_| job())? })
    }
}

impl fmt::Display for JobRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.id, self.guest) {
            (Some(id), _) => id.fmt(f)?,
            (None, Some((home, id))) => write!(f, "{home}/{id}")?,
            (None, None) => f.write_str(LAST)?,
        }
        self.index.map_or(Ok(()), |index| write!(f, "_{index}"))
    }
}

impl JobRef {
    pub fn from_id(id: u64) -> Self {
        Self { id: Some(id), guest: None, index: None }
    }

    /// A task of the array that this names.
    pub fn task(self, index: u32) -> Self {
        Self { index: Some(index), ..self }
    }

    /// The id that was typed: the job's, or that of the task's array. 0 for `last`, until [`JobRef::resolve_alias`] has
    /// asked.
    pub fn number(self) -> u64 {
        self.id.unwrap_or_default()
    }

    pub fn index(self) -> Option<u32> {
        self.index
    }

    /// The array, if this names one of its tasks.
    pub fn array(self) -> Option<Self> {
        self.index.map(|_| Self { index: None, ..self })
    }

    /// Resolves `last` or a guest's name to an ID.
    pub async fn resolve_alias(self, client: &Client) -> Result<Self, Failure> {
        let id = match (self.id, self.guest) {
            (Some(id), _) => id,
            (None, Some((home, job_id))) => {
                client.find_guest(v1::FindGuestRequest { cluster: home.to_owned(), job_id }).await?.job_id
            }
            (None, None) => newest(client).await?,
        };
        Ok(Self { id: Some(id), ..self })
    }

    /// The job's id. The ids of an array's tasks follow the array's own.
    pub async fn resolve(self, client: &Client) -> Result<u64, Failure> {
        let named = self.resolve_alias(client).await?;
        let (id, Some(index)) = (named.number(), named.index) else { return Ok(named.number()) };
        let array = array_of(client, id, &named).await?;
        let nth = nth_of(&array.ranges, index).ok_or_else(|| {
            Failure::new(NOT_FOUND, format!("array {id} has no task {index}"))
                .advise(format!("its indexes are {}", indexes(&array.ranges)))
        })?;
        Ok(id + 1 + u64::from(nth))
    }
}

/// The array of this id. `name`: what the user typed to name tasks of it.
pub async fn array_of(client: &Client, id: u64, name: &impl fmt::Display) -> Result<v1::Array, Failure> {
    let request = v1::GetJobRequest { job_id: id, read: v1::ReadMode::Stale as i32 };
    let fresh = v1::GetJobRequest { read: v1::ReadMode::Linearizable as i32, ..request };
    let job = match client.get_job(request).await {
        Ok(job) => job,
        Err(_) => client.get_job(fresh).await.map_err(|error| known(error, id))?,
    };
    job.spec.as_ref().and_then(|spec| spec.array.clone()).ok_or_else(|| no_array(&job, &name.to_string()))
}

/// The refusal of `name`, such as `329_3`, for which job 329 is no array.
fn no_array(job: &v1::Job, name: &str) -> Failure {
    let id = job.id;
    match task(job) {
        Some(task) => {
            let indexes = name.split_once('_').map_or("INDEX", |(_, indexes)| indexes);
            Failure::usage(format!("{id} is {task}"))
                .advise(format!("refer to its tasks as {}_{indexes}", job.array_job_id))
        }
        None => Failure::usage(format!("{name}: job {id} is not an array"))
            .advise(format!("use its id without an index: {id}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tasks_of_a_task_are_those_of_its_array() {
        let message = |job: v1::Job, name: &str| {
            let failure = no_array(&job, name);
            format!("{}. {}", failure.message, failure.advice)
        };
        let task = v1::Job { id: 329, array_job_id: 328, array_index: 1, ..Default::default() };
        assert_eq!(message(task, "329_50-99"), "329 is task 1 of array 328. refer to its tasks as 328_50-99");
        let other = v1::Job { id: 17, ..Default::default() };
        assert_eq!(message(other, "17_3"), "17_3: job 17 is not an array. use its id without an index: 17");
    }

    #[test]
    fn a_task_is_named_by_its_array_and_index() {
        assert_eq!("17_5".parse(), Ok(JobRef::from_id(17).task(5)));
        assert_eq!("17".parse(), Ok(JobRef::from_id(17)));
        assert_eq!("last_5".parse(), Ok(JobRef { id: None, guest: None, index: Some(5) }));
        for text in ["17_5", "17", "last", "last_0", "eu_west-1/17"] {
            assert_eq!(text.parse::<JobRef>().map(|job| job.to_string()), Ok(text.to_owned()));
        }
        for text in ["17_", "_5", "x", "17_5_6", "", "last_", "latest"] {
            assert!(text.parse::<JobRef>().is_err(), "{text}");
        }
    }
}
