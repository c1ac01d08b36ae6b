//! What a job inherits from its submitter: the directory, the activated environment, the input and the owner.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use test_cluster::wait;

use crate::harness::{Cluster, Ran, Running, ares, run};

#[test]
fn a_job_starts_with_the_expected_directory_and_environment() {
    let cluster = Cluster::with_nodes();
    let here = cluster.path("project");
    fs::create_dir(&here).expect("a directory");
    fs::write(here.join("note.txt"), "from here\n").expect("a file");
    let here = here.canonicalize().expect("it is there");
    directories(&cluster, &here);
    settings(&cluster, &here);
    environments(&cluster);
    missing_on_the_nodes(&cluster);
    request_ids(&cluster);
    gpus_of_a_process(&cluster);
    checkpoints(&cluster);
    scripts(&cluster, &here);
    outputs(&cluster);
}

pub fn in_dir(cluster: &Cluster, dir: &Path, args: &[&str], env: &[(&str, &str)]) -> Ran {
    let mut command = cluster.command(args);
    command.current_dir(dir).env_remove("PWD").envs(env.iter().copied());
    run(command)
}

fn directories(cluster: &Cluster, here: &Path) {
    let text = here.display().to_string();
    let ran = |args: &[&str], env: &[(&str, &str)]| in_dir(cluster, here, args, env);
    let named = ran(&["run", "--", "cat", "note.txt"], &[]).ok().says(&[&format!("It starts in {text}.")]);
    assert_eq!(named.out, "from here\n");
    let fresh = ran(&["run", "--", "pwd"], &[]).ok().says(&["It starts in an empty directory; see ares init."]);
    assert_ne!(fresh.out.trim_end(), text);
    let whole = format!("{text}/note.txt");
    for command in [
        &["sh", "-c", "cat note.txt; pwd"] as &[&str],
        &["sh", "-c", "cat \"$0\"; pwd", &whole],
        &["sh", "-c", "LINE=\"$(sed -n 1p note.txt)\"; echo \"$LINE\"; pwd"],
        &["sh", "-c", "cat \"$PWD/note.txt\"; pwd"],
    ] {
        let ran = ran(&[&["run", "--"], command].concat(), &[]).ok();
        assert_eq!(ran.out, format!("from here\n{text}\n"), "{command:?}");
    }
    assert_eq!(ran(&["run", "--", "pwd"], &[("ARES_START", "here")]).ok().out.trim_end(), text);
    assert_ne!(ran(&["run", "--", "cat", "note.txt"], &[("ARES_START", "fresh")]).code, 0);
    ran(&["run", "--", "pwd"], &[("ARES_START", "there")]).refused(2, &["\"there\" is not a valid start mode"]);

    let submitted = ran(&["submit", "-o", "json", "--", "cat", "note.txt"], &[]).json();
    assert_eq!(submitted["directory"], text.as_str());
    let id = submitted["id"].to_string();
    cluster.ares(&["wait", &id]).ok();
    assert_eq!(cluster.ares(&["logs", &id]).ok().out, "from here\n");
    assert_eq!(cluster.json(&["show", &id])["directory"], text.as_str());
}

fn settings(cluster: &Cluster, here: &Path) {
    let kept = cluster.path("settings").display().to_string();
    let ran = |args: &[&str], env: &[(&str, &str)]| {
        in_dir(cluster, here, args, &[&[("XDG_CONFIG_HOME", &*kept)], env].concat())
    };
    ran(&["config", "start", "here"], &[]).ok();
    assert_eq!(ran(&["config", "start"], &[]).ok().out, "here\n");
    ran(&["config"], &[]).ok().shows(&["start   here", "config.toml", "export  -", "ARES_SERVER"]);
    assert_eq!(ran(&["run", "--", "pwd"], &[]).ok().out.trim_end(), here.display().to_string());
    assert_ne!(ran(&["run", "--", "pwd"], &[("ARES_START", "fresh")]).ok().out.trim_end(), here.display().to_string());
    ran(&["config", "start", "fresh"], &[("ARES_START", "here")])
        .ok()
        .says(&["ARES_START=here overrides this setting."]);
    ran(&["config", "start", "there"], &[]).refused(2, &["Use here or fresh"]);
    ran(&["config", "server", "nowhere"], &[]).refused(2, &["\"nowhere\" is not a valid address"]);
    ran(&["config", "server", &cluster.servers[0]], &[]).ok();
    // Without the variable, the configured server is used.
    let mut command = ares(&["nodes", "-o", "name"]);
    command.env("XDG_CONFIG_HOME", &kept);
    run(command).ok().shows(&["gpus\n"]);
    ran(&["config", "start", ""], &[]).ok();
    assert_eq!(ran(&["config", "start"], &[]).ok().out, "\n");
}

