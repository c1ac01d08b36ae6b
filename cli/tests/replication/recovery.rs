//! Recovery from a lost majority, and restore from a backup. Existing nodes reconnect by themselves.

use std::path::Path;
use std::process::Command;

use test_cluster::data_dir::try_copy;
use test_cluster::process::Process;

use crate::harness::{Cluster, ares, run};

/// Starts a replica outside the cluster's own list.
fn start_replica(dir: &Path) -> Process {
    let mut command = ares(&["server", "--dir"]);
    command.arg(dir);
    Process::start(command, &dir.with_extension("log"))
}

/// Confirms the restore of an open cluster, once its nodes have reported.
fn confirm_restore(cluster: &Cluster) {
    cluster.until("the restore is confirmed", |cluster| cluster.ares(&["backup", "confirm"]).code == 0);
}

#[test]
fn recovery_from_one_surviving_replica_keeps_jobs_and_nodes() {
    let mut cluster = Cluster::start();
    cluster.join();
    cluster.join();
    let is_there = std::net::TcpListener::bind("[::1]:0").is_ok();
    cluster.agent("n1", if is_there { &["--listen", "[::1]:0"] } else { &[] });
    cluster.until_ready(1);
    cluster.ares(&["run", "--", "echo", "read by its address"]).ok().shows(&["read by its address"]);
    let job = cluster.submit(&["--hold"], "true");
    let dir = cluster.path("r1");
    let recover = |name: &str| {
        let mut command = ares(&["cluster", "recover", "--from-survivor"]);
        command.arg(cluster.path(name));
        run(command)
    };
    recover("r1").refused(5, &["in use", "Stop the replica"]);
    recover("r7").refused(5, &["not a replica's directory"]);
    cluster.kill_replica(0);
    cluster.kill_replica(2);
    cluster.kill_replica(1);
    let mut command = ares(&["cluster", "recover", "--from-survivor"]);
    command.arg(&dir);
    let server = cluster.servers[1].clone();
    run(command).ok().shows(&["generation", "ares server --dir", &server]).says(&[
        "WARNING",
        "lost",
        &cluster.servers[0],
    ]);
    let _server = start_replica(&dir.with_file_name("r1-recovered"));
    cluster.until_ready(1);
    cluster.ares(&["release", &job]).ok();
    assert_eq!(cluster.job(&job).restore_hold(), proto::v1::RestoreHold::Unconfirmed);
    confirm_restore(&cluster);
    cluster.until_state(&job, "SUCCEEDED");
    // The old generation stays down.
    let mut old = ares(&["server", "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0", "--dir"]);
    old.arg(&dir);
    run(old).refused(5, &["was removed"]);
}

#[test]
fn nodes_rejoin_a_restored_cluster_with_the_old_join_token() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    cluster.until_ready(1);
    cluster.ares(&["backup", "confirm"]).code(5);
    let (copy, new) = (cluster.path("copy"), cluster.path("restored"));
    let mut save = cluster.command(&["backup", "save", "--join-token", &cluster.token]);
    save.arg(&copy);
    run(save).ok();
    cluster.kill_replica(0);
    let mut restore: Command = ares(&["backup", "restore", "--listen", &cluster.servers[0]]);
    restore.args(["--peer-listen", "127.0.0.1:0"]).arg(&copy).arg("--dir").arg(&new);
    run(restore).misused(&["names no port"]);
    let peer =
        std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port").to_string();
    let mut restore = ares(&["backup", "restore", "--listen", &cluster.servers[0]]);
    restore.args(["--peer-listen", &peer]).arg(&copy).arg("--dir").arg(&new);
    run(restore).ok().shows(&["reconnect automatically", "ares backup confirm"]);
    let _server = start_replica(&new);
    cluster.until_ready(1);
    confirm_restore(&cluster);
    for line in [&["backup", "restore", "copy"][..], &["cluster", "recover", "--from-survivor", "old"]] {
        cluster.ares(&[line, &["--dir", "held", "--hold"]].concat()).misused(&["ares backup confirm"]);
    }

    let mut everywhere = ares(&["backup", "restore", "--listen", "0.0.0.0:7401"]);
    everywhere.args(["--peer-listen", "0.0.0.0:7400"]).arg(&copy).arg("--dir").arg(cluster.path("everywhere"));
    let output = run(everywhere).ok();
    assert!(!output.out.contains("that know 0.0.0.0"), "agents can't reach it there: {output:?}");
}

