//! Command output: data on stdout in every format, messages on stderr.

mod diagnosis;

use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;

use serde_json::Value;

use crate::harness::{Cluster, run};
use crate::jobs::interactive::Terminal;

#[test]
fn commands_print_the_expected_text_and_json_output() {
    let cluster = Cluster::with_nodes();
    let pair = placed_with_reasons(&cluster);
    queue_reasons(&cluster);
    impossible_jobs(&cluster);
    why_and_when(&cluster);
    names(&cluster);
    chosen_jobs(&cluster);
    logs_of_ranks_and_attempts(&cluster);
    followed_logs(&cluster);
    keyspace(&cluster);
    watches(&cluster);
    locks(&cluster);
    machines(&cluster);
    load_whose_jobs_end(&cluster);
    json_everywhere(&cluster, &pair);
    job_environment(&cluster);
    users(&cluster);
}

#[test]
fn control_characters_in_job_file_names_are_escaped_on_a_terminal() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    let script = "mkdir -m 700 out; cd out; touch key tool \"$1\"; chmod 600 key; chmod 6750 tool";
    let name = "a\u{1b}[1m\u{9b}b";
    let mut submit = cluster.command(&["submit", "--", "sh", "-c", script, "sh", name]);
    submit.env("ARES_START", "fresh");
    let job = run(submit).ok().out.trim().to_owned();
    cluster.until_state(&job, "SUCCEEDED");
    let shows = |args: &[&str], text: &str, code: i32| {
        let mut terminal = Terminal::start(cluster.command(args));
        terminal.shows(text);
        assert_eq!(terminal.code(), Some(code));
    };
    let (to, escaped) = (cluster.path("fetched"), r"a\u001b[1m\u009bb");
    let copy = ["fetch", &job, "out", "--to", to.to_str().expect("UTF-8")];
    shows(&copy, escaped, 0);
    std::fs::write(to.join("out").join(name), "edited").expect("a file");
    shows(&copy, r"a\u001b[1m\u009bb already exists", 5);
    shows(&["fetch", &job, "-o", "name"], escaped, 0);
    shows(&["fetch", &job, "-o", "json"], escaped, 0);
    shows(&["get", &format!("/jobs/{job}")], escaped, 0);
    // Scripts get the real name.
    cluster.ares(&["fetch", &job, "-o", "name"]).ok().shows(&[name]);
    let mode = |path: &str| to.join(path).metadata().expect("a copy").mode() & 0o7777;
    assert_eq!(["out", "out/key", "out/tool"].map(mode), [0o700, 0o600, 0o750]);
}

/// The benchmark cancels its jobs, and no acknowledged job is missing.
fn load_whose_jobs_end(cluster: &Cluster) {
    let report = cluster.json(&["bench", "submit", "--clients", "2", "--seconds", "1", "--live", "4"]);
    assert_eq!((&report["errors"], &report["first_error"]), (&0.into(), &Value::Null), "{report}");
    let (acknowledged, cancelled) = (report["acknowledged"].as_u64(), report["cancelled"].as_u64());
    assert!(acknowledged > Some(4) && cancelled >= acknowledged.map(|all| all - 4), "{report}");

    let namesake = cluster.submit(&["--hold", "--name", "bench"], "true");
    let ran = cluster.ares(&["bench", "submit", "--clients", "2", "--jobs", "6"]).ok().says(&["ares bench clean"]);
    assert_eq!(ran.err.contains("this client and the cluster are unoptimised"), cfg!(debug_assertions), "{ran:?}");
    assert_eq!(cluster.json(&["version"])["debug_build"], cfg!(debug_assertions));
    let with_a_dead_one = format!("127.0.0.1:1,{}", cluster.servers[0]);
    let ran =
        cluster.ares(&["bench", "submit", "--servers", &with_a_dead_one, "--clients", "2", "--jobs", "6"]).code(6);
    ran.shows(&["ops_per_s", "unchecked", &cluster.servers[0]]).says(&[
        "could not be checked on 127.0.0.1:1 (",
        "Connection refused",
        "ares bench clean",
    ]);
    cluster.ares(&["bench", "clean"]).ok().says(&["Cancelled "]);
    assert_eq!(cluster.ares(&["queue", "--name", "bench", "-o", "name"]).ok().out, format!("{namesake}\n"));
    cluster.ares(&["cancel", &namesake]).ok();
}

