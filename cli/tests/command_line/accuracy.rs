//! Requests are honoured exactly or refused: times and zones, directories, arrays and counts.

use std::fs;
use std::time::Duration;

use crate::harness::{Cluster, Ran, USER, ares, run};
use jiff::Timestamp;
use serde_json::Value;

#[test]
fn job_options_take_effect_as_given_or_are_rejected() {
    let cluster = Cluster::with_nodes();
    times_while_nothing_happens(&cluster);
    times_of_a_zone(&cluster);
    zones_that_are_not_known(&cluster);
    directories(&cluster);
    arrays(&cluster);
    some_tasks(&cluster);
    cancelled_while_they_wait(&cluster);
    words(&cluster);
    work_that_is_left_behind(&cluster);
    launches_that_fail(&cluster);
    ranks_that_fail(&cluster);
    pages_of_nodes(&cluster);
    let refused = ["--retry-multiplier 500 must be from 1 to 100"];
    cluster.ares(&["submit", "--retry-multiplier", "500", "--", "true"]).refused(2, &refused);
}

/// The cluster writes nothing while a job just runs.
fn times_while_nothing_happens(cluster: &Cluster) {
    let job = cluster.submit(&["--gpus", "2"], "exec sleep 600");
    cluster.until_state(&job, "RUNNING");
    let look = || {
        let shown = cluster.json(&["show", &job]);
        let started: Timestamp = shown["started"].as_str().expect("a time").parse().expect("RFC 3339");
        let used = cluster.json(&["report", "share"])[0]["usage_gpu_ms"].as_u64().expect("a number");
        (started.as_millisecond(), shown["run_ms"].as_i64().expect("a number"), used)
    };
    let before = look();
    std::thread::sleep(Duration::from_secs(3));
    let after = look();
    assert!((after.0 - before.0).abs() < 1_000, "it started once: {before:?}, {after:?}");
    assert!(after.1 - before.1 >= 2_900 && after.2 - before.2 >= 5_800, "it runs on: {before:?}, {after:?}");

    cluster.ares(&["node", "drain", "gpus", "--evict-after", "20m"]).ok();
    cluster.ares(&["nodes"]).ok().shows(&["draining: 1 job left, to be requeued at "]);
    for command in ["show", "why"] {
        let wanted = ["gpus is draining: this job will be requeued at ", "(in 19 min "];
        cluster.ares(&[command, &job]).ok().shows(&wanted);
    }
    let dropped = ["running jobs continue, and will no longer be requeued at "];
    cluster.ares(&["node", "drain", "gpus"]).ok().says(&dropped);
    cluster.ares(&["node", "resume", "gpus"]).ok();
    cluster.ares(&["cancel", &job]).ok();
    cluster.until_state(&job, "CANCELLED");
}

fn time(shown: &Value, key: &str) -> i64 {
    shown[key].as_str().expect("a time").parse::<Timestamp>().expect("RFC 3339").as_millisecond()
}

/// The only replica is away while one job ends and another runs on.
#[test]
fn job_times_stay_accurate_across_a_replica_outage() {
    let mut cluster = Cluster::with_gpu_node();
    let submit = |seconds: u32| {
        let script = format!("date +%s%3N; sleep {seconds}; date +%s%3N");
        cluster.submit(&["--gpus", "1"], &script)
    };
    let jobs = [submit(13), submit(5)];
    jobs.iter().for_each(|job| cluster.until_state(job, "RUNNING"));
    cluster.kill_replica(0);
    std::thread::sleep(Duration::from_secs(6));
    cluster.restart_replica(0);
    cluster.until("the replica answers", |cluster| cluster.ares(&["show", &jobs[0]]).code == 0);
    let while_it_runs = time(&cluster.json(&["show", &jobs[0]]), "started");
    let mut ran_ms = 0;
    for job in &jobs {
        cluster.until_state(job, "SUCCEEDED");
        let log = cluster.ares(&["logs", job]).ok().out;
        let printed: Vec<i64> = log.lines().filter_map(|line| line.parse().ok()).collect();
        let &[began, ended] = printed.as_slice() else { panic!("two times: {log}") };
        let shown = cluster.json(&["show", job]);
        let reported = [time(&shown, "started"), time(&shown, "ended"), shown["run_ms"].as_i64().expect("a number")];
        let is_true =
            reported.iter().zip([began, ended, ended - began]).all(|(reported, it)| (reported - it).abs() < 5_000);
        assert!(is_true, "{reported:?}, but it printed {printed:?}");
        ran_ms += ended - began;
    }
    let later = time(&cluster.json(&["show", &jobs[0]]), "started");
    assert!((while_it_runs - later).abs() < 5_000, "{while_it_runs}, then {later}");
    let used_ms = cluster.json(&["report", "share"])[0]["usage_gpu_ms"].as_i64().expect("a number");
    assert!((used_ms - ran_ms).abs() < 8_000, "{used_ms} GPU-ms of {ran_ms}");
}

