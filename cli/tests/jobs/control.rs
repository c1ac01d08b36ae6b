//! What a person and an operator do to jobs and nodes of a real cluster, and what comes of it.

use crate::harness::Cluster;
use rustix::process::{Signal, kill_process};

/// Short scheduling cycles cover only the front of such a queue; it takes a long one to reach its end.
#[test]
fn the_highest_and_lowest_priority_jobs_of_a_long_queue_both_start() {
    let cluster = Cluster::with_nodes();
    cluster.ares(&["bench", "submit", "--no-check", "--clients", "2", "--batch", "500", "--jobs", "5000"]).ok();
    // Behind that load the reply can be slow, which the command reports on stderr.
    let submit = |options: &[&str]| {
        cluster.ares(&[&["submit"], options, &["--", "true"]].concat()).ok().out.trim_end().to_owned()
    };
    let first = submit(&["--priority", "1", "--array", "0-99999%2"]);
    cluster.until("the first tasks have ended", |cluster| {
        cluster.json(&["show", &format!("{first}_3")])["state"] == "SUCCEEDED"
    });
    let behind = || cluster.until_state(&submit(&["--priority=-1"]), "SUCCEEDED");
    behind();
    cluster.ares(&["cancel", &first]).ok();
    behind();
}

#[test]
fn control_commands_change_jobs_and_nodes() {
    let mut cluster = Cluster::with_nodes();
    holds(&cluster);
    requeue(&cluster);
    drain(&cluster);
    times(&cluster);
    parents(&cluster);
    tenants(&cluster);
    priorities(&cluster);
    order(&cluster);
    policy(&cluster);
    bounds(&cluster);
    another_limit(&cluster);
    rotation(&cluster);
    removal(&mut cluster);
}

/// A node that is gone for good is listed no more.
fn removal(cluster: &mut Cluster) {
    cluster.ares(&["node", "remove", "cores"]).refused(5, &["the agent of cores is running: stop it first"]);
    cluster.kill_agent("cores");
    cluster.until("its stream has ended", |cluster| {
        cluster.ares(&["node", "remove", "cores"]).code(5).err.contains("s ago, and may come back: try again in")
    });
    cluster.until("it is silent", |cluster| cluster.nodes().iter().any(|node| node.state == "SILENT"));
    cluster.ares(&["nodes"]).shows(&["SILENT"]);
    // Its last job has just ended, so the leader may not know whether that left files.
    cluster.ares(&["node", "confirm-dead", "cores"]).ok();
    cluster.ares(&["node", "remove", "cores"]).ok();
    assert_eq!(cluster.ares(&["nodes", "-o", "name"]).ok().out, "gpus\n");
    cluster.agent("cores", &[]);
    cluster.until("it is shown again", |cluster| cluster.ares(&["nodes"]).out.contains("removed by an operator"));
    cluster.ares(&["node", "resume", "cores"]).ok();
}

/// Daemons survive the signals that log rotation sends.
fn rotation(cluster: &Cluster) {
    let mut signalled = 0;
    for daemon in crate::harness::processes(cluster.path("").to_str().expect("plain")) {
        let line = std::fs::read_to_string(format!("/proc/{daemon}/cmdline")).unwrap_or_default();
        if ["server", "agent"].contains(&line.split('\0').nth(1).unwrap_or_default()) {
            signalled += 1;
            for signal in [Signal::HUP, Signal::USR1, Signal::USR2] {
                kill_process(daemon, signal).expect("it runs");
            }
        }
    }
    assert!(signalled >= 2, "a replica and an agent");
    let job = cluster.submit(&[], "true");
    cluster.ares(&["wait", &job]).ok();
    for daemon in ["r0", "gpus"] {
        let path = cluster.path(daemon);
        assert!(!crate::harness::processes(path.to_str().expect("plain")).is_empty(), "{daemon} runs on");
    }
}

