//! HTTP as other programs use it: its answers are what `-o json` prints, and curl, where it is installed, works
//! with it as the manual says.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use serde_json::{Value, json};

use crate::cluster::{Cluster, SOON, USER};
use crate::secure::token;

/// The body of an answer that has this status. `request`: such as `GET /metrics`.
pub fn ask(cluster: &Cluster, request: &str, body: &str, status: u16) -> String {
    ask_with(cluster, request, "", body, status)
}

/// `headers`: whole lines. By HTTP/1.0 a streamed answer comes without chunks.
pub fn ask_with(cluster: &Cluster, request: &str, headers: &str, body: &str, status: u16) -> String {
    let at = cluster.servers[0].as_str();
    let mut stream = TcpStream::connect(at).expect("it listens");
    stream.set_read_timeout(Some(SOON)).expect("a timeout");
    let head = format!("{request} HTTP/1.0\r\nHost: {at}\r\nAres-User: {USER}\r\n{headers}");
    let kind = format!("Content-Type: application/json\r\nContent-Length: {}\r\n", body.len());
    stream.write_all(format!("{head}{kind}\r\n{body}").as_bytes()).expect("sent");
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("a text");
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{request}: {text:?}"));
    assert!(head.starts_with(&format!("HTTP/1.0 {status} ")), "{request}: {text}");
    body.to_owned()
}

pub fn get(cluster: &Cluster, path: &str) -> Value {
    serde_json::from_str(&ask(cluster, &format!("GET {path}"), "", 200)).expect("JSON")
}

#[test]
fn answers_are_what_the_commands_print() {
    let cluster = Cluster::with_machines();
    cluster.ares(&["tenant", "create", "lab", "--guarantee", "v100:2"]).ok();
    assert_eq!(get(&cluster, "/v1/tenants")["tenants"], cluster.json(&["tenant", "list"]));
    let nodes = [get(&cluster, "/v1/nodes")["nodes"].clone(), cluster.json(&["nodes"])];
    let [told, printed] = nodes.map(|mut nodes| {
        // It goes on between the two.
        nodes.as_array_mut().expect("a list").iter_mut().for_each(|node| node["heard_ms_ago"] = Value::Null);
        nodes
    });
    assert_eq!(told, printed);

    let job = cluster.submit(&["--gpus", "2"], "true");
    cluster.until_state(&job, "SUCCEEDED");
    let mut printed = cluster.json(&["show", &job]);
    // Where the output lies is asked of the machine.
    printed.as_object_mut().expect("keys").retain(|key, _| !["output", "usage"].contains(&key.as_str()));
    assert_eq!(get(&cluster, &format!("/v1/jobs/{job}")), printed);

    // What a submission leaves out means the same.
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

/// False, loudly, on a machine without the program.
pub fn has(program: &str, package: &str) -> bool {
    let found = Command::new(program).arg("--version").output();
    if let Err(error) = &found {
        eprintln!("SKIPPED: {program} does not start ({error}); the package {package} has it");
    }
    found.is_ok()
}

#[test]
fn curl_reaches_a_secure_cluster_by_both_versions_of_http() {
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
fn a_submission_that_can_not_do_what_it_means_is_refused_and_a_repeated_one_has_its_revision() {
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