fn environments(cluster: &Cluster) {
    let venv = cluster.path("venv");
    let bin = venv.join("bin");
    fs::create_dir_all(&bin).expect("a directory");
    let (venv, bin) = (venv.display().to_string(), bin.display().to_string());
    let path = format!("{bin}:{}", std::env::var("PATH").unwrap_or_default());
    let env = [("VIRTUAL_ENV", &*venv), ("PATH", &*path), ("SECRET", "s3"), ("PROJECT", "p")];
    let get = |options: &[&str]| {
        in_dir(cluster, &cluster.path("."), &[&["run"], options, &["--", "env"]].concat(), &env).ok().out
    };
    let plain = get(&[]);
    assert!(plain.contains(&format!("VIRTUAL_ENV={venv}\n")) && !plain.contains("SECRET"), "{plain}");
    let again = ["  afresh   ares submit ", "  activate the job's environment (VIRTUAL_ENV) first, or use"];
    let job = in_dir(cluster, &cluster.path("."), &["submit", "--", "env"], &env).ok().out.trim_end().to_owned();
    cluster.ares(&["wait", &job]).ok();
    cluster.ares(&["show", &job]).ok().shows(&again);
    assert!(!get(&["--export", "none"]).contains("VIRTUAL_ENV"));
    let named = get(&["--export", "PROJECT"]);
    assert!(named.contains("PROJECT=p\n") && named.contains("VIRTUAL_ENV=") && !named.contains("SECRET"), "{named}");
    let all = get(&["--export=ALL", "-e", "PROJECT=q"]);
    assert!(all.contains("SECRET=s3\n") && all.contains("PROJECT=q\n"), "{all}");
    cluster.ares(&["submit", "--export", "GONE", "--", "true"]).refused(2, &["your environment has no such variable"]);
    cluster.ares(&["submit", "--export", "A=1", "--", "true"]).refused(2, &["To set a variable, use --env A=1"]);
}

/// Each job is released once its directory or environment is gone, as if it came from a laptop.
fn missing_on_the_nodes(cluster: &Cluster) {
    let gone = cluster.path("laptop");
    let root = gone.display().to_string();
    let path = format!("{root}/bin:/usr/bin:/bin");
    let exit_code = |options: &[&str], env: &[(&str, &str)], command: &[&str]| {
        fs::create_dir_all(gone.join("bin")).expect("a directory");
        let job = in_dir(cluster, &gone, &[&["submit", "--hold"], options, &["--"], command].concat(), env).ok().out;
        fs::remove_dir_all(&gone).expect("it is ours");
        cluster.ares(&["release", job.trim()]).ok();
        cluster.ares(&["wait", job.trim()]).code
    };
    let work = ["sh", "-c", "echo done >result"];
    let here = [("ARES_START", "here")];
    let venv = [("VIRTUAL_ENV", &*root), ("PATH", &*path)];
    let conda = [("CONDA_PREFIX", &*root), ("PATH", &*path)];
    for env in [&here[..], &venv, &conda] {
        assert_eq!([exit_code(&[], env, &work), exit_code(&[], env, &["hostname"])], [1, 0], "{env:?}");
    }
    assert_eq!([exit_code(&["--export=all"], &venv, &work), exit_code(&["--export=none"], &venv, &work)], [1, 0]);
    assert_eq!(exit_code(&[], &[], &work), 0, "it names no local file");
}

/// Request IDs are per user.
fn request_ids(cluster: &Cluster) {
    let submit = |user: &str, id: &str| {
        let args = ["submit", "--request-id", id, "--", "true"];
        in_dir(cluster, &cluster.path("."), &args, &[("USER", user)]).ok().out
    };
    let first = submit("ann", "nightly");
    assert_ne!(submit("bob", "nightly"), first);
    assert_eq!(submit("ann", "nightly"), first);
    for path in ["/usr/bin", "/home/ann/.local/bin:/usr/bin"] {
        let (args, shell) =
            (["submit", "--request-id", "nightly", "--", "true"], [("HOME", "/home/ann"), ("PATH", path)]);
        let env = [&[("USER", "ann")], &shell[..]].concat();
        assert_eq!(in_dir(cluster, &cluster.path("."), &args, &env).ok().out, first, "repeated from another shell");
    }

    let id = "8850eced-986e-8360-b9b3-50835a621bcf";
    assert_eq!(submit("ann", id), submit("ann", id), "a UUID is used as it is");
}

