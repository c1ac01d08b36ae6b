//! Finds a job by a word that commands take.

use api_model::sweep::Sweep;
use api_model::tasks;
use proto::{error, reason};
use reports::names;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::fetch;
use super::filter::listed_name;
use crate::extract::{Context, Params};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::RpcClient;

#[derive(Deserialize, JsonSchema)]
pub(super) struct NamePath {
    /// An ID, `last`, or the name of one of the caller's jobs. With a suffix such as _5, that task of the array.
    #[schemars(length(min = 1, max = 1_024))]
    name: String,
}

/// The job that a name means.
#[derive(Serialize, JsonSchema)]
pub(super) struct NamedJob {
    id: u64,
}

pub(super) async fn find(cx: Context, Params(NamePath { name }): Params<NamePath>) -> Result<Json<NamedJob>, Problem> {
    let id = resolve(&cx.rpc, &listed_name(&cx.user), &name).await?;
    Ok(Json(NamedJob { id }))
}

async fn resolve(rpc: &RpcClient, user: &str, word: &str) -> Result<u64, Problem> {
    if let Some(id) = whole_job(rpc, user, word).await? {
        return Ok(fetch::job(rpc, id).await?.id);
    }
    let unknown = || Problem::not_found(format!("you have no job named {word:?}"));
    let (name, index) = word.rsplit_once('_').ok_or_else(unknown)?;
    let index: u32 = index.parse().map_err(|_| unknown())?;
    let id = whole_job(rpc, user, name).await?.ok_or_else(unknown)?;
    let array = fetch::job(rpc, id).await?;
    // As in commands, only a name leads to the rerun of one task.
    let task = if name == "last" || name.parse::<u64>().is_ok() {
        tasks::nth_of(tasks::ranges(&array), index).map(|nth| id + 1 + u64::from(nth))
    } else {
        Sweep::new(array).task(index).map(|task| task.id)
    };
    task.ok_or_else(|| Problem::not_found(format!("job {id} has no task {index}")))
}

async fn whole_job(rpc: &RpcClient, user: &str, word: &str) -> Result<Option<u64>, Problem> {
    if let Ok(id) = word.parse() {
        return Ok(Some(id));
    }
    if word == "last" {
        return names::newest_job(rpc, user).await;
    }
    // In a filter it would be a pattern.
    if word.contains('*') {
        return Ok(None);
    }
    let ids = names::named_jobs(rpc, user, word).await?;
    if ids.len() > 1 {
        let what = format!("several of your jobs are named {word:?}: {ids:?}; specify one by its ID");
        return Err(error::refusal(reason::CONFLICT, what).into());
    }
    Ok(ids.first().copied())
}
