//! An operator's act has rank and a reason, through the CLI, the Slurm commands and HTTP.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;

use serde_json::{Value, json};

use super::authentication::token;
use crate::api::http::ask_with;
use crate::harness::{Cluster, Ran, run};

/// A user of a secure cluster.
struct Caller<'a> {
    cluster: &'a Cluster,
    token: String,
}

impl<'a> Caller<'a> {
    fn new(cluster: &'a Cluster, name: &str, role: &str) -> Self {
        cluster.ares(&["people", "set", name, role]).ok();
        let token = match role {
            "user" => token(cluster, name),
            _ => cluster.ares(&["token", "create", "--user", name, "--role", role, "--expires", "1h"]).ok().out,
        };
        Self { cluster, token: token.trim_end().to_owned() }
    }

    fn program(&self, name: &str, args: &[&str]) -> Ran {
        let mut command = self.cluster.command(args);
        command.arg0(name).env("ARES_TOKEN", &self.token);
        run(command)
    }

    fn ares(&self, args: &[&str]) -> Ran {
        self.program("ares", args)
    }

    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.ares(&[args, &["-o", "json"]].concat()).ok().out).expect("JSON")
    }

    fn submit(&self, options: &[&str]) -> String {
        self.ares(&[&["submit", "--begin", "now+1h"], options, &["--", "true"]].concat()).ok().out.trim_end().to_owned()
    }

    fn post(&self, job: &str, operation: &str, body: &Value, status: u16) {
        let headers = format!("Authorization: Bearer {}\r\n", self.token);
        ask_with(self.cluster, &format!("POST /v1/jobs/{job}/{operation}"), &headers, &body.to_string(), status);
    }

    #[track_caller]
    fn sees(&self, job: &str, reason: &str) {
        assert_eq!(self.json(&["show", job])["notes"][0]["reason"], reason);
        self.ares(&["show", job]).ok().shows(&[reason]);
        self.ares(&["why", job]).ok().shows(&[reason]);
    }
}

#[test]
fn an_operators_act_has_rank_and_a_reason() {
    let dir = tempfile::tempdir().expect("a directory");
    let mailer = dir.path().join("mail");
    fs::write(&mailer, "#!/bin/sh\ncat >>\"$0.sent\"\n").expect("a file");
    fs::set_permissions(&mailer, fs::Permissions::from_mode(0o755)).expect("it is ours");
    let cluster = Cluster::founded(&["--bootstrap", "--secure", "--mail-program", &mailer.display().to_string()]);
    let [oscar, alice, bob] = [("oscar", "operator"), ("alice", "user"), ("bob", "user")]
        .map(|(name, role)| Caller::new(&cluster, name, role));
    every_verb_takes_a_reason(&oscar, &alice, &bob);
    only_an_operator_releases_an_operators_hold(&oscar, &alice);
    a_filter_leaves_other_reasons_alone(&oscar, &bob);
    only_an_operator_pushes(&oscar, &alice);

    // Without a token, the founder's client begins in plaintext.
    let job = alice.submit(&[]);
    let mut hold = cluster.command(&["hold", &job]);
    hold.arg0("scontrol").env_remove("ARES_TOKEN").env_remove("ARES_CA");
    run(hold).ok();
    alice.ares(&["release", &job]).refused(4, &["ROLE_NEEDED"]);

    let job = alice.submit(&["--mail-type", "END"]);
    for verb in ["hold", "requeue", "cancel"] {
        let reason = format!("the {verb} was needed");
        oscar.ares(&[verb, &job, "--reason", &reason]).ok();
        let sent = || fs::read_to_string(mailer.with_extension("sent")).unwrap_or_default();
        cluster.until("a mail has the reason", |_| sent().contains(&reason));
    }
}

fn every_verb_takes_a_reason(oscar: &Caller, alice: &Caller, bob: &Caller) {
    for (verb, tasks) in [
        (&["cancel"][..], ""),
        (&["cancel"], "_1-2"),
        (&["cancel", "--signal", "KILL"], ""),
        (&["cancel", "--signal", "KILL"], "_1-2"),
        (&["hold"], ""),
        (&["hold"], "_1-2"),
        (&["requeue"], ""),
    ] {
        let job = alice.submit(if tasks.is_empty() { &[] } else { &["--array", "0-3"] });
        oscar.ares(&[verb, &[&format!("{job}{tasks}"), "--reason", "fills <the> disk"]].concat()).ok();
        let covered = if tasks.is_empty() { job } else { format!("{job}_1") };
        alice.sees(&covered, "fills <the> disk");
        for verb in ["show", "why"] {
            assert!(!bob.json(&[verb, &covered]).to_string().contains("disk"), "{verb} shows another user the reason");
        }
    }
    for (operation, status) in
        [("cancel", 204), ("cancel-tasks", 204), ("kill", 200), ("kill-tasks", 200), ("hold", 204), ("requeue", 204)]
    {
        let (mut body, is_array) = (json!({ "reason": "over HTTP" }), operation.ends_with("-tasks"));
        if is_array {
            body["indexes"] = json!([[1, 2]]);
        }
        let job = alice.submit(if is_array { &["--array", "0-3"] } else { &[] });
        oscar.post(&job, operation, &body, status);
        alice.sees(&job, "over HTTP");
    }
}

