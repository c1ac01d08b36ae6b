//! Jobs read versions of each other's files: `--input` with `:ro`, `@now` and `%a`, children, and a restarted gang.

use std::fs;
use std::path::PathBuf;

use crate::harness::{Cluster, skipped};

fn cluster_of(nodes: &[&str]) -> Cluster {
    let mut cluster = Cluster::start();
    nodes.iter().for_each(|node| cluster.agent(node, &[]));
    cluster.until_ready(nodes.len());
    cluster
}

/// Returns the job once it has succeeded.
fn run(cluster: &Cluster, options: &[&str], script: &str) -> String {
    let job = cluster.submit(&[&["--retries=0"], options].concat(), script);
    cluster.until_state(&job, "SUCCEEDED");
    job
}

/// The stored copies of read-only inputs.
fn cached(cluster: &Cluster, node: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(cluster.path(node).join("attempts/inputs")).into_iter().flatten().flatten();
    entries.map(|entry| entry.path().join("content")).filter(|content| content.exists()).collect()
}

#[test]
fn readers_share_one_read_only_copy_until_its_job_is_removed() {
    const READ: &str = r#"set -e; [ "$(cat out/model/weights vocabulary)" = "$(printf 'w\nv')" ]
        [ "$(stat -c %Y out/model/weights)" = 1000000000 ]; stat -c 'inode %i' out/model/weights"#;
    const WRITE: &str = "mkdir -p out/model; echo w >out/model/weights; echo v >vocabulary
        touch -d @1000000000 out/model/weights";
    let cluster = cluster_of(&["n1"]);
    let source = run(&cluster, &[], WRITE);
    let inputs = ["out/model", "vocabulary"].map(|path| format!("--input={source}:{path}:ro"));
    let options = ["--retries=0", &inputs[0], &inputs[1]];
    let readers = [(); 3].map(|()| cluster.submit(&options, READ));
    readers.iter().for_each(|reader| cluster.until_state(reader, "SUCCEEDED"));
    assert_eq!(cluster.json(&["fetch", &readers[0]]), serde_json::json!([]));
    if cached(&cluster, "n1").is_empty() {
        assert!(!rustix::process::geteuid().is_root() || !cluster.json(&["nodes"]).to_string().contains("pidns"));
        return skipped("mounts of read-only inputs: need namespaces");
    }
    assert_eq!(cached(&cluster, "n1").len(), 2);
    let [first, others @ ..] = readers.map(|reader| cluster.ares(&["logs", &reader]).ok().out);
    assert!(others.iter().all(|other| *other == first), "{first} {others:?}");
    run(&cluster, &options[1..], "! (: >out/model/new) && ! (echo x >>vocabulary) && : >out/beside");

    let other = run(&cluster, &[], "mkdir -p out/model; : >out/model/config");
    let hiding = cluster.submit(&["--retries=0", &inputs[0], &format!("--input={other}:out")], "true");
    cluster.until_state(&hiding, "FAILED");
    cluster.ares(&["show", &hiding]).ok().shows(&["out/model/config"]);

    cluster.ares(&["rm", &source]).ok();
    cluster.until("the copies are deleted", |cluster| cached(cluster, "n1").is_empty());
}

#[test]
fn a_read_only_input_is_copied_if_a_link_leaves_its_path_or_the_node_cannot_mount() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    cluster.agent("n2", &["--containment", "weak"]);
    cluster.until_ready(2);
    let source = run(&cluster, &[], "mkdir base model; echo w >base/weights; ln -s ../base model/base");
    run(&cluster, &["--nodelist=n1", &format!("--input={source}:model:ro")], "grep w model/base/weights");
    run(&cluster, &["--nodelist=n2", &format!("--input={source}:base:ro")], "grep w base/weights");
    assert!(cached(&cluster, "n1").is_empty() && cached(&cluster, "n2").is_empty());
}

