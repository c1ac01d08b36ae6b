//! Many submissions in one call.

use proto::v1::jobs_server::Jobs;
use proto::v1::submit_answer::What;
use proto::{Failure, reason, v1};
use raft_node::api::Api;
use raft_node::leader::LeaderHandle;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_job_of_a_batch_gets_its_own_response_and_is_submitted_once() {
    let group = Group::of(1).await;
    group.leader().await;
    let api = Api::new(group.replica(0).clone(), LeaderHandle::default(), "secret");
    let first = submission(&["true"]);
    let jobs = [
        first.clone(),
        v1::SubmitJobRequest { request_id: Default::default(), ..submission(&["true"]) },
        v1::SubmitJobRequest { request_id: first.request_id.clone(), ..submission(&["false"]) },
        submission(&["true"]),
        first,
    ];
    let (invalid, other) = (reason::INVALID_ARGUMENT.name.to_owned(), reason::REQUEST_MISMATCH.name.to_owned());
    let answers = |again| vec![Ok((1, again)), Err(invalid.clone()), Err(other.clone()), Ok((2, again)), Ok((1, true))];
    assert_eq!(submit(&api, &jobs).await.expect("answered"), answers(false));
    assert_eq!(submit(&api, &jobs).await.expect("answered"), answers(true));
    assert_eq!(submit(&api, &[]).await.expect("answered"), []);

    // More bytes than one entry of the log takes.
    let word = "x".repeat(500);
    let many: Vec<_> = (0..1_001).map(|_| submission(&[&word])).collect();
    let refusal = submit(&api, &many).await.expect_err("too many");
    assert_eq!(refusal.message, "jobs: 1001 submissions; a call takes at most 1000");
    // A busy machine may exceed the proposal's timeout.
    let mut result = submit(&api, &many[..1_000]).await;
    for _ in 0..5 {
        if result.as_ref().is_err_and(|failure| failure.reason == reason::OUTCOME_UNKNOWN.name) {
            result = submit(&api, &many[..1_000]).await;
        }
    }
    let ids: Vec<_> = result.expect("answered").into_iter().map(|answer| answer.expect("accepted").0).collect();
    assert_eq!(ids, Vec::from_iter(3..1_003));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_job_of_a_batch_gets_its_own_feasibility_warning() {
    let group = Group::of(1).await;
    group.leader().await;
    let body = Command::RegisterNode(Box::new(new_node("gpu1", 1, 2)));
    group.replica(0).propose(Cmd { request: None, actor: "tests".to_owned(), body }).await.expect("registered");
    let api = Api::new(group.replica(0).clone(), LeaderHandle::default(), "secret");
    let with_gpus = |gpus_per_rank| {
        let mut request = submission(&["true"]);
        request.job.as_mut().expect("a job").shape = Some(v1::Shape { nodes: 1, gpus_per_rank, ..Default::default() });
        request
    };
    // No machine can have 999.
    let jobs = [4, 4, 999, 4, 1, 1, 4, 8].map(with_gpus).into();
    let reply = api.submit_jobs(Request::new(v1::SubmitJobsRequest { jobs })).await.expect("answered");
    let warning_of = |answer: v1::SubmitAnswer| match answer.what.expect("an answer") {
        What::Accepted(reply) => Some(reply.hopeless),
        What::Refused(_) => None,
    };
    let warnings: Vec<Option<String>> = reply.into_inner().answers.into_iter().map(warning_of).collect();
    let alone = async |gpus| Some(api.submit_job(Request::new(with_gpus(gpus))).await.ok()?.into_inner().hopeless);
    let (one, four, eight) = (alone(1).await, alone(4).await, alone(8).await);
    assert!(one == Some(String::new()) && four != one && eight != four, "{one:?} {four:?} {eight:?}");
    assert_eq!(warnings, [&four, &four, &None, &four, &one, &one, &four, &eight].map(Clone::clone));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replayed_submissions_warning_reflects_the_current_nodes() {
    let group = Group::of(1).await;
    group.leader().await;
    let api = Api::new(group.replica(0).clone(), LeaderHandle::default(), "secret");
    let mut request = submission(&["true"]);
    request.job.as_mut().expect("a job").shape = Some(v1::Shape { nodes: 1, gpus_per_rank: 4, ..Default::default() });
    let mut warnings = Vec::new();
    for (name, gpus) in [("small", 2), ("tiny", 1), ("large", 4)] {
        let body = Command::RegisterNode(Box::new(new_node(name, 1 + warnings.len() as u8, gpus)));
        group.replica(0).propose(Cmd { request: None, actor: "tests".to_owned(), body }).await.expect("registered");
        let reply = api.submit_job(Request::new(request.clone())).await.expect("accepted").into_inner();
        warnings.push((reply.replayed, reply.hopeless.is_empty()));
    }
    assert_eq!(warnings, [(false, false), (true, false), (true, true)]);
}
