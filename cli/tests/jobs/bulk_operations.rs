//! Many jobs at once: how they are named, changed and run again, and what is known of those that have ended.

use crate::harness::{Cluster, USER, run};

#[test]
fn bulk_commands_act_on_many_jobs_at_once() {
    let cluster = Cluster::with_nodes();
    chosen_and_cancelled(&cluster);
    tasks_that_have_not_started(&cluster);
    held_beside_others(&cluster);
    run_again(&cluster);
    another_place(&cluster);
    a_filtered_wait_counts_earlier_failures(&cluster);
    waited_for(&cluster);
    what_has_ended(&cluster);
    from_checkpoints(&cluster);
}

fn held(cluster: &Cluster, name: &str) -> String {
    cluster.submit(&["--hold", "--name", name], "true")
}

/// The jobs of others are left alone, whoever may change them.
fn chosen_and_cancelled(cluster: &Cluster) {
    let by_ann = |args: &[&str]| {
        let mut command = cluster.command(args);
        command.env("USER", "ann");
        run(command)
    };
    cluster.ares(&["cancel"]).refused(2, &["no job was specified"]);
    cluster.ares(&["show", "last"]).refused(3, &["you have no jobs in this cluster"]);
    let (first, second, eval) = (held(cluster, "train"), held(cluster, "train"), held(cluster, "eval-1"));
    let theirs = by_ann(&["submit", "--hold", "--", "true"]).ok().out.trim_end().to_owned();
    let last = held(cluster, "train");
    let listed = |args: &[&str]| cluster.ares(&[&["queue", "-o", "name"], args].concat()).ok().out;
    assert_eq!(listed(&[&format!("{first}-{eval}")]).lines().count(), 3);
    assert_eq!((listed(&["last"]), listed(&["--user", "a*"])), (format!("{last}\n"), format!("{theirs}\n")));
    assert_eq!(cluster.ares(&["show", "last", "-o", "name"]).ok().out, format!("{last}\n"));

    let expected = [&format!("Cancelling 1 job of {USER}: {eval}.") as &str, "1 job is being cancelled."];
    cluster.ares(&["cancel", "--name", "eval*"]).ok().says(&expected);
    let before = format!("Cancelling 3 jobs of {USER}: {first}-{second}, {last}.");
    let expected =
        [&before as &str, "Skipped 1 job of ann. Use --user to select other users'", "3 jobs are being cancelled."];
    let cancelled = cluster.ares(&["cancel", &format!("{first}-{last}"), "-o", "json"]).ok().says(&expected).json();
    assert_eq!(cancelled["cancelled"].as_array().map(Vec::len), Some(3), "{cancelled}");
    assert_eq!(listed(&[]), format!("{theirs}\n"));
    cluster.ares(&["cancel", "--me"]).ok().says(&["No pending or running jobs match."]);
    cluster.ares(&["cancel", "--state", "pending"]).ok().says(&["Without --user, only your own jobs are selected."]);
    cluster.ares(&["cancel", &theirs]).code(4).says(&[&format!("job {theirs} is ann's, not {USER}'s")]);
    cluster.ares(&["cancel", "--user", "ann"]).code(4).says(&["Cancelling 1 job of ann", "NOT_OWNER"]);
    by_ann(&["cancel", "--me", "--state", "pending"]).ok();
    // In a pipe the list comes once.
    cluster.ares(&["queue", "--watch"]).ok().says(&["No jobs are pending or running"]);
}