/// A pair of GPUs with the reason of the choice; returns the job, which goes on.
fn placed_with_reasons(cluster: &Cluster) -> String {
    let options = ["--gpus", "2", "--name", "pair", "--label", "team=vision", "--time-limit", "2h"];
    let job = cluster.submit(&options, "exec sleep 600");
    cluster.until_state(&job, "RUNNING");
    let shown = cluster.ares(&["show", &job]).ok().shows(&[
        "State      RUNNING",
        "Shape      1 node x 1 rank x 2 GPUs",
        "Labels     team=vision",
        "Limit      2h",
        "Placement  gpus: rank 0, 2 GPUs (#",
        "because",
        "40 GB/s predicted; the best pair on this node",
    ]);
    assert!(shown.err.is_empty());
    shown.shows(&["Started    2", "s so far", "Time left  "]);
    let job_json = cluster.json(&["show", &job]);
    assert!(job_json["started"].is_string() && job_json["run_ms"].is_u64(), "{job_json}");
    assert_eq!((&job_json["retries"], &job_json["kill_grace_ms"]), (&3.into(), &30_000.into()), "{job_json}");
    assert_eq!((&job_json["user"], &job_json["labels"]["team"]), (&crate::harness::USER.into(), &"vision".into()));
    assert_eq!(job_json["placement"][0]["gpus"].as_array().map(Vec::len), Some(2));
    assert!(job_json["placement_why"][0].as_str().is_some_and(|why| why.contains("NV2 pair")), "{job_json}");
    cluster.ares(&["topology", "gpus"]).ok().shows(&[&format!("job {job}"), "NV2", "NIC mlx5_0"]);
    job
}

fn queue_reasons(cluster: &Cluster) {
    let never = cluster.submit(&["--gpus", "64", "--wait-for-nodes"], "true");
    let later = cluster.submit(&["--gpus", "8"], "true");
    let queue = cluster.ares(&["queue"]).ok().shows(&[
        "JOB  NAME",
        "NODES / REASON",
        "needs 64 GPUs split evenly across nodes; no set of nodes fits such a split, 8 on one machine would fit",
        "needs 8 GPUs on one node; the best candidate, gpus, has 6 free",
    ]);
    assert!(queue.err.is_empty());
    let json = cluster.json(&["queue"]);
    let jobs = json.as_array().expect("a list");
    let waiting = jobs.iter().filter(|job| job["state"] == "PENDING");
    assert!(waiting.clone().count() == 2 && waiting.clone().all(|job| job["reason"].is_string()), "{json}");
    let lines = cluster.ares(&["queue", "-o", "jsonl", "--limit", "2"]).ok().out;
    assert!(lines.lines().count() == 2 && lines.lines().all(|line| serde_json::from_str::<Value>(line).is_ok()));
    cluster.ares(&["queue", "--limit", "1"]).ok().says(&["Showing the first 1 job; use --limit 10 for more."]);
    let cancelled = cluster.json(&["cancel", &never, &later]);
    assert_eq!(cancelled["cancelled"].as_array().map(Vec::len), Some(2));
    assert!(!cluster.ares(&["queue"]).ok().out.contains("64"), "an ended job is shown with --all alone");
    cluster.ares(&["queue", "--all"]).ok().shows(&["CANCELLED"]);
}

