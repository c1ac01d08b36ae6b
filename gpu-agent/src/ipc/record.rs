//! What the agent and the shim leave for each other on disk, in the directory of one rank: the order (`spec`), the
//! watching process with the rank's control groups (`pid`), and how the rank ended (`exit`, synced and written atomically).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use job_runtime::atomic_file::{self, Durability};
use job_runtime::mount::Mount;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::{PidfdFlags, Signal, pidfd_open, pidfd_send_signal, test_kill_process};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::agent_tag::AgentTag;
use super::control_page::ControlPage;
use crate::clock;
pub use crate::shim::graceful_stop::SignalScope;
use crate::sys::{kernel_text, processes};

pub use crate::sys::processes::PROC;

pub const SPEC: &str = "spec";
pub const LOCK: &str = "lock";
pub const CONTROL: &str = "control";
pub const PID: &str = "pid";
/// In the attempt's directory: init of the PID namespace that its ranks on this machine share.
pub const INIT: &str = "init";
/// In an attempt's directory where no PID namespace holds its processes: its path at the start, by which they are marked.
pub const PLACE: &str = "place";
/// In a rank's directory: its shim died, and a search that could see all processes found none of it.
pub const SWEPT: &str = "swept";
pub const GO: &str = "go";
/// In a rank's directory: the leader's current message for its output.
pub const NOTICE: &str = "notice";
/// The same message, for the terminals of each rank's steps.
pub const TERMINAL_NOTICE: &str = "terminal-notice";
/// In the attempt's directory: the path of its recorded checkpoint if that was gone at its start, or else empty.
pub const MISSING_CHECKPOINT: &str = "missing-checkpoint";
pub const EXIT: &str = "exit";
pub const LOG: &str = "log";
/// A capped copy of what the rank wrote to the job's output files, in the format of the log.
pub const REDIRECTED: &str = "redirected";
/// Extension of the file that replaces the directory of an attempt that left no output and no files.
pub const PACKED: &str = "packed";
/// Room reserved for an exit record, in bytes: more than it needs.
const EXIT_BYTES: usize = 4 << 10;
/// Longest explanation that is held in the control page.
const MAX_HELD_CHARS: usize = 500;

/// Whether the error means that the thing looked for is gone. After any other error it may still exist, or be alive.
pub fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(nix::libc::ESRCH)
}

/// Whether a record is corrupt, so that reading it again will not help.
pub fn is_damaged(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

/// What a shim runs, and how.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    pub argv: Vec<String>,
    pub env: Vec<(String, String)>,
    pub cwd: PathBuf,
    /// `cwd` is the attempt's own directory: the shim enters it before it takes on the user's rights.
    pub own_cwd: bool,
    pub user: Option<User>,
    /// CPUs that the rank may use; empty = all.
    pub cpus: Vec<u32>,
    pub grace_ms: u64,
    /// Time limit in ms; 0 = none.
    pub limit_ms: u64,
    pub containment: Containment,
    /// The rank's soft limit of open files; 0 = the shim's own.
    #[serde(default)]
    pub files: u64,
    /// Bytes of output that are kept whole; 0 = all.
    #[serde(default)]
    pub output_limit: u64,
    /// Inode of `cwd` where the job was submitted; 0 = any directory at that path will do.
    #[serde(default)]
    pub cwd_inode: u64,
    /// If false, the rank starts in `own_dir` where the directory with that inode is missing.
    #[serde(default)]
    pub needs_directory: bool,
    /// If false, the rank starts without an activated environment that is missing.
    #[serde(default)]
    pub needs_environment: bool,
    /// The attempt's own directory, as the rank sees it.
    #[serde(default)]
    pub own_dir: PathBuf,
    /// The node's path of that directory, if the shim is to mount it at `own_dir`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mounted_work: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub read_only_inputs: Vec<InputMount>,
    /// This machine's name.
    #[serde(default)]
    pub node: String,
    #[serde(default)]
    pub agent: Option<AgentTag>,
    /// Whether the rank's log starts with notices about what this node lacks. Set for one rank per node.
    #[serde(default)]
    pub tells: bool,
    /// From the leader, for the start of the rank's output.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub start_notice: String,
    /// Whether the rank reads stdin, whose socket the shim receives as its standard output.
    #[serde(default)]
    pub input: bool,
    #[serde(default)]
    pub limits: Limits,
    /// Its GPUs are AMD's, which have variables of their own.
    #[serde(default)]
    pub has_amd_gpus: bool,
    /// The attempt was granted AMD GPUs.
    #[serde(default)]
    pub needs_kfd: bool,
    /// The container that the rank runs in.
    #[serde(default)]
    pub inside: Option<ContainerSpec>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub private_dirs: Vec<PrivateDir>,
    /// The rank has a terminal, to which callers come through the agent.
    #[serde(default)]
    pub terminal: bool,
    #[serde(default)]
    pub warning: Warning,
    /// Replaces SIGTERM when the node shuts down; 0 = none.
    #[serde(default)]
    pub checkpoint_signal: u8,
    #[serde(default)]
    pub signal_scope: SignalScope,
    /// The warning goes only to the first process.
    #[serde(default)]
    pub batch_signal: bool,
    /// Empty = none.
    #[serde(default)]
    pub stall_pattern: String,
    #[serde(default)]
    pub attached: Attachments,
}

