//! Jobs of a secure cluster run as their users, who call it from a machine where they log in. The accounts are the test's
//! own, in a mount namespace.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::harness::{Cluster, ares, run, skipped};

const USERS: [(&str, u32); 2] = [("alice", 52_001), ("bob", 52_002)];
/// Names, inside the namespace, a directory that every user may enter, with the binary.
const WITHIN: &str = "TEST_WITHIN_ACCOUNTS";
/// `sh -c ENTER DIR ARES PROGRAM ...`: the binary may be where other users can't reach it.
const ENTER: &str = r#"mount --bind "$0/passwd" /etc/passwd && mount --bind "$0/group" /etc/group &&
    mount --bind "$1" "$0/ares" || exit 77
    shift && exec "$@""#;

#[test]
fn each_job_runs_as_its_user_and_only_that_one_reads_its_output() {
    with_users(within);
}

/// Runs the current test again where alice and bob have accounts; there, this calls `within`.
pub fn with_users(within: fn(&Path)) {
    if let Some(dir) = std::env::var_os(WITHIN) {
        fs::write(Path::new(&dir).join("started"), "").expect("written");
        return within(Path::new(&dir));
    }
    let thread = std::thread::current();
    let this = thread.name().expect("a test's thread has its name");
    let dir = tempfile::tempdir().expect("a directory");
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).expect("it is ours");
    fs::write(dir.path().join("ares"), "").expect("written");
    let accounts = |file: &str, line: fn(&str, u32) -> String| {
        let lines: String = USERS.iter().map(|(name, uid)| line(name, *uid)).collect();
        let known = fs::read_to_string(Path::new("/etc").join(file)).expect("the machine's accounts");
        fs::write(dir.path().join(file), format!("{}\n{lines}", known.trim_end())).expect("written");
    };
    accounts("passwd", |name, uid| format!("{name}:x:{uid}:{uid}::/home/{name}:/bin/sh\n"));
    accounts("group", |name, uid| format!("{name}:x:{uid}:\nlab-of-{name}:x:{}:{name}\n", uid + 100));
    let mut command = Command::new("unshare");
    command.args(["-m", "sh", "-c", ENTER]).arg(dir.path()).arg(env!("CARGO_BIN_EXE_ares"));
    command.arg(std::env::current_exe().expect("this program")).args(["--exact", this, "--nocapture"]);
    command.env(WITHIN, dir.path());
    match command.status() {
        Ok(status) if status.success() => assert!(dir.path().join("started").exists(), "no test is named {this}"),
        Ok(status) if !matches!(status.code(), Some(1 | 77)) => panic!("it failed in the namespace: {status}"),
        other => skipped(&format!("{this}: needs root and mount namespaces: {other:?}")),
    }
}

/// `command` with the arguments and the environment of `like`.
pub fn with(mut command: Command, like: &Command) -> Command {
    command.args(like.get_args()).stdin(Stdio::null());
    for (name, value) in like.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
}

