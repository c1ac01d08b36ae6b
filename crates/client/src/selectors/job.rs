//! One job by its id, `17_5` for the task of index 5 of array 17, `last` for the caller's newest job, the name of one of
//! the caller's jobs, and `munich/17` for a partner's job that runs here.

use std::fmt;
use std::str::FromStr;

use proto::{Client, v1};

use super::name;
use super::syntax::JobSelector;
use crate::array::{indexes, nth_of, task};
use crate::connect::calls::known;
use crate::exit::{Failure, NOT_FOUND};

/// In place of an id: the newest job of the user who types it.
const LAST: &str = "last";

/// A job, or the task of an array by the array and its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobRef {
    base: Base,
    index: Option<u32>,
}

/// Texts are leaked: a command line has few words, and they live as long as the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Base {
    Id(u64),
    Last,
    /// A guest's home cluster, and its ID there.
    Guest(&'static str, u64),
    /// The whole word, since only the cluster knows whether `sweep_3` is a job or a task of `sweep`.
    Name(&'static str),
}

impl FromStr for JobRef {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let at_home = text.split_once('/').filter(|(home, _)| !home.is_empty());
        if let Some((home, id)) = at_home.and_then(|(home, id)| Some((home, id.parse().ok()?))) {
            return Ok(Self { base: Base::Guest(home.to_owned().leak(), id), index: None });
        }
        let (first, index) = text.split_once('_').map_or((text, None), |(first, index)| (first, Some(index)));
        let base = if first == LAST { Some(Base::Last) } else { first.parse().ok().map(Base::Id) };
        match (base, index.map(str::parse).transpose()) {
            (Some(base), Ok(index)) => Ok(Self { base, index }),
            _ if name::is_valid(text) => Ok(Self { base: Base::Name(text.to_owned().leak()), index: None }),
            _ if text.contains('*') => Err(format!("{text:?} is a pattern. Select jobs by pattern with --name")),
            _ => Err(format!(
                "{text:?} does not name one job. Use an id such as 17, 17_5 for task 5 of array 17, last for your \
                 newest job, or the name of one of your jobs"
            )),
        }
    }
}

impl fmt::Display for JobRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.base {
            Base::Id(id) => id.fmt(f)?,
            Base::Last => f.write_str(LAST)?,
            Base::Guest(home, id) => write!(f, "{home}/{id}")?,
            Base::Name(name) => f.write_str(name)?,
        }
        self.index.map_or(Ok(()), |index| write!(f, "_{index}"))
    }
}

impl JobRef {
    pub fn from_id(id: u64) -> Self {
        Self { base: Base::Id(id), index: None }
    }

    /// A task of the array that this names.
    pub fn task(self, index: u32) -> Self {
        Self { index: Some(index), ..self }
    }

    /// The id that was typed: the job's, or that of the task's array. 0 for `last` and names, until
    /// [`JobRef::resolve_alias`] has asked.
    pub fn number(self) -> u64 {
        if let Base::Id(id) = self.base { id } else { 0 }
    }

    pub fn index(self) -> Option<u32> {
        self.index
    }

    /// The word, if it can only be a job's name.
    pub fn name(self) -> Option<&'static str> {
        if let Base::Name(name) = self.base { Some(name) } else { None }
    }

    /// The array, if this names one of its tasks.
    pub fn array(self) -> Option<Self> {
        self.index.map(|_| Self { index: None, ..self })
    }

    /// Resolves `last`, a name or a guest to an ID.
    pub async fn resolve_alias(self, client: &Client) -> Result<Self, Failure> {
        let id = match self.base {
            Base::Id(id) => id,
            Base::Last => name::newest(client).await?,
            Base::Guest(home, job_id) => {
                client.find_guest(v1::FindGuestRequest { cluster: home.to_owned(), job_id }).await?.job_id
            }
            Base::Name(word) => {
                return match name::resolve(client, word).await? {
                    JobSelector::Job(job) => Ok(job),
                    _ => Err(Failure::usage(format!("{word} names several tasks, but this command takes one job"))),
                };
            }
        };
        Ok(Self { base: Base::Id(id), ..self })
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
    let request = v1::GetJobRequest { job_id: id, read: v1::ReadMode::Stale as i32, with_reruns: false };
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
    fn indexing_a_task_or_a_non_array_job_gets_a_corrective_hint() {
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
    fn job_references_parse_ids_task_indexes_and_names() {
        assert_eq!("17_5".parse(), Ok(JobRef::from_id(17).task(5)));
        assert_eq!("17".parse(), Ok(JobRef::from_id(17)));
        assert_eq!("last_5".parse(), Ok(JobRef { base: Base::Last, index: Some(5) }));
        for text in ["17_5", "17", "last", "last_0", "eu_west-1/17"] {
            assert_eq!(text.parse::<JobRef>().map(|job| job.to_string()), Ok(text.to_owned()));
        }
        for text in ["17_", "_5", "17_5_6", "17_x", "", "last_", "last_1-2", "40-60", "tr*n", "\u{2014}all", "Limit=1"]
        {
            assert!(text.parse::<JobRef>().is_err(), "{text}");
        }
        for text in ["x", "latest", "last_run", "7b-tune", "train.py", "sweep_3", "sweep_1-3", "my job", "größe"] {
            assert_eq!(text.parse::<JobRef>().map(JobRef::name), Ok(Some(text)));
        }
    }
}
