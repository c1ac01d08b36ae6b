//! `--persist`: every attempt finds its directory as the last one left it. No script here calls Ares to save.

use std::fs;
use std::os::unix::fs::MetadataExt;

use serde_json::Value;

use crate::api::http::{ask, get};
use crate::harness::{Cluster, account, skipped};

fn cluster_of(nodes: &[&str]) -> Cluster {
    let mut cluster = Cluster::start();
    nodes.iter().for_each(|node| cluster.agent(node, &[]));
    cluster.until_ready(nodes.len());
    cluster
}

fn until_output(cluster: &Cluster, job: &str, wanted: &str) {
    cluster.until(wanted, |cluster| {
        let output = cluster.command(&["logs", job]).output().unwrap();
        String::from_utf8_lossy(&output.stdout).contains(wanted)
    });
}

fn until_copies(cluster: &Cluster, job: &str, copies: u64) {
    let newest = |cluster: &Cluster| cluster.json(&["show", job])["checkpoint_snapshots"][0]["copies"].clone();
    cluster.until("the directory has its copies", |cluster| newest(cluster) == copies);
}

fn destroy(cluster: &mut Cluster, node: &str) {
    cluster.kill_agent(node);
    cluster.lose_disk(node);
}

fn listed(cluster: &Cluster, args: &[&str]) -> Vec<Value> {
    cluster.json(args).as_array().unwrap().iter().map(|file| file["path"].clone()).collect()
}

/// The job starts in a subdirectory of its upload, deletes an uploaded file, and crashes twice.
#[test]
fn persisted_files_keep_their_content_and_absolute_path_after_a_crash() {
    const SCRIPT: &str = r#"set -e
        [ $ARES_ATTEMPT = 1 ] && rm out/uploaded && pwd -P >out/path && ln -s "$PWD/out/path" out/link && : >other
        [ ! -e out/uploaded ] && [ "$(cat out/link)" = "$(pwd -P)" ] && [ -z "$ARES_RESTORE_FROM" ] || exit 9
        [ $ARES_ATTEMPT = 1 ] || [ ! -e other ] || exit 9
        echo $ARES_ATTEMPT >>out/log; echo attempts $(cat out/log); [ $ARES_ATTEMPT = 3 ]"#;
    let cluster = cluster_of(&["n1"]);
    let start = cluster.path("project/sub");
    fs::create_dir_all(start.join("out")).unwrap();
    fs::write(start.join("out/uploaded"), "").unwrap();
    let options = ["--upload=..", "--persist", "./out/", "--retries=2", "--retry-on=1", "--retry-initial=1ms"];
    let mut submit = cluster.command(&[&["submit"][..], &options, &["--", "sh", "-c", SCRIPT]].concat());
    let job = String::from_utf8(submit.current_dir(start).output().unwrap().stdout).unwrap().trim().to_owned();
    cluster.until_state(&job, "SUCCEEDED");
    cluster.ares(&["logs", &job]).ok().shows(&["attempts 1 2 3"]);
    assert_eq!(cluster.json(&["show", &job])["persist"], "out");
    cluster.until("the superseded files are deleted", |cluster| {
        listed(cluster, &["fetch", &job, "--attempt", "1"]) == ["sub/other"]
    });
}

#[test]
fn a_save_during_the_grace_period_of_a_gang_reaches_all_nodes() {
    const SCRIPT: &str = r#"mkdir -p out; [ $ARES_ATTEMPT = 1 ] || exec echo has $(cat out/*)
        trap 'echo $NODE_RANK >out/$NODE_RANK; exit' TERM; : >"$MARK-$NODE_RANK"; sleep 600 & wait"#;
    let cluster = cluster_of(&["n1", "n2", "n3"]);
    let mark = format!("--env=MARK={}", cluster.path("ready").display());
    let job = cluster.submit(&["--persist=.", "--nodes=2", "--retries=0", &mark], SCRIPT);
    cluster.until("both ranks are ready", |cluster| ["ready-0", "ready-1"].iter().all(|it| cluster.path(it).exists()));
    cluster.ares(&["node", "drain", &cluster.job(&job).parts[0].node, "--evict-after", "0s"]).ok();
    cluster.until_state(&job, "SUCCEEDED");
    for rank in ["0", "1"] {
        cluster.ares(&["logs", &job, "--rank", rank]).ok().shows(&["has 0 1"]);
    }
}