/// Selecting some tasks does not select their whole array.
fn tasks_that_have_not_started(cluster: &Cluster) {
    let array = cluster.submit(&["--array", "0-9", "--hold"], "true");
    cluster.ares(&["cancel", &format!("{array}_2-3"), "--me"]).ok().says(&["1 job is being cancelled."]);
    cluster.ares(&["queue"]).ok().shows(&[&format!("{array}_[0-1,4-9]")]);
    let of = |indexes: &str| format!("{array}_{indexes}");
    let instead = format!("ares cancel {0}, then ares resubmit {0}", of("4-5"));
    cluster.ares(&["update", &of("4-5"), "-t", "1h"]).refused(5, &["tasks 4-5 of array", &instead]);
    let behind = cluster.submit(&["--after", &format!("after:{}", of("5"))], "true");
    let later = cluster.submit(&["--after", &format!("after:{}+10", of("0"))], "true");
    cluster.ares(&["release", &of("0-1,6-9")]).ok().says(&[&format!("Tasks {} may start.", of("0-1,6-9"))]);
    cluster.ares(&["wait", &of("0-1"), &of("6-9")]).ok();
    cluster.ares(&["queue"]).ok().shows(&[&of("[4-5]"), "on hold until it is released", "waits for the start of job"]);
    cluster.ares(&["why", &later]).ok().shows(&["BEGIN_TIME"]);
    cluster.ares(&["cancel", &later]).ok();
    assert_eq!(cluster.json(&["show", &array])["array"]["held"], serde_json::json!([[4, 5]]));
    cluster.ares(&["release", &of("5")]).ok();
    cluster.ares(&["wait", &of("5"), &behind]).ok();
    cluster.ares(&["why", &of("4")]).ok().shows(&["HELD"]);
    cluster.ares(&["release", &array]).ok();
    cluster.ares(&["wait", &format!("{array}_0-1"), &format!("{array}_4-9")]).ok();
    cluster.ares(&["wait", &array]).code(130);
}

/// The limit of an array changes while some of its tasks run, some wait and some are held.
fn held_beside_others(cluster: &Cluster) {
    let array = cluster.submit(&["--array", "0-9%1"], "sleep 300");
    let of = |indexes: &str| format!("{array}_{indexes}");
    let under_way = |tasks: u32| {
        cluster.until("tasks start", |cluster| cluster.json(&["show", &array])["array"]["under_way"] == tasks);
    };
    under_way(1);
    assert_eq!(cluster.json(&["hold", &of("[1-3]")])["held_tasks"][0], of("1-3"));
    cluster.ares(&["update", &array, "--array-limit", "2"]).ok().says(&["runs at most 2 tasks at a time now."]);
    under_way(2);
    cluster.ares(&["update", &array, "--array-limit", "1"]).ok().says(&["the 2 already started will continue"]);
    cluster.ares(&["queue"]).ok().shows(&[&of("[1-3,5-9%1]"), &of("4 "), "held: 1-3; the others: 2 of its tasks"]);
    cluster.ares(&["show", &array]).ok().shows(&["Held       1-3"]);
    cluster.ares(&["why", &array]).ok().shows(&["ARRAY_LIMIT", "has 3 on hold"]);
    assert_eq!(
        [2, 5].map(|index| cluster.json(&["why", &of(&index.to_string())])["code"].clone()),
        ["HELD", "ARRAY_LIMIT"]
    );
    cluster
        .ares(&["update", &of("0"), "--array-limit", "3"])
        .refused(2, &[&format!("ares update {array} --array-limit")]);
    cluster.ares(&["update", &array, "--array-limit", "0"]).misused(&["none to remove the limit"]);
    cluster.ares(&["cancel", &array]).ok();
    cluster.ares(&["wait", &array]).code(130);
}

