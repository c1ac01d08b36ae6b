//! A sweep is one object: every verb means an array with its reruns. One task that is resubmitted alone is an ordinary job.

use std::fs;
use std::os::unix::process::CommandExt;

use serde_json::{Value, json};

use crate::api::http::{ask, get, send_json};
use crate::harness::{Cluster, run};

/// Each round mends one more task. A task waits while the file `GATE` exists.
const SCRIPT: &str = r#"while [ -e "$GATE" ]; do sleep 0.1; done
    echo $ARES_TASK_INDEX-$ROUND | tee model; [ $ARES_TASK_INDEX -le $ROUND ]"#;

fn cluster() -> Cluster {
    let mut cluster = Cluster::founded(&["--bootstrap"]);
    cluster.agent("n1", &[]);
    cluster.until_ready(1);
    cluster
}

/// An array of four tasks, of which only the first has succeeded.
fn failed_sweep(cluster: &Cluster, name: &str) -> String {
    let array = cluster.submit(&["--name", name, "--array=0-3", "--retries=0", "--env=ROUND=0"], SCRIPT);
    cluster.ares(&["wait", &array]).code(1);
    array
}

fn resubmit(cluster: &Cluster, args: &[&str]) -> String {
    cluster.ares(&[&["resubmit"][..], args].concat()).ok().out.trim().to_owned()
}

/// The state, and the numbers of succeeded and failed tasks. The command and HTTP must agree, by name and by ID.
fn summary(cluster: &Cluster, name: &str, array: &str) -> Value {
    let id = &get(cluster, &format!("/v1/job-names/{name}"))["id"];
    let views =
        [cluster.json(&["show", name]), cluster.json(&["show", array]), get(cluster, &format!("/v1/jobs/{id}"))];
    let facts = views.map(|job| json!([job["state"], job["array"]["succeeded"], job["array"]["failed"]]));
    assert!(facts.iter().all(|other| *other == facts[0]), "{facts:?}");
    facts[0].clone()
}

fn submit_after(cluster: &Cluster, dependency: &str) -> String {
    cluster.ares(&["submit", "--after", dependency, "--", "true"]).ok().out.trim().to_owned()
}

fn state_after(cluster: &Cluster, dependency: &str) -> String {
    let job = submit_after(cluster, dependency);
    cluster.until("it has ended", |cluster| cluster.job(&job).result.is_some());
    cluster.job(&job).state
}

#[test]
fn a_sweep_succeeds_only_once_each_of_its_tasks_has() {
    let cluster = cluster();
    let array = failed_sweep(&cluster, "tune");
    let lone = resubmit(&cluster, &["tune_1", "--env=ROUND=1"]);
    cluster.ares(&["wait", &lone]).ok();
    assert_eq!(summary(&cluster, "tune", &array), json!(["FAILED", 2, 2]));
    for word in ["tune", &array, "tune_1-2"] {
        cluster.ares(&["wait", word]).code(1);
        assert_eq!(state_after(&cluster, &format!("afterok:{word}")), "SKIPPED", "{word}");
    }
    cluster.ares(&["wait", "tune_0-1"]).ok();
    cluster.ares(&["wait", "--name", "tune"]).code(1);
    assert_eq!(state_after(&cluster, "afternotok:tune"), "SUCCEEDED");

    let second = resubmit(&cluster, &["--failed", "tune", "--env=ROUND=2"]);
    assert_eq!(cluster.json(&["show", &second])["array"]["indexes"], json!([[2, 3]]));
    cluster.ares(&["wait", "tune"]).code(1);
    assert_eq!(summary(&cluster, "tune", &array), json!(["FAILED", 3, 1]));
    assert_eq!(get(&cluster, &format!("/v1/jobs/{array}/tasks?outcome=FAILED"))["indexes"], json!([[3, 3]]));
    assert_eq!(cluster.json(&["why", &array])["diagnosis"]["groups"][0]["tasks"][0]["task"], format!("{second}_3"));

    let third = resubmit(&cluster, &["--failed", &array, "--env=ROUND=3", "--hold"]);
    assert_eq!(cluster.json(&["show", &third])["again_of"].to_string(), second);
    assert_eq!(summary(&cluster, "tune", &array), json!(["PENDING", 3, 0]));
    assert_eq!(cluster.json(&["why", "tune"])["code"], "HELD");
    let children = [("afterok", "SUCCEEDED"), ("afterany", "SUCCEEDED"), ("afternotok", "SKIPPED")];
    let children =
        children.map(|(kind, state)| (cluster.submit(&["--after", &format!("{kind}:{array}")], "true"), state));
    children.iter().for_each(|(child, _)| cluster.until_reason(child, "DEPENDENCY"));
    cluster.ares(&["release", "tune"]).ok();
    cluster.ares(&["wait", &array]).ok();
    children.iter().for_each(|(child, state)| cluster.until_state(child, state));
    assert_eq!(summary(&cluster, "tune", &array), json!(["SUCCEEDED", 4, 0]));
    assert_eq!(state_after(&cluster, "afterok:tune"), "SUCCEEDED");
    cluster.ares(&["wait", "--name", "tune"]).ok();
    assert_eq!(resubmit(&cluster, &["--failed", "tune"]), "");
    let logs = cluster.ares(&["logs", "tune"]).ok().out;
    assert_eq!(
        logs.lines().filter_map(|line| line.rsplit(' ').next()).collect::<Vec<_>>(),
        ["0-0", "1-1", "2-2", "3-3"]
    );
    assert_eq!(cluster.job(&array).state, "FAILED", "the array keeps its own result");
}

