//! Checkpoints while the cluster or the agent is down, and managed checkpoints under faults.

use std::fs;
use std::path::PathBuf;

use crate::harness::Cluster;

/// Records two checkpoints and fails; the second attempt prints where it resumes.
fn resumes_from_the_newest(agent_is_down: bool) {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    let saved = cluster.path("saved");
    let script = format!(
        "set -e; [ $ARES_ATTEMPT = 1 ] || exec echo \"from $ARES_RESTORE_FROM\"; \
         for step in 1 2; do ares checkpoint done step-$step --timeout 1; done; : >'{}'; exit 1",
        saved.display()
    );
    let (job, start) = cluster.submit_gated(&["--retries", "1"], &script);
    cluster.kill_replica(0);
    if agent_is_down {
        cluster.kill_agent("n1");
    }
    start();
    cluster.until("both checkpoints are recorded", |_| saved.exists());
    cluster.restart_replica(0);
    if agent_is_down {
        cluster.agent("n1", &[]);
    }
    cluster.until_state(&job, "SUCCEEDED");
    cluster.ares(&["logs", &job]).ok().shows(&["from step-2"]);
}

#[test]
fn a_checkpoint_during_an_outage_reaches_the_next_attempt() {
    resumes_from_the_newest(false);
}

#[test]
fn a_restarted_agent_relays_a_checkpoint_before_the_end_of_its_attempt() {
    resumes_from_the_newest(true);
}

fn stored_trees(cluster: &Cluster, node: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(cluster.path(node).join("attempts/trees")).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("ckpt-")).map(|entry| entry.path()).collect()
}

