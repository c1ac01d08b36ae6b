//! Several jobs on one simulated GPU.

use serde_json::{Value, json};

use crate::harness::{Cluster, processes};
use crate::nodes::health::say;

const AGENT: [&str; 2] = ["--gpus", "sim:dgx1-v100"];

fn start() -> Cluster {
    let mut cluster = Cluster::start();
    cluster.agent("gpus", &AGENT);
    cluster
}

/// Starts a job that runs until it is stopped, and returns its ID and its placement.
fn run(cluster: &Cluster, options: &[&str]) -> (String, Value) {
    let script =
        format!("echo $ARES_GPU_SHARE $ARES_GPU_MEM_MIB; exec sh -c 'sleep 600; :' {}-$ARES_JOB_ID.", cluster.id);
    let job = cluster.submit(options, &script);
    cluster.until_state(&job, "RUNNING");
    let placement = cluster.json(&["show", &job])["placement"][0].take();
    (job, placement)
}

fn pid_of(cluster: &Cluster, job: &str) -> i32 {
    let mut found = Vec::new();
    cluster.until("the job has one shell", |cluster| {
        found = processes(&format!("{}-{job}.", cluster.id));
        found.len() == 1
    });
    found[0].as_raw_nonzero().get()
}

fn gpu(cluster: &Cluster, slot: &Value) -> Value {
    cluster.json(&["nodes"])[0]["gpus"][slot.as_u64().expect("a slot") as usize].take()
}

#[test]
fn the_idle_report_sums_fractional_gpu_shares() {
    let cluster = start();
    for share in ["0.25", "0.5"] {
        let (_, placement) = run(&cluster, &["--gpus", share]);
        say(&cluster, &json!({ "do": "load", "gpu": placement["gpus"][0], "busy": 0, "mib": 0 }).to_string());
    }
    let report = || cluster.json(&["report", "idle", "--for", "0"]);
    cluster.until("the agent has sampled the GPU", |_| report()["idle_gpus_milli"] == 750);
    assert_eq!([&report()["held_gpus_milli"], &report()["held_gpus"]], [750, 1]);
    cluster.ares(&["report", "idle", "--for", "0"]).ok().shows(&["0.25 of 0.25"]).says(&["0.75 of 0.75"]);
}

#[test]
fn a_restarted_agent_kills_only_the_job_that_exceeds_its_share() {
    let mut cluster = start();
    let (neighbour, first) = run(&cluster, &["--gpus", "0.25"]);
    let (offender, second) = run(&cluster, &["--gpu-mem", "2G"]);
    let (_, whole) = run(&cluster, &["--gpus", "1"]);
    let slot = &first["gpus"][0];
    assert!(second["gpus"][0] == *slot && whole["gpus"][0] != *slot, "{first} {second} {whole}");
    let limit = first["gpu_mem_limit_mib"].as_u64().expect("a limit");
    cluster
        .until("it prints its limit", |cluster| cluster.ares(&["logs", &neighbour]).out == format!("0.25 {limit}\n"));
    cluster.ares(&["queue"]).ok().shows(&["0.25"]);
    cluster.ares(&["nodes"]).ok().shows(&["6/8 +0."]);

    cluster.kill_agent("gpus");
    cluster.agent("gpus", &AGENT);
    assert_eq!(run(&cluster, &["--gpus", "0.25"]).1["gpus"][0], *slot);
    let uses = |pid: i32, mib: u64| {
        say(&cluster, &json!({ "do": "process", "gpu": slot, "pid": pid, "mib": mib }).to_string())
    };
    uses(pid_of(&cluster, &neighbour), limit);
    let pid = pid_of(&cluster, &offender);
    uses(pid, 3_000);
    cluster.until_state(&offender, "FAILED");
    uses(pid, 0);
    let failed = cluster.json(&["show", &offender]);
    assert_eq!((&failed["result"]["cause"], &failed["attempt"]), (&json!("GPU_MEMORY"), &json!(1)), "{failed}");
    cluster.ares(&["show", &offender]).ok().shows(&["used 3000 MiB of GPU memory"]);

    // A process outside Ares keeps new jobs away, and counts against no share.
    let foreign = std::process::id() as i32;
    uses(foreign, 9_000);
    cluster.until("it is reported", |cluster| {
        gpu(cluster, slot)["reason"].to_string().contains(&format!("process {foreign} "))
    });
    uses(foreign, 0);
    cluster.until("the GPU is back", |cluster| gpu(cluster, slot)["health"] == "OK");
    // The neighbour's memory is not taken for a leftover of the offender.
    let (next, placement) = run(&cluster, &["--gpus", "0.25"]);
    assert_eq!(placement["gpus"][0], *slot);
    for job in [neighbour, next] {
        let shown = cluster.json(&["show", &job]);
        assert_eq!((&shown["state"], &shown["attempt"]), (&json!("RUNNING"), &json!(1)), "{shown}");
    }
}

#[test]
fn a_gpu_fault_requeues_every_job_that_shares_the_gpu() {
    let cluster = start();
    let jobs = [(); 2].map(|()| run(&cluster, &["--gpus", "0.5"]));
    say(&cluster, &json!({ "do": "xid", "gpu": jobs[0].1["gpus"][0], "code": 48 }).to_string());
    for (job, _) in &jobs {
        cluster
            .until("it is requeued", |cluster| cluster.json(&["show", job])["attempts"][0]["verdict"] == "GPU_FAULT");
    }
    cluster.ares(&["verify"]).ok();
    let history = cluster.path("history");
    cluster.ares(&["history", "export", &history.to_string_lossy()]).ok();
    cluster.ares(&["verify", "--history", &history.to_string_lossy()]).ok();

    cluster.ares(&["policy", "set", "--gpu-sharing", "off"]).ok();
    assert_eq!(cluster.json(&["policy", "show"])["gpu_sharing"], "off");
    cluster.ares(&["submit", "--gpus", "0.5", "--", "true"]).says(&["GPU sharing is turned off"]);
}