/// The agents' directories differ. The job links to its files by both names of its directory.
#[test]
fn a_persistent_directory_has_one_path_on_every_node_and_in_every_resubmission() {
    const SCRIPT: &str = r#"set -e; mkdir -p out; pwd -P >>out/paths
        [ -e out/link ] || ln -s "$PWD/out/paths" out/link
        [ -e out/other ] || ln -s "$(realpath "$ARES_ATTEMPT_DIR/work")/out/paths" out/other
        cmp out/link out/other; ares checkpoint done --wait "$PWD/out"; echo in $(cat "$ARES_RESTORE_FROM/paths") end"#;
    let cluster = cluster_of(&["n1", "n2"]);
    let job = cluster
        .submit(&["--persist=out", "--nodelist=n1,n2", "--retries=0"], &SCRIPT.replace("$ARES_RESTORE_FROM", "out"));
    cluster.until_state(&job, "SUCCEEDED");
    let logs = cluster.ares(&["logs", &job]).ok().out;
    let Some(root) = logs.split_whitespace().find(|word| word.starts_with("/var/lib/ares/work/")) else {
        let nodes = cluster.json(&["nodes"]).to_string();
        assert!(!rustix::process::geteuid().is_root() || !nodes.contains("pidns"), "{logs}");
        return skipped("one path for a persistent directory: needs root and namespaces");
    };
    let other = if cluster.job(&job).attempts[0].nodes[0] == "n1" { "n2" } else { "n1" };
    let check = format!(r#"[ "$ARES_RESTORE_FROM" = {root}/out ] && [ $(readlink out/link) = $PWD/out/paths ] && "#);
    let script = format!("{check}{{ {SCRIPT}; }}");
    let again = cluster.ares(&["resubmit", &job, "--resume", "--nodelist", other, "--", "sh", "-c", &script]).ok().out;
    cluster.until_state(again.trim(), "SUCCEEDED");
    cluster.ares(&["logs", again.trim()]).ok().shows(&[&format!("in {root} {root} end")]);

    for path in [&format!("{root}/out/paths"), "out/link", "out/other"] {
        cluster.ares(&["fetch", again.trim(), path]).ok();
    }
    cluster.until("the directory has left its place", |_| std::fs::symlink_metadata(root).is_err());
    let reader =
        cluster.submit(&["--retries=0", "--input", &format!("{}:out", again.trim())], "cmp out/link out/other");
    cluster.until_state(&reader, "SUCCEEDED");
}

/// Caches go by path. The nodes share a machine, so one of the gang's needs a mount.
#[test]
fn each_job_has_a_path_of_its_own_where_each_node_has_its_own_files() {
    const SCRIPT: &str = r#"set -e; mkdir "$PWD/mine"; [ "$ARES_ATTEMPT_DIR/work" -ef . ]; echo "in $(pwd -P)""#;
    let cluster = cluster_of(&["n1", "n2"]);
    let paths = ["--nodes=1", "--nodes=2"].map(|nodes| {
        let job = cluster.submit(&["--persist=.", "--retries=0", nodes], SCRIPT);
        cluster.until_state(&job, "SUCCEEDED");
        cluster.ares(&["logs", &job, "--rank", "0"]).ok().out
    });
    assert_ne!(paths[0], paths[1]);
}

#[test]
fn a_job_keeps_its_path_on_a_node_without_namespaces() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &["--containment", "weak"]);
    cluster.until_ready(1);
    let script = r#"pwd -P | tee -a paths; [ $ARES_ATTEMPT = 2 ] && [ "$(uniq paths)" = "$(realpath "$ARES_ATTEMPT_DIR/work")" ]"#;
    let job = cluster.submit(&["--persist=.", "--retries=1", "--retry-initial=1ms"], script);
    cluster.until_state(&job, "SUCCEEDED");
    let logs = cluster.ares(&["logs", &job]).ok().out;
    let has_usual_path = logs.lines().any(|line| line.starts_with("/var/lib/ares/work/"));
    assert_eq!(logs.contains("instead of /var/lib/ares/work/"), !has_usual_path, "{logs}");
}

