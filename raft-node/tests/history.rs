//! Damaged history rows are repaired from a local snapshot or another replica. Without an intact copy, reads report the
//! damage, never a missing job.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use proto::v1;
use proto::v1::audit_server::Audit;
use proto::v1::jobs_server::Jobs;
use proto::v1::keyspace_server::Keyspace;
use raft_node::api::Api;
use raft_node::leader::LeaderHandle;
use raft_node::replica::Replica;
use statemachine::command::*;
use statemachine::nodes::fit;
use statemachine::record::{Class, Exit, ExitCause, KillStrength, LogPosition};
use statemachine::storage::{self, LogBounds};
use statemachine::{JobId, Token};
use tonic::{Code, Request, Status};

use crate::support::stalls::retrying;
use crate::support::{Group, SOON, until};

/// First byte of the keys of history values, and the segments of the store: parts of the format.
const HISTORY: u8 = 17;
const SEGMENT: usize = 16 << 20;
const JOBS: u64 = 5;
const STALE: i32 = v1::ReadMode::Stale as i32;

fn api(group: &Group, n: usize) -> Api {
    Api::new(group.replica(n).clone(), LeaderHandle::default(), "secret")
}

/// A group whose ended jobs are in the image, but neither in memory nor in a snapshot.
async fn with_history(size: usize, snapshot_entries: u64) -> Group {
    let mut group = Group::with(size, snapshot_entries).await;
    let leader = group.leader().await;
    let api = api(&group, leader);
    for number in 0..JOBS {
        let body = v1::Body { argv: vec!["sleep".to_owned(), number.to_string()], ..Default::default() };
        let job = v1::JobSpec { body: Some(body), ..Default::default() };
        let submit = v1::SubmitJobRequest::new(job, "u");
        let job_id =
            retrying(|| api.submit_job(Request::new(submit.clone()))).await.expect("accepted").into_inner().job_id;
        let cancel =
            v1::CancelJobRequest { request_id: proto::request_id(), user: "u".into(), job_id, ..Default::default() };
        retrying(|| api.cancel_job(Request::new(cancel.clone()))).await.expect("accepted");
    }
    drop(api);
    leave_memory(&mut group, size).await;
    group
}

/// The jobs that ended go into the image.
async fn leave_memory(group: &mut Group, size: usize) {
    group.assert_equal().await;
    for n in 0..size {
        group.stop(n).await;
        let dir = group.places[n].dir.clone();
        tokio::task::spawn_blocking(move || ten_minutes_later(&dir)).await.expect("ran");
    }
    resume(group, size).await;
    let leader = group.leader().await;
    let tick = Cmd { request: None, actor: "tests".to_owned(), body: Command::Tick };
    retrying(|| group.replica(leader).propose(tick.clone())).await.expect("cluster time goes on");
    let archived = until(SOON, || {
        let all =
            group.running().all(|(_, replica)| replica.state().jobs.is_empty() && replica.state().archived.is_empty());
        all.then_some(())
    });
    assert!(archived.await.is_some(), "the jobs left memory, and their rows are on disk");
}

async fn resume(group: &mut Group, size: usize) {
    for n in 0..size {
        group.resume(n).await;
    }
}

/// Advances the image's cluster time, since ended jobs stay in memory for five minutes.
fn ten_minutes_later(dir: &Path) {
    let last = LogPosition { term: u64::MAX, leader: 0, index: u64::MAX };
    let recovered = storage::open(dir, LogBounds { purged: None, last: Some(last) }).expect("a good image");
    let mut state = recovered.state;
    state.meta.clock_ms += 600_000;
    recovered.image.write(state.begin_flush()).expect("a working disk");
}

/// Does something to every row of a replica that is not running.
fn change(dir: &Path, change: impl Fn(&sled::Tree, sled::IVec, &mut [u8])) {
    // sled's threads release the lock some time after the replica has stopped.
    std::fs::File::open(dir.join("image/db")).and_then(|file| file.lock()).expect("the lock is released");
    let db = sled::Config::new().path(dir.join("image")).segment_size(SEGMENT).open().expect("closed");
    let tree = db.open_tree("image").expect("the image's");
    let mut changed = 0;
    for (key, value) in tree.scan_prefix([HISTORY]).map(|value| value.expect("readable")) {
        change(&tree, key, &mut value.to_vec());
        changed += 1;
    }
    assert!(changed > 0, "history is stored");
    db.flush().expect("flushed");
}

/// Flips a bit.
fn flip(dir: &Path) {
    change(dir, |tree, key, bytes| {
        bytes[bytes.len() / 2] ^= 1;
        tree.insert(key, &*bytes).expect("written");
    });
}

fn remove(dir: &Path) {
    change(dir, |tree, key, _| drop(tree.remove(key).expect("written")));
}

