//! A small cluster of real processes for the tests of the command line, in a directory with a space in its name. All of
//! it ends with the value, shims included. What a command printed comes back as [`Ran`].

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Once;
use std::time::{Duration, Instant};

use nix::sys::signal::{SIGHUP, SIGINT, SIGQUIT, SigHandler, signal};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

/// How long anything may take on a busy machine.
pub const SOON: Duration = Duration::from_secs(90);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The owner of the jobs.
pub const USER: &str = "tester";

/// The binary, with no setting from outside.
pub fn ares(args: &[&str]) -> Command {
    restore_default_signals();
    let mut command = Command::new(env!("CARGO_BIN_EXE_ares"));
    for (name, _) in std::env::vars_os() {
        if ["ARES_", "HF_", "WANDB_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    for name in ["WORKER_ID", "LOG_LEVEL", "LOGNAME", "VIRTUAL_ENV", "CONDA_PREFIX"] {
        command.env_remove(name);
    }
    command.env("USER", USER).args(args).stdin(Stdio::null());
    command.env("NO_PROXY", "127.0.0.1");
    command.env("XDG_CACHE_HOME", env!("CARGO_TARGET_TMPDIR")).env("XDG_CONFIG_HOME", "/var/empty");
    command
}

/// Under `nohup cargo test &` these signals are ignored, and children would inherit that. With a handler that does nothing
/// this process still survives them, and `exec` restores the default action.
fn restore_default_signals() {
    extern "C" fn do_nothing(_: i32) {}
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        for number in [SIGHUP, SIGINT, SIGQUIT] {
            // SAFETY: neither the empty handler nor the default action touches this program's state.
            unsafe {
                if matches!(signal(number, SigHandler::Handler(do_nothing)), Ok(SigHandler::SigDfl)) {
                    signal(number, SigHandler::SigDfl).expect("a valid signal");
                }
            }
        }
    });
}

/// The account of the tests themselves: in a secure cluster a job runs as its user, so it must be there.
pub fn account() -> String {
    let named = Command::new("id").arg("-un").output().expect("id is there");
    if named.status.success() { String::from_utf8_lossy(&named.stdout).trim().to_owned() } else { USER.to_owned() }
}

pub struct Cluster {
    replicas: Vec<Child>,
    agents: BTreeMap<String, Child>,
    /// `host:port` for clients, of each replica.
    pub servers: Vec<String>,
    pub id: String,
    pub token: String,
    /// Empty in an open cluster.
    pub ca: String,
    dir: TempDir,
}

impl Cluster {
    /// One replica.
    pub fn start() -> Self {
        Self::founded(&["--bootstrap"])
    }

    /// One replica that is founded with these flags.
    pub fn founded(flags: &[&str]) -> Self {
        let dir = tempfile::Builder::new().prefix("ares cli ").tempdir().expect("a directory");
        let mut cluster = Self {
            replicas: Vec::new(),
            agents: BTreeMap::new(),
            servers: Vec::new(),
            id: String::new(),
            token: String::new(),
            ca: String::new(),
            dir,
        };
        cluster.replica(flags);
        cluster
    }

    /// One replica, a machine `gpus` of 8 simulated V100 and a machine `cores` without GPUs.
    pub fn with_machines() -> Self {
        let mut cluster = Self::start();
        cluster.agent("gpus", &["--gpus", "sim:dgx1-v100"]);
        cluster.agent("cores", &[]);
        cluster.until("both machines are ready", |cluster| {
            let nodes = cluster.json(&["nodes"]);
            nodes.as_array().is_some_and(|nodes| nodes.iter().filter(|node| node["state"] == "READY").count() == 2)
        });
        cluster
    }

    /// A further replica, a voter when this returns.
    pub fn join(&mut self) {
        let (server, token) = (self.servers[0].clone(), self.token.clone());
        self.replica(&["--join", &server, "--join-token", &token]);
        let voters = self.replicas.len();
        self.until("all replicas vote", |cluster| {
            let members = cluster.json(&["cluster", "members"]);
            members.as_array().is_some_and(|all| all.iter().filter(|one| one["voter"] == true).count() == voters)
        });
    }

    fn replica(&mut self, flags: &[&str]) {
        let dir = self.path(&format!("r{}", self.replicas.len()));
        let mut command = ares(&["server", "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0"]);
        command.arg("--dir").arg(&dir).args(flags).env("ARES_CA", &self.ca);
        self.replicas.push(self.spawn(command, &dir));
        let env = dir.join("env");
        let deadline = Instant::now() + SOON;
        while !env.is_file() {
            assert!(Instant::now() < deadline, "no replica came up: {}", read(&log_of(&dir)));
            std::thread::sleep(Duration::from_millis(10));
        }
        let env = read(&env);
        let value =
            |name: &str| env.lines().find_map(|line| line.strip_prefix(&format!("export {name}="))).map(str::to_owned);
        self.ca = value("ARES_CA").unwrap_or_default();
        let value = |name: &str| value(name).unwrap_or_else(|| panic!("{name} is in {env:?}"));
        // Its own address comes first.
        self.servers.push(value("ARES_SERVER").split(',').next().unwrap_or_default().to_owned());
        self.id = value("ARES_CLUSTER");
        self.token = value("ARES_JOIN_TOKEN");
    }

