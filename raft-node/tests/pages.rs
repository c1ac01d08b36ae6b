//! Pages of the job list as any client may send them: a token that no list gave is refused by its field, and changes nothing.

use proto::v1;
use proto::v1::jobs_server::Jobs;
use raft_node::api::Api;
use raft_node::leader::LeaderHandle;
use tonic::{Code, Request, Status};

use crate::support::Group;

async fn list(api: &Api, page: &str) -> Result<v1::ListJobsReply, Status> {
    let request = v1::ListJobsRequest { ended: true, page: page.to_owned(), limit: 2, ..Default::default() };
    api.list_jobs(Request::new(request)).await.map(|reply| reply.into_inner())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_malformed_page_cursor_is_rejected() {
    let group = Group::of(1).await;
    group.leader().await;
    let api = Api::new(group.replica(0).clone(), LeaderHandle::default(), "secret");
    for _ in 0..3 {
        let body = v1::Body { argv: vec!["true".to_owned()], ..Default::default() };
        let job = v1::JobSpec { body: Some(body), ..Default::default() };
        let submit = v1::SubmitJobRequest::new(job, "u");
        api.submit_job(Request::new(submit)).await.expect("accepted");
    }
    let before = list(&api, "").await.expect("listed");
    let long = "x".repeat(1 << 20);
    let hostile = [
        "leased",
        "leased-",
        "leased--1",
        "leased-1-2",
        "queued-18446744073709551616",
        "waiting-1e3",
        "archived-",
        "archived-1",
        "archived-4294967296-1",
        "archived-first-1",
        "end-0",
        "../../etc/passwd",
        "\u{0}",
        "\u{1d11e}-1",
        &long,
    ];
    for page in hostile {
        let refused = list(&api, page).await.expect_err(page);
        assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
        assert!(refused.message().contains("is not a valid page") && refused.message().len() < 1_000, "{refused}");
    }
    // Extreme cursor values give an empty page, not an error.
    for page in ["leased-18446744073709551615", "ended-0", "archived-0-0", "archived-4294967295-18446744073709551615"] {
        list(&api, page).await.expect(page);
    }
    assert_eq!(list(&api, "").await.expect("listed"), before);
    group.stop_all().await;
}

/// Models a sweep whose jobs each carry a large environment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_list_pages_are_bounded_in_bytes() {
    let group = Group::of(1).await;
    group.leader().await;
    let api = Api::new(group.replica(0).clone(), LeaderHandle::default(), "secret");
    let word = "x".repeat(4_000);
    let mut jobs = std::collections::BTreeSet::new();
    for _ in 0..90 {
        let body = v1::Body { argv: vec![word.clone(); 60], ..Default::default() };
        let job = v1::JobSpec { body: Some(body), ..Default::default() };
        let submit = v1::SubmitJobRequest::new(job, "u");
        jobs.insert(api.submit_job(Request::new(submit)).await.expect("accepted").into_inner().job_id);
    }
    let (mut page, mut pages) = (String::new(), 0);
    loop {
        let request = v1::ListJobsRequest { ended: true, page, ..Default::default() };
        let reply = api.list_jobs(Request::new(request)).await.expect("listed").into_inner();
        assert!(prost::Message::encoded_len(&reply) < 9 << 20);
        for job in &reply.jobs {
            assert!(jobs.remove(&job.id), "each job once");
        }
        (page, pages) = (reply.next_page, pages + 1);
        if page.is_empty() {
            break;
        }
    }
    assert!(jobs.is_empty() && (3..=9).contains(&pages), "{} left, {pages} pages", jobs.len());
    let brief = v1::ListJobsRequest { brief: true, ..Default::default() };
    let reply = api.list_jobs(Request::new(brief)).await.expect("listed").into_inner();
    assert_eq!((reply.jobs.len(), reply.next_page.as_str()), (90, ""), "without their commands all fit one page");
    group.stop_all().await;
}

/// All pages of a list, of at most two jobs each.
async fn all(api: &Api, mut request: v1::ListJobsRequest) -> Vec<u64> {
    let mut found = Vec::new();
    request.limit = 2;
    loop {
        let reply = api.list_jobs(Request::new(request.clone())).await.expect("listed").into_inner();
        found.extend(reply.jobs.iter().map(|job| job.id));
        if reply.next_page.is_empty() {
            return found;
        }
        request.page = reply.next_page;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_filter_returns_only_matching_jobs() {
    let group = Group::of(1).await;
    group.leader().await;
    let api = Api::new(group.replica(0).clone(), LeaderHandle::default(), "secret");
    let submit = async |user: &str, name: &str, tasks: u32| {
        let body = v1::Body { argv: vec!["true".to_owned()], ..Default::default() };
        let ranges = vec![v1::IndexRange { first: 0, last: tasks }];
        let array = (tasks > 0).then_some(v1::Array { ranges, throttle: 0 });
        let job = v1::JobSpec { body: Some(body), name: name.to_owned(), array, ..Default::default() };
        let submit = v1::SubmitJobRequest::new(job, user);
        api.submit_job(Request::new(submit)).await.expect("accepted").into_inner().job_id
    };
    let mut ann = Vec::new();
    for number in 0..5 {
        submit("bob", "train", 0).await;
        ann.push(submit("ann", &format!("train-{number}"), number % 2).await);
    }
    let cancel = v1::CancelJobRequest {
        request_id: proto::request_id(),
        user: "ann".into(),
        job_id: ann[1],
        ..Default::default()
    };
    api.cancel_job(Request::new(cancel)).await.expect("accepted");
    let filter = v1::JobFilter { users: vec!["ann".into()], names: vec!["train-*".into()], ..Default::default() };
    let list = |filter: &v1::JobFilter| v1::ListJobsRequest { filter: Some(filter.clone()), ..Default::default() };
    let mut waiting = all(&api, list(&filter)).await;
    waiting.sort_unstable();
    assert_eq!(waiting, [ann[0], ann[2], ann[3], ann[4]]);
    let newest = v1::ListJobsRequest { by_id: true, ended: true, ..list(&filter) };
    assert_eq!(all(&api, newest.clone()).await, [ann[4], ann[3], ann[2], ann[1], ann[0]]);
    let ids = vec![v1::IdRange { first: ann[1], last: ann[3] }];
    let some = v1::ListJobsRequest { filter: Some(v1::JobFilter { ids, ..filter.clone() }), ..newest };
    assert_eq!(all(&api, some).await, [ann[3], ann[2], ann[1]]);
    let ended = v1::JobFilter { states: vec!["CANCELLED".into()], ..filter };
    assert_eq!(all(&api, v1::ListJobsRequest { ended: true, brief: true, ..list(&ended) }).await, [ann[1]]);
    group.stop_all().await;
}
