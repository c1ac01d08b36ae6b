//! The dashboard without a browser, `ares top` and `ares open`: content, access and escaping. `crates/web/browser/try`
//! tests the rest.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use test_cluster::http::{self, Response};

use crate::harness::{Cluster, USER};
use crate::security::authentication::token;

const HOSTILE: &str = "<img src=x>\"'";
const ESCAPED: &str = "&lt;img src=x&gt;&quot;'";

/// A response as a browser sees it.
trait Page {
    /// The `Cookie` header for the next request.
    fn cookie(&self) -> String;
    /// The body without its tags.
    fn text(&self) -> String;
    fn shows(self, wanted: &[&str]) -> Self;
}

impl Page for Response {
    fn cookie(&self) -> String {
        let line = self.header("set-cookie");
        assert!(line.contains("; HttpOnly; SameSite=Lax"), "{line}");
        format!("Cookie: {}", line.split(';').next().unwrap_or_default())
    }

    fn text(&self) -> String {
        self.body.split('<').map(|part| part.split_once('>').map_or(part, |(_, text)| text)).collect()
    }

    fn shows(self, wanted: &[&str]) -> Self {
        let text = self.text();
        wanted.iter().for_each(|wanted| assert!(text.contains(wanted), "no {wanted:?} in {text}"));
        self
    }
}

/// `request`: such as `GET /map`.
fn ask(at: &str, request: &str, headers: &[&str], form: &str) -> Response {
    http::send(at, &format!("{request} HTTP/1.1"), headers, form)
}

