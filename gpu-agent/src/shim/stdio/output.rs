//! A rank's output. The rank writes into a pipe, and a thread of its shim copies it to the log. The job never holds the
//! log file itself, so it can't truncate it (`> /dev/stderr` does that to a file).
//!
//! No job waits for its log or fails because of it. Output for which the disk has no room is dropped, and so is the
//! middle of a log that exceeds its limit: its blocks are freed, the offsets stay. What comes after the largest size that
//! this process may give a file is dropped, too. The log says where output is missing.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use job_runtime::atomic_file::{self, Durability};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{FallocateFlags, OFlags, fallocate, fcntl_setfl};
use rustix::io::Errno;
use rustix::pipe::{PipeFlags, pipe_with};

use crate::clock::wall_ms;
use crate::ipc::activity::StreamActivity;
use crate::ipc::record::{self, User};
use crate::ipc::time_index::TimeIndexWriter;
use crate::sys::disk_space::DiskSpace;
use crate::sys::file_size;

pub(super) const CHUNK_BYTES: usize = 64 << 10;
/// Reads in a row before the loop checks for the end: more than a pipe holds.
const MAX_CONSECUTIVE_READS: usize = 16;
const BLOCK: u64 = 4 << 10;
/// The least number of bytes to free at a time.
const MIN_PUNCH_BYTES: u64 = 64 << 10;
/// The limit of the copy of what goes to output files.
const REDIRECTED_LIMIT_BYTES: u64 = 2 << 20;

const NO_ROOM: &str = "the disk of this machine was full";
const LIMIT: &str = "the log had reached its limit";
const FILE_SIZE: &str = "the agent's file size limit was reached (ulimit -f, or LimitFSIZE of its service)";
/// Space reserved below the file size limit for the log's final notice.
const LAST_LINE_BYTES: u64 = 4 << 10;

/// Returns the read end and the rank's write end. The rank's user owns the write end, so the job may open it by name.
pub fn pipe(user: Option<&User>) -> io::Result<(OwnedFd, OwnedFd)> {
    let (reader, writer) = pipe_with(PipeFlags::CLOEXEC)?;
    fcntl_setfl(&reader, OFlags::NONBLOCK)?;
    if let Some(user) = user {
        fchown(&writer, Some(user.uid), Some(user.gid))?;
    }
    Ok((reader, writer))
}

/// The thread that writes the log.
pub struct Output {
    /// Closing it tells the thread that no more output comes.
    over: OwnedFd,
    done: Receiver<()>,
}

impl Output {
    /// The process must not fork after this call, but for an exec: it has a second thread.
    pub fn start(reader: OwnedFd, log: Log) -> io::Result<Self> {
        Self::run(log, move |ends, log| copy(&reader, ends, log))
    }

    /// `work` runs in the thread until the pipe that it gets is closed, and a little longer.
    pub fn run(mut log: Log, work: impl FnOnce(&OwnedFd, Log) + Send + 'static) -> io::Result<Self> {
        log.max_file_bytes = file_size::raise().unwrap_or(u64::MAX).saturating_sub(LAST_LINE_BYTES);
        let (ends, over) = pipe_with(PipeFlags::CLOEXEC)?;
        let (done_sender, done) = channel();
        std::thread::Builder::new().name("output".into()).spawn(move || {
            work(&ends, log);
            let _ = done_sender.send(());
        })?;
        Ok(Self { over, done })
    }

    /// Call after the rank's last process is gone. Waits until its output is in the log, or `within` has passed
    /// (false).
    pub fn finish(self, within: Duration) -> bool {
        drop(self.over);
        self.done.recv_timeout(within).is_ok()
    }
}

fn copy(reader: &OwnedFd, ends: &OwnedFd, mut log: Log) {
    let (mut buffer, mut activity) = (vec![0; CHUNK_BYTES], StreamActivity::default());
    loop {
        let mut fds = [PollFd::new(reader, PollFlags::IN), PollFd::new(ends, PollFlags::IN)];
        if !matches!(poll(&mut fds, None), Ok(_) | Err(Errno::INTR)) {
            std::thread::sleep(Duration::from_millis(10));
        }
        let over = !fds[1].revents().is_empty();
        let take = |data: &[u8]| {
            activity.note(data);
            log.take(data);
        };
        if drain(reader, &mut buffer, take) || over {
            return log.close();
        }
    }
}

/// Drains the output of a rank that exited before its output thread was started.
pub fn copy_rest(reader: &OwnedFd, mut log: Log) {
    if rustix::io::ioctl_fionread(reader) != Ok(0) {
        log.max_file_bytes = file_size::raise().unwrap_or(u64::MAX).saturating_sub(LAST_LINE_BYTES);
        drain(reader, &mut vec![0; CHUNK_BYTES], |data| log.take(data));
        log.close();
    }
}

