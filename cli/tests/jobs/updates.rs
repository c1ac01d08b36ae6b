//! Other GPUs, memory, partitions, parents and options for jobs that wait.

use api_model::request::update::{Field, OPTIONS, UpdateOption};

use crate::api::http::{ask, ask_with};
use crate::slurm::commands::{Site, read};

const HOUR_MS: u64 = 3_600_000;

fn eight_at_once(change: impl Fn() + Sync) {
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(&change);
        }
    });
}

#[test]
fn concurrent_relative_changes_all_count_and_a_repeated_request_counts_once() {
    let site = Site::new();
    let cluster = &site.cluster;
    let job = cluster.submit(&["--time-limit=1h"], "sleep 600");
    cluster.until_state(&job, "RUNNING");
    let limit_ms = || cluster.json(&["show", &job])["limit_ms"].clone();
    let request = format!("POST /v1/jobs/{job}/update");
    eight_at_once(|| drop(cluster.ares(&["update", &job, "-t", "+2h"]).ok()));
    assert_eq!(limit_ms(), 17 * HOUR_MS);
    eight_at_once(|| drop(cluster.ares(&["update", &job, "-t", "-1h"]).ok()));
    assert_eq!(limit_ms(), 9 * HOUR_MS);
    eight_at_once(|| drop(site.out(&["scontrol", "update", "job", &job, "TimeLimit+=120"])));
    eight_at_once(|| drop(site.out(&["scontrol", "update", "job", &job, "TimeLimit=-60"])));
    assert_eq!(limit_ms(), 17 * HOUR_MS);
    let less = r#"{"limit_change_ms": -3600000}"#;
    eight_at_once(|| drop(ask(cluster, &request, less, 200)));
    eight_at_once(|| drop(ask_with(cluster, &request, "Idempotency-Key: limit\r\n", less, 200)));
    assert_eq!(limit_ms(), 8 * HOUR_MS);
    // Neither may lift the limit, or set one.
    cluster.ares(&["update", &job, "-t", "-8h"]).code(5);
    cluster.ares(&["update", &job, "-t", "none"]).ok();
    cluster.ares(&["update", &job, "-t", "+1h"]).code(5);
    cluster.ares(&["cancel", &job]).ok();

    cluster.ares(&["reservation", "create", "paper", "--all", "--start", "now+30d", "--duration", "1h"]).ok();
    let request = "POST /v1/reservations/paper/update";
    let more = r#"{"duration_change_ms": 3600000}"#;
    eight_at_once(|| drop(cluster.ares(&["reservation", "set", "paper", "--duration", "+2h"]).ok()));
    eight_at_once(|| drop(cluster.ares(&["reservation", "set", "paper", "--duration", "-1h"]).ok()));
    eight_at_once(|| drop(ask(cluster, request, more, 200)));
    eight_at_once(|| drop(ask_with(cluster, request, "Idempotency-Key: duration\r\n", more, 200)));
    cluster.ares(&["reservation", "set", "paper", "--duration", "-18h"]).code(2);
    assert_eq!(cluster.json(&["reservation", "show", "paper"])["duration_ms"], 18 * HOUR_MS);
}

#[test]
fn update_changes_the_resources_and_dependencies_of_a_pending_job() {
    let site = Site::new();
    gpus_and_parents(&site);
    options_of_a_submission(&site);
    nodes_and_tasks_of_a_batch_script(&site);
    a_batch_script(&site);
    let expected = ["No mail will be sent", "ares server --mail-program"];
    site.cluster
        .ares(&["submit", "--hold", "--wait-for-nodes", "--mail-type", "END", "--", "true"])
        .ok()
        .says(&expected);
    site.run(&["sbatch", "--hold", "--wait-for-nodes", "--mail-type=END", "--wrap=true"]).ok().says(&expected);
}

