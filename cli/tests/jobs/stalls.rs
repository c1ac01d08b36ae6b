//! The stall timeout, and notices to a webhook on loopback.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::sync::mpsc::{Receiver, channel};

use serde_json::Value;

use crate::harness::{Cluster, SOON, ares, run};

/// A webhook that fails its first request. Returns its URL and the texts that it accepts.
fn webhook() -> (String, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/secret", listener.local_addr().unwrap());
    let (sender, texts) = channel();
    std::thread::spawn(move || {
        for (nth, stream) in listener.incoming().enumerate() {
            let mut stream = BufReader::new(stream.unwrap());
            let head: Vec<_> =
                stream.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).unwrap();
            let body: Value = serde_json::from_reader(stream.by_ref().take(length)).unwrap();
            let status = if nth == 0 { "429 Too Many Requests" } else { "200 OK" };
            write!(stream.get_mut(), "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").unwrap();
            if nth > 0 && sender.send(format!("{}\n", body["text"].as_str().unwrap())).is_err() {
                return;
            }
        }
    });
    (url, texts)
}

#[test]
fn only_the_stalled_job_is_stopped_and_the_webhook_reports_it() {
    let (dir, (url, texts)) = (tempfile::tempdir().unwrap(), webhook());
    let path = |name: &str| dir.path().join(name).display().to_string();
    fs::write(path("url"), format!("\u{feff}{url}\r\n")).unwrap();
    fs::write(path("py-spy"), "#!/bin/sh\necho \"stack of $(cat /proc/$4/comm) in job $ARES_JOB_ID\"\n").unwrap();
    fs::set_permissions(path("py-spy"), fs::Permissions::from_mode(0o755)).unwrap();
    let mut cluster = Cluster::founded(&["--bootstrap", "--webhook-url-file", &path("url")]);
    cluster.agent("gpus", &["--gpus", "sim:dgx1-v100"]);
    cluster.ares(&["submit", "--stall-timeout", "10", "--", "true"]).refused(2, &["--stall-timeout", "10m"]);
    cluster.ares(&["policy", "set", "--stall-timeout", "1s"]).refused(2, &["--stall-timeout"]);
    cluster.ares(&["policy", "set", "--stall-timeout", "10s"]).ok();

    let busy = "while sleep 1; do echo step; done";
    cluster.ares(&["submit", "--stall-pattern", "(step", "--", "true"]).refused(2, &["--stall-pattern"]);
    cluster.ares(&["submit", "--stall-file", "%q", "--", "true"]).refused(2, &["--stall-file"]);
    let healthy = [
        cluster.submit(&["--ranks-per-node", "2"], &format!("[ $RANK = 1 ] || sleep 600; {busy}")),
        cluster.submit(&["--stdout", &path("out")], busy),
        cluster.submit(&[], &format!("{busy} >'{}'", path("redirected"))),
        cluster.submit(&[], &format!("{busy} | grep -v warning")),
        cluster.submit(&[], &format!("while sleep 1; do echo step >>'{}'; done", path("appended"))),
        cluster.submit(&["--stall-pattern", "^step"], busy),
        cluster.submit(&["--stall-pattern", "^step"], &format!("{busy} >'{}'", path("matched"))),
        cluster.submit(
            &["--stall-file", "beat-%j"],
            &format!("cd '{}'; while sleep 1; do touch beat-$ARES_JOB_ID; done", path("")),
        ),
        cluster.submit(&["--stall-timeout", "off"], "sleep 600"),
        cluster.submit(&["--stall-startup", "1h"], "sleep 600"),
    ];
    healthy.iter().for_each(|job| cluster.until_state(job, "RUNNING"));
    let array = cluster.submit(&["--array", "0-2", "--retries", "0", "--name", "sweep"], "exit 3");
    let search_path = format!("PATH={}:{}", path(""), std::env::var("PATH").unwrap());
    let options = ["--name", "<!here> @all x.org", "--env", &search_path];
    let hung = cluster.submit(&options, "[ $ARES_ATTEMPT = 2 ] || python3 -c 'import time; time.sleep(600)'");

    let mut notices = String::new();
    while !notices.contains("SUCCEEDED") {
        notices += &texts.recv_timeout(3 * SOON).expect(&notices);
    }
    let subject = format!("Job {hung} `__here_ _all x\u{2024}org` of `tester`");
    assert!(notices.contains(&format!("{subject} stalled: ")), "{notices}");
    assert!(notices.contains(&format!("Array {array} `sweep` of `tester` failed: FAILED (3 FAILED)")), "{notices}");
    assert!(notices.starts_with("Node `gpus`: `joined from "), "{notices}");
    assert_eq!(notices.lines().filter(|line| !line.starts_with("Node ")).count(), 3, "{notices}");
    assert_eq!(cluster.json(&["show", &hung])["attempts"][0]["cause"], "STALLED");
    cluster.ares(&["logs", &hung, "--attempt", "1"]).ok().shows(&[&format!("stack of python3 in job {hung}")]);
    for job in healthy {
        let job = cluster.json(&["show", &job]);
        assert!(job["state"] == "RUNNING" && job["attempt"] == 1, "{job}");
    }
}

#[test]
fn unrelated_output_does_not_reset_the_stall_timeout() {
    let mut cluster = Cluster::founded(&["--bootstrap"]);
    cluster.agent("gpus", &["--gpus", "sim:dgx1-v100"]);
    let noise = "while sleep 1; do echo waiting; done";
    let submit = |option, script| cluster.submit(&["--retries=0", "--stall-timeout=5s", option], script);
    let stated = ["--stall-pattern=^step", "--stall-file=missing"].map(|option| submit(option, noise));
    let inspected = submit("--stall-startup=10s", "sleep 600");
    cluster.until_state(&inspected, "RUNNING");
    // Returns when the job ends.
    let _ = cluster.ares(&["exec", &inspected, "--", "sh", "-c", noise]);
    for job in stated.iter().chain([&inspected]) {
        cluster.until_state(job, "FAILED");
        assert_eq!(cluster.json(&["show", job])["attempts"][0]["cause"], "STALLED");
    }
}

#[test]
fn an_invalid_webhook_url_is_rejected_without_being_shown() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("url"), "ftp://127.0.0.1/secret").unwrap();
    for file in ["url", "http://127.0.0.1/secret"] {
        let mut server = ares(&["server", "--bootstrap", "--dir", "replica", "--webhook-url-file", file]);
        server.current_dir(dir.path());
        let ran = run(server).code(2).says(&["--webhook-url-file"]);
        assert!(!ran.err.contains("secret") && !dir.path().join("replica").exists(), "{ran:?}");
    }
}
