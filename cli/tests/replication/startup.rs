//! Replicas that are started in the wrong place or the wrong order: each says what is wrong.

use std::process::Command;

use crate::harness::{Cluster, ELECTION_TIMEOUT, ELECTION_TIMEOUT_VARIABLE, ares, processes, run, skipped};
use crate::observability::reports::leader;

const PORTS: [&str; 4] = ["--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0"];

fn until_logged(cluster: &Cluster, name: &str, text: &str) {
    let log = cluster.path(name).with_extension("log");
    let is_logged = |_: &Cluster| std::fs::read_to_string(&log).is_ok_and(|log| log.contains(text));
    cluster.until(&format!("{name} logs {text:?}"), is_logged);
}

#[test]
fn an_unreachable_joining_replica_logs_why_it_cannot_join() {
    let mut cluster = Cluster::start();
    let mut command = ares(&["server", "--join", &cluster.servers[0], "--join-token", &cluster.token]);
    // Nothing listens there.
    command.args(PORTS).args(["--advertise", "127.0.0.9", "--dir"]).arg(cluster.path("hidden"));
    cluster.run_agent("hidden", command);
    until_logged(&cluster, "hidden", "cannot join until the group connects to it");
}

/// One replica is a cluster, and its loss is that of all jobs.
#[test]
fn status_check_fails_with_fewer_voters_than_expected() {
    let mut cluster = Cluster::start();
    let check = ["cluster", "status", "--check"];
    cluster.ares(&check).code(1).says(&["One voting replica is left", "--replicas 1"]);
    cluster.ares(&[&check[..], &["--replicas", "1"]].concat()).ok();
    cluster.join();
    cluster.ares(&check).code(1).says(&["Two voting replicas are left"]);
    cluster.join();
    cluster.ares(&check).ok();
    cluster.ares(&["cluster", "status", "--replicas", "3"]).misused(&["--check"]);
}

#[test]
fn status_shows_a_crashed_leader_as_down_without_blaming_a_firewall() {
    let mut cluster = Cluster::with_default_election_timeout(&["--bootstrap"]);
    cluster.join();
    cluster.join();
    let transfer = cluster.ares(&["cluster", "transfer", "-o", "json"]).ok();
    let leader = leader(&cluster);
    cluster.kill_replica(leader);
    let status = cluster.ares(&["cluster", "status"]).ok().shows(&["DOWN", "Connection refused"]);
    assert!(!status.err.contains("firewall"), "{}", status.err);
    assert!(!status.out.contains("no replica answered"), "{}", status.out);
    let named = format!("The replica at {} is the leader.", cluster.servers[leader]);
    let members = transfer.says(&[&named]).json();
    let new = members.as_array().and_then(|all| all.iter().find(|member| member["api"] == cluster.servers[leader]));
    assert!(new.is_some_and(|new| new["matched_index"].as_u64() > Some(0)), "{members}");
}

#[test]
fn a_replica_on_tmpfs_logs_a_warning() {
    let Ok(dir) = tempfile::tempdir_in("/dev/shm") else {
        return skipped("needs a tmpfs at /dev/shm");
    };
    let mut cluster = Cluster::start();
    let mut command = ares(&["server", "--bootstrap", "--dir"]);
    command.arg(dir.path()).args(PORTS);
    cluster.run_agent("memory", command);
    until_logged(&cluster, "memory", "in memory (tmpfs)");
    cluster.kill_agent("memory");
}

#[test]
fn a_refused_join_reports_its_reason_when_given_several_addresses() {
    let mut cluster = Cluster::start();
    cluster.join();
    cluster.join();
    let (server, dir) = (cluster.servers[2].clone(), cluster.path("r2"));
    let members = cluster.json(&["cluster", "members"]);
    let lost = members.as_array().and_then(|all| all.iter().find(|member| member["api"] == server.as_str()));
    let text = |key: &str| lost.and_then(|lost| lost[key].as_str()).expect("a member").to_owned();
    let (id, peer) = (text("replica_id"), text("peer"));
    cluster.kill_replica(2);
    std::fs::remove_dir_all(&dir).expect("it was there");
    let through = cluster.servers[..2].join(",");
    let mut command = ares(&["server", "--join", &through, "--join-token", &cluster.token, "--listen", &server]);
    command.args(["--peer-listen", &peer, "--dir"]).arg(&dir);
    run(command).refused(5, &["mount it", &format!("ares cluster remove {id}")]);
}

/// Service hardening or a shell may set such a limit.
#[test]
fn a_file_size_limit_is_reported_without_marking_the_image_corrupt() {
    let mut cluster = Cluster::start();
    let job = cluster.submit(&["--hold"], "true");
    cluster.until("the image is written", |cluster| {
        cluster.json(&["cluster", "status"])[0]["image_index"].as_u64().is_some_and(|index| index > 0)
    });
    cluster.kill_replica(0);
    let limited = |limit: &str| {
        let mut command = Command::new("sh");
        let script = format!("{limit}; exec \"$0\" server --dir \"$1\"");
        command.args(["-c", &script, env!("CARGO_BIN_EXE_ares")]).arg(cluster.path("r0"));
        command.env(ELECTION_TIMEOUT_VARIABLE, ELECTION_TIMEOUT);
        command
    };
    let advice = ["file size limit", "File too large", "ulimit -f unlimited", "LimitFSIZE=infinity"];
    run(limited("ulimit -f 2000")).refused(1, &advice);
    assert!(!cluster.path("r0").join("image.damaged").exists(), "it is whole");
    // It raises limits that it may raise, also that on CPU time.
    let command = limited("ulimit -Sf 2000; ulimit -St 600");
    cluster.run_agent("again", command);
    cluster.until("the replica is back", |cluster| cluster.ares(&["show", &job]).code == 0);
    assert!(!cluster.path("r0").join("image.damaged").exists());
    let replica = processes(&cluster.path("r0").display().to_string());
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", replica[0])).expect("it runs");
    let time = limits.lines().find(|line| line.starts_with("Max cpu time")).expect("it is listed");
    assert!(!time.contains("600"), "{time}");
}
