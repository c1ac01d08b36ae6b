//! Copies a task's output to its destination, to label its lines or to record it for `ares why`.

use std::fs::File;
use std::io::{self, IsTerminal, PipeReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::{ioctl_fionread, retry_on_intr};

use crate::line_buffer::{MAX_LINE_BYTES, complete_lines};
use crate::steps::task_log::Recorder;

const CHUNK_BYTES: usize = 64 << 10;
/// How soon the exit of a task is noticed if its background processes keep the pipe open.
const EXIT_POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 200_000_000 };

/// The streams of one task. They are set up before the task is forked, and copied from [`Self::start`] on.
pub struct Relay {
    label: Option<String>,
    buffers_lines: bool,
    recorder: Option<Arc<Recorder>>,
    streams: Vec<Stream>,
}

impl Relay {
    pub fn new(label: Option<String>, buffers_lines: bool, recorder: Option<Arc<Recorder>>) -> Self {
        Self { label, buffers_lines, recorder, streams: Vec::new() }
    }

    /// Returns the standard output and error for a task whose output is to reach these files.
    pub fn connect(&mut self, stdout: File, stderr: File) -> io::Result<[OwnedFd; 2]> {
        let identity = |file: &File| file.metadata().map(|metadata| (metadata.dev(), metadata.ino()));
        if self.label.is_some() {
            Ok([self.pipe_to(stdout)?, self.pipe_to(stderr)?])
        } else if self.recorder.is_none() || stdout.is_terminal() {
            Ok([stdout.into(), stderr.into()])
        } else if stderr.is_terminal() {
            Ok([self.pipe_to(stdout)?, stderr.into()])
        } else if identity(&stdout)? == identity(&stderr)? {
            // One pipe keeps the order of the two streams.
            let pipe = self.pipe_to(stdout)?;
            Ok([pipe.try_clone()?, pipe])
        } else {
            Ok([self.pipe_to(stdout)?, self.pipe_to(stderr)?])
        }
    }

    /// Starts a thread for each stream.
    pub fn start(self) -> io::Result<RunningRelay> {
        let ((sender, results), task) = (mpsc::channel(), Arc::new(()));
        let (stream_count, open_streams) = (self.streams.len(), Arc::new(()));
        for stream in self.streams {
            let (task, sender, open) = (Arc::downgrade(&task), sender.clone(), open_streams.clone());
            thread::Builder::new().spawn(move || {
                stream.run(&task, &sender);
                drop(open);
            })?;
        }
        Ok(RunningRelay { task: Some(task), open_streams, stream_count, results })
    }

    fn pipe_to(&mut self, to: File) -> io::Result<OwnedFd> {
        let (from, writer) = io::pipe()?;
        self.streams.push(Stream {
            from,
            needs_lock: !to.metadata()?.is_file() && (self.buffers_lines || self.label.is_some()),
            to,
            label: self.label.clone(),
            buffers_lines: self.buffers_lines,
            recorder: self.recorder.clone(),
            partial_line: Vec::new(),
            error: None,
        });
        Ok(writer.into())
    }
}

pub struct RunningRelay {
    /// Dropped when the task has exited.
    task: Option<Arc<()>>,
    /// Each thread holds a reference.
    open_streams: Arc<()>,
    stream_count: usize,
    results: Receiver<io::Result<()>>,
}

impl RunningRelay {
    /// Whether every stream has ended.
    pub fn is_drained(&self) -> bool {
        Arc::strong_count(&self.open_streams) == 1
    }

    /// Waits until all that the task wrote before its exit is copied. Fails if some could not be written. The output of
    /// its background processes is still copied afterwards.
    pub fn flush(&mut self) -> io::Result<()> {
        self.task = None;
        let results: Vec<_> = self.results.iter().take(std::mem::take(&mut self.stream_count)).collect();
        results.into_iter().collect()
    }

    /// Waits for the end of the streams. Returns false if one is still open after `timeout`.
    pub fn finish(self, timeout: Duration) -> bool {
        matches!(self.results.recv_timeout(timeout), Err(RecvTimeoutError::Disconnected))
    }
}

struct Stream {
    from: PipeReader,
    to: File,
    /// Long writes to a pipe are not atomic, so the tasks that share one take turns.
    needs_lock: bool,
    label: Option<String>,
    buffers_lines: bool,
    recorder: Option<Arc<Recorder>>,
    partial_line: Vec<u8>,
    error: Option<io::Error>,
}

impl Stream {
    fn run(mut self, task: &Weak<()>, flushed: &Sender<io::Result<()>>) {
        let (mut buffer, mut is_open) = (vec![0; CHUNK_BYTES], true);
        while is_open && (task.strong_count() > 0 || self.poll(Timespec::default()).contains(PollFlags::HUP)) {
            is_open = self.poll(EXIT_POLL_INTERVAL).is_empty() || self.copy(&mut buffer);
        }
        if is_open {
            // The task has left processes behind. Their output must not delay the report of its exit.
            if let Ok(pending @ 1..) = ioctl_fionread(&self.from) {
                self.copy(&mut vec![0; pending as usize]);
            }
            is_open = self.write(&[]);
        }
        let _ = flushed.send(self.error.take().map_or(Ok(()), Err));
        while is_open {
            is_open = self.copy(&mut buffer);
        }
    }