fn within(dir: &Path) {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    fs::set_permissions(cluster.path(""), Permissions::from_mode(0o755)).expect("it is ours");
    cluster.agent("gpus", &[]);
    // A machine without the accounts.
    let mut bare = Command::new("unshare");
    bare.args(["-m", "sh", "-c", "umount -l /etc/passwd && umount -l /etc/group && exec \"$@\"", "sh"]);
    bare.arg(env!("CARGO_BIN_EXE_ares"));
    let (at, servers) = (cluster.path("bare").display().to_string(), cluster.servers.join(","));
    let mut agent = ares(&["agent", "--name", "bare", "--dir", &at, "--server", &servers]);
    agent.args(["--join-token", &cluster.token]).env("ARES_CA", &cluster.ca);
    cluster.run_agent("bare", with(bare, &agent));
    let line = cluster.ares(&["invite", "--login"]).ok().out;
    let words: Vec<&str> = line.split_whitespace().collect();
    let ["sudo", "ares", "join", server, invitation] = words[..] else { panic!("{line}") };
    let [own, socket] = ["login1", "gate"].map(|name| cluster.path(name).display().to_string());
    let gate = ["join", server, invitation, "--dir", &own, "--", "--name", "login1", "--socket", &socket];
    cluster.run_agent("login1", ares(&gate));
    let nodes = |cluster: &Cluster| cluster.json(&["nodes"]).as_array().cloned().unwrap_or_default();
    cluster.until_ready(2);
    let typed = |(name, uid): (&str, u32), args: &[&str]| {
        let mut command = with(Command::new(dir.join("ares")), &cluster.command(args));
        command.current_dir(cluster.path("")).env("USER", name).env("XDG_CACHE_HOME", "/var/empty").uid(uid).gid(uid);
        run(command)
    };
    let of = |user, args: &[&str]| typed(user, args).ok().out;
    let [alice, bob] = USERS;

    let refused = of(alice, &["submit", "--nodelist", "bare", "--", "true"]);
    cluster.until("it is told why it waits", |cluster| {
        let shown = cluster.json(&["show", refused.trim_end()]);
        shown["reason_code"] == "ACCOUNT" && shown["reason"].to_string().contains("alice has no account")
    });
    cluster.until("its machine says the same", |cluster| {
        let says = |reason: &str| reason.contains("ACCOUNT: there is no account alice on bare");
        nodes(cluster).iter().any(|node| node["name"] == "bare" && node["reason"].as_str().is_some_and(says))
    });
    for user in USERS {
        let name = user.0;
        let printed = of(user, &["run", "--quiet", "--", "sh", "-c", "id -un; id -Gn; echo $HOME"]);
        assert_eq!(printed, format!("{name}\n{name} lab-of-{name}\n/home/{name}\n"), "its account, groups and home");
    }

    let printed = of(alice, &["run", "--quiet", "--", "sh", "-c", "echo secret | tee kept; echo $ARES_ATTEMPT_DIR"]);
    let attempt = printed.lines().last().expect("its directory");
    let read = |user| {
        let script = "cat \"$1/0/log\" || echo no log; cat \"$1/work/kept\" || echo no file";
        of(user, &["run", "--quiet", "--", "sh", "-c", script, "sh", attempt])
    };
    let (own, others) = (read(alice), read(bob));
    assert!(own.matches("secret\n").count() == 2 && !own.contains("no log"), "{own}");
    assert!(!others.contains("secret") && others.contains("no log") && others.contains("no file"), "{others}");

    // A running job's directory is elsewhere, and stays closed whatever mode the job gives it.
    let running = of(alice, &["submit", "--", "sh", "-c", "echo secret >kept; chmod -R a+rwx .; pwd -P; sleep 600"]);
    cluster.until("it has opened its directory", |cluster| cluster.job(running.trim_end()).state == "RUNNING");
    cluster.until("it has printed it", |_| !of(alice, &["logs", running.trim_end()]).is_empty());
    let kept = format!("{}/kept", of(alice, &["logs", running.trim_end()]).trim_end());
    let read = |user| of(user, &["run", "--quiet", "--", "sh", "-c", "cat \"$1\" || echo no file", "sh", &kept]);
    assert!(read(alice).contains("secret") && !read(bob).contains("secret"));
    of(alice, &["cancel", running.trim_end()]);

    // Through the agent it is the same.
    let job = of(alice, &["submit", "--", "sh", "-c", "echo secret | tee kept"]);
    let job = job.trim_end();
    cluster.until_state(job, "SUCCEEDED");
    assert_eq!(of(alice, &["logs", job]), "secret\n");
    for command in ["logs", "fetch"] {
        typed(bob, &[command, job])
            .code(4)
            .says(&["alice's, and you are bob", "its output requires alice or an operator"]);
    }
    calls_through_the_gate(dir, &mut cluster, Path::new(&socket), job);
}

/// Neither a server nor the cluster's CA has to be named, and there is no token. `job`: one of alice, with output.
fn calls_through_the_gate(dir: &Path, cluster: &mut Cluster, socket: &Path, job: &str) {
    cluster.until("the gate is there", |_| socket.exists());
    let typed = |(name, uid): (&str, u32), args: &[&str]| {
        let mut command = with(Command::new(dir.join("ares")), &ares(args));
        command.current_dir("/").env("ARES_GATE", socket).env("XDG_CACHE_HOME", "/var/empty");
        command.env("USER", name).uid(uid).gid(uid);
        run(command)
    };
    let [alice, _] = USERS;
    cluster.until("it answers", |_| typed(alice, &["queue"]).code == 0);
    let submitted = typed(alice, &["submit", "--hold", "--", "true"]).ok().out;
    assert_eq!(cluster.json(&["show", submitted.trim_end()])["user"], "alice");
    assert_eq!(typed(alice, &["logs", job]).ok().out, "secret\n");
    typed(alice, &["policy", "set", "--order", "fifo"])
        .refused(4, &["you are alice (by the account on login1), a user", "this requires an operator"]);
    typed(("root", 0), &["queue"]).refused(4, &["root is a system account"]);
    cluster.ares(&["token", "revoke", "login1"]).ok();
    typed(alice, &["queue"]).refused(4, &["the node that signed the credential was revoked"]);

    let (own, at) = (cluster.path("login1"), socket.display().to_string());
    let log = || fs::read_to_string(own.with_extension("log")).expect("its log");
    let before = log();
    cluster.kill_agent("login1");
    cluster.run_agent("login1", ares(&["gate", "--dir", &own.display().to_string(), "--socket", &at]));
    cluster.until("a gate that starts anew tells it, too", |_| log().contains("the cluster rejects all users"));
    assert!(
        before.contains("authenticating local users") && !log()[before.len()..].contains("authenticating local users")
    );
}
