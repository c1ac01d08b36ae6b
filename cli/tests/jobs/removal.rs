//! `ares rm`, and the inputs that keep a job's files. The disks are searched for the files by name.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::harness::{Cluster, run};

fn cluster_of(nodes: &[&str]) -> Cluster {
    let mut cluster = Cluster::start();
    nodes.iter().for_each(|node| cluster.agent(node, &[]));
    cluster.until_ready(nodes.len());
    cluster
}

/// The regular files with this name, anywhere below the directory.
fn count(dir: &Path, name: &str) -> usize {
    let of_entry = |entry: fs::DirEntry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => count(&entry.path(), name),
        Ok(kind) => usize::from(kind.is_file() && entry.file_name() == name),
        Err(_) => 0,
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(of_entry).sum()
}

fn on_disks(cluster: &Cluster, name: &str) -> usize {
    count(&cluster.path(""), name)
}

fn listed(cluster: &Cluster, job: &str) -> Vec<Value> {
    cluster.json(&["fetch", job]).as_array().unwrap().iter().map(|file| file["path"].clone()).collect()
}

fn until_two_copies(cluster: &Cluster, job: &str) {
    cluster
        .until("the directory has two copies", |it| it.json(&["show", job])["checkpoint_snapshots"][0]["copies"] == 2);
}

