//! Jobs that read another job's files as they are now, and jobs that are submitted from another job's own directory.

use std::fs;

use serde_json::{Value, json};

use crate::harness::Cluster;

fn one_node() -> Cluster {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    cluster.until_ready(1);
    cluster
}

/// Waits until the job has printed this many lines.
fn until_lines(cluster: &Cluster, job: &str, count: usize) -> Vec<String> {
    let lines = |cluster: &Cluster| cluster.ares(&["logs", job]).out.lines().map(str::to_owned).collect::<Vec<_>>();
    cluster.until("the job has printed", |cluster| lines(cluster).len() >= count);
    lines(cluster)
}

fn output_of(cluster: &Cluster, job: &str) -> String {
    cluster.until_state(job, "SUCCEEDED");
    cluster.ares(&["logs", job]).ok().out
}

fn release_and_read(cluster: &Cluster, job: &str) -> String {
    cluster.ares(&["release", job]).ok();
    output_of(cluster, job)
}

/// Runs the script in an upload with the file `code`.
fn submit_parent(cluster: &Cluster, script: &str) -> String {
    fs::create_dir_all(cluster.path("project")).unwrap();
    fs::write(cluster.path("project/code"), "code\n").unwrap();
    fs::write(cluster.path("project/parent.sh"), script).unwrap();
    let mut submit = cluster.command(&["submit", "--upload", "--retries=0", "--", "sh", "-e", "parent.sh"]);
    submit.current_dir(cluster.path("project"));
    crate::harness::run(submit).ok().out.trim().to_owned()
}

#[test]
fn a_pin_keeps_the_files_of_its_moment_for_repeated_and_resubmitted_jobs() {
    let cluster = one_node();
    let go = cluster.path("go");
    let script = format!(
        "echo 1 >model; echo saved; until [ -e '{}' ]; do sleep 0.1; done; echo 2 >model; echo saved; sleep 600",
        go.display()
    );
    let trainer = cluster.submit(&[], &script);
    until_lines(&cluster, &trainer, 1);
    let input = format!("{trainer}@now:model");
    let submit = ["submit", "--hold", "--request-id=eval", "--input", &input, "--", "cat", "model"];
    let reader = cluster.ares(&submit).ok().out.trim().to_owned();
    let shown = cluster.json(&["show", &reader]);
    assert_eq!((&shown["inputs"][0]["now"], &shown["after"]), (&json!(true), &json!([])));
    cluster.ares(&["show", &reader]).ok().shows(&[&input]);

    fs::write(go, "").unwrap();
    until_lines(&cluster, &trainer, 2);
    assert_eq!(cluster.ares(&submit).ok().out.trim(), reader);
    assert_eq!(release_and_read(&cluster, &reader), "1\n");
    let resubmit = |options: &[&str]| {
        let again = cluster.ares(&[&["resubmit", &reader, "--afresh"], options].concat()).ok();
        output_of(&cluster, again.out.trim())
    };
    assert_eq!(resubmit(&["--name=again"]), "1\n");
    assert_eq!(resubmit(&["--input", &input]), "2\n");

    let missing = format!("{trainer}@now:missing");
    cluster.ares(&["submit", "--input", &missing, "--", "true"]).code(3);
    cluster.ares(&["submit", "--dry-run", "--input", &missing, "--", "true"]).ok();
}

#[test]
fn a_child_gets_the_upload_and_the_present_final_or_named_files_of_its_parent() {
    const PARENT: &str = r#"mkdir out; echo early >out/model; echo >out/other
        submit() { ares submit --hold --retries=0 "$@" 2>/dev/null; }
        submit -- cat code "$PWD/out/model"
        submit --after "afterok:$ARES_JOB_ID" -- cat code out/model
        submit --input "$ARES_JOB_ID@now:out/model" -- sh -c 'cat code out/model; ls out'
        submit --chdir out -- sh -c 'cat ../code model; echo child >model'
        (root=$PWD; cd /; submit -- sh -c "cd $root && cat code")
        echo final >out/model"#;
    let cluster = one_node();
    let parent = submit_parent(&cluster, PARENT);
    let children = output_of(&cluster, &parent);
    let children: Vec<&str> = children.lines().collect();
    let shown = cluster.json(&["show", children[3]]);
    assert_eq!(shown["parent"], json!({ "job": parent.parse::<u64>().unwrap(), "directory": "out" }));
    assert_eq!(shown["directory"], Value::Null);
    cluster.ares(&["rm", &parent]).code(5);

    let outputs: Vec<String> = children.iter().rev().map(|child| release_and_read(&cluster, child)).collect();
    assert_eq!(outputs, ["code\n", "code\nearly\n", "code\nearly\nmodel\n", "code\nfinal\n", "code\nearly\n"]);
    let again = cluster.ares(&["resubmit", children[0], "--name=again"]).ok();
    assert_eq!(output_of(&cluster, again.out.trim()), "code\nearly\n");
    cluster.ares(&["rm", &parent]).ok();
}