/// Jobs that the nodes can never run are refused, with the cause.
fn impossible_jobs(cluster: &Cluster) {
    let refused = |options: &[&str], why: &str| {
        cluster.ares(&[&["submit"], options, &["--", "true"]].concat()).refused(2, &[why, "--wait-for-nodes"]);
    };
    refused(&["--gpus", "1", "--gpu-type", "h200"], "needs h200 GPUs; the cluster has ");
    refused(&["--gpus", "9"], "needs 9 GPUs split evenly across nodes");
    refused(&["--nodes", "9", "--gpus-per-node", "1"], "9 nodes");
    refused(&["--array", "0-3", "--mem", "9000G"], "no node is large enough");
    refused(&["--hold", "--gpus", "1", "--constraint", "rack=r9"], "rack=r9");
    cluster.ares(&["run", "--gpus", "9", "--", "true"]).code(2).says(&["--wait-for-nodes"]);

    let held = cluster.ares(&["submit", "--hold", "--gpus", "1", "--", "true"]).ok().out.trim_end().to_owned();
    cluster.ares(&["update", &held, "--gpus", "9"]).refused(2, &["--wait-for-nodes"]);
    cluster.ares(&["update", &held, "--gpus", "9", "--wait-for-nodes"]).ok();
    cluster.ares(&["update", &held, "--wait-for-nodes=false"]).code(2);
    cluster.ares(&["update", &held, "--gpus", "1", "--wait-for-nodes=false"]).ok();
    cluster.ares(&["cancel", &held]).ok();
    cluster.ares(&["resubmit", &held, "--gpus", "9"]).code(2).says(&["--wait-for-nodes"]);

    let busy = cluster.ares(&["submit", "--gpus", "8", "--", "true"]).ok();
    assert!(busy.err.is_empty(), "it waits for others: {busy:?}");
    cluster.ares(&["cancel", busy.out.trim_end()]).ok();
}

/// Two of eight GPUs are taken for two hours.
fn why_and_when(cluster: &Cluster) {
    let whole = cluster.submit(&["--gpus", "8", "--time-limit", "1h"], "true");
    let expected = [
        &format!("Job {whole} waits: GPUS_BUSY."),
        "Reason     needs 8 GPUs on one node; the best candidate, gpus, has 6 free",
        "Do         wait, or request fewer",
        "Held by    job 1 (pair, ",
        "2 GPUs on gpus; ends by ",
        "Start      between now and ",
        "Sooner     --gpus 6: starts now",
    ];
    cluster.ares(&["why", &whole]).ok().shows(&expected);
    let json = cluster.json(&["why", &whole]);
    assert_eq!((&json["code"], &json["holders"][0]["job"]), (&"GPUS_BUSY".into(), &1.into()), "{json}");
    assert!(json["latest"].is_string() && json["changes"][0]["now"] == true, "{json}");
    assert_eq!(cluster.ares(&["why", &whole, "-o", "name"]).ok().out, "GPUS_BUSY\n");
    let queue = cluster.json(&["queue"]);
    let id: u64 = whole.parse().expect("a number");
    let row = queue.as_array().into_iter().flatten().find(|job| job["id"] == id).cloned();
    assert_eq!(row.map(|job| job["latest_start"].clone()), Some(json["latest"].clone()), "{queue}");

    // The free GPUs are held for the planned start: a job without a limit waits, but a short one would backfill.
    let kept = cluster.ares(&["submit", "--gpus", "1", "--dry-run", "--", "true"]).ok();
    kept.shows(&["It waits: RESERVED.", &format!("job {whole} (sh, "), "goes first", "Sooner     --time-limit "]);
    let short = ["submit", "--gpus", "1", "--time-limit", "30m", "--dry-run", "--", "true"];
    cluster.ares(&short).ok().shows(&["It would start now.", "Placement  gpus: rank 0, 1 GPU (#"]);
    let refused = ["submit", "--tenant", "nobody", "--dry-run", "--", "true"];
    cluster.ares(&refused).refused(3, &["TENANT_UNKNOWN"]);
    let ids =
        |queue: &Value| -> Vec<Value> { queue.as_array().into_iter().flatten().map(|job| job["id"].clone()).collect() };
    assert_eq!(ids(&cluster.json(&["queue"])), ids(&queue), "nothing was submitted");
    let reply = cluster.json(&["submit", "--gpus", "1", "--", "true"]);
    assert_eq!(reply["why"]["code"], "RESERVED", "{reply}");
    cluster.ares(&["cancel", &whole, &reply["id"].to_string()]).ok();
    cluster.ares(&["why", &whole]).ok().shows(&["is CANCELLED"]);
    cluster.ares(&["why", "1"]).ok().shows(&["Job 1 is RUNNING"]);
    cluster.ares(&["why", "999"]).refused(3, &["there is no job 999"]);
}