/// With this TZ, and without the zones' data of the machine.
fn in_zone(cluster: &Cluster, zone: &str, args: &[&str]) -> Ran {
    let mut command = cluster.command(args);
    command.env("TZ", zone).env("TZDIR", "/var/empty");
    run(command)
}

fn times_of_a_zone(cluster: &Cluster) {
    let submit = ["submit", "--begin", "2030-01-15T08:30", "--", "true"];
    let begins = |zone: &str| {
        let job = in_zone(cluster, zone, &submit).ok().out;
        let shown = cluster.json(&["show", job.trim_end()]);
        cluster.ares(&["cancel", job.trim_end()]).ok();
        shown["begin"].as_str().expect("a time").parse::<Timestamp>().expect("RFC 3339").to_string()
    };
    assert_eq!(begins("America/New_York"), "2030-01-15T13:30:00Z");
    assert_eq!(begins("Asia/Kolkata"), "2030-01-15T03:00:00Z");
    assert_eq!(begins(""), "2030-01-15T08:30:00Z");

    let job = in_zone(cluster, "Asia/Kolkata", &submit).ok().out;
    let shown = in_zone(cluster, "Asia/Kolkata", &["show", job.trim_end()]).ok();
    shown.shows(&["Begin      2030-01-15 08:30:00 +05:30\n"]);
    cluster.ares(&["cancel", job.trim_end()]).ok();

    let soon = Timestamp::now().to_zoned_datetime(jiff::tz::TimeZone::get("Asia/Kolkata").expect("a zone"));
    let start = soon.checked_add(jiff::Span::new().hours(20)).expect("a time").datetime().to_string();
    let create = ["reservation", "create", "spring", "--maintenance", "--all", "--duration", "1h", "--start", &start];
    in_zone(cluster, "Asia/Kolkata", &create).ok();
    let begins: Timestamp =
        cluster.json(&["reservation", "show", "spring"])["start"].as_str().expect("a time").parse().expect("RFC 3339");
    let hours = begins.duration_since(soon.timestamp()).as_secs_f64() / 3_600.0;
    assert!((19.9..20.1).contains(&hours), "it begins in {hours} h");
    cluster.ares(&["reservation", "delete", "spring"]).ok();
}

/// `-D` is relative to the current directory.
fn directories(cluster: &Cluster) {
    let here = cluster.path("data");
    std::fs::create_dir(&here).expect("a directory");
    std::os::unix::fs::symlink(&here, cluster.path("link")).expect("a link");
    let pwd = |stand: &str, shell: Option<&str>, named: &str| {
        let mut command = cluster.command(&["run", "-D", named, "--", "pwd"]);
        command.current_dir(cluster.path(stand));
        if let Some(shell) = shell {
            command.env("PWD", cluster.path(shell));
        }
        run(command)
    };
    let real = here.canonicalize().expect("it is there").display().to_string();
    assert_eq!(pwd("data", None, ".").ok().out.trim_end(), real);
    assert_eq!(pwd(".", None, "data").ok().out.trim_end(), real);
    let linked = cluster.path("link/no/such").display().to_string();
    pwd("link", Some("link"), "no/such").refused(2, &[&format!("there is no directory {linked}")]);
    assert_eq!(pwd("data", Some("elsewhere"), ".").ok().out.trim_end(), real, "the shell's name is an old one");
    pwd(".", None, "no/such").refused(2, &["--chdir \"no/such\": there is no directory", "absolute path"]);
}