/// A temporary directory of the node, of which the attempt has its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivateDir {
    /// Without symbolic links.
    pub path: PathBuf,
    /// The usual names that lead to it.
    pub aliases: Vec<PathBuf>,
    /// The directory to create and mount in its place; `None` = a file system in memory.
    pub storage: Option<PathBuf>,
    /// The node's entries that stay visible, if they exist.
    pub names: BTreeSet<String>,
    /// So do those of the job's user whose names begin like this.
    pub prefixes: BTreeSet<String>,
    /// Those of `names` that must exist, since the job would otherwise lose its output.
    #[serde(default)]
    pub outputs: BTreeSet<String>,
}

/// A directory or file of the node, to be mounted read-only in the attempt's own directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputMount {
    pub source: PathBuf,
    /// Relative to that directory.
    pub path: PathBuf,
}

/// A container that a runtime has created. An idle holder process keeps its file system alive until the attempt ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    pub holder: Pid,
    /// The holder lives as long as a process shares the lock of this file.
    pub lock: PathBuf,
    pub image: String,
    /// Paths of this machine that it shows, whatever the job asks for.
    pub always: Vec<PathBuf>,
    /// The agent's `--mount`s; skipped if the rank's user cannot reach them.
    #[serde(default)]
    pub node_mounts: Vec<Mount>,
    /// The rank's user must be able to reach these.
    pub mounts: Vec<Mount>,
    /// Where the rank starts; empty = in `cwd`.
    pub workdir: PathBuf,
}

/// A signal before the time limit, for the processes that catch it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warning {
    /// 0 = none.
    pub signal: u8,
    /// How long before the limit.
    pub before_ms: u64,
}

/// A rank's script and output files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachments {
    /// The command's script, if it came with the job; else empty.
    pub script: PathBuf,
    /// The file that receives stdout instead of the log.
    pub stdout: Option<Sink>,
    pub stderr: Option<Sink>,
    /// Whether the command gets defaults for torchrun, which depend on its scripts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub torchrun_defaults: bool,
}

/// A user's output file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sink {
    pub path: PathBuf,
    /// Whether to truncate the file rather than append to it.
    pub replaces: bool,
}

/// What a rank may use. The default limits nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Memory of all its processes, in MiB; 0 = no limit.
    pub mem_mib: u64,
    /// Without a limit: its part of the attempt's reservation, if the agent lends what it uses beyond that; else 0.
    #[serde(default)]
    pub share_mib: u64,
    /// Its processes and threads; 0 = no limit.
    #[serde(default)]
    pub processes: u64,
    /// Device files that it may not open.
    pub devices: Vec<DeniedDevices>,
    /// Whether the launch fails if `devices` cannot be denied: the node promises isolation, or the rank selects GPUs by
    /// index among those it can open.
    pub must_close: bool,
    /// The cgroups that enforce these limits and the CPU set, where the node supports them.
    pub groups: Vec<Group>,
    /// The cgroup (v2) in which the rank can be frozen. Unless it is one of the rank's own, the first freeze creates it.
    #[serde(default)]
    pub freezer: Option<PathBuf>,
    /// Whether the rank must start in `freezer`, by which a replica on this host recognises its connections.
    #[serde(default)]
    pub is_marked: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resource {
    Memory,
    Cores,
    Devices,
    Processes,
}

/// A cgroup that limits one resource. Under v2, all of a rank's groups are the same directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    pub of: Resource,
    pub is_v2: bool,
    pub path: PathBuf,
}

