//! Copies a task's output to its destination, to label its lines or to record it for `ares why`.

use std::fs::File;
use std::io::{self, IsTerminal, PipeReader, PipeWriter, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, LazyLock, Mutex};
use std::thread::{self, JoinHandle};

use client::agents::signal::STANDS_IN;
use client::output::line_buffer::{MAX_LINE_BYTES, complete_lines};
use job_runtime::task_log::Recorder;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{ioctl_fionread, retry_on_intr};

const CHUNK_BYTES: usize = 64 << 10;
/// How soon the exit of a task is noticed if its background processes keep the pipe open.
const EXIT_POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 500_000_000 };

/// Nothing is written to this pipe, so its readers wait until srun has exited.
static EXIT_PIPE: LazyLock<io::Result<(PipeReader, PipeWriter)>> = LazyLock::new(io::pipe);

/// The streams of one task.
pub struct Relay {
    label: Option<String>,
    buffers_lines: bool,
    recorder: Option<Arc<Recorder>>,
    /// Dropped when the task has exited.
    alive: Arc<()>,
    threads: Vec<JoinHandle<bool>>,
}

impl Relay {
    pub fn new(label: Option<String>, buffers_lines: bool, recorder: Option<Arc<Recorder>>) -> Self {
        Self { label, buffers_lines, recorder, alive: Arc::default(), threads: Vec::new() }
    }

    pub fn attach(&mut self, command: &mut Command, stdout: File, stderr: File) -> io::Result<()> {
        let identity = |file: &File| file.metadata().map(|metadata| (metadata.dev(), metadata.ino()));
        if self.label.is_none() && (self.recorder.is_none() || stdout.is_terminal()) {
            command.stdout(stdout).stderr(stderr);
        } else if self.label.is_none() && stderr.is_terminal() {
            command.stdout(self.pipe_to(stdout)?).stderr(stderr);
        } else if self.label.is_none() && identity(&stdout)? == identity(&stderr)? {
            // One pipe keeps the order of the two streams.
            let pipe = self.pipe_to(stdout)?;
            command.stdout(pipe.try_clone()?).stderr(pipe);
        } else {
            command.stdout(self.pipe_to(stdout)?).stderr(self.pipe_to(stderr)?);
        }
        Ok(())
    }

    /// Waits for the last output of a task that has exited. Returns false if some could not be written.
    pub fn finish(self) -> bool {
        drop(self.alive);
        let results: Vec<_> = self.threads.into_iter().map(JoinHandle::join).collect();
        results.iter().all(|result| matches!(result, Ok(true)))
    }

    fn pipe_to(&mut self, to: File) -> io::Result<PipeWriter> {
        let (from, writer) = io::pipe()?;
        let (label, recorder, alive) = (self.label.clone(), self.recorder.clone(), Arc::downgrade(&self.alive));
        let standby = recorder.as_ref().and_then(|_| Standby::spawn(&from, &to, &EXIT_PIPE.as_ref().ok()?.0).ok());
        let stream = Stream {
            from,
            to,
            label,
            buffers_lines: self.buffers_lines,
            recorder,
            partial_line: Vec::new(),
            has_failed: false,
            _standby: standby,
        };
        self.threads.push(thread::Builder::new().spawn(move || stream.run(|| alive.strong_count() > 0))?);
        Ok(writer)
    }
}

/// A process that takes over a stream if a signal kills srun. The task then gets SIGTERM, and must not die of SIGPIPE
/// while it saves its work.
struct Standby(Child);

impl Standby {
    fn spawn(from: &PipeReader, to: &File, exit_pipe: &PipeReader) -> io::Result<Self> {
        const SCRIPT: &str = "trap '' HUP INT QUIT TERM USR1 USR2; read -r _ <&2; exec /bin/cat";
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", SCRIPT]).env_clear().env(STANDS_IN, "1");
        shell.stdin(from.try_clone()?).stdout(to.try_clone()?).stderr(exit_pipe.try_clone()?).spawn().map(Self)
    }
}

