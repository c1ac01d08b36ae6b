//! The forker: a small process of each agent that is ready to become a shim, or to look for what a job needs. A fork of it costs a
//! fraction of a start of the program. It has one thread, waits for no file, and ends with its agent.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::{SigHandler, Signal, signal};
use nix::unistd::{ForkResult, fork};
use rustix::io::Errno;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendFlags, recvmsg, send};
use serde::{Deserialize, Serialize};

use super::contain;
use super::record::{self, Containment, Spec};
use super::single::{self, Order, node_fault, take_stdin};
use super::title::Title;
use crate::agent::look::Question;
use crate::clock;

/// Its only argument. Its standard input is a socket of packets; it sends one when it is ready.
pub const FORKER: &str = "--forker";
/// Most bytes of a request: less than Linux lets a socket hold.
pub const REQUEST: usize = 128 << 10;

#[derive(Serialize, Deserialize)]
pub enum Request {
    /// The shim of a rank that is alone on its machine. With it come the rank's lock, a pipe that is closed once the agent need
    /// not wait any longer, and the rank's input if it has one.
    Shim { dir: PathBuf, gpus: String, spec: Box<Spec> },
    /// With it comes a pipe for the answer. The process ends after so many seconds.
    Look { question: Question, seconds: u32 },
}

struct Forker {
    socket: OwnedFd,
    title: Title,
    /// The words of its command line before [`FORKER`].
    words: Vec<OsString>,
    /// Its own PID namespace, if it may give a child another one and return to this.
    namespace: Option<File>,
}

pub(super) fn main() -> io::Result<()> {
    let words: Vec<OsString> = std::env::args_os().collect();
    let title = Title::of_self()?;
    // Without this no other agent would know its shims.
    title.set(&words)?;
    let namespace = File::open("/proc/self/ns/pid").ok().filter(|own| setns(own, CloneFlags::CLONE_NEWPID).is_ok());
    let words = words.into_iter().filter(|word| word != FORKER).collect();
    let forker = Forker { socket: take_stdin()?, title, words, namespace };
    // Found once for all its forks.
    clock::ahead_ms();
    on_child(SigHandler::SigIgn)?;
    send(&forker.socket, b"ready", SendFlags::NOSIGNAL)?;
    let mut packet = vec![0; REQUEST];
    while let Some((length, files)) = receive(&forker.socket, &mut packet)? {
        let request = serde_json::from_slice(&packet[..length])?;
        // A request that is not served drops its lock and its pipe, as a shim that dies does.
        if let Some(work) = forker.fork(request, files)? {
            drop(forker);
            let failed = on_child(SigHandler::SigDfl).and_then(|()| work()).is_err();
            // SAFETY: ends the process. Nothing is buffered, and the handlers at an exit would cost page faults.
            unsafe { nix::libc::_exit(i32::from(failed)) }
        }
    }
    Ok(())
}

fn on_child(handler: SigHandler) -> io::Result<()> {
    // SAFETY: neither action runs code of this program.
    Ok(unsafe { signal(Signal::SIGCHLD, handler) }.map(drop)?)
}

/// The length of the next request, and what came with it; `None` = the agent is gone.
fn receive(socket: &OwnedFd, packet: &mut [u8]) -> io::Result<Option<(usize, Vec<OwnedFd>)>> {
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
    Ok((length > 0).then(|| (length, files.flatten().collect())))
}

type Work = Box<dyn FnOnce() -> io::Result<()>>;

impl Forker {
    /// Returns twice: in the new process with its work. After an error the forker is of no use any more.
    fn fork(&self, request: Request, files: Vec<OwnedFd>) -> io::Result<Option<Work>> {
        let mut files = files.into_iter();
        let mut file = || files.next().ok_or_else(|| io::Error::other("a request without its files"));
        let (dir, gpus, spec) = match request {
            Request::Shim { dir, gpus, spec } => (dir, gpus, *spec),
            Request::Look { question, seconds } => {
                let answer = File::from(file()?);
                // SAFETY: this process has one thread.
                let is_child = matches!(unsafe { fork() }, Ok(ForkResult::Child));
                return Ok(is_child.then(|| Box::new(move || question.answer_within(answer, seconds)) as Work));
            }
        };
        let (lock, told, input) = (file()?, file()?, file().ok());
        let is_plain = spec.containment == Containment::PidNamespace { user_namespace: false } && spec.inside.is_none();
        // Then the child is init of the rank's namespace. Else it makes what contains the rank, and forks again.
        let own = self.namespace.as_ref().filter(|_| is_plain && unshare(CloneFlags::CLONE_NEWPID).is_ok());
        let words = [&self.words[..], &[dir.clone().into(), gpus.into()]].concat();
        // SAFETY: this process has one thread.
        let forked = unsafe { fork() };
        if !matches!(forked, Ok(ForkResult::Child)) {
            if let Err(errno) = forked {
                let _ = single::record(&dir, node_fault("fork", &errno.into()));
            }
            return Ok(own.map_or(Ok(()), |own| setns(own, CloneFlags::CLONE_NEWPID)).map(|()| None)?);
        }
        let (named, is_init) = (self.title.set(&words), own.is_some());
        let order = Order { dir, lock, spec, input, container: None };
        Ok(Some(Box::new(move || match named.and_then(|()| if is_init { contain::own_mounts() } else { Ok(()) }) {
            Ok(()) if is_init => single::watch_over(order, told, Path::new(record::PROC)),
            Ok(()) => single::separate(order, told),
            Err(error) => single::record(&order.dir, node_fault("shim", &error)),
        })))
    }
}
