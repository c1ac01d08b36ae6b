//! What happened to a node, in every place that shows it.

use std::fs;

use serde_json::{Value, json};

use crate::api::http::{ask, get};
use crate::harness::{Cluster, USER};

/// Starts the agent of n1 with this many simulated GPUs.
fn start_agent(cluster: &mut Cluster, gpus: usize) {
    let names: Vec<String> = (0..gpus).map(|slot| format!("GPU{slot}")).collect();
    let mut matrix = format!("\t{}\tCPU Affinity\tNUMA Affinity\n", names.join("\t"));
    for name in &names {
        let links: Vec<&str> = names.iter().map(|other| if other == name { " X " } else { "PHB" }).collect();
        matrix += &format!("{name}\t{}\t0-31\t0\n", links.join("\t"));
    }
    let file = cluster.path("machine.txt");
    fs::write(&file, matrix).expect("written");
    cluster.agent("n1", &["--gpus", &format!("sim:{}", file.display())]);
}

fn records(cluster: &Cluster) -> Vec<Value> {
    cluster.json(&["audit", "--node", "n1"]).as_array().cloned().expect("a list")
}

fn await_record(cluster: &Cluster, start: &str) -> Value {
    let find = |cluster: &Cluster| {
        records(cluster).into_iter().find(|record| record["change"].as_str().is_some_and(|it| it.starts_with(start)))
    };
    cluster.until(start, |cluster| find(cluster).is_some());
    find(cluster).expect("it was there")
}

#[test]
fn an_outage_and_a_missing_gpu_appear_in_the_history_the_listings_and_the_metrics() {
    let mut cluster = Cluster::start();
    start_agent(&mut cluster, 4);
    cluster.until_ready(1);
    let (job, finish) = cluster.submit_gated(&["--retries", "0"], "exit 3");
    cluster.until_state(&job, "RUNNING");
    let id: u64 = job.parse().expect("an ID");
    cluster.kill_agent("n1");
    let outage = await_record(&cluster, "stopped responding");
    assert_eq!((&outage["user"], &outage["nodes"]), (&"ares".into(), &json!({ "n1": [id] })));
    let node = |cluster: &Cluster| cluster.json(&["nodes"])[0].clone();
    assert!(node(&cluster)["state"] == "SILENT" && node(&cluster)["since"].is_string());
    let has_series = |cluster: &Cluster, series: &str| ask(cluster, "GET /metrics", "", 200).contains(series);
    cluster.until("the metrics name it", |it| has_series(it, r#"ares_node_unavailable{node="n1",state="silent"} 1"#));

    cluster.ares(&["node", "drain", "n1", "--reason", "<b>fans"]).ok();
    assert!(node(&cluster)["state"] == "OUT" && node(&cluster)["changed_by"] == USER);
    for series in [r#"ares_nodes{state="silent"} 0"#, r#"ares_nodes{state="out"} 1"#] {
        cluster.until(series, |cluster| has_series(cluster, series));
    }
    cluster.ares(&["node", "resume", "n1"]).ok();

    start_agent(&mut cluster, 3);
    await_record(&cluster, "responds again");
    finish();
    cluster.ares(&["wait", &job]).code(3);
    let uuid = node(&cluster)["missing_gpus"][0]["uuid"].as_str().expect("a GPU is missing").to_owned();
    await_record(&cluster, &format!("missing: {uuid}"));
    cluster.ares(&["nodes"]).ok().shows(&["3/4", &format!("ares gpu release {uuid}")]);
    cluster.ares(&["node", "health"]).ok().shows(&["MISSING", &uuid]);
    cluster.until("the metrics count the GPU", |cluster| has_series(cluster, r#"state="missing"} 1"#));
    cluster.until("the page has the history", |cluster| {
        let page = ask(cluster, "GET /machines/n1", "", 200);
        [&uuid, "stopped responding", &format!("job {id}"), "&lt;b&gt;fans"].iter().all(|text| page.contains(text))
    });
    cluster.ares(&["gpu", "release", "GPU-"]).code(2);
    cluster.ares(&["gpu", "release", &uuid]).ok();
    assert_eq!(node(&cluster)["missing_gpus"], json!([]));
    assert_eq!(await_record(&cluster, "the loss of")["user"], USER);

    assert_eq!(get(&cluster, "/v1/audit?node=n1")["records"], Value::from(records(&cluster)));
    assert_eq!(get(&cluster, "/v1/audit?node=n")["records"], json!([]));
    ask(&cluster, "GET /v1/audit?page=x", "", 400);
    cluster.ares(&["audit", "--node", "n"]).code(3);

    // The second agent logs the end of the attempt that the first one started.
    cluster.until("the attempt's end is logged", |cluster| {
        let log = fs::read_to_string(cluster.path("n1.log")).expect("the agent's log");
        let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let of_job: Vec<Value> = lines.filter(|line| line["job"] == id && line["user"] == USER).collect();
        of_job.iter().map(|line| &line["event"]).eq(["attempt_started", "attempt_ended"].map(Value::from).iter())
            && of_job[1]["outcome"] == "exit code 3"
    });
}