fn only_an_operator_releases_an_operators_hold(oscar: &Caller, alice: &Caller) {
    for (holder, program, args, binds) in [
        (oscar, "ares", &["hold", "--reason", "abuse"][..], true),
        (oscar, "scontrol", &["hold"], true),
        (oscar, "ares", &["hold"], false),
        (oscar, "scontrol", &["uhold"], false),
        (oscar, "scontrol", &["requeuehold"], false),
        (alice, "ares", &["hold", "--reason", "no data"], false),
        (alice, "scontrol", &["hold"], false),
    ] {
        let job = alice.submit(&[]);
        holder.program(program, &[args, &[&job]].concat()).ok();
        let listed = alice.program("squeue", &["-h", "-j", &job, "-o", "%r"]).ok().out;
        assert_eq!(listed.trim(), if binds { "JobHeldAdmin" } else { "JobHeldUser" }, "{args:?}");
        if binds {
            alice.ares(&["release", &job]).refused(4, &["ROLE_NEEDED"]);
            alice.program("scontrol", &["release", &job]).code(1);
            alice.post(&job, "release", &json!({}), 403);
        }
        let releaser = if binds { oscar } else { alice };
        releaser.ares(&["release", &job]).ok();
        assert_eq!(alice.json(&["show", &job])["reason_code"], "BEGIN_TIME");
    }
}

fn a_filter_leaves_other_reasons_alone(oscar: &Caller, bob: &Caller) {
    let jobs = [(); 3].map(|()| bob.submit(&[]));
    oscar.ares(&["hold", &jobs[1], "--reason", "crashes nodes"]).ok();
    oscar.ares(&["hold", "--user", "bob", "--reason", "storage repair"]).ok();
    oscar.ares(&["release", "--user", "bob"]).code(5).says(&["crashes nodes", "storage repair"]);
    oscar.ares(&["release", &jobs[0], &jobs[2]]).ok();
    assert_eq!(jobs.each_ref().map(|job| bob.json(&["show", job])["reason_code"] == "HELD"), [false, true, false]);
    oscar.ares(&["release", &jobs[1]]).ok().says(&["crashes nodes"]);
}

fn only_an_operator_pushes(oscar: &Caller, alice: &Caller) {
    let job = alice.submit(&[]);
    let top_by = |job: &str| alice.json(&["show", job])["top_by"].clone();
    alice.ares(&["update", &job, "--top"]).refused(4, &["ROLE_NEEDED"]);
    alice.program("scontrol", &["top", &job]).code(1);
    alice.post(&job, "update", &json!({ "top": true }), 403);
    assert_eq!(top_by(&job), Value::Null);

    oscar.ares(&["update", "--top", &job]).ok();
    assert_eq!(top_by(&job), "oscar");
    alice.ares(&["why", &job]).ok().shows(&["oscar"]);
    oscar.post(&job, "update", &json!({ "top": false }), 200);
    assert_eq!(top_by(&job), Value::Null);
    oscar.program("scontrol", &["top", &job]).ok();
    assert_eq!(top_by(&job), "oscar");
    alice.ares(&["cancel", &job]).ok();
    assert_eq!(top_by(alice.ares(&["resubmit", &job]).ok().out.trim_end()), Value::Null);
}

#[test]
fn a_running_jobs_log_has_the_reason_and_a_range_of_nodes_keeps_other_reasons() {
    let mut cluster = Cluster::with_nodes();
    for verb in [&["cancel"][..], &["cancel", "--signal", "KILL"], &["hold"], &["requeue"]] {
        let job = cluster.submit(&[], "echo begun; exec sleep 600");
        let log = |cluster: &Cluster| cluster.ares(&["logs", &job, "--attempt", "1"]).out;
        cluster.until("it runs", |cluster| log(cluster).contains("begun"));
        cluster.ares(&[verb, &[&job, "--reason", "fills the disk"]].concat()).ok();
        cluster.until("the log has the reason", |cluster| log(cluster).contains("fills the disk"));
        cluster.ares(&["cancel", &job]);
    }

    cluster.agent("spare", &[]);
    cluster.until_ready(3);
    let (all, reasons) = ("cores,gpus,spare", || {
        let mut nodes = cluster.nodes();
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        nodes.into_iter().map(|node| node.drain_reason.unwrap_or_default()).collect::<Vec<_>>()
    });
    cluster.ares(&["node", "drain", "gpus", "--reason", "bad fan"]).ok();
    for options in [&[][..], &["--evict-after", "1h"]] {
        cluster.ares(&[&["node", "drain", all, "--reason", "driver"], options].concat()).ok().says(&["bad fan"]);
        assert_eq!(reasons(), ["driver", "bad fan", "driver"]);
    }
    cluster.ares(&["node", "resume", all]).code(5).says(&["bad fan", "driver"]);
    assert_eq!(reasons(), ["driver", "bad fan", "driver"]);
    cluster.ares(&["node", "resume", "cores,spare"]).ok();
    cluster.ares(&["node", "resume", all]).ok().says(&["bad fan"]);
    assert_eq!(reasons(), ["", "bad fan", ""]);
    cluster.ares(&["node", "resume", "gpus"]).ok().says(&["bad fan"]);
    assert_eq!(reasons(), [""; 3]);

    cluster.ares(&["gpu", "quarantine", "gpus:0", "--reason", "slow"]).ok();
    cluster.ares(&["node", "resume", all, "--gpus"]).ok().says(&["slow"]);
    cluster.ares(&["gpu", "quarantine", "gpus:0", "--reason", "hot"]).ok().says(&["slow"]);
    cluster.ares(&["gpu", "release", "gpus:0"]).ok().says(&["hot"]);
}