fn names(cluster: &Cluster) {
    let name = |args: &[&str]| cluster.ares(&[&["-o", "name"], args].concat()).ok().out;
    assert_eq!(name(&["nodes"]).lines().collect::<std::collections::BTreeSet<_>>(), ["cores", "gpus"].into());
    assert_eq!(name(&["queue"]), "1\n");
    assert_eq!(name(&["queue", "--me"]), "1\n");
    assert_eq!(name(&["queue", "-u", "ann"]), "");
    assert_eq!(name(&["show", "1"]), "1\n");
    assert_eq!(name(&["cluster", "status"]).trim(), cluster.servers[0]);
    let job = name(&["submit", "--", "true"]);
    assert!(job.trim().parse::<u64>().is_ok(), "{job}");
    cluster.ares(&["wait", job.trim()]).ok();
    assert_eq!(name(&["get", "/jobs/1"]), "/jobs/1\n");
}

/// Job 1 runs on `gpus` for at most two hours.
fn chosen_jobs(cluster: &Cluster) {
    let ids = |options: &[&str]| cluster.ares(&[&["queue", "-o", "name"], options].concat()).ok().out;
    for options in [
        &["--state", "running"] as &[&str],
        &["-n", "pa*"],
        &["-A", "default", "--node", "gpus"],
        &["--state", "R", "--me"],
    ] {
        assert_eq!(ids(options), "1\n", "{options:?}");
    }
    for options in [&["--state", "pending"] as &[&str], &["-n", "pa"], &["-A", "other"], &["--node", "cores"]] {
        assert_eq!(ids(options), "", "{options:?}");
    }
    let failed = cluster.submit(&["--retries", "0", "--name", "fails"], "exit 3");
    cluster.ares(&["wait", &failed]).code(3);
    for options in [&["--state", "failed", "-n", "fails"] as &[&str], &["--since", "1h", "-n", "fails"]] {
        assert_eq!(ids(options), format!("{failed}\n"), "{options:?}");
    }
    cluster.ares(&["queue", "--state", "busy"]).misused(&["\"busy\" is not a job state: use pending"]);
    cluster.ares(&["queue", "--since", "soon"]).refused(2, &["--since \"soon\" is not a valid time. For example, 7d"]);
    let none = "No pending or running jobs match; use --all to include finished jobs.";
    cluster.ares(&["queue", "-n", "fails"]).ok().says(&[none]);
    let all = cluster.ares(&["queue", "--all", "--long"]).ok();
    all.shows(&["GPU HOURS", "STARTED", "  by 2", "rank 0 exited with 3"]).says(&["Total: ", " GPU hours."]);
    let runs = cluster.json(&["queue", "--node", "gpus"]);
    assert!(runs[0]["started"].is_string() && runs[0]["run_ms"].is_u64(), "{runs}");
}

