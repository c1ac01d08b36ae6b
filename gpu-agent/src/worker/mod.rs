//! The worker: a process that performs one [`Operation`] with a job's credentials and a memory limit, and exits.
//! [`crate::agent::workers`] starts it and enforces its deadline.
//!
//! Its standard input is a socket. It reads one [`Request`] as JSON, and writes any number of data frames and a result
//! frame. Only [`fetch::Fetch`] may then be asked again. It is always the agent's own binary, so the protocol has no versions.

pub mod access;
pub mod descriptors;
mod disposable;
pub mod fetch;
mod file_map;
pub mod manifest;
pub mod progress;
pub mod read;
pub mod remove;
pub mod seal;
pub mod sockets;
pub mod step_images;
pub mod transfer;
pub mod tree;
pub mod unpack;
mod work_dir;
pub mod work_place;

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use nix::sys::prctl;
use nix::sys::signal::Signal;
use rustix::process::{Resource, Rlimit, getppid, getrlimit, setrlimit};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::shim::isolation::keyring;
use crate::sys::credentials::Credentials;
use crate::sys::{core_dumps, file_size, oom};

/// Argument of the `shim` subcommand, followed by the operation's name.
pub const FLAG: &str = "--worker";
const MAX_MEMORY_BYTES: u64 = 512 << 20;

/// A frame is one of these tags, the payload's length as a big-endian u32, and the payload.
pub const DATA_FRAME: u8 = 1;
pub const RESULT_FRAME: u8 = 2;
pub const MAX_FRAME_BYTES: usize = 1 << 20;

/// To add an operation, implement this and list it in [`main`].
pub trait Operation: Serialize + DeserializeOwned {
    const NAME: &'static str;
    const CLASS: Class;
    /// Bytes follow the request; see [`Channel::input`].
    const READS_INPUT: bool = false;
    /// Its socket gets a large buffer.
    const IS_BULK: bool = false;
    type Handles;
    type Output: Serialize + DeserializeOwned;

    /// Runs with the agent's privileges. It may only open paths that the agent chose and that no job can redirect.
    fn open(&self) -> io::Result<Self::Handles>;

    /// Runs with the job's credentials.
    fn run(self, handles: Self::Handles, channel: &mut Channel) -> io::Result<Self::Output>;

    /// Waits for a further request, whose handles the agent has opened. `None` ends the worker.
    fn next(_: &mut Channel) -> io::Result<Option<(Self, Self::Handles)>> {
        Ok(None)
    }
}

/// Each user has a queue per class, so that a stalled download delays no launch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    Launch,
    Download,
    Transfer,
    Sync,
    Query,
    Cleanup,
    Background,
}

pub fn main(name: &str) -> io::Result<()> {
    match name {
        access::FindInaccessible::NAME => serve::<access::FindInaccessible>(),
        fetch::Fetch::NAME => serve::<fetch::Fetch>(),
        progress::Scan::NAME => serve::<progress::Scan>(),
        read::ReadFile::NAME => serve::<read::ReadFile>(),
        remove::RemovePaths::NAME => serve::<remove::RemovePaths>(),
        seal::Seal::NAME => serve::<seal::Seal>(),
        sockets::CreateSockets::NAME => serve::<sockets::CreateSockets>(),
        sockets::ListSockets::NAME => serve::<sockets::ListSockets>(),
        step_images::EvictImages::NAME => serve::<step_images::EvictImages>(),
        transfer::Assemble::NAME => serve::<transfer::Assemble>(),
        transfer::BackgroundCapture::NAME => serve::<transfer::BackgroundCapture>(),
        transfer::Capture::NAME => serve::<transfer::Capture>(),
        transfer::CatalogChecksum::NAME => serve::<transfer::CatalogChecksum>(),
        transfer::Checksum::NAME => serve::<transfer::Checksum>(),
        transfer::FindMissing::NAME => serve::<transfer::FindMissing>(),
        transfer::FindUnsaved::NAME => serve::<transfer::FindUnsaved>(),
        transfer::MakeMountPoints::NAME => serve::<transfer::MakeMountPoints>(),
        transfer::MarkOwn::NAME => serve::<transfer::MarkOwn>(),
        transfer::Merge::NAME => serve::<transfer::Merge>(),
        transfer::Pack::NAME => serve::<transfer::Pack>(),
        transfer::PrepareShared::NAME => serve::<transfer::PrepareShared>(),
        transfer::Probe::NAME => serve::<transfer::Probe>(),
        transfer::Prune::NAME => serve::<transfer::Prune>(),
        transfer::Receive::NAME => serve::<transfer::Receive>(),
        transfer::SaveVersion::NAME => serve::<transfer::SaveVersion>(),
        tree::Delete::NAME => serve::<tree::Delete>(),
        tree::Measure::NAME => serve::<tree::Measure>(),
        unpack::Unpack::NAME => serve::<unpack::Unpack>(),
        _ => Err(io::Error::other(format!("unknown operation {name:?}"))),
    }
}

