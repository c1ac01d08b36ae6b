//! Exit codes: the job's own, or the reason why it is unknown.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use test_cluster::wait::until;

use crate::harness::{Cluster, Ran, Running, ares, processes, run};
use rustix::process::Signal;

#[test]
fn exit_codes_reflect_the_job_outcome() {
    let mut cluster = Cluster::with_nodes();
    own_codes_and_signals(&cluster);
    limits(&cluster);
    jobs_that_cannot_be_launched(&cluster);
    waiting(&cluster);
    interrupted_run(&cluster);
    locked_commands(&cluster);
    closed_pipe(&cluster);
    full_disk(&cluster);
    reader_that_leaves(&cluster);
    endless_output_without_a_reader(&cluster);
    silent_agent(&mut cluster);
}

fn shell(cluster: &Cluster, options: &[&str], script: &str) -> Ran {
    cluster.ares(&[&["run"], options, &["--", "sh", "-c", script]].concat())
}

fn own_codes_and_signals(cluster: &Cluster) {
    let ran = shell(cluster, &[], "echo out; echo err >&2").ok().says(&["SUCCEEDED (attempt 1, exit code 0)"]);
    assert_eq!(ran.out, "out\nerr\n");
    shell(cluster, &[], "exit 7").code(7).says(&["FAILED", "exit code 7"]);
    shell(cluster, &[], "exit 255").code(255);
    shell(cluster, &[], "kill -KILL $$").code(137).says(&["signal 9", "reserve more memory with --mem."]);
    shell(cluster, &[], "sh -c 'kill -KILL $$'; exit $?").code(137).says(&["reserve more memory with --mem."]);
    shell(cluster, &[], "kill -TERM $$").code(143);
    for script in ["kill -XCPU $$", "sh -c 'kill -XCPU $$'; exit $?"] {
        shell(cluster, &[], script).code(152).says(&["exceeded its CPU time limit, set by ulimit -t"]);
    }
    assert_eq!(shell(cluster, &["--quiet"], "true").ok().err, "");
    let retried = shell(cluster, &["--retries", "1", "--retry-initial", "100ms"], "echo again; exit 5").code(5);
    assert_eq!(retried.out, "again\nagain\n", "both attempts are streamed: {retried:?}");
}

fn limits(cluster: &Cluster) {
    shell(cluster, &["--time-limit", "500ms"], "exec sleep 60").code(124).says(&["TIMED_OUT", "time limit"]);
    let deaf = "trap '' TERM; while :; do sleep 0.05; done";
    let killed = ["signal 9", "It was killed 300 ms after SIGTERM", "Allow more time with --kill-grace"];
    shell(cluster, &["--time-limit", "300ms", "--kill-grace", "300ms"], deaf).code(124).says(&killed);
    let polite = "trap 'exit 0' TERM; sleep 60 & wait";
    shell(cluster, &["--time-limit", "500ms"], polite).code(124).says(&["TIMED_OUT"]);
    let much = "python3 -c \"import time; much = b'x' * 200_000_000; time.sleep(60)\"";
    let greedy = cluster.submit(&["--mem", "64MiB"], much);
    let expected =
        ["FAILED (OUT_OF_MEMORY, attempt 1, ", " MiB of memory, and --mem allows 64 MiB", "such as --mem 128MiB"];
    cluster.ares(&["wait", &greedy]).code(137).says(&expected);
    let again = format!("Again      ares resubmit {greedy} --mem 128MiB\n");
    cluster.ares(&["show", &greedy]).ok().shows(&[&again, "ares submit --mem 128MiB "]);
    let attempt = cluster.json(&["show", &greedy])["attempts"][0].clone();
    assert_eq!(attempt["cause"], "OUT_OF_MEMORY");
    assert!(attempt["peak_mem_mib"].as_u64() >= Some(64), "{attempt}");
    let recovers = cluster.submit(&["--hold", "--mem", "64MiB"], &format!("{much} || echo smaller"));
    let successor = cluster.submit(&["--after", &format!("afterok:{recovers}")], "true");
    cluster.ares(&["release", &recovers]).ok();
    cluster.ares(&["wait", &recovers]).code(137).says(&expected);
    cluster.until_state(&successor, "SKIPPED");
    assert_eq!(cluster.json(&["show", &recovers])["attempts"][0]["oom_killed_rank"], 0);
    let second_rank = format!("[ $RANK = 0 ] || {much}; true");
    shell(cluster, &["--quiet", "--ranks-per-node", "2", "--mem", "64MiB"], &second_rank).code(137);
}

