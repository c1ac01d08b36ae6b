//! Stores what [`job_runtime::steps::task_log`] sends. The job controls the datagrams, so all that they cause is bounded.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, chown};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::mpsc::Sender;
use std::time::Duration;

use job_runtime::steps::task_log::{self, Event, MAX_DATAGRAM_BYTES, SOCKET, SenderId, Task, TaskExit};
use nix::sys::signal::Signal;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;

use super::step_records::StepRecords;
use crate::clock::wall_ms;
use crate::ipc::activity::StreamActivity;
use crate::ipc::record::{LOG, User};
use crate::ipc::task_record::TaskRecord;
use crate::shim::isolation::effective_user::as_user;
use crate::shim::stdio::output::{Log, Output};

/// Per rank. A new task replaces one that has ended.
const MAX_RECORDED_TASKS: usize = 256;
const TASK_LOG_BYTES: u64 = 1 << 20;

pub struct TaskLogs {
    /// Until the first datagram: most jobs never need the thread.
    idle: Option<UnixDatagram>,
    thread: Option<Output>,
    user: Option<User>,
}

impl TaskLogs {
    pub fn open(rank_dir: &Path, user: Option<&User>) -> Self {
        let bind = || -> io::Result<UnixDatagram> {
            let socket = task_log::with_address(rank_dir, SOCKET, |address| UnixDatagram::bind(address))?;
            socket.set_nonblocking(true)?;
            fs::set_permissions(rank_dir.join(SOCKET), Permissions::from_mode(0o600))?;
            user.map_or(Ok(()), |user| chown(rank_dir.join(SOCKET), Some(user.uid), None))?;
            Ok(socket)
        };
        Self { idle: bind().ok(), thread: None, user: user.cloned() }
    }

    pub fn poll_fd(&self) -> Option<PollFd<'_>> {
        self.idle.as_ref().map(|socket| PollFd::new(socket, PollFlags::IN))
    }

    /// `stderr_file` takes notices for the user's output file, if the job has one.
    pub fn start_if_needed(&mut self, rank_dir: &Path, output_limit: u64, stderr_file: Option<&Sender<String>>) {
        let is_readable = self.poll_fd().is_some_and(|fd| poll(&mut [fd], Some(&Timespec::default())) == Ok(1));
        if let Some(socket) = self.idle.take_if(|_| is_readable)
            && let Ok(log) = Log::open(&rank_dir.join(LOG), output_limit)
        {
            let (rank_dir, user, stderr_file) = (rank_dir.to_owned(), self.user.clone(), stderr_file.cloned());
            let steps = StepRecords::new(rank_dir.clone());
            let serve = move |ends: &OwnedFd, rank_log: Log| {
                let (entries, last_notice) = (Vec::new(), Vec::new());
                Store { rank_dir, rank_log, user, stderr_file, entries, steps, last_notice }.serve(&socket, ends);
            };
            self.thread = Output::run(log, serve).ok();
        }
    }

    pub fn finish(&mut self, timeout: Duration) {
        if let Some(thread) = self.thread.take() {
            thread.finish(timeout);
        }
    }
}

struct Entry {
    sender: SenderId,
    record: TaskRecord,
    /// Until the task exits.
    log: Option<Log>,
    activity: StreamActivity,
}

struct Store {
    rank_dir: PathBuf,
    rank_log: Log,
    user: Option<User>,
    stderr_file: Option<Sender<String>>,
    /// The oldest first.
    entries: Vec<Entry>,
    steps: StepRecords,
    /// The tasks of a step usually all send the same one.
    last_notice: Vec<u8>,
}

impl Store {
    fn serve(mut self, socket: &UnixDatagram, ends: &OwnedFd) {
        let (mut buffer, mut is_over) = (vec![0; MAX_DATAGRAM_BYTES], false);
        while !is_over {
            let mut fds = [PollFd::new(socket, PollFlags::IN), PollFd::new(ends, PollFlags::IN)];
            is_over = retry_on_intr(|| poll(&mut fds, None)).is_err() || !fds[1].revents().is_empty();
            if is_over {
                let _ = socket.shutdown(Shutdown::Read);
            }
            while let Ok(length @ 1..) = socket.recv(&mut buffer) {
                // A full disk costs only the record.
                let _ = self.decode(&buffer[..length]).map(|(sender, event)| self.apply(sender, event));
            }
        }
    }