/// An access rule for the character devices with one major number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeniedDevices {
    pub major: u32,
    /// Minor numbers that stay open.
    pub open: Vec<u32>,
    /// Minor numbers in use. cgroup v1 can deny all minors or listed ones, but cannot express "all except".
    pub known: Vec<u32>,
    /// Whether minors outside `known` stay accessible, because they belong to other kinds of devices.
    #[serde(default)]
    pub others_open: bool,
}

impl DeniedDevices {
    /// Denies all minors except `open`.
    pub fn all_except(major: u32, open: Vec<u32>, known: Vec<u32>) -> Self {
        Self { major, open, known, others_open: false }
    }

    /// Denies only the `known` minors that are not in `open`.
    pub fn only(major: u32, known: Vec<u32>, open: Vec<u32>) -> Self {
        Self { major, open, known, others_open: true }
    }

    /// The known minors that are denied.
    pub fn named(&self) -> impl Iterator<Item = u32> {
        self.known.iter().copied().filter(move |minor| !self.open.contains(minor))
    }
}

/// The user that a rank runs as.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub name: String,
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
    pub home: PathBuf,
    pub shell: PathBuf,
}

/// What holds a rank's processes together, strongest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Containment {
    /// The shim is init of the rank's PID namespace, or init ends with the shim: its death kills every descendant.
    PidNamespace {
        /// Made inside a user namespace, for an agent that is not root.
        user_namespace: bool,
    },
    /// The rank's own control group (v2), killed as a whole. In an agent's settings: the beginning of these paths,
    /// unique among the machine's agents.
    Cgroup(PathBuf),
    /// The process group, and descendants found through the child subreaper: a shim that is killed leaves some behind.
    Weak,
}

impl Containment {
    /// The containment of one rank.
    pub fn for_rank(&self, token: u64, rank: u32) -> Self {
        match self {
            Containment::Cgroup(prefix) => {
                let mut path = prefix.clone().into_os_string();
                path.push(format!("-{token}-{rank}"));
                Containment::Cgroup(path.into())
            }
            other => other.clone(),
        }
    }

    /// The name of this containment in the node's record.
    pub fn as_str(&self) -> &'static str {
        match self {
            Containment::PidNamespace { .. } => "pidns",
            Containment::Cgroup(_) => "cgroup",
            Containment::Weak => "weak",
        }
    }
}

/// How the rank's own process ended: an exit code, or a signal (`code` is 0 then).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    pub code: i32,
    pub signal: u8,
}

impl Exit {
    pub const OK: Self = Self { code: 0, signal: 0 };
}

/// Why the rank ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    Own,
    Stopped,
    TimeLimit,
    LeaseEnd,
    /// A shutdown or a user signalled the shim. On disk and on the wire this is LeaseEnd, which every release reads:
    /// the work counts as lost, whatever the exit code.
    #[serde(rename(serialize = "LeaseEnd"))]
    Interrupted,
}

impl Cause {
    /// The word on the wire.
    pub fn as_str(self) -> &'static str {
        match self {
            Cause::Own => "OWN",
            Cause::Stopped => "STOPPED",
            Cause::TimeLimit => "TIME_LIMIT",
            Cause::LeaseEnd | Cause::Interrupted => "LEASE_END",
        }
    }
}

/// What the processes of a rank used together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceUsage {
    /// The most memory at a time; 0 = not known.
    pub peak_mib: u64,
    pub cpu_ms: u64,
    /// The part of `cpu_ms` that was spent in the kernel.
    #[serde(default)]
    pub system_cpu_ms: u64,
    /// From its command's start to its end.
    #[serde(default)]
    pub run_ms: u64,
    /// One of its processes was killed at its memory limit, or for using more than its share.
    pub out_of_memory: bool,
    /// One of its processes was killed for lack of memory, its own or the node's.
    #[serde(default)]
    pub oom_killed: bool,
}

/// Why a rank could not be started, and whether the job or the node is at fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub node_fault: bool,
    /// A new attempt would fail as well, such as for a missing command, directory or script.
    pub is_permanent: bool,
    pub why: String,
}

impl Failure {
    pub fn node_fault(why: String) -> Self {
        Self { node_fault: true, is_permanent: false, why }
    }

    /// A fault of the job that a new attempt would meet again.
    pub(crate) fn permanent(why: String) -> Self {
        Self { node_fault: false, is_permanent: true, why }
    }
}

