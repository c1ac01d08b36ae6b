//! A job with an image, on a node whose program for containers is a stand-in for podman.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use crate::harness::{Cluster, Running, ares, skipped};

/// The agent's own tests use it, too.
const PODMAN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../gpu-agent/tests/agent_processes/podman.sh");

#[test]
fn a_container_job_waits_for_a_capable_node_and_for_the_image_pull() {
    let can = Command::new("unshare").args(["--mount", "bash", "-c", "command -v pivot_root"]).output();
    if !can.is_ok_and(|output| output.status.success()) {
        skipped("a_container_job_waits_for_a_capable_node: a test can't change its root here");
        return;
    }
    let mut cluster = Cluster::start();
    cluster.agent("plain", &[]);
    let options = ["--image", "r.example/late:1", "--mount", "/usr:/of/machine:ro", "--container-env", "LR=0.1"];
    let job = cluster.submit(&options, "cat /note; echo $LR $HCA; ls /of/machine /of/node | grep -x bin");
    let why = |cluster: &Cluster| cluster.json(&["why", &job]);
    cluster.until("needs a container runtime", |cluster| why(cluster)["code"] == "NO_CONTAINERS");

    let programs = cluster.path("stand/bin");
    fs::create_dir_all(&programs).expect("a directory");
    fs::copy(PODMAN, programs.join("podman")).expect("the program");
    fs::set_permissions(programs.join("podman"), Permissions::from_mode(0o755)).expect("its mode");
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap_or_default());
    let mut agent = ares(&["agent", "--name", "boxes", "--containers", "podman", "--allow-root-jobs"]);
    agent.args(["--join-token", &cluster.token, "--server", &cluster.servers[0], "--dir"]).arg(cluster.path("boxes"));
    agent.args(["--env=HCA=mlx5", "--env=LR=1", "--mount=/usr:/of/node:ro", "--mount=/absent"]).env("PATH", path);
    cluster.run_agent("boxes", agent);
    cluster.until("its image is pulled", |cluster| why(cluster)["code"] == "PULLING");
    let expected = "pulling r.example/late:1 on boxes";
    cluster.ares(&["why", &job]).ok().shows(&[expected]);
    cluster.ares(&["show", &job]).ok().shows(&[expected, "r.example/late:1", "/usr:/of/machine:ro"]);
    let nodes = cluster.json(&["nodes"]);
    let label =
        |name: &str| nodes.as_array()?.iter().find(|node| node["name"] == name)?["labels"].get("containers").cloned();
    assert_eq!((label("boxes"), label("plain")), (Some("podman".into()), None));

    let runs = Running::start(cluster.command(&["run", "-J", "run", "--image", "r.example/late:1", "--", "true"]));
    cluster.until("the image of the other one is pulled", |cluster| {
        let queue = cluster.json(&["queue"]);
        queue.as_array().into_iter().flatten().any(|job| job["name"] == "run" && job["reason_code"] == "PULLING")
    });
    // It looks five times a second.
    std::thread::sleep(Duration::from_secs(1));
    fs::write(cluster.path("stand/come"), "").expect("it comes");
    runs.ended().ok().says(&[" waits: pulling r.example/late:1 on boxes."]);
    let gone = cluster.ares(&["run", "--image", "r.example/missing:1", "--", "true"]).code(1);
    let gone = gone.err.split(' ').nth(1).expect("Job ID submitted");
    let why = "has no output: attempt 1 could not start on boxes: image r.example/missing:1 can't be pulled";
    cluster.ares(&["logs", gone]).refused(3, &[why]);
    cluster.ares(&["wait", &job]).ok();
    assert_eq!(cluster.ares(&["logs", &job]).ok().out, "of the image\n0.1 mlx5\nbin\nbin\n");
}
