//! Faulty GPUs and nodes, as jobs, users and operators see them.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

use serde_json::Value;

use crate::harness::{Cluster, ares, run};

/// Injects a fault into the simulated node.
pub fn say(cluster: &Cluster, line: &str) {
    say_to(cluster, "gpus", line);
}

fn say_to(cluster: &Cluster, node: &str, line: &str) {
    let mut stream = UnixStream::connect(cluster.path(node).join("sim.sock")).expect("it listens");
    writeln!(stream, "{line}").expect("it reads");
    let mut answer = String::new();
    BufReader::new(stream).read_line(&mut answer).expect("it answers");
    assert_eq!(answer, "ok\n", "{line}");
}

fn write_check(path: &Path, script: &str) {
    std::fs::create_dir_all(path.parent().expect("a directory")).expect("made");
    std::fs::write(path, format!("#!/bin/sh\n{script}\n")).expect("written");
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).expect("its owner's");
}

#[test]
fn a_gpu_fault_requeues_the_job_without_using_a_retry() {
    let cluster = Cluster::with_gpu_node();
    let job = cluster.submit(&["--gpus", "1"], "[ \"$ARES_ATTEMPT\" = 2 ] || sleep 600");
    cluster.until_state(&job, "RUNNING");
    let slot = cluster.json(&["show", &job])["placement"][0]["gpus"][0].as_u64().expect("a GPU");
    say(&cluster, &format!(r#"{{"do":"xid","gpu":{slot},"code":48}}"#));
    cluster.ares(&["wait", &job]).ok();

    let shown = cluster.json(&["show", &job]);
    let first = &shown["attempts"][0];
    assert_eq!((&shown["retries_used"], &first["verdict"]), (&0.into(), &"GPU_FAULT".into()), "{shown}");
    let expected = "XID 48: double-bit memory error; reset it: ares gpu reset GPU-";
    cluster.ares(&["show", &job]).ok().shows(&[expected]);
    let place = format!("gpus:{slot}");
    cluster.ares(&["nodes", "gpus"]).ok().shows(&["7/8", &format!("GPU {slot} QUARANTINED: {expected}")]);
    cluster.ares(&["node", "health"]).ok().shows(&["QUARANTINED", expected]);
    assert!(cluster.ares(&["-o", "name", "node", "health"]).ok().out.lines().any(|line| line == place));
    cluster.ares(&["gpu", "release", &place]).ok().says(&["is back in service"]);
    cluster.ares(&["nodes", "gpus"]).ok().shows(&["8/8"]);
}

fn gpus_out_of_service(cluster: &Cluster) -> usize {
    cluster.nodes().iter().flat_map(|node| &node.gpus).filter(|gpu| gpu.health != "OK").count()
}

#[test]
fn xids_from_an_invalid_peer_memory_access_fail_the_job_without_draining_gpus() {
    let cluster = Cluster::with_gpu_node();
    let (job, finish) = cluster.submit_gated(&["--gpus", "8", "--retries", "0"], "exit 1");
    for gpu in 0..6 {
        for code in [137, 94] {
            say(&cluster, &format!(r#"{{"do":"xid","gpu":{gpu},"code":{code}}}"#));
        }
    }
    finish();
    cluster.until_state(&job, "FAILED");
    assert_eq!(gpus_out_of_service(&cluster), 0);

    // The counter may rise only after the event.
    say(&cluster, r#"{"do":"xid","gpu":7,"code":94}"#);
    say(&cluster, r#"{"do":"ecc","gpu":7,"errors":1}"#);
    cluster.until("a counted error takes its GPU out", |cluster| gpus_out_of_service(cluster) == 1);
}

#[test]
fn an_error_that_follows_a_job_to_another_node_drains_no_more_gpus() {
    let mut cluster = Cluster::start();
    for node in ["a", "b", "c"] {
        cluster.agent(node, &["--gpus", "sim:dgx1-v100"]);
    }
    cluster.until_ready(3);
    let job = cluster.submit(&["--gpus", "8"], "sleep 600");
    // Two GSP timeouts, and then a memory error, which no job can cause.
    for (attempt, code, out) in [(1, 119, 1), (2, 119, 1), (3, 48, 2)] {
        let show = |cluster: &Cluster| cluster.json(&["show", &job]);
        cluster.until("the next attempt runs", |cluster| {
            let shown = show(cluster);
            shown["state"] == "RUNNING" && shown["attempt"] == attempt
        });
        let node = show(&cluster)["placement"][0]["node"].as_str().expect("a node").to_owned();
        say_to(&cluster, &node, &format!(r#"{{"do":"xid","gpu":1,"code":{code}}}"#));
        cluster.until("it has ended", |cluster| show(cluster)["attempts"][attempt - 1]["verdict"] == "GPU_FAULT");
        assert_eq!(gpus_out_of_service(&cluster), out, "after attempt {attempt}");
    }
}

#[test]
fn a_renamed_node_keeps_its_drain_gpu_faults_and_job_output() {
    let mut cluster = Cluster::with_gpu_node();
    let earlier = cluster.submit(&["--gpus", "1"], "echo before");
    cluster.ares(&["wait", &earlier]).ok();
    say(&cluster, r#"{"do":"xid","gpu":1,"code":48}"#);
    cluster.until("the fault is known", |cluster| cluster.ares(&["node", "health"]).out.contains("XID 48"));
    cluster.ares(&["gpu", "quarantine", "gpus:3", "--reason", "odd results"]).ok();
    cluster.ares(&["node", "drain", "gpus", "--reason", "broken PSU"]).ok();
    cluster.stop_agent("gpus");
    let mut agent = ares(&["agent", "--name", "n07", "--gpus", "sim:dgx1-v100", "--allow-root-jobs"]);
    agent.args(["--containers", "off", "--join-token", &cluster.token, "--server", &cluster.servers[0]]);
    agent.arg("--dir").arg(cluster.path("gpus"));
    cluster.run_agent("gpus", agent);
    cluster.until("it has its new name", |cluster| cluster.ares(&["nodes", "-o", "name"]).out.contains("n07"));
    cluster.ares(&["nodes", "n07"]).ok().shows(&["OUT", "broken PSU"]);
    cluster.ares(&["node", "resume", "n07"]).ok();
    cluster.ares(&["nodes", "n07"]).ok().shows(&["READY", "6/8", "XID 48", "ares gpu release n07:3"]);
    cluster.until("the old name is gone", |cluster| !cluster.ares(&["nodes", "-o", "name"]).out.contains("gpus"));
    assert_eq!(cluster.ares(&["logs", &earlier]).ok().out, "before\n");
    cluster.ares(&["show", &earlier]).ok().shows(&["on gpus: SUCCEEDED", "Output     on n07 in /"]);
    let served = crate::observability::reports::page(&cluster.servers[0], &format!("/v1/jobs/{earlier}/logs"));
    assert!(served.contains("before"), "{served}");
    cluster.ares(&["audit"]).ok().shows(&["node n07", "renamed from gpus"]);
}

#[test]
fn an_operator_can_quarantine_and_release_one_gpu() {
    let cluster = Cluster::with_gpu_node();
    let out = ["gpu", "quarantine", "gpus:5", "--reason", "odd results"];
    cluster.ares(&out).ok().says(&["GPU gpus:5 accepts no new jobs"]);
    let back = "odd results; ares gpu release gpus:5 brings it back";
    cluster.ares(&["node", "health", "gpus"]).ok().shows(&[back]);
    let job = cluster.submit(&["--gpus", "8"], "true");
    cluster.until("the job's user is told", |cluster| cluster.ares(&["why", &job]).ok().out.contains(back));
    // Its node has seven others.
    let small = cluster.submit(&["--gpus", "1"], "true");
    cluster.ares(&["wait", &small]).ok();
    cluster.ares(&["node", "resume", "gpus", "--gpus"]).ok().says(&[back]);
    say(&cluster, r#"{"do":"xid","gpu":5,"code":79}"#);
    let both = "odd results; meanwhile XID 79";
    cluster.until("a fault shows beside it", |cluster| cluster.ares(&["node", "health"]).out.contains(both));
    cluster.ares(&["gpu", "release", "gpus:5"]).ok().says(&["is back in service"]);
    cluster.ares(&["wait", &job]).ok();
    cluster.ares(&["gpu", "release", "gpus:9"]).refused(3, &["there is no GPU \"gpus:9\""]);
}

/// Two GPUs have a fault and one is taken out by an operator, while each has left the fabric.
#[test]
fn a_released_gpu_still_shows_its_remaining_transient_condition() {
    let cluster = Cluster::with_nodes();
    let health = |cluster: &Cluster| cluster.ares(&["node", "health"]).out;
    cluster.ares(&["gpu", "quarantine", "gpus:2", "--reason", "odd results"]).ok();
    for gpu in [0, 1] {
        say(&cluster, &format!(r#"{{"do":"xid","gpu":{gpu},"code":48}}"#));
        // A milder error does not take its place.
        say(&cluster, &format!(r#"{{"do":"xid","gpu":{gpu},"code":94}}"#));
    }
    (0..4).for_each(|gpu| say(&cluster, &format!(r#"{{"do":"fabric","gpu":{gpu}}}"#)));
    cluster.until("the trouble of the fourth is known", |cluster| health(cluster).contains("NO_FABRIC"));
    assert_eq!(["NO_FABRIC", "XID 48"].map(|word| health(&cluster).matches(word).count()), [1, 2]);

    let job = cluster.submit(&["--nodes", "1", "--gpus-per-node", "5"], "true");
    for gpu in ["gpus:0", "gpus:2"] {
        cluster.ares(&["gpu", "release", gpu]).ok().says(&["is still out of service: DRAIN_WHEN_IDLE: NO_FABRIC"]);
    }
    cluster.ares(&["node", "resume", "gpus", "--gpus"]).ok().says(&["4 of its 8 GPUs stay out of service"]);
    assert_eq!(cluster.json(&["show", &job])["attempt"], 0, "it never had a fifth GPU");
    (0..4).for_each(|gpu| say(&cluster, &format!(r#"{{"do":"reset","gpu":{gpu}}}"#)));
    cluster.until("all are back", |cluster| cluster.ares(&["nodes", "gpus"]).out.contains("8/8"));
    cluster.ares(&["wait", &job]).ok();
}

#[test]
fn an_unreported_gpu_fault_survives_an_agent_restart() {
    let mut cluster = Cluster::with_gpu_node();
    let replicas = 0..cluster.servers.len();
    replicas.clone().for_each(|at| cluster.kill_replica(at));
    say(&cluster, r#"{"do":"xid","gpu":1,"code":48}"#);
    let kept = cluster.path("gpus").join("unheard-faults");
    cluster.until("the agent has noted it", |_| kept.exists());
    cluster.kill_agent("gpus");
    replicas.for_each(|at| cluster.restart_replica(at));
    cluster.agent("gpus", &["--gpus", "sim:dgx1-v100"]);
    cluster.until("the fault is known", |cluster| cluster.ares(&["node", "health"]).out.contains("XID 48"));
    cluster.until("it is kept no longer", |_| !kept.exists());
}

#[test]
fn a_failed_node_check_moves_the_job_to_another_node() {
    let mut cluster = Cluster::start();
    let checks = cluster.path("check.d");
    let check = checks.join("before.d/fans");
    write_check(&check, "echo fan 2 stands still; exit 1");
    cluster.agent("a", &["--gpus", "sim:dgx1-v100", "--check-dir", checks.to_str().expect("UTF-8")]);
    let job = cluster.submit(&["--gpus", "1"], "true");
    let is = |state: &str, why: &str, cluster: &Cluster| {
        let nodes = cluster.json(&["nodes"]);
        let is_so = |node: &Value| {
            node["name"] == "a" && node["state"] == state && node["reason"].as_str().unwrap_or_default().contains(why)
        };
        nodes.as_array().is_some_and(|nodes| nodes.iter().any(is_so))
    };
    let why = "CHECK_FAILED: fans (before.d): fan 2 stands still";
    cluster.until("the machine is out of service", |cluster| is("OUT", why, cluster));

    cluster.agent("b", &["--gpus", "sim:dgx1-v100"]);
    cluster.ares(&["wait", &job]).ok();
    let shown = cluster.json(&["show", &job]);
    let attempts = shown["attempts"].as_array().expect("a list");
    let nodes = [attempts.first(), attempts.last()].map(|attempt| attempt.map(|attempt| attempt["nodes"][0].clone()));
    assert_eq!(nodes, [Some("a".into()), Some("b".into())], "{shown}");
    assert_eq!(shown["retries_used"], 0, "{shown}");

    cluster.ares(&["node", "drain", "a"]).ok();
    cluster.ares(&["node", "resume", "a"]).ok().says(&["It cannot accept jobs yet", why]);
    assert!(is("OUT", why, &cluster));

    write_check(&check, "exit 0");
    cluster.until("the node comes back by itself", |cluster| is("READY", "", cluster));
}

#[test]
fn the_checks_after_a_job_follow_those_before_it_even_if_it_never_starts() {
    let mut cluster = Cluster::start();
    let checks = cluster.path("check.d");
    let granted = cluster.path("granted");
    let go = cluster.path("go");
    let grant = format!("[ \"$ARES_JOB_ID\" ] || exit 0; touch {granted:?}; until [ -e {go:?} ]; do sleep 0.1; done");
    write_check(&checks.join("before.d/grant"), &grant);
    write_check(&checks.join("after.d/revoke"), &format!("rm -f {granted:?}"));
    cluster.agent("n1", &["--check-dir", checks.to_str().expect("UTF-8"), "--check-timeout", "10m"]);
    let job = cluster.submit(&[], "true");
    cluster.until("the check runs", |_| granted.exists());
    cluster.ares(&["cancel", &job]).ok();
    // The job keeps its node until the check has ended.
    std::fs::write(go, "").expect("written");
    cluster.until_state(&job, "CANCELLED");
    cluster.until("the grant is revoked", |_| !granted.exists());
}

#[test]
fn a_job_waits_for_slow_checks_as_long_as_their_timeout_allows() {
    let mut cluster = Cluster::start();
    let checks = cluster.path("check.d");
    let go = cluster.path("go");
    write_check(&checks.join("before.d/slow"), &format!("until [ -e {go:?} ]; do sleep 0.1; done"));
    let checks = checks.to_str().expect("UTF-8");
    cluster.agent("hasty", &["--check-dir", checks, "--check-timeout", "1s"]);
    let job = cluster.submit(&[], "true");
    cluster.until("the check has timed out", |cluster| cluster.json(&["nodes"])[0]["state"] == "OUT");

    cluster.agent("patient", &["--check-dir", checks, "--check-timeout", "10m"]);
    // The start timeout does not run in this state.
    cluster.until("the wait is reported", |cluster| cluster.json(&["why", &job])["code"] == "PULLING");
    std::fs::write(go, "").expect("written");
    cluster.ares(&["wait", &job]).ok();
}

#[test]
fn a_crash_uses_no_retry_if_the_post_job_check_fails() {
    let mut cluster = Cluster::start();
    let checks = cluster.path("check.d");
    write_check(&checks.join("after.d/gpu"), "rm \"$0\"; exit 10");
    cluster.agent("a", &["--gpus", "sim:dgx1-v100", "--check-dir", checks.to_str().expect("UTF-8")]);
    let job = cluster.submit(&["--gpus", "1", "--retries", "0"], "exit 1");
    cluster.until_state(&job, "FAILED");
    let shown = cluster.json(&["show", &job]);
    assert_eq!([0, 1].map(|nth| shown["attempts"][nth]["verdict"].clone()), ["GPU_FAULT", "FAILED"], "{shown}");
}

#[test]
fn gpu_test_runs_without_a_cluster() {
    let test = |args: &[&str]| run(ares(&[&["-o", "json", "gpu", "test", "--gpus", "sim:hgx-h100"], args].concat()));
    let all = test(&[]).json();
    assert_eq!(all.as_array().map(Vec::len), Some(8), "{all}");
    let one = test(&["3"]).json();
    assert_eq!((&one[0]["gpu"], &one[0]["nvlinks"], &one[0]["health"]), (&3.into(), &18.into(), &"OK".into()), "{one}");
    test(&["8"]).refused(3, &["this machine has no GPU 8"]);
}
