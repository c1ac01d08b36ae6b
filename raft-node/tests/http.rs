//! The HTTP API, as programs use it that speak no gRPC. The requests are written by hand, as curl sends them.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_node::server::Running;
use serde_json::{Value, json};
use statemachine::record::Role;
use statemachine::{Command, Revision};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::agents::Agent;
use crate::callers::{founded, run, token_of, until};
use crate::relay::replica;

const SOON: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Answer {
    status: u16,
    head: String,
    text: String,
}

impl Answer {
    fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// The error reason in an `application/problem+json` response.
    fn reason(&self) -> String {
        assert!(self.head.contains("application/problem+json"), "{self:?}");
        let problem = self.json();
        assert!(problem["status"] == self.status && problem["detail"].is_string(), "{problem:#}");
        problem["reason"].as_str().expect("a reason").to_owned()
    }
}

/// Opens a connection, and sends the request: `GET /v1/jobs`.
async fn opened(at: &str, request: &str, headers: &[(&str, &str)], body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(at).await.expect("it listens");
    let mut text = format!("{request} HTTP/1.1\r\nConnection: close\r\nContent-Length: {}\r\n", body.len());
    if !headers.iter().any(|(name, _)| *name == "Host") {
        text.push_str(&format!("Host: {at}\r\n"));
    }
    headers.iter().for_each(|(name, value)| text.push_str(&format!("{name}: {value}\r\n")));
    stream.write_all(format!("{text}\r\n{body}").as_bytes()).await.expect("sent");
    stream
}

async fn ask(at: &str, request: &str, headers: &[(&str, &str)], body: &str) -> Answer {
    let mut stream = opened(at, request, headers, body).await;
    let mut text = String::new();
    let read = tokio::time::timeout(SOON, stream.read_to_string(&mut text)).await;
    read.unwrap_or_else(|_| panic!("{request} is answered")).expect("it is text");
    let (head, text) = text.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{request}: {text:?}"));
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
    Answer { status, head: head.to_owned(), text: text.to_owned() }
}

async fn get(at: &str, path: &str) -> Answer {
    ask(at, &format!("GET {path}"), &[], "").await
}

/// Submits a job as ann, with this idempotency key.
async fn submit(at: &str, key: &str, job: &Value) -> Answer {
    let headers = [("Content-Type", "application/json"), ("Ares-User", "ann"), ("Idempotency-Key", key)];
    ask(at, "POST /v1/jobs", &headers, &job.to_string()).await
}

