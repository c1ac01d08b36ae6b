//! The manual's site file for a lab, used as its users would.

use std::fs;

use serde_json::json;

use crate::harness::{Cluster, Ran};

fn lab_file() -> &'static str {
    let page = include_str!("../../../docs/admin/rules.md");
    page.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap()
}

fn site(cluster: &Cluster, args: &[&str], text: &str) -> Ran {
    fs::write(cluster.path("site.toml"), text).unwrap();
    cluster.ares(&[&["site"], args, &["site.toml"]].concat())
}

fn submit(cluster: &Cluster, options: &[&str]) -> Ran {
    cluster.ares(&[&["submit"], options, &["--", "sleep", "600"]].concat())
}

fn submitted(cluster: &Cluster, options: &[&str]) -> String {
    submit(cluster, options).ok().out.trim_end().to_owned()
}

#[test]
fn the_manuals_rules_bind_jobs_and_tell_their_users() {
    let cluster = Cluster::with_gpu_node();
    site(&cluster, &["apply"], lab_file()).ok();

    submit(&cluster, &["--priority-class", "debug", "--time-limit", "31m"])
        .code(2)
        .says(&["RULE_REFUSED", "rule debug"]);
    submit(&cluster, &["--priority-class", "debug", "--gpus", "3"]).says(&["NEVER_FITS", "debug"]);
    let first = submitted(&cluster, &["--priority-class", "debug", "--gpus", "2"]);
    let second = submitted(&cluster, &["--priority-class", "debug", "--gpus", "1"]);
    let regular = submitted(&cluster, &["--gpus", "1"]);
    for job in [&first, &regular] {
        cluster.until_state(job, "RUNNING");
    }

    let waiting = cluster.json(&["show", &second]);
    assert_eq!(waiting["reason_code"], "QUOTA");
    assert_eq!(waiting["limit_ms"], 30 * 60_000);
    assert_eq!(waiting["rules"], json!(["all", "debug", "share"]));
    let defaults = cluster.json(&["show", &regular])["defaults"].clone();
    assert_eq!(defaults[1], json!({ "key": "class", "value": "regular", "source": "rule all" }));
    let rules = cluster.json(&["rules"]);
    let debug = rules.as_array().unwrap().iter().find(|rule| rule["name"] == "debug").unwrap();
    assert_eq!(debug["usage"][0], json!({ "cap": "per-user", "key": "gpus", "tenant": null, "used": 2.0, "limit": 2 }));

    // The class's maximum gave the time limit, so another class gives another.
    let cancelled = submitted(&cluster, &["--priority-class", "debug", "--hold"]);
    cluster.ares(&["cancel", &cancelled]).ok();
    let again = cluster.ares(&["resubmit", &cancelled, "--priority-class", "spot"]).ok().out;
    assert_eq!(cluster.json(&["show", again.trim_end()])["limit_ms"], 4 * 3_600_000);
    let unlimited = submitted(&cluster, &["--time-limit=", "--hold"]);
    assert_eq!(cluster.json(&["show", &unlimited])["limit_ms"], 7 * 24 * 3_600_000);
    cluster.ares(&["update", &second, "--time-limit", "1h"]).says(&["RULE_REFUSED"]);
    cluster.ares(&["update", &second, "--priority-class", "regular"]).ok();
    cluster.until_state(&second, "RUNNING");
}

#[test]
fn a_file_replaces_all_rules_or_keeps_them() {
    let cluster = Cluster::start();
    let export = || cluster.ares(&["site", "export"]).ok().out;
    site(&cluster, &["apply"], lab_file()).ok();
    let exported = export();
    site(&cluster, &["diff"], &exported).ok();

    for (valid, invalid) in
        [("\"..30m\"", "\"..30\""), ("class = \"spot\" }", "class = \"sopt\" }"), ("jobs = 1", "job = 1")]
    {
        let line = 1 + lab_file().lines().position(|line| line.contains(valid)).unwrap();
        site(&cluster, &["apply"], &lab_file().replace(valid, invalid)).code(2).says(&[&format!("line {line},")]);
    }
    site(&cluster, &["apply"], "[tenants.vision]\nmembers = [\"ann\", \"bob\"]\nweight = 2").ok();
    assert_eq!(export(), exported);

    let held = submitted(&cluster, &["--hold"]);
    let stricter = "[rules.short]\nrequire = { time-limit = \"..1h\" }";
    site(&cluster, &["apply"], stricter).ok().says(&[&format!("ares update {held} --time-limit 1h")]);
    assert_eq!(cluster.ares(&["rules", "-o", "name"]).ok().out, "short\n");
    site(&cluster, &["apply"], "[rules]").ok();
    assert_eq!(cluster.json(&["rules"]), json!([]));
}

#[test]
fn a_job_is_warned_of_the_gpus_that_it_blocks_and_charged_for_them() {
    let cluster = Cluster::with_gpu_node();
    let node = cluster.json(&["nodes"])[0].clone();
    let half_of_the_cores = (node["cores"].as_u64().unwrap() / 2).to_string();
    assert_eq!(submit(&cluster, &["--gpus", "1", "--hold"]).ok().err.matches("counts as").count(), 0);

    let greedy = submit(&cluster, &["--gpus", "1", "--cores", &half_of_the_cores]).ok().says(&["counts as 4 GPUs"]);
    let job = greedy.out.trim_end();
    cluster.until_state(job, "RUNNING");
    assert_eq!(cluster.json(&["show", job])["charged_gpus"], 4.0);
}
