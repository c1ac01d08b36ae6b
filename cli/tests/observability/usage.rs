//! A job's resource usage, while it runs and afterwards.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;

use serde_json::{Value, json};

use crate::api::http::{ask, get};
use crate::harness::{Cluster, Ran, run};

/// Has 150 MiB for a moment, computes, and goes on with 50 MiB that it shares with two workers.
const WORK: &str = "python3 -c \"
import os, time
much = b'x' * (150 << 20)
del much
kept = b'x' * (50 << 20)
while time.process_time() < 0.3: pass
if os.fork() and os.fork(): print('ready', flush=True)
time.sleep(600)\"";

fn slurm(cluster: &Cluster, words: &[&str]) -> Ran {
    let mut command = cluster.command(&words[1..]);
    command.arg0(words[0]);
    run(command)
}

/// Sets a simulated GPU's utilization to 40 %.
fn load(cluster: &Cluster, gpu: u64, mib: u64) {
    set_load(cluster, gpu, 40, mib);
}

fn set_load(cluster: &Cluster, gpu: u64, busy: u32, mib: u64) {
    let mut socket = UnixStream::connect(cluster.path("gpus/sim.sock")).expect("the machine listens");
    let load = json!({ "do": "load", "gpu": gpu, "busy": busy, "mib": mib });
    socket.write_all(format!("{load}\n").as_bytes()).expect("sent");
    assert_eq!(BufReader::new(socket).lines().next().expect("an answer").expect("a text"), "ok");
}

fn usage(cluster: &Cluster, job: &str) -> Value {
    cluster.json(&["show", job])["usage"][0].clone()
}

#[test]
fn each_gpu_keeps_its_load_and_unused_ones_are_named() {
    let cluster = Cluster::with_gpu_node();
    let loads = [90, 88, 0, 2, 70, 70, 70, 70];
    (0..).zip(loads).for_each(|(gpu, busy)| set_load(&cluster, gpu, busy, 0));
    let (job, release) = cluster.submit_gated(&["--gpus", "8"], "true");
    // A shorter job gets no advice on its load.
    cluster.until("its page plots CPU and memory", |cluster| {
        let page = ask(cluster, &format!("GET /jobs/{job}"), "", 200);
        page.contains("<b>CPU</b>") && cluster.json(&["show", &job])["run_ms"].as_u64() > Some(25_000)
    });
    release();
    cluster.until_state(&job, "SUCCEEDED");

    let efficiency = &cluster.json(&["show", &job])["efficiency"];
    assert_eq!(*efficiency, get(&cluster, &format!("/v1/jobs/{job}"))["efficiency"]);
    let node = &efficiency["nodes"][0];
    assert!(node["node"] == "gpus" && node["peak_mem_mib"].as_u64() > Some(0), "{node}");
    for gpu in node["gpus"].as_array().expect("a list") {
        assert_eq!(gpu["busy_pct"], loads[gpu["slot"].as_u64().expect("a slot") as usize]);
    }
    let advice = efficiency["advice"].as_str().expect("advice");
    assert!(advice.starts_with("2 of 8 "), "{advice}");
    cluster.ares(&["show", &job]).ok().shows(&[advice, "88 %"]);
    slurm(&cluster, &["seff", &job]).ok().shows(&[advice, "88 %"]);
    assert!(ask(&cluster, &format!("GET /jobs/{job}"), "", 200).contains(advice));
}

#[test]
fn a_job_reports_its_current_and_final_resource_usage() {
    let mut cluster = Cluster::with_gpu_node();
    (0..8).for_each(|gpu| load(&cluster, gpu, 0));
    let job = cluster.submit(&["--gpus", "2"], WORK);
    let other = cluster.submit(&["--gpus", "1"], "exec sleep 600");
    cluster.until("it has its workers", |cluster| cluster.ares(&["logs", &job]).out.contains("ready"));
    cluster.until("it is known to run", |cluster| !usage(cluster, &job).is_null());
    load(&cluster, usage(&cluster, &job)["gpus"][0]["slot"].as_u64().expect("a number"), 3_072);
    let mut now = Value::Null;
    cluster.until("its GPUs were seen, and its memory", |cluster| {
        now = usage(cluster, &job);
        now["gpus"][0]["mem_mib"] == 3_072
            && now["ranks"][0]["mem_mib"].as_u64().is_some_and(|mib| (50..100).contains(&mib))
    });
    let plotted = |cluster: &Cluster| ask(cluster, &format!("GET /jobs/{job}"), "", 200).contains("<b>3 GiB of ");
    cluster.until("its page plots the memory", plotted);
    let rank = &now["ranks"][0];
    assert!(rank["peak_mem_mib"].as_u64() >= Some(150) && rank["cpu_ms"].as_u64() >= Some(250), "{now}");
    assert_eq!((&now["gpus"][1]["busy_pct"], &now["gpus"][1]["mem_mib"]), (&json!(40), &json!(0)), "{now}");
    let by_http = &get(&cluster, &format!("/v1/jobs/{job}/usage"))["usage"][0];
    assert_eq!((&by_http["gpus"][0]["mem_mib"], &by_http["ranks"][0]["rank"]), (&json!(3_072), &json!(0)), "{by_http}");
    let line = "busy 40 % (40 % on average), 3 GiB of memory";
    cluster.until("the table has it", |cluster| cluster.ares(&["show", &job]).ok().out.contains(line));
    let row = slurm(&cluster, &["sstat", "-nP", "-j", &format!("{job}.batch"), "-o", "JobID,NTasks,TRESUsageInTot"]);
    row.ok().shows(&[&format!("{job}.batch|1|cpu=00:00:"), ",gres/gpumem=3G,gres/gpuutil=80,mem="]);

    cluster.ares(&["cancel", &job]).ok();
    cluster.until_state(&job, "CANCELLED");
    assert_eq!(cluster.json(&["show", &job])["usage"], json!([]));
    slurm(&cluster, &["sstat", &job]).code(1).says(&["no steps running"]);
    cluster.ares(&["history"]).ok().shows(&["BUSY", " 40% ", " 3.0GiB "]);
    cluster.ares(&["history", "-o", "csv"]).ok().shows(&[",again_of,gpu_busy_pct,peak_gpu_mem_mib,", ",40,3072,"]);
    slurm(&cluster, &["seff", &job]).ok().shows(&["GPU Efficiency: 40.00%", "GPU Memory Utilized: 3.00 GB"]);
    slurm(&cluster, &["sacct", "-nP", "-j", &job, "-o", "TRESUsageInAve"]).ok().shows(&["gres/gpuutil=40"]);

    cluster.until("the plot outlives the job", plotted);
    cluster.until("the other one runs", |cluster| usage(cluster, &other)["ranks"][0]["rank"] == 0);
    cluster.kill_agent("gpus");
    cluster.ares(&["show", &other]).ok().shows(&["Uses       on gpus: unknown, because its agent did not respond"]);
    let error = get(&cluster, &format!("/v1/jobs/{other}/usage"))["usage"][0]["error"].to_string();
    assert!(error.contains("not respond") && !error.contains("output"), "{error}");
    let array = cluster.submit(&["--hold", "--array", "0-1"], "true");
    let refusal = ask(&cluster, &format!("GET /v1/jobs/{array}/usage"), "", 404);
    assert!(refusal.contains("request one of its tasks") && !refusal.contains("output"), "{refusal}");
}
