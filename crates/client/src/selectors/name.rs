//! A job by its name: the caller's newest job that has it.

use proto::{Client, v1};

use super::job::JobRef;
use super::last::find_own;
use super::resolve::spans;
use super::service::ServiceName;
use super::syntax::JobSelector;
use crate::exit::{CONFLICT, Failure, NOT_FOUND};
use crate::output::humanize::quoted;

/// Whether the word can be a name. Mistyped IDs, patterns and options cannot, so that they are refused as such.
pub(super) fn is_valid(word: &str) -> bool {
    let is_like_task = word.split_once('_').is_some_and(|(first, rest)| {
        first.parse::<u64>().is_ok() || first == "last" && !rest.contains(char::is_alphabetic)
    });
    word.starts_with(|first: char| first.is_alphanumeric() || "._".contains(first))
        && word.contains(char::is_alphabetic)
        && !word.contains(['*', '='])
        && !is_like_task
}

/// `sweep_3` and `sweep_0-3` are tasks of `sweep`, unless a job has the whole word as its name.
pub(super) async fn resolve(client: &Client, word: &str) -> Result<JobSelector, Failure> {
    if let Some(id) = find(client, word).await? {
        return Ok(JobSelector::Job(JobRef::from_id(id)));
    }
    let tasks_of = |id: u64, indexes: &str| format!("{id}_{indexes}").parse::<JobSelector>().ok();
    if let Some((name, indexes)) = word.rsplit_once('_').filter(|(_, indexes)| tasks_of(1, indexes).is_some())
        && let Some(tasks) = find(client, name).await?.and_then(|id| tasks_of(id, indexes))
    {
        return Ok(tasks);
    }
    Err(not_found(client, word).await)
}

async fn find(client: &Client, name: &str) -> Result<Option<u64>, Failure> {
    choose(name, &find_own(client, Some(name)).await?)
}

/// `jobs` has the newest job of this name first. While an older one is unfinished, either could be meant.
fn choose(name: &str, jobs: &[v1::Job]) -> Result<Option<u64>, Failure> {
    let Some((newest, older)) = jobs.split_first() else { return Ok(None) };
    let unfinished = older.iter().filter(|job| job.result.is_none());
    let ids: Vec<String> = unfinished.rev().chain([newest]).map(|job| job.id.to_string()).collect();
    if ids.len() > 1 {
        return Err(Failure::new(CONFLICT, format!("several of your jobs are named {name:?}: {}", spans(&ids)))
            .advise(format!(
                "specify one by its ID; commands that take several jobs have --name {}",
                quoted([&name.to_owned()])
            )));
    }
    Ok(Some(newest.id))
}

async fn not_found(client: &Client, word: &str) -> Failure {
    let failure = Failure::new(NOT_FOUND, format!("you have no job named {word:?}"));
    if let Ok(service) = word.parse::<ServiceName>()
        && service.fetch(client, false).await.is_ok()
    {
        return failure.advise(format!("it is a service: ares service show {service} lists the jobs of its instances"));
    }
    match word {
        // As in `scontrol show job 17`.
        "job" | "jobs" => failure.advise("specify the job alone, without this word"),
        _ => failure.advise("ares queue --me --all lists yours; specify another user's job by its ID"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_means_the_newest_job_unless_an_older_one_is_unfinished() {
        let chosen = |jobs: &[(u64, bool)]| {
            let job = |&(id, has_ended): &(u64, bool)| v1::Job {
                id,
                result: has_ended.then(Default::default),
                ..Default::default()
            };
            choose("train", &jobs.iter().map(job).collect::<Vec<_>>()).map_err(|failure| failure.code)
        };
        assert_eq!(chosen(&[]), Ok(None));
        assert_eq!(chosen(&[(9, false), (4, true)]), Ok(Some(9)));
        assert_eq!(chosen(&[(9, true), (4, true)]), Ok(Some(9)));
        assert_eq!(chosen(&[(9, true), (4, false)]), Err(CONFLICT));
    }
}