#[test]
fn the_dashboard_and_top_show_the_current_cluster_state() {
    let cluster = Cluster::with_nodes();
    let at = cluster.servers[0].as_str();
    let get = |path: &str| ask(at, &format!("GET {path}"), &[], "");
    let runs = cluster.submit(&["--gpus", "6", "--time-limit", "1h", "--name", HOSTILE], "sleep 600");
    cluster.until_state(&runs, "RUNNING");
    cluster.ares(&["gpu", "quarantine", "gpus:7", "--reason", HOSTILE]).ok();
    let label = format!("note={HOSTILE}");
    let waits = cluster.submit(&["--gpus", "4", "--name", HOSTILE, "--label", &label], HOSTILE);

    let sentence = || cluster.json(&["top"])["sentence"].as_str().expect("a sentence").to_owned();
    cluster.until("the overview has the job", |_| sentence().contains("1 job is waiting, it starts within"));
    let (summary, sick) = (sentence(), cluster.json(&["top"])["gpus"]["sick"].as_u64().expect("a count"));
    let begin = format!("6 of 8 GPUs are held by jobs, {} ", 2 - sick);
    assert!(summary.starts_with(&begin), "{summary}");
    cluster.ares(&["top", "--once"]).ok().shows(&[
        &begin,
        "gpus is unhealthy: GPU 7",
        "Each cell is a GPU",
        "needs 4 GPUs",
    ]);
    get("/").expect_status(200).shows(&[&begin, "gpus is unhealthy: GPU 7", "needs 4 GPUs", "ares top"]);
    assert!(get("/metrics").body.contains("\nares_raft_quorum_silent_seconds 0\n"), "one replica is its own majority");
    let (running, waiting) = (format!("/jobs/{runs}"), format!("/jobs/{waits}"));
    get(&running).expect_status(200).shows(&["Running for", " on gpus.", "6 GPUs (#", "Usage over time"]);
    get("/queue").expect_status(200).shows(&[" elapsed", "starts within"]);
    get(&waiting).expect_status(200).shows(&[
        "Waiting: needs 4 GPUs",
        &format!("job {runs} ("),
        "Sign in to manage this job",
    ]);
    get("/machines/gpus").expect_status(200).shows(&[&format!("job {runs} ({USER})"), "NV2", "quarantined"]);
    get("/machines/cores").expect_status(200).shows(&["0 jobs"]);
    get("/map?by=user").expect_status(200).shows(&["2 nodes with 8 GPUs", "gpus v100", USER]);
    get("/usage").expect_status(200).shows(&["GPU hours in 30 days", "0 of 6 held GPUs", "default"]);
    let typed = "%3Cimg+src%3Dx%3E%22%27";
    let (chosen, lost) = (format!("/queue?name={typed}"), format!("/map?at={typed}"));
    for path in ["/", "/queue", &chosen, &running, &waiting, "/machines/gpus", "/cluster"] {
        let answer = get(path).expect_status(200);
        assert!(answer.body.contains(ESCAPED) && !answer.body.contains("<img src=x"), "{answer:?}");
        assert!(answer.header("content-security-policy").starts_with("default-src 'none'; script-src 'self';"));
        assert!(!answer.body.contains("://") && !answer.body.contains(" style="), "{answer:?}");
    }
    assert!(!get(&lost).expect_status(404).body.contains("<img src=x"));
    get("/jobs/999").expect_status(404).shows(&["There is no job 999."]);
    let sweep = cluster.submit(&["--array", "5,10-11"], "exit $((ARES_TASK_INDEX == 11))");
    cluster.until_state(&sweep, "FAILED");
    let (page, task) = (get(&format!("/jobs/{sweep}")).expect_status(200).body, format!("/jobs/{sweep}_11"));
    assert!(page.contains(&format!("href=\"{task}\"")) && page.contains(&format!("/jobs/{sweep}_10")), "{page}");
    assert_eq!(get(&format!("/find?q={sweep}_11")).header("location"), task);
    get(&task).expect_status(200).shows(&[&format!("Job {sweep}_11 sh "), "It failed", "Output"]);
    get(&format!("/jobs/{sweep}_6")).expect_status(404).shows(&["has no task 6."]);
    get(&format!("/jobs/{runs}_0")).expect_status(404).shows(&["is not an array."]);
    get("/jobs/last").expect_status(404).shows(&["is not a job ID", "Back to the overview"]);
    cluster.until("a page that has not changed is not sent again", |_| {
        ask(at, "GET /map", &[&format!("If-None-Match: {}", get("/map").header("etag"))], "").status == 304
    });

    let (own, foreign) = (format!("Origin: http://{at}"), "Origin: http://other.example");
    let signed_in = ask(at, "POST /login", &[&own], &format!("user={USER}&next=//other.example")).expect_status(303);
    let (cookie, cancel) = (signed_in.cookie(), format!("POST {waiting}/cancel"));
    assert_eq!(signed_in.header("location"), "/");
    assert_eq!(ask(at, "GET /queue?mine=true", &[&cookie], "").header("location"), format!("/queue?user={USER}"));
    for request in ["GET /", "GET /assets/page.js", "POST /login", "POST /logout", &cancel] {
        ask(at, request, &[&cookie, foreign], "").expect_status(403);
        ask(at, request, &[&cookie, "Host: other.example"], "").expect_status(403);
    }
    ask(at, &cancel, &[&cookie], "").expect_status(403);
    ask(at, &cancel, &[&own], "").expect_status(401);
    ask(at, &cancel, &[&own, "Cookie: ares-user=mallory"], "").shows(&["not mallory's"]);
    assert_eq!(cluster.json(&["show", &waits])["state"], "PENDING");
    assert_eq!(ask(at, &cancel, &[&own, &cookie], "").expect_status(303).header("location"), waiting);
    get(&waiting).shows(&[&format!("It was cancelled by {USER}.")]);
}

#[test]
fn dashboard_shows_the_failing_rank_and_lists_unstarted_tasks_as_pending() {
    let cluster = Cluster::with_gpu_node();
    let get = |path: &str| ask(&cluster.servers[0], &format!("GET {path}"), &[], "").expect_status(200);
    let script = "[ $RANK = 1 ] || exec sleep 600; echo \"ValueError: <img src=$RANK>\"; exit 1";
    let job = cluster.submit(&["--gpus", "2", "--ranks-per-node", "2", "--retries", "0"], script);
    cluster.until_state(&job, "FAILED");
    cluster.until("the page quotes the error, and shows that rank's output", |_| {
        let page = get(&format!("/jobs/{job}")).body;
        page.contains("<pre>ValueError: &lt;img src=1&gt;") && page.contains("logs?rank=1&amp;attempt=1")
    });
    assert!(get(&format!("/jobs/{job}?rank=0")).body.contains("logs?rank=0&amp;attempt=1"));

    let array = cluster.submit(&["--array", "0-3%1"], "exec sleep 600");
    cluster.until_state(&format!("{array}_0"), "RUNNING");
    get("/queue?state=PENDING").shows(&[&format!("3 tasks waiting{USER}pending")]);
    assert!(!get("/queue?state=RUNNING").shows(&[&format!("{array}_0")]).body.contains("tasks waiting"));
}