/// Each rank overwrites its own file in one directory. The third attempt prints the files.
#[test]
fn a_gang_resumes_after_a_corrupt_copy_and_a_lost_disk() {
    const NODES: [&str; 3] = ["n1", "n2", "n3"];
    let mut cluster = Cluster::start();
    NODES.iter().for_each(|node| cluster.agent(node, &[]));
    cluster.until_ready(3);
    cluster.ares(&["policy", "set", "--checkpoint-size", "1M"]).ok();
    let script = format!(
        r#"set -e; cd "$ARES_ATTEMPT_DIR/work"; marks='{}'
        round=$(($(cat ck/0 2>/dev/null || echo 0) + 1))
        [ $round -le 2 ] || exec echo "node $NODE_RANK has" $(cat "$ARES_RESTORE_FROM"/*)
        mkdir -p ck; echo $round >ck/$NODE_RANK; touch -d @$((round * 1000)) ck/$NODE_RANK
        : >"$marks-$round-$NODE_RANK"
        if [ $NODE_RANK = 0 ]; then
            until [ -e "$marks-$round-1" ]; do sleep 0.1; done
            ares checkpoint done --wait ck --step $round
            head -c 2000000 /dev/zero >ck/0
            ares checkpoint done ck || ares checkpoint done --wait ck || : >"$marks-$round-saved"
        fi
        exec sleep 600"#,
        cluster.path("mark").display()
    );
    let job = cluster.submit(&["--nodes", "2", "--retries", "0", "--persist="], &script);
    let stop_after = |cluster: &Cluster, round: u64| {
        cluster.until("the job has saved", |cluster| cluster.path(&format!("mark-{round}-saved")).exists());
        cluster.until("only that is kept", |cluster| {
            NODES.iter().flat_map(|node| stored_trees(cluster, node)).count() == 4
        });
        let shown = cluster.json(&["show", &job]);
        let version = &shown["checkpoint_snapshots"][0];
        assert_eq!((&version["step"], &version["copies"]), (&round.into(), &2.into()), "{shown}");
        // A restart adds one about the file that was written after the save.
        assert_eq!(shown["checkpoint_warnings"].as_array().map(Vec::len), Some(round as usize), "{shown}");
        let node = cluster.job(&job).parts[0].node.clone();
        cluster.ares(&["hold", &job]).ok();
        cluster.ares(&["requeue", &job]).ok();
        cluster.until_reason(&job, "HELD");
        node
    };

    // A node prefers its own copies.
    let node = stop_after(&cluster, 1);
    for file in stored_trees(&cluster, &node).iter().flat_map(|tree| fs::read_dir(tree.join("ck")).unwrap()) {
        fs::write(file.unwrap().path(), "7\n").unwrap();
    }
    let spare = NODES.into_iter().find(|other| *other != node).unwrap();
    cluster.ares(&["node", "drain", spare]).ok();
    cluster.ares(&["release", &job]).ok();

    let node = stop_after(&cluster, 2);
    cluster.ares(&["node", "resume", spare]).ok();
    cluster.kill_agent(&node);
    cluster.lose_disk(&node);
    cluster.ares(&["node", "drain", &node]).ok();
    cluster.ares(&["release", &job]).ok();
    cluster.until_state(&job, "SUCCEEDED");
    for rank in ["0", "1"] {
        cluster.ares(&["logs", &job, "--rank", rank]).ok().shows(&["has 2 2"]);
    }
}

/// Signals `checkpoint done` while its request is open.
fn resumes_after_signal(signal: &str, then: &str, expected: &str) {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    let script = format!(
        r#"cd "$ARES_ATTEMPT_DIR/work"; marks='{}'; [ -z "$ARES_RESTORE_FROM" ] || exec cat "$ARES_RESTORE_FROM"
        logged() {{ until tail -n 1 "$ARES_ATTEMPT_DIR/checkpoints" | grep -q "$1"; do sleep 0.1; done; }}
        echo intact >ck.pt; ares checkpoint done --wait ck.pt; : >"$marks-saved"
        until [ -e "$marks-down" ]; do sleep 0.1; done
        echo newer >ck.pt; ares checkpoint done ck.pt & logged Checkpoint; kill -s {signal} $!
        {then}; : >"$marks-sent"; logged Response; wait; exit 1"#,
        cluster.path("mark").display()
    );
    let job = cluster.submit(&["--retries", "1"], &script);
    cluster.until("the job has saved", |cluster| cluster.path("mark-saved").exists());
    cluster.kill_agent("n1");
    fs::write(cluster.path("mark-down"), "").unwrap();
    cluster.until("the job has continued", |cluster| cluster.path("mark-sent").exists());
    cluster.agent("n1", &[]);
    cluster.until_state(&job, "SUCCEEDED");
    cluster.ares(&["logs", &job]).ok().shows(&[expected]);
}

#[test]
fn a_killed_checkpoint_command_keeps_the_previous_checkpoint() {
    resumes_after_signal("KILL", "wait; echo torn >ck.pt", "intact");
}

#[test]
fn a_stop_signal_does_not_cancel_a_checkpoint_save() {
    resumes_after_signal("TERM", ":", "newer");
}

#[test]
fn a_checkpoint_neither_backdates_nor_deletes_files_of_another_upload() {
    const SCRIPT: &str = r#"set -e
        [ -z "$ARES_RESTORE_FROM" ] || { [ code -nt out/built ]; exec echo $(cat code out/config out/built out/best); }
        cp -p code out/built; rm out/config; ln -s ../weights out/best; ares checkpoint done --wait out; exit 1"#;
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    let [old, new] = ["old", "new"].map(|name| {
        let dir = cluster.path(name);
        fs::create_dir_all(dir.join("out")).unwrap();
        ["code", "weights", "out/config"]
            .iter()
            .for_each(|file| fs::write(dir.join(file), format!("{name} ")).unwrap());
        dir.display().to_string()
    });
    let submit = |args: &[&str]| cluster.ares(args).ok().out.trim_end().to_owned();
    let job = submit(&["submit", "--upload", &old, "--retries", "0", "--", "sh", "-c", SCRIPT]);
    cluster.until_state(&job, "FAILED");
    let again = submit(&["resubmit", &job, "--resume", "--upload", &new]);
    cluster.until_state(&again, "SUCCEEDED");
    cluster.ares(&["logs", &again]).ok().shows(&["new new old old"]);
}

#[test]
fn a_checkpoint_from_an_outage_survives_an_agent_restart_and_a_resubmission() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    let saved = cluster.path("saved");
    let script = format!(
        r#"set -e; cd "$ARES_ATTEMPT_DIR/work"; [ -z "$ARES_RESTORE_FROM" ] || exec cat "$ARES_RESTORE_FROM"
        for step in 1 2 3; do echo "step $step" >ck.pt; ares checkpoint done ck.pt; done; : >'{}'; exit 1"#,
        saved.display()
    );
    let (job, start) = cluster.submit_gated(&["--retries", "0"], &script);
    cluster.kill_replica(0);
    start();
    cluster.until("all are saved", |_| saved.exists());
    cluster.kill_agent("n1");
    cluster.restart_replica(0);
    cluster.agent("n1", &[]);
    cluster.until_state(&job, "FAILED");
    let again = cluster.ares(&["resubmit", &job]).ok().out.trim_end().to_owned();
    cluster.until_state(&again, "SUCCEEDED");
    cluster.ares(&["logs", &again]).ok().shows(&["step 3"]);
}

/// Two attempts change the tree from both nodes, and the third prints it.
#[test]
fn a_managed_checkpoint_restores_the_same_tree_as_shared_storage() {
    const SCRIPT: &str = r#"set -e; mark=$1-$ARES_ATTEMPT
        case $ARES_ATTEMPT-$NODE_RANK in
        1-0) mv out/todo/a out/a; rm -r out/base; mkdir -p out/900 out/old out/swap blobs/1; mkdir -m 700 out/private
             for file in out/old/w out/swap/w blobs/1/w out/rank0; do echo 1 >$file; done
             ln -s ../blobs/1 out/best; ln -s "$PWD/train.py" out/code; ln -s none out/dangling; ln -s out named
             touch -d @1000000900.5 out/900 ;;
        1-1) echo 1 >out/rank1; touch -d tomorrow out/rank1; ln -s rank0 out/latest; echo 1 >out/again ;;
        2-0) rm -r out/old; echo 2 >out/rank0; mkdir out/base out/5000; touch -d @1000005000 out/5000
             stat -c %y train.py out/todo/c out/best >out/.times ;;
        2-1) rm -r out/todo/b out/swap out/again; ln -s 900 out/swap; echo 2 >out/rank1; ln -sfn rank1 out/latest ;;
        3-*) stat -c %y train.py out/todo/c out/best | cmp - out/.times
             find . -mindepth 1 -printf '%p %y\n' | sort; grep -Rs . named/* | sort
             stat -c %a out/private; stat -c %y out/*00; exec ls -dtc out/*00 ;;
        esac
        [ $NODE_RANK = 0 ] || { : >"$mark"; exec sleep 600; }
        until [ -e "$mark" ]; do sleep 0.1; done
        ares checkpoint done --wait named; ares requeue $ARES_JOB_ID; exec sleep 600"#;
    let mut cluster = Cluster::start();
    ["n1", "n2"].iter().for_each(|node| cluster.agent(node, &[]));
    cluster.until_ready(2);
    let jobs = [("-D", "shared"), ("--upload", "managed")].map(|(option, name)| {
        let (dir, marks) = (cluster.path(name), cluster.path(&format!("{name}-mark")));
        for file in ["train.py", "out/base/model", "out/todo/a", "out/todo/b", "out/todo/c"] {
            fs::create_dir_all(dir.join(file).parent().unwrap()).unwrap();
            fs::write(dir.join(file), file).unwrap();
        }
        let (dir, marks) = (dir.to_str().unwrap(), marks.to_str().unwrap());
        let args = ["submit", option, dir, "--nodes", "2", "--retries", "0", "--", "sh", "-c", SCRIPT, "sh", marks];
        cluster.ares(&args).ok().out.trim_end().to_owned()
    });
    for job in &jobs {
        cluster.until_state(job, "SUCCEEDED");
    }
    for rank in ["0", "1"] {
        let [shared, managed] = jobs.each_ref().map(|job| cluster.ares(&["logs", job, "--rank", rank]).ok());
        let tree: Vec<&str> = managed.out.lines().filter(|line| !line.starts_with("ares: ")).collect();
        assert_eq!(tree, shared.shows(&["named/latest:2"]).out.lines().collect::<Vec<_>>());
    }
}

#[test]
fn a_failed_save_keeps_the_managed_checkpoint() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    let script = r#"cd "$ARES_ATTEMPT_DIR/work"
        [ $ARES_ATTEMPT = 2 ] || { echo saved >step_1.index; ares checkpoint done --wait step_1; }
        mkdir step_3.partial; : >step_4.tmp
        codes=$(for step in 2 3 4 12:30; do ares checkpoint done step_$step; echo $?; done)
        [ $ARES_ATTEMPT = 2 ] && ares checkpoint done remote:bucket/ck &&
            echo $codes $(cat "$ARES_RESTORE_FROM.index")"#;
    let job = cluster.submit(&["--retries", "1"], script);
    cluster.until_state(&job, "SUCCEEDED");
    cluster.ares(&["logs", &job]).ok().shows(&["3 3 3 3 saved"]);
}

#[test]
fn a_symlinked_checkpoint_records_its_target_and_reports_its_deletion() {
    const SCRIPT: &str = r#"set -e; [ $ARES_ATTEMPT = 1 ] || exec test -e "$ARES_RESTORE_FROM"
        mkdir step-1; echo 1 >step-1/state; ln -s step-1 latest; ares checkpoint done --wait latest/state
        ln -sfn step-2 latest; $1 step-1; exit 1"#;
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    for (name, action, state, mentions) in [("kept", "test -d", "SUCCEEDED", 0), ("deleted", "rm -r", "FAILED", 1)] {
        fs::create_dir(cluster.path(name)).unwrap();
        let dir = cluster.path(name).display().to_string();
        let submit = ["submit", "-D", &dir, "--retries=1", "--", "sh", "-c", SCRIPT, "sh", action];
        let job = cluster.ares(&submit).ok().out.trim_end().to_owned();
        cluster.until_state(&job, state);
        let path = format!("{name}/step-1/state");
        assert!(cluster.job(&job).checkpoint.unwrap().path.ends_with(&path));
        assert_eq!(cluster.ares(&["logs", &job]).ok().out.matches(&path).count(), mentions);
        let notes = cluster.json(&["why", &job])["diagnosis"]["notes"].to_string();
        assert_eq!(notes.matches(&path).count(), mentions);
    }
}

#[test]
fn a_first_checkpoint_over_the_limit_is_reported_by_show_and_why() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    assert_eq!(cluster.json(&["policy", "show"])["checkpoint_size_mib"], 1 << 20);
    cluster.ares(&["policy", "set", "--checkpoint-size", "1M"]).ok();
    let script =
        r#"cd "$ARES_ATTEMPT_DIR/work"; head -c 2000000 /dev/zero >ck; ares checkpoint done ck; exec sleep 600"#;
    let job = cluster.submit(&[], script);
    cluster.until("the job has a warning", |cluster| !cluster.job(&job).checkpoint_warnings.is_empty());
    let warning = cluster.job(&job).checkpoint_warnings.remove(0);
    expect_test::expect!["the job has no checkpoint to resume from: ck was not saved: on n1, it exceeds the limit of 1 MiB (ares policy set --checkpoint-size)"].assert_eq(&warning);
    for command in ["show", "why"] {
        assert_eq!(cluster.json(&[command, &job])["checkpoint_warnings"][0], warning);
        cluster.ares(&[command, &job]).ok().shows(&[&warning]);
    }
}
