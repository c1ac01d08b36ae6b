//! Inputs, children and removals over HTTP.

use serde_json::{Value, json};

use crate::api::http::{ask, ask_with, get};
use crate::harness::Cluster;

fn parsed(body: &str) -> Value {
    serde_json::from_str(body).expect("JSON")
}

#[test]
fn files_are_pinned_once_and_removed_by_filters() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    cluster.until_ready(1);
    let source = cluster.submit(&["--name=source"], "mkdir out; echo weights >out/model; echo saved; sleep 600");
    cluster.until("the file is written", |it| it.ares(&["logs", &source]).out == "saved\n");
    let id: u64 = source.parse().unwrap();

    let input = json!({ "job": id, "path": "out", "now": true, "read_only": true });
    let reader = json!({ "command": ["cat", "out/model"], "inputs": [input] });
    let child = json!({ "command": ["cat", "model"], "parent": { "job": id, "root": "/w", "directory": "out" } });
    for (key, job) in [("reader", reader), ("child", child)] {
        ask(&cluster, "POST /v1/preview", &job.to_string(), 200);
        let header = format!("Idempotency-Key: {key}\r\n");
        let submit = |status| parsed(&ask_with(&cluster, "POST /v1/jobs", &header, &job.to_string(), status));
        let submitted = submit(201)["id"].to_string();
        assert_eq!(submit(200)["id"].to_string(), submitted);
        cluster.until_state(&submitted, "SUCCEEDED");
        assert_eq!(cluster.ares(&["logs", &submitted]).ok().out, "weights\n");
        assert_eq!(get(&cluster, &format!("/v1/jobs/{submitted}"))["inputs"][0]["now"], true);
    }

    ask(&cluster, "DELETE /v1/files", "", 400);
    ask(&cluster, "DELETE /v1/files?state=RUNNING", "", 400);
    assert_eq!(parsed(&ask(&cluster, "DELETE /v1/files?name=source", "", 200))["removed"], json!([]));
    cluster.ares(&["cancel", &source]).ok();
    cluster.until_state(&source, "CANCELLED");
    let removal = parsed(&ask(&cluster, "DELETE /v1/files?name=source", "", 200));
    assert_eq!([&removal["removed"], &removal["kept"], &removal["deleting"]], [&json!([id]), &json!([]), &json!([])]);
}

#[test]
fn contradictory_inputs_and_parents_are_refused_by_their_field() {
    let cluster = Cluster::start();
    let array: u64 = cluster.submit(&["--array=0-1"], "true").parse().unwrap();
    let same_index = json!([{ "job": array, "path": "out", "same_index": true }]);
    for (mut job, field) in [
        (json!({ "inputs": [{ "job": array, "path": "out", "now": true }] }), "inputs"),
        (json!({ "inputs": [{ "job": array, "path": ".", "read_only": true }] }), "inputs"),
        (json!({ "inputs": same_index }), "inputs"),
        (json!({ "inputs": same_index, "array": [[1, 2]] }), "inputs"),
        (json!({ "parent": { "job": array, "root": "/w" }, "directory": "/w" }), "parent"),
    ] {
        job["command"] = json!(["true"]);
        assert_eq!(
            parsed(&ask(&cluster, "POST /v1/jobs", &job.to_string(), 400))["fields"][0]["field"],
            field,
            "{job}"
        );
    }
    let job = json!({ "command": ["true"], "inputs": same_index, "array": [[1, 1]], "persist": "" });
    let id = parsed(&ask(&cluster, "POST /v1/jobs", &job.to_string(), 201))["id"].to_string();
    let shown = get(&cluster, &format!("/v1/jobs/{id}"));
    assert_eq!([&shown["inputs"][0]["index"], &shown["persist"]], [&json!(1), &json!(null)]);
}