    pub fn agent(&mut self, name: &str, flags: &[&str]) {
        let dir = self.path(name);
        let mut command = ares(&["agent", "--name", name, "--allow-root-jobs", "--join-token", &self.token]);
        command.arg("--server").arg(self.servers.join(",")).arg("--dir").arg(&dir).args(flags);
        // A trial of the machine's own programs takes longer than most tests.
        command.env("ARES_CA", &self.ca).args(["--containers", "off"]);
        self.machine(name, command);
    }

    /// Runs a command as the agent of this name, in its directory.
    pub fn machine(&mut self, name: &str, command: Command) {
        let dir = self.path(name);
        let child = self.spawn(command, &dir);
        self.agents.insert(name.to_owned(), child);
    }

    fn spawn(&self, mut command: Command, dir: &Path) -> Child {
        let log = File::options().create(true).append(true).open(log_of(dir)).expect("a log");
        command.stdout(log.try_clone().expect("the log")).stderr(log);
        command.spawn().expect("ares starts")
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Another cluster of one begins at the address of this replica.
    pub fn install_anew(&mut self, at: usize) {
        self.kill_replica(at);
        let dir = self.path("anew");
        let mut command =
            ares(&["server", "--bootstrap", "--listen", &self.servers[at], "--peer-listen", "127.0.0.1:0"]);
        command.arg("--dir").arg(&dir);
        self.replicas[at] = self.spawn(command, &dir);
        self.until("the new cluster is up", |_| dir.join("env").is_file());
    }

    pub fn kill_replica(&mut self, at: usize) {
        end(&mut self.replicas[at]);
    }

    /// Starts a killed replica again; its directory knows the rest.
    pub fn restart_replica(&mut self, at: usize) {
        let dir = self.path(&format!("r{at}"));
        let mut command = ares(&["server", "--dir"]);
        command.arg(&dir).env("ARES_CA", &self.ca);
        self.replicas[at] = self.spawn(command, &dir);
    }

    pub fn kill_agent(&mut self, name: &str) {
        end(self.agents.get_mut(name).expect("it was started"));
    }

    /// As a service is stopped: the agent notes which ends of jobs the cluster knows.
    pub fn stop_agent(&mut self, name: &str) {
        let agent = self.agents.get_mut(name).expect("it was started");
        kill_process(Pid::from_child(agent), Signal::TERM).expect("it runs");
        agent.wait().expect("it ends");
    }

    // ------------------------------------------------------------------------------------------------------ commands

    /// A command against this cluster.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = ares(args);
        command.env("ARES_SERVER", self.servers.join(",")).env("ARES_CA", &self.ca).current_dir(self.dir.path());
        if !self.ca.is_empty() {
            command.env("USER", account());
        }
        command
    }

    pub fn ares(&self, args: &[&str]) -> Ran {
        run(self.command(args))
    }

    /// What the command prints with `-o json`.
    pub fn json(&self, args: &[&str]) -> Value {
        self.ares(&[&["-o", "json"], args].concat()).json()
    }

    /// Submits a shell command with these options; its id.
    pub fn submit(&self, options: &[&str], script: &str) -> String {
        let ran = self.ares(&[&["submit"], options, &["--", "sh", "-c", script]].concat()).ok();
        let id = ran.out.trim_end().to_owned();
        let is_quiet = ran.err.is_empty() || ran.err.starts_with("WARNING: ") && ran.err.lines().count() == 1;
        assert!(id.parse::<u64>().is_ok() && is_quiet, "the id alone on stdout: {ran:?}");
        id
    }

    /// Submits a job and waits until it is RUNNING. Its script begins only when the returned function is called.
    pub fn submit_gated(&self, options: &[&str], script: &str) -> (String, impl FnOnce() + use<>) {
        let gate = tempfile::NamedTempFile::new_in(self.dir.path()).expect("a file").into_temp_path();
        let job = self.submit(options, &format!("while [ -e '{}' ]; do sleep 0.1; done; {script}", gate.display()));
        self.until_state(&job, "RUNNING");
        (job, || drop(gate))
    }

    pub fn until(&self, what: &str, mut holds: impl FnMut(&Self) -> bool) {
        let deadline = Instant::now() + SOON;
        // Most conditions start a process, so constant polling would starve the cluster.
        let mut interval = Duration::from_millis(30);
        while !holds(self) {
            assert!(Instant::now() < deadline, "not within {SOON:?}: {what}");
            std::thread::sleep(interval);
            interval = MAX_POLL_INTERVAL.min(interval * 3 / 2);
        }
    }