fn arrays(cluster: &Cluster) {
    cluster.ares(&["submit", "--array", "", "--", "true"]).refused(2, &["--array \"\": it contains no index", "0-99"]);
    let array = cluster.submit(&["--array", "3-5", "--gpus", "1"], "exec sleep 600");
    cluster.until_state(&format!("{array}_5"), "RUNNING");
    assert_eq!(cluster.ares(&["queue"]).ok().err, "", "no job is left out");
    // ares queue -o name lists a task by an id of its own.
    let task = (array.parse::<u64>().expect("a number") + 2).to_string();
    let named = format!("{task} is task 4 of array {array}. Refer to its tasks as {array}_3.");
    cluster.ares(&["cancel", &format!("{task}_3")]).refused(2, &[&named]);
    let message = format!("Job {task} (task 4 of array {array}) is being cancelled.");
    cluster.ares(&["cancel", &task]).ok().says(&[&message]);
    let one = cluster.ares(&["submit", "--array", "200", "--hold", "--", "true"]).ok();
    let one = one.says(&["--array 200 creates a single task with index 200. Use --array 0-199 for 200 tasks."]);
    cluster.ares(&["cancel", one.out.trim_end()]).ok();
    cluster.ares(&["cancel", &array]).ok();
    let held = cluster.submit(&["--hold"], "true");
    cluster.ares(&["logs", &held]).refused(3, &["it has not started, and is PENDING", &format!("ares why {held}")]);
}

/// Tasks of an array are cancelled before they start, and the others run.
fn some_tasks(cluster: &Cluster) {
    let array = cluster.submit(&["--array", "0-9%2", "--hold", "--retries", "0"], "true");
    let of = |tasks: &str| format!("{array}_{tasks}");
    let cancellation = cluster.ares(&["cancel", &of("1"), &of("4-6"), &of("[8,9%2]")]).ok();
    cancellation.says(&[&format!("Job {} is being cancelled.", of("1")), &format!("Tasks {} are", of("4-6"))]);
    cluster.ares(&["queue"]).ok().shows(&[&of("[0,2-3,7%2]")]);
    let why = format!("CANCELLED: {USER} cancelled it before it started");
    cluster.ares(&["show", &of("5")]).ok().shows(&[&why]);
    cluster.ares(&["wait", &of("5")]).code(130).says(&[&why]);
    cluster.ares(&["cancel", &of("5")]).refused(5, &["ALREADY_ENDED"]);
    cluster
        .ares(&["cancel", &of("4-6")])
        .refused(5, &["all of these tasks", &format!("ares show {array} for details")]);
    cluster.ares(&["cancel", &of("20-30")]).refused(3, &["has no task 20-30", "Its indexes are 0-9"]);
    assert_eq!(cluster.json(&["cancel", &of("2-3")])["cancelled_tasks"][0], of("2-3"));
    cluster.ares(&["release", &array]).ok();
    cluster
        .ares(&["wait", &array])
        .code(130)
        .says(&["10 tasks: 2 succeeded, 8 cancelled", "tasks 1-6,8-9: ares resubmit --cancelled "]);

    // More ranges than one request takes, and than an array can leave out.
    let wide = cluster.submit(&["--array", "0-199", "--hold"], "true");
    let cancel = |tasks: &str| cluster.ares(&["cancel", &format!("{wide}_{tasks}")]);
    let block = format!("Cancel contiguous ranges, such as {wide}_0-198");
    cancel("0-199:2").refused(5, &["this would make 100: nothing was cancelled", &block]);
    cancel("0-127:2").ok();
    cancel("1-129:2").ok();
    cluster.ares(&["queue"]).ok().shows(&[&format!("{wide}_[128,130-199]")]);
    cluster.ares(&["cancel", &wide]).ok();
}

