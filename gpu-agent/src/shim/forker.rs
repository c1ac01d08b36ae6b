//! The forker: a small process of each agent that is ready to become a shim, or to look for what a job needs. A fork of it costs a
//! fraction of a start of the program. It has one thread, waits for no file, and ends with its agent.
//!
//! After a fork each page that it writes is copied, so it leaves all but the first byte of a request to the new process.

use std::borrow::Cow;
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

use super::brief::{Brief, Task};
use super::contain;
use super::order::{self, Order, node_fault, take_stdin};
use super::record::{self, Containment, Spec};
use super::stay::Stay;
use super::title::Title;
use crate::agent::look::Question;
use crate::clock;

/// Its only argument. Its standard input is a socket of packets; it sends one when it is ready.
pub const FORKER: &str = "--forker";
/// Only argument of a shim between two ranks.
const IDLE: &str = "--idle";
/// Most bytes of a request: less than Linux lets a socket hold.
const REQUEST: usize = 128 << 10;

#[derive(Serialize, Deserialize)]
pub enum Request<'a> {
    /// The shim of a rank that is alone on its machine. With it come the rank's lock, a pipe that is closed once the agent need
    /// not wait any longer, and the rank's input if it has one, or else the line of a shim that may [stay](super::stay).
    /// `task`: it may go the [short way](super::brief), and the lock comes alone.
    Shim { dir: PathBuf, gpus: String, spec: Box<Cow<'a, Spec>>, task: Option<Task> },
    /// With it comes a socket for the answer, and for further questions. The process ends if a look takes so many seconds.
    Look { question: Question, seconds: u32 },
}

impl Request<'_> {
    /// A byte that says whether its process can be init of the rank's namespace at once, and the request in bincode: both ends are the same program. `None` = it is too large.
    pub fn packet(&self) -> Option<Vec<u8>> {
        let is_plain = |spec: &Spec| {
            spec.containment == Containment::PidNamespace { user_namespace: false } && spec.inside.is_none()
        };
        let mut packet = vec![u8::from(matches!(self, Self::Shim { spec, .. } if is_plain(spec)))];
        bincode::serde::encode_into_std_write(self, &mut packet, bincode::config::standard()).ok()?;
        (packet.len() <= REQUEST).then_some(packet)
    }

    fn of(packet: &[u8]) -> io::Result<Self> {
        let read = bincode::serde::borrow_decode_from_slice(&packet[1..], bincode::config::standard());
        read.map(|(request, _)| request).map_err(io::Error::other)
    }
}

/// What comes with a request, in its order.
type Files = [Option<OwnedFd>; 3];

