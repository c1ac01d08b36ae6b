//! The tasks of an array, by index.

use api_model::sweep::Sweep;
use api_model::tasks::nth_of;
use api_model::view;
use axum::response::NoContent;
use proto::{error, reason, v1};
use reports::task_table::{self, Order};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use vocabulary::JobState;

use super::{fetch, job};
use crate::api::params::{JobPath, MAX_JOB_ID};
use crate::extract::{Context, JsonBody, Params};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::{RpcClient, call};

/// The indexes of an array.
async fn ranges(rpc: &RpcClient, id: u64) -> Result<Vec<v1::IndexRange>, Problem> {
    let array = fetch::job(rpc, id).await?.spec.and_then(|spec| spec.array);
    array.map(|array| array.ranges).ok_or_else(|| Problem::missing("id", format!("{id}; that job is not an array")))
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct EndedParams {
    #[schemars(range(max = MAX_JOB_ID))]
    id: u64,
    /// Only tasks with this outcome.
    #[schemars(extend("enum" = JobState::names(&JobState::OUTCOMES)))]
    outcome: String,
}

/// Tasks of an array.
#[derive(Serialize, JsonSchema)]
pub(super) struct Tasks {
    /// Inclusive index ranges.
    indexes: Vec<[u32; 2]>,
    /// More ranges exist than fit in one response.
    more: bool,
}

pub(super) async fn ended(
    cx: Context,
    Params(EndedParams { id, outcome }): Params<EndedParams>,
) -> Result<Json<Tasks>, Problem> {
    ranges(&cx.rpc, id).await?;
    let outcomes = if outcome.is_empty() { &JobState::OUTCOMES[..] } else { &[JobState::parse(&outcome)] };
    let reply = fetch::ended_tasks(&cx.rpc, id, outcomes).await?;
    Ok(Json(Tasks { indexes: view::index_ranges(&reply.ranges), more: reply.more }))
}

/// The most reruns in a response.
const MAX_RERUNS: usize = 100_000;

/// The tasks that stand for unsuccessful ones when an array is read.
#[derive(Serialize, JsonSchema)]
pub(super) struct Reruns {
    reruns: Vec<Rerun>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct Rerun {
    index: u32,
    /// The rerun's job ID.
    id: u64,
    /// The array that the rerun belongs to. For one task that runs as an ordinary job, the requested array.
    array: u64,
}

pub(super) async fn reruns(cx: Context, Params(JobPath { id }): Params<JobPath>) -> Result<Json<Reruns>, Problem> {
    let array = fetch::job(&cx.rpc, id).await?;
    if array.array.is_none() {
        return Err(Problem::missing("id", format!("{id}; that job is not an array")));
    }
    let sweep = Sweep::new(array);
    let tasks = sweep.replacements().take(MAX_RERUNS + 1);
    let reruns: Vec<Rerun> = tasks.map(|task| Rerun { index: task.index, id: task.id, array: task.array }).collect();
    if reruns.len() > MAX_RERUNS {
        let what = format!("more than {MAX_RERUNS} tasks of array {id} were rerun");
        return Err(error::refusal(reason::TOO_LARGE, what).into());
    }
    Ok(Json(Reruns { reruns }))
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct TableParams {
    #[schemars(range(max = MAX_JOB_ID))]
    id: u64,
    /// A column to sort by: a parameter, a value, state or time. Prefix it with - for descending order. Tasks without
    /// a value come last. Defaults to the index.
    #[schemars(length(max = 1_024))]
    sort: String,
}

/// The tasks of an array.
#[derive(Serialize, JsonSchema)]
pub(crate) struct TaskTable {
    tasks: Vec<view::TaskRow>,
}

pub(crate) async fn table(
    cx: Context,
    Params(TableParams { id, sort }): Params<TableParams>,
) -> Result<Json<TaskTable>, Problem> {
    let _permit = cx.state.stream_permit()?;
    let mut tasks = crate::evidence::task_rows(&cx.rpc, &*cx.state.host, &fetch::job(&cx.rpc, id).await?).await?;
    if !sort.is_empty() {
        let order = Order::parse(&sort, &task_table::columns(&tasks));
        order.map_err(|error| Problem::invalid_field("sort", error))?.sort(&mut tasks);
    }
    Ok(Json(TaskTable { tasks }))
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct TaskPath {
    #[schemars(range(max = MAX_JOB_ID))]
    id: u64,
    /// The task's index.
    index: u32,
}

pub(super) async fn show(
    cx: Context,
    Params(TaskPath { id, index }): Params<TaskPath>,
) -> Result<Json<view::Job>, Problem> {
    let ranges = ranges(&cx.rpc, id).await?;
    let Some(offset) = nth_of(&ranges, index) else {
        let valid: Vec<String> = ranges.iter().map(|range| format!("{} to {}", range.first, range.last)).collect();
        return Err(Problem::missing("index", format!("{index}; array {id} has {}", valid.join(", "))));
    };
    Ok(Json(job::to_view(&cx.rpc, &fetch::job(&cx.rpc, id + 1 + u64::from(offset)).await?).await))
}

/// Tasks to cancel.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SomeTasks {
    /// Inclusive index ranges, such as `[[3, 3], [50, 99]]`.
    #[schemars(length(min = 1, max = 64))]
    pub(super) indexes: Vec<[u32; 2]>,
    /// One line for the job's user.
    #[schemars(length(min = 1, max = 256))]
    pub(super) reason: Option<String>,
}

/// The ranges of a body's field `indexes`.
pub(super) fn parse_ranges(indexes: &[[u32; 2]]) -> Result<Vec<v1::IndexRange>, Problem> {
    if let Some([first, last]) = indexes.iter().find(|[first, last]| first > last) {
        return Err(Problem::invalid_field(
            "indexes",
            format!("[{first}, {last}]; the first index must not exceed the last"),
        ));
    }
    Ok(indexes.iter().map(|&[first, last]| v1::IndexRange { first, last }).collect())
}

pub(super) async fn cancel(
    cx: Context,
    Params(JobPath { id }): Params<JobPath>,
    JsonBody(tasks, _): JsonBody<SomeTasks>,
) -> Result<NoContent, Problem> {
    let ranges = parse_ranges(&tasks.indexes)?;
    let (request_id, user) = (cx.request_id()?, cx.user.clone());
    let request =
        v1::CancelTasksRequest { request_id, array_job_id: id, ranges, user, reason: tasks.reason.unwrap_or_default() };
    cx.rpc.change(call!(jobs, cancel_tasks, request)).await?;
    Ok(NoContent)
}