/// The end of one rank. Recorded only when none of its processes is left.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Exited {
        exit: Exit,
        cause: Cause,
        /// When its last process was gone, in ms of CLOCK_BOOTTIME; 0 = not known.
        #[serde(default)]
        at: u64,
        #[serde(default)]
        used: ResourceUsage,
    },
    /// Stopped, or its lease ended, while it waited at the barrier.
    NeverStarted,
    /// `node_fault`: the disk, the shim or the agent's rights failed; otherwise the job's command, directory or
    /// environment did.
    LaunchFailed {
        node_fault: bool,
        /// Another attempt would fail as well.
        #[serde(default)]
        in_vain: bool,
        why: String,
    },
}

/// The exit record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    pub outcome: Outcome,
    /// ms since 1970: for display, and for how long the output is kept.
    pub wall_ms: u64,
    /// Processes that still ran when the rank's command ended by itself, by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left: Vec<String>,
    /// Paths that the job named and filled in its own temporary directories, which end with the attempt.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub temporary_paths: Vec<String>,
}

/// The exit records in a [`PACKED`] file, by the name of each rank's directory.
#[derive(Serialize, Deserialize)]
pub struct PackedExits {
    pub exits: BTreeMap<String, ExitRecord>,
}

/// An outcome that could not be written to disk, and that the shim publishes in the control page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsavedOutcome {
    pub outcome: Outcome,
    /// The write error; 0 = unknown.
    pub errno: i32,
}

impl UnsavedOutcome {
    pub fn put(mut outcome: Outcome, error: &io::Error, control: &ControlPage) {
        if let Outcome::LaunchFailed { why, .. } = &mut outcome {
            *why = why.chars().take(MAX_HELD_CHARS).collect();
        }
        if let Ok(text) = serde_json::to_vec(&UnsavedOutcome { outcome, errno: error.raw_os_error().unwrap_or(0) }) {
            control.hold(&text);
        }
    }

    pub fn from_control(control: &ControlPage) -> Option<Self> {
        serde_json::from_slice(&control.held()?).ok()
    }
}

/// A process with its start time, so that a later process with the same number is not mistaken for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pid {
    pub number: i32,
    /// The start time in clock ticks since boot, without the reader's time namespace offset that /proc/PID/stat
    /// includes.
    pub start: u64,
}

/// Milliseconds of a clock tick in /proc.
pub(crate) const TICK_MS: i64 = 10;

impl Pid {
    /// The calling process, under its number in `proc` (which may show another PID namespace).
    pub fn current(proc: &Path) -> io::Result<Self> {
        let number = fs::read_link(proc.join("self"))?;
        let number =
            number.to_str().and_then(|text| text.parse().ok()).ok_or_else(|| io::Error::other("no /proc/self"))?;
        Self::look(proc, number).map(|(pid, _)| pid)
    }

    /// The process that has this number now.
    pub fn from_number(number: i32) -> io::Result<Self> {
        Self::look(Path::new(PROC), number).map(|(pid, _)| pid)
    }

    /// The process, and whether it has ended.
    fn look(proc: &Path, number: i32) -> io::Result<(Self, bool)> {
        let stat = processes::stat_in(proc, number)?;
        let start = stat.starttime.saturating_add_signed(-clock::boot_offset_ms() / TICK_MS);
        Ok((Self { number, start }, processes::has_ended(&stat)))
    }

    /// A zombie counts as dead: if it was init of a PID namespace, everything in the namespace is dead too. A process
    /// that can't be read counts as alive.
    pub fn is_alive(&self) -> bool {
        match Self::look(Path::new(PROC), self.number) {
            Ok((now, has_ended)) => now.start == self.start && !has_ended,
            Err(error) => !is_gone(&error),
        }
    }

    /// Whether a process with this number exists that /proc hides from this user.
    pub fn is_hidden(&self) -> bool {
        let unseen = Self::look(Path::new(PROC), self.number).is_err_and(|error| is_gone(&error));
        let number = rustix::process::Pid::from_raw(self.number);
        unseen && number.is_some_and(|number| test_kill_process(number) == Err(Errno::PERM))
    }

    /// Sends SIGKILL if the process is alive; true = it was dead already.
    pub fn kill(&self) -> bool {
        if !self.is_alive() {
            return true;
        }
        self.signal(Signal::KILL);
        false
    }

