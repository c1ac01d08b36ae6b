//! Clusters of real processes that become partners, and lend each other jobs.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;

use serde_json::{Value, json};

use crate::harness::{Cluster, Ran, account};
use crate::security::accounts::with_users;
use crate::security::authentication;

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

/// Repeats a query until it prints all `texts`. Queries leave out a partner that responds too slowly.
fn until_shown(cluster: &Cluster, args: &[&str], texts: &[&str]) -> String {
    let mut out = String::new();
    cluster.until(&format!("{args:?} shows {texts:?}"), |cluster| {
        out = cluster.ares(args).ok().out;
        texts.iter().all(|text| out.contains(text))
    });
    out
}

#[test]
fn partner_clusters_see_each_other_and_keep_working_independently() {
    let (munich, mut berlin) = (Cluster::with_gpu_node(), Cluster::with_gpu_node());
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
    join(&Cluster::start(), &line, "tokyo").refused(4, &["was already used", "ares clusters invite"]);
    join(&Cluster::start(), &invite(&munich, "munich"), "berlin").refused(5, &["another partner", "another --name"]);
    berlin.ares(&["clusters", "set", "--name", "bonn"]).refused(5, &["leave them first"]);

    let runs = munich.submit(&["--gpus", "8"], "sleep 600");
    munich.until_state(&runs, "RUNNING");
    let waits = munich.submit(&["--gpus", "8"], "true");
    until_shown(&munich, &["why", &waits], &["Elsewhere  berlin: such a job, submitted there, would start now"]);
    let held = munich.submit(&["--gpus", "8", "--hold"], "true");
    assert_eq!(munich.json(&["why", &held])["elsewhere"], json!([]), "it does not wait for room");
    let theirs = berlin.submit(&["--gpus", "1", "-t", "1h", "--name", "theirs"], "sleep 600 # private");
    berlin.until_state(&theirs, "RUNNING");
    until_shown(&munich, &["why", &waits], &["berlin: such a job, submitted there, would start by"]);
    until_shown(&munich, &["queue", "--clusters"], &[&format!("berlin/{theirs}"), "theirs"]);
    let all = until_shown(&munich, &["queue", "--clusters", "-o", "json"], &["theirs"]);
    let all: Value = serde_json::from_str(&all).expect("JSON");
    assert!(all[3]["cluster"] == "berlin" && !all.to_string().contains("private"), "{all}");

    berlin.kill_replica(0);
    munich.until("berlin is silent", |munich| partner(munich)["state"] == "SILENT");
    munich.ares(&["clusters"]).ok().shows(&["?/8"]).says(&["ares clusters leave berlin"]);
    munich.ares(&["why", &waits]).ok().shows(&["berlin: it is silent"]);
    munich.ares(&["queue", "--clusters"]).ok().shows(&["RUNNING"]).says(&["Cannot list the jobs of berlin"]);
    munich.ares(&["cancel", &runs]).ok();
    munich.until_state(&waits, "SUCCEEDED");
    berlin.restart_replica(0);
    munich.until("berlin is heard again", |munich| partner(munich)["state"] == "OK");

    munich.ares(&["clusters", "leave", "berlin"]).ok().says(&["no longer partners"]);
    assert_eq!((partner(&munich), partner(&berlin)), (Value::Null, Value::Null));
    munich.ares(&["clusters", "leave", "berlin"]).refused(3, &["no partner"]);
    berlin.ares(&["audit"]).ok().shows(&["partner munich", "removed"]);
}

