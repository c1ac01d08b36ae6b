//! The routes of HTTP that take real agents, and those of operators.

use serde_json::{Value, json};

use crate::api::http::{ask, ask_with, get};
use crate::harness::Cluster;
use crate::security::authentication::token;

fn sent(cluster: &Cluster, request: &str, body: &Value, status: u16) -> Value {
    serde_json::from_str(&ask(cluster, request, &body.to_string(), status)).unwrap_or_default()
}

/// The first wrong field of a refusal, as `field: what`.
fn refused(cluster: &Cluster, request: &str, body: &Value, status: u16) -> String {
    let problem = sent(cluster, request, body, status);
    let text_of = |key: &str| problem["fields"][0][key].as_str().unwrap_or_else(|| panic!("{problem:#}"));
    format!("{}: {}", text_of("field"), text_of("detail"))
}

#[test]
fn logs_files_and_tasks_are_served_over_http_by_a_replica() {
    let mut cluster = Cluster::with_nodes();
    let script = "echo try $ARES_ATTEMPT rank $RANK; [ $ARES_ATTEMPT = 2 ] || exit 1; \
                  mkdir -p d/e; echo model >'d/a b'; ln -sf /etc/hostname out";
    let twice = json!({ "command": ["sh", "-c", script], "retry_initial_ms": 10, "nodelist": ["cores"], "hold": true });
    let job = format!("/v1/jobs/{}", sent(&cluster, "POST /v1/jobs", &twice, 201)["id"]);
    let early = ask(&cluster, &format!("GET {job}/logs"), "", 404);
    assert!(early.contains("has not started") && early.contains("follow=true waits"), "{early}");
    ask(&cluster, &format!("POST {job}/release"), "", 204);
    // A client resumes after its last event, and continues through later attempts.
    let resumed = "Accept: text/event-stream\r\nLast-Event-ID: 1-4\r\n";
    let events = ask_with(&cluster, &format!("GET {job}/logs?follow=true"), resumed, "", 200);
    let data = events.lines().filter_map(|line| serde_json::from_str::<Value>(line.strip_prefix("data: ")?).ok());
    let text: String = data.filter_map(|data| Some(data["text"].as_str()?.to_owned())).collect();
    assert_eq!(text, "1 rank 0\ntry 2 rank 0\n", "{events}");
    assert!(events.contains("id: 2-13\n") && events.ends_with("event: end\ndata: {}\n\n"), "{events}");
    for (query, wanted) in
        [("", "try 2 rank 0\n"), ("attempt=1&follow=true", "try 1 rank 0\n"), ("tail=2", "0\n"), ("offset=99", "")]
    {
        assert_eq!(ask(&cluster, &format!("GET {job}/logs?{query}"), "", 200), wanted, "{query}");
    }

    assert_eq!(get(&cluster, &format!("{job}/files"))["files"][0]["path"], "d/a b");
    assert_eq!(ask(&cluster, &format!("GET {job}/files/d/a%20b"), "", 200), "model\n");
    ask(&cluster, &format!("GET {job}/logs?attempt=1&task=7&follow=true"), "", 404);
    for (route, status, wanted) in [
        ("logs?rank=1", 404, "rank: 1; job 1 has 0 to 0"),
        ("logs?attempt=3&follow=true", 404, "attempt: 3; job 1 has 1 to 2"),
        ("logs?tail=1g", 400, "tail: \"1g\"; expected a positive"),
        ("files/d", 400, "path: \"d\" is a directory"),
        ("files/d/e", 400, "path: \"d/e\" is a directory"),
        ("files/out", 400, "path: out is outside"),
        ("files/..%2Fpart", 400, "path: ../part is outside"),
        ("tasks", 404, "id: 1; that job is not an array"),
    ] {
        let refusal = refused(&cluster, &format!("GET {job}/{route}"), &Value::Null, status);
        assert!(refusal.starts_with(wanted), "{route}: {refusal}");
    }

    // Neither number survives inexact parsing as a double.
    let (lr, seed) = ("1.8851465981286194e-05", "243799254704924441050048792905230269161");
    let item = format!("{{\"lr\": {lr},\r\n\"seed\": {seed}}}");
    let sweep = format!(r#"{{"command": ["echo"], "items": ["a\nb", {item}, 3], "hold": true}}"#);
    let answer: Value = serde_json::from_str(&ask(&cluster, "POST /v1/jobs", &sweep, 201)).expect("JSON");
    let id = answer["id"].as_u64().expect("an id");
    let array = format!("/v1/jobs/{id}");
    sent(&cluster, &format!("POST {array}/cancel-tasks"), &json!({ "indexes": [[2, 2]] }), 204);
    ask(&cluster, &format!("POST {array}/release"), "", 204);
    cluster.until_state(&id.to_string(), "CANCELLED");
    assert_eq!(get(&cluster, &format!("{array}/tasks?outcome=SUCCEEDED"))["indexes"], json!([[0, 1]]));
    for (index, wanted) in [(0, "a\nb\n".to_owned()), (1, format!("--lr={lr} --seed={seed}\n"))] {
        let task = get(&cluster, &format!("{array}/tasks/{index}"));
        assert_eq!(ask(&cluster, &format!("GET /v1/jobs/{}/logs", task["id"]), "", 200), wanted);
    }
    let whole = refused(&cluster, &format!("GET {array}/logs"), &Value::Null, 404);
    assert!(whole.contains(&format!("start at job {}", id + 1)), "{whole}");
    let again = sent(&cluster, &format!("POST {array}/resubmit"), &json!({ "indexes": [[1, 1]] }), 201);
    for task in [format!("{id}_1"), format!("{}_1", again["submitted"][0])] {
        let shown = cluster.json(&["show", &task]);
        assert_eq!(shown["array"]["item_json"], item.replace("\r\n", "  "));
        assert_eq!(shown["array"]["item"]["lr"].as_f64(), lr.parse().ok());
    }
    let listed = get(&cluster, &format!("/v1/jobs?jobs={id}&state=SUCCEEDED"));
    assert_eq!(listed["jobs"].as_array().map(Vec::len), Some(2), "{listed:#}");

    cluster.kill_agent("cores");
    assert!(ask(&cluster, &format!("GET {job}/logs"), "", 503).contains("the agent on node cores"));
}

#[test]
fn a_secure_http_api_denies_job_output_and_tenant_changes_to_other_users() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.agent("cores", &[]);
    let job = cluster.submit(&[], "echo secret | tee file");
    cluster.until_state(&job, "SUCCEEDED");
    let stranger = format!("Authorization: Bearer {}\r\n", token(&cluster, "alice"));
    for route in ["logs", "logs?follow=true", "files", "files/file"] {
        let request = format!("GET /v1/jobs/{job}/{route}");
        assert!(ask(&cluster, &request, "", 200).contains(if route == "files" { "\"file\"" } else { "secret\n" }));
        assert!(ask_with(&cluster, &request, &stranger, "", 403).contains("NOT_OWNER"));
    }
    assert!(ask_with(&cluster, "PUT /v1/tenants/lab", &stranger, "{}", 403).contains("ROLE_NEEDED"));
}

