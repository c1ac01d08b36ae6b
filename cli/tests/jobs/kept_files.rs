//! A job's own directory is kept without any option: across restarts, for resubmissions, and when its node leaves.

use std::fs;

use test_cluster::http;

use crate::harness::Cluster;

fn cluster_of(nodes: &[&str]) -> Cluster {
    let mut cluster = Cluster::start();
    for node in nodes {
        cluster.agent(node, &[]);
    }
    cluster.until_ready(nodes.len());
    cluster
}

fn until_output(cluster: &Cluster, job: &str, wanted: &str) {
    cluster.until(wanted, |cluster| {
        let output = cluster.command(&["logs", job]).output().unwrap();
        String::from_utf8_lossy(&output.stdout).contains(wanted)
    });
}

fn run(cluster: &Cluster, options: &[&str], script: &str) -> String {
    let job = cluster.submit(&[&["--retries=0"], options].concat(), script);
    cluster.until_state(&job, "SUCCEEDED");
    job
}

fn resubmit(cluster: &Cluster, job: &str, options: &[&str]) -> String {
    cluster.ares(&[&["resubmit", job], options].concat()).ok().out.trim().to_owned()
}

fn last_node(cluster: &Cluster, job: &str) -> String {
    cluster.job(job).attempts.last().unwrap().nodes[0].clone()
}

/// Drains the node, waits until nothing needs it, and removes it with its disk.
fn retire(cluster: &mut Cluster, node: &str) {
    cluster.ares(&["node", "drain", node]).ok();
    cluster.until("nothing is left", |cluster| {
        cluster.nodes().iter().any(|it| it.name == node && it.jobs_with_results > 0 && it.needs.is_empty())
    });
    cluster.stop_agent(node);
    cluster.until("the node is removed", |cluster| {
        cluster.command(&["node", "remove", node]).output().unwrap().status.success()
    });
    cluster.lose_disk(node);
}

#[test]
fn a_retry_finds_its_files_unless_persistence_is_turned_off() {
    const SCRIPT: &str = "echo $ARES_ATTEMPT >>log; echo has $(cat log) end; [ $ARES_ATTEMPT = 2 ]";
    let cluster = cluster_of(&["n1"]);
    for (option, expected) in [("--nice=0", "has 1 2 end"), ("--persist=", "has 2 end")] {
        let job = cluster.submit(&[option, "--retries=1", "--retry-initial=1ms"], SCRIPT);
        cluster.until_state(&job, "SUCCEEDED");
        cluster.ares(&["logs", &job]).ok().shows(&[expected]);
    }
}

#[test]
fn a_brief_attempt_that_is_lost_with_its_shim_keeps_its_files() {
    let cluster = cluster_of(&["n1"]);
    let job =
        cluster.submit(&["--retries=0"], "[ $ARES_ATTEMPT = 1 ] || exec cat saved; echo kept | tee saved; sleep 600");
    until_output(&cluster, &job, "kept");
    let pid = cluster.path(&format!("n1/attempts/{}/0/pid", cluster.job(&job).token));
    let pid = fs::read_to_string(pid).unwrap().split_whitespace().next().unwrap().parse().unwrap();
    rustix::process::kill_process(rustix::process::Pid::from_raw(pid).unwrap(), rustix::process::Signal::KILL).unwrap();
    cluster.until_state(&job, "SUCCEEDED");
}