/// In the second attempt, both nodes start with all files of the first.
#[test]
fn fetch_reads_the_latest_version_of_each_file_from_all_nodes_of_a_gang() {
    const SCRIPT: &str = r#"set -e; mkdir -p out/$NODE_RANK; echo $ARES_ATTEMPT | tee out/both >out/$NODE_RANK/shard
        echo node $NODE_RANK >>out/$NODE_RANK/shard; echo node $NODE_RANK >out/log
        case $ARES_ATTEMPT-$NODE_RANK in
        1-0) echo kept >out/kept; echo old >out/old; until [ -e "$MARK" ]; do sleep 0.1; done; exit 1 ;;
        1-1) : >"$MARK"; exec sleep 600 ;;
        2-0) rm out/old ;;
        esac"#;
    let mut cluster = cluster_of(&["n1", "n2"]);
    let mark = format!("--env=MARK={}", cluster.path("ready").display());
    let job = cluster.submit(&["--persist=out", "--nodes=2", "--retries=1", "--retry-initial=1ms", &mark], SCRIPT);
    cluster.until_state(&job, "SUCCEEDED");
    until_copies(&cluster, &job, 2);
    let expected =
        [("out/0/shard", "2\nnode 0\n"), ("out/1/shard", "2\nnode 1\n"), ("out/both", "2\n"), ("out/kept", "kept\n")];
    let check = |cluster: &Cluster, to: &str| {
        let listing = ["out/0/shard", "out/1/shard", "out/both", "out/both", "out/kept", "out/log", "out/log"];
        assert_eq!(listed(cluster, &["fetch", &job]), listing);
        cluster.ares(&["fetch", &job, "out", "--to", to]).ok();
        for (path, content) in
            expected.into_iter().chain([("out/log.rank0", "node 0\n"), ("out/log.rank1", "node 1\n")])
        {
            assert_eq!(fs::read_to_string(cluster.path(to).join(path)).unwrap(), content, "{path}");
        }
    };
    check(&cluster, "live");
    assert_eq!(listed(&cluster, &["fetch", &job, "out/*/shard", "--to=shards"]), ["shards/0/shard", "shards/1/shard"]);
    cluster.ares(&["fetch", &job, "out/old"]).code(3);
    cluster.ares(&["fetch", &job, "out/old", "--rank=1"]).ok();

    let files = format!("/v1/jobs/{job}/files");
    let page = get(&cluster, &format!("{files}?limit=2&page=1"));
    assert_eq!(
        [&page["files"][0]["path"], &page["files"][1]["path"], &page["next_page"]],
        ["out/1/shard", "out/both", "3"]
    );
    for (path, content) in expected {
        assert_eq!(ask(&cluster, &format!("GET {files}/{path}"), "", 200), content);
    }
    assert_eq!(ask(&cluster, &format!("GET {files}/out/1/shard?rank=0"), "", 200), "1\nnode 1\n");
    ask(&cluster, &format!("GET {files}/out/old"), "", 404);

    // The other node has a copy of the first node's shard.
    let first = cluster.job(&job).attempts[1].nodes[0].clone();
    destroy(&mut cluster, &first);
    check(&cluster, "copied");
}

