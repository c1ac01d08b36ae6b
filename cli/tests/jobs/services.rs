//! Services, from a caller's request to the backend. `jepsen-style-tests/scenarios/serving` adds a real model and faults.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::{fs, thread};

use serde_json::Value;
use test_cluster::http::{self, Response};

use crate::harness::{Cluster, account, run};

const BACKEND: &str = include_str!("../../../jepsen-style-tests/scenarios/serving/stub_server.py");
/// Prints the response to a GET of the URL in its argument, sent with the job's pass.
const JOB_CALLER: &str = r#"
import os, sys, urllib.request as http
headers = {"Authorization": "Bearer " + open(os.environ["ARES_TOKEN_FILE"]).read().strip()}
print(http.urlopen(http.Request(sys.argv[1], headers=headers)).read().decode())"#;

fn deploy(cluster: &Cluster, name: &str, options: &[&str], program: &str) {
    let command = ["--", "python3", "-c", program];
    cluster.ares(&[&["service", "deploy", name, "--ready=/health"], options, &command].concat()).ok();
}

fn show(cluster: &Cluster, name: &str) -> Value {
    cluster.json(&["service", "show", name])
}

/// The service listener of the first replica. Even a secure one accepts plaintext from its own host.
fn listener(cluster: &Cluster) -> String {
    cluster.service_url(0).split_once("://").expect("a URL").1.to_owned()
}

fn get(address: &str, path: &str, headers: &[&str]) -> Response {
    http::send(address, &format!("GET {path} HTTP/1.0"), headers, "")
}

/// The request as the backend saw it. Checks that no credential passed in either direction.
#[track_caller]
fn received(response: Response) -> Value {
    let response = response.expect_status(200);
    let request: Value = serde_json::from_str(&response.body).expect("JSON");
    let headers = request["headers"].as_object().expect("the headers");
    assert!(!headers.contains_key("authorization") && !headers.contains_key("cookie"), "{response:?}");
    assert!(!response.head.to_lowercase().contains("set-cookie"), "{response:?}");
    request
}

/// Starts `ares forward`, and returns its local address.
fn forward(cluster: &mut Cluster, name: &str) -> String {
    cluster.run_agent("forward", cluster.command(&["forward", name, "0"]));
    let address = || {
        let log = fs::read_to_string(cluster.path("forward.log")).ok()?;
        Some(log.split_once("Forwarding ")?.1.split_once(' ')?.0.to_owned())
    };
    cluster.until("the port is forwarded", |_| address().is_some());
    address().expect("an address")
}

#[test]
fn a_service_keeps_its_instance_until_a_new_deployment_is_ready() {
    let cluster = Cluster::with_gpu_node();
    let (address, loading) = (listener(&cluster), cluster.path("loading"));
    let call = || get(&address, "/chat/v1/models?limit=1", &[]);

    let submitted = cluster.submit(&["--hold"], "true");
    deploy(&cluster, "chat", &[], "raise SystemExit('no such model')");
    call().expect_status(503).header("retry-after").parse::<u32>().expect("seconds");
    cluster.ares(&["logs", "chat"]).ok().shows(&["no such model"]);
    cluster.ares(&["logs", "chat", "--task", "0"]).refused(2, &["--task"]);
    cluster.ares(&["forward", "chat", "8000", "--rank", "1"]).refused(2, &["--rank"]);

    fs::write(&loading, "").expect("written");
    deploy(&cluster, "chat", &["--gpus=1", &format!("--env=LOADING={}", loading.display())], BACKEND);
    let first = thread::scope(|scope| {
        let held = scope.spawn(call);
        cluster.until("a probe is rejected", |cluster| cluster.ares(&["logs", "chat"]).out.contains(" 503 "));
        assert_eq!(cluster.json(&["why", "chat"])["state"], "STARTING");
        fs::remove_file(&loading).expect("removed");
        received(held.join().expect("a response"))
    });
    assert_eq!(first["path"], "/v1/models?limit=1");

    deploy(&cluster, "chat", &[], "raise SystemExit(1)");
    cluster.until("the deployment fails", |cluster| {
        let has_failed = !show(cluster, "chat")["failure"].is_null();
        assert_eq!(received(call())["job"], first["job"]);
        has_failed
    });
    deploy(&cluster, "chat", &[], BACKEND);
    cluster.until("a new instance responds", |_| received(call())["job"] != first["job"]);
    cluster.until_state(&first["job"].to_string(), "CANCELLED");

    let second = received(call())["job"].to_string();
    assert_eq!(cluster.json(&["show", "last"])["id"].to_string(), submitted);
    cluster.ares(&["service", "remove", "chat"]).ok();
    call().expect_status(404);
    cluster.until_state(&second, "CANCELLED");
}