#[test]
fn each_task_reads_the_shard_with_its_index() {
    let cluster = cluster_of(&["n1"]);
    let source = run(&cluster, &[], "mkdir data; for i in 0 1 2; do echo $i >data/$i.txt; done");
    for suffix in ["", ":ro"] {
        let input = format!("--input={source}:data/%a.txt{suffix}");
        let array =
            cluster.submit(&["--retries=0", "--array=0-2", &input], r#"[ "$(cat data/*)" = $ARES_TASK_INDEX ]"#);
        cluster.ares(&["wait", &array]).ok();
    }
}

#[test]
fn a_pin_keeps_a_running_jobs_files_as_they_were() {
    const TRAIN: &str = r#"mkdir out; echo first >out/save; : >"$MARK-saved"
        until [ -e "$MARK-pinned" ]; do sleep 0.1; done; echo second >out/save; : >"$MARK-changed"; exec sleep 600"#;
    let cluster = cluster_of(&["n1", "n2"]);
    let mark = format!("--env=MARK={}", cluster.path("mark").display());
    let trainer = cluster.submit(&["--nodelist=n1", &mark], TRAIN);
    cluster.until("it has saved", |cluster| cluster.path("mark-saved").exists());
    let readers = [("n1", ""), ("n2", ""), ("n2", ":ro")].map(|(node, suffix)| {
        let input = format!("--input={trainer}@now:out{suffix}");
        cluster.submit(&["--retries=0", "--hold", "--nodelist", node, &input], "grep -x first out/save")
    });
    fs::write(cluster.path("mark-pinned"), "").unwrap();
    cluster.until("it has saved again", |cluster| cluster.path("mark-changed").exists());
    for reader in readers {
        cluster.ares(&["release", &reader]).ok();
        cluster.until_state(&reader, "SUCCEEDED");
    }
    assert_eq!(cluster.json(&["show", &trainer])["state"], "RUNNING");
}

#[test]
fn a_child_gets_its_parents_changes_to_the_upload_and_changes_only_its_own_copy() {
    const PARENT: &str = r#"set -e; echo changed >config; rm obsolete; echo parent >log
        child='grep -x changed config && [ -e kept ] && [ ! -e obsolete ] && [ $(cat log) = parent ] && echo child >>log'
        for _ in 1 2; do job=$(ares submit --retries=0 -- sh -c "$child"); ares wait $job; done
        [ $(cat log) = parent ]; echo $job >"$MARK""#;
    let cluster = cluster_of(&["n1", "n2"]);
    let project = cluster.path("project");
    fs::create_dir(&project).unwrap();
    for name in ["config", "obsolete", "kept"] {
        fs::write(project.join(name), "uploaded").unwrap();
    }
    let mark = format!("--env=MARK={}", cluster.path("child").display());
    let parent =
        cluster.ares(&["submit", "--upload", "project", "--retries=0", &mark, "--", "sh", "-c", PARENT]).ok().out;
    cluster.until_state(parent.trim(), "SUCCEEDED");
    let child = fs::read_to_string(cluster.path("child")).unwrap();
    let results = cluster.json(&["fetch", child.trim()]);
    assert_eq!(Vec::from_iter(results.as_array().unwrap().iter().map(|file| &file["path"])), ["log"]);
}

/// The first two nodes agree on `shard`, and only the third differs.
#[test]
fn each_node_of_a_gang_keeps_its_own_file_through_three_attempts() {
    const SCRIPT: &str = r#"set -e
        case $ARES_ATTEMPT-$NODE_RANK in
        1-*) echo $((NODE_RANK / 2)) >shard; echo first >step ;;
        2-1) echo second >step ;;
        3-*) exec echo has $(cat shard step) ;;
        esac
        : >"$MARK-$ARES_ATTEMPT-$NODE_RANK"; exec sleep 600"#;
    let cluster = cluster_of(&["n1", "n2", "n3"]);
    let mark = format!("--env=MARK={}", cluster.path("ready").display());
    let job = cluster.submit(&["--persist=.", "--nodes=3", "--retries=0", &mark], SCRIPT);
    for attempt in 1..=2 {
        cluster.until("all ranks have written", |cluster| {
            (0..3).all(|rank| cluster.path(&format!("ready-{attempt}-{rank}")).exists())
        });
        cluster.ares(&["requeue", &job]).ok();
    }
    cluster.until_state(&job, "SUCCEEDED");
    for (rank, expected) in [("0", "has 0 second"), ("1", "has 0 second"), ("2", "has 1 second")] {
        cluster.ares(&["logs", &job, "--rank", rank]).ok().shows(&[expected]);
    }
}
