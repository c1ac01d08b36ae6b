//! A job's standard input. The shim of rank 0 holds the pipe and counts the bytes, so a client can resume after a restart
//! of the agent or of a relaying replica. The client is asked for data only when a process waits to read: its own input
//! may be meant for other programs (`while read ...; do ares run`). It may send without being asked.
//!
//! A job would take a closed pipe for the end of its input. So if it waits for a client that is dead, it is killed.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use proto::v1::{InputPiece, InputWanted};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_setfl, fstat};
use rustix::io::ioctl_fionread;
use rustix::pipe::{PipeFlags, pipe_with};

use super::pipe_readers::{find_reader, has_blocked_reader, is_waiting_to_read};
use crate::shim::steps::session::FLUSH_TIMEOUT;
use crate::shim::steps::socket;

/// First wait before checking whether the process that read last waits for input again.
const INITIAL_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// First and longest wait between two checks of all processes of the rank.
const INITIAL_SCAN_INTERVAL: Duration = Duration::from_millis(5);
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(1);

pub struct Input {
    listener: OwnedFd,
    /// Connections whose first message has not arrived.
    connecting: Vec<OwnedFd>,
    client: Option<OwnedFd>,
    /// The ID of the first client; empty if it cannot resume.
    owner: Option<String>,
    /// `None` once the input has ended, or no process can read it.
    pipe: Option<OwnedFd>,
    inode: u64,
    unwritten: Bytes,
    /// Bytes written into the pipe, less those that no process can read any more.
    delivered: u64,
    is_requested: bool,
    /// The process that last waited to read.
    reader: Option<i32>,
    interval: Duration,
}

/// Dropping this waits until the number of bytes that the job read has been sent to the client.
pub struct InputThread(Receiver<()>);

impl Drop for InputThread {
    fn drop(&mut self) {
        let _ = self.0.recv_timeout(FLUSH_TIMEOUT);
    }
}

impl Input {
    /// Also returns the rank's end of the pipe.
    pub fn open(listener: OwnedFd) -> io::Result<(Self, OwnedFd)> {
        let (reader, pipe) = pipe_with(PipeFlags::CLOEXEC)?;
        fcntl_setfl(&pipe, OFlags::NONBLOCK)?;
        let input = Self {
            listener,
            connecting: Vec::new(),
            client: None,
            owner: None,
            inode: fstat(&pipe)?.st_ino,
            pipe: Some(pipe),
            unwritten: Bytes::new(),
            delivered: 0,
            is_requested: false,
            reader: None,
            interval: INITIAL_SCAN_INTERVAL,
        };
        Ok((input, reader))
    }

    /// Serves clients until the shim exits. Calls `abort` if a process waits for input after `timeout` without a client.
    pub fn spawn(
        self,
        timeout: impl Fn() -> Duration + Send + 'static,
        abort: impl FnOnce() + Send + 'static,
    ) -> io::Result<InputThread> {
        let (closed, receiver) = channel();
        std::thread::Builder::new().spawn(move || self.serve(timeout, abort, &closed))?;
        Ok(InputThread(receiver))
    }

    fn serve(mut self, timeout: impl Fn() -> Duration, abort: impl FnOnce(), closed: &Sender<()>) {
        let (mut outage, mut abort) = (None, Some(abort));
        while self.pipe.is_some() {
            self.poll_once();
            outage = self.client.is_none().then(|| outage.unwrap_or_else(|| (Instant::now(), timeout())));
            if outage.is_some_and(|(since, timeout)| since.elapsed() >= timeout)
                && self.is_drained()
                && has_blocked_reader(std::process::id() as i32, self.inode)
                && let Some(abort) = abort.take()
            {
                abort();
            }
        }
        let _ = closed.send(());
        // The client may have missed the last message.
        loop {
            self.poll_once();
        }
    }

    fn poll_once(&mut self) {
        if !self.wait() {
            let unread = self.pipe.take().and_then(|pipe| ioctl_fionread(pipe).ok());
            self.delivered = self.delivered.saturating_sub(unread.unwrap_or(0));
        }
        self.accept();
        self.transfer();
        if self.pipe.is_none() {
            self.send(InputWanted { is_over: true, read: self.delivered, ..Default::default() });
            self.client = None;
        } else if self.client.is_some() && !self.is_requested && self.is_drained() && self.is_awaited() {
            self.is_requested = true;
            self.send(InputWanted { is_waiting: true, ..Default::default() });
        }
    }

