//! A small cluster of real processes for CLI tests, in a directory with a space in its name. Dropping it stops every
//! process, including shims. Commands return their output as [`Ran`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{LazyLock, Once};
use std::time::Duration;
use std::{fmt, io};

use gpu_agent::agent::data_dir::attempts::Attempts;
use nix::sys::signal::{SIGHUP, SIGINT, SIGQUIT, SigHandler, signal};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use test_cluster::data_dir::ReplicaEnv;
use test_cluster::process::{self, Captured, Process};
use test_cluster::{Observer, wait};
use tokio::net::TcpSocket;

pub const SOON: Duration = wait::TIMEOUT;
pub const ELECTION_TIMEOUT_VARIABLE: &str = "ARES_ELECTION_TIMEOUT";
/// Longer than the default, so that idle replicas use less CPU and a busy machine causes no elections.
pub const ELECTION_TIMEOUT: &str = "1s";
const FAST_SUBCOMMANDS: [&str; 7] = ["show", "nodes", "why", "queue", "get", "wait", "cancel"];
/// The owner of the jobs.
pub const USER: &str = "tester";

/// The binary, with no inherited settings.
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
    // The help would show the variable's value.
    if matches!(args, ["server" | "join", ..]) && !args.iter().any(|arg| matches!(*arg, "--help" | "-h")) {
        command.env(ELECTION_TIMEOUT_VARIABLE, ELECTION_TIMEOUT);
    }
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

/// The account that runs the tests. A secure cluster runs jobs as their user, who must exist.
pub fn account() -> String {
    static ACCOUNT: LazyLock<String> = LazyLock::new(|| {
        let named = Command::new("id").arg("-un").output().expect("id is there");
        if named.status.success() { String::from_utf8_lossy(&named.stdout).trim().to_owned() } else { USER.to_owned() }
    });
    ACCOUNT.clone()
}

pub struct Cluster {
    replicas: Vec<Process>,
    agents: BTreeMap<String, Process>,
    replaced: Vec<Process>,
    /// The ports of killed replicas. Other tests would otherwise take one before its replica is back.
    reserved_ports: Vec<TcpSocket>,
    /// `host:port` for clients, of each replica.
    pub servers: Vec<String>,
    pub id: String,
    pub token: String,
    /// Empty in an open cluster.
    pub ca: String,
    default_election_timeout: bool,
    dir: TempDir,
}