fn gpus_of_a_process(cluster: &Cluster) {
    let options = ["submit", "--gpus", "2", "--gpu-ids", "index", "--rank-variables", "off", "--", "true"];
    let shown = cluster.json(&["show", cluster.ares(&options).ok().out.trim_end()]);
    assert_eq!((&shown["gpu_ids"], &shown["rank_variables"]), (&"index".into(), &false.into()), "{shown}");
}

/// The next attempt may start elsewhere, so it gets the absolute path of an existing file.
fn checkpoints(cluster: &Cluster) {
    let ares = env!("CARGO_BIN_EXE_ares");
    let job = |script: &str| cluster.ares(&["run", "--", "sh", "-c", script]);
    let saved = job(&format!("echo saved >ck.pt; '{ares}' checkpoint done ck.pt")).ok();
    assert!(!saved.out.contains("not saved") && !saved.out.contains("not copied"), "{}", saved.out);
    let shared = cluster.path("ck.pt");
    std::fs::write(&shared, "weights").expect("a file");
    let quiet = job(&format!("'{ares}' checkpoint done --wait '{}'", shared.display())).ok();
    assert_eq!(quiet.out, "");
    fs::create_dir(cluster.path("empty")).expect("a directory");
    for (save, path, code) in [
        (": >ck.pt", "ck.pt", 3),
        ("mkdir -p out/1", "out", 3),
        ("true", &cluster.path("empty").display().to_string(), 3),
        ("true", "$ARES_ATTEMPT_DIR", 1),
    ] {
        job(&format!("{save}; '{ares}' checkpoint done \"{path}\"")).code(code);
    }
    job(&format!("'{ares}' checkpoint done missing.pt"))
        .code(3)
        .shows(&["ares: /", "/missing.pt does not exist: no checkpoint"]);
}

/// A script after `--` is read when the job starts, so its directives would be ignored.
fn scripts(cluster: &Cluster, here: &Path) {
    fs::write(here.join("job.sh"), "#!/bin/sh\n#SBATCH --gres=gpu:2 --time=10\ntrue\n").expect("a file");
    let submit = |args: &[&str]| in_dir(cluster, here, &[&["submit"], args].concat(), &[]);
    submit(&["--hold", "--", "sh", "job.sh"]).refused(2, &["ares submit --hold job.sh"]);
    fs::write(here.join("lr.py"), "import os\nlr = os.environ.get('LR', '1e-3')\n").expect("a file");
    fs::create_dir(here.join("tools")).expect("a directory");
    fs::write(here.join("tools/mytool"), "").expect("a file");
    let path = format!("{}:{}", here.join("tools").display(), std::env::var("PATH").unwrap_or_default());
    let env = [("LR", "0.1"), ("PYTHONPATH", "/x"), ("PATH", &*path)];
    let held = |command: &[&str]| {
        let held = in_dir(cluster, here, &[&["submit", "--hold", "--"], command].concat(), &env).ok();
        cluster.ares(&["cancel", held.out.trim_end()]).ok();
        held
    };
    held(&["python3", "lr.py"]).says(&["Edits to lr.py before the job starts"]);
    // A node on this machine has the program, but not the submitter's PATH.
    held(&["mytool"]).says(&["--export PATH"]);
    submit(&["--", "./jb.sh"]).refused(2, &["there is no ./jb.sh in ", "nothing was submitted"]);
    submit(&["--retries", "0", "--", "python3", "trian.py"]).code(2);
}

/// Where the output lies, and until when.
fn outputs(cluster: &Cluster) {
    let job = cluster.submit(&["--gpus", "1"], "true");
    cluster.ares(&["wait", &job]).ok();
    let token = cluster.json(&["show", &job])["result"]["token"].as_str().expect("a token").to_owned();
    let lies = format!("Output     on gpus in {}/{token}, until ", cluster.path("gpus/attempts").display());
    cluster.ares(&["show", &job]).ok().shows(&[&lies]);
    let output = &cluster.json(&["show", &job])["output"];
    assert_eq!(output["directory"], format!("{}/{token}", cluster.path("gpus/attempts").display()));
    assert!(output["node"] == "gpus" && output["kept_until"].as_str().is_some_and(|until| until.ends_with('Z')));
}

