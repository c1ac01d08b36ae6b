//! A job's standard input. Rank 0 reads a pipe whose other end the agent holds until a client claims it. The client is
//! asked for data only when a process waits to read: the client's own input may be meant for other programs (`while
//! read ...; do ares run`).
//!
//! No job waits for a client forever: the pipe is closed when no client comes in time, when the client is gone, and
//! when the agent ends.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use proto::v1::{InputPiece, InputWanted};
use proto::{error, reason};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::ioctl_fionread;
use rustix::pipe::{PipeFlags, pipe_with};
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::unix::pipe::Sender;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::pipe_readers::{find_reader, is_waiting_to_read};
use crate::agent::data_dir::attempts::Attempts;
use crate::ipc::control_page::{ControlPage, Phase};
use crate::ipc::record::{self, Pid};

/// How long a running rank's input stays open without a client.
pub const CLAIM_TIMEOUT: Duration = Duration::from_secs(60);
/// First wait before checking whether the process that read last waits for input again.
const INITIAL_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// First and longest wait between two checks of all processes of the rank.
const INITIAL_SCAN_INTERVAL: Duration = Duration::from_millis(5);
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Number of attempts to remember that ended before a client came.
const MAX_UNCLAIMED: usize = 1_000;

enum Pipe {
    Free { writer: OwnedFd, inode: u64 },
    Taken,
    Closed,
}

/// The pipes of this machine's attempts, by token. Clones share them.
#[derive(Clone)]
pub struct StdinPipes {
    all: Arc<Mutex<BTreeMap<u64, Pipe>>>,
    /// Attempts that ended before a client came. Such a client gets an empty answer and no error: it missed nothing.
    unread: Arc<Mutex<BTreeSet<u64>>>,
    attempts: Attempts,
    client_comes: Duration,
}

/// The input of one attempt, claimed by a client.
pub struct Input {
    writer: Sender,
    inode: u64,
    rank_dir: PathBuf,
    /// The process that last waited to read.
    reader: Option<i32>,
    /// Bytes written into the pipe.
    written: u64,
}

impl StdinPipes {
    pub fn new(attempts: Attempts, client_comes: Duration) -> Self {
        Self { all: Arc::default(), unread: Arc::default(), attempts, client_comes }
    }

