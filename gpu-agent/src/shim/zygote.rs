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

use super::bootstrap::{self, RankLaunch, node_fault, take_stdin};
use super::isolation::containment;
use crate::clock;
use crate::ipc::record::{self, Containment, Spec};
use crate::preflight::helper::PreflightRequest;
use crate::sys::process_title::Title;

/// Its only argument. Its standard input is a socket of packets; it sends one when it is ready.
pub const ZYGOTE_FLAG: &str = "--forker";
/// Most bytes of a request: less than Linux lets a socket hold.
pub const MAX_REQUEST_BYTES: usize = 128 << 10;

#[derive(Serialize, Deserialize)]
pub enum Request {
    /// The shim of a rank that is alone on its machine. With it come the rank's lock, a pipe that is closed once the agent need
    /// not wait any longer, and the rank's input if it has one.
    Shim { dir: PathBuf, gpus: String, spec: Box<Spec> },
    /// A preflight check. It comes with a socket for the response and for further requests. The process is killed if a
    /// check takes `seconds`.
    Look { question: PreflightRequest, seconds: u32 },
}

impl Request {
    /// A byte that says whether its process can be init of the rank's namespace at once, and JSON.
    pub fn packet(&self) -> serde_json::Result<Vec<u8>> {
        let is_plain = |spec: &Spec| {
            spec.containment == Containment::PidNamespace { user_namespace: false } && spec.inside.is_none()
        };
        let mut packet = vec![u8::from(matches!(self, Self::Shim { spec, .. } if is_plain(spec)))];
        serde_json::to_writer(&mut packet, self)?;
        Ok(packet)
    }
}

/// What comes with a request, in its order.
type Files = [Option<OwnedFd>; 3];

pub(super) fn main() -> io::Result<()> {
    let mut words: Vec<OsString> = std::env::args_os().collect();
    let title = Title::current()?;
    // Without this no other agent would know its shims.
    title.set(&words)?;
    words.retain(|word| word != ZYGOTE_FLAG);
    // Its own PID namespace, if it may give a child another one and return to this.
    let namespace = File::open("/proc/self/ns/pid").ok().filter(|own| setns(own, CloneFlags::CLONE_NEWPID).is_ok());
    let socket = take_stdin()?;
    // One that was stopped would not notice the end of its agent. Forks don't inherit this.
    prctl::set_pdeathsig(Signal::SIGCONT)?;
    // Found once for all its forks.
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

/// The length of the next request, and what came with it; 0 = the agent is gone.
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

/// The work of the new process. `words`: how its command line begins. Unless it is init of the rank's namespace already, it makes what
/// contains the rank, and forks again.
fn serve(request: &[u8], files: Files, (title, words): (&Title, &[OsString]), is_init: bool) -> io::Result<()> {
    let (dir, gpus, order, told) = match (serde_json::from_slice(request)?, files) {
        (Request::Look { question, seconds }, [Some(agent), ..]) => {
            return question.serve(&agent.into(), seconds);
        }
        (Request::Shim { dir, gpus, spec }, [Some(lock), Some(told), input]) => {
            (dir.clone(), gpus, RankLaunch { dir, lock, spec: *spec, input, container: None }, told)
        }
        _ => return Err(io::Error::other("a request without its files")),
    };
    let named = title.set(&[words, &[dir.into(), gpus.into()]].concat());
    match named.and_then(|()| if is_init { containment::own_mounts() } else { Ok(()) }) {
        Ok(()) if is_init => bootstrap::supervise(order, told, Path::new(record::PROC)),
        Ok(()) => bootstrap::fork_supervisor(order, told),
        Err(error) => bootstrap::record(&order.dir, node_fault("shim", &error)),
    }
}
