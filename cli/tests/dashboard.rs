//! The dashboard without a browser, `ares top` and `ares open`: what they tell, to whom, and that users' text stays text.
//! `crates/web/browser/try` has the rest.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use crate::cluster::{Cluster, SOON, USER};
use crate::secure::token;

const HOSTILE: &str = "<img src=x>\"'";
const ESCAPED: &str = "&lt;img src=x&gt;&quot;'";

#[derive(Debug)]
struct Answer {
    status: u16,
    head: String,
    page: String,
}

impl Answer {
    fn of(text: &str) -> Self {
        let (head, page) = text.split_once("\r\n\r\n").unwrap_or_else(|| panic!("no answer: {text:?}"));
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
        Self { status, head: head.to_owned(), page: page.to_owned() }
    }

    fn is(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{self:?}");
        self
    }

    fn header(&self, name: &str) -> &str {
        let value = self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        value.unwrap_or_else(|| panic!("no {name}: {self:?}"))
    }

    /// The header with which a browser would come back.
    fn cookie(&self) -> String {
        let line = self.header("set-cookie");
        assert!(line.contains("; HttpOnly; SameSite=Strict"), "{line}");
        format!("Cookie: {}", line.split(';').next().unwrap_or_default())
    }

    /// Without its tags.
    fn text(&self) -> String {
        self.page.split('<').map(|part| part.split_once('>').map_or(part, |(_, text)| text)).collect()
    }

    fn tells(self, wanted: &[&str]) -> Self {
        let text = self.text();
        wanted.iter().for_each(|wanted| assert!(text.contains(wanted), "no {wanted:?} in {text}"));
        self
    }
}

/// `request`: such as `GET /map`.
fn ask(at: &str, request: &str, headers: &[&str], form: &str) -> Answer {
    let mut stream = TcpStream::connect(at).expect("it listens");
    stream.set_read_timeout(Some(SOON)).expect("a timeout");
    let host = format!("Host: {at}");
    let host = (!headers.iter().any(|line| line.starts_with("Host"))).then_some(host.as_str());
    let headers: String = headers.iter().copied().chain(host).map(|line| format!("{line}\r\n")).collect();
    let sent =
        format!("{request} HTTP/1.1\r\n{headers}Connection: close\r\nContent-Length: {}\r\n\r\n{form}", form.len());
    stream.write_all(sent.as_bytes()).expect("sent");
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("a text");
    Answer::of(&text)
}