/// The new job has the variables of the old one and names it.
fn run_again(cluster: &Cluster) {
    let script = "case $ARES_TASK_INDEX in 1|4|5) exit $MARK; esac";
    let submit = ["submit", "--array", "0-7", "--retries", "0", "-e", "MARK=7", "--", "sh", "-c", script];
    let sweep = cluster.ares(&submit).ok().out.trim_end().to_owned();
    cluster.ares(&["wait", &sweep]).says(&[&format!("tasks 1,4-5: ares resubmit --failed {sweep}")]);
    let again = cluster.ares(&["resubmit", "--failed", &sweep]).ok();
    let new = again.out.trim_end().to_owned();
    again.says(&[&format!("Array {new} runs tasks 1,4-5 of array {sweep} again.")]);
    cluster.ares(&["wait", &new]).says(&["3 tasks: 3 failed"]);
    assert_eq!(cluster.json(&["show", &format!("{new}_4")])["result"]["exit"]["code"], 7);
    cluster.ares(&["show", &new]).ok().shows(&[&format!("Rerun of   {sweep}")]);
    cluster.ares(&["show", &sweep]).ok().shows(&[&format!("Rerun as   {new} (FAILED)")]);
    cluster.ares(&["resubmit", "--cancelled", &sweep]).ok().says(&["None of these jobs was cancelled"]);
    let two = cluster.json(&["resubmit", &format!("{sweep}_1"), &format!("{sweep}_4"), "-t", "2h"]);
    let two = two["submitted"][0].to_string();
    let shown = cluster.json(&["show", &two]);
    assert_eq!((&shown["array"]["tasks"], &shown["limit_ms"]), (&2.into(), &7_200_000.into()), "{shown}");
    cluster.ares(&["wait", &two]).says(&["2 tasks: 2 failed"]);
    beside_its_tasks(cluster, &sweep);

    let waits = held(cluster, "waits");
    cluster.ares(&["resubmit", &waits]).refused(5, &["has not ended: it is PENDING", "ares requeue"]);
    let after = cluster.submit(&["--after", "afterany:last"], "true");
    assert_eq!(cluster.json(&["show", &after])["after"][0]["job"].to_string(), waits);
    cluster.ares(&["cancel", &waits]).ok();
    cluster.ares(&["wait", &after]).ok();
}

/// History lists an array that failed beside those of its tasks that did.
fn beside_its_tasks(cluster: &Cluster, sweep: &str) {
    let (by_id, by_index) = (cluster.json(&["show", &format!("{sweep}_4")])["id"].to_string(), format!("{sweep}_4"));
    for words in [[sweep, by_id.as_str()], [by_index.as_str(), sweep]] {
        let again = cluster.ares(&[&["resubmit"][..], &words[..]].concat()).ok();
        let again = again.says(&["only those tasks are resubmitted", &format!("runs task 4 of array {sweep} again")]);
        cluster.ares(&["wait", again.out.trim_end()]).code(7);
    }
    let whole = cluster.ares(&["resubmit", sweep]).ok().says(&["including 5 tasks that succeeded", "runs tasks 0-7"]);
    cluster.ares(&["wait", whole.out.trim_end()]).says(&["8 tasks"]);
}

/// A resubmission inherits an unsuccessful job's checkpoint.
fn from_checkpoints(cluster: &Cluster) {
    let script = format!(
        "echo \"from ${{ARES_RESTORE_FROM:-nothing}}$ARES_RESTORE_LIST\"; \
         [ -n \"$ARES_RESTORE_FROM\" ] || '{}' checkpoint done step-$ARES_TASK_INDEX >/dev/null 2>&1; [ $ARES_TASK_INDEX = 3 ]",
        env!("CARGO_BIN_EXE_ares")
    );
    let ended = |job: String| {
        cluster.ares(&["wait", &job]).code(1);
        job
    };
    let again = |words: &[&str], expected: &[&str]| {
        ended(cluster.ares(&[&["resubmit"], words].concat()).ok().says(expected).out.trim_end().to_owned())
    };
    let from = |job: &str| cluster.ares(&["logs", job]).ok().out;
    let first = ended(cluster.submit(&["--retries", "0"], &script));
    let second = again(&[&first], &["resumes from its checkpoint (step-0); --afresh"]);
    let third = again(&[&second], &["step-0"]);
    let afresh = again(&["--afresh", &third], &[]);
    assert_eq!([from(&second), from(&third), from(&afresh)], ["from step-0\n", "from step-0\n", "from nothing\n"]);

    let sweep = ended(cluster.submit(&["--retries", "0", "--array", "2-3,7"], &script));
    let all = again(&[&sweep], &["2 tasks resume from their checkpoints, such as task 2 (step-2)"]);
    let tasks = [2, 3, 7].map(|index| from(&format!("{all}_{index}")));
    assert_eq!(tasks, ["from step-2\n", "from nothing\n", "from step-7\n"]);
    again(&[&format!("{all}_7")], &["It resumes from its checkpoint (step-7)"]);

    let late = cluster.submit(&["--retries", "0", "-t", "1s"], "sleep 600");
    let next = format!("ares resubmit {late} --time-limit 2s runs it again with more time.");
    cluster.ares(&["wait", &late]).says(&[&next]);
    cluster.ares(&["why", &late]).ok().shows(&[&next]);
}