    /// Sends a signal, unless the process has ended.
    pub fn signal(&self, signal: Signal) {
        let number = rustix::process::Pid::from_raw(self.number);
        if let Some(Ok(pidfd)) = number.map(|number| pidfd_open(number, PidfdFlags::empty()))
            && self.is_alive()
        {
            let _ = pidfd_send_signal(&pidfd, signal);
        }
    }

    /// The record of a shim, with the cgroups that it will create.
    pub fn write(&self, dir: &Path, groups: &[PathBuf]) -> io::Result<()> {
        let groups: String = groups.iter().map(|path| format!("{}\n", path.display())).collect();
        let text = format!("{} {}\n{groups}", self.number, self.start);
        atomic_file::write_private(&dir.join(PID), text.as_bytes(), Durability::Unsynced)
    }

    pub fn write_as(&self, dir: &Path, name: &str) -> io::Result<()> {
        atomic_file::write_private(
            &dir.join(name),
            format!("{} {}\n", self.number, self.start).as_bytes(),
            Durability::Unsynced,
        )
    }

    pub fn read(dir: &Path) -> io::Result<Self> {
        Self::read_as(dir, PID)
    }

    pub fn read_as(dir: &Path, name: &str) -> io::Result<Self> {
        let text = fs::read_to_string(dir.join(name))?;
        let mut words = text.split_ascii_whitespace();
        let number = words.next().and_then(|word| word.parse().ok());
        let start = words.next().and_then(|word| word.parse().ok());
        match (number, start) {
            (Some(number), Some(start)) => Ok(Self { number, start }),
            _ => Err(io::Error::new(io::ErrorKind::InvalidData, format!("{}: {text:?}", dir.join(name).display()))),
        }
    }
}

/// CPU time of the shim's earlier ranks, which the kernel includes in its total. Only shims of an earlier release have any.
pub fn earlier_cpu_ms(dir: &Path) -> u64 {
    let text = fs::read_to_string(dir.join(PID)).unwrap_or_default();
    text.lines().next().and_then(|line| line.split(' ').nth(2)?.parse().ok()).unwrap_or(0)
}

/// The control groups that the rank's shim has noted.
pub fn groups(dir: &Path) -> Vec<PathBuf> {
    fs::read_to_string(dir.join(PID)).unwrap_or_default().lines().skip(1).map(PathBuf::from).collect()
}

impl Spec {
    /// Readable by the agent's user alone: the environment may hold secrets.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        let text = serde_json::to_vec(self)?;
        let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(dir.join(SPEC))?;
        file.write_all(&text)
    }

    /// Reads the file and removes it.
    pub fn take(dir: &Path) -> io::Result<Self> {
        let path = dir.join(SPEC);
        let spec = serde_json::from_slice(&fs::read(&path)?)?;
        fs::remove_file(&path)?;
        Ok(spec)
    }
}

/// Reserves room for the exit record before the rank starts, so that its end can be recorded on a full disk.
pub fn reserve(dir: &Path) -> io::Result<()> {
    let mut bytes = super::control_page::unique().to_vec();
    bytes.resize(EXIT_BYTES, b' ');
    create_temp(&dir.join(EXIT))?.write_all(&bytes)
}

impl ExitRecord {
    pub fn new(outcome: Outcome, wall_ms: u64) -> Self {
        Self { outcome, wall_ms, left: Vec::new(), temporary_paths: Vec::new() }
    }

    /// Writes into the reserved room, if there is any, and syncs. The log is synced first, so that no result
    /// survives a power cut without its output.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        let path = dir.join(EXIT);
        let mut bytes = serde_json::to_vec(self)?;
        // Padding is cheaper than truncating the file.
        bytes.resize(bytes.len().max(EXIT_BYTES), b' ');
        let mut options = fs::OpenOptions::new();
        options.write(true).create(true).truncate(false).mode(0o600);
        let file = options.open(atomic_file::temp_path(&path))?;
        file.write_all_at(&bytes, 0)?;
        sync_log(&dir.join(LOG));
        atomic_file::commit_temp(&path, &file, Durability::Full)
    }

    /// `None` = no exit record yet.
    pub fn read(dir: &Path) -> io::Result<Option<Self>> {
        if let Some(ended) = read_json(&dir.join(EXIT))? {
            return Ok(Some(ended));
        }
        let Some((attempt, rank)) = dir.parent().zip(dir.file_name()) else { return Ok(None) };
        let packed: Option<PackedExits> = read_json(&attempt.with_extension(PACKED))?;
        Ok(packed.and_then(|mut packed| packed.exits.remove(rank.to_str()?)))
    }
}

