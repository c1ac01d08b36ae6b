//! Clusters of real processes go over to other keys while a job runs: from open to secure, and to another CA.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::harness::{Cluster, Ran, Running, ares, run};

const GPUS: [&str; 2] = ["--gpus", "sim:dgx1-v100"];
const DEPLOY: [&str; 6] = ["service", "deploy", "chat", "--ready=/", "--", "true"];

/// A job that runs until this file is there.
fn job_until(cluster: &Cluster, file: &str) -> String {
    let path = cluster.path(file).display().to_string();
    let job = cluster.submit(&["--gpus", "1"], &format!("while [ ! -e '{path}' ]; do sleep 0.1; done; echo finished"));
    cluster.until_state(&job, "RUNNING");
    job
}

/// The job ends as if nothing had happened to its cluster.
fn assert_untouched(cluster: &Cluster, job: &str, file: &str) {
    std::fs::write(cluster.path(file), "").expect("written");
    cluster.until_state(job, "SUCCEEDED");
    assert_eq!(cluster.json(&["show", job])["attempts"].as_array().map(Vec::len), Some(1));
    cluster.until("its output is there", |cluster| cluster.ares(&["logs", job]).out == "finished\n");
}

/// What a replica's `env` names to clients and agents.
fn named(cluster: &Cluster, name: &str) -> String {
    let env = std::fs::read_to_string(cluster.path("r0").join("env")).expect("it is there");
    let value = env.lines().find_map(|line| line.strip_prefix(&format!("export {name}=")));
    value.unwrap_or_default().to_owned()
}

/// Kills and reruns the command every few seconds until it completes.
fn typed_again(cluster: &Cluster, args: &[&str]) -> Ran {
    for _ in 0..20 {
        let ran = Running::start(cluster.command(args)).kill_after(Duration::from_secs(5));
        if ran.code != 137 {
            return ran.ok();
        }
    }
    panic!("{args:?} does not come to an end");
}

#[test]
fn an_open_cluster_becomes_secure_under_load() {
    let mut cluster = Cluster::with_nodes();
    cluster.join();
    cluster.join();
    let job = job_until(&cluster, "end");
    // Clients that know no TLS, on this machine.
    let (is_over, servers) = (Arc::new(AtomicBool::new(false)), cluster.servers.join(","));
    let ends = is_over.clone();
    let load = std::thread::spawn(move || {
        let mut submitted = BTreeSet::new();
        while !ends.load(Ordering::Relaxed) {
            let mut submit = ares(&["submit", "--hold", "--timeout", "35", "--", "true"]);
            submit.env("ARES_SERVER", &servers);
            submitted.insert(run(submit).ok().out.trim_end().to_owned());
            std::thread::sleep(Duration::from_millis(200));
        }
        submitted
    });

    let dir = cluster.path("r0").display().to_string();
    let secure = ["cluster", "secure", "--dir", &dir];
    let keys = |cluster: &Cluster| -> Vec<String> {
        let replicas = cluster.json(&[&secure[..], &["--status"]].concat());
        let replicas = replicas.as_array().expect("rows").iter();
        replicas.map(|replica| replica["keys"].as_str().unwrap_or_default().to_owned()).collect()
    };
    assert_eq!(keys(&cluster), ["OPEN"; 3]);
    typed_again(&cluster, &secure).says(&["nothing has changed for users yet", "--finish"]);
    assert_eq!((keys(&cluster), named(&cluster, "ARES_CA")), (vec!["READY".to_owned(); 3], String::new()));
    assert_eq!(cluster.ares(&["run", "--quiet", "--gpus", "1", "--", "echo", "open"]).ok().out, "open\n");
    cluster.ares(&DEPLOY).ok();
    cluster.ares(&[&secure[..], &["--finish"]].concat()).refused(5, &["chat"]);
    cluster.ares(&["service", "remove", "chat"]).ok();
    typed_again(&cluster, &[&secure[..], &["--finish"]].concat()).says(&["The cluster is secure", "ares login"]);
    assert_eq!(keys(&cluster), ["SECURE"; 3]);

    is_over.store(true, Ordering::Relaxed);
    let submitted = load.join().expect("each submission was accepted");
    assert_eq!(named(&cluster, "ARES_CA").len(), 32);
    let token = named(&cluster, "ARES_JOIN_TOKEN");
    let before = std::mem::replace(&mut cluster.token, token);
    assert_ne!(cluster.token, before, "it had crossed the network readable");
    cluster.ca = named(&cluster, "ARES_CA");
    let queue = cluster.ares(&["queue", "-o", "name"]).ok().out;
    let known: BTreeSet<String> = queue.lines().map(str::to_owned).collect();
    assert!(!submitted.is_empty() && submitted.is_subset(&known), "{submitted:?} in {known:?}");

    assert_eq!(cluster.json(&["show", &job])["user"], "tester");
    assert_untouched(&cluster, &job, "end");
    cluster.until("its machines take jobs", |cluster| {
        let nodes = cluster.json(&["nodes"]);
        nodes.as_array().is_some_and(|nodes| nodes.iter().all(|node| node["state"] == "READY"))
    });
    assert_eq!(cluster.ares(&["run", "--quiet", "--gpus", "1", "--", "echo", "secure"]).ok().out, "secure\n");
}

