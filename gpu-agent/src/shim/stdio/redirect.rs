//! Output for files of the user. The job never holds such a file itself, so it can't truncate it: it writes into a pipe,
//! as it does for the log. The rank's process opens the file with its user's rights, and hands it over with the other end of
//! the pipe; a thread of the shim copies from there, and writes with the user's rights too.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::iter;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use rustix::cmsg_space;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};

use super::output::{self, CHUNK_BYTES, Log};
use crate::ipc::activity::StreamActivity;
use crate::ipc::record::{self, User};
use crate::shim::isolation::effective_user::as_user;

/// Longest file name that is sent to the shim.
const MAX_NAME_BYTES: usize = 4 << 10;

/// The socket pair that passes files to the shim: the shim's end, then the rank's.
pub fn socket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}

/// Passes `file` to the shim. Returns the pipe that the rank writes to instead, which its user may open by name.
pub fn hand_over(socket: &OwnedFd, file: &File, path: &Path) -> io::Result<OwnedFd> {
    let (reader, writer) = output::pipe(None)?;
    let both = [reader.as_fd(), file.as_fd()];
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(2))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&both));
    let name = path.as_os_str().as_bytes();
    sendmsg(socket, &[IoSlice::new(&name[..name.len().min(MAX_NAME_BYTES)])], &mut control, SendFlags::NOSIGNAL)?;
    Ok(writer)
}

/// An output pipe and its destination file.
struct Redirection {
    /// `None` once all writers have closed it.
    from: Option<OwnedFd>,
    to: Target,
}

struct Target {
    file: File,
    name: String,
    /// A write has failed, so further output goes to the log.
    is_closed: bool,
    activity: StreamActivity,
}

impl Redirection {
    /// Receives the next redirection. Returns `None` once the rank's process has called exec or exited.
    fn receive(socket: &OwnedFd) -> Option<Self> {
        let mut name = [0_u8; MAX_NAME_BYTES];
        let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(2))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let received =
            retry_on_intr(|| recvmsg(socket, &mut [IoSliceMut::new(&mut name)], &mut control, RecvFlags::CMSG_CLOEXEC));
        let length = received.ok().map(|received| received.bytes).filter(|length| *length > 0)?;
        let mut files: Vec<OwnedFd> = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(received) = message {
                files.extend(received);
            }
        }
        let (file, from) = (files.pop()?, files.pop()?);
        let name = String::from_utf8_lossy(&name[..length]).into_owned();
        Some(Self {
            from: Some(from),
            to: Target { file: file.into(), name, is_closed: false, activity: StreamActivity::default() },
        })
    }
}

impl Target {
    /// Returns how many bytes were written, and why the rest was not.
    fn write(&mut self, data: &[u8], user: Option<&User>) -> (usize, Option<io::Error>) {
        as_user(user, || output::write_to(&mut self.file, data)).unwrap_or_else(|error| (0, Some(error)))
    }

    /// Makes the output durable. Network file systems may report a failed write only now.
    fn sync(&mut self, user: Option<&User>, log: &mut Log) {
        let synced = as_user(user, || record::sync(&self.file));
        if let Err(error) | Ok(Err(error)) = synced {
            self.is_closed = true;
            log.take(format!("\n[ares: output may be missing from {}: {error}]\n", self.name).as_bytes());
        }
    }

    fn take(&mut self, data: &[u8], user: Option<&User>, log: &mut Log, copy: Option<&mut Log>) {
        self.activity.note(data);
        let (written, refused) = if self.is_closed { (0, None) } else { self.write(data, user) };
        if let Some(copy) = copy.filter(|_| written > 0 && self.name != "/dev/null") {
            copy.take(&data[..written]);
        }
        if let Some(error) = refused {
            self.is_closed = true;
            let notice = format!("\n[ares: output continues here, since writing to {} failed: {error}]\n", self.name);
            log.take(notice.as_bytes());
        }
        if written < data.len() {
            log.take(&data[written..]);
        }
    }
}

const NOTE_POLL_INTERVAL: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };

/// Copies the rank's output to the user's files until all pipes or `ends` are closed. Output that cannot be written
/// goes to the log. Ares's own `notes` go to the last file, which takes stderr. Returns whether the files have
/// all the output.
pub fn copy(socket: &OwnedFd, ends: &OwnedFd, mut log: Log, notes: &Receiver<String>, user: Option<&User>) -> bool {
    let mut flows: Vec<Redirection> = iter::from_fn(|| Redirection::receive(socket)).collect();
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut copy = log.open_redirected().ok();
    while flows.iter().any(|flow| flow.from.is_some()) {
        let mut fds = vec![PollFd::new(ends, PollFlags::IN)];
        fds.extend(flows.iter().filter_map(|flow| flow.from.as_ref()).map(|from| PollFd::new(from, PollFlags::IN)));
        if !matches!(poll(&mut fds, Some(&NOTE_POLL_INTERVAL)), Ok(_) | Err(Errno::INTR)) {
            std::thread::sleep(Duration::from_millis(10));
        }
        let is_over = !fds[0].revents().is_empty();
        drop(fds);
        // Taken before the pipes are drained, so that a note follows the output that preceded it.
        let pending: String = notes.try_iter().collect();
        for Redirection { from, to } in &mut flows {
            from.take_if(|from| output::drain(from, &mut buffer, |data| to.take(data, user, &mut log, copy.as_mut())));
        }
        if let Some(errors) = flows.last_mut().filter(|_| !pending.is_empty()) {
            let _ = errors.to.write(pending.as_bytes(), user);
        }
        if is_over {
            break;
        }
    }
    if let Some(errors) = flows.last_mut() {
        for note in notes {
            // Best effort: the log or the job's record has the same information.
            let _ = errors.to.write(note.as_bytes(), user);
        }
    }
    for flow in &mut flows {
        flow.to.sync(user, &mut log);
    }
    copy.into_iter().for_each(Log::close);
    log.close();
    flows.iter().all(|flow| !flow.to.is_closed)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn output_falls_back_to_the_log_when_its_file_cannot_be_written() {
        let dir = tempfile::tempdir().unwrap();
        let (path, log) = (dir.path().join("out"), dir.path().join("log"));
        let (ours, theirs) = socket_pair().unwrap();
        let full = Path::new("/dev/full");
        let mut writers: Vec<File> = Vec::new();
        for path in [path.as_path(), full] {
            let file = File::options().create(true).append(true).open(path).unwrap();
            writers.push(hand_over(&theirs, &file, path).unwrap().into());
        }
        drop(theirs);
        for writer in &mut writers {
            writer.write_all(b"one\n").unwrap();
        }
        drop(writers);
        let (ends, _over) = output::pipe(None).unwrap();
        let (_, notes) = std::sync::mpsc::channel();
        copy(&ours, &ends, Log::open(&log, 0).unwrap(), &notes, None);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "one\n");
        let log = std::fs::read_to_string(&log).unwrap();
        assert!(log.starts_with("\n[ares: output continues here, since writing to /dev/full failed: "), "{log}");
        assert!(log.ends_with("]\none\n"), "{log}");
    }
}
