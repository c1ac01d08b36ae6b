//! Many submissions in one call.

use proto::v1::jobs_server::Jobs;
use proto::v1::submit_answer::What;
use proto::{Failure, reason, v1};
use raft_node::api::Api;
use raft_node::leader::LeaderHandle;
use statemachine::command::SetTenant;
use statemachine::{Cmd, Command};
use tonic::Request;

use crate::support::Group;
use crate::world::new_node;

fn submission(argv: &[&str]) -> v1::SubmitJobRequest {
    let body = v1::Body { argv: argv.iter().map(|word| (*word).to_owned()).collect(), ..Default::default() };
    let job = v1::JobSpec { body: Some(body), ..Default::default() };
    v1::SubmitJobRequest::new(job, "u")
}

/// For each submission the job's id and whether it was replayed, or the reason of its refusal.
async fn submit(api: &Api, jobs: &[v1::SubmitJobRequest]) -> Result<Vec<Result<(u64, bool), String>>, Failure> {
    let reply = api.submit_jobs(Request::new(v1::SubmitJobsRequest { jobs: jobs.to_vec() })).await?;
    let read = |answer: v1::SubmitAnswer| match answer.what.expect("an answer") {
        What::Accepted(reply) => Ok((reply.job_id, reply.replayed)),
        What::Refused(refusal) => Err(refusal.reason),
    };
    Ok(reply.into_inner().answers.into_iter().map(read).collect())
}

fn with_gpus(gpus_per_rank: u32) -> v1::SubmitJobRequest {
    let mut request = submission(&["true"]);
    request.job.as_mut().expect("a job").shape = Some(v1::Shape { nodes: 1, gpus_per_rank, ..Default::default() });
    request
}

async fn operate(group: &Group, body: Command) {
    group.replica(0).propose(Cmd { request: None, actor: "tests".to_owned(), body }).await.expect("applied");
}

fn never_fits() -> Result<(u64, bool), String> {
    Err(reason::NEVER_FITS.name.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_impossible_job_of_a_batch_is_refused_unless_it_waits_for_nodes() {
    let group = Group::of(1).await;
    group.leader().await;
    operate(&group, Command::RegisterNode(Box::new(new_node("gpu1", 1, 2)))).await;
    let api = Api::new(group.replica(0).clone(), LeaderHandle::default(), "secret");
    let waiting = || {
        let mut request = with_gpus(4);
        request.job.as_mut().expect("a job").wait_for_nodes = true;
        request
    };
    let answers = submit(&api, &[with_gpus(4), with_gpus(1), waiting(), with_gpus(4), with_gpus(2)]).await;
    assert_eq!(
        answers.expect("answered"),
        [never_fits(), Ok((1, false)), Ok((2, false)), never_fits(), Ok((3, false))]
    );

    let limit = SetTenant { name: "default".into(), limit_gpus: Some(Some(3)), ..SetTenant::default() };
    operate(&group, Command::SetTenant(Box::new(limit))).await;
    assert_eq!(submit(&api, &[waiting()]).await.expect("answered"), [never_fits()]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_follows_the_nodes_and_spares_a_repeated_request() {
    let group = Group::of(1).await;
    group.leader().await;
    let api = Api::new(group.replica(0).clone(), LeaderHandle::default(), "secret");
    let requests = [with_gpus(4), with_gpus(4)];
    assert_eq!(submit(&api, &requests[..1]).await.expect("answered"), [Ok((1, false))], "there are no nodes");
    operate(&group, Command::RegisterNode(Box::new(new_node("small", 1, 2)))).await;
    assert_eq!(submit(&api, &requests).await.expect("answered"), [Ok((1, true)), never_fits()]);
    operate(&group, Command::RegisterNode(Box::new(new_node("large", 2, 4)))).await;
    assert_eq!(submit(&api, &requests).await.expect("answered"), [Ok((1, true)), Ok((2, false))]);
}
