//! Who holds what and who waits: `ares queue --by`, `ares nodes --usage`, and the filters that replicas apply.

use proto::v1::JobFilter;
use serde_json::{Value, json};
use test_cluster::http;

use crate::harness::{Cluster, run};
use crate::slurm::commands::Site;

fn submit_as(cluster: &Cluster, user: &str, options: &str) -> String {
    let words: Vec<&str> = ["submit"].into_iter().chain(options.split(' ')).chain(["--", "sleep", "600"]).collect();
    let mut command = cluster.command(&words);
    command.env("USER", user);
    run(command).ok().out.trim_end().to_owned()
}

/// Each row as `NAME running held waiting blocked waiting-GPUs free/total`.
fn rows(cluster: &Cluster, by: &str, filter: &[&str]) -> Vec<String> {
    let groups = cluster.json(&[&["queue", "--by", by], filter].concat());
    let row = |group: &Value| {
        let counts = ["running_jobs", "held_gpus", "waiting_jobs", "blocked_jobs", "waiting_gpus"];
        let counts = counts.map(|key| group[key].as_f64().expect("a number").to_string()).join(" ");
        let name = group[by.replace('-', "_")].as_str().expect("a name");
        format!("{name} {counts} {}/{}", group["free_gpus"], group["total_gpus"]).replace(" null/null", "")
    };
    groups.as_array().expect("rows").iter().map(row).collect()
}

fn get(cluster: &Cluster, path: &str) -> http::Response {
    http::send(&cluster.servers[0], &format!("GET {path} HTTP/1.1"), &[], "")
}

#[test]
fn totals_count_arrays_gangs_and_shares() {
    let mut site = Site::new();
    site.cluster.agent("more", &["--gpus", "sim:dgx1-v100", "--label", "rack=r2"]);
    let cluster = &site.cluster;
    cluster.until_ready(3);
    cluster.ares(&["tenant", "create", "lab", "--limit-gpus", "12"]).ok();
    cluster.ares(&["tenant", "create", "vision", "--parent", "lab", "--limit-gpus-per-user", "4"]).ok();
    cluster.ares(&["partition", "set", "main", "--default"]).ok();
    cluster.ares(&["partition", "set", "far", "--constraint", "rack=r2"]).ok();
    cluster.ares(&["license", "set", "solver", "1"]).ok();
    cluster.ares(&["priority", "create", "low", "--value", "0"]).ok();

    let gang = submit_as(cluster, "ann", "--tenant vision --nodes 2 --gpus-per-node 2");
    let share = submit_as(cluster, "bob", "--gpus 0.25 --nodelist more --partition far");
    let array = submit_as(cluster, "bob", "--gpus 1 --array 0-9%2 --nodelist gpus");
    let plain = submit_as(cluster, "cy", "--nodelist gpus --label partition=private");
    let tasks = [1, 2].map(|nth| (array.parse::<u64>().expect("an ID") + nth).to_string());
    for job in [&gang, &share, &plain, &tasks[0], &tasks[1]] {
        cluster.until_state(job, "RUNNING");
    }
    let over_limit = submit_as(cluster, "ann", "--tenant vision --gpus 3 --gpu-type v100");
    let held = submit_as(cluster, "cy", "--hold --nodes 2 --gpus-per-node 8 --priority-class low --device solver:1");

    assert_eq!(rows(cluster, "user", &[]), ["ann 1 4 1 0 3", "bob 3 2.25 8 8 8", "cy 1 0 1 1 16"]);
    assert_eq!(rows(cluster, "tenant", &[]), ["vision 1 4 1 0 3", "default 4 2.25 9 9 24"]);
    assert_eq!(rows(cluster, "partition", &[]), ["main 4 6 10 9 27 9/16", "far 1 0.25 0 0 0 5/8"]);
    assert_eq!(rows(cluster, "gpu-type", &[]), ["v100 4 6.25 1 0 3 9/16", "any 0 0 9 9 24 9/16", "none 1 0 0 0 0"]);
    assert_eq!(rows(cluster, "user", &["-u", "bob", "--state", "running"]), ["bob 3 2.25 0 0 0"]);
    assert_eq!(rows(cluster, "user", &[&array, "--state", "pending"]), ["bob 0 0 8 8 8"]);

    let users = cluster.json(&["queue", "--by", "user"]);
    let limit = |tenant, per_user, limit: f64| json!({ "tenant": tenant, "rule": null, "per_user": per_user, "resource": "GPUS", "gpu_type": null, "used": 4.0, "limit": limit });
    assert_eq!(users[0]["limits"], json!([limit("vision", true, 4.0), limit("lab", false, 12.0)]));
    assert_eq!(users[1]["longest_wait_ms"], Value::Null, "only blocked jobs wait");
    let waited_ms = || cluster.json(&["queue", "--by", "user"])[0]["longest_wait_ms"].as_u64().expect("a wait");
    let before_ms = waited_ms();
    cluster.until("the wait grows", |_| waited_ms() > before_ms);
    for options in [["--state", "failed"], ["--limit", "3"], ["--me", &format!("{array}_3")]] {
        cluster.ares(&[&["queue", "--by", "user"], &options[..]].concat()).code(2);
    }

    let over_http: Value =
        serde_json::from_str(&get(cluster, "/v1/queue?by=gpu-type").expect_status(200).body).unwrap();
    assert_eq!((&over_http["groups"][0]["held_gpus"], &over_http["total"]["waiting_jobs"]), (&json!(6.25), &json!(10)));
    get(cluster, "/v1/queue?by=name").expect_status(400);
    assert!(get(cluster, "/queue?by=user").expect_status(200).body.contains("4/4 GPUs per user in vision"));
    assert!(!get(cluster, "/queue?by=partition").expect_status(200).body.contains("private"));

    nodes_show_their_jobs_and_measurements(&site, &gang, &share);
    let rest = format!("{array}_[2-9%2]");
    let running_tasks = [0, 1].map(|index| format!("{array}_{index}"));
    slurm_filters_select(&site, "-t R", &[&gang, &share, &running_tasks[0], &running_tasks[1], &plain]);
    slurm_filters_select(&site, "-t PD", &[&rest, &over_limit, &held]);
    slurm_filters_select(&site, "-w more", &[&gang, &share]);
    slurm_filters_select(&site, "-A vision", &[&gang, &over_limit]);
    slurm_filters_select(&site, "-p far", &[&share]);
    slurm_filters_select(&site, "-p main -q normal -u ann,cy", &[&gang, &plain, &over_limit]);
    slurm_filters_select(&site, "-q low", &[&held]);
    slurm_filters_select(&site, "-L solver", &[&held]);
    replicas_send_only_matching_jobs(cluster, &plain, &held);

    site.cluster.kill_agent("more");
    site.cluster.until("a silent node has no measurements", |cluster| {
        cluster.json(&["nodes", "more"])[0]["measured"].is_null()
    });
    assert_eq!(site.out(&["sinfo", "-h", "-p", "far", "-o", "%e %O"]), "N/A N/A");
    assert_eq!(rows(&site.cluster, "partition", &[])[1], "far 1 0.25 0 0 0 0/8");
}