#[test]
fn a_read_only_input_of_a_child_is_copied_over_an_input_that_its_parent_changed() {
    const PARENT: &str = r#"echo tuned >model/weights
        ares submit --chdir . --input "$ARES_JOB_ID@now:model:ro" -- cat model/config model/weights 2>/dev/null"#;
    let cluster = one_node();
    let model = cluster.submit(&[], "mkdir model; echo config >model/config; echo base >model/weights");
    let parent = cluster.submit(&["--input", &format!("{model}:model")], PARENT);
    let child = output_of(&cluster, &parent);
    assert_eq!(output_of(&cluster, child.trim()), "config\ntuned\n");
}

/// Each link moves one file, fails, and has submitted the next link, which waits for its end.
#[test]
fn a_chain_of_children_keeps_each_deletion_and_can_be_resubmitted() {
    const LINK: &str = r#"[ -e first ] || { : >first; rm code; mkdir todo done; touch todo/a todo/b; is_first=1; }
        [ -n "$is_first" ] || [ ! -e todo/a ] || { mv todo/a done; is_second=1; }
        [ -n "$is_first$is_second" ] || exec echo $(ls -d code todo/* done/* 2>/dev/null)
        ares submit --retries=0 --after "afterany:$ARES_JOB_ID" -- sh -e parent.sh 2>/dev/null; exit 1"#;
    let cluster = one_node();
    let mut link = submit_parent(&cluster, LINK);
    for _ in 0..2 {
        link = until_lines(&cluster, &link, 1).remove(0);
    }
    assert_eq!(output_of(&cluster, &link), "done/a todo/b\n");
    let again = cluster.ares(&["resubmit", &link]).ok();
    assert_eq!(output_of(&cluster, again.out.trim()), "done/a todo/b\n");
}

#[test]
fn a_child_that_names_a_path_where_its_parents_nodes_differ_fails() {
    const PARENT: &str = r#"mkdir out; echo $RANK >out/shard; [ $RANK = 1 ] ||
        ares submit --retries=0 --chdir . --input "$ARES_JOB_ID:out" -- cat out/shard 2>/dev/null"#;
    let mut cluster = one_node();
    cluster.agent("n2", &[]);
    cluster.until_ready(2);
    let parent = cluster.submit(&["--nodes=2"], PARENT);
    cluster.until_state(&parent, "SUCCEEDED");
    cluster.until_state(cluster.ares(&["logs", &parent, "--rank=0"]).ok().out.trim(), "FAILED");
}

#[test]
fn the_projects_upload_does_not_keep_a_job_from_being_a_child() {
    let cluster = one_node();
    fs::create_dir(cluster.path("project")).unwrap();
    fs::write(cluster.path("project/ares.toml"), "upload = true\n").unwrap();
    let parent =
        submit_parent(&cluster, "for own in '' --upload=.; do ares submit --hold $own -- true 2>/dev/null; done");
    let is_child = |job: &str| !cluster.json(&["show", job])["parent"].is_null();
    assert_eq!(output_of(&cluster, &parent).lines().map(is_child).collect::<Vec<_>>(), [true, false]);
}

#[test]
fn a_slurm_job_cannot_start_in_another_jobs_own_directory() {
    const PARENT: &str = r#"set +e; printf '#!/bin/sh\n#SBATCH --hold\ntrue\n' >batch.sh
        ares slurm-links links >/dev/null 2>&1
        for command in 'links/sbatch batch.sh' 'links/salloc true' 'ares submit batch.sh' \
            'links/sbatch --chdir=/ -o /dev/null batch.sh'; do $command >/dev/null 2>&1; echo $?; done"#;
    let cluster = one_node();
    let parent = submit_parent(&cluster, PARENT);
    assert_eq!(output_of(&cluster, &parent), "1\n1\n2\n0\n");
}

#[test]
fn each_task_reads_the_files_of_its_own_index() {
    let cluster = one_node();
    let data = cluster.submit(&[], "mkdir data; for n in 0 1 2; do echo shard$n >data/$n; done");
    let array = cluster.submit(&["--array=0-2"], "echo task$ARES_TASK_INDEX >out");
    let inputs = [format!("{data}:data/%a:ro"), format!("{array}_%a:out")];
    let reader = cluster.submit(&["--array=1-2", "--input", &inputs[0], "--input", &inputs[1]], "cat data/* out");
    cluster.ares(&["show", &reader]).ok().shows(&[&inputs.join(" ")]);
    cluster.until_state(&reader, "SUCCEEDED");
    assert_eq!(cluster.ares(&["logs", &format!("{reader}_2")]).ok().out, "shard2\ntask2\n");

    for (indexes, input) in [("2-3", "_%a:out"), ("0-1", ":%a"), ("0-1", "@now:out"), ("0-1", "_0:.:ro")] {
        cluster.ares(&["submit", "--array", indexes, "--input", &format!("{array}{input}"), "--", "true"]).code(2);
    }
    cluster.ares(&["submit", "--input", &inputs[0], "--", "true"]).code(2);
}

#[test]
fn persistence_stays_off_in_a_resubmission_with_other_options() {
    let cluster = Cluster::start();
    for (options, is_off) in [(&[][..], false), (&["--persist="], true)] {
        let job = cluster.submit(options, "true");
        cluster.ares(&["cancel", &job]).ok();
        let again = cluster.ares(&["resubmit", &job, "--name=again", "--upload="]).ok();
        for job in [job.as_str(), again.out.trim()] {
            assert_eq!(cluster.job(job).spec.unwrap().explicit_options == ["persist"], is_off);
        }
    }
}