fn logs_of_ranks_and_attempts(cluster: &Cluster) {
    let gang = cluster.submit(&["--gpus", "2", "--ranks-per-node", "2"], "echo rank $RANK of $WORLD_SIZE");
    cluster.ares(&["wait", &gang]).ok();
    for rank in ["0", "1"] {
        let logs = cluster.ares(&["logs", &gang, "--rank", rank]).ok();
        assert_eq!(logs.out, format!("rank {rank} of 2\n"));
    }
    let none = format!("job {gang} has 2 rank(s), there is no rank 2");
    cluster.ares(&["logs", &gang, "-r", "2"]).refused(3, &[&none]);

    let twice = ["--retries", "1", "--retry-initial", "100ms"];
    let job = cluster.submit(&twice, "echo attempt $ARES_ATTEMPT; exit 3");
    cluster.ares(&["wait", &job]).code(3);
    assert_eq!(cluster.ares(&["logs", &job]).ok().out, "attempt 2\n");
    assert_eq!(cluster.ares(&["logs", &job, "--attempt", "1"]).ok().out, "attempt 1\n");
    assert_eq!(cluster.ares(&["logs", &job, "--tail", "2"]).ok().out, "2\n");
    cluster.ares(&["logs", &job]).ok().says(&["This is attempt 2 of 2."]);
    let otherwise = cluster.submit(&twice, "exit $ARES_ATTEMPT");
    let earlier = format!("Attempt 1 FAILED with exit code 1: ares logs {otherwise} --attempt 1 prints its output.");
    cluster.ares(&["wait", &otherwise]).code(2).says(&[&earlier]);
    cluster.ares(&["logs", &otherwise]).ok().says(&["This is attempt 2 of 2. ", &earlier]);
    let ended = [
        &format!("Job {job} is FAILED: "),
        "Ended      FAILED (attempt 2, ",
        "exit code 3",
        &format!("ares logs {job} -r 0 --attempt 1"),
    ];
    cluster.ares(&["why", &job]).ok().shows(&ended);
    let lines = cluster.submit(&[], "seq 30000");
    cluster.ares(&["wait", &lines]).ok();
    assert_eq!(cluster.ares(&["logs", &lines, "-n", "2"]).ok().out, "29999\n30000\n");
    assert_eq!(cluster.ares(&["logs", &lines, "-f", "-n", "29999"]).ok().out.lines().next(), Some("2"));
    assert_eq!(cluster.ares(&["logs", &lines, "-n", "40000"]).ok().out.lines().count(), 30_000);
    assert_eq!(cluster.ares(&["logs", &lines, "-n", "0"]).ok().out, "", "as tail does");
    cluster.ares(&["logs", &job, "--attempt", "7"]).refused(3, &["attempt 7 of job", "there is no record of attempt"]);
    cluster.ares(&["show", &job]).ok().shows(&[
        "Command    sh -c 'echo attempt $ARES_ATTEMPT; exit 3'",
        "Each rank  1 core, 1 GiB",
        "Limit      none",
        "Grace      30 s from SIGTERM to SIGKILL",
        "Retries    1, 1 used",
        "Started    2",
        "s; all 2 attempts ",
        "Tried      attempt 1 on ",
        "FAILED, exit code 3",
        "Result     FAILED",
    ]);

    let waiting = cluster.submit(&["--gpus", "64", "--wait-for-nodes"], "true");
    cluster.ares(&["logs", &waiting]).refused(3, &["has no output: it has not started, and is PENDING", "-f "]);
    cluster.ares(&["cancel", &waiting]).ok();
}

fn followed_logs(cluster: &Cluster) {
    let gate = cluster.path("gate");
    let script = format!("echo one; while [ ! -e '{}' ]; do sleep 0.05; done; echo two", gate.display());
    let job = cluster.submit(&[], &script);
    let mut child = cluster.command(&["logs", "-f", &job]).stdout(Stdio::piped()).spawn().expect("starts");
    let mut lines = BufReader::new(child.stdout.take().expect("piped")).lines();
    let mut next = || lines.next().map(|line| line.expect("text"));
    assert_eq!(next().as_deref(), Some("one"), "at once, while the job runs");
    std::fs::write(gate, "").expect("written");
    assert_eq!((next().as_deref(), next()), (Some("two"), None));
    assert!(child.wait().expect("it ends").success());
}

