//! Every `set` command changes only the settings that it is given.

use std::collections::BTreeSet;
use std::fs;

use serde_json::{Value, json};

use crate::api::http::ask;
use crate::harness::Cluster;

fn ares(cluster: &Cluster, line: &str) {
    cluster.ares(&Vec::from_iter(line.split(' '))).ok();
}

/// The location of each value that differs.
fn differences(before: &Value, after: &Value, at: &str) -> Vec<String> {
    let (Some(old), Some(new)) = (before.as_object(), after.as_object()) else {
        return if before == after { Vec::new() } else { vec![at.to_owned()] };
    };
    let keys: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    keys.into_iter().flat_map(|key| differences(&before[key], &after[key], &format!("{at}/{key}"))).collect()
}

/// A value of the site file as an option's argument.
fn argument(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(argument).collect::<Vec<_>>().join(","),
        Value::Object(counts) => counts.iter().map(|(name, n)| format!("{name}:{n}")).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

fn lab() -> Cluster {
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let lab = include_str!("lab.toml").replace("trace-collector", "# trace-collector");
    fs::write(cluster.path("site.toml"), lab).unwrap();
    ares(&cluster, "site apply site.toml");
    ares(&cluster, "priority set urgent --preemptible");
    cluster
}

#[test]
fn repeating_one_setting_of_an_object_changes_none() {
    let cluster = lab();
    let site = cluster.json(&["site", "export"]);
    for (command, table) in [
        ("policy set", "/policy"),
        ("tenant set vision", "/tenants/vision"),
        ("priority set urgent", "/priorities/urgent"),
        ("partition set short", "/partitions/short"),
    ] {
        for (key, value) in site.pointer(table).and_then(Value::as_object).unwrap() {
            ares(&cluster, &format!("{command} --{key}={}", argument(value)));
        }
        assert_eq!(differences(&site, &cluster.json(&["site", "export"]), ""), [""; 0], "{command}");
    }
}

#[test]
fn a_change_of_one_setting_leaves_the_others() {
    let mut cluster = lab();
    cluster.agent("n1", &["--gpus", "sim:dgx1-v100"]);
    cluster.until_ready(1);
    ares(&cluster, "reservation create r --all --duration=1h --tenants=vision --users=ann --requeue --reason=demo");
    let settings = || {
        let mut all = cluster.json(&["site", "export"]);
        all["reservation"] = cluster.json(&["reservation", "show", "r"]);
        all
    };
    for (command, changed) in [
        ("priority set urgent --value=7", "/priorities/urgent/value"),
        ("priority set urgent --preemptible=false", "/priorities/urgent/preemptible"),
        ("priority set urgent --tenants=*", "/priorities/urgent/tenants"),
        ("priority set urgent --preempts=false", "/priorities/urgent/preempts"),
        ("priority set urgent --across-tenants=false", "/priorities/urgent/across-tenants"),
        ("partition set short --owners=", "/partitions/short/owners"),
        ("partition set short --max-limit=2h", "/partitions/short/max-limit"),
        ("partition set short --default-limit=none", "/partitions/short/default-limit"),
        ("partition set short --default=false", "/partitions/short/default"),
        ("partition set short --constraint=", "/partitions/short/constraint"),
        ("partition set short --tenants=*", "/partitions/short/tenants"),
        ("tenant set vision --weight=9", "/tenants/vision/weight"),
        ("policy set --max-priority=any", "/policy/max-priority"),
        ("policy set --preempt-grace=none", "/policy/preempt-grace"),
        ("license set solver 5", "/licenses/solver"),
        ("people set ann operator", "/roles/ann"),
        ("reservation set r --reason=other", "/reservation/reason"),
        ("reservation set r --users=bob", "/reservation/users"),
    ] {
        let before = settings();
        ares(&cluster, command);
        assert_eq!(differences(&before, &settings(), ""), [changed], "{command}");
    }
    for (request, body, changed) in [
        ("PUT /v1/priorities/urgent", json!({ "value": 8 }), "/priorities/urgent/value"),
        ("PUT /v1/priorities/normal", json!({ "tenants": ["vision"] }), "/priorities/normal/tenants"),
        ("PUT /v1/tenants/vision", json!({ "weight": 2 }), "/tenants/vision/weight"),
        ("PUT /v1/policy", json!({ "preemptions": 2 }), "/policy/preemptions"),
        ("POST /v1/reservations/r/update", json!({ "requeue": false }), "/reservation/requeue"),
    ] {
        let before = settings();
        ask(&cluster, request, &body.to_string(), 200);
        assert_eq!(differences(&before, &settings(), ""), [changed], "{request}");
    }
    // What the site has allowed is spelled out, so that its file does not take it back.
    fs::write(cluster.path("site.toml"), cluster.ares(&["site", "export"]).ok().out).unwrap();
    ares(&cluster, "site diff site.toml");
}

#[test]
fn concurrent_changes_of_different_settings_all_count() {
    let cluster = lab();
    std::thread::scope(|scope| {
        for option in ["--max-limit=3h", "--default-limit=2m", "--constraint=a", "--tenants=vision", "--default=false"]
        {
            let mut command = cluster.command(&["partition", "set", "short", option]);
            scope.spawn(move || assert!(command.output().unwrap().status.success()));
        }
    });
    let expected = json!({ "max-limit": "3h", "default-limit": "2m", "constraint": "a", "tenants": ["vision"], "owners": ["research"] });
    assert_eq!(cluster.json(&["site", "export"])["partitions"]["short"], expected);
}