/// The result reports the cancellation, not the previous attempt's end.
fn cancelled_while_they_wait(cluster: &Cluster) {
    let held = cluster.submit(&["--hold"], "true");
    cluster.ares(&["cancel", &held]).ok();
    cluster.ares(&["wait", &held]).code(130).says(&[&format!("CANCELLED: {USER} cancelled it before it started.")]);

    let (job, proceed) = cluster.submit_gated(&["--gpus", "2", "--retry-initial", "60s"], "sleep 0.2; exit 3");
    proceed();
    cluster.until_state(&job, "RETRYING");
    cluster.ares(&["cancel", &job]).ok();
    let why = format!("{USER} cancelled it after attempt 1");
    cluster.ares(&["wait", &job]).code(130).says(&[&format!("Job {job} CANCELLED: {why}.")]);
    for command in [&["queue", "--all"] as &[&str], &["why", &job], &["show", &job]] {
        cluster.ares(command).ok().shows(&[&why]);
    }
    let shown = cluster.json(&["show", &job]);
    assert_eq!(shown["result"]["cancelled_by"], USER, "{shown}");
    let (ran_ms, gpu_ms) = (shown["run_ms"].as_u64().expect("it ran"), shown["gpu_ms"].as_u64());
    assert!(ran_ms >= 100 && gpu_ms >= Some(2 * ran_ms) && shown["started"].is_string(), "{shown}");

    // The same for a job that was sent back to the queue.
    let requeued = cluster.submit(&["--retries", "0"], "exec sleep 600");
    cluster.until_state(&requeued, "RUNNING");
    cluster.ares(&["hold", &requeued]).ok();
    cluster.ares(&["requeue", &requeued]).ok();
    cluster.until_state(&requeued, "PENDING");
    cluster.ares(&["cancel", &requeued]).ok();
    cluster.ares(&["wait", &requeued]).code(130).says(&[&why]);

    let array = cluster.submit(&["--array", "0-9", "--hold"], "true");
    cluster.ares(&["cancel", &array]).ok();
    let all = format!("Array {array} CANCELLED: {USER} cancelled it; 10 tasks: 10 cancelled.");
    let line = format!("Those that were cancelled, tasks 0-9: ares resubmit --cancelled {array}");
    cluster.ares(&["wait", &array]).code(130).says(&[&all, &line]);
}

fn zones_that_are_not_known(cluster: &Cluster) {
    let wanted = ["TZ=Mars/Olympus is not a known time zone", "TZ=Europe/Berlin"];
    for begin in ["08:30", "2030-01-15T08:30"] {
        in_zone(cluster, "Mars/Olympus", &["submit", "--begin", begin, "--", "true"]).refused(2, &wanted);
    }
    let create = ["reservation", "create", "x", "--maintenance", "--all", "--duration", "1h", "--start", "08:30"];
    in_zone(cluster, "Mars/Olympus", &create).refused(2, &wanted);
    // Times that need no zone are read without one.
    for begin in ["now", "2026-01-15T08:30:00Z"] {
        in_zone(cluster, "Mars/Olympus", &["submit", "--begin", begin, "--", "true"]).ok();
    }
    let named = "2030-01-15T08:30[Mars/Olympus]";
    cluster.ares(&["submit", "--begin", named, "--", "true"]).refused(2, &[named, "Mars/Olympus"]);
}