#[test]
fn a_copied_replica_directory_is_refused_while_the_original_runs() {
    let cluster = Cluster::start();
    let (original, copy) = (cluster.path("r0"), cluster.path("copy"));
    cluster.until("the replica changes no file during the copy", |_| try_copy(&original, &copy));
    let mut command = ares(&["server", "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.2:0", "--dir"]);
    command.arg(&copy);
    let refused = run(command).code(5).says(&["has the same id", "127.0.0.2:"]);
    assert!(!refused.err.contains("accept-copy"), "{refused:?}");
    let log = std::fs::read_to_string(original.with_extension("log")).expect("it has one");
    assert!(log.contains("another process was started") && log.contains("127.0.0.2:"), "{log}");
}

#[test]
fn a_restored_cluster_does_not_rerun_jobs_that_started_after_the_backup() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    cluster.agent("n2", &[]);
    // A restored cluster waits only for the nodes of its backup.
    cluster.until("both have joined", |cluster| cluster.nodes().len() == 2);
    let [starts, gate, copy, new] =
        ["starts", "gate", "copy", "new"].map(|name| cluster.path(name).display().to_string());
    let short = cluster.submit(&["--hold"], &format!("echo short >>'{starts}'"));
    let script = format!(
        "ares checkpoint done --wait step-1; echo gang >>'{starts}'; while [ -e '{gate}' ]; do sleep 0.1; done"
    );
    std::fs::write(&gate, "").expect("a file");
    let gang = cluster.submit(&["--hold", "--nodes", "2"], &script);
    cluster.ares(&["backup", "save", &copy, "--join-token", &cluster.token]).ok();
    cluster.ares(&["release", &short, &gang]).ok();
    cluster.until_state(&short, "SUCCEEDED");
    let count = || std::fs::read_to_string(&starts).unwrap_or_default().lines().count();
    cluster.until("the gang runs", |_| count() == 3);
    let members = cluster.json(&["cluster", "members"]);
    cluster.kill_replica(0);
    cluster.kill_agent("n2");

    let addresses =
        ["--listen", &cluster.servers[0], "--peer-listen", members[0]["peer"].as_str().expect("an address")];
    run(ares(&[&["backup", "restore", &copy, "--dir", &new], &addresses[..]].concat())).ok();
    let _server = start_replica(Path::new(&new));
    cluster.until("n1 has reported", |cluster| cluster.ares(&["backup", "confirm"]).err.contains("restore: n2"));
    cluster.agent("n2", &[]);
    cluster.until_state(&gang, "RUNNING");
    confirm_restore(&cluster);
    cluster.until_state(&short, "SUCCEEDED");
    assert_eq!(cluster.json(&["show", &gang])["checkpoint"]["path"], "step-1");
    std::fs::remove_file(&gate).expect("the gate");
    cluster.until_state(&gang, "SUCCEEDED");
    assert_eq!(count(), 3, "nothing ran again");
    cluster.ares(&["verify"]).ok();
}