/// `None` = there is no such file.
fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// The uid of a process, given as its directory in /proc. `None` if it is gone, or if its real, effective and saved uids
/// differ, as in a setuid program.
pub fn uid_of(process: &Path) -> Option<u32> {
    let status = kernel_text::read(process.join("status")).ok()?;
    let mut uids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?.split_ascii_whitespace();
    let real = uids.next()?;
    uids.all(|uid| uid == real).then_some(real)?.parse().ok()
}

/// Creates a private temporary file for [`atomic_file::commit_temp`]. An existing one keeps its inode, so it can be
/// reserved in advance.
pub fn create_temp(path: &Path) -> io::Result<File> {
    let fresh = atomic_file::temp_path(path);
    let file = match fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&fresh) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => File::create(fresh)?,
        made => return made,
    };
    file.set_permissions(fs::Permissions::from_mode(0o600))?;
    Ok(file)
}

/// Flushes a regular file to its disk, if it has content and its file system supports that.
pub(crate) fn sync(file: &File) -> io::Result<()> {
    let meta = file.metadata()?;
    if !meta.is_file() || meta.len() == 0 {
        return Ok(());
    }
    match file.sync_data() {
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => Ok(()),
        synced => synced,
    }
}

/// Makes a rank's log durable, or says in the log that this failed. The rank's result does not depend on it.
fn sync_log(path: &Path) {
    // The log may belong to the job's user, whose file lease must not block the shim.
    let opened = OpenOptions::new().append(true).custom_flags(OFlags::NONBLOCK.bits() as i32).open(path);
    if let Ok(mut log) = opened
        && let Err(error) = sync(&log)
    {
        let _ = writeln!(log, "\n[ares: output may be missing: writing it to disk failed: {error}]");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pid_is_alive_only_with_its_own_start_time() {
        let me = Pid::current(Path::new(PROC)).unwrap();
        assert_eq!(me.number as u32, std::process::id());
        assert!(me.is_alive());
        assert!(!Pid { start: me.start + 1, ..me }.is_alive());
    }

    #[test]
    fn a_spec_round_trips_and_can_be_taken_only_once() {
        let dir = tempfile::tempdir().unwrap();
        let spec = Spec {
            argv: vec!["true".into()],
            env: vec![("A".into(), "b".into())],
            cwd: "/".into(),
            own_cwd: false,
            user: None,
            cpus: vec![1],
            grace_ms: 5,
            limit_ms: 0,
            containment: Containment::Weak,
            files: 0,
            output_limit: 0,
            cwd_inode: 0,
            needs_directory: true,
            needs_environment: true,
            own_dir: PathBuf::new(),
            mounted_work: Some("/w".into()),
            read_only_inputs: vec![InputMount { source: "/c".into(), path: "data".into() }],
            node: String::new(),
            agent: Some(AgentTag(7)),
            tells: false,
            start_notice: String::new(),
            input: false,
            limits: Limits {
                groups: vec![Group { of: Resource::Cores, is_v2: true, path: "/g".into() }],
                ..Limits::default()
            },
            has_amd_gpus: true,
            needs_kfd: true,
            inside: Some(ContainerSpec {
                holder: Pid { number: 7, start: 300 },
                lock: "/l".into(),
                image: "debian:12".into(),
                always: vec!["/a".into()],
                node_mounts: vec![Mount::bind("/n", "/n", false)],
                mounts: vec![Mount::bind("/s", "/t", true)],
                workdir: PathBuf::new(),
            }),
            private_dirs: vec![PrivateDir { path: "/tmp".into(), ..PrivateDir::default() }],
            terminal: true,
            warning: Warning { signal: 12, before_ms: 9 },
            checkpoint_signal: 10,
            signal_scope: SignalScope::First,
            batch_signal: true,
            stall_pattern: "^step".into(),
            attached: Attachments {
                stdout: Some(Sink { path: "/out".into(), replaces: true }),
                ..Attachments::default()
            },
        };
        spec.write(dir.path()).unwrap();
        assert_eq!(Spec::take(dir.path()).unwrap(), spec);
        assert!(Spec::take(dir.path()).is_err());
    }
}