fn gpus_and_parents(site: &Site) {
    let cluster = &site.cluster;
    let first = cluster.submit(&["--gpus", "3"], "sleep 600");
    cluster.until_state(&first, "RUNNING");
    cluster.ares(&["update", &first, "--gpus", "2"]).refused(5, &["only while it waits", "ares requeue"]);
    let job = cluster.submit(&["--gpus", "8"], "echo $CUDA_VISIBLE_DEVICES | tr , '\\n' | wc -l");
    let child = cluster.submit(&["--after", &format!("afterok:{job}")], "true");
    cluster.ares(&["update", &job, "--after", &format!("afterany:{child}")]).refused(5, &["in a circle"]);
    cluster.ares(&["update", &child, "--after", "none"]).ok().says(&["no longer has dependencies"]);
    cluster.until_state(&child, "SUCCEEDED");
    cluster.ares(&["update", &job, "--gpu-type", "h100", "--wait-for-nodes"]).ok().says(&["8 GPUs of type h100"]);
    cluster.ares(&["update", &job, "--cores", "5000"]).refused(2, &["--cores"]);
    let options = ["update", &job, "--gpus", "5", "--gpu-type", "any", "--mem", "100M"];
    cluster.ares(&options).ok().says(&["x 5 GPUs; per rank", "100 MiB"]);
    cluster.until_state(&job, "SUCCEEDED");
    assert_eq!(cluster.ares(&["logs", &job]).ok().out.trim(), "5");
    cluster.ares(&["cancel", &first]).ok();
}

/// An updated job shows what a job shows that was submitted with the same flags.
fn options_of_a_submission(site: &Site) {
    let cluster = &site.cluster;
    cluster.ares(&["tenant", "create", "lab"]).ok();
    cluster.ares(&["license", "set", "solver", "2"]).ok();
    cluster.ares(&["reservation", "create", "paper", "--all", "--start", "now+30d", "--duration", "90d"]).ok();
    let soon = (jiff::Timestamp::now() + jiff::SignedDuration::from_hours(24 * 40)).to_string();
    let flag = |option: &UpdateOption| {
        let value = match option.field {
            Field::Nodes => "1",
            Field::Nodelist => "gpus",
            Field::Exclude => "cores",
            Field::Topology => "rack:prefer",
            Field::Partition => "main",
            Field::MixTypes | Field::NoRequeue | Field::WaitForNodes => return option.flag.to_owned(),
            Field::MinGpuMem => "10G",
            Field::MinBandwidth => "10GB/s",
            Field::Devices => "solver:2",
            Field::Tenant => "lab",
            Field::Reservation => "paper",
            Field::Begin => &soon,
            Field::Deadline => "2099-01-01T00:00",
            Field::KillGrace | Field::RetryInitial => "7s",
            Field::StallTimeout | Field::StallStartup | Field::RetryMax => "9m",
            Field::CheckpointSignal => "USR1",
            Field::Retries | Field::RetryMultiplier | Field::RetryOn => "5",
            Field::MailType => "FAIL",
            Field::MailUser => "ada@example.org",
        };
        format!("{}={value}", option.flag)
    };
    let held = ["--hold", "--gpus-per-node=2", "--name=same"];
    let flags: Vec<String> = OPTIONS.iter().map(flag).collect();
    let of_submit: Vec<String> = flags.iter().map(|flag| flag.replace("--set-", "--")).collect();
    let submit = ["submit"].into_iter().chain(held).chain(of_submit.iter().map(String::as_str));
    let wanted = cluster.ares(&submit.chain(["--", "sh", "-c", "true"]).collect::<Vec<_>>()).ok().out.trim().to_owned();
    let job = cluster.submit(&[&held[..2], &["--nodes=2", "--exclude=gpus", "--wait-for-nodes"]].concat(), "true");
    cluster.ares(&["update", &job, "--tenant", "lab"]).refused(2, &["--set-tenant"]);
    cluster.ares(&["update", &job, "--exclude", "no-such"]).refused(3, &["no-such"]);
    cluster.ares(&["update", &job, "--nodes", ""]).code(2);
    let update = ["update", &job, "--set-name=same"].into_iter().chain(flags.iter().map(String::as_str));
    cluster.ares(&update.collect::<Vec<_>>()).ok();
    let [mut wanted_json, mut json] = [&wanted, &job].map(|id| cluster.json(&["show", id]));
    for own in ["id", "submitted", "request_id", "create_revision", "mod_revision"] {
        (wanted_json[own], json[own]) = Default::default();
    }
    assert_eq!(json, wanted_json);
    cluster.ares(&["cancel", &job, &wanted]).ok();
    cluster.ares(&["reservation", "set", "paper", "--duration", "+1d", "--users", "ada"]).ok();
    let paper = cluster.json(&["reservation", "show", "paper"]);
    assert_eq!((&paper["duration_ms"], &paper["users"][0]), (&(91 * 86_400_000_u64).into(), &"ada".into()));
    cluster.ares(&["reservation", "delete", "paper"]).ok();
}