fn nodes_show_their_jobs_and_measurements(site: &Site, gang: &str, share: &str) {
    let cluster = &site.cluster;
    let node = &cluster.json(&["nodes", "more"])[0];
    let job =
        |id: &str, user, gpus: f64| json!({ "job": id.parse::<u64>().expect("an ID"), "user": user, "gpus": gpus });
    let mut jobs = node["jobs"].as_array().expect("jobs").clone();
    jobs.sort_by_key(|job| job["job"].as_u64());
    assert_eq!(jobs, [job(gang, "ann", 2.0), job(share, "bob", 0.25)]);
    let meminfo = std::fs::read_to_string("/proc/meminfo").expect("Linux");
    let total_mib =
        meminfo.split_whitespace().nth(1).and_then(|kib| kib.parse::<u64>().ok()).expect("MemTotal") / 1_024;
    assert_eq!(node["measured"]["mem_total_mib"], total_mib);
    let free_mib: u64 = site.out(&["sinfo", "-h", "-p", "far", "-o", "%e"]).parse().expect("a number");
    assert!((1..total_mib).contains(&free_mib), "{free_mib} of {total_mib}");
    cluster
        .ares(&["nodes", "--usage"])
        .ok()
        .shows(&["2.25/8", &format!("ann (2 GPUs): {gang}; bob (0.25 GPU): {share}")]);
    assert!(get(cluster, "/machines").expect_status(200).body.contains("2.25/8"));
}

#[track_caller]
fn slurm_filters_select(site: &Site, filter: &str, expected: &[&String]) {
    let words: Vec<&str> = ["squeue", "-h", "-S", "i", "-o", "%i"].into_iter().chain(filter.split(' ')).collect();
    assert_eq!(site.out(&words).lines().collect::<Vec<_>>(), expected, "{filter}");
}

/// The Slurm commands filter again, so they would hide a filter that the replica ignores.
fn replicas_send_only_matching_jobs(cluster: &Cluster, plain: &str, held: &str) {
    let names = |name: &str| vec![name.to_owned()];
    let except_users = vec!["ann".to_owned(), "bob".to_owned()];
    let plain: u64 = plain.parse().expect("an ID");
    let held: u64 = held.parse().expect("an ID");
    for (filter, expected) in [
        (JobFilter { except_users, partitions: names("main"), ..Default::default() }, vec![plain, held]),
        (JobFilter { priority_classes: names("low"), ..Default::default() }, vec![held]),
        (JobFilter { devices: names("solver"), ..Default::default() }, vec![held]),
        (JobFilter { reservations: names("none"), ..Default::default() }, Vec::new()),
    ] {
        let jobs = cluster.observe(|observer| observer.jobs(filter.clone()));
        assert_eq!(jobs.iter().map(|job| job.id).collect::<Vec<_>>(), expected, "{filter:?}");
    }
}