pub fn piped(cluster: &Cluster, args: &[&str], input: &[u8]) -> Ran {
    let (reader, mut writer) = std::io::pipe().expect("a pipe");
    writer.write_all(input).expect("it has room");
    drop(writer);
    let mut command = cluster.command(args);
    command.stdin(reader);
    run(command)
}

#[test]
fn piped_stdin_reaches_the_job_that_reads_it() {
    let cluster = &Cluster::with_gpu_node();
    piped(cluster, &["run", "--", "sh"], b"exit 4").code(4);
    let large = b"0123456789abcdef\n".repeat(3_000);
    assert_eq!(piped(cluster, &["run", "--", "wc", "-c"], &large).ok().out.trim(), "51000");
    piped(cluster, &["submit", "--", "wc"], b"exit 4")
        .ok()
        .says(&["Piped input is not forwarded", "ares run for that"]);
    piped(cluster, &["submit", "--", "sh"], b"exit 4").refused(2, &["ares run"]);
    piped(cluster, &["submit"], b"exit 4")
        .refused(2, &["no command is given. Use ares run -- bash for a piped script, or put the command after"]);

    // What the job leaves is still there for the shell.
    let list = cluster.path("list");
    fs::write(&list, "one\ntwo\nthree\n").expect("a file");
    let mut command = Command::new("sh");
    let script = "while read x; do \"$0\" run -- true && echo $x; done";
    command.args(["-c", script, env!("CARGO_BIN_EXE_ares")]).env("ARES_SERVER", &cluster.servers[0]);
    command.stdin(fs::File::open(&list).expect("there"));
    assert_eq!(run(command).ok().out, "one\ntwo\nthree\n");

    // The same of a job that reads some of it, from a file and from a pipe.
    let script = "{ \"$0\" run -- sh -c 'read x; echo got $x' 2>/dev/null; cat; }";
    let from_file = format!("{script} <\"$1\"");
    let from_pipe = format!("cat \"$1\" | {script}");
    for script in [from_file, from_pipe] {
        let mut command = Command::new("sh");
        command.args(["-c", &script, env!("CARGO_BIN_EXE_ares")]).arg(&list).env("ARES_SERVER", &cluster.servers[0]);
        assert_eq!(run(command).ok().out, "got one\ntwo\nthree\n", "{script}");
    }
    let ended = piped(cluster, &["run", "--", "true"], b"unread").ok();
    assert!(!ended.err.contains("gets no input"), "{ended:?}");
}

#[test]
fn input_that_is_sent_ahead_survives_an_agent_restart_and_returns_to_its_file() {
    let mut cluster = Cluster::with_nodes();
    let lines: String = (0..2_000_000).map(|line| format!("{line:07}\n")).collect();
    fs::write(cluster.path("data"), &lines).expect("a file");
    let mut shell = fs::File::open(cluster.path("data")).expect("it is there");
    let script =
        "cd \"$0\"; head -c 2000000 >got; touch paused; until [ -e go ]; do sleep 0.1; done; head -c 6000000 >>got";
    let dir = cluster.path("").display().to_string();
    let mut command = cluster.command(&["run", "--nodelist", "cores", "--", "sh", "-c", script, &dir]);
    command.stdin(shell.try_clone().expect("a descriptor"));
    let running = Running::start(command);
    cluster.until("the job has paused", |cluster| cluster.path("paused").exists());
    cluster.kill_agent("cores");
    cluster.agent("cores", &[]);
    fs::write(cluster.path("go"), "").expect("a file");
    running.ended().ok();
    assert!(fs::read_to_string(cluster.path("got")).expect("a file") == lines[..8_000_000]);
    assert_eq!(std::io::Seek::stream_position(&mut shell).expect("an offset"), 8_000_000);
}

#[test]
fn each_attempt_reads_the_same_file_however_far_the_last_one_got() {
    let cluster = Cluster::with_gpu_node();
    let lines: String = (0..2_000_000).map(|line| format!("{line:07}\n")).collect();
    fs::write(cluster.path("data"), &lines).expect("a file");
    let script = "head -c $((ARES_ATTEMPT * 3012345)) >\"$0$ARES_ATTEMPT\"; exec <&-; [ $ARES_ATTEMPT = 3 ]";
    let got = cluster.path("got").display().to_string();
    let mut command = cluster.command(&["run", "--retries=2", "--retry-initial=1ms", "--", "sh", "-c", script, &got]);
    command.stdin(fs::File::open(cluster.path("data")).expect("it is there"));
    run(command).ok();
    for attempt in 1..=3 {
        assert!(fs::read_to_string(format!("{got}{attempt}")).expect("a file") == lines[..attempt * 3_012_345]);
    }
}