fn tenants(cluster: &Cluster) {
    cluster
        .ares(&["tenant", "create", "lab", "--weight", "3", "--limit-gpus", "1"])
        .ok()
        .says(&["Tenant lab is created"]);
    cluster.ares(&["tenant", "create", "vision", "--parent", "lab", "--default-limit", "2h"]).ok();
    cluster.ares(&["tenant", "create", "vision"]).refused(5, &["CONFLICT", "exists already", "ares tenant set vision"]);
    cluster.ares(&["tenant", "set", "vision"]).ok().says(&["is unchanged", "ares help tenant set"]);
    cluster.ares(&["tenant", "set", "nobody", "--weight", "2"]).refused(3, &["TENANT_UNKNOWN", "lab"]);
    cluster.ares(&["tenant", "set", "lab", "--guarantee", "h100"]).refused(2, &["h100:8,a100:4"]);

    let much = cluster.ares(&["tenant", "set", "lab", "--guarantee", "v100:20"]).ok();
    much.says(&["guaranteed more GPUs than exist: 20 v100, of which the cluster has 8"]);
    cluster.ares(&["tenant", "set", "lab", "--guarantee", ""]).ok();

    for option in ["--guarantee", "--limit-types"] {
        cluster.ares(&["tenant", "set", "lab", option, "v100-32gb:2"]).refused(2, &["INVALID_SPEC"]);
    }
    let mistyped = cluster.ares(&["tenant", "set", "lab", "--limit-types", "v10:2"]).ok();
    mistyped.says(&["No node has GPUs of type v10"]);
    cluster.ares(&["tenant", "set", "lab", "--limit-types", ""]).ok();
    cluster.ares(&["tenant", "set", "lab", "--max-limit", "3h"]).ok();
    cluster.ares(&["tenant", "show", "lab"]).ok().shows(&["none, at most 3h"]);
    let long = ["submit", "--tenant", "vision", "--time-limit", "4h", "--", "true"];
    cluster.ares(&long).refused(2, &["--time-limit is 4 h, the limit of tenant \"lab\" is 3 h"]);

    let first = cluster.submit(&["--tenant", "vision", "--gpus", "1"], "exec sleep 600");
    cluster.until_state(&first, "RUNNING");
    assert_eq!(cluster.json(&["show", &first])["limit_ms"], 7_200_000);
    let second = cluster.submit(&["--tenant", "vision", "--gpus", "1"], "true");
    let wanted = "tenant \"lab\" uses 1 of its 1 GPUs, 1 more would pass the limit";
    assert_eq!(cluster.json(&["show", &second])["reason"], wanted);
    assert_eq!(cluster.json(&["tenant", "show", "lab"])["used_gpus"]["v100"], 1);
    cluster.ares(&["tenant", "list"]).ok().shows(&["default", "lab", "  vision", "1 v100", "1 GPUs"]);
    cluster.ares(&["tenant", "remove", "vision"]).refused(5, &["NOT_EMPTY", "2 jobs"]);
    cluster.ares(&["tenant", "set", "lab", "--limit-gpus", "none"]).ok();
    cluster.ares(&["wait", &second]).ok();
    cluster.ares(&["cancel", &first]).ok();
    cluster.ares(&["wait", &first]).code(130);
    let shares = cluster.json(&["report", "share"]);
    let lab = shares.as_array().and_then(|all| all.iter().find(|tenant| tenant["name"] == "lab")).expect("lab");
    assert!(lab["usage_gpu_ms"].as_u64() > Some(0) && lab["fair_ppm"] == 750_000, "{lab}");
    cluster.ares(&["report", "share"]).ok().shows(&["75.0 %"]).says(&["half-life of 7d"]);
    cluster.ares(&["tenant", "remove", "vision"]).ok();
    cluster.ares(&["submit", "--tenant", "vision", "--", "true"]).refused(3, &["TENANT_UNKNOWN"]);
}

fn priorities(cluster: &Cluster) {
    cluster.ares(&["priority", "create", "urgent", "--value", "100", "--tenants", "lab", "--preempts"]).ok();
    let job = cluster.submit(&["--tenant", "lab", "--priority-class", "urgent"], "true");
    let shown = cluster.json(&["show", &job]);
    assert_eq!((&shown["priority"], &shown["priority_class"]), (&100.into(), &"urgent".into()));
    cluster.ares(&["submit", "--priority-class", "urgent", "--", "true"]).refused(4, &["PRIORITY_DENIED", "default"]);
    cluster.ares(&["submit", "--priority-class", "none", "--", "true"]).refused(3, &["PRIORITY_UNKNOWN"]);
    cluster.ares(&["priority", "list"]).ok().shows(&["urgent", "100", "lab"]);
    cluster.ares(&["priority", "remove", "urgent"]).ok();
}