/// An `ares open` process, stopped on drop.
struct Opened(Child);

impl Drop for Opened {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_secure_dashboard_requires_a_valid_token() {
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let alice = token(&cluster, "alice");
    let as_alice = |args: &[&str]| {
        let mut command = cluster.command(args);
        command.env("ARES_TOKEN", &alice);
        command
    };
    let own = crate::harness::run(as_alice(&["submit", "--hold", "--", "echo", "her-secret"])).ok().out;
    let (own, other) = (own.trim_end(), cluster.submit(&["--hold"], "echo his-secret"));
    // Local accounts are authenticated. Shared pages have nothing private, even if an admin loads them first.
    let at = cluster.servers[0].as_str();
    cluster.until("the queue has the jobs", |_| ask(at, "GET /queue", &[], "").text().contains("Waiting 2"));
    assert!(!ask(at, "GET /queue", &[], "").body.contains("-secret"));
    let stranger = format!("Authorization: Bearer {}", &alice[..alice.len() - 1]);
    for path in
        ["/", "/map", "/queue", "/queue?user=alice", "/jobs/1", "/machines/n1", "/services", "/usage", "/cluster"]
    {
        let answer = ask(at, &format!("GET {path}"), &[&stranger], "").expect_status(401).shows(&["ares open"]);
        assert!(!answer.body.contains("type=\"password\""), "no token goes over plaintext: {answer:?}");
    }
    ask(at, "POST /login", &[&format!("Origin: http://{at}")], &format!("token={alice}")).expect_status(401);

    let mut open = as_alice(&["open", "--no-browser"]);
    let mut opened = Opened(open.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("it starts"));
    let mut link = String::new();
    BufReader::new(opened.0.stdout.take().expect("piped")).read_line(&mut link).expect("a line");
    let (here, entrance) = link.trim_end().trim_start_matches("http://").split_once('/').expect("a link");
    for request in ["GET /", "GET /v1/jobs", "GET /enter?code=0", "POST /ares.v1.Jobs/ListJobs"] {
        ask(here, request, &["Content-Type: application/grpc"], "").expect_status(401);
    }
    let cookie = ask(here, &format!("GET /{entrance}"), &[], "").expect_status(200).cookie();
    assert!(!cookie.contains(&alice) && !link.contains(&alice));
    ask(here, &format!("GET /{entrance}"), &[], "").expect_status(401);
    ask(here, "GET /", &[&cookie, "Host: other.example"], "").expect_status(403);
    ask(here, "GET /", &[&cookie], "").expect_status(200).shows(&["No nodes have joined; 2 jobs are waiting."]);
    ask(here, &format!("GET /jobs/{own}"), &[&cookie], "").expect_status(200).shows(&["her-secret"]);
    let seen = ask(here, &format!("GET /jobs/{other}"), &[&cookie], "")
        .expect_status(200)
        .shows(&["output are visible only to"]);
    assert!(!seen.body.contains("his-secret"));
    ask(here, "GET /cluster", &[&cookie], "").expect_status(200).shows(&["this requires an operator"]);
    let origin = format!("Origin: http://{here}");
    ask(here, &format!("POST /v1/jobs/{own}/cancel"), &[&cookie], "").expect_status(401);
    ask(here, &format!("POST /jobs/{other}/cancel"), &[&cookie, &origin], "").expect_status(403);
    ask(here, &format!("POST /jobs/{own}/cancel"), &[&cookie, &origin], "").expect_status(303);
    assert_eq!(cluster.json(&["show", own])["result"]["cancelled_by"], "alice");
    ask(here, "GET /cluster", &[&cookie], "").shows(&["Sign out"]);
    ask(here, "POST /logout", &[&origin], "").expect_status(401);
    ask(here, "POST /logout", &[&cookie, &origin], "").expect_status(200);
    cluster.until("signing out stops ares open", |_| opened.0.try_wait().expect("a child").is_some());

