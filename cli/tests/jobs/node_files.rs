//! Files on nodes: disk use over many attempts, and what outlives the node that wrote it.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::harness::{Cluster, ares, skipped};
use crate::security::accounts::with;

/// Starts an agent whose directory is a file system of this size. Returns false if that is not permitted.
fn agent_on_small_disk(cluster: &mut Cluster, name: &str, size: &str) -> bool {
    let dir = cluster.path(name);
    fs::create_dir(&dir).unwrap();
    let mounted = |program: &str| {
        let script = format!(r#"mount -t tmpfs -o size={size},mode=755 none "$0" && exec "$@""#);
        let mut command = Command::new("unshare");
        command.args(["-m", "sh", "-c", &script]).arg(&dir).arg(program);
        command
    };
    if !mounted("true").status().is_ok_and(|status| status.success()) {
        return false;
    }
    let mut agent = ares(&["agent", "--name", name, "--allow-root-jobs", "--containers", "off"]);
    agent.args(["--server", &cluster.servers.join(","), "--join-token", &cluster.token]).arg("--dir").arg(&dir);
    cluster.machine(name, with(mounted(env!("CARGO_BIN_EXE_ares")), &agent));
    true
}

/// The checkpoint takes a tenth of the disk. Every third attempt fails, because three early requeues in a row would
/// back off.
#[test]
fn a_hundred_requeues_fit_on_a_small_disk() {
    const SCRIPT: &str = r#"set -e; cd "$ARES_ATTEMPT_DIR/work"; old=$((ARES_ATTEMPT - 1))
        [ $old = 0 ] || [ "$(head -n 1 ck/$old/state)" = $old ] || exec ares cancel $ARES_JOB_ID
        mkdir -p ck/$ARES_ATTEMPT; yes $ARES_ATTEMPT | head -c 4000000 >ck/$ARES_ATTEMPT/state; rm -rf ck/$old
        ares checkpoint done ck/$ARES_ATTEMPT; echo $ARES_ATTEMPT >log
        [ $ARES_ATTEMPT -lt 150 ] || exit 0
        [ $((ARES_ATTEMPT % 3)) != 0 ] || exit 1
        ares requeue $ARES_JOB_ID; exec sleep 600"#;
    let mut cluster = Cluster::start();
    if !agent_on_small_disk(&mut cluster, "n1", "40M") {
        return skipped("a_hundred_requeues_fit_on_a_small_disk: needs root and mount namespaces");
    }
    let job = cluster.submit(&["--retries=49", "--retry-initial=1ms", "--retry-multiplier=1"], SCRIPT);
    for attempt in (10..=150).step_by(10) {
        cluster.until("the job advances", |cluster| cluster.job(&job).attempt >= attempt);
    }
    cluster.until_state(&job, "SUCCEEDED");
    assert_eq!(cluster.job(&job).attempt, 150);
    let results = cluster.json(&["fetch", &job, "--attempt", "147"]);
    assert_eq!(results.as_array().unwrap().iter().map(|file| &file["path"]).collect::<Vec<_>>(), ["log"]);
}

fn needs(cluster: &Cluster, node: &str) -> Value {
    cluster.json(&["nodes", node])[0]["needs"].clone()
}

/// Stops the agent, deletes its directory, and removes the node as soon as the leader allows it.
fn retire(cluster: &mut Cluster, node: &str) {
    cluster.stop_agent(node);
    fs::remove_dir_all(cluster.path(node)).unwrap();
    cluster.until("the node is removed", |cluster| {
        cluster.command(&["node", "remove", node]).output().unwrap().status.success()
    });
}

#[test]
fn a_drained_node_is_needed_until_its_checkpoint_has_moved() {
    const SCRIPT: &str = r#"cd "$ARES_ATTEMPT_DIR/work"; [ $ARES_ATTEMPT = 1 ] || exec grep -x saved ck
        echo saved >ck; ares checkpoint done --wait ck; ares hold $ARES_JOB_ID; ares requeue $ARES_JOB_ID; exec sleep 600"#;
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    cluster.agent("other", &[]);
    cluster.until_ready(2);
    let job = cluster.submit(&["--retries=0", "--exclude=other"], SCRIPT);
    cluster.until_reason(&job, "HELD");
    cluster.ares(&["node", "drain", "n1"]).ok();
    let only_copy = json!([{"kind": "CHECKPOINT", "job": job.parse::<u64>().unwrap()}]);
    cluster.until("only the copy is left", |cluster| needs(cluster, "n1") == only_copy);

    cluster.agent("n2", &[]);
    cluster.until("nothing is left", |cluster| needs(cluster, "n1") == json!([]));
    assert!(!cluster.path("other/attempts/trees").exists());
    retire(&mut cluster, "n1");
    cluster.ares(&["release", &job]).ok();
    cluster.until_state(&job, "SUCCEEDED");
}