    fn decode<'a>(&self, datagram: &'a [u8]) -> Option<(SenderId, Event<'a>)> {
        let user = self.user.as_ref().filter(|_| task_log::has_json(datagram));
        as_user(user, || task_log::decode(datagram)).ok()?
    }

    fn apply(&mut self, sender: SenderId, event: Event<'_>) -> io::Result<()> {
        let _ = match &event {
            Event::Start(task) => self.steps.task_started(sender, task),
            Event::Exit(exit, usage) => self.steps.task_ended(sender, *exit, *usage),
            Event::SenderKilled => {
                let Some(killed) = self.steps.running_sender_like(&sender) else { return Ok(()) };
                let exit = TaskExit { code: 0, signal: Signal::SIGKILL as u32, stopped: false };
                return self.apply(killed, Event::Exit(exit, None));
            }
            Event::Output(_) | Event::Notice(_) => Ok(()),
        };
        match (event, self.entries.iter_mut().rfind(|entry| entry.sender == sender)) {
            (Event::Start(task), _) if !task.is_visitor => self.start(sender, task)?,
            (Event::Notice(line), Some(_)) if line != self.last_notice => {
                self.rank_log.take(line);
                self.stderr_file.iter().for_each(|file| drop(file.send(String::from_utf8_lossy(line).into_owned())));
                self.last_notice = line.to_owned();
            }
            (Event::Output(data), Some(Entry { log: Some(log), activity, .. })) => {
                activity.note(data);
                log.take(data);
            }
            (Event::Exit(exit, _), Some(entry)) => {
                entry.log.take().into_iter().for_each(Log::close);
                entry.activity = StreamActivity::default();
                (entry.record.exit, entry.record.ended_ms) = (Some(exit), wall_ms());
                entry.record.write(&self.rank_dir)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn start(&mut self, sender: SenderId, task: Task) -> io::Result<()> {
        let records = || self.entries.iter().map(|entry| &entry.record);
        // Step numbers repeat if the job's first node could not be asked for one.
        let same = records().position(|record| (record.task.step, record.task.task) == (task.step, task.task));
        if same.is_some() || self.entries.len() >= MAX_RECORDED_TASKS {
            let ended = same.or_else(|| records().position(|record| record.exit.is_some()));
            let Some(index) = ended.filter(|index| self.entries[*index].log.is_none()) else { return Ok(()) };
            fs::remove_dir_all(self.entries.remove(index).record.dir(&self.rank_dir))?;
        }
        let record = TaskRecord { task, started_ms: wall_ms(), exit: None, ended_ms: 0 };
        let dir = record.dir(&self.rank_dir);
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        let log = self.rank_log.open_copy(&dir.join(LOG), TASK_LOG_BYTES).ok();
        let written = record.write(&self.rank_dir);
        self.entries.push(Entry { sender, record, log, activity: StreamActivity::default() });
        written
    }
}

#[cfg(test)]
mod tests {
    use job_runtime::steps::task_log::Recorder;

    use super::*;
    use crate::ipc::task_record::task_dir;

    #[test]
    fn a_running_tasks_log_survives_duplicates_garbage_and_eviction() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let mut logs = TaskLogs::open(dir, None);
        let start = |step| Recorder::start(dir, &Task { step, ..Default::default() }).unwrap();
        let running = start(0);
        logs.start_if_needed(dir, 0, None);
        start(0).output(b"duplicate");
        for length in 0..40 {
            UnixDatagram::unbound().unwrap().send_to(&vec![length % 4; length.into()], dir.join(SOCKET)).unwrap();
        }
        (1..300).for_each(|step| start(step).exit(TaskExit::default(), None));
        running.output(&[b'x'; 70_000]);
        running.exit(TaskExit { code: 3, ..Default::default() }, None);
        logs.finish(Duration::from_secs(60));

        assert_eq!(TaskRecord::list(dir).len(), MAX_RECORDED_TASKS);
        assert!(task_dir(dir, 299, 0).exists() && !task_dir(dir, 1, 0).exists());
        assert_eq!(fs::read(task_dir(dir, 0, 0).join(LOG)).unwrap(), [b'x'; 70_000]);
        assert_eq!(TaskRecord::read(&task_dir(dir, 0, 0)).unwrap().exit.unwrap().code, 3);
    }
}