fn another_place(cluster: &Cluster) {
    let (one, other) = (held(cluster, "tune"), held(cluster, "tune"));
    cluster.ares(&["update", &one]).misused(&["--time-limit", "--nice"]);
    let expected = format!("Job {one} has priority 5, nice 3 now.");
    cluster.ares(&["update", &one, "--priority", "5", "--nice", "3"]).ok().says(&[&expected]);
    let expected = [&format!("Changing 2 jobs of {USER}: {one}-{other}.") as &str, "2 jobs changed."];
    cluster.ares(&["update", "--name", "tune", "-p", "-2", "-t", "1h"]).ok().says(&expected);
    let shown = cluster.json(&["show", &one]);
    assert_eq!((&shown["priority"], &shown["nice"], &shown["limit_ms"]), (&(-2).into(), &3.into(), &3_600_000.into()));
    cluster.ares(&["update", &one, "--priority-class", "none-such"]).refused(3, &["PRIORITY_UNKNOWN"]);
    cluster.ares(&["cancel", "--me"]).ok();
}

/// Each filter must report a job that failed before the wait, with and without an unfinished job beside it.
fn a_filtered_wait_counts_earlier_failures(cluster: &Cluster) {
    let as_bea = |args: &[&str]| {
        let mut command = cluster.command(args);
        command.env("USER", "bea");
        run(command)
    };
    let submit = |options: &[&str], script: &str| {
        let common = ["submit", "--name", "trial", "--label", "trial=1", "--retries", "0", "--gpus", "1"];
        as_bea(&[&common, options, &["--", "sh", "-c", script]].concat()).ok().out.trim_end().to_owned()
    };
    let repaired = cluster.path("repaired");
    let failed = submit(&[], &format!("[ -e '{}' ] || exit 3", repaired.display()));
    cluster.until_state(&failed, "FAILED");
    let filters: [&[&str]; 8] = [
        &["--me"],
        &["--me", &failed],
        &["--user", "bea"],
        &["--name", "tri*"],
        &["--label", "trial"],
        &["--tenant", "default"],
        &["--node", "gpus"],
        &["--state", "failed"],
    ];
    for filter in filters {
        assert_eq!(as_bea(&[&["wait"], filter].concat()).code, 3, "{filter:?}");
    }
    as_bea(&["wait", "--name", "other"]).ok();
    let later = submit(&["--hold"], "true");
    let beside = submit(&[], &format!("[ -e '{}' ] || exit 3", repaired.display()));
    cluster.until_state(&beside, "FAILED");
    as_bea(&["release", &later]).ok();
    as_bea(&["wait", "--name", "trial"]).code(3);

    std::fs::write(&repaired, "").expect("a file");
    as_bea(&["resubmit", &failed, &beside]).ok();
    as_bea(&["wait", "--name", "trial"]).ok();

    // Once all its tasks have started, an array is listed only through those that still run.
    let array = submit(
        &["--array", "0-1"],
        &format!("[ $ARES_TASK_INDEX = 0 ] && [ -e '{}' ] && exit 4; sleep 2", repaired.display()),
    );
    cluster.until("a task has failed", |cluster| cluster.job(&array).array.is_some_and(|tasks| tasks.failed == 1));
    assert_ne!(as_bea(&["wait", "--name", "trial"]).code, 0);
    std::fs::remove_file(&repaired).expect("a file");
    as_bea(&["resubmit", "--failed", &array]).ok();
    as_bea(&["wait", "--name", "trial"]).ok();
}