#[test]
fn admin_changes_over_http_are_visible_in_the_cli() {
    let cluster = Cluster::with_nodes();
    let lab = json!({ "weight": 3, "guaranteed": { "v100": 2 }, "limit_gpus": 4 }).to_string();
    // The same key again, though the tenant is there by then.
    for status in [201, 200] {
        ask_with(&cluster, "PUT /v1/tenants/lab", "Idempotency-Key: one\r\n", &lab, status);
    }
    let changed = sent(&cluster, "PUT /v1/tenants/lab", &json!({ "limit_gpus": null }), 200);
    assert_eq!((&changed["weight"], &changed["limit_gpus"]), (&json!(3), &Value::Null));
    sent(&cluster, "PUT /v1/priorities/high", &json!({ "value": 9, "tenants": ["lab"] }), 201);
    let window = json!({ "nodes": ["gpus"], "duration_ms": 3_600_000, "maintenance": true });
    assert_eq!(sent(&cluster, "PUT /v1/reservations/care", &window, 201)["nodes"], json!(["gpus"]));
    sent(&cluster, "PUT /v1/reservations/care", &window, 409);
    let update = "POST /v1/reservations/care/update";
    let longer = sent(&cluster, update, &json!({ "duration_ms": 7_200_000 }), 200);
    assert_eq!((&longer["duration_ms"], &longer["maintenance"]), (&json!(7_200_000), &json!(true)));
    let explained = sent(&cluster, update, &json!({ "reason": "a fan" }), 200);
    assert_eq!((&explained["reason"], &explained["end"]), (&json!("a fan"), &longer["end"]));
    assert_eq!(sent(&cluster, "PUT /v1/reservations/care", &explained, 200), explained);
    sent(&cluster, update, &json!({ "duration": "3h" }), 400);
    sent(&cluster, "POST /v1/reservations/absent/update", &json!({ "requeue": true }), 404);
    sent(&cluster, "PUT /v1/reservations/overlapping", &window, 409);
    let held = sent(&cluster, "POST /v1/jobs", &json!({ "command": ["true"], "hold": true }), 201)["id"].to_string();
    let options = json!({ "name": "moved", "tenant": "lab", "retries": 7, "exclude": ["gpus"] });
    sent(&cluster, &format!("POST /v1/jobs/{held}/update"), &options, 200);
    let job = get(&cluster, &format!("/v1/jobs/{held}"));
    options.as_object().expect("an object").iter().for_each(|(key, value)| assert_eq!(&job[key], value, "{key}"));
    sent(&cluster, &format!("POST /v1/jobs/{held}/update"), &json!({ "command": ["false"] }), 400);
    cluster.ares(&["cancel", &held]).ok();
    let policy = sent(&cluster, "PUT /v1/policy", &json!({ "order": "fifo", "max_priority": 5 }), 200);
    assert_eq!((&policy["order"], &policy), (&json!("fifo"), &cluster.json(&["policy", "show"])));
    assert_eq!(get(&cluster, "/v1/priorities")["priorities"], cluster.json(&["priority", "list"]));

    for path in ["policy", "tenants/lab", "priorities/high", "reservations/care"] {
        let saved = get(&cluster, &format!("/v1/{path}"));
        assert_eq!(sent(&cluster, &format!("PUT /v1/{path}"), &saved, 200), saved);
    }
    let saved = get(&cluster, "/v1/tenants/lab");
    let mut edited = saved.clone();
    edited["idle"]["mode"] = json!("warn");
    edited["start_within_ms"] = json!(60_000);
    let edited = sent(&cluster, "PUT /v1/tenants/lab", &edited, 200);
    assert_eq!((&edited["idle"]["mode"], &edited["start_within_ms"]), (&json!("warn"), &json!(60_000)));
    assert_eq!(sent(&cluster, "PUT /v1/tenants/lab", &saved, 200), saved);

    for (request, body, wanted) in [
        ("PUT /v1/tenants/lab", json!({ "weight": 0 }), "weight: 0; at least 1"),
        ("PUT /v1/tenants/lab", json!({ "wieght": 1 }), "wieght: "),
        ("PUT /v1/policy", json!({ "min_run": "1m" }), "min_run: "),
        ("PUT /v1/tenants/lab!", json!({}), "name: \"lab!\"; expected 1 to 64 characters"),
        ("PUT /v1/policy", json!({ "reservations": 65 }), "reservations: is 65, the limit is 64"),
        ("PUT /v1/reservations/old", json!({ "start": "2001-01-01T00:00:00Z", "duration_ms": 5_000 }), "start: "),
    ] {
        let refusal = refused(&cluster, request, &body, 400);
        assert!(refusal.starts_with(wanted), "{request}: {refusal}");
    }
    let long = format!("Idempotency-Key: {}\r\n", "k".repeat(201));
    assert!(ask_with(&cluster, "PUT /v1/policy", &long, "{}", 400).contains("201 characters; at most 200"));
    for thing in ["reservations/care", "priorities/high", "tenants/lab"] {
        ask(&cluster, &format!("DELETE /v1/{thing}"), "", 204);
        ask(&cluster, &format!("GET /v1/{thing}"), "", 404);
    }

    sent(&cluster, "POST /v1/nodes/cores/drain", &json!({ "reason": "a fan" }), 204);
    assert_eq!(get(&cluster, "/v1/nodes/cores")["reason"], "a fan");
    ask(&cluster, "POST /v1/nodes/cores/resume", "", 204);
    assert_eq!(get(&cluster, "/v1/nodes/cores")["state"], "READY");
    assert_eq!(get(&cluster, "/version")["version"], env!("CARGO_PKG_VERSION"));
    // A single replica hears no other, however long it is idle: /readyz and an alert go by this figure.
    assert!(ask(&cluster, "GET /metrics", "", 200).contains("\nares_raft_quorum_silent_seconds 0\n"));
    assert!(ask(&cluster, "GET /docs", "", 200).contains("PUT /v1/tenants/{name}"));
    assert!(ask_with(&cluster, "GET /v1/jobs", "Ares-Cluster: 00\r\n", "", 409).contains("CLUSTER_MISMATCH"));
}

#[test]
fn jobs_and_tasks_can_be_killed() {
    let cluster = Cluster::start();
    let job = cluster.submit(&["--hold", "--array", "0-3"], "true");
    let response = sent(&cluster, &format!("POST /v1/jobs/{job}/kill-tasks"), &json!({ "indexes": [[2, 2]] }), 200);
    assert_eq!(response, json!({ "warning": null }));
    ask(&cluster, &format!("POST /v1/jobs/{job}/kill"), "", 200);
    cluster.until_state(&job, "CANCELLED");
}