fn words(cluster: &Cluster) {
    let time = cluster.ares(&["submit", "--time", "10m", "--", "true"]);
    time.misused(&["there is no option --time. Did you mean --time-limit (-t)?"]);
    cluster.ares(&["sinfo"]).misused(&["there is no command \"sinfo\". Did you mean ares nodes?"]);
    cluster.ares(&["run", "true"]).refused(2, &["the job's command goes after --: ares run -- true"]);
    let label = ["submit", "--constraint", "gpu=h100", "--dry-run", "--", "true"];
    cluster.ares(&label).ok().shows(&["no node satisfies --constraint gpu=h100", "--gpu-type"]);
    let ended = cluster.submit(&[], "true");
    cluster.ares(&["run", "-t", "1h", "--", "true"]).ok().says(&[" submitted, with a time limit of 1 h."]);

    cluster.ares(&["wait", &ended]).ok();
    cluster.ares(&["cancel", &ended]).refused(5, &[&format!("ares show {ended} for its result")]);
    cluster.ares(&["requeue", &ended]).refused(5, &[&format!("ares resubmit {ended} runs it again")]);
    let array = cluster.submit(&["--array", "0-3", "--hold"], "true");
    cluster.ares(&["why", &format!("{array}_2")]).ok().shows(&[&format!("Job {array} waits: HELD.")]);
    cluster.ares(&["requeue", &format!("{array}_2-3")]).ok().says(&["have not started, and keep their places"]);
    cluster.ares(&["cancel", &array]).ok();

    let sweep = cluster.submit(&["--array", "0-7", "--retries", "0"], "case $ARES_TASK_INDEX in 1|4|5) exit 3; esac");
    cluster.ares(&["wait", &sweep]).says(&["Those that did not succeed, tasks 1,4-5: ares resubmit --failed "]);
    cluster.ares(&["show", &sweep]).ok().shows(&[&format!("Run again  tasks 1,4-5: ares resubmit --failed {sweep}")]);
    let script = "[ $ARES_TASK_INDEX = 0 ] && exit 3; exec sleep 600";
    let goes_on = cluster.submit(&["--array", "0-1", "--retries", "0"], script);
    cluster.until_state(&format!("{goes_on}_0"), "FAILED");
    let again = ["Run again  task 0: ares resubmit --failed ", "  so far   the array is still running"];
    cluster.ares(&["show", &goes_on]).ok().shows(&again);
    cluster.ares(&["cancel", &goes_on]).ok();
    let half = cluster.submit(&["--array", "0-7", "--hold", "--retries", "0"], "[ $ARES_TASK_INDEX != 2 ]");
    cluster.ares(&["cancel", &format!("{half}_4-7")]).ok();
    cluster.ares(&["release", &half]).ok();
    cluster.ares(&["wait", &half]).code(1);
    let apart = ["Run again  task 2: ares resubmit --failed ", "Cancelled  tasks 4-7: ares resubmit --cancelled "];
    cluster.ares(&["show", &half]).ok().shows(&apart);

    let later = cluster.submit(&["--begin", "now+3h"], "true");
    for command in [&["queue"] as &[&str], &["show", &later], &["why", &later]] {
        cluster.ares(command).ok().shows(&["begins at ", " (in 2 h 59 min)"]);
    }
    cluster.ares(&["cancel", &later]).ok();
    let create = ["reservation", "create", "far", "--all", "--duration", "1h", "--start", "2099-03-01"];
    cluster.ares(&create).refused(2, &["--start 2099-03-01 is more than a year ahead"]);
}

/// A script that starts its work with `&` ends before it, and the work with the script.
fn work_that_is_left_behind(cluster: &Cluster) {
    let script = "sleep 600 & until [ \"$(cat /proc/$!/comm)\" = sleep ]; do :; done; echo started";
    let job = cluster.ares(&["submit", "-e", "LR=0.1", "--", "sh", "-c", script]).ok().out.trim_end().to_owned();
    cluster.ares(&["wait", &job]).ok();
    let wanted = [
        "Killed     sleep was still running when the job's command exited, and got killed",
        "End the script with wait",
    ];
    cluster.ares(&["show", &job]).ok().shows(&wanted).shows(&["  without  LR, which the job had"]);
    assert_eq!(cluster.json(&["show", &job])["output"]["left_running"], serde_json::json!(["sleep"]));
    cluster.ares(&["submit", "--", "sh", "-c", "nohup sleep 600 >log 2>&1 &"]).code(2);
    cluster.ares(&["submit", "-t", "", "--", "true"]).code(2);
    cluster.ares(&["submit", "-t", "30:00", "--", "true"]).refused(2, &["not a valid duration. Use 30m"]);
}

/// Waiting does not help, and the answer says so.
fn launches_that_fail(cluster: &Cluster) {
    let missing = cluster.ares(&["submit", "--", "/no/such/program"]).ok().out.trim_end().to_owned();
    cluster.ares(&["wait", &missing]).code(1);
    assert_eq!(cluster.json(&["show", &missing])["attempt"], 1, "another attempt would not find it either");
    // Nothing can be executed while it is written.
    let program = cluster.path("program");
    fs::copy("/bin/true", &program).expect("a copy");
    let writer = fs::OpenOptions::new().append(true).open(&program).expect("a file");
    let program = program.display().to_string();
    let options = ["submit", "--retry-initial", "1m", "--", &program];
    let job = cluster.ares(&options).ok().out.trim_end().to_owned();
    cluster.until_reason(&job, "BACKOFF");
    let wanted = ["ttempt 1 could not start on ", "is being written", "aiting won't help until that is fixed"];
    for command in ["why", "show"] {
        cluster.ares(&[command, &job]).ok().shows(&wanted);
    }
    cluster.ares(&["queue"]).ok().shows(&wanted);
    cluster.ares(&["cancel", &job]).ok();
    drop(writer);
}