#[test]
fn the_previous_deployment_serves_cold_requests_if_the_new_one_is_broken() {
    let cluster = Cluster::with_gpu_node();
    let call = || received(get(&listener(&cluster), "/chat/", &[]));
    let deploy_and_wait = |program: &str| {
        cluster.ares(&["service", "deploy", "chat", "--wait", "--ready=/health", "--", "python3", "-c", program])
    };
    let deployed = deploy_and_wait(&format!("print('loading weights', flush=True)\n{BACKEND}")).ok();
    assert_eq!(
        deployed.says(&["loading weights", "empty directory"]).out,
        format!("{}/chat\n", cluster.service_url(0))
    );
    cluster.ares(&["service", "rollback", "chat"]).code(5);
    let first = call()["job"].to_string();
    cluster.ares(&["cancel", &first]).ok();
    cluster.until_state(&first, "CANCELLED");

    deploy_and_wait("raise SystemExit('no such model')").code(1).says(&["no such model", "ares service rollback chat"]);
    let second = call()["job"].clone();
    let service = show(&cluster, "chat");
    assert_eq!((&service["deployment_failed"], &service["previous_generation"]), (&true.into(), &1.into()));
    cluster.ares(&["service", "list"]).ok().shows(&["generation 2 failed"]);
    cluster.ares(&["why", "chat"]).ok().shows(&["generation 2 did not start"]);
    let page = |path| get(&cluster.servers[0], path, &[]).expect_status(200).body;
    assert!(page("/metrics").contains("ares_deployment_failed{service=\"chat\"} 1"));
    assert!(page("/services").contains(">failed</span>"));

    let service = cluster.json(&["service", "rollback", "chat"]);
    assert_eq!((&service["state"], &service["deployment_failed"]), (&"READY".into(), &false.into()));
    assert_eq!(call()["job"], second);

    deploy(&cluster, "chat", &["--gpus=9", "--wait-for-nodes"], BACKEND);
    assert_eq!((&show(&cluster, "chat")["deployment_failed"], &call()["job"]), (&true.into(), &second));
    deploy(&cluster, "huge", &["--gpus=9", "--wait-for-nodes"], BACKEND);
    assert_eq!(show(&cluster, "huge")["state"], "FAILED");
    cluster.ares(&["why", "huge"]).ok().shows(&["generation 1 can never start"]);
    cluster.until("the alert's metric is set", |_| page("/metrics").contains("_failed{service=\"huge\"} 1"));
}

#[test]
fn deploy_wait_succeeds_only_once_no_earlier_instance_takes_requests() {
    let cluster = Cluster::with_gpu_node();
    // The first instance to create the directory `marker` loads at once. The others run `delay` first.
    let deploy_and_wait = |marker: &str, delay: &str| {
        let marker = cluster.path(marker);
        let program = format!("import os, time\ntry: os.mkdir({marker:?})\nexcept FileExistsError: {delay}\n{BACKEND}");
        let command = ["service", "deploy", "chat", "--wait", "--instances=2", "--gpus=1", "--ready=/health"];
        cluster.ares(&[&command[..], &["--", "python3", "-c", &program]].concat())
    };
    let ready_generations = || {
        let instances = show(&cluster, "chat")["instances"].as_array().expect("a list").clone();
        let ready = instances.iter().filter(|instance| instance["state"] == "READY");
        ready.map(|instance| instance["generation"].as_u64().expect("a number")).collect::<Vec<_>>()
    };
    deploy_and_wait("first", "pass").ok();
    cluster.until("both instances are ready", |_| ready_generations() == [1, 1]);

    deploy_and_wait("second", "time.sleep(4)").ok();
    assert_eq!(ready_generations(), [2, 2]);

    let failed = deploy_and_wait("third", "raise SystemExit('out of memory')").code(1);
    failed.says(&["out of memory", "ares service rollback chat"]);
    assert!(ready_generations().contains(&2));
    cluster.ares(&["service", "rollback", "chat"]).ok();
}

#[test]
fn an_unfinished_job_keeps_its_name_beside_another_users_service() {
    let cluster = Cluster::start();
    let job = cluster.submit(&["--hold", "--name", "llm"], "true");
    let mut deploy = cluster.command(&["service", "deploy", "llm", "--ready=/", "--", "true"]);
    deploy.env("USER", "bob");
    run(deploy).ok();
    let explains_job = || cluster.json(&["why", "llm"])["job"] == cluster.json(&["show", &job])["id"];
    assert!(explains_job());
    cluster.ares(&["cancel", &job]).ok();
    assert!(!explains_job());
}

#[test]
fn an_instance_borrows_reserved_gpus_until_the_waiting_job_can_start() {
    let cluster = Cluster::with_gpu_node();
    let call = || get(&listener(&cluster), "/chat/", &[]);
    deploy(&cluster, "chat", &["--gpus=1"], BACKEND);
    let small = cluster.submit(&["--gpus=7", "--time-limit=2h"], "sleep 600");
    cluster.until_state(&small, "RUNNING");
    let large = cluster.submit(&["--gpus=8", "--time-limit=4h"], "sleep 600");
    let instance = received(call())["job"].to_string();

    cluster.ares(&["cancel", &small]).ok();
    cluster.until_state(&large, "RUNNING");
    cluster.until_state(&instance, "CANCELLED");
    let refusal = call().expect_status(503);
    refusal.header("retry-after").parse::<u32>().expect("seconds");
    assert_eq!(serde_json::from_str::<Value>(&refusal.body).expect("JSON")["error"]["code"], "GPUS_BUSY");

    cluster.ares(&["cancel", &large]).ok();
    cluster.until("the queued instance starts", |cluster| show(cluster, "chat")["state"] == "READY");
}

