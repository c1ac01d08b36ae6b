//! Starts [`crate::worker`] processes. Users share no queue and no thread pool here: each worker has a thread that spawns,
//! kills and reaps it. Its user can stop or kill a worker, so every wait has a deadline and every frame a size limit.

use std::ffi::OsString;
use std::io;
use std::marker::PhantomData;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use job_runtime::own_binary::SELF_EXE;
use proto::server::Quota;
use rustix::net::sockopt::set_socket_send_buffer_size;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, Interest};
use tokio::net::UnixStream;

use super::containers::subprocess::clean_command;
use crate::sys::credentials::Credentials;
use crate::worker::fetch::Fetch;
use crate::worker::{self, Class, DATA_FRAME, MAX_FRAME_BYTES, Operation, RESULT_FRAME, Request, descriptors};

/// Concurrent workers per user and class.
const MAX_WORKERS: usize = 4;
pub(super) const MAX_DOWNLOAD_WORKERS: usize = 16;
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Restarts with each frame.
pub(super) const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(600);
const BULK_TIMEOUT: Duration = Duration::from_secs(3_600);

#[derive(Clone, Copy)]
struct Limits {
    queue_timeout: Duration,
    timeout: Duration,
}

impl Limits {
    fn of(class: Class) -> Self {
        let (queue_timeout, timeout) = match class {
            Class::Query => (QUERY_TIMEOUT, QUERY_TIMEOUT),
            Class::Download => (DOWNLOAD_TIMEOUT, DOWNLOAD_TIMEOUT),
            Class::Launch | Class::Transfer | Class::Sync | Class::Cleanup | Class::Background => {
                (Duration::MAX, BULK_TIMEOUT)
            }
        };
        Self { queue_timeout, timeout }
    }
}

/// For whom a worker runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    /// The submitter, since users may share an account. Empty if unknown.
    pub user: String,
    pub credentials: Credentials,
}

/// Clones share the queues.
#[derive(Clone)]
pub struct Workers {
    shim: Arc<[OsString]>,
    slots: Quota,
    download_slots: Quota,
}

impl std::fmt::Debug for Workers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Workers").field("shim", &self.shim).finish_non_exhaustive()
    }
}

impl Default for Workers {
    fn default() -> Self {
        Self::new(&[SELF_EXE.into(), "shim".into()])
    }
}

impl Workers {
    /// `shim` is [`super::Options::shim`], which names the running binary even after an upgrade has replaced its file.
    pub fn new(shim: &[OsString]) -> Self {
        Self { shim: shim.into(), slots: Quota::new(MAX_WORKERS), download_slots: Quota::new(MAX_DOWNLOAD_WORKERS) }
    }

    /// The command for a helper in the shim's program, to which the caller adds its flag.
    pub fn shim_command(&self) -> Command {
        let mut command = clean_command(&self.shim[0]);
        command.arg0("ares").args(&self.shim[1..]).process_group(0);
        command
    }

    /// Runs an operation that sends no data frames.
    pub async fn run<O: Operation>(&self, owner: &Owner, operation: O) -> io::Result<O::Output> {
        self.start(owner, operation).await?.finish().await
    }

    /// Waits for one of the owner's slots; fails with `ResourceBusy` if none comes free in time.
    pub async fn start<O: Operation>(&self, owner: &Owner, operation: O) -> io::Result<Worker<O>> {
        self.start_with(owner, operation, Limits::of(O::CLASS)).await
    }

    async fn start_with<O: Operation>(&self, owner: &Owner, operation: O, limits: Limits) -> io::Result<Worker<O>> {
        let slots = if O::CLASS == Class::Download { &self.download_slots } else { &self.slots };
        let slot = slots.of(&format!("{:?} {} {}", O::CLASS, owner.credentials.uid, owner.user)).acquire_owned();
        let slot = tokio::time::timeout(limits.queue_timeout, slot).await.map_err(|_| too_many())?;
        let slot = slot.map_err(io::Error::other)?;
        let request = serde_json::to_vec(&Request { credentials: owner.credentials.clone(), operation })?;
        let (ours, theirs) = net::UnixStream::pair()?;
        if O::IS_BULK {
            // Fewer wakeups. The kernel caps the size.
            let _ = set_socket_send_buffer_size(if O::READS_INPUT { &ours } else { &theirs }, 2 * MAX_FRAME_BYTES);
        }
        let mut command = self.shim_command();
        command.args([worker::FLAG, O::NAME]);
        // The allocator's default reservation of 1 GiB would be mapped before the memory limit is set.
        command.env("MIMALLOC_ARENA_RESERVE", "32MiB");
        command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).stderr(Stdio::null());
        let ((keep_alive, renewals), socket) = (mpsc::sync_channel(1), ours.try_clone()?);
        std::thread::Builder::new().name("worker".into()).spawn(move || {
            if let Err(error) = supervise(command, &socket, &renewals, limits.timeout) {
                tracing::warn!(%error, "failed to run a worker");
            }
            // Only now, so that a worker that hangs in the kernel still counts.
            drop(slot);
        })?;
        ours.set_nonblocking(true)?;
        let mut socket = UnixStream::from_std(ours)?;
        socket.write_all(&request).await.map_err(interrupted)?;
        if !O::READS_INPUT {
            socket.shutdown().await.map_err(interrupted)?;
        }
        Ok(Worker { socket: BufReader::new(socket), keep_alive, operation: PhantomData })
    }
}