#[test]
fn pages_and_top_tell_the_cluster_and_forms_steer_jobs() {
    let cluster = Cluster::with_machines();
    let at = cluster.servers[0].as_str();
    let get = |path: &str| ask(at, &format!("GET {path}"), &[], "");
    let runs = cluster.submit(&["--gpus", "6", "--time-limit", "1h", "--name", HOSTILE], "sleep 600");
    cluster.until_state(&runs, "RUNNING");
    cluster.ares(&["gpu", "quarantine", "gpus:7", "--reason", HOSTILE]).ok();
    let label = format!("note={HOSTILE}");
    let waits = cluster.submit(&["--gpus", "4", "--name", HOSTILE, "--label", &label], HOSTILE);

    let sentence = || cluster.json(&["top"])["sentence"].as_str().expect("a sentence").to_owned();
    cluster.until("the overview has the job", |_| sentence().contains("1 job is waiting, it starts within"));
    let (told, sick) = (sentence(), cluster.json(&["top"])["gpus"]["sick"].as_u64().expect("a count"));
    let begin = format!("6 of 8 GPUs are held by jobs, {} ", 2 - sick);
    assert!(told.starts_with(&begin), "{told}");
    cluster.ares(&["top", "--once"]).ok().shows(&[
        &begin,
        "gpus is unhealthy: GPU 7",
        "Each cell is a GPU",
        "needs 4 GPUs",
    ]);
    get("/").is(200).tells(&[&begin, "gpus is unhealthy: GPU 7", "needs 4 GPUs", "ares top"]);
    assert!(get("/metrics").page.contains("\nares_raft_quorum_silent_seconds 0\n"), "one replica is its own majority");
    let (running, waiting) = (format!("/jobs/{runs}"), format!("/jobs/{waits}"));
    get(&running).is(200).tells(&["Running for", " on gpus.", "6 GPUs (#", "GPU usage"]);
    get("/queue").is(200).tells(&[" elapsed", "starts within"]);
    get(&waiting).is(200).tells(&["Waiting: needs 4 GPUs", &format!("job {runs} ("), "Sign in to manage this job"]);
    get("/machines/gpus").is(200).tells(&[&format!("job {runs} ({USER})"), "NV2", "quarantined"]);
    get("/machines/cores").is(200).tells(&["0 jobs"]);
    get("/map?by=user").is(200).tells(&["2 nodes with 8 GPUs", "gpus v100", USER]);
    get("/usage").is(200).tells(&["GPU hours in 30 days", "0 of 6 held GPUs", "default"]);
    let typed = "%3Cimg+src%3Dx%3E%22%27";
    let (chosen, lost) = (format!("/queue?name={typed}"), format!("/map?at={typed}"));
    for path in ["/", "/queue", &chosen, &running, &waiting, "/machines/gpus", "/cluster"] {
        let answer = get(path).is(200);
        assert!(answer.page.contains(ESCAPED) && !answer.page.contains("<img src=x"), "{answer:?}");
        assert!(answer.header("content-security-policy").starts_with("default-src 'none'; script-src 'self';"));
        assert!(!answer.page.contains("://") && !answer.page.contains(" style="), "{answer:?}");
    }
    assert!(!get(&lost).is(404).page.contains("<img src=x"));
    get("/jobs/999").is(404).tells(&["There is no job 999."]);
    let sweep = cluster.submit(&["--array", "5,10-11"], "exit $((ARES_TASK_INDEX == 11))");
    cluster.until_state(&sweep, "FAILED");
    let (page, task) = (get(&format!("/jobs/{sweep}")).is(200).page, format!("/jobs/{sweep}_11"));
    assert!(page.contains(&format!("href=\"{task}\"")) && !page.contains(&format!("{sweep}_10")), "{page}");
    assert_eq!(get(&format!("/find?q={sweep}_11")).header("location"), task);
    get(&task).is(200).tells(&[&format!("Job {sweep}_11 sh "), "It failed", "Output"]);
    get(&format!("/jobs/{sweep}_6")).is(404).tells(&["has no task 6."]);
    get(&format!("/jobs/{runs}_0")).is(404).tells(&["is not an array."]);
    get("/jobs/last").is(404).tells(&["is not a job ID", "Back to the overview"]);
    cluster.until("a page that has not changed is not sent again", |_| {
        ask(at, "GET /map", &[&format!("If-None-Match: {}", get("/map").header("etag"))], "").status == 304
    });

    let (own, foreign) = (format!("Origin: http://{at}"), "Origin: http://other.example");
    let signed_in = ask(at, "POST /login", &[&own], &format!("user={USER}&next=//other.example")).is(303);
    let (cookie, cancel) = (signed_in.cookie(), format!("POST {waiting}/cancel"));
    assert_eq!(signed_in.header("location"), "/");
    assert_eq!(ask(at, "GET /queue?mine=true", &[&cookie], "").header("location"), format!("/queue?user={USER}"));
    for request in ["GET /", "GET /assets/page.js", "POST /login", "POST /logout", &cancel] {
        ask(at, request, &[&cookie, foreign], "").is(403);
        ask(at, request, &[&cookie, "Host: other.example"], "").is(403);
    }
    ask(at, &cancel, &[&cookie], "").is(403);
    ask(at, &cancel, &[&own], "").is(401);
    ask(at, &cancel, &[&own, "Cookie: ares-user=mallory"], "").tells(&["not mallory's"]);
    assert_eq!(cluster.json(&["show", &waits])["state"], "PENDING");
    assert_eq!(ask(at, &cancel, &[&own, &cookie], "").is(303).header("location"), waiting);
    get(&waiting).tells(&[&format!("It was cancelled by {USER}.")]);
}

#[test]
fn a_failed_job_opens_on_its_failing_rank_and_waiting_tasks_are_pending() {
    let cluster = Cluster::with_machines();
    let get = |path: &str| ask(&cluster.servers[0], &format!("GET {path}"), &[], "").is(200);
    let script = "[ $RANK = 1 ] || exec sleep 600; echo \"ValueError: <img src=$RANK>\"; exit 1";
    let job = cluster.submit(&["--gpus", "2", "--ranks-per-node", "2", "--retries", "0"], script);
    cluster.until_state(&job, "FAILED");
    cluster.until("the page quotes the error, and shows that rank's output", |_| {
        let page = get(&format!("/jobs/{job}")).page;
        page.contains("<pre>ValueError: &lt;img src=1&gt;") && page.contains("logs?rank=1&amp;attempt=1")
    });
    assert!(get(&format!("/jobs/{job}?rank=0")).page.contains("logs?rank=0&amp;attempt=1"));

    let array = cluster.submit(&["--array", "0-3%1"], "exec sleep 600");
    cluster.until_state(&format!("{array}_0"), "RUNNING");
    get("/queue?state=PENDING").tells(&[&format!("3 tasks waiting{USER}pending")]);
    assert!(!get("/queue?state=RUNNING").tells(&[&format!("{array}_0")]).page.contains("tasks waiting"));
}