fn policy(cluster: &Cluster) {
    cluster.ares(&["policy", "show"]).ok().shows(&[
        "Order         fair",
        "Reservations  1 ",
        "Aged after    7d",
        "Lease         15m",
    ]);
    let set = ["policy", "set", "--order", "fifo", "--reservations", "2", "--aged-after", "never"];
    cluster.ares(&set).ok().says(&["The policy is changed."]).shows(&["fifo", "2 per GPU pool", "never"]);
    let json = cluster.json(&["policy", "show"]);
    assert_eq!((&json["order"], &json["aged_after_ms"]), (&"fifo".into(), &0.into()));
    cluster.ares(&["policy", "set"]).refused(2, &["nothing to change", "--aged-after"]);
    cluster.ares(&["policy", "set", "--order", "lifo"]).refused(2, &["order", "\"lifo\"; fair or fifo"]);
    cluster.ares(&["policy", "set", "--reservations", "65"]).refused(2, &["reservations is 65, the limit is 64"]);
    cluster.ares(&["policy", "set", "--order", "fair", "--reservations", "1", "--aged-after", "7d"]).ok();
}

/// Limits that operators impose on users.
fn bounds(cluster: &Cluster) {
    cluster.ares(&["tenant", "create", "small", "--max-pending-per-user", "1"]).ok();
    cluster.ares(&["tenant", "show", "small"]).ok().shows(&["no limit; 1 per user"]);
    let first = cluster.submit(&["--tenant", "small", "--hold"], "true");
    let wanted = ["QUOTA_PENDING", "has 1 jobs that wait in tenant \"small\"", "is 1", "--max-pending-per-user N"];
    cluster.ares(&["submit", "--tenant", "small", "--", "true"]).refused(6, &wanted);
    cluster.ares(&["cancel", &first]).ok();

    cluster.ares(&["policy", "set", "--default-priority-class", "normal"]).refused(3, &["PRIORITY_UNKNOWN"]);
    cluster.ares(&["priority", "create", "normal", "--value", "5", "--preemptible"]).ok();
    let set = ["policy", "set", "--default-priority-class", "normal", "--max-priority", "10", "--lease", "1h"];
    cluster.ares(&set).ok().shows(&["normal by default", "at most 10 without a class", "Lease         1h"]);
    let job = cluster.submit(&["--hold"], "true");
    let shown = cluster.json(&["show", &job]);
    assert_eq!((&shown["priority"], &shown["priority_class"]), (&5.into(), &"normal".into()));
    assert_eq!(cluster.json(&["get", &format!("/jobs/{job}")])[0]["value"]["lease_ttl_ms"], 3_600_000);
    cluster.ares(&["cancel", &job]).ok();
    cluster.ares(&["submit", "-p", "11", "--", "true"]).refused(4, &["PRIORITY_DENIED", "the limit without", "is 10"]);
    cluster.ares(&["priority", "remove", "normal"]).refused(5, &["CONFLICT"]);
    cluster.ares(&["policy", "set", "--lease", "1m"]).refused(2, &["--lease is 60 s, must be 2 min to 24 h"]);
    let back = ["policy", "set", "--default-priority-class", "", "--max-priority", "any", "--lease", "15m"];
    cluster.ares(&back).ok().shows(&["no class by default", "any number without a class"]);
}

