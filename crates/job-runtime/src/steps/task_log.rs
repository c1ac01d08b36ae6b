//! Sends the output and exit of an srun task to the shim on the task's node, which stores them for `ares why` and
//! `ares logs`. The task's supervisor is the sender.
//!
//! A datagram consists of a sender ID, a tag and a payload. Recording is best effort and never fails a task.

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

/// In the rank's directory.
pub const SOCKET: &str = "task-log";
/// Among the variables of a step: its [`Task`] as JSON. The shim removes the variable.
pub const VARIABLE: &str = "ARES_STEP_TASK";
pub const MAX_DATAGRAM_BYTES: usize = MAX_OUTPUT_BYTES + size_of::<SenderId>() + 1;
const MAX_OUTPUT_BYTES: usize = 32 << 10;
const MAX_TASK_BYTES: usize = 4 << 10;
const SEND_TIMEOUT: Duration = Duration::from_secs(2);
const START: u8 = 1;
const OUTPUT: u8 = 2;
const EXIT: u8 = 3;
const NOTICE: u8 = 4;
const SENDER_KILLED: u8 = 5;

/// Starts with the sender's PID.
pub type SenderId = [u8; 16];

fn sender_id(pid: u32) -> SenderId {
    let mut id = uuid::Uuid::now_v7().into_bytes();
    id[..size_of::<u32>()].copy_from_slice(&pid.to_le_bytes());
    id
}

pub fn is_same_process(a: &SenderId, b: &SenderId) -> bool {
    a[..size_of::<u32>()] == b[..size_of::<u32>()]
}

/// Reports that a signal has killed this supervisor, so that its task does not stay on record as running. Never blocks.
pub fn report_killed(rank_dir: &Path, pid: u32) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    let datagram = [&sender_id(pid)[..], &[SENDER_KILLED]].concat();
    with_address(rank_dir, SOCKET, |address| socket.send_to(&datagram, address)).map(drop)
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    pub step: u32,
    pub task: u32,
    /// From `--output` and `--error`.
    pub files: Vec<String>,
    /// The step's name.
    #[serde(default)]
    pub name: String,
    /// The number of the step's tasks on all nodes.
    #[serde(default)]
    pub tasks: u32,
    /// The step was started from outside, with `--jobid`. It is listed, but is no evidence for `ares why`.
    #[serde(default)]
    pub is_visitor: bool,
    #[serde(default)]
    pub step_size: StepSize,
}

/// What the tasks of a step may use on all nodes. All 0 in logs of earlier releases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepSize {
    pub cores: u32,
    pub gpus: u32,
    /// 0 = no limit.
    pub limit_ms: u64,
}

/// What a task used, with all its processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskUsage {
    pub user_cpu_ms: u64,
    pub system_cpu_ms: u64,
    pub peak_mem_mib: u64,
}

/// The payload of an exit. Running shims of earlier releases may read it as a [`TaskExit`].
#[derive(Serialize, Deserialize)]
struct ExitReport {
    #[serde(flatten)]
    exit: TaskExit,
    usage: Option<TaskUsage>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskExit {
    pub code: i32,
    pub signal: u32,
    /// Ares or srun signalled it before it ended.
    pub stopped: bool,
}

pub enum Event<'a> {
    Start(Task),
    Output(&'a [u8]),
    Exit(TaskExit, Option<TaskUsage>),
    /// A line for the job's log.
    Notice(&'a [u8]),
    /// From the shim: the process with the ID's PID will report no exit.
    SenderKilled,
}

/// Whether [`decode`] would parse JSON, which a process should not do with root's rights.
pub fn has_json(datagram: &[u8]) -> bool {
    matches!(datagram.get(size_of::<SenderId>()), Some(&(START | EXIT)))
}

pub fn decode(datagram: &[u8]) -> Option<(SenderId, Event<'_>)> {
    let (sender, rest) = datagram.split_first_chunk()?;
    let event = match rest.split_first()? {
        (&START, json) if json.len() <= MAX_TASK_BYTES => Event::Start(serde_json::from_slice(json).ok()?),
        (&OUTPUT, data) => Event::Output(data),
        (&EXIT, json) if json.len() <= MAX_TASK_BYTES => {
            let ExitReport { exit, usage } = serde_json::from_slice(json).ok()?;
            Event::Exit(exit, usage)
        }
        (&NOTICE, line) if line.len() <= MAX_TASK_BYTES => Event::Notice(line),
        (&SENDER_KILLED, _) => Event::SenderKilled,
        _ => return None,
    };
    Some((*sender, event))
}

/// Calls `open` with a path of the socket `name` that is short enough for a socket address.
pub fn with_address<T>(rank_dir: &Path, name: &str, open: impl FnOnce(&str) -> io::Result<T>) -> io::Result<T> {
    // The job's user may search the directory, but not read it.
    #[cfg(target_os = "linux")]
    let access = OFlags::PATH;
    #[cfg(not(target_os = "linux"))]
    let access = OFlags::RDONLY;
    let dir = rustix::fs::open(rank_dir, access | OFlags::CLOEXEC, Mode::empty())?;
    open(&format!("/proc/self/fd/{}/{name}", dir.as_raw_fd()))
}

pub struct Recorder {
    id: SenderId,
    socket: UnixDatagram,
}

impl Recorder {
    /// Fails under some shims of earlier releases.
    pub fn start(rank_dir: &Path, task: &Task) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        with_address(rank_dir, SOCKET, |address| socket.connect(address))?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        let recorder = Self { id: sender_id(std::process::id()), socket };
        recorder.send(START, &serde_json::to_vec(task)?);
        Ok(recorder)
    }

    pub fn output(&self, data: &[u8]) {
        data.chunks(MAX_OUTPUT_BYTES).for_each(|chunk| self.send(OUTPUT, chunk));
    }

    pub fn notice(&self, line: &str) {
        self.send(NOTICE, line.as_bytes());
    }

    pub fn exit(&self, exit: TaskExit, usage: Option<TaskUsage>) {
        self.send(EXIT, &serde_json::to_vec(&ExitReport { exit, usage }).unwrap_or_default());
    }

    fn send(&self, tag: u8, payload: &[u8]) {
        let datagram = [&self.id[..], &[tag], payload].concat();
        let sent = rustix::io::retry_on_intr(|| rustix::io::write(&self.socket, &datagram));
        // The shim's disk may hang. After one timeout, datagrams are dropped until it receives again.
        let _ = self.socket.set_nonblocking(sent.is_err());
    }
}
