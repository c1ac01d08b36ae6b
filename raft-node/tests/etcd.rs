//! etcd's calls, by clients of the generated protocol and, where it is installed, by the real `etcdctl`.

use std::fs;
use std::process::{Output, Stdio};
use std::time::Duration;

use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::range_request::SortOrder;
use proto::etcdserverpb::request_op::Request as OpRequest;
use proto::etcdserverpb::response_op::Response as OpResponse;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{
    AlarmRequest, AuthenticateRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberListRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, StatusRequest, TxnRequest, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest,
    WatchRequest, WatchResponse,
};
use proto::mvccpb::event::EventType;
use proto::mvccpb::{Event, KeyValue};
use raft_node::server::Running;
use statemachine::keyspace::KeyRange;
use statemachine::record::Role;
use statemachine::{Command, Revision};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Streaming};
use trust::{Authority, Key, Tls};

use crate::callers::{channel, encrypted, founded, run, token_of, until};
use crate::relay::{replica, submit};
use crate::support::stalls::retrying;

const SOON: Duration = Duration::from_secs(60);
const AGAIN: Duration = Duration::from_millis(20);

fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..PutRequest::default() }
}

fn get(key: &str) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() }
}

fn below(prefix: &str) -> RangeRequest {
    let KeyRange { key, end } = KeyRange::below(prefix);
    RangeRequest { key, range_end: end, ..RangeRequest::default() }
}

fn names(found: &RangeResponse) -> Vec<&str> {
    found.kvs.iter().map(|kv| std::str::from_utf8(&kv.key).expect("a text")).collect()
}

fn revision(header: Option<ResponseHeader>) -> i64 {
    header.expect("each answer has one").revision
}

async fn next<T>(stream: &mut Streaming<T>) -> T {
    let next = tokio::time::timeout(SOON, stream.message()).await.expect("within time");
    next.expect("told").expect("it goes on")
}

