//! Deleting jobs' files on all nodes.

use api_model::removal::{Accepted, BulkRemoval, Kept, Remainder, Selection, Target};
use api_model::view::non_empty;
use futures::{FutureExt, StreamExt, stream};
use proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use vocabulary::JobState;
use vocabulary::removal::EVERYTHING;

use crate::api::jobs::filter::{FilterParams, listed_name};
use crate::api::jobs::job::NEWEST_FIRST_PAGE;
use crate::api::params::{JobPath, MAX_JOB_ID, MAX_PAGE_SIZE};
use crate::extract::{Context, Params};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::{RpcClient, call};

/// Removals at a time.
const MAX_CONCURRENT: usize = 64;

#[derive(Deserialize, JsonSchema)]
pub(super) struct FilePath {
    #[schemars(range(max = MAX_JOB_ID))]
    id: u64,
    /// A file or directory, relative to the job's own directory. Slashes need no escaping.
    #[schemars(length(min = 1, max = 1_024))]
    path: String,
}

pub(super) async fn all(cx: Context, Params(JobPath { id }): Params<JobPath>) -> Result<Json<Remainder>, Problem> {
    remove(cx, id, EVERYTHING.to_owned()).await
}

pub(super) async fn one(cx: Context, Params(file): Params<FilePath>) -> Result<Json<Remainder>, Problem> {
    remove(cx, file.id, file.path).await
}

async fn remove(cx: Context, job_id: u64, path: String) -> Result<Json<Remainder>, Problem> {
    let request_id = cx.request_id()?;
    let user = cx.user.clone();
    let request =
        v1::RemoveFilesRequest { request_id, job_id, user, ranges: Vec::new(), paths: vec![path], with_reruns: true };
    let mut accepted = Accepted::default();
    accepted.add(send(&cx.rpc, request).await?);
    Ok(Json(confirm(&cx.rpc, accepted).await))
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct BulkParams {
    /// The next_page value from the previous response.
    #[schemars(length(max = 1_024))]
    page: String,
    #[serde(flatten)]
    by: FilterParams,
}

/// The removal for one page of the matching jobs.
#[derive(Serialize, JsonSchema)]
pub(super) struct RemovedPage {
    #[serde(flatten)]
    removal: BulkRemoval,
    /// Pass this as page to go on with the next jobs; null on the last page.
    next_page: Option<String>,
}

pub(super) async fn matching(cx: Context, Params(params): Params<BulkParams>) -> Result<Json<RemovedPage>, Problem> {
    let filter = Some(filter_of_ended(&params.by, &cx.user)?);
    let removal_id = cx.request_id()?;
    let page = if params.page.is_empty() { NEWEST_FIRST_PAGE.to_owned() } else { params.page };
    let request = v1::ListJobsRequest { ended: true, limit: MAX_PAGE_SIZE, page, filter, ..Default::default() };
    let listed = cx.rpc.read(call!(jobs, list_jobs, request)).await?;
    let mut selection = Selection::default();
    listed.jobs.iter().for_each(|job| selection.add(job));

    let remove =
        |target: Target| send(&cx.rpc, target.request(&removal_id, &cx.user)).map(|reply| (target.jobs, reply));
    let replies: Vec<_> = stream::iter(selection.into_targets()).map(remove).buffered(MAX_CONCURRENT).collect().await;
    let mut accepted = Accepted::default();
    let mut removed = Vec::new();
    let mut kept = Vec::new();
    for (jobs, reply) in replies {
        match reply {
            Ok(reply) => {
                accepted.add(reply);
                removed.extend(jobs);
            }
            // The removal may have taken effect, and repeating the request completes it.
            Err(problem) if problem.status.is_server_error() || problem.retry_after.is_some() => return Err(problem),
            Err(problem) => kept.push(Kept { jobs, reason: problem.reason, detail: problem.detail }),
        }
    }
    removed.sort_unstable();
    let removal = BulkRemoval { removed, kept, remainder: confirm(&cx.rpc, accepted).await };
    Ok(Json(RemovedPage { removal, next_page: non_empty(&listed.next_page) }))
}

/// Selects only the caller's jobs, unless the parameters name a user.
fn filter_of_ended(params: &FilterParams, caller: &str) -> Result<v1::JobFilter, Problem> {
    let mut filter = params.filter(caller)?;
    if filter == v1::JobFilter::default() {
        return Err(Problem::bad_request("no filter is given").with_advice("mine=true selects all your finished jobs"));
    }
    if let Some(state) = filter.states.iter().find(|state| !JobState::parse(state).has_ended()) {
        return Err(Problem::invalid_field("state", format!("a job that is {state} has not ended")));
    }
    if filter.states.is_empty() {
        filter.states = JobState::names(&JobState::OUTCOMES);
    }
    if filter.users.is_empty() {
        filter.users.push(listed_name(caller));
    }
    Ok(filter)
}

pub(crate) async fn send(rpc: &RpcClient, request: v1::RemoveFilesRequest) -> Result<v1::RemoveFilesReply, Problem> {
    rpc.change(call!(jobs, remove_files, request)).await
}

async fn confirm(rpc: &RpcClient, accepted: Accepted) -> Remainder {
    accepted.confirm(|request| await_removal(rpc, request)).await
}

async fn await_removal(rpc: &RpcClient, request: v1::AwaitRemovalRequest) -> Result<v1::AwaitRemovalReply, Problem> {
    rpc.read(call!(jobs, await_removal, request)).await
}