/// The output of the first rank is shown; another one ended the job.
fn ranks_that_fail(cluster: &Cluster) {
    let script = "[ $RANK = 0 ] && exec sleep 600; echo out of memory; exit 3";
    let ran = cluster.ares(&["run", "--ranks-per-node", "2", "--", "sh", "-c", script]).code(3);
    ran.says(&["The last lines of rank 1 on ", "  out of memory\n", " -r 1 shows its full output."]);
}

/// Old clients request all nodes at once; new ones paginate.
fn pages_of_nodes(cluster: &Cluster) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let client = proto::Client::new(cluster.servers.clone(), proto::Identity::default());
    let names = |reply: &proto::v1::ListNodesReply| -> Vec<String> {
        reply.nodes.iter().map(|node| node.name.clone()).collect()
    };
    runtime.block_on(async {
        let all = client.list_nodes(proto::v1::ListNodesRequest::default()).await.expect("all");
        assert_eq!((names(&all).len(), all.next_page.as_str()), (2, ""));
        let mut request = proto::v1::ListNodesRequest { limit: 1, ..Default::default() };
        let first = client.list_nodes(&request).await.expect("a page");
        request.page = first.next_page.clone();
        let second = client.list_nodes(&request).await.expect("a page");
        assert_eq!([names(&first), names(&second)].concat(), names(&all));
        assert!(!first.next_page.is_empty() && second.next_page.is_empty());
        let transport = client.transport(&cluster.servers[0]).expect("a transport");
        let mut old = proto::v1::cluster_client::ClusterClient::new(transport);
        let reply = old.list_nodes(proto::v1::ListNodesRequest::default()).await.expect("all").into_inner();
        assert_eq!(names(&reply), names(&all));
    });
}

/// Something listens there and never answers.
#[test]
fn an_unresponsive_server_is_reported_while_the_client_waits() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = silent.local_addr().expect("bound").to_string();
    let ran = run(ares(&["-s", &address, "--timeout", "4", "queue"])).code(6);
    assert!(ran.slow_notices.starts_with(&address) && ran.slow_notices.contains("--server or ARES_SERVER"), "{ran:?}");
    ran.says(&["no replica answered"]);
}

/// Only the leader gets heartbeats, but every replica must report a dead node.
#[test]
fn every_replica_reports_a_dead_node() {
    let mut cluster = Cluster::start();
    cluster.join();
    cluster.join();
    cluster.agent("gpus", &["--gpus", "sim:dgx1-v100"]);
    cluster.until_node(0, "READY");
    let runs = cluster.submit(&["--gpus", "1"], "exec sleep 600");
    cluster.until_state(&runs, "RUNNING");
    cluster.kill_agent("gpus");
    cluster.until_node(0, "SILENT");
    cluster.ares(&["queue"]).ok().shows(&["gpus (silent)"]);
    for command in ["show", "why"] {
        let wanted =
            ["gpus has not responded for ", "the job may or may not still be running there", "confirm-dead gpus"];
        cluster.ares(&[command, &runs]).ok().shows(&wanted);
    }
    let job = cluster.submit(&["--gpus", "1"], "true");
    for server in cluster.servers.clone() {
        let ask = |args: &[&str]| cluster.json(&[&["-s", &server], args].concat());
        cluster.until("this replica knows", |_| ask(&["why", &job])["code"] == "NODES_OUT");
        let preview = ask(&["submit", "--dry-run", "--gpus", "1", "--", "true"]);
        assert_eq!(preview["code"], "NODES_OUT", "{preview}");
        assert_eq!(ask(&["queue"])[1]["reason_code"], "NODES_OUT", "behind the one that runs");
    }
    // Two of three replicas are a quorum, and the output names the missing one.
    cluster.kill_replica(2);
    let wanted = ["1 of 3 voting replicas does not respond", "stops if one more fails"];
    cluster.ares(&["cluster", "status"]).ok().says(&wanted);
    let left = cluster.ares(&["cluster", "remove", &cluster.servers[2]]).ok();
    left.says(&["Two voting replicas are left: the cluster stops if either fails."]);
    let status = cluster.ares(&["cluster", "status"]).ok().shows(&["NO MEMBER"]);
    assert!(!status.out.contains("DOWN") && status.err.is_empty(), "{status:?}");
}
