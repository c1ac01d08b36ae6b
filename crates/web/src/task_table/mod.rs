//! The table of an array's tasks, for `ares show --tasks`, the HTTP API and the dashboard.
//!
//! `read` fetches the end of each task's output from its agent with the caller's permit for the logs, and stores nothing.
//! `values` finds the named values in items and lines, and `columns` arranges and sorts them.

mod columns;
mod python;
mod read;
mod values;

use std::time::Duration;

use api_model::sweep::Sweep;
use api_model::tasks;
use api_model::view::{Clock, TaskRow};
use proto::{error, reason, v1};
use tokio::sync::Semaphore;

pub use columns::{Column, Field, Order, columns};
pub use read::read;

use crate::api::output::agent::watch_with_permit;
use crate::problem::Problem;
use crate::rpc::RpcClient;
use crate::state::Host;

/// The largest array whose table a replica reads for a caller.
pub(crate) const MAX_TASKS: u32 = 10_000;
/// Per replica.
const MAX_CONCURRENT_TABLES: usize = 4;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// Refuses a caller who may not read the array's logs.
pub(crate) async fn for_caller(rpc: &RpcClient, host: &dyn Host, array: &v1::Job) -> Result<Vec<TaskRow>, Problem> {
    let id = array.id;
    if !array.details_for.is_empty() {
        let what = format!("the output of job {id} is visible only to {} and operators", array.details_for);
        return Err(error::refusal(reason::NOT_OWNER, what).into());
    }
    // A viewer's token may see its user's job, but not the output.
    crate::api::output::agent::check_output_access(rpc, id).await?;
    let Some(progress) = array.array else {
        return Err(Problem::missing("id", format!("{id}; that job is not an array")));
    };
    if progress.tasks > MAX_TASKS {
        let what = format!("array {id} has more than {MAX_TASKS} tasks: use ares show {id} --tasks");
        return Err(error::refusal(reason::TOO_LARGE, what).into());
    }
    static SLOTS: Semaphore = Semaphore::const_new(MAX_CONCURRENT_TABLES);
    let Ok(_slot) = tokio::time::timeout(QUEUE_TIMEOUT, SLOTS.acquire()).await else {
        return Err(error::retry_later(reason::BUSY, "the replica is busy with other tables", QUEUE_TIMEOUT).into());
    };
    let fetch = |id: u64| async move {
        let (job, _) = watch_with_permit(rpc, id).await?;
        // Without a permit, an agent on this host would authorise the call by the replica's account.
        if host.is_secure() && job.permit.is_none() && !crate::api::output::agent::attempts(&job).is_empty() {
            let what = "this replica cannot issue a permit for the job's nodes yet: try another replica";
            return Err(Problem::from(error::refusal(reason::STOPPING, what)));
        }
        Ok(job)
    };
    let clock = Some(Clock::of(&rpc.status().await?));
    let sweep = Sweep::read(rpc, array.clone()).await?;
    read(&sweep, tasks::ranges(array), clock, fetch, &|node: &str| host.agent(node), |_, _| {}).await
}
