//! HTTP as other programs use it: its answers are what `-o json` prints, and curl, where it is installed, works
//! with it as the manual says.

use std::process::Command;

use serde_json::{Value, json};
use test_cluster::http::{self, Response};

use crate::harness::{Cluster, USER};
use crate::security::authentication::token;

/// The body of an answer that has this status. `request`: such as `GET /metrics`.
pub fn ask(cluster: &Cluster, request: &str, body: &str, status: u16) -> String {
    ask_with(cluster, request, "", body, status)
}

/// `headers`: whole lines. By HTTP/1.0 a streamed answer comes without chunks.
pub fn ask_with(cluster: &Cluster, request: &str, headers: &str, body: &str, status: u16) -> String {
    let response = send_json(&cluster.servers[0], &format!("{request} HTTP/1.0"), headers, body);
    assert!(response.head.starts_with(&format!("HTTP/1.0 {status} ")), "{request}: {response:?}");
    response.body
}

/// Sends a JSON request as the test user. `headers` has one additional header per line.
pub fn send_json(address: &str, request_line: &str, headers: &str, body: &str) -> Response {
    let headers = format!("Ares-User: {USER}\r\n{headers}Content-Type: application/json");
    http::send(address, request_line, &headers.lines().collect::<Vec<_>>(), body)
}

pub fn get(cluster: &Cluster, path: &str) -> Value {
    serde_json::from_str(&ask(cluster, &format!("GET {path}"), "", 200)).expect("JSON")
}

#[test]
fn http_responses_match_the_json_output_of_the_cli() {
    let cluster = Cluster::with_nodes();
    cluster.ares(&["tenant", "create", "lab", "--guarantee", "v100:2"]).ok();
    assert_eq!(get(&cluster, "/v1/tenants")["tenants"], cluster.json(&["tenant", "list"]));
    let figures = ask(&cluster, "GET /metrics", "", 200);
    assert!(figures.contains("ares_jobs_submitted_total{tenant=\"lab\"} 0\n"), "before its first job: {figures}");
    let nodes = [get(&cluster, "/v1/nodes")["nodes"].clone(), cluster.json(&["nodes"])];
    let [served, printed] = nodes.map(|mut nodes| {
        // A heartbeat can arrive between the two requests.
        for node in nodes.as_array_mut().expect("a list") {
            node["heard_ms_ago"] = Value::Null;
            node["measured"] = Value::Null;
        }
        nodes
    });
    assert_eq!(served, printed);

    let job = cluster.submit(&["--gpus", "2"], "true");
    cluster.until_state(&job, "SUCCEEDED");
    let mut printed = cluster.json(&["show", &job]);
    // The CLI fetches these keys from the node.
    printed.as_object_mut().expect("keys").retain(|key, _| !["output", "usage", "steps"].contains(&key.as_str()));
    assert_eq!(get(&cluster, &format!("/v1/jobs/{job}")), printed);

    // Both interfaces have the same defaults.
    let typed = cluster.ares(&["submit", "--hold", "--", "true"]).ok().out;
    let body = json!({ "command": ["true"], "hold": true }).to_string();
    let sent: Value = serde_json::from_str(&ask(&cluster, "POST /v1/jobs", &body, 201)).expect("JSON");
    let [typed, sent] = [typed.trim_end().to_owned(), sent["id"].to_string()].map(|job| {
        let mut shown = get(&cluster, &format!("/v1/jobs/{job}"));
        let own = ["id", "request_id", "create_revision", "mod_revision", "submitted"];
        own.into_iter().for_each(|key| assert!(!std::mem::take(&mut shown[key]).is_null(), "{key}"));
        shown
    });
    assert_eq!(sent, typed);
}

/// Reports the test as skipped and returns false if the program is missing.
pub fn has(program: &str, package: &str) -> bool {
    let found = Command::new(program).arg("--version").output();
    if let Err(error) = &found {
        eprintln!("SKIPPED: {program} does not start ({error}); the package {package} has it");
    }
    found.is_ok()
}

#[test]
fn curl_reaches_a_secure_cluster_over_http1_and_http2() {
    if !has("curl", "curl") {
        return;
    }
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let (url, bearer) = (format!("https://{}/v1/jobs", cluster.servers[0]), token(&cluster, "alice"));
    let job = json!({ "command": ["true"], "hold": true }).to_string();
    for (flag, version) in [("--http1.1", "1.1"), ("--http2", "2")] {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--fail", "--insecure", flag, "--write-out", "%{http_version}"]);
        curl.args([
            "--header",
            &format!("Authorization: Bearer {bearer}"),
            "--header",
            "Content-Type: application/json",
        ]);
        let answer = curl.args(["--data", &job, &url]).output().expect("it ends");
        let text = String::from_utf8_lossy(&answer.stdout);
        let (document, used) = text.split_once('\n').unwrap_or_else(|| panic!("{answer:?}"));
        let id = serde_json::from_str::<Value>(document).expect("JSON")["id"].to_string();
        assert_eq!((used, cluster.json(&["show", &id])["user"].as_str()), (version, Some("alice")));
    }
}

