//! Jobs with an image, on nodes whose program for containers is a stand-in for podman.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::api::http::ask;
use crate::harness::{Cluster, Running, ares, run, skipped};

/// The agent's own tests use it, too.
const PODMAN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../gpu-agent/tests/agent_processes/podman.sh");

/// Reports a skip if it cannot.
fn can_make_containers(test: &str) -> bool {
    let probe = Command::new("unshare").args(["--mount", "bash", "-c", "command -v pivot_root"]).output();
    let can = probe.is_ok_and(|output| output.status.success());
    if !can {
        skipped(&format!("{test}: a test can't change its root here"));
    }
    can
}

/// Starts an agent whose stand-in keeps its images and settings in the directory `stand`.
fn container_agent(cluster: &mut Cluster, name: &str, stand: &str, flags: &[&str]) {
    let programs = cluster.path(stand).join("bin");
    fs::create_dir_all(&programs).expect("a directory");
    fs::copy(PODMAN, programs.join("podman")).expect("the program");
    fs::set_permissions(programs.join("podman"), Permissions::from_mode(0o755)).expect("its mode");
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap_or_default());
    let mut agent = ares(&["agent", "--name", name, "--containers", "podman", "--allow-root-jobs"]);
    agent.args(["--join-token", &cluster.token, "--server", &cluster.servers[0], "--dir"]).arg(cluster.path(name));
    agent.args(flags).env("PATH", path);
    cluster.run_agent(name, agent);
}

/// The last word of each line that a job has printed, once it has succeeded.
fn printed(cluster: &Cluster, job: &str) -> Vec<String> {
    cluster.ares(&["wait", job]).ok();
    let output = cluster.ares(&["logs", "--all-ranks", job]).ok().out;
    let lines = output.lines().filter(|line| line.contains("saw "));
    lines.filter_map(|line| line.rsplit(' ').next()).map(str::to_owned).collect()
}

#[test]
fn all_nodes_attempts_and_tasks_of_a_job_run_one_version_of_a_tag() {
    const IMAGE: &str = "--image=r.example/moving:latest";
    const SCRIPT: &str = "echo saw $IMAGE_VERSION";
    if !can_make_containers("all_nodes_attempts_and_tasks_of_a_job_run_one_version_of_a_tag") {
        return;
    }
    let mut cluster = Cluster::start();
    container_agent(&mut cluster, "n1", "stand1", &[]);
    container_agent(&mut cluster, "n2", "stand2", &[]);
    // As if the tag moved between the pulls of the two nodes.
    let move_tag = |first: &str, second: &str| {
        fs::write(cluster.path("stand1/version"), first).expect("a file");
        fs::write(cluster.path("stand2/version"), second).expect("a file");
    };
    let resubmit = |job: &str, options: &[&str]| {
        cluster.ares(&[&["resubmit", job], options].concat()).ok().out.trim_end().to_owned()
    };

    move_tag("1", "2");
    let gang = cluster.submit(&[IMAGE, "--nodes=2"], SCRIPT);
    let versions = printed(&cluster, &gang);
    assert_eq!(versions, [versions[0].as_str(); 2]);
    assert_eq!(cluster.json(&["show", &gang])["image_digest"], format!("sha256:d{}", versions[0]));

    // A new job gets the new version, although its node has the tag. Its tasks and their retries keep it.
    move_tag("3", "3");
    let script = format!("{SCRIPT} >>seen; echo 4 | tee stand1/version >stand2/version; [ $ARES_ATTEMPT = 2 ]");
    let here = format!("--chdir={}", cluster.path("").display());
    let array = cluster.submit(&[IMAGE, &here, "--array=0-1%1", "--retry-initial=1ms"], &script);
    cluster.ares(&["wait", &array]).ok();
    assert_eq!(fs::read_to_string(cluster.path("seen")).expect("the versions"), "saw 3\n".repeat(4));
    assert_eq!(cluster.json(&["show", &format!("{array}_1")])["image_digest"], "sha256:d3");

    move_tag("5", "5");
    let options = [IMAGE, "--persist", "--nodelist=n1", "--retries=0"];
    let saving = cluster.submit(&options, &format!("{SCRIPT} | tee -a state"));
    assert_eq!(printed(&cluster, &saving), ["5"]);
    move_tag("6", "6");
    assert_eq!(printed(&cluster, &resubmit(&saving, &[])), ["5"]);
    assert_eq!(printed(&cluster, &resubmit(&saving, &["--afresh"])), ["6"]);

    // A node that cannot get the version runs no other.
    fs::write(cluster.path("stand2/pruned"), "").expect("a file");
    let elsewhere = resubmit(&saving, &["--nodelist=n2"]);
    cluster.until_state(&elsewhere, "FAILED");
    cluster.ares(&["logs", &elsewhere]).refused(3, &["sha256:d5"]);
}