impl Drop for Standby {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

struct Stream {
    from: PipeReader,
    to: File,
    label: Option<String>,
    buffers_lines: bool,
    recorder: Option<Arc<Recorder>>,
    partial_line: Vec<u8>,
    has_failed: bool,
    _standby: Option<Standby>,
}

impl Stream {
    /// Returns false if a write failed.
    fn run(mut self, is_alive: impl Fn() -> bool) -> bool {
        let mut buffer = vec![0; CHUNK_BYTES];
        while is_alive() || self.label.is_some() || self.poll(Timespec::default()).contains(PollFlags::HUP) {
            if !self.poll(EXIT_POLL_INTERVAL).is_empty() && !self.copy(&mut buffer) {
                return !self.has_failed;
            }
        }
        // The task has left processes behind, which may be saving a checkpoint. They must neither delay srun nor get
        // SIGPIPE when it exits. cat inherits srun's blocked signals.
        if let Ok(pending @ 1..) = ioctl_fionread(&self.from) {
            self.copy(&mut vec![0; pending as usize]);
        }
        self.has_failed |= self.to.write_all(&self.partial_line).is_err();
        let mut cat = Command::new("/bin/cat");
        let _ = cat.env(STANDS_IN, "1").stdin(self.from).stdout(self.to).stderr(Stdio::null()).spawn();
        !self.has_failed
    }

    fn poll(&self, timeout: Timespec) -> PollFlags {
        let mut fds = [PollFd::new(&self.from, PollFlags::IN)];
        let _ = retry_on_intr(|| poll(&mut fds, Some(&timeout)));
        fds[0].revents()
    }

    /// Returns false once either end is closed.
    fn copy(&mut self, buffer: &mut [u8]) -> bool {
        /// Long writes to a pipe are not atomic.
        static WRITING: Mutex<()> = Mutex::new(());
        let count = self.from.read(buffer).unwrap_or(0);
        let data = &buffer[..count];
        self.recorder.iter().for_each(|recorder| recorder.output(data));
        let lines = self.label.as_ref().map(|label| {
            self.partial_line.extend_from_slice(data);
            let flushes = count == 0 || self.partial_line.len() > MAX_LINE_BYTES;
            labelled(&mut self.partial_line, label, flushes)
        });
        let lines =
            lines.or_else(|| self.buffers_lines.then(|| complete_lines(&mut self.partial_line, data, count == 0)));
        let _guard = WRITING.lock();
        match self.to.write_all(lines.as_deref().unwrap_or(data)) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return false,
            Err(error) if !self.has_failed => {
                self.has_failed = true;
                let _ = writeln!(io::stderr(), "srun: error: cannot write a task's output: {error}");
            }
            _ => {}
        }
        count > 0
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

    use job_runtime::task_log::{Event, SOCKET, Task, decode};

    use super::*;

    #[test]
    fn a_progress_bar_gets_its_label_at_once() {
        let mut begun = b"a\r\n1 %\r2 %".to_vec();
        assert_eq!(labelled(&mut begun, "0: ", false), b"0: a\r\n0: 1 %\r");
        assert_eq!((labelled(&mut begun, "0: ", true), begun), (b"0: 2 %".to_vec(), Vec::new()));
    }

    #[test]
    fn the_standby_copies_what_is_written_after_srun_has_died() {
        let [(from, mut task), (output, sink), exit_pipe] = [(); 3].map(|()| io::pipe().unwrap());
        let sink = File::from(std::os::fd::OwnedFd::from(sink));
        let _standby = Standby::spawn(&from, &sink, &exit_pipe.0).unwrap();
        drop((from, sink, exit_pipe));
        task.write_all(b"saved").unwrap();
        drop(task);
        assert_eq!(io::read_to_string(output).unwrap(), "saved");
    }

    #[test]
    fn a_background_process_keeps_its_output_after_the_task_has_exited() {
        let dir = tempfile::tempdir().unwrap();
        let shim = UnixDatagram::bind(dir.path().join(SOCKET)).unwrap();
        let mut relay = Relay::new(None, true, Some(Arc::new(Recorder::start(dir.path(), &Task::default()).unwrap())));
        let (output, sink) = io::pipe().unwrap();
        let sink = File::from(std::os::fd::OwnedFd::from(sink));
        let mut command = Command::new("sh");
        command.args(["-c", "echo a >&2; (until [ -e go ]; do sleep 0.02; done; echo b) &"]).current_dir(&dir);
        relay.attach(&mut command, sink.try_clone().unwrap(), sink).unwrap();
        command.status().unwrap();
        drop(command);
        assert!(relay.finish());
        File::create(dir.path().join("go")).unwrap();
        assert_eq!(io::read_to_string(output).unwrap(), "a\nb\n");

        let mut buffer = [0; 100];
        let [_, length] = [(); 2].map(|()| shim.recv(&mut buffer).unwrap());
        assert!(matches!(decode(&buffer[..length]), Some((_, Event::Output(b"a\n")))));
    }
}