/// Binds without listening. Connections are still refused, and a server that names the port still gets it.
fn reserve(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

impl Cluster {
    /// One replica.
    pub fn start() -> Self {
        Self::founded(&["--bootstrap"])
    }

    /// One replica that is founded with these flags.
    pub fn founded(flags: &[&str]) -> Self {
        Self::new(flags, false)
    }

    /// Like [`Self::founded`], for tests that depend on how soon a replica's failure is detected.
    pub fn with_default_election_timeout(flags: &[&str]) -> Self {
        Self::new(flags, true)
    }

    fn new(flags: &[&str], default_election_timeout: bool) -> Self {
        let dir = tempfile::Builder::new().prefix("ares cli ").tempdir().expect("a directory");
        let mut cluster = Self {
            replicas: Vec::new(),
            agents: BTreeMap::new(),
            replaced: Vec::new(),
            reserved_ports: Vec::new(),
            servers: Vec::new(),
            id: String::new(),
            token: String::new(),
            ca: String::new(),
            default_election_timeout,
            dir,
        };
        cluster.replica(flags);
        cluster
    }

    /// One replica and a node `gpus` with 8 simulated V100s.
    pub fn with_gpu_node() -> Self {
        let mut cluster = Self::start();
        cluster.agent("gpus", &["--gpus", "sim:dgx1-v100"]);
        cluster.until_ready(1);
        cluster
    }

    /// One replica, a machine `gpus` of 8 simulated V100 and a machine `cores` without GPUs.
    pub fn with_nodes() -> Self {
        let mut cluster = Self::start();
        cluster.agent("gpus", &["--gpus", "sim:dgx1-v100"]);
        cluster.agent("cores", &[]);
        cluster.until_ready(2);
        cluster
    }

    /// A further replica, a voter when this returns.
    pub fn join(&mut self) {
        let (server, token) = (self.servers[0].clone(), self.token.clone());
        self.replica(&["--join", &server, "--join-token", &token]);
        let voters = self.replicas.len();
        self.until("all replicas vote", |cluster| {
            let status = cluster.observe(|observer| observer.leader_status());
            status.is_some_and(|status| status.members.iter().filter(|member| member.voter).count() == voters)
        });
        // A linearizable read shows that the new configuration has a quorum.
        self.nodes();
    }

    fn replica(&mut self, flags: &[&str]) {
        let dir = self.path(&format!("r{}", self.replicas.len()));
        let mut command = ares(&["server", "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0"]);
        command.arg("--dir").arg(&dir).args(flags).env("ARES_CA", &self.ca);
        self.replicas.push(self.spawn(command, &dir));
        let env = wait::poll(SOON, || ReplicaEnv::read(&dir));
        let env = env.unwrap_or_else(|| panic!("the replica did not start: {}", read(&log_of(&dir))));
        self.servers.push(env.address);
        (self.id, self.token, self.ca) = (env.cluster_id, env.join_token, env.ca);
    }

    pub fn agent(&mut self, name: &str, flags: &[&str]) {
        let dir = self.path(name);
        let mut command = ares(&["agent", "--name", name, "--allow-root-jobs", "--join-token", &self.token]);
        command.arg("--server").arg(self.servers.join(",")).arg("--dir").arg(&dir).args(flags);
        // Probing the host's container engines takes longer than most tests.
        command.env("ARES_CA", &self.ca);
        if !flags.contains(&"--containers") {
            command.args(["--containers", "steps"]);
        }
        self.run_agent(name, command);
    }

    /// Runs a command as the agent of this name, in its directory.
    pub fn run_agent(&mut self, name: &str, command: Command) {
        let dir = self.path(name);
        let child = self.spawn(command, &dir);
        // An earlier process of this name keeps running until the cluster is dropped.
        self.replaced.extend(self.agents.insert(name.to_owned(), child));
    }

    fn spawn(&self, mut command: Command, dir: &Path) -> Process {
        command.env("ARES_SERVICE_LISTEN", "127.0.0.1:0");
        if self.default_election_timeout {
            command.env_remove(ELECTION_TIMEOUT_VARIABLE);
        }
        Process::start(command, &log_of(dir))
    }

    /// The base URL of services at this replica. A restart changes it.
    pub fn service_url(&self, at: usize) -> String {
        test_cluster::data_dir::service_url(&self.path(&format!("r{at}")))
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts a new single-replica cluster at this replica's address.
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
        self.replicas[at].kill();
        let log = self.replicas[at].log_text();
        let greeting = log.lines().rfind(|line| line.starts_with("replica ")).unwrap_or_default();
        let addresses = greeting.split([' ', ',', '/']).filter_map(|word| word.parse().ok());
        self.reserved_ports.extend(addresses.filter_map(|address| reserve(address).ok()));
    }

    /// Starts a killed replica again; its directory knows the rest.
    pub fn restart_replica(&mut self, at: usize) {
        let dir = self.path(&format!("r{at}"));
        let mut command = ares(&["server", "--dir"]);
        command.arg(&dir).env("ARES_CA", &self.ca);
        self.replicas[at] = self.spawn(command, &dir);
    }

    pub fn kill_agent(&mut self, name: &str) {
        self.agents.get_mut(name).expect("it was started").kill();
    }

    /// Takes away a node's directory, as if its disk had failed. It is renamed in one step, because deleting it would
    /// race with the shims and jobs that outlive the agent and still write there.
    pub fn lose_disk(&self, name: &str) {
        let lost = tempfile::Builder::new().prefix("lost ").tempdir_in(self.dir.path()).expect("a directory").keep();
        std::fs::rename(self.path(name), lost).expect("the directory exists");
    }

    /// Stops the agent gracefully, so that it records which job exits the cluster has acknowledged.
    pub fn stop_agent(&mut self, name: &str) {
        let agent = self.agents.get_mut(name).expect("it was started");
        agent.terminate(SOON).unwrap_or_else(|error| panic!("{name}: {error}"));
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
        // The fast parser applies only if the subcommand comes first.
        let (subcommand, rest) = args.split_at(usize::from(FAST_SUBCOMMANDS.contains(&args[0])));
        self.ares(&[subcommand, &["-o", "json"], rest].concat()).json()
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

    pub fn observe<T>(&self, read: impl FnOnce(Observer<'_>) -> T) -> T {
        let user = if self.ca.is_empty() { USER.to_owned() } else { account() };
        read(Observer { servers: &self.servers, user: &user })
    }

    /// Reads a job by its numeric ID, without starting a process.
    pub fn job(&self, id: &str) -> proto::v1::Job {
        self.observe(|observer| observer.job(id.parse().expect("a numeric job ID")))
    }

    /// Lists the nodes without starting a process.
    pub fn nodes(&self) -> Vec<proto::v1::Node> {
        self.observe(|observer| observer.nodes())
    }

    #[track_caller]
    pub fn until(&self, what: &str, mut holds: impl FnMut(&Self) -> bool) {
        wait::until(what, || holds(self));
    }

    #[track_caller]
    pub fn until_state(&self, job: &str, state: &str) {
        wait::until(&format!("job {job} is {state}"), || match job.parse::<u64>() {
            Ok(_) => self.job(job).state == state,
            // The CLI resolves other references, such as an array's task.
            Err(_) => self.json(&["show", job])["state"] == state,
        });
    }

    #[track_caller]
    pub fn until_reason(&self, job: &str, code: &str) {
        wait::until(&format!("job {job} has the reason {code}"), || self.job(job).reason_code == code);
    }

    /// Waits until exactly `count` nodes are READY.
    #[track_caller]
    pub fn until_ready(&self, count: usize) {
        wait::until(&format!("{count} nodes are ready"), || {
            self.nodes().iter().filter(|node| node.state == "READY").count() == count
        });
    }

    /// Waits for the state of the node at `index` in `ares nodes`.
    #[track_caller]
    pub fn until_node(&self, index: usize, state: &str) {
        wait::until(&format!("node {index} is {state}"), || {
            self.nodes().get(index).is_some_and(|node| node.state == state)
        });
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let names: Vec<String> = std::mem::take(&mut self.agents).into_keys().collect();
        self.replaced.clear();
        self.replicas.clear();
        process::kill_leftovers(self.dir.path());
        // The files of jobs that were running may be outside the cluster's directory.
        for attempts in names.iter().filter_map(|name| Attempts::open(&self.path(name)).ok()) {
            for token in attempts.tokens().unwrap_or_default() {
                let _ = attempts.unpin_work(token);
            }
        }
    }
}

/// Live processes with this text in their command line.
pub fn processes(text: &str) -> Vec<Pid> {
    process::processes(|args| args.join(" ").contains(text))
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
pub struct Running(Captured);

impl Running {
    pub fn start(command: Command) -> Self {
        Self(Captured::start(command))
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0.child), signal).expect("it runs");
    }

    /// Kills the command unless it exits within `timeout`.
    pub fn kill_after(mut self, timeout: Duration) -> Ran {
        if process::wait_timeout(&mut self.0.child, timeout).is_none() {
            self.signal(Signal::KILL);
        }
        self.ended()
    }

    pub fn ended(self) -> Ran {
        let args = self.0.args.clone();
        let output = self.0.output(SOON);
        let code = process::exit_code(output.status);
        let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let (slow_notices, err) =
            err.split_inclusive('\n').partition(|line| line.contains("has not responded for 2 s"));
        Ran { args, code, out, err, slow_notices }
    }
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
        // With `-o json`, the refusal is one object.
        if let Some(error) = serde_json::from_str::<Value>(&ran.err).ok().filter(|it| it.get("exit_code").is_some()) {
            return assert!(ran.out.is_empty() && error["exit_code"] == code, "{ran:?}");
        }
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

/// Reports a skipped test. `eprintln!` output would appear only for failed tests.
pub fn skipped(why: &str) {
    let _ = std::io::Write::write_all(&mut std::io::stderr(), format!("SKIPPED: {why}\n").as_bytes());
}