fn keyspace(cluster: &Cluster) {
    let one = cluster.ares(&["get", "/state/1"]).ok();
    let (key, value) = one.out.split_once('\n').expect("two lines");
    let value: Value = serde_json::from_str(value).expect("JSON");
    assert_eq!((key, value["state"].as_str()), ("/state/1", Some("RUNNING")));
    let keys = cluster.ares(&["get", "/state/", "--prefix", "--keys-only"]).ok().out;
    assert!(keys.lines().count() > 3 && keys.lines().all(|key| key.starts_with("/state/")), "{keys}");
    assert_eq!(
        cluster.ares(&["get", "/state/", "--prefix", "--keys-only", "--limit", "2"]).ok().out.lines().count(),
        2
    );
    let listed = cluster.json(&["get", "/leases/", "--prefix"]);
    assert_eq!(listed[0]["value"]["job_id"], 1, "the value is JSON, not text: {listed}");
    assert!(listed[0]["mod_revision"].is_u64() && listed[0]["version"].is_u64());
    for prefix in ["/jobs/", "/fencing/", "/topology/", "/results/"] {
        assert!(!cluster.json(&["get", prefix, "--prefix"]).as_array().expect("a list").is_empty(), "{prefix}");
    }
    assert_eq!(cluster.ares(&["get", "/nothing/", "--prefix"]).ok().out, "");
}

fn watches(cluster: &Cluster) {
    let seen = cluster.ares(&["watch", "/state/1", "--from", "1", "--count", "2"]).ok().out;
    assert!(seen.contains("PUT /state/1\n") && seen.contains("PENDING") && seen.contains("STARTING"), "{seen}");
    let lines = cluster.ares(&["watch", "/jobs/", "--prefix", "--from", "1", "--count", "2", "-o", "json"]).ok().out;
    let events: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let revisions: Vec<u64> = events.iter().map(|event| event["mod_revision"].as_u64().expect("a number")).collect();
    assert!(events[0]["key"] == "/jobs/1" && revisions[0] < revisions[1], "{events:?}");
    // From the revision behind the first: the second again, without a gap.
    let from = (revisions[0] + 1).to_string();
    let next = cluster.ares(&["watch", "/jobs/", "--prefix", "--from", &from, "--count", "1", "-o", "name"]).ok().out;
    assert_eq!(next.trim(), events[1]["key"].as_str().expect("text"));
}

fn locks(cluster: &Cluster) {
    let text = cluster.ares(&["lock", "acquire", "checkpoint"]).ok().out;
    let words: Vec<&str> = text.split_whitespace().collect();
    let ["session", session, "token", token] = words[..] else { panic!("{text}") };
    assert_eq!(cluster.ares(&["lock", "validate", "checkpoint", token]).ok().out, "held\n");
    let judged = cluster.json(&["lock", "validate", "checkpoint", token]);
    assert!(judged["held"] == true && judged["holder_token"] == token, "{judged}");
    assert_eq!(cluster.json(&["lock", "keep-alive", session])["ttl_ms"], 60_000);
    assert_eq!(cluster.json(&["lock", "release", "checkpoint", session])["released"], "checkpoint");
    cluster.ares(&["lock", "validate", "checkpoint", token]).code(5);
    let ran =
        cluster.ares(&["lock", "run", "checkpoint", "--", "sh", "-c", "echo $ARES_LOCK_NAME $ARES_LOCK_TOKEN"]).ok();
    let newer: u64 = ran.out.trim().strip_prefix("checkpoint ").expect("name and token").parse().expect("a number");
    assert!(newer > token.parse().expect("a number"), "tokens only grow");
}

