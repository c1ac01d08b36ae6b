//! Who gets into a secure cluster after a restore.

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use serde_json::Value;
use test_cluster::http;

use super::authentication::token;
use crate::harness::{Cluster, Ran, account, ares, run, skipped};

const UNCONFIRMED: &str = "RESTORE_UNCONFIRMED";
const NOBODY: u32 = 65_534;

fn error_of(mut command: Command) -> Value {
    command.args(["-o", "json"]);
    let Ran { err, .. } = run(command);
    serde_json::from_str(err.lines().last().unwrap_or_default()).unwrap_or_default()
}

/// The listed roles and tokens as `KIND NAME USER ROLE`, and their code.
fn review(cluster: &Cluster) -> (Vec<String>, String) {
    let mut confirm = cluster.command(&["backup", "confirm", "-o", "json"]);
    // A saved token does not lock the replica's account out.
    confirm.env("ARES_TOKEN", format!("ares-t-{}{}", cluster.ca, "0".repeat(32)));
    let Ran { out, err, .. } = run(confirm).code(5);
    let rows: Vec<Value> = serde_json::from_str(&out).unwrap();
    let line = |row: &Value| ["kind", "name", "user", "role"].map(|key| row[key].as_str().unwrap()).join(" ");
    let error: Value = serde_json::from_str(&err).unwrap();
    (rows.iter().map(line).collect(), error["values"]["review_code"].as_str().unwrap().to_owned())
}

#[test]
fn a_restore_admits_users_only_once_an_admin_has_reviewed_them() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.agent("n1", &[]);
    cluster.until("n1 is ready", |cluster| cluster.ares(&["nodes"]).out.contains("READY"));
    for name in ["mallory", "nobody"] {
        cluster.ares(&["people", "set", name, "admin"]).ok();
    }
    let [alice, mallory] = ["alice", "mallory"].map(|user| token(&cluster, user));
    cluster.ares(&["service", "deploy", "chat", "--ready", "/", "--", "sleep", "600"]).ok();
    let caller = cluster.ares(&["service", "token", "create", "chat", "--name", "ci", "--expires", "1h"]).ok().out;
    let invitation = cluster.ares(&["invite", "--join-token", &cluster.token, "-o", "name"]).ok().out;
    let [dir, copy, new, key] = ["", "copy", "new", "r0/ca.key"].map(|name| cluster.path(name).display().to_string());
    let script = format!("echo started; cd '{dir}'; until [ -e go ]; do sleep 0.1; done; ares queue && touch admitted");
    let job = cluster.submit(&["--retries", "0"], &script);
    cluster.until("the job runs", |cluster| cluster.json(&["show", &job])["state"] == "RUNNING");
    let mut follow = cluster.command(&["logs", "-f", &job]);
    follow.env("ARES_TOKEN", token(&cluster, &account())).stdout(Stdio::piped());
    let mut follower = follow.spawn().unwrap();
    let mut output = BufReader::new(follower.stdout.take().unwrap()).lines();
    assert_eq!(output.next().unwrap().unwrap(), "started");
    cluster.ares(&["backup", "save", &copy, "--join-token", &cluster.token, "--ca-key", &key]).ok();
    let members = cluster.json(&["cluster", "members"]);
    cluster.kill_replica(0);

    let server = cluster.servers[0].clone();
    let addresses = ["--listen", &server, "--peer-listen", members[0]["peer"].as_str().unwrap()];
    run(ares(&[&["backup", "restore", &copy, "--dir", &new], &addresses[..]].concat())).ok();
    cluster.run_agent("restored", ares(&["server", "--dir", &new]));
    cluster.until("it answers", |cluster| cluster.ares(&["people"]).code == 0);
    let refusal_of = |token: &str| {
        let mut queue = cluster.command(&["queue"]);
        queue.env("ARES_TOKEN", token);
        error_of(queue)["code"].clone()
    };
    assert_eq!([refusal_of(&alice), refusal_of(&mallory)], [UNCONFIRMED; 2]);
    let url = test_cluster::data_dir::service_url(&cluster.path("new"));
    let proxy = url.split('/').nth(2).unwrap();
    let bearer = format!("Authorization: Bearer {}", caller.trim_end());
    let called = http::send(proxy, "GET /chat/ HTTP/1.1", &[&bearer], "").expect_status(401);
    assert!(called.body.contains(UNCONFIRMED), "{called:?}");
    let join = ares(&["join", &server, invitation.trim_end(), "--dir", &format!("{dir}/n2")]);
    run(join).code(4).says(&["INVITATION_REFUSED"]);
    std::fs::write(cluster.path("go"), "").unwrap();
    cluster.until("the running job is admitted", |cluster| cluster.path("admitted").exists());

    let (rows, stale_code) = review(&cluster);
    for row in ["default role   user", "role  mallory admin", "token mallory mallory admin", "service token chat/ci"] {
        assert!(rows.iter().any(|listed| listed.starts_with(row)), "no {row:?} in {rows:?}");
    }
    if rustix::process::geteuid().is_root() {
        let mut confirm = cluster.command(&["backup", "confirm", &stale_code]);
        confirm.uid(NOBODY).gid(NOBODY).env("HOME", "/nonexistent").current_dir("/");
        assert_eq!(error_of(confirm)["code"], UNCONFIRMED, "an admin of the backup cannot confirm it");
    } else {
        skipped("another account's confirmation needs root");
    }
    cluster.ares(&["people", "remove", "mallory"]).ok();
    cluster.ares(&["backup", "confirm", &stale_code]).code(5);
    assert_eq!(refusal_of(&alice), UNCONFIRMED);

    let (_, code) = review(&cluster);
    cluster.ares(&["backup", "confirm", &code]).ok();
    assert_eq!([refusal_of(&alice), refusal_of(&mallory)], [Value::Null, "LOGIN_NEEDED".into()]);
    cluster.ares(&["wait", &job]).ok();
    assert!(follower.wait().unwrap().success(), "a command that follows a job waits for the confirmation");
}