    /// Waits for an event or the next check. False = the pipe has lost its last reader.
    fn wait(&mut self) -> bool {
        let has_data = !self.unwritten.is_empty();
        let events = if has_data { PollFlags::OUT } else { PollFlags::empty() };
        let mut fds: Vec<_> = self.pipe.iter().map(|pipe| PollFd::new(pipe, events)).collect();
        let sockets = self.client.iter().filter(|_| !has_data).chain(&self.connecting).chain([&self.listener]);
        fds.extend(sockets.map(|socket| PollFd::new(socket, PollFlags::IN)));
        let timeout = Timespec::try_from(self.interval).ok().filter(|_| self.pipe.is_some());
        let _ = poll(&mut fds, timeout.as_ref());
        self.interval = (self.interval * 5 / 4).min(MAX_SCAN_INTERVAL);
        self.pipe.is_none() || !fds[0].revents().contains(PollFlags::ERR)
    }

    /// Admits the first client and its reconnects. A response without `resume_at` is a refusal.
    fn accept(&mut self) {
        self.connecting.extend(socket::accept_next(&self.listener));
        for link in std::mem::take(&mut self.connecting) {
            match socket::try_receive::<InputPiece>(&link) {
                Ok(Some(first)) if self.owner.as_ref().is_none_or(|id| !id.is_empty() && *id == first.client_id) => {
                    (self.owner, self.client) = (Some(first.client_id), Some(link));
                    (self.is_requested, self.interval) = (false, INITIAL_SCAN_INTERVAL);
                    let resume_at = Some(self.delivered + self.unwritten.len() as u64);
                    self.send(InputWanted { resume_at, ..Default::default() });
                }
                Ok(Some(_)) => drop(socket::try_send(&link, &InputWanted { is_over: true, ..Default::default() })),
                Ok(None) => self.connecting.push(link),
                Err(_) => {}
            }
        }
    }

    fn transfer(&mut self) {
        if let Some(client) = self.client.as_ref().filter(|_| self.unwritten.is_empty()) {
            match socket::try_receive::<InputPiece>(client) {
                Ok(Some(piece)) if piece.data.is_empty() => self.pipe = None,
                Ok(Some(piece)) => (self.unwritten, self.is_requested) = (piece.data, false),
                Ok(None) => {}
                // A client without an ID cannot resume, so its input ends with its call.
                Err(_) if self.owner.as_deref() == Some("") => self.pipe = None,
                Err(_) => self.client = None,
            }
        }
        if let Some(pipe) = self.pipe.as_ref().filter(|_| !self.unwritten.is_empty())
            && let Ok(length) = rustix::io::write(pipe, &self.unwritten)
        {
            self.unwritten.advance(length);
            self.delivered += length as u64;
            self.interval = INITIAL_POLL_INTERVAL;
        }
    }

    /// A broken connection is noticed at the next receive.
    fn send(&self, message: InputWanted) {
        if let Some(client) = &self.client {
            let _ = socket::try_send(client, &message);
        }
    }

    /// Whether the pipe is open, and the job has read all that has arrived.
    fn is_drained(&self) -> bool {
        self.unwritten.is_empty() && self.pipe.as_ref().is_some_and(|pipe| ioctl_fionread(pipe).unwrap_or(0) == 0)
    }

    fn is_awaited(&mut self) -> bool {
        let mut found = self.reader.filter(|pid| is_waiting_to_read(*pid, self.inode));
        if found.is_none() && self.interval > INITIAL_SCAN_INTERVAL {
            found = find_reader(std::process::id() as i32, self.inode);
        }
        self.reader = found.or(self.reader);
        found.is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_the_first_client_can_write_to_or_close_a_jobs_stdin() {
        let dir = tempfile::tempdir().unwrap();
        let (mut input, reader) = Input::open(socket::open(dir.path(), "stdin").unwrap()).unwrap();
        for (id, data, resume_at) in
            [("a", "one", Some(0)), ("b", "x", None), ("a", "two", Some(3)), ("a", "", Some(6))]
        {
            let link = socket::connect_to(dir.path(), "stdin").unwrap();
            socket::try_send(&link, &InputPiece { client_id: id.into(), ..Default::default() }).unwrap();
            socket::try_send(&link, &InputPiece { token: 1, data: data.into(), ..Default::default() }).unwrap();
            input.poll_once();
            assert_eq!(socket::try_receive::<InputWanted>(&link).unwrap().unwrap().resume_at, resume_at);
        }
        assert_eq!(io::read_to_string(std::fs::File::from(reader)).unwrap(), "onetwo");
    }

    #[test]
    fn a_job_that_reads_stdin_without_a_client_is_aborted_instead_of_getting_eof() {
        let dir = tempfile::tempdir().unwrap();
        let (input, reader) = Input::open(socket::open(dir.path(), "stdin").unwrap()).unwrap();
        let mut job = Command::new("sh").args(["-c", "read line"]).stdin(reader).spawn().unwrap();
        let (abort, aborted) = channel();
        let _thread = input.spawn(|| Duration::ZERO, move || abort.send(()).unwrap()).unwrap();
        let result = aborted.recv_timeout(Duration::from_secs(30));
        job.kill().unwrap();
        assert_eq!((result, job.wait().unwrap().code()), (Ok(()), None));
    }
}