fn nodes_and_tasks_of_a_batch_script(site: &Site) {
    let echo = "echo $SLURM_JOB_NUM_NODES $SLURM_NTASKS $SLURM_GPUS_ON_NODE $SLURM_JOB_ACCOUNT; srun echo task";
    site.script("tasks.sh", &format!("#SBATCH --begin=now+30days -N3 -n3 --gpus-per-task=1 -o tasks\n{echo}"));
    let job = site.batch(&["--wait-for-nodes", "tasks.sh"]);
    let named = format!("JobId={job}");
    site.run(&["scontrol", "update", &named, "NumTasks=2"]).code(1);
    site.out(&["scontrol", "update", &named, "NumNodes=1", "NumTasks=2", "Account=LAB", "StartTime=now"]);
    site.cluster.until_state(&job, "SUCCEEDED");
    assert_eq!(read(&site.here, "tasks"), "1 2 2 lab\ntask\ntask\n");
}

fn a_batch_script(site: &Site) {
    let cluster = &site.cluster;
    cluster.ares(&["partition", "set", "far", "--constraint", "nowhere", "--default"]).ok();
    cluster.ares(&["partition", "set", "debug", "--constraint", "rack!=r9", "--max-limit", "30m"]).ok();
    let echo = "echo $SLURM_JOB_PARTITION $SLURM_CPUS_PER_TASK $SLURM_MEM_PER_NODE $SLURM_GPUS_ON_NODE";
    site.script("job.sh", &format!("#SBATCH -t 60 -c 64 --mem=9T --gres=gpu:8 -C a!=b -o told\n{echo}"));
    site.run(&["sbatch", "job.sh"]).code(1).says(&["Requested node configuration is not available"]);
    cluster.ares(&["submit", "--", "true"]).refused(2, &["--partition far"]);
    let native = cluster.submit(&["--partition", "debug", "--time-limit", "1m"], "true");
    cluster.until_state(&native, "SUCCEEDED");
    assert_eq!(site.out(&["sacct", "-XnP", "-r", "debug", "-o", "JobID"]).trim_end(), native);
    let job = site.batch(&["--wait-for-nodes", "job.sh"]);
    assert_eq!(cluster.json(&["show", &job])["partitions"], serde_json::json!(["far"]));
    let named = format!("jobid={job}");
    cluster.ares(&["update", &job, "--partition", "none-such"]).refused(3, &["the cluster has debug, far"]);
    site.run(&["scontrol", "update", &named, "partition=debug"]).code(1).says(&["requires time-limit"]);
    site.run(&["scontrol", "update", &named, "gres=mps:50"]).code(1).says(&["gpu:N"]);
    site.out(&["scontrol", "update", &named, "partition=debug", "timelimit=10"]);
    assert_eq!(cluster.json(&["show", &job])["constraint"], "a!=b");
    site.out(&["scontrol", "update", &named, "gres=gpu:2", "numcpus=1", "minmemorynode=200", "dependency="]);
    cluster.until_state(&job, "SUCCEEDED");
    assert_eq!(read(&site.here, "told"), "debug 1 200 2\n");

    let job = site.batch(&["-H", "-p", "debug", "-N1", "--ntasks-per-node=2", "--gpus-per-task=1", "--wrap=true"]);
    let resizing_is_refused = |command: &str| {
        cluster.ares(&[command, &job, "--ranks-per-node", "2"]).refused(5, &["sbatch"]);
        cluster.ares(&[command, &job, "--gpus", "3"]).refused(5, &["sbatch"]);
    };
    resizing_is_refused("update");
    cluster.ares(&["update", &job, "--gpus", "4"]).ok();
    cluster.ares(&["cancel", &job]).ok();
    cluster.until_state(&job, "CANCELLED");
    resizing_is_refused("resubmit");
}