#[derive(Serialize, Deserialize)]
pub struct Request<O> {
    pub credentials: Credentials,
    pub operation: O,
}

/// An [`io::Error`] in a result frame.
#[derive(Serialize, Deserialize)]
pub enum Error {
    Os(i32),
    Other(String),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        error.raw_os_error().map_or_else(|| Self::Other(error.to_string()), Self::Os)
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        const MAX_MESSAGE_CHARS: usize = 500;
        match error {
            Error::Os(errno) => Self::from_raw_os_error(errno),
            Error::Other(message) => Self::other(message.chars().take(MAX_MESSAGE_CHARS).collect::<String>()),
        }
    }
}

/// The worker's end of the socket.
pub struct Channel {
    input: BufReader<UnixStream>,
    output: BufWriter<UnixStream>,
}

impl Channel {
    pub fn input(&mut self) -> impl Read + '_ {
        &mut self.input
    }

    /// Sends up to [`MAX_FRAME_BYTES`]. Blocks while the agent does not read.
    pub fn send(&mut self, data: &[u8]) -> io::Result<()> {
        self.write_frame(DATA_FRAME, data)
    }

    /// Sends one byte as a frame, and waits for the agent's yes or no.
    pub fn ask(&mut self, question: u8) -> io::Result<bool> {
        self.send(&[question])?;
        self.output.flush()?;
        let mut response = [0];
        self.input.read_exact(&mut response)?;
        Ok(response != [0])
    }

    fn read_json<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        Ok(T::deserialize(&mut serde_json::Deserializer::from_reader(&mut self.input))?)
    }

    fn write_frame(&mut self, tag: u8, payload: &[u8]) -> io::Result<()> {
        self.output.write_all(&[tag])?;
        self.output.write_all(&(payload.len() as u32).to_be_bytes())?;
        self.output.write_all(payload)
    }
}

fn serve<O: Operation>() -> io::Result<()> {
    prctl::set_name(c"ares-worker")?;
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut channel = Channel { input: BufReader::new(socket.try_clone()?), output: BufWriter::new(socket) };
    let Request::<O> { credentials, operation } = channel.read_json()?;
    let mut result = operation.open().and_then(|handles| {
        confine(&credentials)?;
        operation.run(handles, &mut channel)
    });
    loop {
        // After an error, the process may still have the agent's privileges.
        let may_go_on = result.is_ok();
        channel.write_frame(RESULT_FRAME, &serde_json::to_vec(&result.map_err(Error::from))?)?;
        channel.output.flush()?;
        if !may_go_on {
            return Ok(());
        }
        let Some((operation, handles)) = O::next(&mut channel)? else { return Ok(()) };
        result = operation.run(handles, &mut channel);
    }
}

fn confine(credentials: &Credentials) -> io::Result<()> {
    let (agent, has_own_keyring) = (getppid(), keyring::is_per_rank());
    let limit = Some(getrlimit(Resource::Data).maximum.unwrap_or(u64::MAX).min(MAX_MEMORY_BYTES));
    setrlimit(Resource::Data, Rlimit { current: limit, maximum: limit })?;
    core_dumps::disable();
    file_size::raise();
    oom::unprotect();
    keyring::start_session()?;
    std::env::set_current_dir("/")?;
    credentials.assume()?;
    if has_own_keyring {
        keyring::link_user_keyring();
    }
    // A change of credentials clears the signal.
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    if getppid() == agent { Ok(()) } else { Err(io::Error::other("the agent has exited")) }
}