fn job() -> Value {
    json!({ "command": ["python3", "train.py"], "gpus": 2, "labels": { "team": "vision" } })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_can_be_submitted_read_and_controlled_over_http() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = replica(&dir, "first", None).await;
    let at = running.api_addr.as_str();
    let first = submit(at, "nightly-1", &job()).await;
    assert_eq!((first.status, first.json()["replayed"].clone()), (201, json!(false)), "{first:?}");
    let id = first.json()["id"].as_u64().expect("an id");
    assert!(first.head.to_lowercase().contains(&format!("location: /v1/jobs/{id}")), "{first:?}");
    for key in ["nightly-1", "\"nightly-1\""] {
        let again = submit(at, key, &job()).await;
        assert_eq!((again.status, again.json()["id"].as_u64()), (200, Some(id)), "{again:?}");
    }
    let other = submit(at, "nightly-1", &json!({ "command": ["true"] })).await;
    assert_eq!((other.status, other.reason().as_str()), (400, "REQUEST_MISMATCH"));

    let shown = get(at, &format!("/v1/jobs/{id}")).await.json();
    let wanted = json!({ "id": id, "user": "ann", "state": "PENDING", "name": "python3", "command": ["python3", "train.py"],
        "gpus_per_rank": 2, "labels": { "team": "vision" }, "reason_code": "NO_NODES" });
    for (key, value) in wanted.as_object().expect("keys") {
        assert_eq!(&shown[key], value, "{key} of {shown:#}");
    }
    let why = get(at, &format!("/v1/jobs/{id}/why")).await.json();
    assert_eq!((why["job"].as_u64(), why["code"].as_str()), (Some(id), Some("NO_NODES")), "{why:#}");

    for n in 0..3 {
        assert_eq!(submit(at, &format!("more-{n}"), &job()).await.status, 201);
    }
    let (mut page, mut ids) = (String::new(), Vec::new());
    loop {
        let listed = get(at, &format!("/v1/jobs?order=queue&limit=2&user=ann{page}")).await.json();
        ids.extend(listed["jobs"].as_array().expect("jobs").iter().filter_map(|job| job["id"].as_u64()));
        let Some(next) = listed["next_page"].as_str() else { break };
        page = format!("&page={next}");
    }
    assert_eq!(ids, (id..id + 4).collect::<Vec<_>>());
    assert_eq!(get(at, "/v1/jobs?user=bob").await.json()["jobs"], json!([]));

    let steer =
        async |how: &str, user: &str| ask(at, &format!("POST /v1/jobs/{id}/{how}"), &[("Ares-User", user)], "").await;
    assert_eq!(steer("hold", "ann").await.status, 204);
    assert_eq!(get(at, &format!("/v1/jobs/{id}")).await.json()["reason_code"], "HELD");
    assert_eq!(steer("cancel", "bob").await.reason(), "NOT_OWNER");
    let path = format!("/v1/jobs/{id}?wait_ms=60000");
    let (ended, cancelled) = tokio::join!(get(at, &path), steer("cancel", "ann"));
    assert_eq!((cancelled.status, ended.json()["state"].clone()), (204, json!("CANCELLED")), "{ended:?}");
    assert_eq!(steer("cancel", "ann").await.reason(), "ALREADY_ENDED");
    let waited = get(at, &format!("/v1/jobs/{}?wait_ms=1", id + 1)).await;
    assert_eq!(waited.json()["state"], "PENDING");
    let manual = ask(at, "GET /docs", &[("Host", "localhost:8123")], "").await;
    assert!(manual.text.contains(">at=http://localhost:8123 "), "the page names its own address");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pagination_lists_each_job_once_although_jobs_change_between_pages() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = replica(&dir, "first", None).await;
    let at = running.api_addr.as_str();
    for (chosen, change) in [("", "release"), ("&ended=true", "cancel")] {
        let (held, mut wanted) = (json!({ "command": ["true"], "hold": true, "name": change }), Vec::new());
        for n in 0..6 {
            wanted.insert(0, submit(at, &format!("{change}-{n}"), &held).await.json()["id"].as_u64().expect("an id"));
        }
        let (mut page, mut ids) = (String::new(), Vec::new());
        loop {
            let listed = get(at, &format!("/v1/jobs?limit=2&name={change}{chosen}{page}")).await.json();
            ids.extend(listed["jobs"].as_array().expect("jobs").iter().filter_map(|job| job["id"].as_u64()));
            // In either order, one of these jobs has been listed and the other has not.
            for id in [wanted[0], wanted[5]].into_iter().filter(|_| page.is_empty()) {
                let changed = ask(at, &format!("POST /v1/jobs/{id}/{change}"), &[("Ares-User", "ann")], "").await;
                assert_eq!(changed.status, 204);
            }
            let Some(next) = listed["next_page"].as_str() else { break };
            page = format!("&page={next}");
        }
        assert_eq!(ids, wanted, "{change}");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_validation_error_names_the_field_value_and_limit() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = replica(&dir, "first", None).await;
    let at = running.api_addr.as_str();
    for (job, status, field, what) in [
        (json!({}), 400, "command", "missing"),
        (json!({ "command": ["true"], "gpuz": 8 }), 400, "gpuz", "unknown field"),
        (json!({ "command": ["true"], "gpus": "8" }), 400, "gpus", "\"8\"; expected a value of type integer"),
        (json!({ "command": ["true"], "nodes": 5_000 }), 400, "nodes", "5000; at most 4096"),
        (json!({ "command": ["true"], "nice": 20_000 }), 400, "nice", "20000; at most 10000"),
        (
            json!({ "command": ["true"], "retry_initial_ms": 400_000 }),
            400,
            "retry_initial_ms",
            "the limit is retry_max_ms = 300000",
        ),
        (json!({ "command": ["true"], "nodelist": ["n9"] }), 404, "nodelist", "\"n9\""),
    ] {
        let refused = submit(at, field, &job).await;
        refused.reason();
        let problem = refused.json();
        let fault_entry = problem["fields"].as_array().expect("fields").iter().find(|fault| fault["field"] == field);
        let detail = fault_entry.and_then(|fault| fault["detail"].as_str()).unwrap_or_default();
        assert!(refused.status == status && detail.contains(what), "{field}: {problem:#}");
    }
    let json = ("Content-Type", "application/json");
    for (request, headers, body, status) in [
        ("POST /v1/jobs", vec![json], "{", 400),
        ("POST /v1/jobs", vec![json], "", 400),
        ("POST /v1/jobs", vec![("Content-Type", "text/plain")], "{}", 415),
        ("POST /v1/jobs", vec![json, ("Content-Encoding", "gzip")], "{}", 415),
        ("GET /v1/jobs?limit=0", vec![], "", 400),
        ("GET /v1/jobs?page=leased-x", vec![], "", 400),
        ("GET /v1/jobs/99", vec![], "", 404),
        ("GET /v1/jobs/first", vec![], "", 400),
        ("GET /v1/nodes/n1", vec![], "", 404),
        ("GET /v2/jobs", vec![], "", 404),
        ("DELETE /v1/jobs", vec![], "", 405),
        ("GET /v1/keys?prefix=results/", vec![], "", 400),
        ("GET /v1/events?prefix=results/", vec![], "", 400),
        ("GET /v1/events?prefix=/leases/&jobs=1", vec![], "", 400),
        ("GET /v1/events?from=9000000", vec![], "", 410),
        ("GET /v1/events", vec![("Last-Event-ID", "x")], "", 400),
    ] {
        let answer = ask(at, request, &headers, body).await;
        assert_eq!(answer.status, status, "{request}: {answer:?}");
        answer.reason();
    }
    // The request is rejected for its Content-Length, before any of the body is sent.
    let mut stream = TcpStream::connect(at).await.expect("it listens");
    let large = format!(
        "POST /v1/jobs HTTP/1.1\r\nHost: {at}\r\nContent-Type: application/json\r\nContent-Length: 9999999\r\n\r\n"
    );
    stream.write_all(large.as_bytes()).await.expect("sent");
    let mut first = [0; 12];
    tokio::time::timeout(SOON, stream.read_exact(&mut first)).await.expect("within time").expect("answered");
    assert_eq!(&first, b"HTTP/1.1 413");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_rejects_a_foreign_host_or_origin() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = replica(&dir, "first", None).await;
    let at = running.api_addr.as_str();
    let document = get(at, "/openapi.json").await.json();
    let own = format!("http://{at}");
    let mut routes = 0;
    for (path, methods) in document["paths"].as_object().expect("paths") {
        let path = path.replace("{id}", "1").replace("{name}", "n1");
        for method in methods.as_object().expect("methods").keys() {
            let request = format!("{} {path}", method.to_uppercase());
            for foreign in [("Host", "evil.example"), ("Origin", "http://evil.example"), ("Origin", "null")] {
                let refused = ask(at, &request, &[foreign], "").await;
                if foreign.0 == "Host" && ["/livez", "/readyz"].contains(&path.as_str()) {
                    assert_ne!(refused.status, 403, "probes may name any host");
                    continue;
                }
                assert_eq!((refused.status, refused.reason().as_str()), (403, "HTTP_REFUSED"), "{request} {foreign:?}");
                assert!(!refused.head.to_lowercase().contains("access-control"), "{refused:?}");
            }
            routes += 1;
        }
    }
    assert!(routes >= 19);
    assert_eq!(ask(at, "GET /v1/jobs", &[("Origin", own.as_str())], "").await.status, 200);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idempotency_key_creates_one_job_across_a_leader_failure() {
    let dir = tempfile::tempdir().expect("a directory");
    let leader = replica(&dir, "first", None).await;
    let (second, third) = (replica(&dir, "second", Some(&leader)).await, replica(&dir, "third", Some(&leader)).await);
    let voters = || leader.replica.members().iter().filter(|member| member.voter).count();
    until("all three vote", || voters() == 3).await;
    let (one, other) = (second.api_addr.as_str(), third.api_addr.as_str());
    let killed = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        leader.replica.abort().await;
    };
    let submitted = async {
        let mut ids = Vec::new();
        for n in 0..30 {
            let answer = submit(one, &format!("job-{n}"), &job()).await;
            assert!(matches!(answer.status, 200 | 201), "{answer:?}");
            ids.push(answer.json()["id"].as_u64().expect("an id"));
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        ids
    };
    let ((), ids) = tokio::join!(killed, submitted);
    for (n, id) in ids.iter().enumerate() {
        let again = submit(other, &format!("job-{n}"), &job()).await;
        assert_eq!((again.status, again.json()["id"].as_u64()), (200, Some(*id)), "{again:?}");
    }
    assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), 30);
    assert_eq!(get(other, "/v1/jobs").await.json()["live"], 30);
    second.replica.abort().await;
    third.replica.abort().await;
}