/// Waits for the leader's loops, which handle keep-alives and start shortly after the election.
async fn led(leases: &mut LeaseClient<Channel>) {
    let heard = async {
        while leases.lease_time_to_live(LeaseTimeToLiveRequest::default()).await.is_err() {
            tokio::time::sleep(AGAIN).await;
        }
    };
    tokio::time::timeout(SOON, heard).await.expect("within time");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_etcd_client_reads_all_keys_and_writes_user_keys() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = replica(&dir, "first", None).await;
    let mut kv = KvClient::new(channel(&running.api_addr).await);
    let mut written = Vec::new();
    for (key, value) in [("/user/a", "1"), ("/user/a", "2"), ("/user/b", "3"), ("/user/c", "4")] {
        written.push(revision(kv.put(put(key, value)).await.expect("written").into_inner().header));
    }
    let (first, last) = (written[0], written[3]);
    assert!(written.is_sorted_by(|one, next| one < next), "{written:?}");

    let found = kv.range(get("/user/a")).await.expect("read").into_inner();
    let life = KeyValue { create_revision: first, mod_revision: written[1], version: 2, ..KeyValue::default() };
    let a = KeyValue { key: "/user/a".into(), value: "2".into(), ..life };
    assert_eq!((found.kvs, found.count, revision(found.header)), (vec![a], 1, last));
    let then = kv.range(RangeRequest { revision: first, ..get("/user/a") }).await.expect("kept").into_inner();
    assert_eq!((&then.kvs[0].value[..], then.kvs[0].version), (b"1".as_slice(), 1));

    let page = RangeRequest { limit: 2, keys_only: true, ..below("/user/") };
    let page = kv.range(page).await.expect("read").into_inner();
    assert_eq!((names(&page), page.more, page.count), (vec!["/user/a", "/user/b"], true, 3));
    assert!(page.kvs.iter().all(|kv| kv.value.is_empty()), "{page:?}");
    let from_b = RangeRequest { range_end: "\0".into(), sort_order: SortOrder::Descend.into(), ..get("/user/b") };
    assert_eq!(names(&kv.range(from_b).await.expect("read").into_inner()), ["/user/c", "/user/b"]);

    for key in ["/jobs/1", "/users", "health"] {
        let refused = kv.put(put(key, "1")).await.expect_err("it is no client's key");
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
        assert!(refused.message().starts_with("etcdserver: permission denied: "), "{refused}");
    }
    let too_large = "x".repeat(3 << 20);
    let refused = kv.put(put("/user/a", &too_large)).await.expect_err("it has a limit");
    assert_eq!(refused.message(), "etcdserver: request is too large");
    kv.put(put("/user/large", &too_large[..3 << 19])).await.expect("it is within the limit");

    run(&running, Command::Compact { rev: Revision(last.unsigned_abs()) }).await;
    for (revision, wanted) in [
        (first, "etcdserver: mvcc: required revision has been compacted"),
        (last + 99, "etcdserver: mvcc: required revision is a future revision"),
    ] {
        let refused = kv.range(RangeRequest { revision, ..get("/user/a") }).await.expect_err("it is not there");
        assert_eq!((refused.code(), refused.message()), (Code::OutOfRange, wanted));
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_creates_a_key_only_if_it_is_absent() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = replica(&dir, "first", None).await;
    let mut kv = KvClient::new(channel(&running.api_addr).await);
    let target_union = Some(TargetUnion::CreateRevision(0));
    let is_absent =
        Compare { key: "/user/a".into(), target: CompareTarget::Create.into(), target_union, ..Compare::default() };
    let asks = |request| vec![RequestOp { request: Some(request) }];
    let txn = |value| TxnRequest {
        compare: vec![is_absent.clone()],
        success: asks(OpRequest::RequestPut(put("/user/a", value))),
        failure: asks(OpRequest::RequestRange(get("/user/a"))),
    };
    let won = kv.txn(txn("1")).await.expect("answered").into_inner();
    assert!(won.succeeded && matches!(won.responses[0].response, Some(OpResponse::ResponsePut(_))), "{won:?}");
    let lost = kv.txn(txn("2")).await.expect("answered").into_inner();
    let Some(OpResponse::ResponseRange(found)) = &lost.responses[0].response else { panic!("{lost:?}") };
    assert!(!lost.succeeded && found.kvs[0].value == "1", "{lost:?}");

    let RangeRequest { key, range_end, .. } = below("/user/");
    let delete = DeleteRangeRequest { key, range_end, prev_kv: true };
    let deleted = kv.delete_range(delete).await.expect("deleted").into_inner();
    assert_eq!((deleted.deleted, &deleted.prev_kvs), (1, &found.kvs));
    assert!(kv.txn(txn("3")).await.expect("answered").into_inner().succeeded);
    running.stop().await;
}

fn begin(span: RangeRequest, start_revision: i64) -> WatchRequest {
    let RangeRequest { key, range_end, .. } = span;
    let create = WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..WatchCreateRequest::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_delivers_job_and_user_key_events_in_revision_order() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = replica(&dir, "first", None).await;
    let at = channel(&running.api_addr).await;
    let mut kv = KvClient::new(at.clone());
    let (ask, requests) = mpsc::channel(4);
    let mut responses = WatchClient::new(at).watch(ReceiverStream::new(requests)).await.expect("opened").into_inner();
    let ask = async |request| ask.send(request).await.expect("it listens");
    kv.put(put("/user/a", "1")).await.expect("written");
    ask(begin(below("/"), 1)).await;
    let created = next(&mut responses).await;
    assert!(created.created && created.watch_id == 0, "{created:?}");

    let job = format!("/jobs/{}", submit(&running, false).await.expect("accepted"));
    kv.put(put("/user/b", "2")).await.expect("written");
    let (mut seen, mut revisions) = (Vec::<String>::new(), Vec::new());
    while !seen.iter().any(|key| key == "/user/b") {
        let WatchResponse { header, events, .. } = next(&mut responses).await;
        let revision = revision(header);
        for kv in events.into_iter().filter_map(|event| event.kv) {
            assert_eq!(kv.mod_revision, revision, "{kv:?}");
            seen.push(String::from_utf8(kv.key.into()).expect("a text"));
        }
        revisions.push(revision);
    }
    assert!(revisions.is_sorted_by(|one, next| one < next), "{revisions:?}");
    let place = |wanted: &str| seen.iter().position(|key| key == wanted).expect("told");
    assert!(place("/user/a") < place(&job) && place(&job) < place("/user/b"), "{seen:?}");

    ask(WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) }).await;
    let progress = next(&mut responses).await;
    assert_eq!((progress.watch_id, progress.events.len()), (-1, 0));
    assert!(revisions.last().is_some_and(|last| revision(progress.header) >= *last), "{progress:?}");
    ask(WatchRequest { request_union: Some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 0 })) }).await;
    assert!(next(&mut responses).await.canceled);

    ask(begin(get("/user/b"), 0)).await;
    assert_eq!(next(&mut responses).await.watch_id, 1);
    let before = kv.range(get("/user/b")).await.expect("read").into_inner().kvs.pop();
    let delete = DeleteRangeRequest { key: "/user/b".into(), ..DeleteRangeRequest::default() };
    let mod_revision = revision(kv.delete_range(delete).await.expect("deleted").into_inner().header);
    let gone = KeyValue { key: "/user/b".into(), mod_revision, ..KeyValue::default() };
    let deleted = Event { r#type: EventType::Delete.into(), kv: Some(gone), prev_kv: before };
    assert_eq!(next(&mut responses).await.events, [deleted]);

    run(&running, Command::Compact { rev: Revision(mod_revision.unsigned_abs()) }).await;
    ask(begin(below("/"), 1)).await;
    assert!(next(&mut responses).await.created);
    let late = next(&mut responses).await;
    assert!(late.canceled && late.compact_revision > mod_revision, "{late:?}");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_is_deleted_when_its_lease_ends() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = replica(&dir, "first", None).await;
    let at = channel(&running.api_addr).await;
    let (mut kv, mut leases) = (KvClient::new(at.clone()), LeaseClient::new(at));
    led(&mut leases).await;
    let id = leases.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await.expect("granted").into_inner().id;
    let leased = |lease| PutRequest { lease, ..put("/user/a", "1") };
    kv.put(leased(id)).await.expect("written");
    let kept = leases.lease_keep_alive(tokio_stream::once(LeaseKeepAliveRequest { id })).await;
    assert_eq!(next(&mut kept.expect("opened").into_inner()).await.ttl, 60);
    let ask = LeaseTimeToLiveRequest { id, keys: true };
    let left = leases.lease_time_to_live(ask).await.expect("known").into_inner();
    assert!((50..=60).contains(&left.ttl) && left.granted_ttl == 60 && left.keys == ["/user/a"], "{left:?}");
    leases.lease_revoke(LeaseRevokeRequest { id }).await.expect("revoked");
    assert_eq!(kv.range(get("/user/a")).await.expect("read").into_inner().count, 0);
    assert_eq!(leases.lease_time_to_live(ask).await.expect("known").into_inner().ttl, -1);
    let refused = kv.put(leased(id)).await.expect_err("it has ended");
    assert_eq!((refused.code(), refused.message()), (Code::NotFound, "etcdserver: requested lease not found"));

    let short = leases.lease_grant(LeaseGrantRequest { ttl: 1, id: 0 }).await.expect("granted").into_inner().id;
    kv.put(leased(short)).await.expect("written");
    until("it ends by itself", || running.replica.with_state(|state| state.user_keys.is_empty())).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_also_serve_etcd_clients() {
    let dir = tempfile::tempdir().expect("a directory");
    let leader = replica(&dir, "first", None).await;
    let follower = replica(&dir, "second", Some(&leader)).await;
    until("it knows both", || follower.replica.members().len() == 2 && follower.replica.leader_hint().is_some()).await;
    let at = channel(&follower.api_addr).await;
    led(&mut LeaseClient::new(at.clone())).await;
    let kv = KvClient::new(at.clone());
    retrying(|| async { kv.clone().put(put("/user/a", "1")).await }).await.expect("passed on");
    assert_eq!(
        retrying(|| async { kv.clone().range(get("/user/a")).await }).await.expect("read").into_inner().count,
        1
    );

    let members = ClusterClient::new(at.clone()).member_list(MemberListRequest {}).await.expect("told").into_inner();
    let shown = |running: &Running| (running.replica.id(), vec![format!("http://{}", running.api_addr)]);
    let mut wanted = [shown(&leader), shown(&follower)];
    wanted.sort();
    let found: Vec<_> = members.members.into_iter().map(|member| (member.id, member.client_urls)).collect();
    assert_eq!(found, wanted);
    let mut maintenance = MaintenanceClient::new(at);
    let status = maintenance.status(StatusRequest {}).await.expect("told").into_inner();
    let answered_by = status.header.map(|header| header.member_id);
    assert_eq!((answered_by, status.leader), (Some(follower.replica.id()), leader.replica.id()));
    assert!(status.errors.is_empty(), "{status:?}");
    let alarms = maintenance.alarm(AlarmRequest::default()).await.expect("told").into_inner().alarms;
    assert!(alarms.is_empty(), "{alarms:?}");
    follower.stop().await;
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secure_cluster_authenticates_etcd_clients_by_name_and_token() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = founded(&dir.path().join("first")).await;
    let at = encrypted(&running, Tls::for_client(running.replica.tls().expect("secure").ca()).expect("a client"));
    let (mut auth, mut kv) = (AuthClient::new(at.clone()), KvClient::new(at));
    let proof = |name: &str, password: &str| AuthenticateRequest { name: name.into(), password: password.into() };
    for (name, role) in [("alice", Role::User), ("victor", Role::Viewer)] {
        let token = token_of(&running, name, role).await.expose();
        for wrong in [proof("bob", &token), proof(name, "guess")] {
            let refused = auth.authenticate(wrong).await.expect_err("it proves nothing");
            assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
        }
        let given = auth.authenticate(proof(name, &token)).await.expect("known").into_inner().token;
        let mut write = Request::new(put("/user/a", name));
        write.metadata_mut().insert("token", given.parse().expect("plain ASCII"));
        assert_eq!(kv.put(write).await.is_ok(), role == Role::User, "{name}");
        let mut read = Request::new(get("/user/a"));
        read.metadata_mut().insert("token", given.parse().expect("plain ASCII"));
        let value = kv.range(read).await.map(|found| found.into_inner().kvs[0].value.clone());
        let expected = if name == "alice" { Ok("alice".into()) } else { Err(Code::PermissionDenied) };
        assert_eq!(value.map_err(|refusal| refusal.code()), expected, "{name}");
    }
    running.stop().await;
}

fn etcdctl(args: &[&str]) -> tokio::process::Command {
    let mut command = tokio::process::Command::new("etcdctl");
    command.args(args).env("ETCDCTL_API", "3").kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

async fn typed(args: &[&str], input: &str) -> Output {
    let mut program = etcdctl(args).spawn().expect("it starts");
    program.stdin.take().expect("piped").write_all(input.as_bytes()).await.expect("read");
    tokio::time::timeout(SOON, program.wait_with_output()).await.expect("within time").expect("it ends")
}

/// What the command prints if it succeeds.
async fn printed(args: &[&str], input: &str) -> String {
    let output = typed(args, input).await;
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).expect("a text")
}

/// Whether `etcdctl` is installed. Prints a notice if it is not.
async fn has_etcdctl() -> bool {
    let found = etcdctl(&["version"]).output().await;
    if let Err(error) = &found {
        eprintln!("SKIPPED: etcdctl does not start ({error}); the package etcd-client has it");
    }
    found.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_real_etcdctl_can_read_write_and_watch_keys() {
    if !has_etcdctl().await {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let running = replica(&dir, "first", None).await;
    led(&mut LeaseClient::new(channel(&running.api_addr).await)).await;
    let begins = running.replica.with_state(|state| state.meta.rev.0) + 1;
    let run_etcdctl = async |line: &str, input: &str| {
        let words = ["--endpoints", &running.api_addr].into_iter().chain(line.split_whitespace());
        printed(&words.collect::<Vec<_>>(), input).await
    };
    let compared = "mod(\"/user/a\") > \"0\"\n\nput /user/b 2\nget /user/a\n\nput /user/c 3\n\n";
    for (line, input, wanted) in [
        ("put /user/a 1", "", "OK\n"),
        ("txn", compared, "SUCCESS\n\nOK\n\n/user/a\n1\n"),
        ("get /user/a", "", "/user/a\n1\n"),
        ("get /user/ --prefix --keys-only", "", "/user/a\n\n/user/b\n\n"),
        ("get --from-key /user/a --limit 1", "", "/user/a\n1\n"),
        ("get /user/a -w json", "", "\"version\":1,\"value\":\"MQ==\"}],\"count\":1}"),
        ("put /user/a 4", "", "OK\n"),
        (format!("get /user/a --rev {begins}").as_str(), "", "/user/a\n1\n"),
        ("lock /user/lock echo held", "", "held\n"),
        ("del /user/ --prefix", "", "2\n"),
        ("endpoint health", "", ""),
        ("endpoint status -w json", "", "\"version\":\"3.4.0\""),
        ("member list", "", format!("started, {}, http://", running.replica.id()).as_str()),
    ] {
        let output = run_etcdctl(line, input).await;
        assert!(output.contains(wanted), "{line}: {output}");
    }

    let granted = run_etcdctl("lease grant 60", "").await;
    let id = granted.split_whitespace().nth(1).expect("an id");
    run_etcdctl(&format!("put --lease={id} /user/a 5"), "").await;
    for (line, wanted) in [
        ("lease keep-alive --once", "keepalived with TTL(60)"),
        ("lease timetolive --keys", "attached keys([/user/a])"),
        ("lease revoke", "revoked"),
        ("lease timetolive", "already expired"),
    ] {
        let output = run_etcdctl(&format!("{line} {id}"), "").await;
        assert!(output.contains(wanted), "{line}: {output}");
    }
    assert_eq!(run_etcdctl("get /user/ --prefix", "").await, "");

    let rev = begins.to_string();
    let watch = ["--endpoints", &running.api_addr, "watch", "/user/", "--prefix", "--rev", &rev];
    let mut watch = etcdctl(&watch).spawn().expect("it starts");
    let mut lines = BufReader::new(watch.stdout.take().expect("piped")).lines();
    for wanted in ["PUT", "/user/a", "1", "PUT", "/user/b", "2"] {
        let line = tokio::time::timeout(SOON, lines.next_line()).await.expect("within time").expect("read");
        assert_eq!(line.as_deref(), Some(wanted));
    }

    let refused = typed(&["--endpoints", &running.api_addr, "put", "/jobs/1", "x"], "").await;
    let output = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && output.contains("only keys below /user/ can be written"), "{output}");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_real_etcdctl_connects_to_a_secure_cluster() {
    if !has_etcdctl().await {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let running = founded(&dir.path().join("first")).await;
    let key = fs::read(dir.path().join("first/ca.key")).expect("the CA's key");
    let authority = Authority::from_key(Key::from_bytes(&key).expect("a key")).expect("a CA");
    let ca = dir.path().join("ca.pem").display().to_string();
    fs::write(&ca, authority.pem()).expect("written");
    let user = format!("alice:{}", token_of(&running, "alice", Role::User).await.expose());
    let endpoint = format!("https://{}", running.api_addr);
    let proof = ["--endpoints", &endpoint, "--cacert", &ca, "--user", &user];
    assert_eq!(printed(&[&proof[..], &["put", "/user/a", "1"]].concat(), "").await, "OK\n");
    assert_eq!(printed(&[&proof[..], &["get", "/user/", "--prefix"]].concat(), "").await, "/user/a\n1\n");
    running.stop().await;
}
