//! Files on nodes: disk use over many attempts, and what outlives the node that wrote it.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{Cluster, Running, account, ares, skipped};
use crate::security::accounts::with;

/// Starts an agent whose directory is a file system of this size. Returns false if that is not permitted.
pub(crate) fn agent_on_small_disk(cluster: &mut Cluster, name: &str, size: &str) -> bool {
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
    cluster.run_agent(name, with(mounted(env!("CARGO_BIN_EXE_ares")), &agent));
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
    assert_eq!(results, json!([]));
}

#[test]
fn older_checkpoints_that_a_job_kept_remain_fetchable_after_a_restart() {
    const SCRIPT: &str = r#"set -e; cd "$ARES_ATTEMPT_DIR/work"
        for name in best last; do echo $ARES_ATTEMPT >$name; ares checkpoint done --wait $name; done
        [ $ARES_ATTEMPT != 1 ] || ares requeue $ARES_JOB_ID; exec sleep 600"#;
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    let job = cluster.submit(&["--persist="], SCRIPT);
    cluster.until("the job restarts", |cluster| cluster.job(&job).attempt == 2);
    cluster.until("only the superseded checkpoint is deleted", |cluster| {
        let results = cluster.json(&["fetch", &job, "--attempt", "1"]);
        results.as_array().unwrap().iter().map(|file| &file["path"]).eq([&json!("best")])
    });
    cluster.ares(&["cancel", &job]).ok();
}

#[test]
fn a_checkpoint_warns_of_an_input_whose_second_copy_fits_nowhere() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    let source = cluster.submit(&[], "head -c 48000000 /dev/zero >model");
    cluster.until_state(&source, "SUCCEEDED");
    if !agent_on_small_disk(&mut cluster, "small", "40M") {
        return skipped(
            "a_checkpoint_warns_of_an_input_whose_second_copy_fits_nowhere: needs root and mount namespaces",
        );
    }
    cluster.until_ready(2);
    // The warning means that the input has no second copy.
    let script = r#"echo saved >ck; ares checkpoint done --wait ck 2>&1 | grep ":model""#;
    let reader = cluster.submit(&["--retries=0", "--input", &format!("{source}:model")], script);
    cluster.until_state(&reader, "SUCCEEDED");
}

#[test]
fn a_drained_node_reports_how_many_jobs_have_result_files_on_it() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    for script in ["echo weights >model", "true"] {
        let job = cluster.submit(&[], script);
        cluster.until_state(&job, "SUCCEEDED");
    }
    cluster.ares(&["node", "drain", "n1"]).ok();
    cluster.until("the results are counted", |cluster| cluster.json(&["nodes", "n1"])[0]["jobs_with_results"] == 1);
}

fn needs(cluster: &Cluster, node: &str) -> Value {
    cluster.json(&["nodes", node])[0]["needs"].clone()
}

