//! The short way for tasks of an array. Where the last task of a shim has ended at once, the next one is expected to do so, too. Then the shim
//! does without all that only a lasting rank needs: a fork, a thread for the deadline, the control page, a socket for steps, groups of its
//! own, and two syncs.
//!
//! This way knows one story: the command starts, and ends within [`BRIEF`] with nothing left behind. Whatever else happens, it leaves to the
//! ordinary shim: the whole order if the command has not run, or else the process as it is, even one that has ended. While the command runs,
//! it touches no disk.

mod groups;

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::ioctl_fionread;
use rustix::time::Timespec;
use serde::{Deserialize, Serialize};

use super::backstop::Alarm;
use super::direct::{self, Command, Starter};
use super::entry::{Ends, Entry, Signals};
use super::journal::{End, Journal};
use super::order::{self, Order};
use super::output::{self, Log};
use super::reap::{Usage, peek, reaped_ms};
use super::record::{self, Cause, Ended, Exit, Outcome, Resource, Spec, Used};
use super::single::{Begun, HEEDED, Shim};
use super::{limits, memory};
use crate::clock::{boot_ms, wall_ms};
use groups::Groups;

/// A task that ends within this time is brief. For so long it gets no signal, and nothing is told of its start.
pub const BRIEF: Duration = Duration::from_millis(100);
/// Output that may wait in the pipe, which holds at least twice as much.
const OUTPUT_BYTES: u64 = 16 << 10;
/// Shortest time between two looks at how much that is.
const OUTPUT_LOOK: Duration = Duration::from_millis(1);
/// How far the CPU time of earlier tasks in a `pid` record may lag, in ms: two ticks of /proc.
const CPU_LAG_MS: u64 = 20;

/// What the short way needs beside the order.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Task {
    pub array: u64,
    pub token: u64,
    pub rank: u32,
    /// As in the control page.
    pub deadline: u64,
    /// The name of the journal for its end.
    pub journal: u64,
    /// So many are started that their ends can share a sync.
    pub gathers: bool,
}

impl Task {
    /// Whether it may go the short way now. `spec`: of a rank that waits at no barrier.
    pub fn may_be_brief(&self, spec: &Spec) -> bool {
        direct::suits(spec, self.deadline)
    }
}

/// What a shim keeps between the tasks of an array.
#[derive(Default)]
pub(super) struct Brief {
    /// 0 = none.
    array: u64,
    /// `None` = the short way has failed for this array.
    row: Option<Row>,
}

impl Brief {
    /// Returns as [`order::watch`] does.
    pub(super) fn watch(&mut self, mut order: Order, task: Task, me: record::Pid) -> io::Result<Option<Outcome>> {
        if self.array != task.array {
            self.row = None;
            (self.array, self.row) = (task.array, Row::begin(&order.spec).ok());
        }
        let own_groups = order.spec.limits.groups.clone();
        let Some((mut row, mut running)) = self.row.take().and_then(|mut row| {
            let running = row.start(&mut order, task, me)?;
            Some((row, running))
        }) else {
            order.spec.limits.groups = own_groups;
            return match record::furnish(&order.dir, task.deadline, true) {
                Ok(()) => order::watch(order, None, me),
                Err(error) => order::record(&order.dir, order::node_fault("rank's directory", &error)).map(|()| None),
            };
        };
        if let Some(outcome) = row.await_end(&running).and_then(|end| row.finish(&order, task, &mut running, end)) {
            self.row = Some(row);
            return Ok(Some(outcome));
        }
        self.array = 0;
        let Running { pid, started_ms, reader, log, killed_before, output, .. } = running;
        let held = row.groups.take().map(Groups::leave).unwrap_or_default();
        let Order { dir, lock: _lock, spec, .. } = order;
        // Its alarm holds until the shim has its own.
        let Row { starter, alarm: _alarm, .. } = { row };
        drop((starter, output));
        Shim::adopt(&dir, spec, Begun { pid, started_ms, deadline: task.deadline, reader, log, held, killed_before })?
            .run()
    }
}

struct Row {
    starter: Starter,
    signals: Signals,
    alarm: Alarm,
    /// SIGCHLD alone.
    ends: SignalFd,
    /// The other signals that a shim heeds. They are never read here.
    others: SignalFd,
    /// The list of this process's children in /proc.
    children: File,
    groups: Option<Groups>,
    /// `None` = none is open.
    journal: Option<Journal>,
    /// A `pid` record that names the present groups, and the CPU time in it. Further tasks get a link to it.
    noted: Option<(PathBuf, u64)>,
}

/// A task whose command has begun.
struct Running {
    pid: Pid,
    began: Instant,
    started_ms: u64,
    reader: OwnedFd,
    /// The other end stays open, so that the task's end wakes the shim once.
    output: OwnedFd,
    log: Log,
    killed_before: Option<u64>,
}

impl Row {
    fn begin(spec: &Spec) -> io::Result<Self> {
        let listen = |signals: &[Signal]| {
            SignalFd::with_flags(
                &signals.iter().copied().collect::<SigSet>(),
                SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC,
            )
        };
        Ok(Self {
            journal: None,
            starter: Starter::of(spec)?,
            signals: Signals::of_shim(),
            alarm: Alarm::new()?,
            ends: listen(&[Signal::SIGCHLD])?,
            others: listen(&HEEDED)?,
            children: File::open("/proc/thread-self/children")?,
            groups: None,
            noted: None,
        })
    }