fn machines(cluster: &Cluster) {
    cluster.ares(&["nodes"]).ok().shows(&["NODE", "6/8", "v100 (simulated)", "78/80"].map(|word| match word {
        "78/80" => "/80",
        word => word,
    }));
    let back = "ares node resume cores returns it to service";
    cluster
        .ares(&["node", "drain", "cores", "--reason", "new disk"])
        .ok()
        .says(&["Node cores accepts no new jobs", back]);
    cluster.ares(&["nodes", "cores"]).ok().shows(&["OUT", "new disk", back]);
    assert_eq!(cluster.json(&["node", "resume", "cores"])["node"], "cores");
    let nodes = cluster.json(&["nodes"]);
    assert!(nodes.as_array().expect("a list").iter().all(|node| node["state"] == "READY"), "{nodes}");
    let one = cluster.json(&["nodes", "cores"]);
    assert_eq!((one.as_array().map(Vec::len), &one[0]["name"]), (Some(1), &"cores".into()));
    cluster.ares(&["nodes", "core"]).refused(3, &["there is no node \"core\"", "ares nodes lists them"]);
    cluster.ares(&["nodes", "drain", "cores"]).code(3).says(&["Did you mean ares node drain cores?"]);
    cluster.ares(&["node", "confirm-dead", "cores"]).refused(5, &["NOT_STUCK", "cores"]);
    cluster
        .ares(&["node", "drain", "cores", "--evict-after", "40d"])
        .refused(2, &["--evict-after is 40 d, the limit is 31 d", "Correct --evict-after"]);
    cluster.ares(&["topology", "cores"]).ok().shows(&["It has no GPU."]);
}

fn json_everywhere(cluster: &Cluster, job: &str) {
    let submitted = cluster.json(&["submit", "--", "true"]);
    let id = submitted["id"].to_string();
    assert!(submitted["replayed"] == false && submitted["request_id"].as_str().is_some_and(|id| id.len() == 36));
    let ended = cluster.json(&["wait", &id]);
    assert_eq!((&ended[0]["state"], &ended[0]["result"]["attempt"]), (&"SUCCEEDED".into(), &1.into()));
    assert!(ended[0]["token"].is_null() && ended[0]["result"]["token"].is_string(), "tokens are decimal text: {ended}");
    let lists: [&[&str]; 4] = [&["queue", "--all"], &["nodes"], &["cluster", "status"], &["cluster", "members"]];
    for args in lists {
        let value = cluster.json(args);
        assert!(value.as_array().is_some_and(|rows| !rows.is_empty()), "{args:?}: {value}");
    }
    for args in [&["show", job] as &[&str], &["topology", "gpus"], &["version", "--replica"]] {
        assert!(cluster.json(args).is_object(), "{args:?}");
    }
    let status = cluster.json(&["cluster", "status"]);
    assert_eq!((&status[0]["role"], &status[0]["cluster_id"]), (&"LEADER".into(), &cluster.id.as_str().into()));
    let mut by_environment = cluster.command(&["queue"]);
    by_environment.env("ARES_OUTPUT", "json");
    assert!(run(by_environment).json().is_array());
}

fn job_environment(cluster: &Cluster) {
    let script = "echo $RANK/$WORLD_SIZE $LOCAL_RANK $CUDA_DEVICE_ORDER [$CUDA_VISIBLE_DEVICES] $MINE";
    let job = cluster.submit(&["--gpus", "2", "--ranks-per-node", "2", "-e", "MINE=a b"], script);
    cluster.ares(&["wait", &job]).ok();
    let logs = cluster.ares(&["logs", &job, "-r", "1"]).ok();
    assert!(logs.out.starts_with("1/2 1 PCI_BUS_ID [GPU-") && logs.out.ends_with("] a b\n"), "{logs:?}");
}

/// Without USER the name is the password file's, and never empty.
fn users(cluster: &Cluster) {
    let mut command = cluster.command(&["submit", "--", "true"]);
    command.env_remove("USER");
    let job = run(command).ok().out;
    let shown = cluster.json(&["show", job.trim()]);
    let name = std::process::Command::new("id").arg("-un").output().expect("id starts").stdout;
    assert_eq!(shown["user"].as_str(), Some(String::from_utf8_lossy(&name).trim()));
}