    if Command::new("curl").arg("--version").output().is_err() {
        return eprintln!("SKIPPED: the cookie over TLS, since curl does not start; the package curl has it");
    }
    let curl = |path: &str, args: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--insecure", "--include", "--noproxy", "*"])
            .args(args)
            .arg(format!("https://{at}{path}"));
        Response::parse(&String::from_utf8_lossy(&curl.output().expect("it ends").stdout))
    };
    let origin = format!("Origin: https://{at}");
    curl("/login", &["-H", &origin, "-d", "token=wrong"]).expect_status(401).shows(&["The token is invalid"]);
    let signed_in = curl("/login", &["-H", &origin, "-d", &format!("token={alice}")]).expect_status(303);
    assert!(signed_in.header("set-cookie").contains("; Secure;"));
    let cookie = signed_in.cookie();
    curl("/cluster", &["-H", &cookie]).expect_status(200).shows(&["aliceSign out"]);
    cluster.ares(&["token", "revoke", "alice"]).ok();
    curl("/", &["-H", &cookie]).expect_status(401).shows(&["The token was revoked"]);
}

/// A request over TLS, as a page of the replica at `at` would send it.
fn curl(at: &str, path: &str, args: &[&str]) -> Command {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--insecure", "--include", "--no-buffer", "--noproxy", "*"]);
    curl.args(["-H", &format!("Origin: https://{at}")]).args(args).arg(format!("https://{at}{path}"));
    curl
}

fn fetch(at: &str, path: &str, args: &[&str]) -> Response {
    Response::parse(&String::from_utf8_lossy(&curl(at, path, args).output().expect("it ends").stdout))
}

#[test]
fn signing_out_ends_the_session_and_its_streams_but_not_the_token() {
    if Command::new("curl").arg("--version").output().is_err() {
        return crate::harness::skipped("dashboard sessions need curl, for TLS");
    }
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.join();
    cluster.agent("n1", &[]);
    let create = |role: &str| cluster.ares(&["token", "create", "--name", role, "--role", role, "--expires=1h"]).ok();
    let [admin, viewer] = ["admin", "viewer"].map(|role| create(role).out.trim_end().to_owned());
    let job = cluster.submit(&[], "while echo tick; do sleep 0.1; done");
    cluster.until("the job runs", |cluster| cluster.json(&["show", &job])["state"] == "RUNNING");
    let servers = cluster.servers.clone();
    let sign_in = |at: &str, token: &str| fetch(at, "/login", &["-d", &format!("token={token}")]);
    let status = |at: &str, header: &str| fetch(at, "/v1/jobs", &["-H", header]).status;

    let kept = sign_in(&servers[1], &viewer).expect_status(303).cookie();
    assert_eq!(status(&servers[1], &kept), 200);
    fetch(&servers[0], &format!("/v1/jobs/{job}/cancel"), &["-H", &kept, "-X", "POST"]).expect_status(403);
    // Without a session, the request falls back to the local account.
    let with_token =
        fetch(&servers[0], "/cluster", &["-H", &format!("Cookie: __Host-ares={}", token(&cluster, "ann"))]);
    assert!(!with_token.text().contains("Youann"), "a token is no session");

    // One of them is a follower.
    for at in &servers {
        let [cookie, other] = [(); 2].map(|()| sign_in(at, &admin).expect_status(303).cookie());
        assert!(!cookie.contains(&admin[admin.len() - 32..]), "{cookie}");
        let session = cookie.split_once('=').expect("a value").1;
        sign_in(at, session).expect_status(401);
        let mut follow = curl(at, &format!("/v1/jobs/{job}/logs?follow=true"), &["-H", &cookie]);
        let mut tab = Opened(follow.stdout(Stdio::piped()).spawn().expect("it starts"));
        let mut lines = BufReader::new(tab.0.stdout.take().expect("piped")).lines();
        assert!(lines.any(|line| line.expect("text").contains("tick")));

        fetch(at, "/logout", &["-H", &cookie, "-X", "POST"]).expect_status(303);
        cluster.until("the other tab's output ends", |_| tab.0.try_wait().expect("a child").is_some());
        cluster.until("no replica takes the cookie", |_| servers.iter().all(|at| status(at, &cookie) == 401));
        assert_eq!([status(at, &other), status(at, &format!("Authorization: Bearer {admin}"))], [200; 2]);
    }

    (0..2).for_each(|at| cluster.kill_replica(at));
    (0..2).for_each(|at| cluster.restart_replica(at));
    cluster.until("the cluster is back", |cluster| cluster.ares(&["cancel", &job]).code == 0);
    assert_eq!(status(&servers[0], &kept), 200);
}