#[test]
fn piped_input_resumes_after_an_agent_restart() {
    let mut cluster = Cluster::with_nodes();
    for (round, end) in [Cluster::kill_agent, Cluster::stop_agent].into_iter().enumerate() {
        let (reader, mut writer) = std::io::pipe().expect("a pipe");
        writer.write_all(b"one\n").expect("it has room");
        let got = cluster.path(&format!("got{round}"));
        let mut command = cluster.command(&["run", "--nodelist", "cores", "--", "tee", &got.to_string_lossy()]);
        command.stdin(reader);
        let running = Running::start(command);
        cluster.until("the job has read a line", |_| fs::read(&got).is_ok_and(|got| got == b"one\n"));
        end(&mut cluster, "cores");
        cluster.agent("cores", &[]);
        writer.write_all(b"two\n").expect("it has room");
        drop(writer);
        running.ended().ok();
        assert_eq!(fs::read(&got).expect("a file"), b"one\ntwo\n");
    }
}

#[test]
fn a_job_that_first_reads_after_an_agent_restart_gets_its_input() {
    let mut cluster = Cluster::with_nodes();
    let [input, runs, go] = ["input", "runs", "go"].map(|name| cluster.path(name));
    fs::write(&input, "late\n").expect("a file");
    let script = format!(": >'{}'; until [ -e '{}' ]; do sleep 0.1; done; grep -q late", runs.display(), go.display());
    let mut command = cluster.command(&["run", "--nodelist", "cores", "--", "sh", "-c", &script]);
    command.stdin(fs::File::open(&input).expect("a file"));
    let running = Running::start(command);
    cluster.until("the job runs", |_| runs.exists());
    cluster.kill_agent("cores");
    fs::write(&go, "").expect("a file");
    cluster.agent("cores", &[]);
    running.ended().ok();
}

/// As the README promises.
#[test]
fn dev_runs_its_job_in_the_current_directory() {
    let here = tempfile::tempdir().expect("a directory");
    let mut command = ares(&["dev", "--", "pwd"]);
    command.current_dir(here.path()).env_remove("PWD");
    let real = here.path().canonicalize().expect("there").display().to_string();
    assert_eq!(run(command).ok().out.trim_end(), real);
}

/// The first machine can't launch, and the next attempt is over before its client has looked for the first one's log.
#[test]
fn run_prints_the_output_of_the_retry_after_a_failed_launch() {
    let mut cluster = Cluster::start();
    cluster.agent("broken", &[]);
    let is_ready = |cluster: &Cluster, count: usize| cluster.nodes().len() == count;
    cluster.until("the first machine is there", |cluster| is_ready(cluster, 1));
    let attempts = cluster.path("broken").join("attempts");
    fs::remove_dir_all(&attempts).expect("it has run nothing");
    fs::write(&attempts, "").expect("a file in its place");
    let running = Running::start(cluster.command(&["run", "--", "echo", "hello"]));
    cluster.until("a launch has failed", |cluster| {
        cluster.json(&["queue", "--all"]).as_array().is_some_and(|jobs| jobs.iter().any(|job| job["attempt"] != 0))
    });
    cluster.agent("sound", &[]);
    let ran = running.ended().ok();
    assert_eq!(ran.out, "hello\n", "{ran:?}");
}

/// A window that is closed, a connection that drops.
#[test]
fn dev_stops_its_job_gracefully_on_sighup() {
    let here = tempfile::tempdir().expect("a directory");
    let script = "trap 'sleep 0.3; echo saved >state; exit 0' TERM; echo runs >state; while :; do sleep 0.1; done";
    let mut command = ares(&["dev", "--", "sh", "-c", script]);
    command.args(["sh", "./."]).current_dir(here.path()).env_remove("PWD");
    let running = Running::start(command);
    let state = here.path().join("state");
    let says = |text: &str| fs::read_to_string(&state).is_ok_and(|content| content.trim() == text);
    wait::until("the job starts", || says("runs"));
    running.signal(rustix::process::Signal::HUP);
    running.ended().code(129);
    assert!(says("saved"));
}
