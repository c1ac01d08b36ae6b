//! The reports that read jobs' output from the agents, made with the caller's permits and within the replica's limits.

use std::time::Duration;

use api_model::sweep::Sweep;
use api_model::tasks;
use api_model::view::{Clock, Diagnosis, TaskRow};
use proto::{error, reason, v1};
use reports::{diagnosis, task_table};
use tokio::sync::Semaphore;

use crate::api::jobs::fetch;
use crate::api::output::agent::{self, watch_with_permit};
use crate::problem::Problem;
use crate::rpc::RpcClient;
use crate::state::Host;

/// Per replica, like the next.
const MAX_CONCURRENT_DIAGNOSES: usize = 8;
const MAX_CONCURRENT_TABLES: usize = 4;
/// The largest array whose table a replica reads for a caller.
const MAX_TASKS: u32 = 10_000;
const TABLE_QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// `None` if there is nothing to diagnose, or the caller may not read the job's logs. An array comes with its reruns.
pub(crate) async fn diagnose(rpc: &RpcClient, host: &dyn Host, job: &v1::Job) -> Option<Diagnosis> {
    // Requesting a permit in vain would add a denied call to the audit log.
    if !diagnosis::applies(job) || !job.details_for.is_empty() {
        return None;
    }
    static SLOTS: Semaphore = Semaphore::const_new(MAX_CONCURRENT_DIAGNOSES);
    let Ok(_slot) = tokio::time::timeout(diagnosis::TIMEOUT, SLOTS.acquire()).await else {
        let summary = "the replica is busy with other diagnoses; try again".into();
        return Some(Diagnosis { summary, attempt: job.attempt, ..Default::default() });
    };
    let fetch = |id: u64| async move { readable_job(rpc, host, id).await.ok() };
    let connect = |node: &str| host.agent(node);
    if job.array.is_some() {
        let failed = fetch::ended_tasks(rpc, job.id, &diagnosis::sweep::OUTCOMES).await.ok()?;
        return Some(diagnosis::sweep::diagnose(&Sweep::new(job.clone()), &failed.ranges, fetch, &connect).await);
    }
    diagnosis::diagnose(&fetch(job.id).await?, &connect).await
}

/// Refuses a caller who may not read the logs of the array, which comes with its reruns.
pub(crate) async fn task_rows(rpc: &RpcClient, host: &dyn Host, array: &v1::Job) -> Result<Vec<TaskRow>, Problem> {
    let id = array.id;
    if !array.details_for.is_empty() {
        let what = format!("the output of job {id} is visible only to {} and operators", array.details_for);
        return Err(error::refusal(reason::NOT_OWNER, what).into());
    }
    // A viewer's token may see its user's job, but not the output.
    agent::check_output_access(rpc, id).await?;
    let Some(progress) = array.array else {
        return Err(Problem::missing("id", format!("{id}; that job is not an array")));
    };
    if progress.tasks > MAX_TASKS {
        let what = format!("array {id} has more than {MAX_TASKS} tasks: use ares show {id} --tasks");
        return Err(error::refusal(reason::TOO_LARGE, what).into());
    }
    static SLOTS: Semaphore = Semaphore::const_new(MAX_CONCURRENT_TABLES);
    let Ok(_slot) = tokio::time::timeout(TABLE_QUEUE_TIMEOUT, SLOTS.acquire()).await else {
        let what = "the replica is busy with other tables";
        return Err(error::retry_later(reason::BUSY, what, TABLE_QUEUE_TIMEOUT).into());
    };
    let fetch_many = |request: v1::ReadJobsRequest| readable_jobs(rpc, host, request);
    let fetch = |id: u64| readable_job(rpc, host, id);
    let clock = Some(Clock::of(&rpc.status().await?));
    let sweep = Sweep::new(array.clone());
    let connect = |node: &str| host.agent(node);
    task_table::read(&sweep, tasks::ranges(array), clock, fetch_many, fetch, &connect, |_, _| {}).await
}

async fn readable_jobs(rpc: &RpcClient, host: &dyn Host, request: v1::ReadJobsRequest) -> Vec<v1::Job> {
    let request = &request;
    let reply = rpc.read(|rpc| async move { rpc.jobs().read_jobs(request.clone()).await }).await;
    reply.into_iter().flat_map(|reply| reply.jobs).filter(|job| !lacks_permit(host, job)).collect()
}

/// Without a permit, an agent on this host would authorise the call by the replica's account.
fn lacks_permit(host: &dyn Host, job: &v1::Job) -> bool {
    host.is_secure() && job.permit.is_none() && !agent::attempts(job).is_empty()
}

async fn readable_job(rpc: &RpcClient, host: &dyn Host, id: u64) -> Result<v1::Job, Problem> {
    let (job, _) = watch_with_permit(rpc, id).await?;
    if lacks_permit(host, &job) {
        let what = "this replica cannot issue a permit for the job's nodes yet: try another replica";
        return Err(error::refusal(reason::STOPPING, what).into());
    }
    Ok(job)
}