pub(super) fn main() -> io::Result<()> {
    let mut title = Title::of_self(std::env::args_os().filter(|word| word != FORKER).collect())?;
    // Without this no other agent would know its shims.
    title.set(&[FORKER.as_ref()])?;
    // Its own PID namespace, if it may give a child another one and return to this.
    let namespace = File::open("/proc/self/ns/pid").ok().filter(|own| setns(own, CloneFlags::CLONE_NEWPID).is_ok());
    let socket = take_stdin()?;
    // One that was stopped would not notice the end of its agent. Forks don't inherit this.
    prctl::set_pdeathsig(Signal::SIGCONT)?;
    // Found once for all its forks.
    clock::ahead_ms();
    clock::boot_ms();
    on_child(SigHandler::SigIgn)?;
    send(&socket, b"ready", SendFlags::NOSIGNAL)?;
    let mut packet = vec![0; REQUEST];
    // A request that is not served drops its lock and its pipe, as a shim that dies does.
    while let (length @ 1.., files) = receive(&socket, &mut packet)? {
        let own = namespace.as_ref().filter(|_| packet[0] != 0 && unshare(CloneFlags::CLONE_NEWPID).is_ok());
        // SAFETY: this process has one thread.
        match unsafe { fork() } {
            Ok(ForkResult::Parent { .. }) => {}
            Ok(ForkResult::Child) => {
                let is_init = own.is_some();
                drop((socket, namespace));
                let mut fork = Fork { title, packet };
                let served = on_child(SigHandler::SigDfl).and_then(|()| fork.serve(length, files, is_init));
                // SAFETY: ends the process. Nothing is buffered, and the handlers at an exit would cost page faults.
                unsafe { nix::libc::_exit(i32::from(served.is_err())) }
            }
            Err(errno) => {
                if let Request::Shim { dir, .. } = Request::of(&packet[..length])? {
                    let _ = order::record(&dir, node_fault("fork", &errno.into()));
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

/// How a rank is watched.
enum Way {
    /// With the pipe by which the agent hears that the shim is ready.
    Ordinary(OwnedFd),
    Short(Task),
}

/// What the new process has of the forker.
struct Fork {
    title: Title,
    packet: Vec<u8>,
}

impl Fork {
    /// `length`: that of the request. Unless the process is init of the rank's namespace already, it makes what contains the rank, and
    /// forks again.
    fn serve(&mut self, length: usize, files: Files, is_init: bool) -> io::Result<()> {
        let (request, files) = match (self.request(length)?, files) {
            (Request::Look { question, seconds }, [Some(agent), ..]) => return question.serve(&agent.into(), seconds),
            other => other,
        };
        let (order, way, line) = self.take(request, files)?;
        if !is_init {
            return order::separate(order, |order| self.watch(order, way, line));
        }
        match contain::own_mounts() {
            Ok(()) => self.watch(order, way, line),
            Err(error) => order::record(&order.dir, node_fault("shim", &error)),
        }
    }

    fn request(&self, length: usize) -> io::Result<Request<'static>> {
        Request::of(&self.packet[..length])
    }

    /// Makes this process the shim of a request. The last thing that it returns is the line.
    fn take(&mut self, request: Request<'_>, files: Files) -> io::Result<(Order, Way, Option<OwnedFd>)> {
        let (dir, gpus, spec, lock, way, last) = match (request, files) {
            (Request::Shim { dir, gpus, spec, task: None }, [Some(lock), Some(told), last]) => {
                (dir, gpus, spec, lock, Way::Ordinary(told), last)
            }
            (Request::Shim { dir, gpus, spec, task: Some(task) }, [Some(lock), ..]) => {
                (dir, gpus, spec, lock, Way::Short(task), None)
            }
            _ => return Err(io::Error::other("a request without its files")),
        };
        if let Err(error) = self.title.set(&[dir.as_os_str(), gpus.as_ref()]) {
            order::record(&dir, node_fault("shim", &error))?;
            return Err(error);
        }
        let (input, line) = if spec.input { (last, None) } else { (None, last) };
        Ok((Order { dir, lock, spec: spec.into_owned(), input, container: None }, way, line))
    }

    /// Watches over this rank, and those that come by the line.
    fn watch(&mut self, mut order: Order, mut way: Way, line: Option<OwnedFd>) -> io::Result<()> {
        let Some(me) = order::settle(&order, Path::new(record::PROC))? else { return Ok(()) };
        let (mut stay, mut brief) = (line.and_then(Stay::new), Brief::default());
        loop {
            let outcome = match way {
                Way::Short(task) => brief.watch(order, task, me)?,
                Way::Ordinary(told) => {
                    brief = Brief::default();
                    order::watch(order, Some(told), me)?
                }
            };
            let Some((outcome, stay)) = outcome.zip(stay.as_mut()) else { return Ok(()) };
            self.title.set(&[IDLE.as_ref()])?;
            let Some(line) = stay.offer(&outcome) else { return Ok(()) };
            let (length @ 1.., files) = receive(line, &mut self.packet)? else { return Ok(()) };
            (order, way, _) = self.take(self.request(length)?, files)?;
        }
    }
}
