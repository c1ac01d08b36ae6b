//! `ares agent` as a service: what systemd does to its jobs under each KillMode, and its file.

use std::fs;
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use test_cluster::wait;

use crate::harness::{Cluster, SOON, ares, processes, skipped};

/// A control group of the test's own, as systemd makes one for each service.
struct Unit(PathBuf);

impl Unit {
    /// `None`: this machine permits none.
    fn make() -> Option<Self> {
        let roots = ["unified", "", "systemd", "pids"].map(|root| Path::new("/sys/fs/cgroup").join(root));
        let groups = roots.into_iter().filter(|root| root.join("cgroup.procs").exists());
        let mut groups = groups.map(|root| root.join(format!("ares-test-{}", std::process::id())));
        groups.find(|group| fs::create_dir(group).is_ok()).map(Self)
    }

    fn enter(&self, pid: Pid) {
        fs::write(self.0.join("cgroup.procs"), pid.as_raw_nonzero().to_string()).expect("the group takes it");
    }

    /// Its processes, and those of the groups below.
    fn members(&self) -> Vec<Pid> {
        fn of(group: &Path, found: &mut Vec<Pid>) {
            let members = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
            found.extend(members.lines().filter_map(|line| Pid::from_raw(line.parse().ok()?)));
            for entry in fs::read_dir(group).into_iter().flatten().flatten() {
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    of(&entry.path(), found);
                }
            }
        }
        let mut found = Vec::new();
        of(&self.0, &mut found);
        found
    }

    fn send(&self, signal: Signal) {
        for pid in self.members() {
            let _ = kill_process(pid, signal);
        }
    }
}

impl Drop for Unit {
    fn drop(&mut self) {
        wait::poll(Duration::from_secs(2), || {
            self.send(Signal::KILL);
            fs::remove_dir(&self.0).ok()
        });
    }
}

const AGENT: &str = "service";

/// The process that systemd started.
fn main_process(cluster: &Cluster) -> Option<Pid> {
    processes(&format!("--dir {}", cluster.path(AGENT).display())).into_iter().next()
}

fn start(cluster: &mut Cluster, unit: &Unit) {
    cluster.agent(AGENT, &[]);
    cluster.until("it runs", |cluster| main_process(cluster).is_some());
    unit.enter(main_process(cluster).expect("it runs"));
}

/// Sends what systemd.kill(5) promises for the end of a service.
fn stop(cluster: &Cluster, unit: &Unit, kill_mode: &str) {
    let main = main_process(cluster).expect("it runs");
    match kill_mode {
        "control-group" => unit.send(Signal::TERM),
        _ => kill_process(main, Signal::TERM).expect("it runs"),
    }
    cluster.until("the agent has stopped", |cluster| main_process(cluster).is_none());
    if kill_mode != "process" {
        cluster.until("the group is empty", |_| {
            unit.send(Signal::KILL);
            unit.members().is_empty()
        });
    }
}

/// A job that notes each of its attempts in a file, and runs until there is another one.
fn submit(cluster: &Cluster, notes: &Path) -> String {
    let script = "echo begun >>\"$0\"; until [ -e \"$0.go\" ]; do sleep 0.1; done";
    let notes = notes.display().to_string();
    let ran = cluster.ares(&["submit", "--", "sh", "-c", script, &notes]).ok();
    ran.out.trim_end().to_owned()
}

fn attempts(notes: &Path) -> usize {
    fs::read_to_string(notes).unwrap_or_default().lines().count()
}

fn end(cluster: &Cluster, job: &str, notes: &Path) {
    fs::write(notes.with_extension("go"), "").expect("a file");
    cluster.until_state(job, "SUCCEEDED");
}

/// The unit in packaging/ has KillMode=process. The other two show what that is for.
#[test]
fn jobs_survive_an_agent_service_stop_only_with_kill_mode_process() {
    let Some(unit) = Unit::make() else {
        skipped("jobs_survive_an_agent_service_stop: no control group can be made here, that needs root");
        return;
    };
    let mut cluster = Cluster::start();
    start(&mut cluster, &unit);
    for (kill_mode, wanted) in [("process", 1), ("control-group", 2), ("mixed", 2)] {
        let notes = cluster.path(kill_mode);
        let job = submit(&cluster, &notes);
        cluster.until("the job runs", |_| attempts(&notes) == 1);
        stop(&cluster, &unit, kill_mode);
        start(&mut cluster, &unit);
        cluster.until(&format!("{wanted} attempts under {kill_mode}"), |_| attempts(&notes) == wanted);
        end(&cluster, &job, &notes);
        assert_eq!(attempts(&notes), wanted, "{kill_mode}");
    }
}