/// Passes the pipe's contents to `take`. Returns true at end of file.
pub(super) fn drain(reader: &OwnedFd, buffer: &mut [u8], mut take: impl FnMut(&[u8])) -> bool {
    for _ in 0..MAX_CONSECUTIVE_READS {
        match rustix::io::read(reader, &mut buffer[..]) {
            Ok(0) => return true,
            Ok(length) => take(&buffer[..length]),
            Err(Errno::INTR) => {}
            Err(_) => return false,
        }
    }
    false
}

/// Writes as much as possible. Returns the number of bytes written, and the error that prevented the rest.
pub(super) fn write_to(file: &mut File, data: &[u8]) -> (usize, Option<io::Error>) {
    let mut written = 0;
    while written < data.len() {
        match file.write(&data[written..]) {
            Ok(0) => return (written, Some(io::ErrorKind::WriteZero.into())),
            Ok(length) => written += length,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return (written, Some(error)),
        }
    }
    (written, None)
}

pub struct Log {
    path: PathBuf,
    file: File,
    times: TimeIndexWriter,
    length: u64,
    /// In bytes; 0 = none.
    limit: u64,
    /// The size cap that RLIMIT_FSIZE imposes.
    max_file_bytes: u64,
    /// End of the freed part.
    hole_end: u64,
    /// Bytes dropped since the last successful write, and the reason.
    missing: u64,
    why: &'static str,
    /// No more output is taken: the file is as large as it may be, or the limit is reached and the file system can't free
    /// the middle of a file.
    closed: bool,
}