#[test]
fn a_brief_job_gets_a_version_only_when_a_resubmission_continues_it() {
    const SCRIPT: &str = "pwd -P >>paths; echo has $(wc -l <paths) in $(uniq paths | wc -l); [ $(wc -l <paths) = 2 ]";
    let cluster = cluster_of(&["n1"]);
    let failed = cluster.submit(&["--retries=0"], SCRIPT);
    cluster.until_state(&failed, "FAILED");
    assert!(cluster.job(&failed).checkpoint_snapshots.is_empty());

    cluster.until_state(&resubmit(&cluster, &failed, &["--", "test", "!", "-e", "paths"]), "SUCCEEDED");
    assert!(cluster.job(&failed).checkpoint_snapshots.is_empty());
    let continued = resubmit(&cluster, &failed, &["--hold"]);
    cluster.ares(&["resubmit", &failed]).code(5);
    cluster.ares(&["release", &continued]).ok();
    cluster.until_state(&continued, "SUCCEEDED");
    cluster.ares(&["logs", &continued]).ok().shows(&["has 2 in 1"]);

    until_output(&cluster, &resubmit(&cluster, &continued, &[]), "has 1 in 1");
    until_output(&cluster, &resubmit(&cluster, &continued, &["--resume"]), "has 3 in 1");
}

#[test]
fn a_resubmission_gets_both_the_directory_and_a_checkpoint_on_other_storage() {
    const SCRIPT: &str = r#"[ ! -e log ] || exec echo from "$ARES_RESTORE_FROM"
        echo 1 >log; ares checkpoint done s3://runs/7; false"#;
    let cluster = cluster_of(&["n1"]);
    let failed = cluster.submit(&["--retries=0"], SCRIPT);
    cluster.until_state(&failed, "FAILED");
    until_output(&cluster, &resubmit(&cluster, &failed, &[]), "from s3://runs/7");
}

#[test]
fn a_directory_that_cannot_be_saved_holds_its_job_until_it_is_released() {
    const SCRIPT: &str = "[ $ARES_ATTEMPT = 1 ] || exec test ! -e model; yes | head -c 2000000 >model; exit 1";
    let cluster = cluster_of(&["n1"]);
    cluster.ares(&["policy", "set", "--checkpoint-size=1MiB"]).ok();
    let job = cluster.submit(&["--retries=1", "--retry-initial=1ms"], SCRIPT);
    cluster.until("the save has failed", |cluster| !cluster.job(&job).checkpoint_warnings.is_empty());
    cluster.until("the job is held", |cluster| cluster.ares(&["why", &job]).ok().out.contains("ares release"));
    assert_eq!(cluster.job(&job).attempts.len(), 1);
    cluster.ares(&["fetch", &job, "model", &format!("--to={}", cluster.path("").display())]).ok();
    cluster.ares(&["release", &job]).ok();
    cluster.until_state(&job, "SUCCEEDED");
}

#[test]
fn a_drain_moves_the_last_copy_of_every_kind_of_result() {
    let mut cluster = cluster_of(&["n1"]);
    let kinds = ["--nice=0", "--persist=", "--persist=.", "--array=3-4"];
    let mut jobs = kinds.map(|kind| run(&cluster, &[kind], &format!("echo {kind} >result; : $ARES_TASK_INDEX")));
    jobs[3].push_str("_3");
    cluster.agent("n2", &[]);
    cluster.until_ready(2);
    retire(&mut cluster, "n1");
    for (job, kind) in jobs.iter().zip(kinds) {
        let to = cluster.path(job);
        cluster.ares(&["fetch", job, "result", &format!("--to={}", to.display())]).ok();
        assert_eq!(fs::read_to_string(to.join("result")).unwrap().trim(), kind);
        run(&cluster, &["--input", &format!("{job}:result")], &format!("grep -x -e {kind} result"));
    }
}

#[test]
fn the_input_of_a_waiting_job_leaves_the_only_node_that_its_source_allowed() {
    let mut cluster = cluster_of(&["n1", "n2"]);
    let source = run(&cluster, &["--nodelist=n1"], "echo 1 >result");
    let reader = cluster.submit(&["--hold", "--input", &format!("{source}:result")], "grep 1 result");
    retire(&mut cluster, "n1");
    cluster.ares(&["release", &reader]).ok();
    cluster.until_state(&reader, "SUCCEEDED");
}

