//! An array where commands take a job: its table, its files, and its results as an input. Also names of jobs and nodes.

use std::fs;

use serde_json::{Value, json};

use crate::api::http::{ask, get};
use crate::harness::{Cluster, account, run};

/// Task 1 has the lowest loss. Task 3 fails until the file `fixed` exists.
fn submit_sweep(cluster: &Cluster) -> String {
    fs::write(cluster.path("params"), "--lr 3\n--lr 1\n--lr 2\n--lr 0\n").unwrap();
    let script = format!(
        "[ $0=$1 != --lr=0 ] || [ -e '{}' ] || {{ echo ValueError: lr=0; exit 1; }}
         mkdir out; echo $1 | tee out/a.json out/b.json out/log; echo loss=$1.5",
        cluster.path("fixed").display()
    );
    cluster.submit(&["--name=tune", "--each-line=params", "--retries=0"], &script)
}

fn column(rows: &Value, key: &str) -> Value {
    rows.as_array().unwrap().iter().map(|row| row[key].clone()).collect()
}

#[test]
fn commands_that_visit_every_task_refuse_a_huge_array_and_accept_a_part_of_it() {
    let cluster = Cluster::founded(&["--bootstrap"]);
    let array = cluster.submit(&["--hold", "--array=5-10000004"], "true");
    let part = format!("{array}_5-100004");
    cluster.ares(&["show", &array, "--tasks"]).refused(2, &[&part]);
    cluster.ares(&["fetch", &array]).refused(2, &[&part]);
    cluster.ares(&["fetch", &array, "out"]).refused(2, &[&part]);
    let rows = cluster.json(&["show", &format!("{array}_7-8"), "--tasks"]);
    assert_eq!(column(&rows, "index"), json!([7, 8]));
}

#[test]
fn every_task_of_a_sweep_beyond_one_batch_gives_its_own_output_and_files() {
    const TASKS: u32 = 140;
    /// More than is read ahead.
    const LONG_LOG_LINES: u32 = 20_000;
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.agent("n1", &["--run-as", &account()]);
    cluster.until_ready(1);
    let script =
        format!("n=$ARES_TASK_INDEX; [ $n != 129 ] || seq {LONG_LOG_LINES}; echo first; echo number=$n | tee result");
    let array = cluster.submit(&[&format!("--array=1-{TASKS}")], &script);
    cluster.ares(&["wait", &array]).ok();

    let printed = |options: &[&str]| -> Vec<String> {
        let out = cluster.ares(&[&["logs", &array], options].concat()).ok().out;
        out.lines().filter_map(|line| line.split_whitespace().next_back()).map(str::to_owned).collect()
    };
    let last_line = |task: u32| format!("number={task}");
    let whole_log = |task: u32| {
        let lines = if task == 129 { LONG_LOG_LINES } else { 0 };
        (1..=lines).map(|line| line.to_string()).chain(["first".to_owned(), last_line(task)])
    };
    assert!(printed(&[]).into_iter().eq((1..=TASKS).flat_map(whole_log)));
    assert_eq!(printed(&["-n1"]), Vec::from_iter((1..=TASKS).map(last_line)));
    let values = column(&cluster.json(&["show", &array, "--tasks"]), "values");
    assert_eq!(values, Value::from_iter((1..=TASKS).map(|task| json!({"number": task}))));
    let results = cluster.path("results");
    cluster.ares(&["fetch", &array, "result", "--to", results.to_str().unwrap()]).ok();
    for task in 1..=TASKS {
        assert_eq!(fs::read_to_string(results.join(format!("{task}/result"))).unwrap().trim(), last_line(task));
    }
}