#[test]
fn a_job_is_removed_from_every_disk_even_of_a_node_that_was_away() {
    let mut cluster = cluster_of(&["n1", "n2"]);
    let outside = cluster.path("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("precious"), "").unwrap();
    let script = format!("mkdir out; echo 1 >out/weights; ln -s {} out/link; echo printed", outside.display());
    let [job, neighbour] =
        [script.as_str(), "mkdir out; echo 2 >out/other"].map(|it| cluster.submit(&["--persist=out"], it));
    for job in [&job, &neighbour] {
        cluster.until_state(job, "SUCCEEDED");
        until_two_copies(&cluster, job);
    }
    let size = |cluster: &Cluster| cluster.json(&["history", &job])[0]["files_bytes"].as_u64();
    assert!(size(&cluster) > Some(0));
    for (path, code) in [("out/link/precious", 3), ("out/wieghts", 3), ("../work", 2), ("/", 2), ("", 2)] {
        cluster.ares(&["rm", &job, path]).code(code);
    }
    let reader = cluster.submit(&["--hold", "--input", &format!("{job}:out")], "true");
    cluster.ares(&["rm", &job]).code(5);
    cluster.ares(&["cancel", &reader]).ok();
    assert_eq!(on_disks(&cluster, "weights"), 3);

    let node = cluster.job(&job).attempts[0].nodes[0].clone();
    cluster.kill_agent(&node);
    let removal = cluster.json(&["rm", &job]);
    let remaining = ["deleting", "unreachable"].map(|key| removal[key].as_array().unwrap().clone()).concat();
    assert_eq!(remaining, [node.as_str()]);
    assert_eq!(on_disks(&cluster, "weights"), 2);
    cluster.agent(&node, &[]);
    cluster.until("the node has deleted its files", |cluster| on_disks(cluster, "weights") == 0);
    assert_eq!((on_disks(&cluster, "other"), on_disks(&cluster, "precious"), size(&cluster)), (3, 1, None));
    cluster.ares(&["logs", &job]).ok().shows(&["printed"]);
    cluster.ares(&["fetch", &job]).code(3);
    cluster.ares(&["submit", "--input", &format!("{job}:out"), "--", "true"]).code(2);
}

#[test]
fn filters_remove_the_matching_finished_jobs_and_report_those_in_use() {
    let cluster = cluster_of(&["n1"]);
    let [old, read] = ["old", "read"].map(|file| cluster.submit(&["--name=run"], &format!("echo >{file}")));
    let other = cluster.submit(&["--name=other"], "echo >other");
    let shared = cluster.submit(&["--name=run", "--chdir=/"], "true");
    let array = cluster.submit(&["--array=0-2", "--retries=0"], "echo >task; [ $ARES_TASK_INDEX = 1 ]");
    for job in [&old, &read, &other, &shared] {
        cluster.until_state(job, "SUCCEEDED");
    }
    cluster.until_state(&array, "FAILED");
    cluster.submit(&["--hold", "--input", &format!("{read}:read")], "true");
    for wrong in [&[][..], &["--me", &old, "old"], &["--state=running"], &["--node="]] {
        cluster.ares(&[&["rm"], wrong].concat()).code(2);
    }
    assert_eq!(cluster.json(&["rm", "--until=1d"])["removed"], json!([]));
    let mut stranger = cluster.command(&["rm", "--since=1d", "-o", "name"]);
    stranger.env("USER", "stranger");
    assert_eq!(run(stranger).ok().out, "");

    let id = |job: &str| job.parse::<u64>().unwrap();
    let ran = cluster.ares(&["rm", "--name=run", "--since=1d", "-o", "json"]).code(5);
    let removal: Value = serde_json::from_str(&ran.out).unwrap();
    assert_eq!([&removal["removed"], &removal["kept"][0]["jobs"]], [&json!([id(&old)]), &json!([id(&read)])]);
    // The node has confirmed it, so there is nothing to wait for.
    assert_eq!(removal["deleting"], json!([]));
    assert_eq!(["old", "read", "other"].map(|file| on_disks(&cluster, file) > 0), [false, true, true]);

    assert_eq!(cluster.json(&["rm", "--state=failed"])["removed"], json!([id(&array) + 1, id(&array) + 3]));
    assert_eq!(listed(&cluster, &array), ["1/task"]);
}

#[test]
fn removing_a_half_written_checkpoint_lets_a_resubmission_resume_from_the_one_before() {
    const SCRIPT: &str = r#"[ ! -e out/step-60 ] || exit 7; [ ! -e out/step-6 ] || exec cat out/step-6/state
        mkdir -p out/step-6 out/step-60; echo resumed >out/step-6/state; : >out/step-60/torn; exit 1"#;
    let cluster = cluster_of(&["n1", "n2"]);
    let job = cluster.submit(&["--persist=out", "--retries=1", "--retry-initial=1ms"], SCRIPT);
    cluster.until_state(&job, "FAILED");
    cluster.ares(&["rm", &job, "./out/step-60/"]).ok();
    assert_eq!(listed(&cluster, &job), ["out/step-6/state"]);

    let options = ["--retries=0", "--after", &format!("afterany:{job}"), "--input", &format!("{job}:out")];
    let reader = cluster.submit(&options, "[ -e out/step-6/state ] && [ ! -e out/step-60 ]");
    cluster.until_state(&reader, "SUCCEEDED");
    for job in [&job, &reader] {
        let again = cluster.ares(&["resubmit", job]).ok().out.trim().to_owned();
        cluster.until_state(&again, "SUCCEEDED");
    }
}

#[test]
fn a_piped_data_set_and_the_tasks_of_an_array_are_removed() {
    let cluster = cluster_of(&["n1"]);
    fs::write(cluster.path("piped"), "data").unwrap();
    let mut run = cluster.command(&["run", "--name=data", "--persist=.", "--", "sh", "-c", "cat >data-set"]);
    assert!(run.stdin(fs::File::open(cluster.path("piped")).unwrap()).output().unwrap().status.success());
    assert!(on_disks(&cluster, "data-set") > 0);
    cluster.ares(&["rm", "data"]).ok();
    cluster.until("the data set is deleted", |cluster| on_disks(cluster, "data-set") == 0);

    let array = cluster.submit(&["--array=0-2"], "echo >result");
    cluster.until_state(&array, "SUCCEEDED");
    cluster.ares(&["rm", &format!("{array}_0-1")]).ok();
    cluster.until("two tasks have no files", |cluster| on_disks(cluster, "result") == 1);
    assert_eq!(listed(&cluster, &format!("{array}_2")), ["result"]);
    assert_eq!(listed(&cluster, &array), ["2/result"]);
    cluster.ares(&["fetch", &array, "result", "--to", &cluster.path("").display().to_string()]).ok();
    fs::remove_file(cluster.path("2/result")).unwrap();
    cluster.ares(&["rm", &array]).ok();
    cluster.ares(&["fetch", &array]).code(3);
    cluster.until("no task has files", |cluster| on_disks(cluster, "result") == 0);
}