/// Stops the agent, deletes its directory, and removes the node as soon as the leader allows it.
fn retire(cluster: &mut Cluster, node: &str) {
    cluster.stop_agent(node);
    cluster.lose_disk(node);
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

/// The source is a gang, and the reader an array.
#[test]
fn a_checkpointed_job_keeps_its_input_after_the_source_node_is_removed() {
    const SCRIPT: &str = r#"set -e; [ -z "$ARES_RESTORE_FROM" ] || exec echo $(cat base/* ck)
        rm -r base; echo saved >ck; ares checkpoint done --wait ck
        ares hold $ARES_JOB_ID; ares requeue $ARES_JOB_ID; exec sleep 600"#;
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    for node in ["n1", "n2", "n3"] {
        cluster.agent(node, &["--run-as", &account()]);
    }
    cluster.until_ready(3);
    let source = cluster.submit(&["--nodes=2", "--nodelist=n1,n2"], "mkdir base; echo $RANK >base/$RANK");
    let array =
        cluster.submit(&["--array=0-0", "--retries=0", "--persist=", "--input", &format!("{source}:base")], SCRIPT);
    let task = (array.parse::<u64>().unwrap() + 1).to_string();
    cluster.until("the task has saved", |cluster| !cluster.job(&task).attempts.is_empty());
    cluster.until_reason(&task, "HELD");
    cluster.ares(&["node", "drain", "n1"]).ok();
    cluster.until("nothing is left", |cluster| needs(cluster, "n1") == json!([]));
    retire(&mut cluster, "n1");
    cluster.ares(&["release", &task]).ok();
    cluster.until_state(&task, "SUCCEEDED");
    cluster.ares(&["logs", &task]).ok().shows(&["0 1 saved"]);
}

#[test]
fn a_drain_moves_the_input_of_a_waiting_job() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    let source = cluster.submit(&[], "echo weights >model");
    cluster.until_state(&source, "SUCCEEDED");
    let reader = cluster.submit(&["--hold", "--input", &format!("{source}:model")], "grep -x weights model");
    cluster.ares(&["node", "drain", "n1"]).ok();
    // The need is of the kind INPUT only until the leader has ordered a version of the source's files.
    let only_copy = json!([{"kind": "CHECKPOINT", "job": source.parse::<u64>().unwrap()}]);
    cluster.until("only the saved input is left", |cluster| needs(cluster, "n1") == only_copy);

    cluster.agent("n2", &[]);
    cluster.until("nothing is left", |cluster| needs(cluster, "n1") == json!([]));
    // The new leader knows of the copy only from the agent.
    cluster.kill_replica(0);
    cluster.restart_replica(0);
    cluster.until("it has heard that nothing is left", |cluster| {
        let node = &cluster.json(&["nodes", "n1"])[0];
        node["jobs_with_results"] == 1 && node["needs"] == json!([])
    });
    retire(&mut cluster, "n1");
    cluster.ares(&["release", &reader]).ok();
    cluster.until_state(&reader, "SUCCEEDED");
}

#[test]
fn an_input_that_does_not_fit_on_a_node_costs_no_retry() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    let source = cluster.submit(&[], "head -c 30000000 /dev/zero >model");
    cluster.until_state(&source, "SUCCEEDED");
    if !agent_on_small_disk(&mut cluster, "small", "20M") {
        return skipped("an_input_that_does_not_fit_on_a_node_costs_no_retry: needs root and mount namespaces");
    }
    cluster.ares(&["node", "drain", "n1"]).ok();
    let reader = cluster.submit(&["--retries=0", "--input", &format!("{source}:model")], "test -s model");
    cluster.until("a launch has failed", |cluster| !cluster.job(&reader).attempts.is_empty());
    assert_eq!(cluster.job(&reader).attempts[0].verdict, "LAUNCH_FAILED_BY_NODE");
    cluster.ares(&["node", "resume", "n1"]).ok();
    cluster.until_state(&reader, "SUCCEEDED");
}

/// A download that completes before the signal arrives is repeated.
#[test]
fn an_interrupted_fetch_leaves_no_partial_file() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    let job = cluster.submit(&[], "head -c 64000000 /dev/zero >model");
    cluster.until_state(&job, "SUCCEEDED");
    let to = cluster.path("to");
    fs::create_dir(&to).unwrap();
    let has_partial_file = || fs::read_dir(&to).unwrap().flatten().any(|entry| entry.file_name() != "model");
    cluster.until("a download is interrupted", |cluster| {
        let fetch = Running::start(cluster.command(&["fetch", &job, "model", "--to", to.to_str().unwrap()]));
        let deadline = Instant::now() + Duration::from_secs(30);
        while fs::read_dir(&to).unwrap().next().is_none() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        fetch.signal(Signal::INT);
        let code = fetch.ended().code;
        assert!(!has_partial_file());
        let was_complete = fs::remove_file(to.join("model")).is_ok();
        !was_complete && code == 130
    });
}