#[test]
fn sweep_tasks_can_be_sorted_by_result_to_fetch_the_best_ones_files() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    for node in ["n1", "n2"] {
        cluster.agent(node, &["--run-as", &account()]);
    }
    cluster.until_ready(2);
    let array = submit_sweep(&cluster);
    let read = ["--name=report", "--input=tune:out/a.json", "--retries=0"];
    let reader = cluster.submit(&read, "grep -r . . | sort");
    cluster.ares(&["wait", "tune"]).code(1);

    let rows = cluster.json(&["show", "tune", "--tasks", "--sort", "loss"]);
    assert_eq!(column(&rows, "index"), json!([1, 2, 0, 3]));
    assert_eq!((&rows[0]["parameters"], &rows[0]["values"]), (&json!({"lr": 1}), &json!({"loss": 1.5})));
    assert_eq!((&rows[3]["state"], &rows[3]["last_line"]), (&json!("FAILED"), &json!("ValueError: lr=0")));
    let highest = cluster.ares(&["show", "tune_1-3", "--tasks", "--sort", "-loss", "-o", "name"]).ok().out;
    assert_eq!(highest, format!("{array}_2\n{array}_1\n{array}_3\n"));
    cluster.ares(&["show", &array, "--tasks", "-o", "csv"]).ok().shows(&["task,lr,state,run_ms,loss,last_line\n"]);
    cluster.ares(&["show", &array, "--tasks", "--sort", "los"]).refused(2, &["loss"]);
    let mut by_bob = cluster.command(&["show", &array, "--tasks"]);
    by_bob.env("ARES_TOKEN", cluster.ares(&["token", "create", "--user=bob", "--expires=1h"]).ok().out.trim());
    run(by_bob).refused(4, &[]);

    // The failed task has no files, which does not keep the others' from being copied.
    cluster.ares(&["fetch", "tune", "out/*.json", "--to", "all"]).code(3).says(&[&format!("{array}_3")]);
    let copy = |path: &str| fs::read_to_string(cluster.path(path)).ok();
    assert_eq!(["all/0/a.json", "all/2/b.json", "all/2/log"].map(copy), [Some("3\n".into()), Some("2\n".into()), None]);
    cluster.ares(&["fetch", "tune_0-1", "out/a.json", "--to", "all"]).ok();
    fs::write(cluster.path("all/0/a.json"), "4\n").unwrap();
    cluster.ares(&["fetch", "tune_0-1", "out/a.json", "--to", "all"]).code(5);
    let copies = cluster.json(&["fetch", "tune_0-1", "out/a.json", "--to", "all", "--force"]);
    assert_eq!(column(&copies, "path"), json!(["all/0/a.json", "all/1/a.json"]));
    assert_eq!(cluster.json(&["fetch", &array]).as_array().unwrap().len(), 9);

    let some = cluster.submit(&["--input=tune_0,2:out/log"], "grep -r . . | sort");
    cluster.until_state(&some, "SUCCEEDED");
    assert_eq!(cluster.ares(&["logs", &some]).ok().out, "./0/out/log:3\n./2/out/log:2\n");
    assert_eq!(cluster.json(&["fetch", &some]), json!([]), "inputs are no results");

    // The new reader takes one task from the new array, and the others from the old one.
    cluster.until_state(&reader, "SKIPPED");
    fs::write(cluster.path("fixed"), "").unwrap();
    cluster.ares(&["resubmit", "--failed", "tune", "report"]).ok();
    let all = "./0/out/a.json:3\n./1/out/a.json:1\n./2/out/a.json:2\n./3/out/a.json:0\n";
    cluster.ares(&["wait", "report"]).ok();
    assert_eq!(cluster.ares(&["logs", "report"]).ok().out, all);
    cluster.ares(&["resubmit", "report", "--nice=1"]).ok();
    cluster.ares(&["wait", "report"]).ok();
    assert_eq!(cluster.ares(&["logs", "report"]).ok().out, all);

    ["n1", "n2"].iter().for_each(|node| cluster.kill_agent(node));
    let partial = cluster.ares(&["show", &array, "--tasks", "-o", "json"]).code(6);
    assert!(serde_json::from_str::<Value>(&partial.out).unwrap()[0]["unavailable"].is_string(), "{partial:?}");
}