#[test]
fn a_node_with_the_only_copy_of_a_result_is_removed_only_once_it_is_confirmed_dead() {
    let mut cluster = cluster_of(&["n1"]);
    let node = last_node(&cluster, &run(&cluster, &[], "echo 1 >result"));
    // No other node can take the result yet.
    cluster.ares(&["node", "drain", &node]).ok();
    cluster.until("the node reports its results", |cluster| cluster.nodes()[0].jobs_with_results > 0);
    cluster.kill_agent(&node);
    cluster.agent("n2", &[]);
    cluster.until_node(1, "READY");
    let is_refused_for_its_files = |cluster: &Cluster| {
        let refusal = cluster.command(&["node", "remove", &node]).output().unwrap();
        assert_eq!(refusal.status.code(), Some(5));
        String::from_utf8_lossy(&refusal.stderr).contains("confirm-dead")
    };
    cluster.until("the node is silent", is_refused_for_its_files);
    cluster.kill_replica(0);
    cluster.restart_replica(0);
    cluster.until_node(1, "READY");
    cluster.until("the new leader has never heard the node", is_refused_for_its_files);
    cluster.ares(&["node", "confirm-dead", &node]).ok();
    cluster.ares(&["node", "remove", &node]).ok();
}

/// The model and the shards are loaded once. The trainer overwrites one path with each save, and is preempted after the
/// second. Each save is evaluated while it goes on. The best one is served after the trainer's node is gone.
#[test]
fn a_trainer_is_evaluated_while_it_runs_and_its_best_save_outlives_its_node() {
    const TRAIN: &str = r#"set -e; mkdir -p out
        for step in $(seq $(($(cat out/step || echo 0) + 1)) 3); do
            cat model/base data/0 >out/weights; echo step $step >>out/weights; echo $step >out/step
            cp out/weights out/save-$step
            echo evaluation $(ares submit --name eval-$step --input "$ARES_JOB_ID@now:out/weights" -- sh evaluate.sh)
            [ $step != 2 ] || { echo paused; sleep 600; }
        done"#;
    const SERVER: &str = "cd out && exec python3 -m http.server $PORT";
    let mut cluster = cluster_of(&["n1", "n2"]);
    let model = run(&cluster, &[], "mkdir model; echo base >model/base");
    let data = run(&cluster, &[], "mkdir data; for i in 0 1; do echo shard $i >data/$i; done");
    let project = cluster.path("project");
    fs::create_dir(&project).unwrap();
    fs::write(project.join("train.sh"), TRAIN).unwrap();
    fs::write(project.join("evaluate.sh"), "echo saw $(cat out/weights) with $(cat model/base)").unwrap();
    let upload = format!("--upload={}", project.display());
    let inputs = [format!("--input={model}:model:ro"), format!("--input={data}:data:ro")];
    let submit = ["submit", &upload, &inputs[0], &inputs[1], "--retries=0", "--", "sh", "train.sh"];
    let trainer = cluster.ares(&submit).ok().out.trim().to_owned();
    until_output(&cluster, &trainer, "paused");
    until_output(&cluster, "eval-2", "saw base shard 0 step 2 with base");
    cluster.ares(&["requeue", &trainer]).ok();
    cluster.until_state(&trainer, "SUCCEEDED");
    for step in 1..=3 {
        until_output(&cluster, &format!("eval-{step}"), &format!("saw base shard 0 step {step} with base"));
    }

    let node = last_node(&cluster, &trainer);
    retire(&mut cluster, &node);
    let best = format!("--input={trainer}:out/save-2:ro");
    cluster.ares(&["service", "deploy", "best", "--ready=/", &best, "--", "sh", "-c", SERVER]).ok();
    let address = cluster.service_url(0).split_once("://").unwrap().1.to_owned();
    let response = http::send(&address, "GET /best/save-2 HTTP/1.0", &[], "").expect_status(200);
    assert_eq!(response.body, "base\nshard 0\nstep 2\n");
    run(&cluster, &["--array=0-1", &format!("--input={data}:data/%a")], r#"grep -x "shard $ARES_TASK_INDEX" data/*"#);
}