fn waited_for(cluster: &Cluster) {
    let (good, bad) = (cluster.submit(&[], "true"), cluster.submit(&["--retries", "0", "--label", "run=b"], "exit 3"));
    let expected = [format!("Waiting for 2 jobs of {USER}: {good}-{bad}."), format!("Job {bad} FAILED")];
    cluster.ares(&["wait", &format!("{good}-{bad}")]).code(3).says(&[&expected[0], &expected[1]]);
    let [kept, cancelled] = ["run=c", "run=d"].map(|label| cluster.submit(&["--hold", "--label", label], "true"));
    cluster.ares(&["cancel", "--label", "run=d"]).ok();
    let listed = |options: &[&str]| cluster.ares(&[options, &["-o", "name"]].concat()).ok().out.trim().to_owned();
    assert_eq!(listed(&["queue", "--label", "run"]), kept);
    assert_eq!(listed(&["history", "--label", "run=d"]), cancelled);
    cluster.ares(&["cancel", &kept]).ok();
    let array = cluster.ares(&["submit", "--array", "3-5", "--", "no-such-command"]).ok().out.trim_end().to_owned();
    let first = format!("The first task that failed is {array}_3: ");
    cluster.ares(&["wait", &array]).says(&[&first, "\"no-such-command\" not found"]);
    cluster.ares(&["show", &array]).ok().shows(&[&format!("Not run    {array}_3: "), "\"no-such-command\" not found"]);
    cluster.ares(&["why", &array]).ok().shows(&[&format!("Not run    {array}_3: ")]);
    cluster
        .ares(&["exec", &array, "--", "true"])
        .refused(3, &[&format!("Specify one of its tasks, such as {array}_3")]);

    let behind = ["submit", "--array", "3-5", "--after", &format!("aftercorr:{array}"), "--", "true"];
    let behind = cluster.ares(&behind).ok().out.trim_end().to_owned();
    cluster.ares(&["wait", &behind]).says(&[&format!("tasks 3-5: ares resubmit --failed {array} {behind}\n")]);
    let skipped = ["did not satisfy the --after aftercorr dependency", "the new job has no dependencies"];
    cluster.ares(&["show", &format!("{behind}_4")]).ok().shows(&skipped);
}

fn what_has_ended(cluster: &Cluster) {
    let (job, proceed) = cluster.submit_gated(&["--gpus", "2", "--retries", "0", "--name", "a,b"], "sleep 1; exit 4");
    proceed();
    cluster.ares(&["wait", &job]).code(4);
    let history = |args: &[&str]| cluster.ares(&[&["history", "--since", "1h"], args].concat());
    history(&["--name", "a,b"]).ok().says(&["No finished jobs match."]);
    history(&["-n", "3"]).ok().says(&["No finished jobs match.", "--limit 3 to limit the number of jobs."]);
    history(&["--state", "failed", "--name", "a*"]).ok().shows(&["GPU HOURS", "FAILED", "gpus: rank 0 exited with 4"]);
    assert_eq!(history(&["-o", "name", "--limit", "1"]).ok().out, format!("{job}\n"), "the newest comes first");
    let listed = history(&["-o", "json", &job]).json();
    assert_eq!((&listed[0]["exit_code"], &listed[0]["ran_on"][0]), (&4.into(), &"gpus".into()), "{listed}");
    let (ran, used) = (listed[0]["run_ms"].as_u64(), listed[0]["gpu_ms"].as_u64());
    assert!(ran >= Some(900) && used >= ran.map(|ran| 2 * ran), "{listed}");
    let table = history(&["-o", "csv"]).ok().out;
    assert!(table.starts_with("id,array_job,array_index,name,user,") && table.contains(",\"a,b\","), "{table}");
    assert_eq!(table.lines().count() - 1, history(&["-o", "jsonl"]).ok().out.lines().count());
    history(&["--by", "user"]).ok().shows(&["JOBS", USER, "ann"]).says(&["Total: "]);
    assert_eq!(history(&["--until", "1h", "-o", "json"]).json(), serde_json::json!([]));
    history(&["--state", "running"]).refused(2, &["a job that is RUNNING has not ended"]);
    cluster.ares(&["queue", "-o", "csv"]).refused(2, &["support -o csv"]);

    let file = cluster.path("events").display().to_string();
    history(&["export", &file]).refused(2, &["ares history export writes all events"]);
    cluster.ares(&["history", "export", &file]).ok().says(&[" events in "]);
}