/// Tasks 1 and 2 fail, and task 2 fails once more. Each prints a dict, and then a closing message.
#[test]
fn every_reader_of_a_sweep_gets_the_reruns_of_its_failed_tasks() {
    const SCRIPT: &str = r#"echo $ARES_TASK_INDEX-$ROUND >model; [ $ARES_TASK_INDEX -le $ROUND ] || exit 1
        echo "{'loss': $((9 - ARES_TASK_INDEX))}"; echo finished >&2"#;
    const READ: &str = "echo $(cat */model)";
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    cluster.until_ready(1);
    let first = cluster.submit(&["--name=tune", "--array=0-2", "--retries=0", "--env=ROUND=0"], SCRIPT);
    let skipped = cluster.submit(&["--input=tune:model"], READ);
    let rerun = |args: &[&str]| cluster.ares(&[&["resubmit"][..], args].concat()).ok().out.trim().to_owned();
    cluster.ares(&["wait", &first]).code(1);
    let second = rerun(&["--failed", "tune", "--env=ROUND=1"]);
    cluster.ares(&["wait", &second]).code(1);
    let third = rerun(&["--failed", "tune", "--env=ROUND=2", "--hold"]);
    let waiting = cluster.submit(&["--input=tune:model"], READ);
    let states = column(&cluster.json(&["show", &first, "--tasks"]), "state");
    assert_eq!(states, json!(["SUCCEEDED", "SUCCEEDED", "PENDING"]));
    cluster.ares(&["release", &third]).ok();
    cluster.ares(&["wait", "tune"]).ok();

    let best_first = json!([format!("{third}_2"), format!("{second}_1"), format!("{first}_0")]);
    let sorted = |sweep: &str| column(&cluster.json(&["show", sweep, "--tasks", "--sort=loss"]), "task");
    assert_eq!([sorted("tune"), sorted(&first)], [best_first.clone(), best_first.clone()]);
    assert_eq!(sorted(&second), json!(best_first.as_array().unwrap()[..2]));
    assert_eq!(column(&get(&cluster, &format!("/v1/jobs/{first}/table?sort=loss"))["tasks"], "task"), best_first);
    assert_eq!(column(&get(&cluster, &format!("/v1/jobs/{first}/reruns"))["reruns"], "index"), json!([1, 2]));

    let fetched = |job: &str, path: &str| {
        cluster.ares(&["fetch", job, "model", "--to", job]).ok();
        fs::read_to_string(cluster.path(job).join(path)).unwrap()
    };
    assert_eq!(["0/model", "1/model", "2/model"].map(|path| fetched("tune", path)), ["0-0\n", "1-1\n", "2-2\n"]);
    let tasks = ["tune_0".to_owned(), "tune_2".to_owned(), format!("{first}_2")];
    assert_eq!(tasks.map(|task| fetched(&task, "model")), ["0-0\n", "2-2\n", "2-0\n"]);

    cluster.until_state(&skipped, "SKIPPED");
    let body =
        json!({"command": ["sh", "-c", READ], "inputs": [{"job": first.parse::<u64>().unwrap(), "path": "model"}]});
    let over_http: Value = serde_json::from_str(&ask(&cluster, "POST /v1/jobs", &body.to_string(), 201)).unwrap();
    for reader in [waiting, rerun(&[&skipped]), over_http["id"].to_string()] {
        cluster.until_state(&reader, "SUCCEEDED");
        assert_eq!(cluster.ares(&["logs", &reader]).ok().out, "0-0 1-1 2-2\n");
    }

    // A task that repeats a success is no part of the sweep, and leaves it its name.
    let longer = rerun(&[&format!("{third}_2")]);
    cluster.ares(&["wait", &longer]).ok();
    assert_eq!((cluster.json(&["show", "tune"])["id"].to_string(), sorted(&first)), (first.clone(), best_first));
}

#[test]
fn error_hints_depend_on_how_the_job_was_submitted() {
    let cluster = Cluster::with_gpu_node();
    fs::create_dir(cluster.path("project")).unwrap();
    fs::write(cluster.path("project/train.py"), "import not_installed").unwrap();
    let in_upload = |command: &[&str]| cluster.ares(&[&["run", "--upload=project", "--"], command].concat());
    in_upload(&["python3", "train.py"]).code(1).says(&["uv run"]);
    in_upload(&["pyhton"]).code(1).says(&["spelling"]);
    in_upload(&["sh", "-c", "pyhton"]).code(127).says(&["spelling"]);

    // A command that names a local file runs in that directory.
    fs::write(cluster.path("train.sh"), "echo >model").unwrap();
    cluster.ares(&["run", "--name=local", "--", "sh", "train.sh"]).ok();
    cluster.ares(&["run", "--input=local:model", "--", "true"]).refused(2, &["read its files there"]);
    cluster.ares(&["fetch", "local", "model"]).refused(3, &["ares cli "]);
}