#[test]
fn secure_partners_track_each_others_replica_changes() {
    let secure = || Cluster::founded(&["--bootstrap", "--secure"]);
    let (mut munich, berlin) = (secure(), secure());
    let line = invite(&munich, "munich");
    join(&Cluster::start(), &line, "open").refused(5, &["partners must use the same mode"]);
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
    until_shown(&berlin, &["queue", "--clusters"], &[&format!("munich/{job}")]);
    assert_eq!(partner(&munich)["state"], "OK", "the new leader has asked");

    let ask = async |key: String| {
        let tls = trust::Tls::for_client(berlin.ca.parse().expect("a CA")).expect("a client");
        let client = proto::Client::new(berlin.servers.clone(), proto::Identity::default().trusting(Some(tls)));
        let proof = Some(proto::v1::PartnerProof { cluster_id: munich.id.clone(), key });
        client.glance(proto::v1::GlanceRequest { proof, list: None }).await.expect_err("it is not the key")
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    for key in [String::new(), "0".repeat(32)] {
        assert_eq!(runtime.block_on(ask(key)).reason(), "NOT_FOUND");
    }
}

/// berlin runs the jobs of munich.
fn lend_to(munich: &Cluster, berlin: &Cluster, user: &str) {
    join(berlin, &invite(munich, "munich"), "berlin").ok();
    admin(berlin, &["host", "munich", "--account", user]).ok().says(&["in tenant guests"]);
}

#[test]
fn a_lent_job_runs_on_the_partner_and_is_tracked_from_its_home_cluster() {
    let (munich, berlin) = (Cluster::with_nodes(), Cluster::with_nodes());
    munich.ares(&["submit", "--cluster", "berlin", "--", "true"]).refused(3, &["--cluster", "no such partner"]);
    munich.ares(&["submit", "--return-after", "1h", "--", "true"]).refused(2, &["Add --anywhere"]);
    munich.ares(&["submit", "--anywhere", "--return-after", "5s", "--", "true"]).refused(2, &["30s or more"]);
    munich.ares(&["submit", "--anywhere", "--nodelist", "gpus", "--", "true"]).refused(2, &["its own cluster alone"]);
    join(&berlin, &invite(&munich, "munich"), "berlin").ok();

    let script = "echo $ARES_HOME_JOB $ARES_FENCING_TOKEN $ARES_ATTEMPT $SEED; echo 42 >answer; [ $ARES_ATTEMPT = 2 ]";
    let job = munich.submit(&["--cluster", "berlin", "--gpus", "2", "-e", "SEED=7"], script);
    until_shown(&munich, &["why", &job], &["ELSEWHERE", "berlin: it runs no jobs of munich"]);
    admin(&berlin, &["host", "munich", "--account", "root"]).refused(2, &["not root"]);
    admin(&berlin, &["host", "munich", "--account", "guest"]).ok();
    munich.ares(&["wait", &job]).ok();
    let ended = munich.json(&["show", &job]);
    assert_eq!((&ended["attempt"], &ended["attempts"][1]["nodes"]), (&json!(2), &json!(["berlin/gpus"])), "{ended}");
    let token = ended["result"]["token"].as_str().expect("a token");
    munich.ares(&["logs", &job]).ok().shows(&[&format!("munich/{job} {token} 2 7")]);
    let fetched = munich.path("fetched");
    munich.ares(&["fetch", &job, "answer", "--to", &fetched.display().to_string()]).ok();
    assert_eq!(std::fs::read_to_string(fetched.join("answer")).ok().as_deref(), Some("42\n"));
    let guest = berlin.json(&["show", &format!("munich/{job}")]);
    assert_eq!((&guest["user"], &guest["tenant"]), (&json!("guest"), &json!("guests")));

    munich.ares(&["run", "--cluster", "berlin", "--", "sh", "-c", "echo there; exit 3"]).code(3).shows(&["there"]);
    munich.ares(&["run", "--cluster", "berlin", "--upload", "fetched", "--", "cat", "answer"]).ok().shows(&["42"]);
    let again = ["run", "--cluster", "berlin", "--retries", "2", "--", "sh", "-c", "echo try $ARES_ATTEMPT; exit 1"];
    assert_eq!(munich.ares(&again).code(1).out, "try 1\ntry 2\ntry 3\n");
    for (options, why) in [
        (["--region", "europe", "--gpus", "1"], "berlin: it is not in region europe"),
        (["--cluster", "berlin", "--gpus", "64"], "berlin: it has 8 such GPUs, the job needs 64"),
    ] {
        // The reason depends on a recent response from berlin.
        munich.until(why, |munich| {
            let waits = munich.ares(&[&["submit"], &options[..], &["--", "true"]].concat()).ok();
            let explanation = munich.ares(&["why", waits.out.trim()]).ok();
            munich.ares(&["cancel", waits.out.trim()]).ok();
            explanation.out.contains(why.trim_start_matches("berlin: "))
        });
    }
    berlin.ares(&["clusters", "set", "--price", "v10=1"]).ok().says(&["type v100 have no price"]);
    let array = munich.submit(&["--cluster", "berlin", "--array", "3-5"], "echo task $ARES_TASK_INDEX");
    munich.ares(&["logs", "-f", &array]).ok().shows(&["task 3", "task 4", "task 5"]);

    let long = munich.submit(&["--cluster", "berlin", "--gpus", "8"], "sleep 600");
    munich.until_state(&long, "RUNNING");
    munich.ares(&["show", &long]).ok().shows(&["to berlin since", "berlin/gpus: rank 0, 8 GPUs (#"]);
    munich.ares(&["exec", &long, "--", "true"]).refused(5, &["is lent to berlin"]);
    let behind = munich.submit(&["--cluster", "berlin", "--gpus", "8"], "true");
    munich.until("it waits in berlin", |munich| munich.json(&["show", &behind])["lent"]["id"].is_u64());
    until_shown(&munich, &["why", &behind], &["LENT", "berlin: it waits (GPUS_BUSY)"]);
    munich.ares(&["update", &behind, "--time-limit", "1h"]).refused(5, &["is lent to berlin"]);
    admin(&munich, &["write-off", "berlin"]).refused(5, &["responded", "--force"]);
    munich.ares(&["clusters", "leave", "berlin"]).ok().says(&["will end once the jobs already lent have finished"]);
    admin(&munich, &["host", "berlin", "--account", "guest"]).refused(5, &["is ending"]);
    munich.ares(&["cancel", &long]).ok();
    munich.until_state(&long, "CANCELLED");
    munich.until_state(&behind, "SUCCEEDED");
    berlin.until("the partnership has ended", |berlin| partner(berlin).is_null());

    let history = munich.path("history").display().to_string();
    munich.ares(&["history", "export", &history]).ok();
    munich.ares(&["verify", "--history", &history]).ok();
}

#[test]
fn jobs_spill_to_a_partner_when_full_and_return_when_it_is_written_off() {
    let (munich, mut berlin) = (Cluster::with_nodes(), Cluster::with_nodes());
    lend_to(&munich, &berlin, "guest");
    let fits = munich.submit(&["--anywhere", "--gpus", "8", "-t", "5m"], "sleep 600");
    munich.until_state(&fits, "RUNNING");
    assert_eq!(munich.json(&["show", &fits])["lent"], Value::Null, "it starts at home");
    let small_gain = munich.submit(&["--anywhere", "--gpus", "4", "-t", "1m"], "true");
    until_shown(&munich, &["why", &small_gain], &["berlin: it would start now", "10 min"]);
    let later = munich.submit(&["--cluster", "berlin"], "true");
    munich.ares(&["wait", &later]).ok();
    assert_eq!(munich.json(&["show", &small_gain])["state"], "PENDING", "five minutes are no gain");

    munich.ares(&["update", &fits, "--time-limit", "2h"]).ok();
    munich.ares(&["wait", &small_gain]).ok();
    let away = munich.submit(&["--anywhere", "--gpus", "8"], "sleep 600");
    munich.until_state(&away, "RUNNING");
    let lent = munich.json(&["show", &away]);
    assert_eq!(lent["lent"]["cluster"], "berlin");

    berlin.kill_replica(0);
    munich.ares(&["cancel", &fits]).ok();
    munich.ares(&["clusters", "write-off", "berlin", "--force"]).says(&["join token"]);
    admin(&munich, &["write-off", "berlin", "--force"]).ok().says(&[&format!("Recalled: job {away}")]);
    munich.until("it runs at home", |munich| munich.json(&["show", &away])["placement"][0]["node"] == "gpus");
    let token = |job: &Value| job["token"].as_str().and_then(|token| token.parse::<u64>().ok());
    assert!(token(&munich.json(&["show", &away])) > token(&lent), "the older attempt is fenced");
    berlin.restart_replica(0);
    berlin.until_state(&lent["lent"]["id"].to_string(), "CANCELLED");
    munich.ares(&["cancel", &away]).ok();
    munich.until_state(&away, "CANCELLED");
    let history = munich.path("history").display().to_string();
    munich.ares(&["history", "export", &history]).ok();
    munich.ares(&["verify", "--history", &history]).ok();
}

#[test]
fn a_secure_partner_runs_guest_jobs_under_its_account_and_relays_their_output() {
    match account().as_str() {
        // No guest runs as root.
        "root" => with_users(|_| guests_run_as("alice")),
        user => guests_run_as(user),
    }
}

fn guests_control_only_themselves(munich: &Cluster, berlin: &Cluster) {
    let other = munich.submit(&["--cluster", "berlin", "-D", "/"], "exec sleep 600 # private");
    munich.until_state(&other, "RUNNING");
    let guest = berlin.json(&["show", &format!("munich/{other}")])["id"].to_string();
    let script = r#"try() { ares "$@" </dev/null >&2; printf '%s ' $?; }
        exec 2>/dev/null
        for job in $ARES_JOB_ID $0; do
            ares show $job -o json | grep -q private; printf '%s ' $?
            try logs $job; try exec $job -- true
        done
        try cancel $0; try submit -- true; try lock run data -- true"#;
    let ran = munich.ares(&["run", "--cluster", "berlin", "-D", "/", "--", "sh", "-c", script, &guest]).ok();
    assert_eq!(ran.out.trim(), "0 0 0 1 4 4 4 4 0");
    munich.ares(&["cancel", &other]).ok();
}

fn guests_run_as(user: &str) {
    let secure = || Cluster::founded(&["--bootstrap", "--secure"]);
    let (munich, mut berlin) = (secure(), secure());
    std::fs::set_permissions(berlin.path(""), Permissions::from_mode(0o755)).expect("it is ours");
    berlin.agent("n1", &["--gpus", "sim:dgx1-v100"]);
    lend_to(&munich, &berlin, "no-such-account");
    let job = munich.submit(&["--cluster", "berlin"], "true");
    munich.until("its attempt is refused", |munich| {
        munich.json(&["show", &job])["attempts"][0]["text"].as_str().is_some_and(|it| it.contains("no-such-account"))
    });
    // Once its loan has gone back, a guest has only its own id.
    let guest = berlin.json(&["show", &format!("munich/{job}")])["id"].to_string();
    munich.ares(&["cancel", &job]).ok();
    munich.until_state(&job, "CANCELLED");
    berlin.ares(&["show", &guest]).ok().shows(&["the loan of munich/1 ended after attempt 1"]);
    admin(&berlin, &["host", "munich", "--account", user]).ok();
    let ran = munich.ares(&["run", "--cluster", "berlin", "-D", "/", "--", "id", "-un"]).ok();
    assert_eq!(ran.out.trim(), user);
    // Only a root agent issues passes.
    if account() == "root" {
        guests_control_only_themselves(&munich, &berlin);
    }

    let job = munich.json(&["show", "last"]);
    let token = job["result"]["token"].as_str().and_then(|token| token.parse().ok()).expect("a token");
    munich.ares(&["people", "set", "oscar", "operator"]).ok();
    let oscar: trust::AccessToken = authentication::token(&munich, "oscar").parse().expect("a token");
    let codes = async {
        let tls = trust::Tls::for_client(munich.ca.parse().expect("a CA")).expect("a client");
        let identity = proto::Identity::default().trusting(Some(tls)).holding(&oscar);
        let client = proto::Client::new(munich.servers.clone(), identity);
        let job_id = job["id"].as_u64().expect("an id");
        let mut updates = client.watch_job(proto::v1::WatchJobRequest::of(job_id, true)).await.expect("a watch");
        let permit = updates.message().await.expect("an update").expect("the job").permit;
        let address = proto::abroad::address(job_id, 0);
        let mut relay = proto::v1::agent_logs_client::AgentLogsClient::new(
            client.transport_to_agent(&address).expect("a transport"),
        );
        let mut read = async |permit: Option<proto::v1::Permit>| {
            let request = proto::v1::ReadLogRequest { token, permit, ..Default::default() };
            relay.read_log(request).await.err().map(|status| status.code())
        };
        let (missing, valid) = (read(None).await, read(permit.clone()).await);
        munich.ares(&["token", "revoke", "oscar"]).ok();
        [missing, valid, read(permit).await]
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let denied = Some(tonic::Code::PermissionDenied);
    assert_eq!(runtime.block_on(codes), [denied, None, denied]);
}

#[test]
fn a_task_on_a_partner_cluster_cannot_modify_the_partners_job_with_the_same_id() {
    let (munich, berlin) = (Cluster::start(), Cluster::with_nodes());
    let unrelated = berlin.submit(&["--hold"], "true");
    join(&berlin, &invite(&munich, "munich"), "berlin").ok();
    admin(&berlin, &["host", "munich", "--account", "guest"]).ok();
    let script = r#"id=$ARES_ARRAY_JOB_ID
        for call in "cancel $id" "cancel ${id}_0-1" "update $id --nice 1" "resubmit $id"; do
            ares $call; [ $? = 2 ] || exit 1
        done"#;
    let array = munich.submit(&["--cluster", "berlin", "--array", "0-1"], script);
    assert_eq!(array, unrelated);
    munich.ares(&["wait", &array]).ok();
    assert_eq!(berlin.json(&["show", &unrelated])["state"], "PENDING");
}