/// Each node has two ranks. `holes` has a hole on one node, and zeros on the other.
#[test]
fn files_that_differ_between_the_nodes_of_a_gang_never_replace_each_other() {
    const SCRIPT: &str = r#"set -e; [ $LOCAL_RANK = 0 ] || exit 0; mkdir out taken
        echo same >out/equal; echo $RANK | tee out/content taken/log >taken/log.rank$RANK; seq 0 $RANK >out/size
        if [ $RANK = 0 ]; then truncate -s 1M out/holes; echo file >out/kind
        else head -c 1M /dev/zero >out/holes; mkdir out/kind; echo inner >out/kind/inner; fi"#;
    let cluster = cluster_of(&["n1", "n2"]);
    let array = cluster.submit(&["--array=0", "--nodes=2", "--ranks-per-node=2", "--retries=0"], SCRIPT);
    cluster.until_state(&array, "SUCCEEDED");
    let job = cluster.json(&["show", &format!("{array}_0")])["id"].to_string();
    let zeros = "\0".repeat(1 << 20);
    let expected = [
        ("content.rank0", "0\n"),
        ("content.rank2", "2\n"),
        ("equal", "same\n"),
        ("holes", &zeros),
        ("kind.rank0", "file\n"),
        ("kind/inner", "inner\n"),
        ("size.rank0", "0\n"),
        ("size.rank2", "0\n1\n2\n"),
    ];
    for (source, path, to, dir) in
        [(&job, "out", "a", "a/out"), (&job, "out/*", "b", "b"), (&array, "out", "c", "c/0/out")]
    {
        assert_eq!(listed(&cluster, &["fetch", source, path, "--force", "--to", to]).len(), expected.len(), "{dir}");
        for (name, content) in expected {
            assert!(fs::read_to_string(cluster.path(dir).join(name)).unwrap() == content, "{dir}/{name}");
        }
    }
    cluster.ares(&["fetch", &job, "taken", "--force"]).code(5);

    let files = format!("/v1/jobs/{job}/files");
    for (path, is_equal) in [("equal", true), ("holes", true), ("content", false), ("size", false), ("kind", false)] {
        cluster.ares(&["fetch", &job, &format!("out/{path}"), "--force"]).code(if is_equal { 0 } else { 5 });
        assert_eq!(cluster.path(path).exists(), is_equal, "{path}");
        ask(&cluster, &format!("GET {files}/out/{path}"), "", if is_equal { 200 } else { 409 });
    }
    let versions = get(&cluster, &format!("{files}?path=out/content"));
    assert_eq!([&versions["files"][0]["rank"], &versions["files"][1]["rank"]], [0, 2]);
    assert_eq!(ask(&cluster, &format!("GET {files}/out/content?rank=2"), "", 200), "2\n");
}

/// A log grows all the time on both nodes.
#[test]
fn a_gang_resumes_from_a_periodic_checkpoint_after_the_loss_of_a_node() {
    const SCRIPT: &str = r#"mkdir -p out; [ $ARES_ATTEMPT = 1 ] || exec echo has $(cat out/state-*)
        echo $NODE_RANK >out/state-$NODE_RANK; while sleep 0.05; do echo step >>out/log-$NODE_RANK; done"#;
    let mut cluster = cluster_of(&["n1", "n2", "n3"]);
    let job = cluster.submit(&["--persist=out", "--nodes=2", "--retries=0", "--lease-ttl=20s"], SCRIPT);
    until_copies(&cluster, &job, 2);
    let node = cluster.job(&job).parts[0].node.clone();
    destroy(&mut cluster, &node);
    cluster.until("the attempt is given up", |cluster| {
        let _ = cluster.command(&["node", "confirm-dead", &node]).output();
        cluster.job(&job).attempt > 1
    });
    cluster.until_state(&job, "SUCCEEDED");
    cluster.ares(&["logs", &job, "--rank", "1"]).ok().shows(&["has 0 1"]);
}

#[test]
fn a_checkpoint_outside_the_persist_directory_is_restored_with_it() {
    const SCRIPT: &str = r#"set -e; [ $ARES_ATTEMPT != 3 ] || exec echo has $(cat "$ARES_RESTORE_FROM" out/log)
        mkdir -p out; [ $ARES_ATTEMPT != 1 ] || { echo recorded >ck; ares checkpoint done --wait ck; }
        echo $ARES_ATTEMPT >>out/log; exit 1"#;
    let cluster = cluster_of(&["n1", "n2"]);
    let job = cluster.submit(&["--persist=out", "--retries=2", "--retry-initial=1ms"], SCRIPT);
    cluster.until_state(&job, "SUCCEEDED");
    cluster.ares(&["logs", &job]).ok().shows(&["has recorded 1 2"]);
}

#[test]
fn a_sparse_file_survives_a_restart_and_is_sparse_as_an_input_and_a_download() {
    const CHECK: &str = "[ $(stat -c %s out/db) = 1099511627776 ] && [ $(stat -c %b out/db) -lt 2048 ] &&
        [ $(head -c 4 out/db) = data ]";
    let script = format!(
        "[ $ARES_ATTEMPT = 1 ] || {{ {CHECK}; exit; }}
        mkdir out; echo data >out/db; truncate -s 1T out/db; ares checkpoint done --wait ./out && exit 1"
    );
    let cluster = cluster_of(&["n1", "n2"]);
    let restart = ["--retries=1", "--retry-initial=1ms"];
    let managed = cluster.submit(&restart, &script);
    let persisted = cluster.submit(&[&["--persist=out"][..], &restart].concat(), &script);
    let reader = cluster.submit(&["--input", &format!("{persisted}:out")], CHECK);
    [&managed, &persisted, &reader].iter().for_each(|job| cluster.until_state(job, "SUCCEEDED"));

    let to = cluster.path("fetched");
    cluster.ares(&["fetch", &persisted, "out/db", "--to", to.to_str().unwrap()]).ok();
    let meta = to.join("db").metadata().unwrap();
    assert_eq!((meta.len(), meta.blocks() < 2048), (1 << 40, true));
}

