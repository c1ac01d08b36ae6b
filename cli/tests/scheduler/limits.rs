//! Limits that users cannot get around, and what an operator learns when lowering one.

use std::fs;
use std::os::unix::process::CommandExt;

use serde_json::{Value, json};

use crate::api::http::{ask, ask_with};
use crate::harness::{Cluster, Ran, run};

/// The commands that the warnings suggest, without `ares`.
fn suggested(ran: &Ran) -> Vec<String> {
    ran.err.lines().filter_map(|line| Some(line.split_once(": ares ")?.1.to_owned())).collect()
}

#[test]
fn lowering_a_maximum_lists_the_waiting_jobs_with_a_command_that_makes_them_fit() {
    let cluster = Cluster::with_gpu_node();
    cluster.ares(&["tenant", "create", "lab"]).ok();
    cluster.ares(&["tenant", "create", "team", "--parent=lab"]).ok();
    let held = |options: &[&str]| cluster.submit(&[&["--hold"], options].concat(), "true");
    let large = ["--gpus=4", "--cores=8", "--mem=8GiB", "--time-limit=4h"];
    let job = held(&[&large[..], &["--tenant=team", "--priority=5", "--nice=-5"]].concat());
    let array = held(&["--tenant=team", "--array=0-3"]);
    held(&["--tenant=team", "--gpus=1", "--time-limit=10m"]);
    held(&large);

    for (change, fix) in [
        ("tenant set lab --max-limit=3h", format!("update {job} {array} --time-limit 3h")),
        ("tenant set lab --limit-gpus=3", format!("update {job} --gpus 3")),
        ("tenant set lab --limit-types=v100:2", format!("update {job} --gpus 2")),
        ("tenant set lab --limit-gpus-per-user=1", format!("update {job} --gpus 1")),
        ("tenant set lab --limit-cores=6", format!("update {job} --cores 6")),
        ("tenant set lab --limit-mem=4GiB", format!("update {job} --mem 4096MiB")),
        ("policy set --max-priority=5", format!("update {job} --nice 0")),
        ("policy set --max-priority=1", format!("update {job} --priority 1")),
    ] {
        let ares = |line: &str| cluster.ares(&line.split(' ').collect::<Vec<_>>()).ok();
        assert_eq!(suggested(&ares(change)), [fix.as_str()], "{change}");
        assert_eq!(suggested(&ares(change)), [""; 0], "{change} again");
        ares(&fix);
    }

    fs::write(cluster.path("site.toml"), "tenants.lab.max-limit = '2h'").unwrap();
    for verb in ["diff", "apply"] {
        let fix = format!("update {job} {array} --time-limit 2h");
        assert_eq!(suggested(&cluster.ares(&["site", verb, "site.toml"])), [fix], "{verb}");
    }
    let put = |path: &str, body: Value| -> Value {
        serde_json::from_str(&ask(&cluster, &format!("PUT /v1/{path}"), &body.to_string(), 200)).unwrap()
    };
    let changed = put("tenants/lab", json!({ "max_limit_ms": 3_600_000 }));
    assert_eq!(changed["exceeding_jobs"][0]["command"], format!("ares update {job} {array} --time-limit 1h"));
    assert_eq!(put("tenants/lab", changed).get("exceeding_jobs"), None);
    assert_eq!(put("policy", json!({ "max_priority": 0 }))["exceeding_jobs"][0]["count"], 1);
    assert_eq!(cluster.job(&job).spec.unwrap().limit_ms, 3 * 3_600_000, "only the suggested command shortens a job");

    let body = json!({ "command": ["true"], "hold": true, "nice": -1 }).to_string();
    assert!(serde_json::from_str::<Value>(&ask(&cluster, "POST /v1/jobs", &body, 201)).unwrap()["warning"].is_string());
}

#[test]
fn on_a_new_site_no_command_lets_a_user_jump_the_queue_or_leave_their_team() {
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let token = cluster.ares(&["token", "create", "--user=ann", "--expires=1h"]).ok().out;
    let ann = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        let mut command = cluster.command(&words[1..]);
        command.arg0(words[0]).env("ARES_TOKEN", token.trim());
        run(command)
    };
    cluster.ares(&["tenant", "create", "lab", "--members=ann"]).ok();
    cluster.ares(&["tenant", "create", "team", "--parent=lab", "--members=ann"]).ok();
    cluster.ares(&["tenant", "create", "other"]).ok();
    ann("ares submit --hold --tenant=lab --priority=1 -- true").code(4);
    ann("ares submit --hold -- true").code(4).says(&["lab, team"]);
    cluster.ares(&["tenant", "set", "lab", "--default-for=ann"]).ok();
    cluster.ares(&["policy", "set", "--max-priority=any"]).ok();
    let old = ann("ares submit --hold --nice=-5 -- true").ok().out.trim().to_owned();
    cluster.ares(&["policy", "set", "--max-priority=0"]).ok();

    let nice_of = |job: &str| cluster.json(&["show", job.trim()])["nice"].as_i64().unwrap_or(0);
    let own = cluster.submit(&["--hold", "--nice=-5", "--priority=9"], "true");
    assert_eq!(nice_of(&own), -5, "operators are exempt");
    cluster.ares(&["cancel", &old]).ok();
    let resubmit = format!("ares resubmit {old}");
    for line in ["ares submit --hold --nice=-5 -- true", "sbatch --parsable --hold --nice=-5 --wrap=true", &resubmit] {
        assert_eq!(nice_of(&ann(line).ok().says(&["nice -5 counts as 0"]).out), 0, "{line}");
    }
    let job = ann("ares submit --hold --tenant=team --nice=5 -- true").ok().out.trim().to_owned();
    for line in [format!("ares update {job} --nice=-5"), format!("scontrol update JobId={job} Nice=-5")] {
        ann(&line).ok().says(&["nice -5 counts as 0"]);
        assert_eq!(nice_of(&job), 0, "{line}");
    }

    cluster.ares(&["tenant", "set", "lab", "--members=-ann", "--default-for="]).ok();
    for tenant in ["lab", "default", "other"] {
        for line in [
            format!("ares submit --tenant={tenant} -- true"),
            format!("ares run --tenant={tenant} -- true"),
            format!("ares service deploy chat --tenant={tenant} --ready=/ -- true"),
            format!("sbatch --account={tenant} --wrap=true"),
            format!("ares update {job} --set-tenant={tenant}"),
            format!("scontrol update JobId={job} Account={tenant}"),
            resubmit.clone(),
        ] {
            let refused = ann(&line).says(&["not a member"]);
            assert!(refused.out.is_empty(), "{line}: {refused:?}");
        }
        let body = json!({ "command": ["true"], "tenant": tenant }).to_string();
        ask_with(&cluster, "POST /v1/jobs", &format!("Authorization: Bearer {}\r\n", token.trim()), &body, 403);
    }
    for line in ["ares submit --hold -- true", "sbatch --parsable --hold --wrap=true"] {
        assert_eq!(cluster.json(&["show", ann(line).ok().out.trim()])["tenant"], "team", "{line}");
    }
    cluster.ares(&["tenant", "set", "lab", "--members=*"]).ok();
    ann("ares submit --hold --tenant=lab -- true").ok();
    cluster.ares(&["tenant", "set", "lab", "--direct-members="]).code(2);
}
