//! A job by its name, or by `last`.

use proto::Client;
use reports::names;

use super::job::JobRef;
use super::resolve::spans;
use super::service::ServiceName;
use super::sweep::Reader;
use super::syntax::JobSelector;
use crate::connect::feature_level::require_supported_cluster;
use crate::connect::shown_user;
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
        if let JobSelector::Job(task) = tasks
            && let Some((array, index)) = task.array().zip(task.index())
        {
            return array.standing_task(client, index).await.map(JobSelector::Job);
        }
        return Ok(tasks);
    }
    Err(not_found(client, word).await)
}

pub(super) async fn newest(client: &Client) -> Result<u64, Failure> {
    require_supported_cluster(client).await?;
    let none =
        || Failure::new(NOT_FOUND, "you have no jobs in this cluster").advise("ares queue --all lists everyone's jobs");
    names::newest_job(&Reader(client), &shown_user(client).await?).await?.ok_or_else(none)
}

async fn find(client: &Client, name: &str) -> Result<Option<u64>, Failure> {
    require_supported_cluster(client).await?;
    let ids = names::named_jobs(&Reader(client), &shown_user(client).await?, name).await?;
    if ids.len() <= 1 {
        return Ok(ids.first().copied());
    }
    let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
    let advice =
        format!("specify one by its ID; commands that take several jobs have --name {}", quoted([&name.to_owned()]));
    Err(Failure::new(CONFLICT, format!("several of your jobs are named {name:?}: {}", spans(&ids))).advise(advice))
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