    pub fn until_state(&self, job: &str, state: &str) {
        self.until(&format!("job {job} is {state}"), |cluster| cluster.json(&["show", job])["state"] == state);
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.agents.values_mut().for_each(end);
        self.replicas.iter_mut().for_each(end);
        // Shims outlive their agents by design.
        for pid in processes(&self.dir.path().display().to_string()) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

fn end(child: &mut Child) {
    let _ = child.kill();
    let _ = child.wait();
}

/// Live processes, but zombies, with this text in their arguments.
pub fn processes(text: &str) -> Vec<Pid> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc").expect("/proc is there").flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()).and_then(Pid::from_raw) else {
            continue;
        };
        let line = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        if String::from_utf8_lossy(&line).replace('\0', " ").contains(text) {
            found.push(pid);
        }
    }
    found
}

fn log_of(dir: &Path) -> PathBuf {
    dir.with_extension("log")
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

// ------------------------------------------------------------------------------------------------------------ results

/// A command that has ended.
pub struct Ran {
    args: Vec<String>,
    /// 128 + signal when one ended it.
    pub code: i32,
    pub out: String,
    /// Without `slow_notices`.
    pub err: String,
    /// Lines about a slow replica, which any command may print on a busy machine.
    pub slow_notices: String,
}

impl fmt::Debug for Ran {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { args, code, out, err, slow_notices } = self;
        write!(f, "ares {args:?} ended with {code}\n--- stdout\n{out}\n--- stderr\n{slow_notices}{err}")
    }
}

pub fn run(command: Command) -> Ran {
    Running::start(command).ended()
}

/// A command that runs.
pub struct Running {
    args: Vec<String>,
    child: Child,
    readers: Vec<std::thread::JoinHandle<String>>,
}

impl Running {
    pub fn start(mut command: Command) -> Self {
        let args = command.get_args().map(|arg| arg.to_string_lossy().into_owned()).collect();
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("ares starts");
        let readers = vec![drain(child.stdout.take().expect("piped")), drain(child.stderr.take().expect("piped"))];
        Self { args, child, readers }
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("it runs");
    }

    pub fn ended(mut self) -> Ran {
        let status = wait(&mut self.child, &self.args);
        let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
        let mut texts = self.readers.into_iter().map(|reader| reader.join().expect("it was read"));
        let (out, err) = (texts.next().expect("stdout"), texts.next().expect("stderr"));
        let (slow_notices, err) =
            err.split_inclusive('\n').partition(|line| line.contains("has not responded for 2 s"));
        Ran { args: self.args, code, out, err, slow_notices }
    }
}

fn wait(child: &mut Child, args: &[String]) -> ExitStatus {
    let deadline = Instant::now() + SOON;
    loop {
        if let Some(status) = child.try_wait().expect("its status") {
            return status;
        }
        if Instant::now() >= deadline {
            end(child);
            panic!("ares {args:?} did not end within {SOON:?}");
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn drain(mut from: impl Read + Send + 'static) -> std::thread::JoinHandle<String> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = from.read_to_end(&mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

impl Ran {
    pub fn ok(self) -> Self {
        assert_eq!(self.code, 0, "{self:?}");
        self
    }

    pub fn code(self, code: i32) -> Self {
        assert_eq!(self.code, code, "{self:?}");
        self
    }

    pub fn json(self) -> Value {
        let ran = self.ok();
        serde_json::from_str(&ran.out).unwrap_or_else(|error| panic!("{error}: {ran:?}"))
    }

    /// Stdout holds each of these.
    pub fn shows(self, wanted: &[&str]) -> Self {
        wanted.iter().for_each(|text| assert!(self.out.contains(text), "no {text:?} in {self:?}"));
        self
    }

    /// Stderr holds each of these.
    pub fn says(self, wanted: &[&str]) -> Self {
        wanted.iter().for_each(|text| assert!(self.err.contains(text), "no {text:?} in {self:?}"));
        self
    }

    /// A refusal: this code, nothing on stdout, and one paragraph with these words that begins with the program's name.
    pub fn refused(self, code: i32, wanted: &[&str]) {
        let ran = self.code(code).says(wanted);
        // The log of a server or agent is JSON.
        let paragraph: Vec<&str> = ran.err.lines().filter(|line| !line.starts_with('{')).collect();
        assert!(ran.out.is_empty() && paragraph.len() == 1 && paragraph[0].starts_with("ares: "), "{ran:?}");
        // A line to copy at its end has no full stop.
        let ends_well = paragraph[0].ends_with('.') && !paragraph[0].ends_with("..") || paragraph[0].contains(" -- ");
        assert!(ends_well, "{ran:?}");
    }

    /// A command line that is wrong in itself: code 2, and these words.
    pub fn misused(self, wanted: &[&str]) {
        let ran = self.code(2).says(wanted);
        assert!(ran.out.is_empty(), "{ran:?}");
    }
}

/// Says that a test can't run on this machine. What `eprintln!` prints is shown only of tests that fail.
pub fn skipped(why: &str) {
    let _ = std::io::Write::write_all(&mut std::io::stderr(), format!("SKIPPED: {why}\n").as_bytes());
}
