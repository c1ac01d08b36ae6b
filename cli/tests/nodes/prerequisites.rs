//! A node that came up without the directory with the users' programs, and one that loses its /proc.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use crate::harness::{Cluster, ares, skipped};
use crate::jobs::submission_context::in_dir;
use crate::security::accounts::with;

const GPUS: [&str; 2] = ["--gpus", "sim:dgx1-v100"];

#[test]
fn jobs_run_on_nodes_that_have_their_working_directory() {
    let mut cluster = Cluster::start();
    let home = cluster.path("home");
    fs::create_dir(&home).expect("made");
    fs::write(home.join("train.sh"), "#!/bin/sh\necho done >> results\n").expect("written");
    fs::set_permissions(home.join("train.sh"), Permissions::from_mode(0o755)).expect("it may run");
    let hidden = |words: &[&str]| {
        let mut command = Command::new("unshare");
        command.args(["-m", "sh", "-c", "mount -t tmpfs none \"$0\" && exec \"$@\""]).arg(&home).args(words);
        command.stdin(Stdio::null());
        command
    };
    if !hidden(&["true"]).status().is_ok_and(|status| status.success()) {
        skipped("jobs_run_on_nodes_that_have_their_working_directory: needs root and mount namespaces");
        return;
    }
    cluster.agent("n1", &GPUS);
    let (at, servers) = (cluster.path("n2").display().to_string(), cluster.servers.join(","));
    let mut agent = ares(&["agent", "--name", "n2", "--allow-root-jobs", "--containers", "off", "--dir", &at]);
    agent.args(["--server", &servers, "--join-token", &cluster.token]).args(GPUS);
    cluster.run_agent("n2", with(hidden(&[env!("CARGO_BIN_EXE_ares")]), &agent));
    cluster.until_ready(2);
    let submit = |cluster: &Cluster, words: &[&str]| {
        in_dir(cluster, &home, &[&["submit", "--gpus", "8"], words].concat(), &[]).ok().out.trim_end().to_owned()
    };

    let jobs: Vec<String> = (0..4).map(|_| submit(&cluster, &["--", "./train.sh"])).collect();
    let array = submit(&cluster, &["--array", "0-3", "--", "./train.sh"]);
    for job in jobs.iter().chain([&array]) {
        cluster.ares(&["wait", job]).ok();
    }
    for job in &jobs {
        assert_eq!(cluster.json(&["show", job])["retries_used"], 0);
    }
    assert_eq!(fs::read_to_string(home.join("results")).expect("in the user's directory").lines().count(), 8);
    cluster.until("its machine is told to lack it", |cluster| {
        let nodes = cluster.json(&["nodes"]);
        let reason = nodes.as_array().into_iter().flatten().find(|node| node["name"] == "n2");
        let reason = reason.and_then(|node| node["reason"].as_str()).unwrap_or_default();
        reason.contains("LACKING") && reason.contains(&home.display().to_string())
    });

    // A mistyped command is reported at once, although the other node is busy.
    let busy = submit(&cluster, &["--nodelist", "n1", "--", "sleep", "600"]);
    cluster.until_state(&busy, "RUNNING");
    let mistyped = submit(&cluster, &["--", "pyhton3", "-V"]);
    cluster.until_state(&mistyped, "FAILED");
    let shown = cluster.json(&["show", &mistyped]);
    assert_eq!(shown["attempts"].as_array().map(Vec::len), Some(1), "{shown}");
}

#[test]
fn a_node_reports_that_proc_is_not_mounted() {
    if !Command::new("unshare").args(["-m", "true"]).status().is_ok_and(|status| status.success()) {
        return skipped("a_node_reports_that_proc_is_not_mounted: needs root and mount namespaces");
    }
    let mut cluster = Cluster::start();
    let (dir, hide, show) = (cluster.path("n1"), cluster.path("hide"), cluster.path("show"));
    // In the agent's mount namespace, for as long as the test's directory is there.
    let script = r#"wait_for() { until [ -e "$1" ]; do [ -d "${1%/*}" ] || exit; sleep 0.1; done; }
        (wait_for "$HIDE"; mount -t tmpfs none /proc; wait_for "$SHOW"; mount -t proc proc /proc) &
        exec "$@""#;
    let mut apart = Command::new("unshare");
    apart.args(["-m", "sh", "-c", script, "sh", env!("CARGO_BIN_EXE_ares")]).env("HIDE", &hide).env("SHOW", &show);
    let mut agent = ares(&["agent", "--name", "n1", "--allow-root-jobs", "--containers", "off"]);
    agent.args(["--containment", "weak", "--server", &cluster.servers[0], "--join-token", &cluster.token]);
    agent.arg("--dir").arg(&dir);
    cluster.run_agent("n1", with(apart, &agent));
    cluster.until_node(0, "READY");
    let is_reported =
        |cluster: &Cluster| cluster.ares(&["nodes"]).out.contains("/proc is not mounted, so jobs may fail to end");
    fs::write(hide, "").expect("written");
    cluster.until("the machine tells it", is_reported);
    assert!(fs::read_to_string(dir.with_extension("log")).expect("a log").contains("mount -t proc proc /proc"));
    fs::write(show, "").expect("written");
    cluster.until("it tells it no more", |cluster| !is_reported(cluster));
}