#[test]
fn a_restore_starts_nothing_until_it_is_confirmed() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    cluster.agent("n2", &[]);
    cluster.until("both have joined", |cluster| cluster.nodes().len() == 2);
    let [copy, new] = ["copy", "new"].map(|name| cluster.path(name).display().to_string());
    let lost = cluster.submit(&["--nodelist", "n2", "--retries", "0"], "sleep 1000");
    let pending = cluster.submit(&["--hold"], "true");
    cluster.until_state(&lost, "RUNNING");
    cluster.ares(&["backup", "save", &copy, "--join-token", &cluster.token]).ok();
    let members = cluster.json(&["cluster", "members"]);
    cluster.ares(&["cancel", &lost]).ok();
    cluster.until_state(&lost, "CANCELLED");
    cluster.kill_replica(0);
    cluster.kill_agent("n2");

    let addresses =
        ["--listen", &cluster.servers[0], "--peer-listen", members[0]["peer"].as_str().expect("an address")];
    run(ares(&[&["backup", "restore", &copy, "--dir", &new], &addresses[..]].concat())).ok();
    let _server = start_replica(Path::new(&new));
    // The agents may have joined in either order.
    cluster.until("n1 has reported", |cluster| cluster.nodes().iter().any(|it| it.name == "n1" && it.state == "READY"));
    cluster.ares(&["release", &pending]).ok().says(&["ares backup confirm"]);
    let array = cluster.submit(&["--array", "0-1"], "true");
    cluster.ares(&["why", &array]).shows(&["ares backup confirm"]);

    cluster.ares(&["backup", "confirm"]).refused(5, &["n2", "--off"]);
    cluster.ares(&["backup", "confirm", "--off", "n[1-2]"]).refused(5, &["n1"]);
    cluster.ares(&["backup", "confirm", "--off", "n2,n9"]).code(3);
    for job in [&pending, &array] {
        assert_eq!(cluster.json(&["show", job])["state"], "PENDING");
    }

    // It can be repeated.
    for _ in 0..2 {
        cluster.ares(&["backup", "confirm", "--off", "n2"]).ok();
    }
    for job in [&pending, &array] {
        cluster.until_state(job, "SUCCEEDED");
    }
    cluster.until("the attempt on n2 has ended", |cluster| cluster.json(&["show", &lost])["state"] != "RUNNING");
    cluster.ares(&["verify"]).ok();
}

#[test]
fn cli_calls_inside_a_job_survive_a_restore_at_another_address() {
    const GPUS: &[&str] = &["--gpus", "sim:hgx-h100"];
    let mut cluster = Cluster::start();
    cluster.agent("n1", GPUS);
    cluster.agent("n2", GPUS);
    cluster.until("both have joined", |cluster| cluster.nodes().len() == 2);
    let [dir, copy, new] = ["", "copy", "new"].map(|name| cluster.path(name).display().to_string());
    let jobs = ["exec --rank $RANK $ARES_JOB_ID -- true", "requeue $ARES_JOB_ID"].map(|call| {
        let script = format!(
            "[ $ARES_ATTEMPT = 1 ] || exit 0; cd '{dir}'; export XDG_CACHE_HOME=$PWD/job-cache
             until [ -e go ]; do sleep 0.1; done; ares queue; touch reached-$ARES_JOB_ID; ares {call}"
        );
        cluster.submit(&["--hold", "--nodes", "2"], &script)
    });
    cluster.ares(&["backup", "save", &copy, "--join-token", &cluster.token]).ok();
    for job in &jobs {
        cluster.ares(&["release", job]).ok();
        cluster.until_state(job, "RUNNING");
    }
    let members = cluster.json(&["cluster", "members"]);
    cluster.kill_replica(0);
    cluster.kill_agent("n1");
    cluster.kill_agent("n2");
    std::fs::write(cluster.path("go"), "").expect("a file");

    let (_, port) = cluster.servers[0].rsplit_once(':').expect("a port");
    cluster.servers = vec![format!("127.0.0.2:{port}")];
    let addresses =
        ["--listen", &cluster.servers[0], "--peer-listen", members[0]["peer"].as_str().expect("an address")];
    run(ares(&[&["backup", "restore", &copy, "--dir", &new], &addresses[..]].concat())).ok();
    let _server = start_replica(Path::new(&new));
    cluster.agent("n1", GPUS);
    for job in &jobs {
        cluster.until("the job finds the replica", |cluster| cluster.path(&format!("reached-{job}")).exists());
    }
    cluster.agent("n2", GPUS);
    confirm_restore(&cluster);
    for (job, attempt) in jobs.iter().zip([1, 2]) {
        cluster.until_state(job, "SUCCEEDED");
        assert_eq!(cluster.json(&["show", job])["attempt"], attempt);
    }
}
