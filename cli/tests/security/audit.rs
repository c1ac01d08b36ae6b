//! Who changed what, as operators read it and as a copy outside proves it.

use std::fs;

use crate::harness::{Cluster, run};

#[test]
fn audit_log_records_changes_and_refusals_and_verifies_against_a_copy() {
    let mut cluster = Cluster::start();
    cluster.join();
    cluster.ares(&["policy", "set", "--order", "fifo"]).ok();
    cluster.ares(&["policy", "set", "--lease", "2m"]).ok();
    cluster.ares(&["tenant", "create", "vision", "--limit-gpus", "8"]).ok();
    let expected = ["tester", "policy", "order fair -> fifo", "tenant vision", "created with limit-gpus 8"];
    cluster.ares(&["audit"]).ok().shows(&expected).shows(&["lease 15 min -> 2 min"]);

    let job = cluster.submit(&["--hold"], "true");
    let mut cancel = cluster.command(&["cancel", &job]);
    cancel.env("USER", "bob");
    run(cancel).refused(4, &["NOT_OWNER"]);
    // By a replica that does not lead.
    let mut invite = cluster.command(&["invite"]);
    invite.env("ARES_SERVER", &cluster.servers[1]);
    run(invite).refused(4, &["no join token was sent"]);
    cluster.until("both refusals and the second replica are told", |cluster| {
        let log = cluster.ares(&["audit"]).ok().out;
        ["refused: NOT_OWNER", "refused: JOIN_TOKEN_REFUSED", "joined from"].iter().all(|text| log.contains(text))
    });
    let of_bob = cluster.json(&["audit", "--user", "bob", "--since", "1h"]);
    assert_eq!((of_bob.as_array().map(Vec::len), &of_bob[0]["subject"]), (Some(1), &"call CancelJob".into()));
    cluster.ares(&["audit", "--since", "soon"]).misused(&["--since \"soon\" is not a valid time"]);

    let copy = cluster.ares(&["audit", "-o", "jsonl"]).ok().out;
    let verify = |name: &str, text: &str| {
        fs::write(cluster.path(name), text).expect("written");
        cluster.ares(&["audit", "--verify", name])
    };
    verify("copy", &copy).ok().shows(&["PASS: ", "match the cluster's"]);
    verify("changed", &copy.replace("-> fifo", "-> lifo")).refused(1, &["was changed"]);
    verify("empty", "").refused(1, &["contains no audit records", "ares audit -o jsonl"]);
    let newest = copy.lines().last().expect("a record");
    verify("other", &newest.replace("\"user\":\"", "\"user\":\"x")).refused(1, &["differs in the cluster"]);
    for replica in ["r0.log", "r1.log"] {
        cluster.ares(&["audit", "--verify", replica]).ok().shows(&["PASS: "]);
    }
    let hash = hex::encode(trust::hash(newest.as_bytes()));
    assert_eq!(cluster.json(&["cluster", "status"])[0]["audit_hash"], hash);
}

#[test]
fn a_refusal_during_a_leader_outage_is_audited_afterwards() {
    let mut cluster = Cluster::with_default_election_timeout(&["--bootstrap"]);
    cluster.join();
    let at_second = |cluster: &Cluster, command| cluster.ares(&["-s", &cluster.servers[1], command]);
    at_second(&cluster, "audit").ok();
    cluster.kill_replica(0);
    at_second(&cluster, "invite").refused(4, &["no join token was sent"]);
    // The outage outlasts the first attempt to write the record.
    std::thread::sleep(std::time::Duration::from_secs(2));
    cluster.restart_replica(0);
    cluster.until("it is recorded", |cluster| cluster.ares(&["audit"]).out.contains("refused: JOIN_TOKEN_REFUSED"));
}
