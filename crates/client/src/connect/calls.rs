//! Calls that several commands make, and what their refusals mean.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use proto::{Client, Error, v1};
pub use reports::replicas::status_of;
use vocabulary::JobState;

use crate::exit::{Failure, NOT_FOUND};

/// How long each replica has to answer, enough for a satellite link.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// A stale read does not wait for the replica to catch up with acknowledged writes.
pub fn read_mode(stale: bool) -> i32 {
    if stale { v1::ReadMode::Stale as i32 } else { v1::ReadMode::Linearizable as i32 }
}

/// Names the job in a refusal for an unknown id.
pub fn known(error: Error, job_id: u64) -> Failure {
    if error.reason() == proto::reason::NOT_FOUND.name {
        return Failure::new(NOT_FOUND, format!("there is no job {job_id}")).advise("ares queue --all lists them");
    }
    error.into()
}

/// The tasks of an array's sweep with one of these outcomes, up to the size of one response.
pub async fn tasks_that_ended(
    client: &Client,
    array: u64,
    outcomes: &[JobState<'_>],
) -> Result<Vec<v1::IndexRange>, Failure> {
    list_tasks(client, array, outcomes, true).await
}

/// Like [`tasks_that_ended`], whatever their reruns have done.
pub async fn own_tasks_that_ended(
    client: &Client,
    array: u64,
    outcomes: &[JobState<'_>],
) -> Result<Vec<v1::IndexRange>, Failure> {
    list_tasks(client, array, outcomes, false).await
}

async fn list_tasks(
    client: &Client,
    array: u64,
    outcomes: &[JobState<'_>],
    with_reruns: bool,
) -> Result<Vec<v1::IndexRange>, Failure> {
    let outcomes = JobState::names(outcomes);
    let request = v1::ListTasksRequest { array_job_id: array, read: read_mode(false), outcomes, with_reruns };
    Ok(client.list_tasks(request).await.map_err(|error| known(error, array))?.ranges)
}

/// No machine has this name.
pub fn no_node(name: &str) -> Failure {
    if let Err(failure) = crate::values::single_node(name) {
        return failure;
    }
    Failure::new(NOT_FOUND, format!("there is no node {name:?}")).advise("ares nodes lists them")
}

/// A job that has ended by itself in the meantime is no error.
pub async fn cancel(client: &Client, job_id: u64, user: String) -> Result<(), Failure> {
    let request = v1::CancelJobRequest { request_id: proto::request_id(), job_id, user, ..Default::default() };
    match client.cancel_job(request).await {
        Ok(_) => Ok(()),
        Err(error) if error.reason() == proto::reason::ALREADY_ENDED.name => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Cancels a job, or the array tasks in `ranges`, without a grace period. Prints a warning if some processes keep theirs.
pub async fn kill(
    client: &Client,
    job_id: u64,
    ranges: Vec<v1::IndexRange>,
    user: String,
    reason: String,
) -> Result<(), Error> {
    let reply =
        client.kill_job(v1::KillJobRequest { request_id: proto::request_id(), job_id, user, ranges, reason }).await?;
    if !reply.warning.is_empty() {
        eprintln!("ares: warning: {}", reply.warning);
    }
    Ok(())
}

/// The leader's own status, whose members carry the matched indexes; if the leader can't be reached, another replica's.
pub async fn leader_status(client: &Client) -> Result<v1::StatusReply, Error> {
    let any = client.status(v1::StatusRequest {}).await?;
    if any.leader_addr.is_empty() || any.leader_id == any.replica_id {
        return Ok(any);
    }
    // A leader that hangs must not hold up the command.
    Ok(status_of(STATUS_TIMEOUT, client, &any.leader_addr).await.unwrap_or(any))
}

/// How far the cluster's clock is ahead of this machine's, for a time relative to now; else 0.
pub async fn ahead_ms(client: &Client, text: &str) -> Result<i64, Error> {
    if !text.starts_with("now") {
        return Ok(0);
    }
    let theirs = client.status(v1::StatusRequest {}).await?.now_unix_ms;
    Ok(theirs - Timestamp::now().as_millisecond())
}

/// Asks for the machines that have or had these names.
pub fn named<'a>(names: impl IntoIterator<Item = &'a String>) -> v1::ListNodesRequest {
    let names: BTreeSet<&String> = names.into_iter().collect();
    v1::ListNodesRequest { names: names.into_iter().cloned().collect(), ..Default::default() }
}

/// The machines that these jobs are on. None if they can't be listed: the rest of an output is still useful.
pub async fn machines_of(client: &Client, jobs: &[v1::Job]) -> Vec<v1::Node> {
    let request = named(jobs.iter().flat_map(|job| &job.parts).map(|part| &part.node));
    if request.names.is_empty() { Vec::new() } else { client.list_nodes(request).await.unwrap_or_default().nodes }
}