#[test]
fn a_change_of_a_sweep_reaches_all_of_its_reruns_and_no_other_job() {
    let cluster = cluster();
    let array = failed_sweep(&cluster, "tune");
    fs::write(cluster.path("gate"), "").unwrap();
    let gate = format!("--env=GATE={}", cluster.path("gate").display());
    let lone = resubmit(&cluster, &["tune_1", "--hold", &gate]);
    let rest = resubmit(&cluster, &["tune_2-3", "--hold", &gate]);
    let other = resubmit(&cluster, &[&array, "--afresh", "--hold", "--name=other"]);
    let reruns = [&lone, &rest];
    let spec = |job: &str| cluster.job(job).spec.unwrap();

    cluster.ares(&["update", "tune", "--time-limit=7m"]).ok();
    assert_eq!([&lone, &rest, &other].map(|job| spec(job).limit_ms), [420_000, 420_000, 0]);
    ask(&cluster, &format!("POST /v1/jobs/{array}/release"), "", 204);
    assert_eq!([&lone, &rest, &other].map(|job| spec(job).hold), [false, false, true]);
    reruns.iter().for_each(|job| cluster.until_state(job, "RUNNING"));
    cluster.ares(&["hold", &array]).ok();
    assert!(reruns.iter().all(|job| spec(job).hold));
    cluster.ares(&["rm", "tune"]).code(5);
    cluster.ares(&["fetch", &format!("{array}_0"), "model"]).ok();

    ask(&cluster, &format!("POST /v1/jobs/{array}/cancel-tasks"), r#"{"indexes": [[1, 1]]}"#, 204);
    cluster.until_state(&lone, "CANCELLED");
    assert!(cluster.job(&rest).result.is_none());
    cluster.ares(&["cancel", "tune"]).ok();
    cluster.until_state(&rest, "CANCELLED");
    assert_eq!(summary(&cluster, "tune", &array), json!(["CANCELLED", 1, 0]));

    fs::remove_file(cluster.path("gate")).unwrap();
    let last = resubmit(&cluster, &["--cancelled", "tune", "--env=ROUND=3"]);
    cluster.ares(&["wait", "tune"]).ok();
    cluster.ares(&["rm", "tune"]).ok();
    for job in last.lines().chain([&*array, &*lone, &*rest]) {
        assert!(!cluster.job(job).removals.is_empty(), "{job}");
    }
    assert!(cluster.job(&other).removals.is_empty());
}

#[test]
fn a_task_that_is_resubmitted_alone_is_an_ordinary_job() {
    const TRAIN: &str = r#"echo "$ARES_TASK_INDEX $*" >>history; [ $2 != 0 ] || [ "$FIXED" ]"#;
    let cluster = cluster();
    fs::write(cluster.path("rates"), "--lr 3\n--lr 0\n--lr 0\n").unwrap();
    let train = ["--", "sh", "-c", TRAIN, "sh"];
    let submit = [&["submit", "--name=tune", "--each-line=rates", "--retries=0", "--persist"][..], &train].concat();
    let array = cluster.ares(&submit).ok().out.trim().to_owned();
    cluster.ares(&["wait", &array]).code(1);
    let history = |job: &str| {
        cluster.ares(&["wait", job]);
        let reader =
            cluster.submit(&[&format!("--after=afterany:{job}"), &format!("--input={job}:history")], "cat history");
        cluster.ares(&["wait", &reader]).ok();
        cluster.ares(&["logs", &reader]).ok().out
    };
    let tasks = || -> Value {
        cluster.json(&["show", &array, "--tasks"]).as_array().unwrap().iter().map(|row| row["task"].clone()).collect()
    };

    let again = resubmit(&cluster, &["tune_1"]);
    assert_eq!(history(&again), "1 --lr 0\n1 --lr 0\n");
    assert!(cluster.json(&["show", &again])["array"].is_null());
    let mended = resubmit(&cluster, &["tune_1", "--resume", "--env=FIXED=1"]);
    assert_eq!(history(&mended), "1 --lr 0\n".repeat(3));

    // With other arguments it no longer does its item, whether the task failed or not.
    for index in [0, 2] {
        let task = format!("{array}_{index}");
        let other = resubmit(&cluster, &[&[&*task, "--resume", "--name=long"][..], &train, &["--lr", "9"]].concat());
        assert_eq!(history(&other).lines().nth(1), Some(&*format!("{index} --lr 9")));
    }
    assert_eq!(tasks(), json!([format!("{array}_0"), mended, format!("{array}_2")]));
    cluster.ares(&["rm", "long"]).ok();
    assert!(cluster.job(&array).removals.is_empty());

    let failed = &get(&cluster, "/v1/job-names/tune_2")["id"];
    let reply: Value =
        serde_json::from_str(&ask(&cluster, &format!("POST /v1/jobs/{failed}/resubmit"), "{}", 201)).unwrap();
    assert_eq!(tasks()[2], reply["submitted"][0].to_string());
}

#[test]
fn a_filter_judges_each_rerun_by_itself() {
    let cluster = cluster();
    let array = failed_sweep(&cluster, "tune");
    resubmit(&cluster, &["--failed", "tune", "--env=ROUND=2"]);
    cluster.ares(&["wait", "tune"]).code(1);
    cluster.ares(&["rm", &array, "--state=failed"]).ok();
    ask(&cluster, &format!("DELETE /v1/files?jobs={array}&state=FAILED"), "", 200);
    cluster.ares(&["fetch", "tune_1", "model"]).ok();
    cluster.ares(&["fetch", &format!("{array}_1"), "model", "--force"]).code(3);

    fs::write(cluster.path("gate"), "").unwrap();
    let gate = format!("--env=GATE={}", cluster.path("gate").display());
    let mut scancel = cluster.command(&["--me", &array]);
    scancel.arg0("scancel");
    for cancel in [cluster.command(&["cancel", &array, "--state=running"]), scancel] {
        let rerun = resubmit(&cluster, &["--failed", "--cancelled", "tune", "--afresh", &gate]);
        cluster.until_state(&(rerun.parse::<u64>().unwrap() + 1).to_string(), "RUNNING");
        run(cancel).ok();
        cluster.until_state(&rerun, "CANCELLED");
    }

    let partly_held =
        cluster.submit(&["--name=held", "--array=0-1", "--hold", "--retries=0", "--env=ROUND=-1"], SCRIPT);
    cluster.ares(&["release", &format!("{partly_held}_0")]).ok();
    cluster.ares(&["wait", &format!("{partly_held}_0")]).code(1);
    let rerun = resubmit(&cluster, &["--failed", &partly_held, &gate]);
    cluster.until_state(&rerun, "RUNNING");
    cluster.ares(&["cancel", "--name=held", "--state=pending"]).ok();
    cluster.until("the array has ended", |cluster| cluster.job(&partly_held).result.is_some());
    fs::remove_file(cluster.path("gate")).unwrap();
    cluster.until_state(&rerun, "FAILED");
}

#[test]
fn only_a_whole_repetition_takes_the_name_of_a_sweep() {
    let cluster = cluster();
    let array = cluster.submit(&["--name=tune", "--array=1-2", "--retries=0", "--env=ROUND=0"], SCRIPT);
    cluster.ares(&["wait", &array]).code(1);
    resubmit(&cluster, &["--failed", "tune", "--env=ROUND=1"]);
    cluster.ares(&["wait", "tune"]).code(1);
    let lone = resubmit(&cluster, &["tune_1", "--", "true"]);
    cluster.ares(&["wait", &lone]).ok();
    assert_eq!(summary(&cluster, "tune", &array), json!(["FAILED", 1, 1]));

    let whole = resubmit(&cluster, &["tune", "--env=ROUND=2"]);
    cluster.ares(&["wait", &whole]).ok();
    assert_eq!(summary(&cluster, "tune", &whole), json!(["SUCCEEDED", 2, 0]));
    assert_eq!(cluster.json(&["show", &array])["state"], "FAILED");
}

#[test]
fn a_job_that_is_resubmitted_with_a_sweep_waits_for_its_newest_rerun() {
    let cluster = cluster();
    let array = failed_sweep(&cluster, "tune");
    let children = [array.clone(), format!("{array}_3")];
    let children = children.map(|parent| submit_after(&cluster, &format!("afterok:{parent}")));
    children.iter().for_each(|child| cluster.until_state(child, "SKIPPED"));
    resubmit(&cluster, &["--failed", &array, "--env=ROUND=1"]);
    cluster.ares(&["wait", &array]).code(1);
    let news = resubmit(&cluster, &["--failed", &array, &children[0], &children[1]]);
    assert_eq!(news.lines().count(), 3);
    news.lines().skip(1).for_each(|child| cluster.until_state(child, "SKIPPED"));
}

#[test]
fn repeating_a_request_for_the_failed_tasks_submits_nothing_more() {
    let cluster = cluster();
    let array = failed_sweep(&cluster, "tune");
    let by_command = |word: &str| resubmit(&cluster, &["--failed", word, &format!("--request-id={word}")]);
    let by_http = || {
        let request = format!("POST /v1/jobs/{array}/resubmit HTTP/1.0");
        let response = send_json(&cluster.servers[0], &request, "Idempotency-Key: again\r\n", r#"{"failed": true}"#);
        serde_json::from_str::<Value>(&response.body).unwrap()["submitted"].to_string()
    };
    let ways: [&dyn Fn() -> String; 3] = [&|| by_command(&array), &|| by_command(&format!("{array}_1-2")), &by_http];
    for way in ways {
        let first = way();
        assert!(first.contains(|it: char| it.is_ascii_digit()), "{first}");
        assert_eq!(way(), first);
        cluster.ares(&["wait", &array]).code(1);
        assert_eq!(way(), first);
    }
}

#[test]
fn a_sweep_stays_whole_after_its_replica_restarts() {
    let mut cluster = cluster();
    let array = failed_sweep(&cluster, "tune");
    resubmit(&cluster, &["--failed", "tune", "--env=ROUND=3"]);
    cluster.ares(&["wait", "tune"]).ok();
    cluster.kill_replica(0);
    cluster.restart_replica(0);
    cluster.until_ready(1);
    assert_eq!(summary(&cluster, "tune", &array), json!(["SUCCEEDED", 4, 0]));
}