/// `ares open`, until the value is gone.
struct Opened(Child);

impl Drop for Opened {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_secure_cluster_shows_its_pages_to_its_people() {
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let alice = token(&cluster, "alice");
    let as_alice = |args: &[&str]| {
        let mut command = cluster.command(args);
        command.env("ARES_TOKEN", &alice);
        command
    };
    let own = crate::cluster::run(as_alice(&["submit", "--hold", "--", "echo", "her-secret"])).ok().out;
    let (own, other) = (own.trim_end(), cluster.submit(&["--hold"], "echo his-secret"));
    // On the replica's machine the account counts. What all readers share has nothing private, though an admin asks first.
    let at = cluster.servers[0].as_str();
    cluster.until("the queue has the jobs", |_| ask(at, "GET /queue", &[], "").text().contains("Waiting 2"));
    assert!(!ask(at, "GET /queue", &[], "").page.contains("-secret"));
    let stranger = format!("Authorization: Bearer {}", &alice[..alice.len() - 1]);
    for path in ["/", "/map", "/queue", "/queue?user=alice", "/jobs/1", "/machines/n1", "/usage", "/cluster"] {
        let answer = ask(at, &format!("GET {path}"), &[&stranger], "").is(401).tells(&["ares open"]);
        assert!(!answer.page.contains("type=\"password\""), "no token goes over plaintext: {answer:?}");
    }
    ask(at, "POST /login", &[&format!("Origin: http://{at}")], &format!("token={alice}")).is(401);

    let mut open = as_alice(&["open", "--no-browser"]);
    let mut opened = Opened(open.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("it starts"));
    let mut link = String::new();
    BufReader::new(opened.0.stdout.take().expect("piped")).read_line(&mut link).expect("a line");
    let (here, entrance) = link.trim_end().trim_start_matches("http://").split_once('/').expect("a link");
    for request in ["GET /", "GET /v1/jobs", "GET /enter?code=0", "POST /ares.v1.Jobs/ListJobs"] {
        ask(here, request, &["Content-Type: application/grpc"], "").is(401);
    }
    let cookie = ask(here, &format!("GET /{entrance}"), &[], "").is(200).cookie();
    assert!(!cookie.contains(&alice) && !link.contains(&alice));
    ask(here, &format!("GET /{entrance}"), &[], "").is(401);
    ask(here, "GET /", &[&cookie, "Host: other.example"], "").is(403);
    ask(here, "GET /", &[&cookie], "").is(200).tells(&["No nodes have joined; 2 jobs are waiting."]);
    ask(here, &format!("GET /jobs/{own}"), &[&cookie], "").is(200).tells(&["her-secret"]);
    let seen = ask(here, &format!("GET /jobs/{other}"), &[&cookie], "").is(200).tells(&["output are visible only to"]);
    assert!(!seen.page.contains("his-secret"));
    ask(here, "GET /cluster", &[&cookie], "").is(200).tells(&["this requires an operator"]);
    let origin = format!("Origin: http://{here}");
    ask(here, &format!("POST /v1/jobs/{own}/cancel"), &[&cookie], "").is(401);
    ask(here, &format!("POST /jobs/{other}/cancel"), &[&cookie, &origin], "").is(403);
    ask(here, &format!("POST /jobs/{own}/cancel"), &[&cookie, &origin], "").is(303);
    assert_eq!(cluster.json(&["show", own])["result"]["cancelled_by"], "alice");

    if Command::new("curl").arg("--version").output().is_err() {
        return eprintln!("SKIPPED: the cookie over TLS, since curl does not start; the package curl has it");
    }
    let curl = |path: &str, args: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--insecure", "--include", "--noproxy", "*"])
            .args(args)
            .arg(format!("https://{at}{path}"));
        Answer::of(&String::from_utf8_lossy(&curl.output().expect("it ends").stdout))
    };
    let origin = format!("Origin: https://{at}");
    curl("/login", &["-H", &origin, "-d", "token=wrong"]).is(401).tells(&["The token is invalid"]);
    let signed_in = curl("/login", &["-H", &origin, "-d", &format!("token={alice}")]).is(303);
    assert!(signed_in.header("set-cookie").contains("; Secure;"));
    let cookie = signed_in.cookie();
    curl("/cluster", &["-H", &cookie]).is(200).tells(&["Youalice"]);
    cluster.ares(&["token", "revoke", "alice"]).ok();
    curl("/", &["-H", &cookie]).is(401).tells(&["The token was revoked"]);
}