fn supervise(
    mut command: Command,
    socket: &net::UnixStream,
    renewals: &mpsc::Receiver<()>,
    timeout: Duration,
) -> io::Result<()> {
    let mut child = command.spawn()?;
    // Closes this process's copy of the worker's end.
    drop(command);
    while renewals.recv_timeout(timeout).is_ok() {}
    // Wakes the reader even if the worker cannot be killed.
    let _ = socket.shutdown(Shutdown::Both);
    let _ = child.kill();
    child.wait().map(drop)
}

pub enum Frame<T> {
    Data(Vec<u8>),
    Done(T),
}

/// Dropping it kills the process.
pub struct Worker<O> {
    socket: BufReader<UnixStream>,
    keep_alive: mpsc::SyncSender<()>,
    operation: PhantomData<fn() -> O>,
}

impl<O: Operation> Worker<O> {
    /// Sends input, and restarts the timeout.
    pub async fn write(&mut self, data: &[u8]) -> io::Result<()> {
        let _ = self.keep_alive.try_send(());
        self.socket.write_all(data).await.map_err(interrupted)
    }

    /// Ends the input, and waits for the result.
    pub async fn finish(mut self) -> io::Result<O::Output> {
        let _ = self.socket.shutdown().await;
        match self.receive().await? {
            Frame::Done(output) => Ok(output),
            Frame::Data(_) => Err(malformed()),
        }
    }

    pub async fn receive(&mut self) -> io::Result<Frame<O::Output>> {
        let tag = self.socket.read_u8().await.map_err(interrupted)?;
        let length = self.socket.read_u32().await.map_err(interrupted)? as usize;
        if length > MAX_FRAME_BYTES {
            return Err(malformed());
        }
        let mut payload = vec![0; length];
        self.socket.read_exact(&mut payload).await.map_err(interrupted)?;
        if O::CLASS == Class::Download {
            let _ = self.keep_alive.try_send(());
        }
        match tag {
            DATA_FRAME => Ok(Frame::Data(payload)),
            RESULT_FRAME => {
                let result: Result<O::Output, worker::Error> =
                    serde_json::from_slice(&payload).map_err(|_| malformed())?;
                Ok(Frame::Done(result?))
            }
            _ => Err(malformed()),
        }
    }

    /// Receives the descriptors that the worker sends ahead of any frame.
    pub async fn into_descriptors(self) -> io::Result<Vec<OwnedFd>> {
        let socket = self.socket.get_ref();
        socket.async_io(Interest::READABLE, || descriptors::receive(socket)).await?.ok_or_else(malformed)
    }
}

impl Worker<Fetch> {
    /// Sends another request, after the result of the last. `handles` are from [`Fetch::descriptors`].
    pub async fn repeat(&mut self, fetch: &Fetch, handles: &[OwnedFd]) -> io::Result<()> {
        let socket = self.socket.get_ref();
        socket.async_io(Interest::WRITABLE, || descriptors::send(socket, handles)).await?;
        self.write(&serde_json::to_vec(fetch)?).await
    }
}

pub(super) fn too_many() -> io::Error {
    io::Error::new(io::ErrorKind::ResourceBusy, "this user has too many file operations on the node")
}

pub(super) fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the worker process sent an invalid response")
}

fn interrupted(_: io::Error) -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the worker process was killed, timed out or ran out of memory")
}

#[cfg(test)]
mod tests {
    use io::ErrorKind;

    use super::*;
    use crate::worker::read::ReadFile;

    fn scripted(script: &str) -> Workers {
        let workers = Workers::new(&["sh".into(), "-c".into(), format!("cat >/dev/null; {script}").into()]);
        Workers { slots: Quota::new(1), ..workers }
    }

    fn owner(user: &str) -> Owner {
        Owner { user: user.into(), credentials: Credentials::current().unwrap() }
    }

    #[tokio::test]
    async fn malformed_and_truncated_output_is_an_error() {
        for (output, expected) in [
            (r#"\2\0\0\0\13{"Ok":null}"#, None),
            (r"\1\377\377\377\377", Some(ErrorKind::InvalidData)),
            (r"\2\0\0\0\1x", Some(ErrorKind::InvalidData)),
            (r"\7\0\0\0\0", Some(ErrorKind::InvalidData)),
            (r"\2\0\0\0\11{", Some(ErrorKind::UnexpectedEof)),
        ] {
            let result = scripted(&format!("printf '{output}' >&0")).run(&owner("ann"), ReadFile::default()).await;
            assert_eq!(result.err().map(|error| error.kind()), expected, "{output}");
        }
    }

    #[tokio::test]
    async fn a_stopped_worker_blocks_only_its_user_until_it_is_dropped_or_times_out() {
        let (workers, short, long) = (scripted("kill -STOP $$"), Duration::from_millis(20), Duration::from_secs(60));
        let start = async |user: &str, queue_timeout, timeout| {
            workers.start_with(&owner(user), ReadFile::default(), Limits { queue_timeout, timeout }).await
        };
        let stopped = start("ann", short, BULK_TIMEOUT).await.unwrap();
        assert_eq!(start("ann", short, long).await.err().unwrap().kind(), ErrorKind::ResourceBusy);
        start("bob", short, long).await.unwrap();
        drop(stopped);
        let timed_out = async { start("ann", long, short).await?.receive().await };
        assert_eq!(timed_out.await.err().unwrap().kind(), ErrorKind::UnexpectedEof);
    }
}