#[test]
fn a_retried_http_submission_returns_the_original_revision() {
    let cluster = Cluster::start();
    for (field, value) in [("array", "[]"), ("directory", "\"data\"")] {
        let refusal = ask(&cluster, "POST /v1/jobs", &format!(r#"{{"command": ["true"], "{field}": {value}}}"#), 400);
        assert!(refusal.contains(&format!(r#""field":"{field}""#)), "{refusal}");
    }
    let revision = |status| {
        let answer = ask_with(&cluster, "POST /v1/jobs", "Idempotency-Key: k\r\n", r#"{"command": ["true"]}"#, status);
        serde_json::from_str::<Value>(&answer).expect("JSON")["revision"].clone()
    };
    let first = revision(201);
    cluster.submit(&["--hold"], "true");
    assert_eq!(revision(200), first, "events from there on tell how the job ends");
}

fn post(cluster: &Cluster, path: &str, body: Value, status: u16) -> Value {
    serde_json::from_str(&ask(cluster, &format!("POST {path}"), &body.to_string(), status)).expect("JSON")
}

/// The ids of a list, the lowest first.
fn listed(cluster: &Cluster, query: &str) -> Vec<u64> {
    let (mut ids, mut page) = (Vec::new(), String::new());
    loop {
        let answer = get(cluster, &format!("/v1/jobs?{query}&page={page}"));
        ids.extend(answer["jobs"].as_array().expect("a list").iter().filter_map(|job| job["id"].as_u64()));
        let Some(next) = answer["next_page"].as_str() else { break };
        page = next.to_owned();
    }
    ids.sort_unstable();
    ids
}

#[test]
fn a_sweep_can_be_read_filtered_and_resubmitted_over_http() {
    let cluster = Cluster::with_nodes();
    let id = |job: Value| post(&cluster, "/v1/jobs", job, 201)["id"].as_u64().expect("an id");
    let sweep = id(json!({
        "command": ["sh", "-c", "test $ARES_TASK_INDEX != 1"],
        "items": [{ "lr": 0.1 }, { "lr": 0.01 }, "last"],
        "labels": { "run": "r7", "stage": "fit" },
        "retries": 0,
        "hold": true,
    }));
    let other = id(json!({ "command": ["true"], "labels": { "run": "r8" }, "hold": true }));
    let item = |array: &Value| get(&cluster, &format!("/v1/jobs/{array}/tasks/1"))["array"]["item"].clone();
    assert_eq!(item(&sweep.into()), json!({ "lr": 0.01 }), "before its start");
    ask(&cluster, &format!("POST /v1/jobs/{sweep}/release"), "", 204);
    cluster.until_state(&sweep.to_string(), "FAILED");
    assert_eq!(cluster.json(&["show", &format!("{sweep}_2")])["array"]["item"], "last");
    let failed = get(&cluster, &format!("/v1/jobs?state=FAILED&jobs={}", sweep + 2));
    assert_eq!(failed["jobs"][0]["array"]["item"], json!({ "lr": 0.01 }), "in a list");

    let ended = get(&cluster, &format!("/v1/jobs/{sweep}"))["ended"].as_str().expect("a time").to_owned();
    for (query, wanted) in [
        ("label=run", vec![other]),
        ("label=run=r*&ended=true&whole=true&mine=true", vec![sweep, other]),
        ("label=run=r7&label=stage&ended=true", (sweep..sweep + 4).collect()),
        ("label=run=r8&label=stage&ended=true", vec![]),
        ("state=PENDING,FAILED", vec![sweep, sweep + 2, other]),
        (format!("since={ended}&whole=true").as_str(), vec![sweep]),
        (format!("until={ended}&whole=true").as_str(), vec![]),
        ("since=2020-01-01&until=2100-01-01T00:00:00+01:00&whole=True", vec![sweep]),
        ("since=2100-01-01T00:00:00Z&state=FAILED&state=PENDING", vec![other]),
    ] {
        assert_eq!(listed(&cluster, query), wanted, "{query}");
    }

    let again = format!("/v1/jobs/{sweep}/resubmit");
    let once = |status| {
        let (body, key) = (r#"{"failed": true, "limit_ms": 60000, "afresh": true}"#, "Idempotency-Key: again\r\n");
        serde_json::from_str::<Value>(&ask_with(&cluster, &format!("POST {again}"), key, body, status)).expect("JSON")
    };
    let new = once(201);
    assert_eq!(once(200), new);
    let shown = get(&cluster, &format!("/v1/jobs/{}", new["submitted"][0]));
    assert_eq!(
        [&shown["again_of"], &shown["array"]["tasks"], &shown["limit_ms"]],
        [&json!(sweep), &json!(1), &json!(60_000)]
    );
    assert_eq!(item(&shown["id"]), json!({ "lr": 0.01 }));
    for none in [json!({ "cancelled": true }), json!({ "failed": true, "indexes": [[2, 9]] })] {
        assert_eq!(post(&cluster, &again, none, 200), json!({ "submitted": [] }));
    }
    ask(&cluster, &format!("POST /v1/jobs/{}/resubmit", sweep + 1), "", 201);
    assert_eq!(post(&cluster, &format!("/v1/jobs/{other}/resubmit"), json!({}), 409)["reason"], "CONFLICT");
    let late = post(&cluster, &format!("/v1/jobs/{sweep}/update"), json!({ "nice": 1 }), 409);
    assert!(late["advice"].as_str().is_some_and(|advice| advice.contains("/resubmit")), "{late}");

    // Each 64 ranges of tasks take an array.
    let wide = id(json!({ "command": ["true"], "array": [[0, 199]], "hold": true }));
    // Releases up to 0.5.0 ignored the body of these requests.
    ask(&cluster, &format!("POST /v1/jobs/{wide}/cancel"), "by=a+script", 204);
    let even: Vec<_> = (0..100).map(|n| (2 * n, 2 * n)).collect();
    let body = json!({ "indexes": even, "after": [{ "kind": "afterok", "job": other }] });
    let new = post(&cluster, &format!("/v1/jobs/{wide}/resubmit"), body, 201);
    let tasks = |id: &Value| get(&cluster, &format!("/v1/jobs/{id}"))["array"]["tasks"].clone();
    assert_eq!(new["submitted"].as_array().expect("ids").iter().map(tasks).collect::<Vec<_>>(), [64, 36]);
}

#[test]
fn http_update_changes_a_job_and_errors_name_the_request_field() {
    let cluster = Cluster::start();
    let id = |job: Value| post(&cluster, "/v1/jobs", job, 201)["id"].clone();
    let parent = id(json!({ "command": ["true"], "hold": true }));
    let job = id(json!({ "command": ["true"], "gpus": 2.0, "array": [[0, 9]] }));
    let (path, after) = (format!("/v1/jobs/{job}/update"), json!([{ "kind": "afterok", "job": parent }]));
    let mut changes =
        json!({ "limit_ms": 60_000, "priority": -2, "mem_mib_per_rank": 512, "after": after, "labels": { "a": "b" } });
    let wanted = changes.clone();
    (changes["gpus"], changes["array_limit"]) = (4.into(), 2.into());
    assert_eq!(post(&cluster, &path, changes, 200)["id"], job);
    let shown = get(&cluster, &format!("/v1/jobs/{job}"));
    wanted.as_object().expect("keys").iter().for_each(|(key, value)| assert_eq!(&shown[key], value, "{key}"));
    assert_eq!(shown["gpus_per_rank"], 4);

    // The cluster takes a submission at the bounds that the document names.
    let document = get(&cluster, "/openapi.json");
    let fields = document["components"]["schemas"]["Submission"]["properties"].as_object().expect("fields");
    // The bounds of these depend on other fields.
    let is_alone = |name: &str| !["gpus", "gpus_per_rank", "array_limit", "return_after_ms"].contains(&name);
    for (name, field) in fields.iter().filter(|(name, field)| field["type"] == "integer" && is_alone(name)) {
        for bound in ["minimum", "maximum"] {
            let mut job = json!({ "command": ["a"], "lease_ttl_ms": 86_400_000, "retry_max_ms": 604_800_000, "retry_initial_ms": 1 });
            job["gpus"] = u8::from(name == "min_gpu_mem_mib").into();
            job[name] = field[bound].clone();
            post(&cluster, "/v1/preview", job, 200);
        }
    }

    let path = path.as_str();
    for (path, body, status, field, part) in [
        (path, json!({}), 400, "body", "nothing to change"),
        (path, json!({ "gpu": 1 }), 400, "gpu", "did you mean gpus?"),
        (path, json!({ "priority_class": "nope" }), 404, "priority_class", "nope"),
        ("/v1/jobs", json!({ "command": ["a"], "gpus": 100_000 }), 400, "gpus", "100000"),
        ("/v1/jobs", json!({ "command": ["a\0b"] }), 400, "command", "NUL"),
        ("/v1/jobs", json!({ "command": ["a"], "script": "\0" }), 400, "script", "NUL"),
        ("/v1/jobs", json!({ "command": ["a", "x".repeat(300_000)] }), 400, "command", "the limit is 262144"),
        ("/v1/jobs", json!({ "command": ["a"], "items": ["x".repeat(300_000)] }), 400, "items", "the limit is 262144"),
        ("/v1/jobs", json!({ "command": ["a"], "labels": { "a": "x".repeat(200) } }), 400, "labels", "200 bytes"),
        ("/v1/jobs", json!({ "command": ["a"], "array_limit": 2 }), 400, "array_limit", "requires array"),
        (
            "/v1/jobs",
            json!({ "command": ["a"], "deadline": "2020-01-01T00:00:00Z" }),
            400,
            "deadline",
            "is 2020-01-01T",
        ),
    ] {
        let refusal = post(&cluster, path, body, status);
        let wrong = &refusal["fields"][0];
        assert!(wrong["field"] == field && wrong["detail"].as_str().is_some_and(|it| it.contains(part)), "{refusal}");
        assert!(!refusal.to_string().contains("may run 0"), "{refusal}");
    }
}