#[test]
fn an_agent_reloads_its_config_file_without_restarting_jobs() {
    let mut cluster = Cluster::start();
    let file = cluster.path("my-agent.toml");
    let dir = cluster.path("filed").display().to_string();
    let (server, token) = (cluster.servers[0].clone(), cluster.token.clone());
    let write = |rack: &str, more: &str| {
        let text = format!(
            "dir = {dir:?}\r\nserver = [{server:?}]\r\njoin_token = {token:?}\r\nallow-root-jobs = true\r\nlabel = [\"rack={rack}\"]\r\n{more}"
        );
        fs::write(&file, text).expect("a file");
    };
    write("r1", "");
    let socket = cluster.path("notify");
    let systemd = UnixDatagram::bind(&socket).expect("a socket");
    systemd.set_read_timeout(Some(SOON)).expect("a limit");
    let mut command = ares(&["agent", "--name", "filed", "--config"]);
    command.arg(&file).env("NOTIFY_SOCKET", &socket);
    cluster.run_agent("filed", command);
    let mut word = [0; 7];
    systemd.recv(&mut word).expect("it has started");
    assert_eq!(&word, b"READY=1");

    let rack = |cluster: &Cluster| cluster.json(&["nodes"])[0]["labels"]["rack"].clone();
    cluster.until("the machine has joined", |cluster| rack(cluster) == "r1");
    let notes = cluster.path("notes");
    let job = submit(&cluster, &notes);
    cluster.until("the job runs", |_| attempts(&notes) == 1);
    let main = || processes(&format!("--config {}", file.display()));
    let before = main();
    let hang_up = || kill_process(before[0], Signal::HUP).expect("it runs");

    write("r2", "lisen = \"a:1\"\r\n");
    hang_up();
    let log = cluster.path("filed.log");
    let says = |text: &str| fs::read_to_string(&log).unwrap_or_default().contains(text);
    cluster.until("the slip is told", |_| says("line 6, column 1: unknown key"));
    assert_eq!(rack(&cluster), "r1");

    write("r2", "run-as = \"no-such-user\"\r\n");
    hang_up();
    cluster.until("the missing account is told", |_| says("line 6, column 1: --run-as no-such-user: no such user"));
    // That the port is taken only a new start shows.
    let taken = TcpListener::bind("127.0.0.1:0").and_then(|taken| taken.local_addr().map(|at| (taken, at)));
    let (_taken, at) = taken.expect("a port");
    write("r3", &format!("listen = \"{at}\"\r\n"));
    hang_up();
    cluster.until("it goes on as before", |_| says("is using its previous configuration: correct the file and reload"));
    let registrations = || fs::read_to_string(&log).unwrap_or_default().matches("\"registered\"").count();
    cluster.until("the machine is back", |_| registrations() == 2);
    assert_eq!((rack(&cluster), main()), ("r1".into(), before.clone()));

    write("r2", "");
    hang_up();
    cluster.until("the label has changed", |cluster| rack(cluster) == "r2");
    assert_eq!(main(), before, "systemd sees the same process");
    end(&cluster, &job, &notes);
    assert_eq!(attempts(&notes), 1);
}

#[test]
fn config_check_validates_an_agent_config_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let judge = |text: &str| {
        let file = dir.path().join("agent.toml");
        fs::write(&file, text).expect("a file");
        crate::harness::run(ares(&["config", "check", &file.display().to_string()]))
    };
    judge("dir = \"/var/lib/ares\"\nkeep-output = \"7d\"\n").ok().shows(&["agent.toml: ares agent takes it"]);
    judge("dir = \"/var/lib/ares\"\n\nkeep_imagse = \"7d\"\n")
        .misused(&["agent.toml, line 3, column 1: unknown key \"keep_imagse\". Did you mean keep-images?"]);
    judge("dir = \"/var/lib/ares\"\nkeep-output = \"7h\"\n").refused(2, &["--keep-output 7h is less than a day"]);
    let all = [
        "line 1, column 1: --run-as nobodyy: no such user",
        "line 2, column 1: --gpus sim:nope: no such machine model",
    ];
    judge("run-as = \"nobodyy\"\ngpus = \"sim:nope\"\n").misused(&all);

    for removed in ["private-tmp", "limit-memory"] {
        judge(&format!("{removed} = true\n")).misused(&["line 1, column 1", removed, "Remove it"]);
        crate::harness::run(ares(&["agent", &format!("--{removed}")])).misused(&[removed, "Remove it"]);
    }
    let exposed = "listen = \"0.0.0.0:0\"\njoin-token = \"of an open cluster\"\n";
    judge(exposed).misused(&["line 1, column 1: --listen"]);
    judge(&format!("{exposed}insecure = true\n")).ok();
    judge("listen = \"0.0.0.0:0\"\n").ok();
}