#[test]
fn a_secure_service_admits_only_authorized_callers() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.agent("node", &[]);
    cluster.until_ready(1);
    cluster.ares(&["tenant", "create", "lab", "--members=colleague"]).ok();
    deploy(&cluster, "shared", &["--allow-tenant=lab"], BACKEND);
    deploy(&cluster, "private", &[], BACKEND);
    let token = |args: &[&str]| cluster.ares(&[args, &["--expires=1h"]].concat()).ok().out.trim().to_owned();
    let [owner, colleague, stranger] =
        [account().as_str(), "colleague", "stranger"].map(|user| token(&["token", "create", "--user", user]));
    let scoped = token(&["service", "token", "create", "shared", "--name=app"]);
    let address = listener(&cluster);
    let call = |path: &str, token: &str| {
        get(&address, path, &[&format!("Authorization: Bearer {token}"), "Cookie: session=secret"])
    };

    // The connection comes from the owner's account, which must not count.
    get(&address, "/private/", &[]).expect_status(401);
    call("/private/", "wrong").expect_status(401);
    call("/private/", &scoped).expect_status(401);
    call("/private/", &colleague).expect_status(403);
    call("/shared/", &stranger).expect_status(403);
    let mut refused = cluster.command(&["forward", "private", "0"]);
    refused.env("ARES_TOKEN", &stranger);
    run(refused).code(4);
    get(&cluster.servers[0], "/v1/jobs", &[&format!("Authorization: Bearer {scoped}")]).expect_status(401);

    for token in [&owner, &colleague, &scoped] {
        assert!(!received(call("/shared/", token)).to_string().contains(token.as_str()));
    }
    let url = format!("http://{address}/shared/from-job");
    assert_eq!(cluster.ares(&["run", "--quiet", "--", "python3", "-c", JOB_CALLER, &url]).json()["path"], "/from-job");
    for (name, code) in [("private", 4), ("shared", 0)] {
        let in_job = ["run", "--quiet", "--", env!("CARGO_BIN_EXE_ares")];
        let deploy = ["service", "deploy", name, "--allow-tenant=lab", "--ready=/", "--", "python3", "-c", BACKEND];
        cluster.ares(&[&in_job[..], &deploy].concat()).code(code);
    }
    // The controller has acted on later requests, so it would have acted on the refused ones.
    assert_eq!(show(&cluster, "private").get("last_job"), Some(&Value::Null));

    cluster.ares(&["service", "token", "revoke", "shared", "app"]).ok();
    call("/shared/", &scoped).expect_status(401);

    let local = forward(&mut cluster, "private");
    assert_eq!(received(get(&local, "/v1/models", &["Authorization: Bearer unused"]))["path"], "/v1/models");
    get(&local, "/", &["Origin: http://other.test"]).expect_status(403);

    let mut theirs = cluster.command(&["service", "deploy", "theirs", "--ready=/", "--", "true"]);
    theirs.env("ARES_TOKEN", &colleague);
    run(theirs).ok();
    assert_eq!(cluster.json(&["people", "remove", "colleague"])["removed_services"], serde_json::json!(["theirs"]));
    cluster.ares(&["service", "show", "theirs"]).code(3);
}

#[test]
fn a_broken_response_resets_the_connection_of_an_http_1_0_client() {
    let cluster = Cluster::with_gpu_node();
    deploy(&cluster, "chat", &[], &BACKEND.replace("time.sleep(SECONDS_PER_TOKEN)", "os._exit(1)"));
    let mut client = TcpStream::connect(listener(&cluster)).expect("connected");
    client
        .write_all(b"POST /chat/ HTTP/1.0\r\nHost: localhost\r\nContent-Length: 12\r\n\r\n{\"stream\":1}")
        .expect("sent");
    let mut response = String::new();
    let result = client.read_to_string(&mut response).map_err(|error| error.kind());
    assert_eq!(result, Err(ErrorKind::ConnectionReset), "{response}");
}

#[test]
fn a_stopping_agent_finishes_the_responses_of_its_services() {
    let mut cluster = Cluster::start();
    cluster.agent("node", &[]);
    deploy(&cluster, "chat", &[], &BACKEND.replace("SECONDS_PER_TOKEN = 3", "SECONDS_PER_TOKEN = 1"));
    let mut client = TcpStream::connect(listener(&cluster)).expect("connected");
    client
        .write_all(b"POST /chat/ HTTP/1.0\r\nHost: localhost\r\nContent-Length: 12\r\n\r\n{\"stream\":1}")
        .expect("sent");
    client.peek(&mut [0]).expect("the response begins");
    cluster.stop_agent("node");
    let mut response = String::new();
    client.read_to_string(&mut response).expect("the response ends");
    assert_eq!(Response::parse(&response).expect_status(200).body.matches("data: ").count(), 2);
}