fn jobs_that_cannot_be_launched(cluster: &Cluster) {
    cluster.ares(&["run", "--", "/no/such/program"]).code(1).says(&["FAILED", "/no/such/program", "not found"]);
    cluster.ares(&["run", "-D", "/no/such/directory", "--", "true"]).code(1).says(&["/no/such/directory"]);
}

fn waiting(cluster: &Cluster) {
    let (good, bad, other) = (cluster.submit(&[], "true"), cluster.submit(&["--retries", "0"], "exit 3"), "exit 4");
    let other = cluster.submit(&["--retries", "0"], other);
    cluster.ares(&["wait", &good]).ok();
    cluster.ares(&["wait", &good, &bad, &other]).code(3).says(&["SUCCEEDED", "exit code 3", "exit code 4"]);
    let long = cluster.submit(&[], "exec sleep 60");
    let late = format!("timed out after 300 ms waiting for job {long}. Check their state with ares queue");
    cluster.ares(&["wait", &long, "--patience", "300ms"]).refused(7, &[&late]);
    cluster.until_state(&long, "RUNNING");
    cluster.ares(&["cancel", &long]).ok();
    cluster.ares(&["wait", &long]).code(130).says(&["CANCELLED"]);
    let never = cluster.submit(&["--gpus", "64", "--wait-for-nodes"], "true");
    cluster.ares(&["cancel", &never]).ok();
    cluster.ares(&["wait", &never]).code(130).says(&["CANCELLED"]);

    let held = cluster.submit(&["--hold"], "true");
    let mut command = cluster.command(&["wait", &held, "--timeout", "1"]);
    let mut child = command.stderr(Stdio::piped()).spawn().expect("starts");
    let mut stderr = BufReader::new(child.stderr.take().expect("piped")).lines().map(|line| line.expect("text"));
    assert_eq!(stderr.next(), Some(format!("Job {held} waits: on hold until it is released.")));
    assert!(stderr.next().is_some_and(|line| line.ends_with("--patience 1s to limit the wait.")));
    cluster.ares(&["cancel", &held]).ok();
    assert_eq!(child.wait().expect("it ends").code(), Some(130));
}

fn interrupted_run(cluster: &Cluster) {
    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        let running = Running::start(cluster.command(&["run", "--name", "long", "--", "sleep", "7321"]));
        let mut job = String::new();
        cluster.until("it runs", |cluster| {
            let queue = cluster.json(&["queue"]);
            let found =
                queue.as_array().into_iter().flatten().find(|job| job["name"] == "long" && job["state"] == "RUNNING");
            job = found.map(|job| job["id"].to_string()).unwrap_or_default();
            !job.is_empty()
        });
        running.signal(signal);
        running.ended().code(code).says(&[&format!("cancelling job {job}")]);
        let shown = cluster.json(&["show", &job]);
        assert_eq!(shown["state"], "CANCELLED", "it ended before the command did: {shown}");
    }
    assert_eq!(processes("sleep 7321").len(), 0);
}

fn locked_commands(cluster: &Cluster) {
    cluster.ares(&["lock", "run", "code", "--", "sh", "-c", "exit 4"]).code(4).says(&["held with token"]);
    cluster.ares(&["lock", "run", "code", "--", "sh", "-c", "kill -9 $$"]).code(137);
    let held = Running::start(cluster.command(&["lock", "run", "code", "--", "sleep", "7322"]));
    cluster.until("it runs", |_| processes("sleep 7322").len() == 2);
    held.signal(Signal::TERM);
    held.ended().code(143);
    cluster.ares(&["lock", "run", "code", "--wait", "2s", "--", "true"]).ok();
}