    /// Makes the pipe of an attempt that is about to start here with rank 0, and returns the rank's end.
    pub fn make(&self, token: u64) -> io::Result<OwnedFd> {
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC)?;
        let inode = std::fs::File::from(reader.try_clone()?).metadata()?.ino();
        self.lock().insert(token, Pipe::Free { writer, inode });
        Ok(reader)
    }

    /// Gives the input to the first client that asks. `Some(Ok(None))` = the attempt has ended before a client came;
    /// `None` = the attempt is not here yet.
    pub fn take(&self, token: u64) -> Option<Result<Option<Input>, Status>> {
        if self.unread.lock().unwrap_or_else(PoisonError::into_inner).contains(&token) {
            return Some(Ok(None));
        }
        let refused = |text: String| Some(Err(error::refusal(reason::CONFLICT, text)));
        let mut all = self.lock();
        let (writer, inode) = match all.insert(token, Pipe::Taken) {
            Some(Pipe::Free { writer, inode }) => (writer, inode),
            Some(Pipe::Taken) => {
                return refused(format!("the attempt with token {token} already reads its input from another client"));
            }
            Some(Pipe::Closed) => {
                all.insert(token, Pipe::Closed);
                let waited = self.client_comes.as_secs();
                return refused(format!(
                    "the attempt with token {token} reads no input: none arrived in its first {waited} s"
                ));
            }
            None => {
                all.remove(&token);
                if !self.attempts.dir(token).exists() {
                    return None;
                }
                return refused(format!(
                    "the attempt with token {token} reads no input: it was submitted without stdin, or its agent \
                     has restarted"
                ));
            }
        };
        let rank_dir = self.attempts.rank_dir(token, 0);
        let input = Sender::from_owned_fd(writer)
            .map(|writer| Some(Input { writer, inode, rank_dir, reader: None, written: 0 }));
        Some(input.map_err(|error| Status::internal(format!("the pipe of attempt {token}: {error}"))))
    }

    /// Drops the pipe of an attempt that has ended.
    pub fn forget(&self, token: u64) {
        if let Some(Pipe::Free { .. }) = self.lock().remove(&token) {
            let mut unread = self.unread.lock().unwrap_or_else(PoisonError::into_inner);
            unread.insert(token);
            if unread.len() > MAX_UNCLAIMED {
                unread.pop_first();
            }
        }
    }

    /// Closes the pipe of a running rank if no client claims it in time.
    pub async fn close_unclaimed(self, token: u64) {
        let page = self.attempts.rank_dir(token, 0).join(record::CONTROL);
        let runs = || {
            ControlPage::open(&page).map_or(true, |control| matches!(control.phase(), Phase::Started | Phase::Ended))
        };
        let mut since = None;
        while matches!(self.lock().get(&token), Some(Pipe::Free { .. })) {
            let now = Instant::now();
            if since.is_none() && runs() {
                since = Some(now);
            }
            if since.is_some_and(|since| now - since >= self.client_comes) {
                if let Some(pipe @ Pipe::Free { .. }) = self.lock().get_mut(&token) {
                    *pipe = Pipe::Closed;
                }
                return;
            }
            tokio::time::sleep((self.client_comes / 16).min(MAX_SCAN_INTERVAL)).await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Pipe>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Input {
    /// Passes data on until the client's input ends, the client is gone, or no process can read any more. In the last
    /// case, a client that `gives_back` is told how many bytes were read.
    pub async fn forward(
        mut self,
        mut pieces: Streaming<InputPiece>,
        wanted: mpsc::Sender<Result<InputWanted, Status>>,
        gives_back: bool,
    ) {
        let (mut asked, mut wait) = (false, INITIAL_SCAN_INTERVAL);
        loop {
            tokio::select! {
                piece = pieces.message() => {
                    let data = piece.ok().flatten().map(|piece| piece.data).unwrap_or_default();
                    if data.is_empty() {
                        return;
                    }
                    if !self.write(&data).await {
                        break;
                    }
                    (asked, wait) = (false, INITIAL_POLL_INTERVAL);
                }
                _ = self.writer.ready(Interest::ERROR) => break,
                () = tokio::time::sleep(wait) => {
                    wait = (wait * 5 / 4).min(MAX_SCAN_INTERVAL);
                    if !self.has_reader() {
                        break;
                    }
                    if !asked && self.is_awaited(wait > INITIAL_SCAN_INTERVAL).await {
                        asked = true;
                        if wanted.send(Ok(InputWanted::default())).await.is_err() {
                            return;
                        }
                    }
                }
            }
        }
        if gives_back && let Ok(unread) = ioctl_fionread(&self.writer) {
            let _ = wanted.send(Ok(InputWanted { is_over: true, read: self.written.saturating_sub(unread) })).await;
        }
    }

    /// False = no process can read the data any more.
    async fn write(&mut self, mut data: &[u8]) -> bool {
        while !data.is_empty() {
            let Ok(length) = self.writer.write(data).await else { return false };
            self.written += length as u64;
            data = &data[length..];
        }
        true
    }

    fn has_reader(&self) -> bool {
        let mut fds = [PollFd::from_borrowed_fd(self.writer.as_fd(), PollFlags::empty())];
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        poll(&mut fds, Some(&now)).is_err() || !fds[0].revents().contains(PollFlags::ERR)
    }

    /// Whether a process waits for more data. False while the pipe still holds unread data.
    async fn is_awaited(&mut self, look_at_all: bool) -> bool {
        let Ok(shim) = Pid::read(&self.rank_dir) else { return false };
        if ioctl_fionread(&self.writer).is_ok_and(|unread| unread > 0) {
            return false;
        }
        let (inode, last) = (self.inode, self.reader);
        let look = move || {
            let last = last.filter(|pid| is_waiting_to_read(*pid, inode));
            if look_at_all { last.or_else(|| find_reader(shim.number, inode)) } else { last }
        };
        let found = tokio::task::spawn_blocking(look).await.unwrap_or(None);
        self.reader = found.or(self.reader);
        found.is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[tokio::test]
    async fn an_input_has_one_client_and_ends_when_none_comes() {
        let root = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(root.path()).unwrap();
        let inputs = StdinPipes::new(attempts.clone(), Duration::from_millis(50));
        assert!(inputs.take(7).is_none(), "it may come yet");
        let _reader = inputs.make(7).unwrap();
        assert!(inputs.take(7).unwrap().unwrap().is_some());
        assert!(inputs.take(7).unwrap().err().unwrap().message().contains("another client"));

        std::fs::create_dir_all(attempts.rank_dir(8, 0)).unwrap();
        let refused = |token| inputs.take(token).unwrap().err().unwrap().message().to_owned();
        assert!(refused(8).contains("submitted without"));
        let reader = inputs.make(8).unwrap();
        let page = attempts.rank_dir(8, 0).join(record::CONTROL);
        ControlPage::create(&page, 0, false).unwrap();
        let control = ControlPage::open(&page).unwrap();
        let closing = tokio::spawn(inputs.clone().close_unclaimed(8));
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!(!closing.is_finished(), "behind the barrier it has time");
        control.set_phase(Phase::Started);
        closing.await.unwrap();
        let mut text = String::new();
        std::fs::File::from(reader).read_to_string(&mut text).unwrap();
        assert!(text.is_empty() && refused(8).contains("none arrived"));

        let _reader = inputs.make(9).unwrap();
        inputs.forget(9);
        assert!(
            inputs.take(9).unwrap().unwrap().is_none(),
            "it ended before its client came, and the client has missed nothing"
        );
    }
}
