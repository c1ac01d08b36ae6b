//! The socket through which srun, inside a job, asks the shim of its node to start a task. It needs neither the agent
//! nor a replica. Only the job's user can connect, and the shim reads nothing: it hands each connection to a new
//! supervisor, which becomes that user first.
//!
//! A connection starts with one [`Request`]: its length, with descriptors attached, and then JSON. Each further byte from
//! srun is the number of a signal for the task. Each [`Reply`] is a line of JSON. srun and the shim may be of different
//! releases, so fields can only be added.

use std::collections::BTreeMap;
use std::ffi::{CStr, OsString};
use std::io::{self, BufRead, BufReader, IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::Signal;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde::{Deserialize, Serialize};

use crate::steps::inherited::ProcessState;
use crate::steps::task_log::{self, TaskExit, with_address};

/// In the rank's directory.
pub const SOCKET: &str = "srun";
/// The name of srun and of its proxies for tasks on other nodes. They only pass signals on.
pub const SRUN_PROCESS_NAME: &CStr = c"srun";
/// Linux passes at most 253 descriptors in one message.
pub const MAX_DESCRIPTORS: usize = 250;
/// More than the kernel allows for a command with its environment.
pub const MAX_REQUEST_BYTES: u32 = 32 << 20;
const MAX_REPLY_BYTES: u64 = 16 << 10;
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    StopStatus,
    /// The job's next step number. Only the first node counts them.
    NextStep,
    Task(Box<TaskRequest>),
}

#[derive(Debug, Serialize, Deserialize)]
pub struct TaskRequest {
    pub argv: Vec<String>,
    /// The task's whole environment.
    pub env: BTreeMap<String, String>,
    /// The shim adds the job's Slurm variables that `env` lacks.
    #[serde(default)]
    pub adds_job_variables: bool,
    pub dir: OsString,
    pub process: ProcessState,
    /// The task's number for each attached descriptor after the three standard streams. The remaining descriptors are
    /// the locks on the step's cores and GPUs, which must stay held if srun is killed.
    pub descriptors: Vec<i32>,
    /// The prefix of each line of output.
    pub label: Option<String>,
    pub buffers_lines: bool,
    pub record: task_log::Task,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    StopStatus(StopStatus),
    NextStep(u32),
    Started,
    /// No process of the task has a handler for this signal.
    Unhandled(i32),
    Ended {
        exit: TaskExit,
        /// Why some of its output was lost.
        write_error: Option<String>,
    },
    Failed(String),
}

/// The signals that the shim has sent to the job's tasks, of which srun must not forward a second copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopStatus {
    /// Set from the start of the grace period.
    pub stop_signal: Option<i32>,
    /// Set for a short time after a warning of the time limit.
    pub warning_signal: Option<i32>,
}

impl StopStatus {
    pub fn is_stopping(self) -> bool {
        self.stop_signal.is_some()
    }

    pub fn stops_with(self, signal: Signal) -> bool {
        self.stop_signal == Some(signal as i32)
    }

    pub fn has_warned_with(self, signal: Signal) -> bool {
        self.warning_signal == Some(signal as i32)
    }
}

/// The shim of one rank, as srun sees it.
#[derive(Clone, Debug)]
pub struct ShimSocket {
    rank_dir: PathBuf,
}

impl ShimSocket {
    /// `None` under some shims of earlier releases, and in a step's container that lacks the directory.
    pub fn find(rank_dir: &Path) -> Option<Self> {
        rank_dir.join(SOCKET).exists().then(|| Self { rank_dir: rank_dir.to_owned() })
    }

    /// A shim that does not answer counts as one that has sent no signal.
    pub fn stop_status(&self) -> StopStatus {
        match self.query(&Request::StopStatus) {
            Ok(Reply::StopStatus(status)) => status,
            _ => StopStatus::default(),
        }
    }

    pub fn next_step(&self) -> io::Result<u32> {
        match self.query(&Request::NextStep)? {
            Reply::NextStep(number) => Ok(number),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns once the supervisor has forked the task. Closing the connection terminates the task.
    pub fn start(&self, task: TaskRequest, descriptors: &[BorrowedFd<'_>]) -> io::Result<Connection> {
        let mut connection = self.send(&Request::Task(Box::new(task)), descriptors)?;
        match connection.receive()? {
            Reply::Started => Ok(connection),
            other => Err(unexpected(&other)),
        }
    }

    fn query(&self, request: &Request) -> io::Result<Reply> {
        let mut connection = self.send(request, &[])?;
        connection.0.get_ref().set_read_timeout(Some(QUERY_TIMEOUT))?;
        connection.receive()
    }

    fn send(&self, request: &Request, descriptors: &[BorrowedFd<'_>]) -> io::Result<Connection> {
        let json = serde_json::to_vec(request)?;
        let length = u32::try_from(json.len()).map_err(io::Error::other)?.to_le_bytes();
        let socket = with_address(&self.rank_dir, SOCKET, |address| UnixStream::connect(address))?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut attached = SendAncillaryBuffer::new(&mut space);
        if !descriptors.is_empty() && !attached.push(SendAncillaryMessage::ScmRights(descriptors)) {
            return Err(io::Error::other(format!("a task can get at most {MAX_DESCRIPTORS} descriptors")));
        }
        let sent = sendmsg(&socket, &[IoSlice::new(&length)], &mut attached, SendFlags::empty());
        match sent.map_err(io::Error::from).and_then(|_| (&socket).write_all(&json)) {
            // A shim that refuses the request has already sent the reason.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
            _ => Ok(Connection(BufReader::new(socket))),
        }
    }
}

fn unexpected(reply: &Reply) -> io::Error {
    io::Error::other(format!("unexpected reply from the job's supervisor: {reply:?}"))
}

/// srun's end of the connection to the supervisor of a task.
pub struct Connection(BufReader<UnixStream>);

impl Connection {
    /// Waits for the next reply. [`Reply::Failed`] becomes an error.
    pub fn receive(&mut self) -> io::Result<Reply> {
        let mut line = String::new();
        if self.0.by_ref().take(MAX_REPLY_BYTES).read_line(&mut line)? == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "its supervisor was killed"));
        }
        match serde_json::from_str(&line)? {
            Reply::Failed(why) => Err(io::Error::other(why)),
            reply => Ok(reply),
        }
    }

    pub fn signal_sender(&self) -> io::Result<SignalSender> {
        self.0.get_ref().try_clone().map(SignalSender)
    }
}

/// Asks the supervisor of a task for signals. SIGTERM or SIGINT stops the task gracefully, once. SIGUSR1 and SIGUSR2
/// go to the processes that handle them, and others to the task's process group.
pub struct SignalSender(UnixStream);

impl SignalSender {
    /// Does nothing if the task has ended.
    pub fn send(&self, signal: Signal) {
        let _ = (&self.0).write_all(&[signal as u8]);
    }
}

/// Sends a reply. It is lost if srun is gone.
pub fn reply(mut socket: &UnixStream, reply: &Reply) {
    let mut line = serde_json::to_vec(reply).unwrap_or_default();
    line.push(b'\n');
    let _ = socket.write_all(&line);
}

/// Gives this process the name by which shims know srun. Call it on the main thread.
pub fn name_process_srun() {
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::set_name(SRUN_PROCESS_NAME);
}
