//! The agent's handle on its zygote process. Without a zygote, each shim and preflight helper is a fresh exec of the
//! binary.

use std::ffi::OsString;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recv,
    sendmsg, socketpair,
};
use rustix::process::{Pid, Signal, kill_process};

use crate::shim::zygote::{MAX_REQUEST_BYTES, Request, ZYGOTE_FLAG};

/// How long the zygote may take to become ready, or to accept a request under load.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before retrying a zygote that failed to start.
const RESTART_DELAY: Duration = Duration::from_secs(60);

/// Clones share the process.
#[derive(Clone)]
pub struct Zygote {
    shim: Arc<[OsString]>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    running: Option<Running>,
    failed: Option<Instant>,
    /// Retired zygotes, which exit after serving their queued requests.
    ending: Vec<Child>,
}

struct Running {
    socket: OwnedFd,
    child: Child,
}

impl Zygote {
    /// `shim`: how shims are started. The process is made when it is first needed.
    pub fn new(shim: &[OsString]) -> Self {
        Self { shim: shim.into(), state: Arc::default() }
    }

    pub fn shim(&self) -> &[OsString] {
        &self.shim
    }

    /// Returns false if no zygote accepted the request. May block.
    pub fn submit(&self, request: &Request, files: &[BorrowedFd<'_>]) -> bool {
        let Some(packet) = request.packet().ok().filter(|packet| packet.len() <= MAX_REQUEST_BYTES) else {
            return false;
        };
        let mut state = self.lock();
        state.ending.retain_mut(|child| matches!(child.try_wait(), Ok(None)));
        // Retry once, in case the zygote was killed.
        for _ in 0..2 {
            if state.running.is_none() && state.failed.is_none_or(|at| at.elapsed() > RESTART_DELAY) {
                let started = self.start(&mut state.ending);
                let started = started.inspect_err(|error| tracing::debug!(%error, "failed to start the zygote (--forker); starting each shim by exec"));
                (state.failed, state.running) = (started.is_err().then(Instant::now), started.ok());
            }
            match state.running.as_ref().map(|running| send(&running.socket, &packet, files)) {
                Some(Ok(())) => return true,
                Some(Err(Errno::PIPE | Errno::CONNRESET)) => {
                    tracing::warn!("the process that starts job supervisors (--forker) was killed; restarting it");
                    state.retire();
                }
                _ => break,
            }
        }
        false
    }

    /// Resumes the zygote in case it was stopped with requests queued.
    pub fn wake(&self) {
        let state = self.lock();
        for child in state.running.iter().map(|running| &running.child).chain(&state.ending) {
            let _ = kill_process(Pid::from_child(child), Signal::CONT);
        }
    }

    /// Retires the zygote, so that its successor inherits the agent's current limits and groups.
    pub fn renew(&self) {
        self.lock().retire();
    }

    fn start(&self, ending: &mut Vec<Child>) -> io::Result<Running> {
        let (socket, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        for way in [Timeout::Send, Timeout::Recv] {
            set_socket_timeout(&socket, way, Some(REQUEST_TIMEOUT))?;
        }
        let mut command = Command::new(&self.shim[0]);
        command
            .arg0("ares")
            .args(&self.shim[1..])
            .arg(ZYGOTE_FLAG)
            .stdin(theirs)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        // Otherwise the C library of each fork looks up the same functions anew, and maps a heap for each thread. Jobs
        // inherit neither variable.
        let child = command.env("LD_BIND_NOW", "1").env("MALLOC_ARENA_MAX", "1").spawn()?;
        drop(command);
        if matches!(recv(&socket, &mut [0; 8], RecvFlags::empty()), Ok((1.., _))) {
            return Ok(Running { socket, child });
        }
        ending.push(child);
        Err(io::Error::other("it did not become ready"))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn retire(&mut self) {
        self.ending.extend(self.running.take().map(|running| running.child));
    }
}

fn send(socket: &OwnedFd, packet: &[u8], files: &[BorrowedFd<'_>]) -> rustix::io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
    let mut with = SendAncillaryBuffer::new(&mut space);
    if !with.push(SendAncillaryMessage::ScmRights(files)) {
        return Err(Errno::TOOMANYREFS);
    }
    sendmsg(socket, &[IoSlice::new(packet)], &mut with, SendFlags::NOSIGNAL).map(drop)
}