/// A changed time limit applies to running processes.
fn another_limit(cluster: &Cluster) {
    let job = cluster.submit(&["--hold", "--retries", "0", "--time-limit", "1h"], "exec sleep 600");
    cluster.ares(&["update", &job, "--time-limit", "none"]).ok().says(&["has no time limit now"]);
    cluster.ares(&["release", &job]).ok();
    cluster.until_state(&job, "RUNNING");
    cluster
        .ares(&["update", &job, "-t", "4h"])
        .ok()
        .says(&[&format!("The time limit of job {job} is 4 h now, of which")]);
    cluster
        .ares(&["update", &job, "-t", "100000000000000000000"])
        .refused(2, &["--time-limit", "longer than ten years"]);
    cluster.ares(&["update", &job, "--image", "ubuntu"]).refused(2, &["for what can be changed"]);
    let passed =
        ["--time-limit is 1 ms, the job has run for ", "The limit counts from the start of the attempt; use -t +30m"];
    cluster.ares(&["update", &job, "-t", "1ms"]).refused(5, &passed);
    let meant = "there is no option --time. Did you mean --time-limit (-t)?";
    cluster.ares(&["update", &job, "--time", "1m"]).misused(&[meant]);
    cluster.ares(&["update", &job, "-t", "+1h"]).ok().says(&["is 5 h now"]);
    let ran_ms = cluster.json(&["show", &job])["run_ms"].as_u64().expect("it runs");
    cluster.ares(&["update", &job, "-t", &format!("{}ms", ran_ms + 5_000)]).ok();
    cluster.ares(&["wait", &job]).code(124);
    assert_eq!(cluster.json(&["show", &job])["state"], "TIMED_OUT");
    cluster.ares(&["update", &job, "-t", "1h"]).refused(5, &["ALREADY_ENDED"]);
}

/// Tenants take turns by their shares, and a guarantee goes before every borrower. No node has 64 GPUs.
fn order(cluster: &Cluster) {
    let wait = |tenant: &str| cluster.submit(&["--tenant", tenant, "--gpus", "64", "--wait-for-nodes"], "true");
    let lab = [wait("lab"), wait("lab"), wait("lab")];
    let other = wait("default");
    let queue = || -> Vec<String> {
        let names = cluster.ares(&["queue", "-o", "name"]).ok().out;
        names.lines().filter(|id| *id == other || lab.iter().any(|job| job == id)).map(str::to_owned).collect()
    };
    let place = |queue: &[String]| queue.iter().position(|id| *id == other).expect("it waits");
    let fair = queue();
    assert!(place(&fair) < 2, "{other} came last, and its tenant is owed the next turn: {fair:?}");
    cluster.ares(&["tenant", "set", "lab", "--guarantee", "v100:200"]).ok();
    let guaranteed = queue();
    assert_eq!(guaranteed, [&lab[..], std::slice::from_ref(&other)].concat());
    lab.iter().chain([&other]).for_each(|job| {
        cluster.ares(&["cancel", job]).ok();
    });
    cluster.ares(&["tenant", "set", "lab", "--guarantee", ""]).ok();
}

fn times(cluster: &Cluster) {
    let job = cluster.submit(&["--begin", "now+1h"], "true");
    let shown = cluster.json(&["show", &job]);
    assert!(shown["reason"].as_str().is_some_and(|reason| reason.starts_with("begins in ")), "{shown}");
    assert!(shown["begin"].is_string() && shown["state"] == "PENDING");
    cluster.ares(&["cancel", &job]).ok();
    let soon = cluster.submit(&["--begin", "now+1500ms"], "true");
    cluster.ares(&["wait", &soon]).ok();

    // On a busy machine the deadline may pass before the submission arrives.
    let mut late = String::new();
    cluster.until("a job with a close deadline is accepted", |cluster| {
        late = cluster
            .ares(&["submit", "--gpus", "64", "--wait-for-nodes", "--deadline", "now+1s", "--", "true"])
            .out
            .trim()
            .to_owned();
        !late.is_empty()
    });
    cluster.ares(&["wait", &late]).code(130).says(&["CANCELLED: it could no longer meet its deadline"]);
    let submit = |options: &[&str]| cluster.ares(&[&["submit"], options, &["--", "true"]].concat());
    submit(&["--deadline", "now+1h", "--time-limit", "2h"])
        .refused(2, &["DEADLINE_TOO_SOON", "with a time limit of 2 h the job ends at", "--deadline"]);
    submit(&["--begin", "soon"]).refused(2, &["--begin \"soon\" is not a valid time", "now+1h"]);
}