#[test]
fn a_variable_that_is_set_overrides_the_images_and_an_exported_one_does_not() {
    const SCRIPT: &str = "echo saw $OF_IMAGE";
    if !can_make_containers("a_variable_that_is_set_overrides_the_images_and_an_exported_one_does_not") {
        return;
    }
    let mut cluster = Cluster::start();
    container_agent(&mut cluster, "n1", "stand", &[]);
    fs::write(cluster.path("variables"), "OF_IMAGE=file\n").expect("a file");
    let submit = |option: &str| {
        let mut command = cluster.command(&["submit", "--image=r.example/any", option, "--", "sh", "-c", SCRIPT]);
        command.env("OF_IMAGE", "shell");
        run(command).ok().out.trim_end().to_owned()
    };
    for (option, wanted) in [
        ("--env=OF_IMAGE=flag", "flag"),
        ("--env=OF_IMAGE", "shell"),
        ("--env-file=variables", "file"),
        ("--export=all", "yes"),
        ("--export=OF_*", "yes"),
    ] {
        assert_eq!(printed(&cluster, &submit(option)), [wanted], "{option}");
    }
    let first = submit("--env=OF_IMAGE=old");
    cluster.ares(&["wait", &first]).ok();
    let again = cluster.ares(&["resubmit", &first, "--env=OF_IMAGE=new"]).ok().out;
    assert_eq!(printed(&cluster, again.trim_end()), ["new"]);
    for (exported, wanted) in [(json!([]), "http"), (json!(["OF_IMAGE"]), "yes")] {
        let env = json!({ "OF_IMAGE": "http" });
        let body =
            json!({ "command": ["sh", "-c", SCRIPT], "image": "r.example/any", "env": env, "exported": exported });
        let job: Value = serde_json::from_str(&ask(&cluster, "POST /v1/jobs", &body.to_string(), 201)).expect("JSON");
        assert_eq!(printed(&cluster, &job["id"].to_string()), [wanted]);
    }
    fs::write(cluster.path("site.toml"), "[defaults]\nenv = { OF_IMAGE = 'site' }\n").expect("a file");
    cluster.ares(&["site", "apply", "site.toml"]).ok();
    assert_eq!(printed(&cluster, &cluster.submit(&["--image=r.example/any"], SCRIPT)), ["site"]);
    assert_eq!(printed(&cluster, &submit("--env=OF_IMAGE=flag")), ["flag"]);
}

#[test]
fn a_container_job_waits_for_a_capable_node_and_for_the_image_pull() {
    if !can_make_containers("a_container_job_waits_for_a_capable_node") {
        return;
    }
    let mut cluster = Cluster::start();
    cluster.agent("plain", &[]);
    let options = ["--image", "r.example/late:1", "--mount", "/usr:/of/machine:ro", "--env", "LR=0.1"];
    let job = cluster.submit(&options, "cat /note; echo $LR $HCA; ls /of/machine /of/node | grep -x bin");
    let why = |cluster: &Cluster| cluster.json(&["why", &job]);
    cluster.until("needs a container runtime", |cluster| why(cluster)["code"] == "NO_CONTAINERS");

    let flags = ["--env=HCA=mlx5", "--env=LR=1", "--mount=/usr:/of/node:ro", "--mount=/absent"];
    container_agent(&mut cluster, "boxes", "stand", &flags);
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
