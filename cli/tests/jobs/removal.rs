//! `ares rm`, and the inputs that keep a job's files. The disks are searched for the files by name.

use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::harness::Cluster;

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

/// What an agent asks before it deletes the directory of the job's first attempt.
fn is_pinned(cluster: &Cluster, job: &str) -> bool {
    let job = cluster.job(&cluster.json(&["show", job])["id"].to_string());
    let request = proto::v1::PinnedJobs { job_ids: vec![job.id], tokens: vec![job.attempts[0].token] };
    let client = proto::Client::new(cluster.servers.clone(), proto::Identity::new("", &cluster.token).unwrap());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(client.list_pinned(request)).unwrap().job_ids == [job.id]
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
    cluster.ares(&["rm", &job]).ok();
    cluster.until("the other node has deleted its copy", |cluster| on_disks(cluster, "weights") == 2);
    cluster.agent(&node, &[]);
    cluster.until("the node has deleted its files", |cluster| on_disks(cluster, "weights") == 0);
    assert_eq!((on_disks(&cluster, "other"), on_disks(&cluster, "precious"), size(&cluster)), (3, 1, None));
    cluster.ares(&["logs", &job]).ok().shows(&["printed"]);
    cluster.ares(&["fetch", &job]).code(3);
    cluster.ares(&["submit", "--input", &format!("{job}:out"), "--", "true"]).code(2);
}

#[test]
fn a_directory_stays_while_a_job_that_was_submitted_from_it_has_not_ended() {
    let cluster = cluster_of(&["n1"]);
    let script = "mkdir sub; cd sub; echo true >child.sh; ares submit --hold -- sh child.sh >../child";
    let hosts = [&[][..], &["--persist=."], &["--array=0-64"]].map(|options| {
        let host = cluster.submit(options, &format!(r#"[ "${{ARES_TASK_INDEX:-0}}" = 0 ] || exit 0; {script}"#));
        cluster.until_state(&host, "SUCCEEDED");
        host
    });
    let bystander = cluster.submit(&[], "echo >result");
    cluster.until_state(&bystander, "SUCCEEDED");
    cluster.ares(&["rm", &bystander]).ok();

    for (host, first) in hosts.iter().zip([hosts[0].clone(), hosts[1].clone(), format!("{}_0", hosts[2])]) {
        cluster.ares(&["fetch", &first, "child", "--force", "--to", &cluster.path("").display().to_string()]).ok();
        let guest = fs::read_to_string(cluster.path("child")).unwrap().trim().to_owned();
        cluster.ares(&["rm", host]).refused(5, &[&format!("job {guest} ")]);
        assert!(is_pinned(&cluster, &first));
        cluster.ares(&["release", &guest]).ok();
        cluster.until_state(&guest, "SUCCEEDED");
        assert!(!is_pinned(&cluster, &first));
        cluster.ares(&["rm", host]).ok();
    }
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