    fn poll(&self, timeout: Timespec) -> PollFlags {
        let mut fds = [PollFd::new(&self.from, PollFlags::IN)];
        let _ = retry_on_intr(|| poll(&mut fds, Some(&timeout)));
        fds[0].revents()
    }

    /// Returns false once either end is closed.
    fn copy(&mut self, buffer: &mut [u8]) -> bool {
        let count = self.from.read(buffer).unwrap_or(0);
        self.recorder.iter().for_each(|recorder| recorder.output(&buffer[..count]));
        self.write(&buffer[..count]) && count > 0
    }

    /// Empty `data` flushes an incomplete line. Returns false if the destination has no reader any more.
    fn write(&mut self, data: &[u8]) -> bool {
        let lines = match &self.label {
            Some(label) => {
                self.partial_line.extend_from_slice(data);
                let flushes = data.is_empty() || self.partial_line.len() > MAX_LINE_BYTES;
                Some(labelled(&mut self.partial_line, label, flushes))
            }
            None => self.buffers_lines.then(|| complete_lines(&mut self.partial_line, data, data.is_empty())),
        };
        match self.write_whole(lines.as_deref().unwrap_or(data)) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return false,
            Err(error) => drop(self.error.get_or_insert(error)),
            Ok(()) => {}
        }
        true
    }

    fn write_whole(&mut self, data: &[u8]) -> io::Result<()> {
        /// A record lock excludes only other processes.
        static THREADS: Mutex<()> = Mutex::new(());
        if !self.needs_lock || data.is_empty() {
            return self.to.write_all(data);
        }
        let _guard = THREADS.lock();
        let _ = fcntl_lock(&self.to, FlockOperation::LockExclusive);
        let written = self.to.write_all(data);
        let _ = fcntl_lock(&self.to, FlockOperation::Unlock);
        written
    }
}

/// Drains and labels the complete lines of `begun`, or with `all` everything.
fn labelled(begun: &mut Vec<u8>, label: &str, all: bool) -> Vec<u8> {
    let (mut text, mut taken) = (Vec::new(), 0);
    for (at, byte) in begun.iter().enumerate() {
        let next = begun.get(at + 1);
        // Of `\r\n` the second ends the line.
        if *byte == b'\n' || *byte == b'\r' && next.is_some_and(|next| *next != b'\n') || all && next.is_none() {
            text.extend_from_slice(label.as_bytes());
            text.extend_from_slice(&begun[taken..=at]);
            taken = at + 1;
        }
    }
    begun.drain(..taken);
    text
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;
    use std::process::Command;

    use super::*;
    use crate::steps::task_log::{Event, SOCKET, Task, decode};

    #[test]
    fn a_carriage_return_ends_a_labelled_line() {
        let mut begun = b"a\r\n1 %\r2 %".to_vec();
        assert_eq!(labelled(&mut begun, "0: ", false), b"0: a\r\n0: 1 %\r");
        assert_eq!((labelled(&mut begun, "0: ", true), begun), (b"0: 2 %".to_vec(), Vec::new()));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn output_that_cannot_be_written_is_reported() {
        let full = || File::options().write(true).open("/dev/full").unwrap();
        let mut relay = Relay::new(Some("0: ".to_owned()), false, None);
        let [stdout, stderr] = relay.connect(full(), full()).unwrap();
        File::from(stdout).write_all(b"lost\n").unwrap();
        drop(stderr);
        assert_eq!(relay.start().unwrap().flush().unwrap_err().kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn a_background_process_keeps_its_output_after_the_task_has_exited() {
        let dir = tempfile::tempdir().unwrap();
        let shim = UnixDatagram::bind(dir.path().join(SOCKET)).unwrap();
        let mut relay = Relay::new(None, true, Some(Arc::new(Recorder::start(dir.path(), &Task::default()).unwrap())));
        let (output, sink) = io::pipe().unwrap();
        let sink = File::from(OwnedFd::from(sink));
        let mut command = Command::new("sh");
        command.args(["-c", "echo a >&2; (until [ -e go ]; do sleep 0.02; done; echo b) &"]).current_dir(&dir);
        let [stdout, stderr] = relay.connect(sink.try_clone().unwrap(), sink).unwrap();
        let mut relay = relay.start().unwrap();
        command.stdout(stdout).stderr(stderr).status().unwrap();
        drop(command);
        relay.flush().unwrap();
        File::create(dir.path().join("go")).unwrap();
        assert_eq!(io::read_to_string(output).unwrap(), "a\nb\n");

        let mut buffer = [0; 100];
        let [_, length] = [(); 2].map(|()| shim.recv(&mut buffer).unwrap());
        assert!(matches!(decode(&buffer[..length]), Some((_, Event::Output(b"a\n")))));
    }
}