fn parents(cluster: &Cluster) {
    let parent = cluster.submit(&["--hold", "--retries", "0"], "exit 3");
    let good = cluster.submit(&["--after", &format!("afternotok:{parent}")], "true");
    let never = cluster.submit(&["--after", &format!("afterok:{parent},afterany:{good}")], "true");
    let shown = cluster.json(&["show", &never]);
    assert_eq!(shown["reason"], format!("waits for job {parent} (afterok) and 1 more"));
    cluster.ares(&["release", &parent]).ok();
    cluster.ares(&["wait", &good]).ok();
    cluster
        .ares(&["wait", &never])
        .code(1)
        .says(&[&format!("SKIPPED: job {parent} did not satisfy the --after afterok dependency")]);
    assert_eq!(cluster.json(&["show", &never])["result"]["parent"].to_string(), parent);
    cluster.ares(&["why", &never]).ok().shows(&[&format!("ares why {parent} shows how that job ended")]);
    let late = ["submit", "--after", &format!("afterok:{parent}"), "--", "true"];
    cluster.ares(&late).ok().says(&[&format!("SKIPPED: job {parent} did not satisfy the --after afterok dependency")]);
    cluster.ares(&["submit", "--after", "afterok:999", "--", "true"]).refused(3, &["DEPENDENCY_UNKNOWN", "job 999"]);
    cluster.ares(&["submit", "--after", "999", "--", "true"]).refused(2, &["--after \"999\"", "afterok:999"]);
}

fn holds(cluster: &Cluster) {
    let job = cluster.submit(&["--hold"], "true");
    assert_eq!(cluster.json(&["show", &job])["reason"], "on hold until it is released");
    cluster.ares(&["release", &job]).ok().says(&[&format!("Job {job} may start.")]);
    cluster.ares(&["wait", &job]).ok();
    cluster.ares(&["hold", &job]).refused(5, &["ALREADY_ENDED", "SUCCEEDED"]);
    cluster.ares(&["hold", "999"]).refused(3, &["there is no job 999"]);

    let running = cluster.submit(&["--retries", "0"], "exec sleep 600");
    cluster.until_state(&running, "RUNNING");
    assert_eq!(cluster.json(&["hold", &running])["held"][0].to_string(), running);
    assert_eq!(cluster.json(&["show", &running])["state"], "RUNNING");
    cluster.ares(&["requeue", &running]).ok();
    cluster.until_state(&running, "PENDING");
    let later = cluster.submit(&["--hold", "--begin", "now+3h"], "true");
    cluster.ares(&["release", &later]).ok().says(&[&format!("Job {later} may start at "), "(in "]);
    cluster.ares(&["cancel", &later]).ok();
    assert_eq!(cluster.json(&["get", &format!("/state/{running}")])[0]["value"]["holds"][0], "USER");
    cluster.ares(&["cancel", &running]).ok();
}

/// The same job, under a new token, without a burnt retry.
fn requeue(cluster: &Cluster) {
    let job = cluster.submit(&["--gpus", "1", "--retries", "0"], "exec sleep 600");
    cluster.until_state(&job, "RUNNING");
    let first = cluster.json(&["show", &job]);
    cluster.ares(&["requeue", &job]).ok().says(&["goes back to its place in the queue"]);
    cluster.until("the second attempt runs", |cluster| {
        let job = cluster.json(&["show", &job]);
        job["state"] == "RUNNING" && job["attempt"] == 2
    });
    let second = cluster.json(&["show", &job]);
    assert_eq!((&second["retries_used"], &second["attempts"][0]["verdict"]), (&0.into(), &"PREEMPTED".into()));
    assert_ne!(first["token"], second["token"]);
    cluster.ares(&["cancel", &job]).ok();
    cluster.ares(&["wait", &job]).code(130);
}

fn drain(cluster: &Cluster) {
    let job = cluster.submit(&["--gpus", "1"], "exec sleep 600");
    cluster.until_state(&job, "RUNNING");
    cluster.ares(&["node", "drain", "gpus", "--evict-after", "soon"]).refused(2, &["--evict-after \"soon\""]);
    cluster.ares(&["node", "drain", "gpus", "--reason", "new fans", "--evict-after", "0"]).ok();
    cluster.until_state(&job, "PENDING");
    let shown = cluster.json(&["show", &job]);
    let text = shown["attempts"][0]["text"].as_str().unwrap_or_default().to_owned();
    assert!(text.contains("gpus is out of service: new fans"), "{shown}");
    assert!(shown["reason"].as_str().is_some_and(|reason| reason.contains("out of service")), "{shown}");
    cluster.ares(&["node", "resume", "gpus"]).ok().says(&["accepts jobs again"]);
    cluster.until_state(&job, "RUNNING");
    cluster.ares(&["cancel", &job]).ok();
}
