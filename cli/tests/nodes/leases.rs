//! Leases that outlast an outage, and fencing.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::harness::{Cluster, Running};

#[test]
fn an_extended_lease_survives_an_outage_that_expires_a_normal_lease() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &["--gpus", "sim:dgx1-v100"]);
    let (extended, finish_extended) = cluster.submit_gated(&["--lease-ttl", "20s"], "true");
    cluster.ares(&["cluster", "extend-leases", "2d"]).code(2).says(&["24 h"]);
    cluster.until("the node confirms", |cluster| cluster.ares(&["cluster", "extend-leases", "1h"]).code == 0);
    let (unlimited, finish_unlimited) = cluster.submit_gated(&["--lease-ttl", "unlimited"], "true");
    let mark = cluster.path("runs");
    let script = format!("trap 'rm \"{0}\"; exit' TERM; : >'{0}'; while :; do sleep 0.2; done", mark.display());
    let control = cluster.submit(&["--lease-ttl", "30s"], &script);
    cluster.until("the third job runs", |_| mark.exists());
    cluster.kill_replica(0);
    cluster.until("its lease ends", |_| !mark.exists());
    finish_extended();
    finish_unlimited();
    cluster.restart_replica(0);
    cluster.ares(&["cancel", &control]).ok();
    for job in [&extended, &unlimited] {
        cluster.until_state(job, "SUCCEEDED");
        assert_eq!(cluster.json(&["show", job])["attempt"], 1);
    }
    cluster.until_state(&control, "CANCELLED");
}

#[test]
fn extend_leases_reports_a_node_that_has_just_died() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &["--gpus", "sim:dgx1-v100"]);
    let (_, finish) = cluster.submit_gated(&[], "true");
    cluster.kill_agent("n1");
    cluster.ares(&["cluster", "extend-leases", "1h"]).code(1).says(&["the leases on n1 were not extended"]);
    finish();
}

#[test]
fn extending_a_lease_needs_only_its_own_nodes() {
    let mut cluster = Cluster::start();
    let gpus = ["--gpus", "sim:dgx1-v100"];
    cluster.agent("n1", &gpus);
    cluster.until_ready(1);
    cluster.ares(&["node", "drain", "n1"]).ok();
    let job = cluster.submit(&[], "sleep 600");
    cluster.agent("n2", &gpus);
    cluster.until_state(&job, "RUNNING");
    cluster.kill_agent("n1");
    cluster.until("n2 confirms", |cluster| cluster.ares(&["cluster", "extend-leases", "2h"]).code == 0);
    cluster.ares(&["cancel", &job]).ok();
    cluster.until_state(&job, "CANCELLED");
}

#[test]
#[ignore = "in the faults group"]
fn test_fencing_waits_for_a_slow_fence_program() {
    let dir = tempfile::tempdir().unwrap();
    let (program, calls) = (dir.path().join("fence"), dir.path().join("calls"));
    fs::write(&program, format!("#!/bin/sh\necho called >>'{}'\nsleep 47\n", calls.display())).unwrap();
    fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();
    let mut cluster = Cluster::founded(&["--bootstrap", "--fence-program", program.to_str().unwrap()]);
    for node in ["n1", "n2", "n3"] {
        cluster.agent(node, &[]);
    }
    cluster.until_ready(3);
    cluster.ares(&["node", "drain", "n1"]).ok();
    let test = Running::start(cluster.command(&["node", "test-fencing", "n1"]));
    cluster.until("the program runs", |_| calls.exists());
    cluster.kill_agent("n1");
    test.ended().ok();
    assert_eq!(fs::read_to_string(calls).unwrap(), "called\n");
}

#[test]
fn test_fencing_fails_if_the_fence_program_leaves_the_node_running() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--fence-program", "/bin/true"]);
    for node in ["n1", "n2"] {
        cluster.agent(node, &["--gpus", "sim:dgx1-v100"]);
    }
    cluster.until_ready(2);
    let fails_and_suspends = || {
        cluster.ares(&["node", "test-fencing", "n1"]).refused(5, &["CONFLICT"]);
        cluster.nodes().iter().any(|node| node.reason.contains("ares node test-fencing n1"))
    };
    assert!(!fails_and_suspends(), "the node is not drained");
    cluster.ares(&["node", "drain", "n1"]).ok();
    assert!(fails_and_suspends());
}