#[test]
fn history_finds_a_job_by_a_node_that_it_left() {
    let mut cluster = Cluster::start();
    ["n1", "n2"].iter().for_each(|node| cluster.agent(node, &[]));
    cluster.until_ready(2);
    let job = cluster.submit(&[], "exec sleep 600");
    cluster.until_state(&job, "RUNNING");
    let left = cluster.job(&job).parts[0].node.clone();
    cluster.ares(&["node", "drain", &left]).ok();
    cluster.ares(&["requeue", &job]).ok();
    cluster.until("the second attempt runs", |cluster| {
        let shown = cluster.job(&job);
        shown.state == "RUNNING" && shown.attempt == 2
    });
    assert_eq!(cluster.ares(&["queue", "--node", &left, "-o", "name"]).ok().out.trim(), "");
    cluster.ares(&["cancel", &job]).ok();
    cluster.until_state(&job, "CANCELLED");
    assert_eq!(cluster.ares(&["history", "--node", &left, "-o", "name"]).ok().out.trim(), job);
}

#[test]
fn commands_accept_job_names_in_place_of_ids() {
    let mut cluster = Cluster::start();
    ["n1", "n2"].iter().for_each(|node| cluster.agent(node, &[]));
    cluster.until_ready(2);
    let error = |args: &[&str], code: i32| {
        let ran = cluster.ares(&[&["-o", "json"], args].concat()).code(code);
        let error: Value = serde_json::from_str(&ran.err).unwrap_or_else(|error| panic!("{error}: {ran:?}"));
        assert!(ran.out.is_empty() && error["exit_code"] == code && error["message"].is_string(), "{ran:?}");
        error["code"].as_str().unwrap().to_owned()
    };
    let script = "[ $ARES_ATTEMPT = 2 ] || { echo >best.pt; exit 1; }";
    let job =
        cluster.submit(&["--name=train", "--nodelist=n[2]", "--retries=1", "--retry-initial=1s", "--persist="], script);
    let next = cluster
        .submit(&["--name=train_1", "--hold", "--after=afterok:train", "--exclude=n[1,2]", "--wait-for-nodes"], "true");
    cluster.ares(&["wait", "train"]).ok();
    for command in ["show", "why", "logs", "fetch", "history"] {
        assert_eq!(cluster.ares(&[command, "train"]).ok().out, cluster.ares(&[command, &job]).ok().out, "{command}");
        assert_eq!(error(&[command, "nothing"], 3), "NOT_FOUND");
    }
    cluster.ares(&["fetch", "train", "best.pt"]).refused(3, &["--attempt 1"]);
    assert_eq!(cluster.ares(&["queue", "train_1", "-o", "name"]).ok().out.trim(), next);
    cluster.submit(&["--name=train_1", "--hold"], "true");
    assert_eq!(error(&["cancel", "train_1"], 5), "CONFLICT");
    let mut by_bob = cluster.command(&["show", "train"]);
    by_bob.env("USER", "bob");
    run(by_bob).code(3);

    assert_eq!(cluster.ares(&["history", "--node", "n[1-2]", "-o", "name"]).ok().out.trim(), job);
    assert_eq!(error(&["node", "drain", "n[1-3]"], 3), "NOT_FOUND");
    assert_eq!(column(&cluster.json(&["nodes", "n[1,2]"]), "state"), json!(["READY", "READY"]));
    assert_eq!(column(&cluster.json(&["node", "drain", "n[1-2]"]), "node"), json!(["n1", "n2"]));
    for args in [
        &["queue", "--node", "n*"][..],
        &["node", "remove", "n[1-2]"],
        &["topology", "n[1-2]"],
        &["why", "1-2"],
        &["show", "tr*"],
        &["show", "--no-such"],
        &["launch"],
    ] {
        assert_eq!(error(args, 2), "INVALID_ARGUMENT", "{args:?}");
    }
}