impl Log {
    pub fn open(path: &Path, limit: u64) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
        let times = TimeIndexWriter::new(path, limit);
        let (path, length) = (path.to_owned(), file.metadata()?.len());
        Ok(Self {
            path,
            file,
            times,
            length,
            limit,
            max_file_bytes: u64::MAX,
            hole_end: 0,
            missing: 0,
            why: NO_ROOM,
            closed: false,
        })
    }

    /// Opens the copy of what goes to output files. Those may be shared or overwritten, and have no timestamps.
    pub(super) fn open_redirected(&self) -> io::Result<Self> {
        self.open_copy(&self.path.with_file_name(record::REDIRECTED), REDIRECTED_LIMIT_BYTES)
    }

    /// Opens another log within the limits of this one.
    pub(crate) fn open_copy(&self, path: &Path, limit: u64) -> io::Result<Self> {
        let limit = if self.limit == 0 { limit } else { self.limit.min(limit) };
        Ok(Self { max_file_bytes: self.max_file_bytes, ..Self::open(path, limit)? })
    }

    pub fn take(&mut self, data: &[u8]) {
        self.measure();
        if self.closed || !DiskSpace::for_file(&self.file).map_or(true, |space| space.takes_output()) {
            self.missing += data.len() as u64;
            return;
        }
        self.report_dropped();
        if self.missing > 0 {
            self.missing += data.len() as u64;
            return;
        }
        let fits =
            data.len().min(usize::try_from(self.max_file_bytes.saturating_sub(self.length)).unwrap_or(usize::MAX));
        let written = self.write(&data[..fits]);
        self.missing = data.len() as u64 - written;
        if fits < data.len() {
            (self.closed, self.why) = (true, FILE_SIZE);
            return;
        }
        self.punch_hole();
    }

    /// Refreshes the length, and detects that someone truncated the log to free disk space.
    fn measure(&mut self) {
        let length = self.file.metadata().map_or(self.length, |file| file.len());
        if length < self.length {
            (self.hole_end, self.closed) = (0, false);
            let _ = self.times.clear();
        }
        // Other threads append to the log too.
        self.length = length;
    }

    /// Returns the number of bytes written.
    fn write(&mut self, data: &[u8]) -> u64 {
        let _ = self.times.record(self.length, wall_ms());
        let (written, _) = write_to(&mut self.file, data);
        self.length += written as u64;
        written as u64
    }

    fn report_dropped(&mut self) {
        if self.missing > 0 {
            let text = format!("\n[ares: {} bytes of output are missing here: {}]\n", self.missing, self.why);
            if self.write(text.as_bytes()) == text.len() as u64 {
                self.missing = 0;
            }
        }
    }

    /// Frees the middle of a log beyond its limit: the first and the last half of the limit stay.
    fn punch_hole(&mut self) {
        if self.limit == 0 || self.length <= self.limit {
            return;
        }
        let from = self.hole_end.max((self.limit / 2).next_multiple_of(BLOCK));
        let to = self.length.saturating_sub(self.limit / 2) / BLOCK * BLOCK;
        if to < from + MIN_PUNCH_BYTES {
            return;
        }
        match fallocate(&self.file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, from, to - from) {
            Ok(()) => self.hole_end = to,
            Err(_) => {
                self.closed = true;
                self.why = LIMIT;
            }
        }
    }

    pub(crate) fn close(mut self) {
        self.report_dropped();
        let _ = self.put_back();
    }

    /// Restores the log if it was replaced: deduplication tools hard-link logs that are identical so far. A deleted log
    /// stays deleted.
    fn put_back(&self) -> io::Result<()> {
        let own = self.file.metadata()?;
        if own.nlink() > 0 || !self.path.try_exists()? {
            return Ok(());
        }
        let mut fresh = record::create_temp(&self.path)?;
        io::copy(&mut File::open(format!("/proc/self/fd/{}", self.file.as_raw_fd()))?, &mut fresh)?;
        fchown(&fresh, Some(own.uid()), Some(own.gid()))?;
        atomic_file::commit_temp(&self.path, &fresh, Durability::Unsynced)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    const LIMIT_BYTES: u64 = 256 << 10;

    #[test]
    fn the_log_is_complete_although_another_process_holds_the_pipe() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let (reader, writer) = pipe(None).unwrap();
        let output = Output::start(reader, Log::open(&path, 0).unwrap()).unwrap();
        let mut rank = File::from(writer.try_clone().unwrap());
        let text = "a line\n".repeat(100_000);
        rank.write_all(text.as_bytes()).unwrap();
        output.finish(Duration::from_secs(20));
        assert_eq!(std::fs::read_to_string(path).unwrap(), text);
        drop(writer);
    }

    #[test]
    fn logs_that_were_hard_linked_together_keep_separate_contents() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["a", "b", "c"].map(|name| dir.path().join(name));
        let mut logs = paths.each_ref().map(|path| Log::open(path, 0).unwrap());
        logs.iter_mut().for_each(|log| log.take(b"loading\n"));
        paths[1..].iter().for_each(|path| std::fs::remove_file(path).unwrap());
        std::fs::hard_link(&paths[0], &paths[1]).unwrap();
        for (mut log, last) in logs.into_iter().zip(["1", "2", "3"]) {
            log.take(last.as_bytes());
            log.close();
        }
        let texts = paths.map(|path| std::fs::read_to_string(path).ok());
        assert_eq!(texts.each_ref().map(Option::as_deref), [Some("loading\n1"), Some("loading\n2"), None]);
    }

    #[test]
    fn a_log_at_the_file_size_limit_notes_the_dropped_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut log = Log::open(&path, 0).unwrap();
        log.max_file_bytes = 10;
        ["12345", "67890ab", "cd"].iter().for_each(|text| log.take(text.as_bytes()));
        log.close();
        let text = std::fs::read_to_string(path).unwrap();
        assert!(text.starts_with("1234567890\n[ares: 4 bytes of output are missing here: "), "{text}");
        assert!(text.contains("ulimit -f"), "{text}");
    }

    #[test]
    fn a_truncated_log_stays_within_its_limit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut log = Log::open(&path, LIMIT_BYTES).unwrap();
        let mut print = |times| (0..times).for_each(|_| log.take(&[b'x'; CHUNK_BYTES]));
        print(64);
        File::options().write(true).open(&path).unwrap().set_len(0).unwrap();
        print(32);
        if log.closed {
            eprintln!("SKIPPED: a_truncated_log_stays_within_its_limit: holes can't be made in files here");
            return;
        }
        let file = std::fs::metadata(&path).unwrap();
        assert_eq!(file.len(), 32 * CHUNK_BYTES as u64);
        assert!(file.blocks() * 512 <= 2 * LIMIT_BYTES, "{}", file.blocks());
    }

    #[test]
    fn a_log_beyond_its_limit_keeps_its_beginning_and_its_end() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut log = Log::open(&path, LIMIT_BYTES).unwrap();
        let lines: Vec<String> = (0..400_000).map(|number| format!("{number}\n")).collect();
        lines.chunks(5_000).for_each(|chunk| log.take(chunk.concat().as_bytes()));
        if log.closed {
            eprintln!("SKIPPED: a_log_beyond_its_limit: holes can't be made in files here");
            return;
        }
        let mut text = String::new();
        File::open(&path).unwrap().read_to_string(&mut text).unwrap();
        assert_eq!(text.len(), lines.concat().len(), "offsets stay");
        assert!(text.starts_with("0\n1\n2\n") && text.ends_with("\n399998\n399999\n"));
        let held = std::fs::metadata(&path).unwrap().blocks() * 512;
        assert!(held <= 2 * LIMIT_BYTES, "{held}");
    }
}