fn closed_pipe(cluster: &Cluster) {
    for _ in 0..40 {
        cluster.submit(&["--gpus", "64", "--wait-for-nodes"], "true");
    }
    for args in [&["queue"] as &[&str], &["-o", "jsonl", "queue"], &["get", "/", "--prefix"], &["-o", "json", "queue"]]
    {
        let mut child = cluster.command(args).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("starts");
        drop(child.stdout.take());
        let output = child.wait_with_output().expect("it ends");
        assert!(output.stderr.is_empty(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        assert!(output.status.code().is_some_and(|code| code == 0), "{args:?}: {:?}", output.status);
    }
}

/// `ares submit >file` on a full disk still reports the accepted job's ID.
fn full_disk(cluster: &Cluster) {
    let full = |args: &[&str]| {
        let out = File::options().write(true).open("/dev/full").expect("Linux has it");
        let ended = cluster.command(args).stdout(out).output().expect("it ends");
        let stderr = String::from_utf8_lossy(&ended.stderr).into_owned();
        assert_eq!(ended.status.code(), Some(74), "{args:?}: {stderr}");
        match serde_json::from_str::<serde_json::Value>(&stderr) {
            Ok(error) => format!("ares: {}", error["message"].as_str().expect("a message")),
            Err(_) => stderr,
        }
    };
    for format in ["table", "json", "name"] {
        let stderr = full(&["-o", format, "submit", "--hold", "--", "true"]);
        let id = stderr
            .strip_prefix("ares: Job ")
            .and_then(|rest| rest.split_once(" was submitted, but its id could not be printed: "));
        let (id, why) = id.unwrap_or_else(|| panic!("{format}: {stderr}"));
        assert!(why.starts_with("No space left on device"), "{stderr}");
        cluster.ares(&["cancel", id]).ok();
    }
    for args in [&["queue"] as &[&str], &["-o", "json", "queue"], &["version"], &["help", "exit-codes"]] {
        assert!(full(args).starts_with("ares: cannot write the output: No space left on device"), "{args:?}");
    }
}

/// `ares run | head -1`: the job goes on when its output has no reader, and the command tells its end.
fn reader_that_leaves(cluster: &Cluster) {
    let script = "echo first; until [ -e \"$0\" ]; do sleep 0.1; done; echo second; echo third; exit 7";
    for both in [false, true] {
        let go = cluster.path(&format!("go-{both}")).display().to_string();
        let mut command = cluster.command(&["run", "--", "sh", "-c", script, &go]);
        let (reader, writer) = std::io::pipe().expect("a pipe");
        command.stdout(writer.try_clone().expect("the pipe"));
        command.stderr(if both { writer.into() } else { Stdio::null() });
        let mut child = command.spawn().expect("starts");
        drop(command);
        let mut lines = BufReader::new(reader).lines().map(|line| line.expect("text"));
        assert!(lines.any(|line| line == "first"));
        drop(lines);
        std::fs::write(&go, "").expect("a file");
        assert_eq!(child.wait().expect("it ends").code(), Some(7), "stderr closed as well: {both}");
    }
}

/// `ares run -- yes | head -1`: the command says how to end the job, and ends with it.
fn endless_output_without_a_reader(cluster: &Cluster) {
    let script = "while :; do echo more; sleep 0.05; done";
    let mut command = cluster.command(&["run", "--name", "endless", "--", "sh", "-c", script]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("starts");
    let mut first = String::new();
    // This closes the pipe behind the first line.
    BufReader::new(child.stdout.take().expect("piped")).read_line(&mut first).expect("a line");
    assert_eq!(first, "more\n");
    let job = cluster.ares(&["queue", "-o", "name", "-n", "endless"]).ok().out.trim_end().to_owned();
    let mut stderr = BufReader::new(child.stderr.take().expect("piped")).lines().map(|line| line.expect("text"));
    let wanted = format!("Ctrl-C or ares cancel {job}.");
    assert!(stderr.any(|line| line.starts_with("The output pipe was closed.") && line.ends_with(&wanted)));
    cluster.ares(&["cancel", &job]).ok();
    let rest: Vec<String> = stderr.collect();
    assert_eq!(child.wait().expect("it ends").code(), Some(130), "{rest:?}");
}

/// `run` reports each outage of an agent, and loses none of the output.
fn silent_agent(cluster: &mut Cluster) {
    let (go, errors) = (cluster.path("silent"), cluster.path("silent.err"));
    let wait = format!("until [ -e '{}'.$n ]; do sleep 0.1; done", go.display());
    let script = format!("for n in 1 2; do echo $n; {wait}; done; echo last; exit 9");
    let mut command = cluster.command(&["run", "--gpus", "1", "--", "sh", "-c", &script]);
    command.stdout(Stdio::piped()).stderr(std::fs::File::create(&errors).expect("a file"));
    let mut child = command.spawn().expect("starts");
    let mut out = BufReader::new(child.stdout.take().expect("piped"));
    let stderr = || std::fs::read_to_string(&errors).expect("its messages");
    let notices =
        || stderr().matches("The agent of gpus is not responding; output will resume when it returns.").count();
    for outage in ["1", "2"] {
        let mut line = String::new();
        out.read_line(&mut line).expect("a line");
        assert_eq!(line.trim_end(), outage);
        let before = notices();
        cluster.kill_agent("gpus");
        cluster.until("the outage is reported", |_| notices() > before);
        cluster.agent("gpus", &["--gpus", "sim:dgx1-v100"]);
        std::fs::write(go.with_extension(outage), "").expect("a file");
    }
    let rest: Vec<String> = out.lines().map(|line| line.expect("text")).collect();
    assert_eq!((rest, child.wait().expect("it ends").code()), (vec!["last".to_owned()], Some(9)), "{}", stderr());
}

/// The agent names an address at which it does not listen.
#[test]
fn run_exits_with_74_if_a_successful_jobs_output_is_unreadable() {
    let mut cluster = Cluster::start();
    cluster.agent("hidden", &["--advertise", "127.0.0.9"]);
    let run = |script: &str| {
        let run = ["run", "--quiet", "--timeout", "3", "--retries", "0", "--", "sh", "-c", script];
        cluster.ares(&run).says(&["The output of job ", " is incomplete: the agent of node hidden"])
    };
    assert_eq!(run("echo data").code(74).out, "");
    run("echo data; exit 3").code(3);
}

/// One replica, one agent, one job; nothing of it stays.
#[test]
fn dev_runs_one_job_and_cleans_up() {
    dev(&["--", "true"]).ok();
    dev(&["--", "false"]).code(1).says(&["FAILED"]);
    dev(&["--", "sh", "-c", "kill -9 $$"]).code(137);
    dev(&["--gpus", "sim:nothing", "--", "true"]).refused_by_agent();
    dev(&["--gpus", "100", "--", "true"]).code(2).says(&["the job asks for 100 GPUs", "--gpus sim:hgx-h100"]);
    dev(&["run"]).misused(&["goes after --"]);
    // A program that uses select(2) breaks above its user's own limit.
    let binary = env!("CARGO_BIN_EXE_ares");
    let mut limited = Command::new("sh");
    limited.args(["-c", "ulimit -Sn 700; exec \"$0\" dev --gpus sim:dgx1-v100 -- sh -c 'ulimit -Sn'", binary]);
    assert_eq!(run(limited).ok().out.trim(), "700");
    // Some supervisors leave SIGCHLD ignored.
    let mut ignored = Command::new("bash");
    ignored.args(["-c", "trap '' CHLD; exec \"$0\" dev -- sh -c 'exit 3'", binary]);
    run(ignored).code(3);

    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        let temporary = tempfile::tempdir().expect("a directory");
        let running = Running::start(dev_in(temporary.path(), &["--", "sleep", "7323"]));
        until("the job runs", || processes("sleep 7323").len() >= 2);
        running.signal(signal);
        running.ended().code(code);
        assert_eq!(processes("sleep 7323").len(), 0, "the job ended with it");
        assert!(!has_leftovers(temporary.path()), "and its directory");
    }
}

/// Without a command `ares dev` keeps running. Its jobs end when it exits.
#[test]
fn interrupting_a_dev_cluster_stops_its_jobs_and_cleans_up() {
    let temporary = tempfile::tempdir().expect("a directory");
    let mut command = dev_in(temporary.path(), &["--gpus", "sim:hgx-h100"]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("starts");
    let mut out = BufReader::new(child.stdout.take().expect("piped"));
    let (mut greeting, mut source) = (String::new(), String::new());
    out.read_line(&mut greeting).expect("a line");
    out.read_line(&mut source).expect("a line");
    assert!(greeting.contains("with 8 GPU(s)"), "{greeting}");
    let script = format!("{source}\n\"$0\" submit --gpus 2 -- sleep 7324");
    let submitted = Command::new("sh").args(["-c", &script, env!("CARGO_BIN_EXE_ares")]).output().expect("sh starts");
    assert_eq!(submitted.stdout, b"1\n", "{submitted:?}");
    until("the job runs", || !processes("sleep 7324").is_empty());
    rustix::process::kill_process(rustix::process::Pid::from_child(&child), Signal::INT).expect("it runs");
    assert!(child.wait().expect("it ends").success());
    assert_eq!(processes("sleep 7324").len(), 0, "the job ended with it");
    assert!(!has_leftovers(temporary.path()), "and its directory");
}

/// Ignores the directory that podman leaves if it is stopped while it imports the agent's probe image.
fn has_leftovers(temporary: &std::path::Path) -> bool {
    let mut entries = std::fs::read_dir(temporary).expect("there");
    entries.any(|entry| !entry.expect("an entry").file_name().to_string_lossy().starts_with("storage"))
}

fn dev_in(temporary: &std::path::Path, args: &[&str]) -> Command {
    let mut command = ares(&[&["dev"], args].concat());
    command.env("TMPDIR", temporary);
    command
}

fn dev(args: &[&str]) -> Ran {
    run(ares(&[&["dev"], args].concat()))
}

impl Ran {
    /// As root, a line about it comes first.
    fn refused_by_agent(self) {
        self.code(2).says(&["known: hgx-h100"]);
    }
}