#[test]
fn rotation_replaces_the_ca_and_join_token_without_disturbing_jobs() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.agent("gpus", &GPUS);
    cluster.until_node(0, "READY");
    let job = job_until(&cluster, "end");
    // This one calls the cluster by its pass, with the variables of its start.
    let (end, program) = (cluster.path("end").display().to_string(), env!("CARGO_BIN_EXE_ares"));
    let calls = format!("'{program}' people set eve admin 2>&1 | grep 'by the pass of job'");
    let caller = format!("while [ ! -e '{end}' ]; do sleep 0.1; done; {calls}");
    let caller = cluster.submit(&["--gpus", "1", "--env", "XDG_CACHE_HOME=/var/empty"], &caller);
    cluster.until_state(&caller, "RUNNING");
    cluster.ares(&["token", "create", "--name", "leaked", "--expires", "1h"]).ok();
    cluster.ares(&DEPLOY).ok();
    cluster.ares(&["service", "token", "create", "chat", "--expires=1h"]).ok();
    let dir = cluster.path("r0").display().to_string();
    run(cluster.command(&["cluster", "rotate", "--dir", &dir, "--timeout", "30"]))
        .ok()
        .says(&["ares login again", "Take a new backup"]);
    cluster.ares(&["nodes", "--timeout", "3"]).refused(6, &["not of cluster CA", "ares login"]);

    // The agent's service may name the CA and the join token of before.
    cluster.kill_agent("gpus");
    cluster.agent("gpus", &GPUS);
    assert_ne!(named(&cluster, "ARES_CA"), cluster.ca);
    cluster.ca = named(&cluster, "ARES_CA");
    assert_ne!(named(&cluster, "ARES_JOIN_TOKEN"), cluster.token);
    assert_eq!(cluster.json(&["token", "list"]).as_array().map(Vec::len), Some(0));
    assert_eq!(cluster.json(&["service", "show", "chat"])["tokens"], serde_json::json!([]));
    assert_untouched(&cluster, &job, "end");
    cluster.until_state(&caller, "SUCCEEDED");
}

#[test]
fn the_env_file_has_the_new_keys_as_soon_as_rotation_returns() {
    let mut cluster = Cluster::start();
    let dir = cluster.path("r0").display().to_string();
    cluster.ares(&["cluster", "secure", "--dir", &dir]).ok();
    for (backup, change) in [("secured", &["secure", "--finish"][..]), ("rotated", &["rotate"])] {
        cluster.ares(&[&["cluster"], change, &["--dir", &dir]].concat()).ok();
        let (token, ca) = (named(&cluster, "ARES_JOIN_TOKEN"), named(&cluster, "ARES_CA"));
        assert!(token != cluster.token && ca != cluster.ca, "env is outdated after {change:?}");
        (cluster.token, cluster.ca) = (token, ca);
        cluster.ares(&["backup", "save", backup, "--join-token", &cluster.token]).ok();
    }
}

#[test]
fn an_unresponsive_node_blocks_securing_the_cluster() {
    let mut cluster = Cluster::start();
    cluster.agent("gpus", &GPUS);
    cluster.until_node(0, "READY");
    cluster.kill_agent("gpus");
    cluster.until_node(0, "SILENT");
    let dir = cluster.path("r0").display().to_string();
    let refused = run(cluster.command(&["cluster", "secure", "--dir", &dir, "--timeout", "8"])).code(5);
    refused.says(&["gpus (silent)", "ares node remove", "run the same command again"]);
    let elsewhere = cluster.path("elsewhere").display().to_string();
    run(cluster.command(&["cluster", "secure", "--dir", &elsewhere]))
        .refused(1, &["must be a local replica's directory"]);
    run(cluster.command(&["cluster", "rotate", "--dir", &dir])).refused(5, &["this cluster is open"]);
}
