//! Clusters of real processes that become partners.

use serde_json::{Value, json};

use crate::cluster::{Cluster, Ran};

fn admin(cluster: &Cluster, args: &[&str]) -> Ran {
    cluster.ares(&[&["clusters"], args, &["--join-token", &cluster.token]].concat())
}

/// The words behind `ares clusters` of the line that the cluster prints.
fn invite(cluster: &Cluster, name: &str) -> Vec<String> {
    let line = admin(cluster, &["invite", "--name", name]).ok().out;
    line.split_whitespace().skip(2).map(str::to_owned).collect()
}

fn join(cluster: &Cluster, line: &[String], name: &str) -> Ran {
    let words: Vec<&str> = line.iter().map(String::as_str).chain(["--name", name]).collect();
    admin(cluster, &words)
}

fn partner(cluster: &Cluster) -> Value {
    cluster.json(&["clusters"])[1].clone()
}

#[test]
fn partners_see_each_other_and_work_on_alone() {
    let (munich, mut berlin) = (Cluster::with_machines(), Cluster::with_machines());
    munich.ares(&["clusters"]).ok().shows(&["HERE", "8/8"]).says(&["no partner"]);
    munich.ares(&["clusters", "set"]).refused(2, &["--name NAME"]);
    admin(&munich, &["invite"]).refused(5, &["has no name", "--name"]);
    let line = invite(&munich, "munich");
    join(&munich, &line, "berlin").refused(5, &["in the other cluster"]);
    assert_eq!(munich.json(&["clusters"])[0]["name"], "munich", "a refused join renames no cluster");
    join(&berlin, &line, "munich").refused(5, &["both clusters have the name munich"]);
    join(&berlin, &line, "berlin").ok().says(&["munich and this cluster are partners"]);
    assert_eq!((&partner(&berlin)["name"], &partner(&berlin)["state"]), (&json!("munich"), &json!("OK")));
    assert_eq!(partner(&munich)["gpus"][0]["free"], 8);
    join(&Cluster::start(), &line, "tokyo").refused(4, &["was used", "ares clusters invite"]);
    join(&Cluster::start(), &invite(&munich, "munich"), "berlin").refused(5, &["another partner", "another --name"]);
    berlin.ares(&["clusters", "set", "--name", "bonn"]).refused(5, &["leave them first"]);

    let runs = munich.submit(&["--gpus", "8"], "sleep 600");
    munich.until_state(&runs, "RUNNING");
    let waits = munich.submit(&["--gpus", "8"], "true");
    munich.ares(&["why", &waits]).ok().shows(&["Elsewhere  berlin: such a job, submitted there, would start now"]);
    let held = munich.submit(&["--gpus", "8", "--hold"], "true");
    assert_eq!(munich.json(&["why", &held])["elsewhere"], json!([]), "it does not wait for room");
    let theirs = berlin.submit(&["--gpus", "1", "-t", "1h", "--name", "theirs"], "sleep 600 # private");
    berlin.until_state(&theirs, "RUNNING");
    munich.ares(&["why", &waits]).ok().shows(&["berlin: such a job, submitted there, would start by"]);
    munich.ares(&["queue", "--clusters"]).ok().shows(&[&format!("berlin/{theirs}"), "theirs"]);
    let all = munich.json(&["queue", "--clusters"]);
    assert!(all[3]["cluster"] == "berlin" && !all.to_string().contains("private"), "{all}");

    berlin.kill_replica(0);
    munich.until("berlin is silent", |munich| partner(munich)["state"] == "SILENT");
    munich.ares(&["clusters"]).ok().shows(&["?/8"]).says(&["ares clusters leave berlin"]);
    munich.ares(&["why", &waits]).ok().shows(&["berlin: it is silent"]);
    munich.ares(&["queue", "--clusters"]).ok().shows(&["RUNNING"]).says(&["jobs of berlin are missing"]);
    munich.ares(&["cancel", &runs]).ok();
    munich.until_state(&waits, "SUCCEEDED");
    berlin.restart_replica(0);
    munich.until("berlin is heard again", |munich| partner(munich)["state"] == "OK");

    munich.ares(&["clusters", "leave", "berlin"]).ok().says(&["partners no more"]);
    assert_eq!((partner(&munich), partner(&berlin)), (Value::Null, Value::Null));
    munich.ares(&["clusters", "leave", "berlin"]).refused(3, &["no partner"]);
    berlin.ares(&["audit"]).ok().shows(&["partner munich", "removed"]);
}

#[test]
fn secure_partners_follow_each_others_replicas() {
    let secure = || Cluster::founded(&["--bootstrap", "--secure"]);
    let (mut munich, berlin) = (secure(), secure());
    let line = invite(&munich, "munich");
    join(&Cluster::start(), &line, "open").refused(5, &["partners must be alike"]);
    let mut misled = line.clone();
    misled[2] = line[2].replace(&munich.ca, &berlin.ca);
    join(&berlin, &misled, "berlin").refused(5, &["the other cluster"]);
    assert_eq!(partner(&munich), Value::Null, "a cluster with another CA is not shown the secret");
    join(&berlin, &line, "berlin").ok();

    munich.join();
    munich.join();
    berlin
        .until("berlin knows all replicas", |berlin| partner(berlin)["addresses"].as_array().map(Vec::len) == Some(3));
    munich.kill_replica(0);
    let job = munich.ares(&["submit", "--hold", "--", "true"]).ok().out.trim().to_owned();
    berlin.until("berlin hears the new leader", |berlin| partner(berlin)["waiting_jobs"] == 1);
    berlin.ares(&["queue", "--clusters"]).ok().shows(&[&format!("munich/{job}")]);
    assert_eq!(partner(&munich)["state"], "OK", "the new leader has asked");

    let ask = async |key: String| {
        let tls = trust::Tls::of_client(berlin.ca.parse().expect("a CA")).expect("a client");
        let client = proto::Client::new(berlin.servers.clone(), proto::Identity::default().trusting(Some(tls)));
        let proof = Some(proto::v1::PartnerProof { cluster_id: munich.id.clone(), key });
        client.glance(proto::v1::GlanceRequest { proof, list: None }).await.expect_err("it is not the key")
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    for key in [String::new(), "0".repeat(32)] {
        assert_eq!(runtime.block_on(ask(key)).reason(), "NOT_FOUND");
    }
}
