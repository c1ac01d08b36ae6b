//! The zygote: a small process that forks shims and preflight helpers, at a fraction of the cost of an exec. It is
//! single-threaded, does no file I/O, and exits with its agent.
//!
//! After a fork each page that it writes is copied, so it leaves all but the first byte of a request to the new process.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::signal::{SigHandler, Signal, signal};
use nix::unistd::{ForkResult, fork};
use rustix::io::Errno;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendFlags, recvmsg, send};
use serde::{Deserialize, Serialize};

use super::bootstrap::{self, RankLaunch, node_fault};
use super::isolation::containment;
use crate::clock;
use crate::ipc::record::{self, Containment, Spec};
use crate::preflight::helper::PreflightRequest;
use crate::sys::descriptors::take_stdin;
use crate::sys::process_title::Title;

/// Runs the zygote. Its stdin is a packet socket, on which it announces that it is ready.
pub const ZYGOTE_FLAG: &str = "--forker";
/// Maximum request size, chosen to fit Linux's socket buffer.
pub const MAX_REQUEST_BYTES: usize = 128 << 10;

#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Starts the shim of an attempt's only rank on this node. Carries the rank's lock, the readiness pipe, and the
    /// input socket if there is one.
    Shim { dir: PathBuf, gpus: String, spec: Box<Spec> },
    /// A preflight check. It comes with a socket for the response and for further requests. The process is killed if a
    /// check takes `seconds`.
    Look { question: PreflightRequest, seconds: u32 },
}

impl Request {
    /// Encodes the request as a flag byte and JSON. The flag is set if the child can be forked directly as init of the
    /// rank's namespace.
    pub fn packet(&self) -> serde_json::Result<Vec<u8>> {
        let is_plain = |spec: &Spec| {
            spec.containment == Containment::PidNamespace { user_namespace: false } && spec.inside.is_none()
        };
        let mut packet = vec![u8::from(matches!(self, Self::Shim { spec, .. } if is_plain(spec)))];
        serde_json::to_writer(&mut packet, self)?;
        Ok(packet)
    }
}

/// The descriptors passed with a request, in order.
type Files = [Option<OwnedFd>; 3];

pub(super) fn main() -> io::Result<()> {
    let mut words: Vec<OsString> = std::env::args_os().collect();
    let title = Title::current()?;
    // Fail early if the title cannot be set: other agents recognise shims by it.
    title.set(&words)?;
    words.retain(|word| word != ZYGOTE_FLAG);
    // The zygote's PID namespace, if it is permitted to return to it after forking into a new one.
    let namespace = File::open("/proc/self/ns/pid").ok().filter(|own| setns(own, CloneFlags::CLONE_NEWPID).is_ok());
    let socket = take_stdin()?;
    // A stopped zygote would not notice that its agent exited. Children do not inherit this setting.
    prctl::set_pdeathsig(Signal::SIGCONT)?;
    // Initialise the cached clock state once for all children.
    clock::boot_offset_ms();
    clock::boot_ms();
    on_child(SigHandler::SigIgn)?;
    send(&socket, b"ready", SendFlags::NOSIGNAL)?;
    let mut packet = vec![0; MAX_REQUEST_BYTES];
    // A request that is not served drops its lock and its pipe, as a shim that dies does.
    while let (length @ 1.., files) = receive(&socket, &mut packet)? {
        let (is_plain, request) = (packet[0] != 0, &packet[1..length]);
        let own = namespace.as_ref().filter(|_| is_plain && unshare(CloneFlags::CLONE_NEWPID).is_ok());
        // SAFETY: this process has one thread.
        match unsafe { fork() } {
            Ok(ForkResult::Parent { .. }) => {}
            Ok(ForkResult::Child) => {
                let is_init = own.is_some();
                drop((socket, namespace));
                let served =
                    on_child(SigHandler::SigDfl).and_then(|()| serve(request, files, (&title, &words), is_init));
                // SAFETY: ends the process. Nothing is buffered, and the handlers at an exit would cost page faults.
                unsafe { nix::libc::_exit(i32::from(served.is_err())) }
            }
            Err(errno) => {
                if let Request::Shim { dir, .. } = serde_json::from_slice(request)? {
                    let _ = bootstrap::record(&dir, node_fault("fork", &errno.into()));
                }
            }
        }
        own.map_or(Ok(()), |own| setns(own, CloneFlags::CLONE_NEWPID))?;
    }
    Ok(())
}

fn on_child(handler: SigHandler) -> io::Result<()> {
    // SAFETY: neither action runs code of this program.
    Ok(unsafe { signal(Signal::SIGCHLD, handler) }.map(drop)?)
}

/// Receives a request, and returns its length and descriptors. Length 0 means that the agent has exited.
fn receive(socket: &OwnedFd, packet: &mut [u8]) -> io::Result<(usize, Files)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
    let mut with = RecvAncillaryBuffer::new(&mut space);
    let length = loop {
        match recvmsg(socket.as_fd(), &mut [IoSliceMut::new(packet)], &mut with, RecvFlags::CMSG_CLOEXEC) {
            Err(Errno::INTR) => {}
            received => break received?.bytes,
        }
    };
    let files = with.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(files) => Some(files),
        _ => None,
    });
    let mut files = files.flatten();
    Ok((length, std::array::from_fn(|_| files.next())))
}

/// Handles a request in the forked child. `words` is the prefix of its process title. Unless the child is already init
/// of the rank's namespace, it sets up containment and forks again.
fn serve(request: &[u8], files: Files, (title, words): (&Title, &[OsString]), is_init: bool) -> io::Result<()> {
    let (dir, gpus, rank, ready_writer) = match (serde_json::from_slice(request)?, files) {
        (Request::Look { question, seconds }, [Some(agent), ..]) => {
            return question.serve(&agent.into(), seconds);
        }
        (Request::Shim { dir, gpus, spec }, [Some(lock), Some(ready_writer), input]) => {
            (dir.clone(), gpus, RankLaunch { dir, lock, spec: *spec, input, container: None }, ready_writer)
        }
        _ => return Err(io::Error::other("a request without its files")),
    };
    let named = title.set(&[words, &[dir.into(), gpus.into()]].concat());
    match named.and_then(|()| if is_init { containment::own_mounts() } else { Ok(()) }) {
        Ok(()) if is_init => bootstrap::supervise(rank, ready_writer, Path::new(record::PROC)),
        Ok(()) => bootstrap::fork_supervisor(rank, ready_writer),
        Err(error) => bootstrap::record(&rank.dir, node_fault("shim", &error)),
    }
}
