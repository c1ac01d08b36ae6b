//! A node of a test: a directory, an agent in a process of its own, and what runs under it.

use std::ffi::OsString;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use gpu_agent::Options;
use gpu_agent::agent::containers::{RuntimeChoice, RuntimeKind};
use gpu_agent::ipc::record::{self, Containment, Pid};
use gpu_agent::shim::isolation::cgroup_limits;
use gpu_agent::shim::isolation::cgroups::ProcessCgroups;
use gpu_agent::shim::isolation::containment::may_kill_in;
use proto::v1::{ReadLogRequest, agent_logs_client::AgentLogsClient};
use rustix::process::{Resource, Rlimit, setrlimit};

/// The test binary is its own agent and shim.
pub const AGENT: &str = "agent";
pub const SHIM: &str = "shim";

/// A shell command that waits for [`TestNode::release`].
pub const AWAIT_RELEASE: &str = "until [ -e release ]; do sleep 0.02; done";

pub struct TestNode {
    pub name: String,
    pub dir: tempfile::TempDir,
    agent: Option<Child>,
    extra: Vec<String>,
}

impl TestNode {
    pub fn new(name: &str) -> Self {
        Self::with(name, &["root"])
    }

    /// More words for the agent: `root` (allow root jobs), `weak`, `awake`, `as=USER`, `dying=WORD`.
    pub fn with(name: &str, extra: &[&str]) -> Self {
        let extra = extra.iter().map(|word| (*word).to_owned()).collect();
        let dir = tempfile::tempdir().unwrap();
        // Jobs of another user go through it.
        std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o711)).unwrap();
        Self { name: name.to_owned(), dir, agent: None, extra }
    }

    /// Places the node's directory on another file system.
    pub fn within(mut self, dir: &Path) -> Self {
        self.dir = tempfile::tempdir_in(dir).unwrap();
        self
    }

    /// Adds options for the next agent.
    pub fn and(mut self, extra: &[&str]) -> Self {
        self.extra.extend(extra.iter().map(|word| (*word).to_owned()));
        self
    }

    /// Removes an option for the next agent.
    pub fn without(mut self, word: &str) -> Self {
        self.extra.retain(|extra| extra != word);
        self
    }

    /// The agent of another version, where one is given.
    pub fn start_with(&mut self, binary: Option<&Path>, leader: &str) {
        let Some(binary) = binary else { return self.start(leader) };
        let mut command = Command::new(binary);
        command.args(["agent", "--allow-root-jobs", "--server", leader, "--name", &self.name, "--dir"]);
        self.agent = Some(command.arg(self.dir.path()).stdin(Stdio::null()).spawn().unwrap());
    }

    pub fn start(&mut self, leader: &str) {
        let mut command = Command::new("/proc/self/exe");
        command.args([AGENT, leader, &self.name]).arg(self.dir.path()).args(&self.extra);
        command.stdin(Stdio::null());
        if let Some(file) = self.extra.iter().find_map(|word| word.strip_prefix("leap=")) {
            command.env(gpu_agent::clock::CLOCK_JUMP_FILE, file);
        }
        if let Some(dir) = self.extra.iter().find_map(|word| word.strip_prefix("path=")) {
            command.env("PATH", format!("{dir}:{}", std::env::var("PATH").unwrap_or_default()));
        }
        self.agent = Some(command.spawn().unwrap());
    }

    /// Starts the agent as an ordinary user who cannot see others' processes. Returns false if unsupported.
    pub fn start_unprivileged(&mut self, leader: &str) -> bool {
        const HIDE: &str =
            "mount -t proc -o hidepid=2 proc /proc && exec setpriv --reuid 1234 --regid 1234 --clear-groups";
        let within = |command: &str| {
            let mut shell = Command::new("unshare");
            shell.args(["-m", "sh", "-c", &format!("{HIDE} {command}"), "sh"]).arg(std::env::current_exe().unwrap());
            shell.stdin(Stdio::null());
            shell
        };
        if !is_root() {
            return false;
        }
        let owned = Command::new("chown").args(["-R", "1234:1234"]).arg(self.dir.path()).status();
        if !owned.is_ok_and(|status| status.success()) || !within("test -x \"$1\"").status().is_ok_and(|s| s.success())
        {
            return false;
        }
        let mut command = within("\"$@\"");
        command.args([AGENT, leader, &self.name]).arg(self.dir.path()).args(&self.extra);
        self.agent = Some(command.spawn().unwrap());
        true
    }

    /// Starts the agent with its boot clock 100,000 s ahead. Returns false if unsupported.
    pub fn start_ahead(&mut self, leader: &str) -> bool {
        self.start_within(&["--time", "--boottime", "100000"], "true", leader)
    }

    /// Starts the agent in its own PID namespace. Returns false if unsupported.
    pub fn start_apart(&mut self, leader: &str) -> bool {
        self.start_within(&["--pid", "--mount-proc"], "true", leader)
    }

    /// Starts the agent where it cannot create cgroups. Returns false if unsupported.
    pub fn start_without_groups(&mut self, leader: &str) -> bool {
        self.start_within(&["--mount"], "mount -t tmpfs -o ro none /sys/fs/cgroup", leader)
    }

    /// Starts the agent in new namespaces, after running `prepare` in them.
    fn start_within(&mut self, namespaces: &[&str], prepare: &str, leader: &str) -> bool {
        let within = || {
            let mut command = Command::new("unshare");
            command.args(namespaces).args(["--fork", "--kill-child", "sh", "-c"]).stdin(Stdio::null());
            command.arg(format!("{prepare} && exec \"$@\"")).arg("sh");
            command
        };
        if !within().arg("true").status().is_ok_and(|status| status.success()) {
            return false;
        }
        let mut command = within();
        command.arg(std::env::current_exe().unwrap()).args([AGENT, leader, &self.name]).arg(self.dir.path());
        self.agent = Some(command.args(&self.extra).spawn().unwrap());
        true
    }

    pub fn agent_pid(&self) -> i32 {
        self.agent.as_ref().unwrap().id() as i32
    }

    pub fn kill_agent(&mut self) {
        let mut agent = self.agent.take().unwrap();
        agent.kill().unwrap();
        agent.wait().unwrap();
    }

    /// Waits for the agent to exit by itself, and returns its exit code.
    pub fn left(&mut self) -> Option<i32> {
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(20) {
            if let Some(status) = self.agent.as_mut().unwrap().try_wait().unwrap() {
                self.agent = None;
                return status.code();
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("the agent did not leave");
    }

    pub fn rank_dir(&self, token: u64, rank: u32) -> PathBuf {
        self.dir.path().join(format!("attempts/{token}/{rank}"))
    }

    /// Lets the attempt's ranks continue after [`AWAIT_RELEASE`].
    pub fn release(&self, token: u64) {
        std::fs::write(self.dir.path().join(format!("attempts/{token}/work/release")), "").unwrap();
    }

    pub fn shim(&self, token: u64, rank: u32) -> Pid {
        Pid::read(&self.rank_dir(token, rank)).unwrap()
    }

    pub fn log(&self, token: u64, rank: u32) -> String {
        std::fs::read_to_string(self.rank_dir(token, rank).join("log")).unwrap_or_default()
    }

    pub async fn until_log(&self, token: u64, rank: u32, wanted: impl Fn(&str) -> bool) -> String {
        let began = Instant::now();
        loop {
            let log = self.log(token, rank);
            if wanted(&log) {
                return log;
            }
            assert!(began.elapsed() < Duration::from_secs(20), "the log never said it: {log:?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        if let Some(agent) = &mut self.agent {
            signal(agent.id() as i32, "CONT");
            let _ = agent.kill();
            let _ = agent.wait();
        }
        // Shims outlive their agent, so kill them explicitly.
        for entry in std::fs::read_dir(self.dir.path().join("attempts")).into_iter().flatten().flatten() {
            for rank in std::fs::read_dir(entry.path()).into_iter().flatten().flatten() {
                if let Some(pid) = Pid::read(&rank.path()).ok().filter(Pid::is_alive) {
                    signal(pid.number, "KILL");
                    let killed = Instant::now();
                    while pid.is_alive() && killed.elapsed() < Duration::from_secs(1) {
                        std::thread::sleep(Duration::from_millis(1));
                    }
                }
                cgroup_limits::remove_cgroups(&record::groups(&rank.path()));
            }
        }
    }
}

/// By name, as kill(1) takes it.
pub fn signal(pid: i32, name: &str) {
    Command::new("kill").args(["-s", name, &pid.to_string()]).stderr(Stdio::null()).status().unwrap();
}

pub fn is_alive(pid: i32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .is_ok_and(|stat| !stat.rsplit(')').next().unwrap_or("").trim_start().starts_with(['Z', 'X']))
}

/// Whether a line of the process's `status` file starts with this text.
pub fn has_status(pid: i32, text: &str) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/status"))
        .is_ok_and(|status| status.lines().any(|line| line.starts_with(text)))
}

/// A unique `sleep` argument, by which a test finds its processes.
pub fn word(token: u64) -> String {
    format!("3600.{:07}{token}", std::process::id())
}

/// Processes of this node with this word among their arguments.
pub fn with_argument(word: &str) -> Vec<i32> {
    let entries = std::fs::read_dir("/proc").unwrap().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let has = |pid: &i32| {
        std::fs::read(format!("/proc/{pid}/cmdline"))
            .is_ok_and(|line| line.split(|byte| *byte == 0).any(|arg| arg == word.as_bytes()))
    };
    pids.filter(has).filter(|pid| is_alive(*pid)).collect()
}

pub async fn until(what: &str, is: impl Fn() -> bool) {
    let began = Instant::now();
    while !is() {
        assert!(began.elapsed() < Duration::from_secs(20), "waited in vain: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// The control group (v2) of this process, if agents can hold jobs together by groups below it.
pub fn own_cgroup() -> Option<PathBuf> {
    ProcessCgroups::find().v2.filter(|base| may_kill_in(base))
}

pub fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// Follows a rank's log from the start until the rank ends.
pub async fn follow(address: &str, token: u64, rank: u32) -> String {
    read_log(address, token, rank, true).await
}

/// Reads a rank's log; without `follow`, only the output so far.
pub async fn read_log(address: &str, token: u64, rank: u32, follow: bool) -> String {
    let mut logs = AgentLogsClient::connect(format!("http://{address}")).await.unwrap();
    let request = ReadLogRequest { token, rank, follow, ..Default::default() };
    let mut stream = logs.read_log(request).await.unwrap().into_inner();
    let mut text = Vec::new();
    while let Some(chunk) = stream.message().await.unwrap() {
        assert_eq!(chunk.offset, text.len() as u64);
        text.extend(&chunk.data);
        if chunk.end {
            return String::from_utf8(text).unwrap();
        }
    }
    if !follow {
        return String::from_utf8(text).unwrap();
    }
    panic!("the log ended without its last chunk");
}

/// A shim that starts a process of its attempt and dies at once, with nothing on record.
fn dying_shim(word: &str) -> Vec<OsString> {
    let script = format!(
        "[ -d \"$1\" ] || exit 1; export ARES_ATTEMPT_DIR=\"$(dirname \"$1\")\"; setsid sleep {word} & \
         until grep -q sleep /proc/$!/comm; do :; done; echo began > \"$1/began\""
    );
    ["sh", "-c", &script, "sh"].map(OsString::from).to_vec()
}

fn limit_cpu(seconds: &str, maximum: Option<u64>) {
    setrlimit(Resource::Cpu, Rlimit { current: Some(seconds.parse().unwrap()), maximum }).unwrap();
}

/// The agent process: `agent LEADER NAME DIR WORDS`.
pub fn agent_main(args: &[String]) -> i32 {
    let mut options = Options::new(vec![args[0].clone()], Path::new(&args[2]).to_owned());
    options.name = Some(args[1].clone());
    options.shim = vec!["/proc/self/exe".into(), SHIM.into()];
    for word in &args[3..] {
        match word.as_str() {
            "root" => options.allow_root_jobs = true,
            "awake" => options.awake = true,
            "exclusive" => options.exclusive = true,
            "deaf" => {
                // The program itself takes SIGCHLD back before it starts an agent.
                for ignored in (1..=nix::libc::SIGRTMAX()).filter(|number| *number != nix::libc::SIGCHLD) {
                    // SAFETY: no handler is installed. Some signals can't be ignored.
                    unsafe { nix::libc::signal(ignored, nix::libc::SIG_IGN) };
                }
            }
            // As `77<>FILE` of a shell: not closed when a program starts.
            // SAFETY: no file has this number yet.
            "open_file" => assert_eq!(unsafe { nix::libc::dup2(0, 77) }, 77),
            "no_timers" => setrlimit(Resource::Sigpending, Rlimit { current: Some(0), maximum: Some(0) }).unwrap(),
            "spared" => std::fs::write("/proc/self/oom_score_adj", "-500").unwrap(),
            "weak" => options.containment = Some(Containment::Weak),
            "cgroup" => {
                options.containment = own_cgroup()
                    .map(|base| Containment::Cgroup(base.join(format!("ares-test-{}", std::process::id()))));
            }
            word => match word.split_once('=') {
                Some(("as", user)) => options.run_as = Some(user.to_owned()),
                // Taken from the environment.
                Some(("leap" | "path", _)) => {}
                Some(("containers", program)) => {
                    let kind = RuntimeKind::ALL.into_iter().find(|kind| kind.as_str() == program);
                    options.containers = RuntimeChoice::Only(kind.unwrap());
                }
                Some(("dying", word)) => options.shim = dying_shim(word),
                Some(("limit", bytes)) => options.output_limit = Some(bytes.parse().unwrap()),
                Some(("largest", bytes)) => {
                    let most = Some(bytes.parse().unwrap());
                    setrlimit(Resource::Fsize, Rlimit { current: most, maximum: most }).unwrap();
                }
                Some(("soft_largest", bytes)) => {
                    setrlimit(Resource::Fsize, Rlimit { current: Some(bytes.parse().unwrap()), maximum: None })
                        .unwrap();
                }
                Some(("soft_cpu", seconds)) => limit_cpu(seconds, None),
                Some(("hard_cpu", seconds)) => limit_cpu(seconds, Some(seconds.parse().unwrap())),
                Some(("keep", ms)) => options.keep_output = Duration::from_millis(ms.parse().unwrap()),
                Some(("hangs", ms)) => options.hangs_after = Duration::from_millis(ms.parse().unwrap()),
                Some(("look", ms)) => options.look_every = Duration::from_millis(ms.parse().unwrap()),
                Some(("frees", ms)) => options.frees_within = Duration::from_millis(ms.parse().unwrap()),
                Some(("ports", range)) => {
                    let (first, last) = range.split_once('-').unwrap();
                    options.ports = first.parse().unwrap()..=last.parse().unwrap();
                }
                Some(("checks", dir)) => options.checks = dir.into(),
                Some(("listen", address)) => options.listen = address.parse().unwrap(),
                Some(("gpus", gpus)) => options.gpus = Some(gpus.to_owned()),
                _ => panic!("{word}?"),
            },
        }
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let left = runtime.block_on(async {
        let mut term = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()).unwrap();
        gpu_agent::run(options, async move {
            term.recv().await;
        })
        .await
    });
    let _ = writeln!(std::io::stderr(), "agent left: {left:?}");
    match left {
        Ok(_) => 0,
        Err(_) => 1,
    }
}