#[test]
fn a_crash_during_the_next_save_leaves_the_recorded_checkpoint() {
    const SCRIPT: &str = r#"[ $ARES_ATTEMPT != 3 ] || exec grep -x good "$ARES_RESTORE_FROM"
        [ $ARES_ATTEMPT != 1 ] || { echo good >ck; ares checkpoint done --wait ck; }
        echo unfinished >ck; exit 1"#;
    let cluster = cluster_of(&["n1"]);
    let job = cluster.submit(&["--persist=.", "--retries=2", "--retry-initial=1ms"], SCRIPT);
    cluster.until_state(&job, "SUCCEEDED");
}

#[test]
fn a_persisted_chmod_does_not_hide_a_newly_uploaded_file() {
    const SCRIPT: &str = "[ $ARES_ATTEMPT != 1 ] || chmod +x run.sh; ./run.sh | grep new && [ $ARES_ATTEMPT = 3 ]";
    let cluster = cluster_of(&["n1"]);
    let project = cluster.path("project");
    let in_project = |version: &str, args: &[&str]| {
        fs::create_dir_all(&project).unwrap();
        fs::write(project.join("run.sh"), format!("#!/bin/sh\necho {version} code\n")).unwrap();
        let output = cluster.command(args).current_dir(&project).output().unwrap();
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    let options = ["submit", "--upload", "--persist", "--retries=2", "--retry-initial=1ms", "--", "sh", "-c", SCRIPT];
    let job = in_project("old", &options);
    cluster.until_state(&job, "FAILED");
    let again = in_project("new", &["resubmit", &job, "--resume", "--upload"]);
    cluster.until_state(&again, "SUCCEEDED");
    cluster.ares(&["logs", &again]).ok().shows(&["new code"]);
}

#[test]
fn a_succeeded_job_is_resubmitted_with_or_without_its_directory() {
    const SCRIPT: &str = "mkdir -p out; echo $SEED >>out/model; echo seeds $(cat out/model) end";
    let cluster = cluster_of(&["n1"]);
    let job = cluster.submit(&["--persist=out", "--env=SEED=1"], SCRIPT);
    cluster.until_state(&job, "SUCCEEDED");
    until_copies(&cluster, &job, 1);
    let input = format!("--input={job}:out");
    let cases: [(&[&str], &str); 5] = [
        (&["--env=SEED=2", "--resume"], "seeds 1 2 end"),
        (&["--nice=1"], "seeds 1 1 end"),
        (&["--env=SEED=2", "--afresh"], "seeds 2 end"),
        (&["--afresh", "--", "sh", "-c", "test -e out/model || echo no model"], "no model"),
        (&["--env=SEED=2", "--afresh", input.as_str()], "seeds 1 2 end"),
    ];
    for (changes, wanted) in cases {
        let again = cluster.ares(&[&["resubmit", job.as_str()][..], changes].concat()).ok().out;
        until_output(&cluster, again.trim(), wanted);
    }
    cluster.ares(&["service", "deploy", "web", "--ready=/", &input, "--", "true"]).ok();
    cluster.ares(&["rm", &job]).refused(5, &["service web"]);
}

#[test]
fn changed_work_resumes_or_starts_over_as_its_user_says() {
    let cluster = cluster_of(&["n1"]);
    let job =
        cluster.submit(&["--persist=.", "--env=LR=1"], "echo $LR >>rates; echo rates $(cat rates) end; sleep 600");
    until_output(&cluster, &job, "rates 1 end");
    cluster.ares(&["cancel", &job]).ok();
    cluster.until_state(&job, "CANCELLED");
    until_copies(&cluster, &job, 1);
    let cases: [(&[&str], &str); 3] = [
        (&["--nice=1"], "rates 1 1 end"),
        (&["--env=LR=2", "--resume"], "rates 1 2 end"),
        (&["--env=LR=2", "--afresh"], "rates 2 end"),
    ];
    for (changes, wanted) in cases {
        let again = cluster.ares(&[&["resubmit", job.as_str()][..], changes].concat()).ok();
        until_output(&cluster, again.out.trim(), wanted);
        cluster.ares(&["cancel", again.out.trim()]).ok();
        cluster.until_state(again.out.trim(), "CANCELLED");
    }
    cluster.ares(&["resubmit", &job, "--resume", "--afresh"]).code(2);

    let without_files = cluster.submit(&["--persist=."], "true");
    cluster.until_state(&without_files, "SUCCEEDED");
    cluster.until("nothing is left to resume", |cluster| {
        cluster.command(&["resubmit", &without_files, "--resume"]).output().unwrap().status.code() == Some(5)
    });
    ask(&cluster, &format!("POST /v1/jobs/{without_files}/resubmit"), r#"{"resume": true}"#, 409);
}

/// The jobs that it submits are held, so that no node needs what they name.
fn is_refused_as_changed(cluster: &Cluster, job: &str, changes: &[&str]) -> bool {
    let ran = cluster.ares(&[&["resubmit", "-o", "json", job, "--hold"], changes].concat());
    if ran.code == 0 {
        // Only one unfinished job may continue a run.
        let job = ran.json()["submitted"][0].to_string();
        cluster.ares(&["cancel", &job]).ok();
        cluster.until_state(&job, "CANCELLED");
        return false;
    }
    let refusal = ran.code(5).err;
    assert!(refusal.contains("WORK_CHANGED"), "{refusal}");
    true
}

#[test]
fn every_change_of_work_is_refused_for_every_kind_of_saved_state() {
    let cluster = cluster_of(&["n1"]);
    fs::create_dir(cluster.path("project")).unwrap();
    fs::write(cluster.path("project/code"), "new").unwrap();
    let source = cluster.submit(&[], "touch data");
    cluster.until_state(&source, "SUCCEEDED");
    let input = format!("--input={source}:data");
    let changes: [&[&str]; 7] = [
        &["--", "true"],
        &["--env=LR=2"],
        &["--env=NEW=1"],
        &["--image=r.example/other", "--wait-for-nodes"],
        &["--upload=project"],
        &["--persist=other"],
        &[&input],
    ];
    let checkpoint = format!("{} checkpoint done", env!("CARGO_BIN_EXE_ares"));
    let states: [(&[&str], String, bool); 6] = [
        (&["--persist=out"], "false".into(), true),
        (&["--persist=out"], "true".into(), true),
        (&["--persist=out", "--array=0-1"], "exit $ARES_TASK_INDEX".into(), true),
        (&[], format!("{checkpoint} out; false"), true),
        (&[], format!("{checkpoint} s3://bucket/step-1; false"), true),
        (&[], "false".into(), false),
    ];
    for (options, end, has_state) in states {
        let options = [options, &["--env=LR=1", "--retries=0"]].concat();
        let job = cluster.submit(&options, &format!("mkdir -p out; echo $LR >out/state; {end}"));
        cluster.ares(&["wait", &job]);
        for change in changes {
            assert_eq!(is_refused_as_changed(&cluster, &job, change), has_state, "{options:?} {end}: {change:?}");
            assert!(!is_refused_as_changed(&cluster, &job, &[&["--afresh"], change].concat()));
        }
        for same_work in ["--env=LR=1", "--cores=1", "--name=other", "--time-limit=1h"] {
            assert!(!is_refused_as_changed(&cluster, &job, &[same_work]), "{options:?} {end}: {same_work}");
        }
    }

    // A new run of the job that it reads gives it other inputs.
    let reader = cluster.submit(&["--persist=out", "--retries=0", &input], "mkdir -p out; cp data out; false");
    cluster.until_state(&reader, "FAILED");
    let rerun = cluster.ares(&["resubmit", &source]).ok().out;
    let after = format!(r#""after": [{{"kind": "afterok", "job": {rerun}}}]"#);
    let request = format!("POST /v1/jobs/{reader}/resubmit");
    ask(&cluster, &request, &format!("{{{after}}}"), 409);
    ask(&cluster, &request, &format!(r#"{{{after}, "resume": true}}"#), 201);
}

#[test]
fn a_restart_warns_if_the_job_wrote_nothing_to_its_persist_directory() {
    let cluster = cluster_of(&["n1"]);
    let script = "[ $ARES_ATTEMPT = 1 ] || exit 0; mkdir output; echo 1 >output/state; exit 1";
    let job = cluster.submit(&["--persist=out", "--retries=1", "--retry-initial=1ms"], script);
    cluster.until_state(&job, "SUCCEEDED");
    cluster.ares(&["logs", &job]).ok().shows(&["--persist out", "--attempt 1"]);
}

#[test]
fn the_persist_directory_of_a_finished_job_outlives_its_node() {
    const SCRIPT: &str = "mkdir -p out; echo run >>out/model; echo runs $(cat out/model) | tee report";
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    ["n1", "n2"].iter().for_each(|node| cluster.agent(node, &["--run-as", &account()]));
    cluster.until_ready(2);
    let job = cluster.submit(&["--persist=out"], SCRIPT);
    cluster.until_state(&job, "SUCCEEDED");
    until_copies(&cluster, &job, 2);
    let node = cluster.job(&job).attempts[0].nodes[0].clone();
    destroy(&mut cluster, &node);
    // Both before and after the cluster notices the loss.
    assert_eq!(listed(&cluster, &["fetch", &job]), ["out/model"]);
    until_copies(&cluster, &job, 1);

    assert_eq!(listed(&cluster, &["fetch", &job]), ["out/model"]);
    cluster.ares(&["fetch", &job, "out/model", "--to", cluster.path("").to_str().unwrap()]).ok();
    assert_eq!(fs::read(cluster.path("model")).unwrap(), b"run\n");
    // What the job wrote outside `out` has no copy, so it is neither delivered nor known to be absent.
    let to = format!("--to={}", cluster.path("all").display());
    for (path, code) in [(".", 6), ("report", 6), ("**/model", 6), ("./out", 0), ("out/m*", 0), ("out/none", 3)] {
        cluster.ares(&["fetch", &job, path, &to]).code(code);
        assert!(cluster.path("all/out/model").exists());
    }
    cluster.ares(&["fetch", &job, ".", &to, "--allow-stale"]).ok();
    let reader = cluster.submit(&["--retries=0", "--input", &format!("{job}:out/model")], "grep -x run out/model");
    cluster.until_state(&reader, "SUCCEEDED");
    let again = cluster.json(&["resubmit", &job])["submitted"][0].to_string();
    until_output(&cluster, &again, "runs run run");
}

/// The agent is away while the job saves and fails, and for longer than its lease.
#[test]
fn a_job_waits_for_the_silent_node_that_has_its_last_save() {
    const SCRIPT: &str = r#"mkdir -p out; [ $ARES_ATTEMPT = 1 ] || exec echo resumes from $(cat out/step)
        trap 'echo 900 >out/step; exit 1' TERM; echo 1 >out/step; sleep 600 & wait"#;
    let mut cluster = cluster_of(&["n1", "n2"]);
    let job = cluster.submit(&["--persist=out", "--lease-ttl=20s"], SCRIPT);
    until_copies(&cluster, &job, 2);
    let part = cluster.job(&job).parts[0].clone();
    cluster.kill_agent(&part.node);
    cluster.until("the lease has ended", |cluster| {
        // Without PID namespaces, only an operator knows that the processes are gone.
        if cluster.job(&job).parts.iter().any(|part| part.state == "STUCK") {
            let token = cluster.job(&job).token.to_string();
            cluster.ares(&["node", "confirm-dead", &part.node, "--token", &token]).ok();
        }
        !cluster.job(&job).attempts.is_empty()
    });
    cluster.until("the retry delay has passed", |cluster| !cluster.ares(&["why", &job]).ok().out.contains("BACKOFF"));
    cluster.ares(&["why", &job]).ok().shows(&[&part.node, "confirm-dead"]);
    cluster.agent(&part.node, &[]);
    until_output(&cluster, &job, "resumes from 900");
}

/// The final files are over the size limit, so only the periodic checkpoint has copies.
#[test]
fn a_copy_from_before_the_end_of_a_job_is_read_only_on_request() {
    const SCRIPT: &str = r#"mkdir out; echo mid-run >out/model; until [ -e "$MARK" ]; do sleep 0.1; done
        yes | head -c 2000000 >out/model"#;
    let mut cluster = cluster_of(&["n1", "n2"]);
    cluster.ares(&["policy", "set", "--checkpoint-size=1MiB"]).ok();
    let job = cluster.submit(&["--persist=out", &format!("--env=MARK={}", cluster.path("end").display())], SCRIPT);
    until_copies(&cluster, &job, 2);
    fs::write(cluster.path("end"), "").unwrap();
    cluster.until_state(&job, "SUCCEEDED");
    let node = cluster.job(&job).attempts[0].nodes[0].clone();
    cluster.ares(&["node", "drain", &node]).ok();
    cluster.until("only the final files keep their node", |cluster| {
        let shown = cluster.json(&["nodes", &node])[0].clone();
        let kinds: Vec<_> = shown["needs"].as_array().unwrap().iter().map(|need| &need["kind"]).collect();
        shown["jobs_with_results"] == 1 && kinds == ["FINAL_FILES"]
    });
    destroy(&mut cluster, &node);
    cluster.until("the node is silent", |cluster| {
        let refusal = cluster.command(&["node", "remove", &node]).output().unwrap();
        assert_eq!(refusal.status.code(), Some(5));
        String::from_utf8_lossy(&refusal.stderr).contains("confirm-dead")
    });
    cluster.ares(&["node", "confirm-dead", &node]).ok();
    cluster.ares(&["node", "remove", &node]).ok();

    let to = format!("--to={}", cluster.path("").display());
    cluster.ares(&["fetch", &job, "out/model", &to]).refused(5, &["--allow-stale"]);
    assert!(!cluster.path("model").exists());
    cluster.ares(&["fetch", &job, "out/model", &to, "--allow-stale"]).ok();
    assert_eq!(fs::read(cluster.path("model")).unwrap(), b"mid-run\n");
    let reader = cluster.submit(&["--retries=0", "--input", &format!("{job}:out/model")], "true");
    cluster.until_state(&reader, "FAILED");
    cluster.ares(&["why", &reader]).ok().shows(&["--allow-stale"]);
}

#[test]
fn each_array_task_has_its_own_persist_directory() {
    const SCRIPT: &str = r#"[ $ARES_ATTEMPT = 1 ] || exec grep -x $ARES_TASK_INDEX state
        echo $ARES_TASK_INDEX >state; exit 1"#;
    let cluster = cluster_of(&["n1", "n2"]);
    let array = cluster.submit(&["--persist=.", "--array=0-3", "--retries=1", "--retry-initial=1ms"], SCRIPT);
    cluster.until_state(&array, "SUCCEEDED");
}

#[test]
fn a_restart_without_persist_names_the_attempt_that_has_the_files() {
    let cluster = cluster_of(&["n1"]);
    let options = ["--retries=1", "--retry-initial=1ms", "--persist="];
    let [wrote, idle] = ["echo 1 >state;", ""].map(|write| {
        let job = cluster.submit(&options, &format!("[ $ARES_ATTEMPT = 1 ] || exit 0; {write} exit 1"));
        cluster.until_state(&job, "SUCCEEDED");
        job
    });
    for command in ["logs", "why"] {
        cluster.ares(&[command, &wrote]).ok().shows(&["--attempt 1"]);
    }
    cluster.ares(&["fetch", &wrote, "state"]).refused(3, &["--attempt 1"]);
    assert_eq!(cluster.json(&["show", &idle])["checkpoint_warnings"], serde_json::json!([]));
}

#[test]
fn a_persist_path_outside_the_job_directory_is_rejected() {
    let cluster = Cluster::start();
    for options in [&["--persist=/scratch"][..], &["--persist=../out"], &["--persist=out", "--chdir=/tmp"]] {
        let output = cluster.command(&[&["submit"], options, &["--", "true"]].concat()).output().unwrap();
        assert!(
            !output.status.success() && String::from_utf8_lossy(&output.stderr).contains("--persist"),
            "{output:?}"
        );
    }
    cluster.ares(&["submit", "--persist", "sh", "train.sh"]).misused(&["--persist"]);
}