    /// `None` = nothing of the command has run.
    fn start(&mut self, order: &mut Order, task: Task, me: record::Pid) -> Option<Running> {
        if !self.groups.as_mut().is_some_and(|groups| groups.pass_to(&mut order.spec)) {
            (self.groups, self.noted) = (None, None);
        }
        let Order { dir, spec, .. } = order;
        if self.journal.as_ref().is_none_or(|journal| journal.name != task.journal) {
            self.journal = Some(Journal::open(dir.ancestors().nth(2)?, task.journal).ok()?);
        }
        self.note(dir, spec, me).ok()?;
        let groups = self.groups.get_or_insert_with(|| Groups::new(spec));
        (!spec.limits.must_close || groups.holds(Resource::Devices)).then_some(())?;
        let killed_before = if groups.holds(Resource::Memory) { None } else { memory::killed() };
        let log = Log::open(&dir.join(record::LOG), spec.output_limit).ok()?;
        let (reader, output) = output::pipe(spec.user.as_ref()).ok()?;
        let ends = Ends { input: None, output, errors: None, is_terminal: false, files: None };
        let (entry, command) = (Entry::new(spec, &groups.files, self.signals).ok()?, Command::of(spec)?);
        self.alarm.set(task.deadline);
        // Last, since a disk may have held up all above.
        task.may_be_brief(spec).then_some(())?;
        let pid = self.starter.start(&entry, &ends, &command)?;
        Some(Running {
            pid,
            began: Instant::now(),
            started_ms: boot_ms(),
            reader,
            output: ends.output,
            log,
            killed_before,
        })
    }

    fn note(&mut self, dir: &Path, spec: &Spec, me: record::Pid) -> io::Result<()> {
        let (path, cpu_ms) = (dir.join(record::PID), reaped_ms());
        let recent = self.noted.as_ref().filter(|(_, noted_ms)| cpu_ms < noted_ms + CPU_LAG_MS);
        if recent.is_none_or(|(noted, _)| fs::hard_link(noted, &path).is_err()) {
            me.write(dir, cpu_ms, &limits::paths(&spec.limits, &spec.cpus))?;
            self.noted = Some((path, cpu_ms));
        }
        Ok(())
    }

    /// How the task has ended, if it has done so in time, alone and undisturbed. Its process is not reaped.
    fn await_end(&self, running: &Running) -> Option<(Exit, Usage)> {
        let mut has_output = false;
        loop {
            let age = running.began.elapsed();
            let left = BRIEF.checked_sub(age)?;
            let wait = if has_output { left.min(OUTPUT_LOOK.max(age / 2)) } else { left };
            let output = PollFd::new(&running.reader, if has_output { PollFlags::empty() } else { PollFlags::IN });
            let mut fds = [PollFd::new(&self.ends, PollFlags::IN), PollFd::new(&self.others, PollFlags::IN), output];
            poll(&mut fds, Timespec::try_from(wait).ok().as_ref()).ok()?;
            let [ends, others, output] = fds.map(|fd| !fd.revents().is_empty());
            if ends {
                self.ends.read_signal().ok()?;
                // A machine that shuts down signals the shim first, so that is asked after the end.
                return peek(running.pid).filter(|_| self.is_only_child(running.pid) && !self.is_signalled());
            }
            has_output |= output;
            if others || has_output && ioctl_fionread(&running.reader).ok()? > OUTPUT_BYTES {
                return None;
            }
        }
    }

    /// Init has adopted whatever a process left behind, before that process counts as ended.
    fn is_only_child(&self, pid: Pid) -> bool {
        let mut text = [0; 32];
        let length = self.children.read_at(&mut text, 0).unwrap_or(0);
        str::from_utf8(&text[..length]).is_ok_and(|text| text.trim_end().parse() == Ok(pid.as_raw()))
    }

    fn is_signalled(&self) -> bool {
        poll(&mut [PollFd::new(&self.others, PollFlags::IN)], Some(&Timespec::default())) != Ok(0)
    }

    /// Records the end, and reaps the process. `None` = memory was short. An end that the disk refuses is told all the same.
    fn finish(
        &mut self,
        order: &Order,
        task: Task,
        running: &mut Running,
        (exit, usage): (Exit, Usage),
    ) -> Option<Outcome> {
        let groups = self.groups.as_mut()?;
        let at = boot_ms();
        let used = Used { run_ms: at.saturating_sub(running.started_ms), ..groups.gauge.total_of_next(usage) };
        let is_machine_short = || running.killed_before.is_some_and(|before| memory::killed() != Some(before));
        if used.oom_killed || exit != Exit::OK && is_machine_short() {
            return None;
        }
        output::copy_rest(&running.reader, &mut running.log);
        let outcome = Outcome::Exited { exit, cause: Cause::Own, at, used };
        let end =
            End { token: task.token, rank: task.rank, ended: Ended { outcome, wall_ms: wall_ms(), left: Vec::new() } };
        self.journal.take_if(|journal| journal.add(&end, task.gathers).is_err());
        let _ = if self.journal.is_some() { end.ended.show(&order.dir) } else { end.ended.write(&order.dir) };
        let _ = waitpid(running.pid, None);
        if !groups.are_as_new() {
            self.groups = None;
        }
        Some(end.ended.outcome)
    }
}