/// Reads `wanted` events with data. Returns the last ID and the keys.
async fn changes(at: &str, last: Option<u64>, wanted: usize) -> (u64, Vec<String>) {
    let last = last.map(|last| last.to_string());
    let headers: Vec<(&str, &str)> = last.iter().map(|last| ("Last-Event-ID", last.as_str())).collect();
    let stream = opened(at, "GET /v1/events?prefix=/jobs/", &headers, "").await;
    let (mut lines, mut id, mut keys) = (BufReader::new(stream).lines(), 0, Vec::new());
    while keys.len() < wanted {
        let line = tokio::time::timeout(SOON, lines.next_line()).await.expect("within time").expect("read");
        let line = line.expect("it goes on");
        if let Some(next) = line.strip_prefix("id: ") {
            let next = next.parse().expect("a revision");
            assert!(next >= id, "{next} behind {id}");
            id = next;
        } else if let Some(data) = line.strip_prefix("data: ") {
            let data: Value = serde_json::from_str(data).expect("JSON");
            assert_eq!(data["revision"].as_u64(), Some(id));
            let events = data["events"].as_array().expect("events").iter();
            keys.extend(events.map(|event| event["key"].as_str().expect("a key").to_owned()));
        }
    }
    (id, keys)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_stream_resumes_on_another_replica_without_gaps_or_duplicates() {
    let dir = tempfile::tempdir().expect("a directory");
    let first = replica(&dir, "first", None).await;
    let second = replica(&dir, "second", Some(&first)).await;
    let (one, other) = (first.api_addr.as_str(), second.api_addr.as_str());
    let begins = get(other, "/v1/jobs").await.json()["revision"].as_u64().expect("a revision");
    let mut wanted = Vec::new();
    let mut submitted = async |count: u64| {
        for _ in 0..count {
            let key = format!("job-{}", wanted.len());
            let id = submit(one, &key, &job()).await.json()["id"].as_u64().expect("an id");
            wanted.push(format!("/jobs/{id}"));
        }
    };
    submitted(5).await;
    let (last, mut keys) = changes(one, Some(begins), 3).await;
    submitted(5).await;
    let (last, more) = changes(other, Some(last), 4).await;
    keys.extend(more);
    let (_, more) = changes(one, Some(last), 3).await;
    keys.extend(more);
    assert_eq!(keys, wanted);

    // A stream that starts at the present sends its ID before any change.
    let stream = opened(other, "GET /v1/events", &[], "").await;
    let mut lines = BufReader::new(stream).lines();
    let first_id = async { while !lines.next_line().await.expect("read").expect("it goes on").starts_with("id: ") {} };
    tokio::time::timeout(SOON, first_id).await.expect("within time");

    run(&first, Command::Compact { rev: Revision(last) }).await;
    assert_eq!(ask(one, "GET /v1/events?from=0", &[], "").await.status, 410, "0 is the beginning, not now");
    let refused = ask(one, "GET /v1/events", &[("Last-Event-ID", "1")], "").await;
    assert_eq!((refused.status, refused.reason().as_str()), (410, "COMPACTED"));
    let listed = get(one, "/v1/keys?prefix=/jobs/&limit=4").await.json();
    assert_eq!((listed["keys"].as_array().map(Vec::len), listed["next_page"].as_str()), (Some(4), Some(&*wanted[3])));
    second.stop().await;
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secure_cluster_authenticates_http_callers() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = founded(&dir.path().join("first")).await;
    let at = running.api_addr.as_str();
    let bearer = async |name: &str, role: Role| format!("Bearer {}", token_of(&running, name, role).await.expose());
    let (alice, victor) = (bearer("alice", Role::User).await, bearer("victor", Role::Viewer).await);
    let submit = async |bearer: &str| {
        // The name that a client states does not count.
        let headers = [("Authorization", bearer), ("Content-Type", "application/json"), ("Ares-User", "root")];
        ask(at, "POST /v1/jobs", &headers, &job().to_string()).await
    };
    let id = submit(&alice).await.json()["id"].as_u64().expect("an id");
    let show = format!("GET /v1/jobs/{id}");
    let as_viewer = [("Authorization", victor.as_str())];
    let shown = ask(at, &show, &as_viewer, "").await.json();
    assert_eq!((shown["user"].as_str(), &shown["command"]), (Some("alice"), &Value::Null), "others see no command");
    let refused = submit(&victor).await;
    assert_eq!((refused.status, refused.reason().as_str()), (403, "ROLE_NEEDED"));
    let stranger = submit("Bearer ares-t-0").await;
    assert_eq!((stranger.status, stranger.reason().as_str()), (401, "LOGIN_NEEDED"));
    assert!(stranger.head.to_lowercase().contains("www-authenticate: bearer"), "{stranger:?}");
    assert_eq!(ask(at, "GET /metrics", &as_viewer, "").await.status, 200);
    // Without a token, the test's own account is used, which founded the cluster.
    assert_eq!(get(at, "/v1/jobs").await.status, 200);
    running.stop().await;
}

/// Appends to `wrong` each place where a response's keys differ from its schema.
fn compare(document: &Value, schema: &Value, answer: &Value, at: &str, wrong: &mut Vec<String>) {
    // A nullable reference is `anyOf` the reference and null.
    let schema = schema["anyOf"].get(0).unwrap_or(schema);
    let schema = match schema["$ref"].as_str() {
        Some(to) => document.pointer(to.trim_start_matches('#')).expect("it leads somewhere"),
        None => schema,
    };
    match answer {
        Value::Array(items) => items.iter().for_each(|item| compare(document, &schema["items"], item, at, wrong)),
        Value::Object(keys) => {
            let required = schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
            wrong.extend(required.filter(|key| !keys.contains_key(*key)).map(|key| format!("{at} lacks {key}")));
            for (key, answer) in keys {
                let at = format!("{at} {key}");
                match schema["properties"].get(key) {
                    Some(schema) => compare(document, schema, answer, &at, wrong),
                    None if schema["properties"].is_null() => {}
                    None => wrong.push(format!("{at} is not described")),
                }
            }
        }
        _ => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_match_the_openapi_schema() {
    let dir = tempfile::tempdir().expect("a directory");
    let running = replica(&dir, "first", None).await;
    let at = running.api_addr.as_str();
    // This succeeds only once the leader's loops run.
    assert_eq!(get(at, "/v1/nodes").await.status, 200);
    let _machine = Agent::register(&running).await;
    let id = submit(at, "one", &json!({ "command": ["true"], "items": [1, 2], "name": "n1" })).await.json()["id"]
        .to_string();
    let ahead = json!({ "nodes": ["n1"], "duration_ms": 3_600_000 });
    let service = json!({ "job": { "command": ["true"], "ready": "/" } });
    for (things, body) in
        [("tenants", json!({})), ("priorities", json!({ "value": 5 })), ("reservations", ahead), ("services", service)]
    {
        let json = [("Content-Type", "application/json")];
        let made = ask(at, &format!("PUT /v1/{things}/n1"), &json, &body.to_string()).await;
        assert_eq!(made.status, 201, "{made:?}");
    }
    let document = get(at, "/openapi.json").await.json();
    let mut wrong = Vec::new();
    for (path, methods) in document["paths"].as_object().expect("paths") {
        let schema = &methods["get"]["responses"]["200"]["content"]["application/json"]["schema"];
        // Skip the routes that need a real agent.
        if !schema.is_null() && !path.ends_with("/files") && !path.ends_with("{id}/usage") {
            let filled = path.replace("{id}", &id).replace("{name}", "n1").replace("{index}", "1");
            let answer = ask(at, &format!("GET {filled}"), &[("Ares-User", "ann")], "").await;
            assert_eq!(answer.status, 200, "{path}: {answer:?}");
            compare(&document, schema, &answer.json(), path, &mut wrong);
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    running.stop().await;
}

fn figure(text: &str, series: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

pub async fn scraped(at: &Running) -> String {
    let answer = get(&at.api_addr, "/metrics").await;
    assert!(answer.status == 200 && answer.head.contains("version=0.0.4"), "{answer:?}");
    answer.text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_leader_exports_cluster_metrics() {
    let dir = tempfile::tempdir().expect("a directory");
    let leader = replica(&dir, "first", None).await;
    let follower = replica(&dir, "second", Some(&leader)).await;
    for n in 0..3 {
        assert_eq!(submit(&follower.api_addr, &format!("job-{n}"), &job()).await.status, 201);
    }
    // This succeeds only once the leader's loops run.
    assert_eq!(get(&leader.api_addr, "/v1/nodes").await.status, 200);
    let _machine = Agent::register(&leader).await;
    let planned = async { while figure(&scraped(&leader).await, "ares_plan_seconds_count") == Some(0.0) {} };
    tokio::time::timeout(SOON, planned).await.expect("within time");
    let (text, others) = (scraped(&leader).await, scraped(&follower).await);
    for (series, value) in [
        ("ares_raft_is_leader", 1.0),
        ("ares_submissions_total", 3.0),
        ("ares_jobs{state=\"running\"}", 0.0),
        ("ares_leases", 0.0),
    ] {
        assert_eq!(figure(&text, series), Some(value), "{series} in {text}");
    }
    let sum = |name: &str| -> f64 {
        let of_name = text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('{')?.split_once("} "));
        of_name.filter_map(|(_, value)| value.parse::<f64>().ok()).sum()
    };
    assert_eq!((sum("ares_nodes"), sum("ares_pending_jobs")), (1.0, 3.0), "{text}");
    assert!(figure(&text, "ares_disk_free_bytes").is_some_and(|free| free > 0.0), "{text}");
    assert_eq!(figure(&others, "ares_raft_is_leader"), Some(0.0));
    let (open, limit) = (figure(&others, "process_open_fds"), figure(&others, "process_max_fds"));
    assert!(open > Some(3.0) && open < limit, "{others}");
    assert!(!others.contains("ares_nodes") && !others.contains("ares_pending_jobs"), "{others}");
    follower.stop().await;
    leader.stop().await;
}