async fn damage(group: &mut Group, n: usize) {
    group.stop(n).await;
    let dir = group.places[n].dir.clone();
    tokio::task::spawn_blocking(move || flip(&dir)).await.expect("ran");
    group.resume(n).await;
}

struct Read {
    job: Result<v1::Job, Status>,
    list: Result<usize, Status>,
    keys: Result<usize, Status>,
}

async fn read(api: &Api, job_id: u64) -> Read {
    let job = api.get_job(Request::new(v1::GetJobRequest { job_id, read: STALE, with_reruns: false })).await;
    let list = v1::ListJobsRequest { ended: true, read: STALE, ..Default::default() };
    let list = api.list_jobs(Request::new(list)).await;
    let keys = v1::GetRequest { key: "/jobs/".into(), prefix: true, read: STALE, ..Default::default() };
    let keys = api.get(Request::new(keys)).await;
    Read {
        job: job.map(|reply| reply.into_inner()),
        list: list.map(|reply| reply.into_inner().jobs.len()),
        keys: keys.map(|reply| reply.into_inner().kvs.len()),
    }
}

async fn assert_whole(api: &Api) {
    for number in 1..=JOBS {
        let found = read(api, number).await;
        let job = found.job.expect("readable");
        assert_eq!(
            (job.id, job.spec.and_then(|spec| spec.body).expect("a body").argv),
            (number, vec!["sleep".to_owned(), (number - 1).to_string()])
        );
        assert_eq!((found.list.expect("readable"), found.keys.expect("readable")), (JOBS as usize, JOBS as usize));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_history_row_is_durably_repaired_from_another_replica() {
    let mut group = with_history(3, 50_000).await;
    damage(&mut group, 0).await;
    group.leader().await;
    assert_whole(&api(&group, 0)).await;
    // The repair was persisted, so the replica has the row without its peers.
    group.kill(1).await;
    group.kill(2).await;
    group.stop(0).await;
    group.resume(0).await;
    assert_whole(&api(&group, 0)).await;
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_replica_repairs_corrupt_history_from_a_snapshot() {
    let mut group = with_history(1, 60).await;
    for request in 0..150 {
        group.open_session(request).await;
    }
    let (snapshots, applied) =
        (storage::snapshots_dir(&group.places[0].dir), group.replica(0).state().meta.applied.index);
    let kept = until(SOON, || {
        let kept = storage::snapshot::list(&snapshots).expect("listed");
        kept.first().filter(|newest| newest.0.index + 60 > applied).map(drop)
    });
    assert!(kept.await.is_some(), "a snapshot was made");
    damage(&mut group, 0).await;
    assert_whole(&api(&group, 0)).await;
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrepairable_history_returns_a_data_loss_error() {
    let mut group = with_history(1, 50_000).await;
    damage(&mut group, 0).await;
    let found = read(&api(&group, 0), 1).await;
    for status in
        [found.job.map(drop), found.list.map(drop), found.keys.map(drop)].map(|read| read.expect_err("damaged"))
    {
        assert_eq!(status.code(), Code::DataLoss, "{status}");
        let text = status.message();
        assert!(text.contains("history of jobs 0 to 63") && text.contains("checksum"), "{text}");
    }
    // A job that never existed is still reported as not found.
    let unknown =
        api(&group, 0).get_job(Request::new(v1::GetJobRequest { job_id: 99, read: STALE, with_reruns: false })).await;
    assert_eq!(unknown.expect_err("unknown").code(), Code::NotFound);
    group.stop_all().await;
}

/// Requests a backup, which forces a snapshot of the current state.
async fn makes_a_snapshot(group: &Group, n: usize) -> Result<(), Status> {
    let (api, began) = (api(group, n), Instant::now());
    loop {
        let mut request = Request::new(v1::SaveSnapshotRequest {});
        request.metadata_mut().insert("ares-join-token", "secret".parse().expect("plain"));
        match api.save_snapshot(request).await {
            // A replica that has just come back may not know its leader yet.
            Err(status) if status.code() == Code::Unavailable && began.elapsed() < SOON => {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            saved => return saved.map(drop),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_history_is_fetched_from_a_peer_before_a_snapshot() {
    let mut group = with_history(3, 50_000).await;
    damage(&mut group, 0).await;
    group.leader().await;
    makes_a_snapshot(&group, 0).await.expect("saved");
    assert_whole(&api(&group, 0)).await;
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrepairable_history_blocks_snapshots_but_not_the_replica() {
    let mut group = with_history(1, 60).await;
    damage(&mut group, 0).await;
    let applied = group.replica(0).state().meta.applied.index;
    let snapshots = storage::snapshots_dir(&group.places[0].dir);
    assert_eq!(storage::snapshot::list(&snapshots).expect("listed"), [], "there is no copy");
    for request in 0..150 {
        group.open_session(request).await;
    }
    // The snapshot keeps failing, but the replica keeps serving.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(group.replica(0).failed().borrow().is_none(), "{:?}", group.replica(0).failed().borrow());
    group.open_session(150).await;
    assert!(group.replica(0).state().meta.applied.index > applied + 60);
    assert_eq!(storage::snapshot::list(&snapshots).expect("listed"), []);
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_history_is_fetched_from_a_peer_before_a_snapshot() {
    let mut group = with_history(3, 50_000).await;
    group.stop(0).await;
    let dir = group.places[0].dir.clone();
    tokio::task::spawn_blocking(move || remove(&dir)).await.expect("ran");
    group.resume(0).await;
    group.leader().await;
    makes_a_snapshot(&group, 0).await.expect("a copy");
    assert_eq!(*group.replica(0).failed().borrow(), None);
    assert_whole(&api(&group, 0)).await;
    group.stop_all().await;
}

/// Files of history in a replica's newest snapshot, and how many snapshots share each.
fn history_files(dir: &Path) -> Vec<u64> {
    let snapshots = storage::snapshots_dir(dir);
    let Some(newest) = storage::snapshot::list(&snapshots).expect("listed").into_iter().next() else {
        return Vec::new();
    };
    let files =
        std::fs::read_dir(snapshots.join(newest.to_string())).expect("listed").map(|file| file.expect("listed"));
    let history = files.filter(|file| file.file_name().to_string_lossy().starts_with("history-"));
    history.map(|file| file.metadata().expect("there").nlink()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn installing_a_snapshot_reuses_history_files_that_the_replica_has() {
    let mut group = with_history(3, 80).await;
    for request in 0..100 {
        group.open_session(request).await;
    }
    let leader = group.leader().await;
    let late = (leader + 1) % 3;
    let dir = group.places[late].dir.clone();
    assert!(
        until(SOON, || (!history_files(&dir).is_empty()).then_some(())).await.is_some(),
        "a snapshot has the history"
    );
    group.kill(late).await;
    let behind = group.replica(leader).metrics().last_log_index;
    for request in 100..400 {
        group.open_session(request).await;
    }
    let purged = until(SOON, || (group.replica(leader).metrics().purged_index > behind + 1).then_some(()));
    assert!(purged.await.is_some(), "the log is purged: {:#?}", group.replica(leader).metrics());
    group.resume(late).await;
    group.assert_equal().await;
    let shared = history_files(&dir);
    assert!(!shared.is_empty() && shared.iter().all(|links| *links > 1), "{shared:?} snapshots share each file");
    group.stop_all().await;
}

async fn propose(replica: &Replica, body: Command) -> Reply {
    match replica.propose(Cmd { request: None, actor: "tests".to_owned(), body }).await {
        Ok((Outcome::Done(reply), _)) => reply,
        other => panic!("{other:?}"),
    }
}

/// Starts and ends the tasks of an array, one after the other, on a machine without GPUs.
async fn run_tasks(replica: &Replica, array: JobId, tasks: u32) {
    let register = RegisterNode {
        name: "n1".into(),
        address: "n1:7500".into(),
        host: "n1".into(),
        machine_id: [1; 16],
        boot_id: [1; 16],
        version: "test".into(),
        class: Class::default(),
        cores_by_numa: vec![8],
        mem_mib: 65_536,
        gpus: Vec::new(),
        simulated: true,
        kill: KillStrength::PidNamespace,
        labels: Default::default(),
        max_token: Token(0),
        fence_new: false,
        running: Vec::new(),
        finished: Vec::new(),
        dead: Vec::new(),
        after_epoch: 0,
        key: Default::default(),
        has_join_token: false,
        enforced: Default::default(),
        devices: Default::default(),
        linked: Default::default(),
        began_ms: Default::default(),
        driver: String::new(),
        has_unified_memory: false,
    };
    let Reply::Registered { node, epoch } = propose(replica, Command::RegisterNode(Box::new(register))).await else {
        panic!("a registration");
    };
    for _ in 0..tasks {
        let state = replica.state();
        let (cores, mem_mib) =
            fit::request_on(&state.nodes.get(&node).unwrap().value, &state.jobs.get(&array).unwrap().value.spec.shape);
        let cores_by_numa = vec![u16::try_from(cores).expect("few")];
        let (gpu_order, devices) = Default::default();
        let part = PlacementPart { node, epoch, gpu_order, cores_by_numa, mem_mib, devices, share: None };
        let place = TaskPlacement { task: state.front_task(array), attempt: 1, parts: vec![part] };
        let plan = Command::Plan(Plan { base_index: 0, places: vec![place] });
        let Reply::Plan(answers) = propose(replica, plan).await else { panic!("a plan") };
        let token = *answers[0].as_ref().expect("it fits");
        let exits = vec![RankExit { rank: 0, exit: Exit { code: 0, signal: 0 }, cause: ExitCause::Own, ended_ms: 0 }];
        let what = PartReport::Exited { exits, released: true };
        let items = vec![ReportItem { token, what, began_ms: 0, consumed: Default::default() }];
        propose(replica, Command::Report(Report { node, epoch, items })).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn array_history_includes_tasks_cancelled_before_they_started() {
    let mut group = Group::with(1, 50_000).await;
    group.leader().await;
    let ranges = |first, last| vec![v1::IndexRange { first, last }];
    let body = v1::Body { argv: vec!["train".to_owned()], ..Default::default() };
    let array = v1::Array { ranges: ranges(0, 9), throttle: 0 };
    let job = v1::JobSpec { body: Some(body), array: Some(array), ..Default::default() };
    let submit = v1::SubmitJobRequest::new(job, "u");
    let submitted = api(&group, 0).submit_job(Request::new(submit)).await;
    let array_job_id = submitted.expect("accepted").into_inner().job_id;
    let (request_id, user) = (proto::request_id(), "u".to_owned());
    let cancel = v1::CancelTasksRequest { request_id, array_job_id, ranges: ranges(2, 9), user, ..Default::default() };
    api(&group, 0).cancel_tasks(Request::new(cancel)).await.expect("accepted");
    run_tasks(group.replica(0), JobId(array_job_id), 2).await;
    let get = v1::GetJobRequest { job_id: array_job_id + 6, read: STALE, with_reruns: false };
    let before = api(&group, 0).get_job(Request::new(get)).await.expect("in memory").into_inner();
    leave_memory(&mut group, 1).await;
    let after = api(&group, 0).get_job(Request::new(get)).await.expect("in history").into_inner();
    for found in [before, after] {
        assert_eq!((found.state.as_str(), found.user.as_str()), ("CANCELLED", "u"));
        assert_eq!((found.id, found.array_job_id, found.array_index), (array_job_id + 6, array_job_id, 5));
    }
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn array_tasks_keep_their_command_in_history() {
    const TASKS: u32 = 70;
    let mut group = Group::with(1, 50_000).await;
    group.leader().await;
    let body = v1::Body {
        argv: vec!["train".to_owned(), "--sweep".to_owned()],
        env: [("DATA".to_owned(), "x".repeat(200_000))].into(),
        ..Default::default()
    };
    let array = v1::Array { ranges: vec![v1::IndexRange { first: 0, last: TASKS - 1 }], throttle: 0 };
    let job = v1::JobSpec { body: Some(body), array: Some(array), ..Default::default() };
    let submit = v1::SubmitJobRequest::new(job, "u");
    let submitted = api(&group, 0).submit_job(Request::new(submit)).await;
    let array = submitted.expect("accepted").into_inner().job_id;
    run_tasks(group.replica(0), JobId(array), TASKS).await;
    let key = format!("/jobs/{}", array + 1);
    let get = v1::GetRequest { key, read: STALE, ..Default::default() };
    let before = api(&group, 0).get(Request::new(get.clone())).await.expect("read").into_inner().kvs;
    leave_memory(&mut group, 1).await;

    let api = api(&group, 0);
    let bytes: u64 = group.replica(0).state().buckets.iter().map(|(_, bucket)| bucket.bytes).sum();
    assert!(bytes < 2 * 200_000, "{bytes} bytes of history");
    let ran = |job: v1::Job| {
        let body = job.spec.and_then(|spec| spec.body).expect("a body");
        (job.state, body.argv, body.env.into_keys().collect::<Vec<_>>())
    };
    let expected = ("SUCCEEDED".to_owned(), vec!["train".to_owned(), "--sweep".to_owned()], vec!["DATA".to_owned()]);
    for job_id in [array, array + 1, array + u64::from(TASKS)] {
        let found = api.get_job(Request::new(v1::GetJobRequest { job_id, read: STALE, with_reruns: false })).await;
        assert_eq!(ran(found.expect("in history").into_inner()), expected, "job {job_id}");
    }
    let list = v1::ListJobsRequest { ended: true, read: STALE, ..Default::default() };
    let listed = api.list_jobs(Request::new(list)).await.expect("listed").into_inner().jobs;
    assert_eq!(listed.len(), TASKS as usize + 1);
    assert!(listed.into_iter().all(|job| ran(job) == expected));
    let after = api.get(Request::new(get)).await.expect("read").into_inner().kvs;
    assert!(before.len() == 1 && before == after, "{before:?} {after:?}");
    group.stop_all().await;
}
