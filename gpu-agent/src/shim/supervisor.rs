//! Supervises one rank: starts its command, carries out the state machine's actions, and records the exit.

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;
use std::{fs, io};

use job_runtime::steps::shim_socket::StopStatus;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::Pid;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::time::{Itimerspec, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime};

use super::deadline_watchdog::{Alarm, Deadline};
use super::exec::{self, ChildStdio, ExecResult, OutputPipes, Starting};
use super::freezer::Freezer;
use super::graceful_stop::{self, Delivery, GracefulStop, SignalScope};
use super::isolation::enter_container::Container;
use super::isolation::{cgroup_limits, containment, private_tmp};
use super::process_tree::ProcessTree;
use super::reap::{Reaped, has_children, reap};
use super::state_machine::{ShimAction, ShimCore, ShimEvent};
use super::stdio::input::{Input, InputThread};
use super::stdio::output::{self, Log, Output};
use super::stdio::redirect;
use super::steps::session::{Session, outage_timeout};
use super::steps::task_logs::TaskLogs;
use super::steps::wall::Wall;
use super::steps::{self, Rank, Steps, socket, terminal};
use super::usage::accounting::UsageTracker;
use crate::clock::{self, boot_ms, clock_jump, wall_ms};
use crate::ipc::control_page::{ControlPage, Phase};
use crate::ipc::deadline_signal;
use crate::ipc::record::{
    self, Cause, Containment, Exit, ExitRecord, Failure, Group, Outcome, Resource, Spec, UnsavedOutcome,
};
use crate::sys::{file_size, oom, processes};

/// How long to wait for the last output of a rank that has ended.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Wait between two attempts to write an exit record that the disk refuses; they go on until the lease ends.
const RECORD_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of leftover process names in an exit record.
const MAX_LEFTOVER_NAMES: usize = 8;
/// How long a silent rank runs without a thread for its output, in ms.
const OUTPUT_THREAD_DELAY_MS: u64 = 100;
/// For this long after a warning, srun takes the same signal for a copy of it.
const WARNING_WINDOW_MS: u64 = 10_000;

fn of_log(error: io::Error) -> Failure {
    Failure::node_fault(format!("cannot open its output log: {error}"))
}

/// NAME=VALUE lines that the agent wrote when it opened the barrier.
fn late_environment(dir: &Path) -> Vec<(String, String)> {
    let text = fs::read_to_string(dir.join(record::GO)).unwrap_or_default();
    text.lines().filter_map(|line| line.split_once('=')).map(|(k, v)| (k.to_owned(), v.to_owned())).collect()
}

/// What a rank writes to.
enum Writer {
    Pipes(OutputPipes),
    Terminal(Box<Session>),
}

/// A rank that has just started, and has written nothing.
struct DeferredOutput {
    until: u64,
    reader: OwnedFd,
    log: Log,
    /// No process can write into the pipe any more.
    is_closed: bool,
}

pub(super) struct Shim {
    dir: PathBuf,
    spec: Spec,
    control: Arc<ControlPage>,
    deadline: Deadline,
    /// `None` if the timer could not be created; the agent then resumes a stopped shim.
    alarm: Option<Alarm>,
    watch: ShimCore,
    signals: SignalFd,
    timer: OwnedFd,
    /// Closed to signal readiness to the agent.
    ready_writer: Option<OwnedFd>,
    rank: Option<Pid>,
    starting: Option<Starting>,
    /// The listening socket for standard input, until the rank starts.
    input: Option<OwnedFd>,
    input_thread: Option<InputThread>,
    container: Option<Container>,
    output: Option<Output>,
    /// The output thread's state until it starts. Many short tasks never need the thread.
    early: Option<DeferredOutput>,
    /// The thread that writes the user's output files, and its channel for notices.
    files: Option<(Output, Sender<String>)>,
    /// Set by that thread if the files lack some of the output.
    files_are_incomplete: Arc<AtomicBool>,
    /// Takes lines for the rank's terminal, if it has one.
    terminal: Option<Sender<String>>,
    /// The leader's last message.
    notice: String,
    /// Set from a stop signal until the processes that save their work have ended.
    saving: Option<GracefulStop>,
    /// Set while a time limit warning is being delivered.
    warning: Option<Delivery>,
    /// The signal that began the grace period.
    stop_signal: Option<Signal>,
    /// The last warning that the tasks of srun got from the shim, and its boot time.
    last_warning: Option<(Signal, u64)>,
    /// Names of processes that were alive when the rank's own process ended.
    left: Vec<String>,
    /// [`oom::kill_count`] before the rank started, if it has no memory cgroup.
    killed_before: Option<u64>,
    /// From the rank's start until its end.
    gauge: Option<UsageTracker>,
    freezer: Freezer,
    steps: Steps,
    wall: Wall,
    task_logs: TaskLogs,
}

impl Shim {
    pub(super) fn new(
        dir: &Path,
        spec: Spec,
        (input, container): (Option<OwnedFd>, Option<Container>),
        ready_writer: OwnedFd,
    ) -> io::Result<Self> {
        let mut mask = SigSet::empty();
        for signal in
            [Signal::SIGCHLD, Signal::SIGUSR1, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT]
        {
            mask.add(signal);
        }
        // Block all signals: a job may send any to its parent, as some servers do to announce readiness.
        SigSet::all().thread_block()?;
        let control = Arc::new(ControlPage::open(&dir.join(record::CONTROL))?);
        crate::ipc::activity::track(dir, &spec.stall_pattern);
        Ok(Self {
            deadline: Deadline::from_control(control.clone()),
            control,
            alarm: Alarm::new().ok(),
            watch: ShimCore::new(spec.grace_ms, spec.limit_ms)
                .warn(spec.warning)
                .with_checkpoint_signal(spec.checkpoint_signal),
            signals: SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?,
            timer: timerfd_create(clock::timer_clock(), TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?,
            dir: dir.to_owned(),
            task_logs: TaskLogs::open(dir, spec.user.as_ref()),
            steps: Steps::open(dir, &spec),
            spec,
            ready_writer: Some(ready_writer),
            rank: None,
            starting: None,
            input,
            input_thread: None,
            container,
            output: None,
            early: None,
            files: None,
            files_are_incomplete: Arc::default(),
            terminal: None,
            notice: String::new(),
            saving: None,
            warning: None,
            stop_signal: None,
            last_warning: None,
            left: Vec::new(),
            killed_before: None,
            gauge: None,
            freezer: Freezer::default(),
            wall: Wall::default(),
        })
    }

    pub(super) fn run(mut self) -> io::Result<()> {
        loop {
            self.take_signals()?;
            if let Some(limit_ms) = self.control.limit() {
                self.watch.limit(limit_ms);
            }
            let page = self.page();
            self.step(page)?;
            self.check_exec()?;
            if self.gauge.as_mut().is_some_and(UsageTracker::sample_if_due) {
                self.note(&oom::limit_exceeded_message(&self.spec.limits));
            }
            if self.control.is_evicted() && self.gauge.as_mut().is_some_and(UsageTracker::record_eviction) {
                containment::kill_all(&self.spec.containment, self.rank);
            }
            let ended = self.reap()?;
            if self.deadline.is_enforced() {
                // The watchdog fired, so exits since the page was read must be attributed to the lease.
                self.step(self.page())?;
            }
            self.copy_output_if_due()?;
            // No thread may exist before the rank is forked.
            if self.gauge.is_some() {
                let stderr_file = self.files.as_ref().map(|(_, notices)| notices);
                self.task_logs.start_if_needed(&self.dir, self.spec.output_limit, stderr_file);
            }
            for seen in ended {
                self.step(seen)?;
            }
            let Some(mut at) = self.watch.next_wake() else {
                return Ok(());
            };
            at = self.freezer.follow(&self.control).map_or(at, |next| at.min(next));
            self.set_alarm(at);
            self.saving.take_if(|saving| !self.watch.is_in_grace() || !saving.advance());
            self.warning.take_if(|warning| !warning.advance());
            if self.saving.is_some() || self.warning.is_some() {
                at = at.min(boot_ms() + graceful_stop::POLL_INTERVAL_MS);
            }
            at = self.gauge.as_ref().and_then(UsageTracker::next_sample).map_or(at, |look| at.min(look));
            at = self.early.as_ref().map_or(at, |early| at.min(early.until));
            if self.rank.is_none() && self.ready_writer.is_some() {
                self.ready(Phase::Waiting);
            }
            self.accept_steps();
            if self.takes_steps() {
                at = self.wall.deliver(&self.steps, self.spec.user.as_ref()).map_or(at, |next| at.min(next));
            }
            self.sleep_until(at)?;
        }
    }

    fn accept_steps(&mut self) {
        let rank =
            Rank { dir: &self.dir, spec: &self.spec, container: self.container.as_ref(), deadline: &self.deadline };
        if self.takes_steps() {
            self.steps.accept_from_agent(&rank, || late_environment(&self.dir));
        }
        // Also during the grace period: a script's trap may save its work through srun.
        if self.gauge.is_some() {
            let warning = self.last_warning.filter(|(_, at)| boot_ms() <= at + WARNING_WINDOW_MS);
            let status = StopStatus {
                stop_signal: self.stop_signal.map(|signal| signal as i32),
                warning_signal: warning.map(|(signal, _)| signal as i32),
            };
            self.steps.accept_from_srun(&rank, status);
        }
    }

    fn page(&self) -> ShimEvent {
        ShimEvent::Page { deadline: self.deadline.at(), stop: self.control.stop(), open: self.control.is_open() }
    }

    fn set_alarm(&mut self, wake: u64) {
        if let Some(alarm) = &mut self.alarm {
            alarm.set(wake);
        }
    }

    /// Handles signals to the shim itself, except the wakes.
    fn take_signals(&mut self) -> io::Result<()> {
        while let Ok(Some(info)) = self.signals.read_signal() {
            self.deadline.extend(deadline_signal::deadline(&info).unwrap_or(0));
            let signal = info.ssi_signo as i32;
            if signal == Signal::SIGUSR1 as i32 && self.rank.is_some() && self.starting.is_none() {
                self.print_new_notice();
            }
            let is_wake = signal == Signal::SIGCHLD as i32 || signal == Signal::SIGUSR1 as i32;
            if !is_wake && !self.is_of_job(info.ssi_pid as i32) {
                self.step(ShimEvent::Signalled)?;
            }
        }
        Ok(())
    }

    /// Whether a signal's sender is known to belong to the job. `kill $PPID` must not count as a shutdown, which would
    /// requeue the job.
    fn is_of_job(&self, sender: i32) -> bool {
        match self.spec.containment {
            // Senders outside the namespace appear as PID 0.
            Containment::PidNamespace { .. } => sender != 0,
            _ => {
                self.rank == Some(Pid::from_raw(sender))
                    || processes::descendants(Pid::this().as_raw()).contains(&sender)
            }
        }
    }

    fn step(&mut self, seen: ShimEvent) -> io::Result<()> {
        for what in self.watch.step(seen, boot_ms()) {
            match what {
                ShimAction::Start => self.start()?,
                ShimAction::Signal(signal) => self.signal(signal),
                ShimAction::Warn(signal) => self.warn(signal),
                ShimAction::KillAll => {
                    self.control.set_unkillable_pid(containment::kill_all(&self.spec.containment, self.rank))
                }
                ShimAction::Record(outcome) => self.finish(outcome)?,
            }
        }
        Ok(())
    }

    fn start(&mut self) -> io::Result<()> {
        let log = match Log::open(&self.dir.join(record::LOG), self.spec.output_limit) {
            Ok(log) => log,
            Err(error) => return self.fail(of_log(error)),
        };
        let limits = &self.spec.limits;
        let held = cgroup_limits::set_up(limits, &self.spec.cpus);
        if limits.must_close && held.iter().all(|group| group.of != Resource::Devices) {
            return self.fail(Failure::node_fault("cannot hide other jobs' GPUs on this node".into()));
        }
        let gauge = UsageTracker::new(limits.mem_mib, &held).with_share(limits.share_mib);
        self.killed_before =
            if held.iter().any(|group| group.of == Resource::Memory) { None } else { oom::kill_count() };
        self.set_alarm(self.deadline.at());
        let (input, stdin) = match self.input.take().map(Input::open).transpose() {
            Ok(opened) => opened.unzip(),
            Err(error) => return self.fail(Failure::node_fault(format!("creating the stdin pipe: {error}"))),
        };
        let started = match self.spec.terminal {
            true => {
                self.start_on_terminal(&held).map(|(starting, session)| (starting, Writer::Terminal(Box::new(session))))
            }
            false => {
                let late = late_environment(&self.dir);
                exec::start(&self.spec, &held, late, stdin, self.container.as_ref(), &self.deadline)
                    .map(|(starting, sources)| (starting, Writer::Pipes(sources)))
            }
        };
        let (starting, writer) = match started {
            Ok(started) => started,
            Err(failure) => return self.fail(failure),
        };
        self.gauge = Some(gauge);
        self.freezer = Freezer::new(&self.spec, &held);
        self.rank = Some(starting.pid);
        self.starting = Some(starting);
        if let Err(error) = self.deadline.enforce(self.spec.containment.clone()) {
            containment::kill_all(&self.spec.containment, self.rank);
            return self.fail(Failure::node_fault(format!("cannot start its deadline thread: {error}")));
        }
        if let Some(Err(error)) = input.map(|input| self.serve_input(input)) {
            containment::kill_all(&self.spec.containment, self.rank);
            return self.fail(Failure::node_fault(format!("cannot start its input thread: {error}")));
        }
        match writer {
            Writer::Pipes(OutputPipes { log: reader, files: None }) => {
                file_size::raise();
                self.early =
                    Some(DeferredOutput { until: boot_ms() + OUTPUT_THREAD_DELAY_MS, reader, log, is_closed: false });
                Ok(())
            }
            writer => self.copy_output(writer, log),
        }
    }

    fn serve_input(&mut self, input: Input) -> io::Result<()> {
        let (control, rank, log) = (self.control.clone(), self.rank, self.dir.join(record::LOG));
        let abort = move || {
            if let Ok(mut log) = Log::open(&log, 0) {
                log.take(b"\n[ares: the job was killed because it waits for input from a client that is gone]\n");
            }
            let _ = rank.map(|rank| nix::sys::signal::killpg(rank, Signal::SIGKILL));
        };
        self.input_thread = Some(input.spawn(move || outage_timeout(&control), abort)?);
        Ok(())
    }

    /// Starts the thread for the output, unless the rank is young and has written nothing.
    fn copy_output_if_due(&mut self) -> io::Result<()> {
        let is_due = |early: &mut DeferredOutput| {
            let mut pipe = [PollFd::new(&early.reader, PollFlags::IN)];
            let _ = poll(&mut pipe, Some(&Timespec::default()));
            early.is_closed = pipe[0].revents().contains(PollFlags::HUP);
            pipe[0].revents().contains(PollFlags::IN) || boot_ms() >= early.until
        };
        match self.early.take_if(is_due) {
            Some(DeferredOutput { reader, log, .. }) => {
                self.copy_output(Writer::Pipes(OutputPipes { log: reader, files: None }), log)
            }
            None => Ok(()),
        }
    }

    fn copy_output(&mut self, writer: Writer, log: Log) -> io::Result<()> {
        let grace = Duration::from_millis(self.spec.grace_ms);
        let output = match writer {
            Writer::Pipes(OutputPipes { log: reader, files }) => {
                self.copy_to_files(files).and_then(|()| Output::start(reader, log))
            }
            Writer::Terminal(session) => {
                let (sender, notices) = channel();
                self.terminal = Some(sender);
                Output::run(log, move |ends, log| session.serve(ends, log, grace, &notices))
            }
        };
        match output {
            Ok(output) => self.output = Some(output),
            Err(error) => {
                containment::kill_all(&self.spec.containment, self.rank);
                return self.fail(of_log(error));
            }
        }
        Ok(())
    }

    /// Starts the thread that copies output to the files received on `socket`.
    fn copy_to_files(&mut self, socket: Option<OwnedFd>) -> io::Result<()> {
        if let Some(socket) = socket {
            let log = Log::open(&self.dir.join(record::LOG), self.spec.output_limit)?;
            let (note, notes) = channel();
            let user = self.spec.user.clone();
            let incomplete = self.files_are_incomplete.clone();
            let output = Output::run(log, move |ends, log| {
                let is_whole = redirect::copy(&socket, ends, log, &notes, user.as_ref());
                incomplete.store(!is_whole, Ordering::Relaxed);
            })?;
            self.files = Some((output, note));
        }
        Ok(())
    }

    fn start_on_terminal(&self, held: &[Group]) -> Result<(Starting, Session), Failure> {
        let open = || -> io::Result<(Session, OwnedFd)> {
            let listener = steps::socket::open(&self.dir, &socket::socket_name(0))?;
            let (ours, theirs) = terminal::open(self.spec.user.as_ref())?;
            Ok((Session::from_terminal(listener, 0, ours)?, theirs))
        };
        let (session, theirs) = open().map_err(|error| Failure::node_fault(format!("terminal: {error}")))?;
        let ends = ChildStdio { input: None, output: theirs, errors: None, is_terminal: true, files: None };
        let late = late_environment(&self.dir);
        let starting = exec::start_on(ends, &self.spec, held, late, self.container.as_ref(), Some(&self.deadline))?;
        Ok((starting, session))
    }

    /// Checks whether the rank's exec has succeeded or failed.
    fn check_exec(&mut self) -> io::Result<()> {
        let Some(starting) = &self.starting else { return Ok(()) };
        match starting.answer(&self.spec) {
            ExecResult::NotYet => Ok(()),
            ExecResult::Runs => {
                self.starting = None;
                self.control.set_started_at(boot_ms());
                self.ready(Phase::Started);
                self.step(ShimEvent::Started)
            }
            ExecResult::Failed(failure) => self.fail(failure),
        }
    }

    fn fail(&mut self, failure: Failure) -> io::Result<()> {
        let Failure { node_fault, is_permanent, why } = failure;
        self.finish(Outcome::LaunchFailed { node_fault, in_vain: is_permanent, why })?;
        std::process::exit(0)
    }

    fn signal(&mut self, number: u8) {
        if let (Some(rank), Ok(signal)) = (self.rank, Signal::try_from(i32::from(number))) {
            let grace_ms = self.watch.next_wake().map_or(0, |killed_at| killed_at.saturating_sub(boot_ms()));
            self.freezer.interrupt(&self.control);
            self.warning = None;
            self.stop_signal = Some(signal);
            self.saving = GracefulStop::begin(rank, signal, Duration::from_millis(grace_ms), self.spec.signal_scope);
            self.steps.stop(signal != Signal::SIGTERM);
            if let Some(choice) = self.saving.as_ref().and_then(GracefulStop::choice) {
                self.note(&choice);
            }
        }
    }

    fn warn(&mut self, number: u8) {
        let (Some(rank), Ok(signal)) = (self.rank, Signal::try_from(i32::from(number))) else { return };
        let scope = if self.spec.batch_signal { SignalScope::First } else { self.spec.signal_scope };
        self.freezer.interrupt(&self.control);
        drop(self.warning.take());
        // If only the first process gets the warning, srun has to forward it to its tasks.
        self.last_warning = (scope != SignalScope::First).then(|| (signal, boot_ms()));
        self.warning = graceful_stop::warn(&ProcessTree::here(), rank, signal, scope);
        if self.warning.is_none() {
            self.note(&format!(
                "\n[ares: the time limit is near; {signal} was not sent because no process handles it]\n"
            ));
        }
    }

    /// Whether steps may start: the rank's command is running and not being stopped.
    fn takes_steps(&self) -> bool {
        self.rank.is_some() && self.starting.is_none() && !self.watch.is_in_grace()
    }

    fn ready(&mut self, phase: Phase) {
        self.control.set_phase(phase);
        self.ready_writer = None;
    }

    /// Writes the exit record. If the disk refuses it, retries until the lease ends; meanwhile the agent reads the
    /// outcome in the control page. There are no retries if the directory was removed. An outcome held in the page
    /// counts as success, so that the other ranks of the namespace go on.
    fn finish(&mut self, outcome: Outcome) -> io::Result<()> {
        if let Some(DeferredOutput { reader, log, .. }) = self.early.take() {
            output::copy_rest(&reader, log);
        }
        drop(self.input_thread.take());
        self.task_logs.finish(OUTPUT_DRAIN_TIMEOUT);
        let (mut outcome, last_line) = self.measured(outcome);
        containment::remove_cgroup(&self.spec.containment);
        cgroup_limits::remove_cgroups(&cgroup_limits::paths(&self.spec.limits, &self.spec.cpus));
        if let Some((files, note)) = self.files.take() {
            // The file's reader has no other sign of why the output ends here.
            let cut_short = match &outcome {
                Outcome::Exited { cause: Cause::TimeLimit, .. } => "[ares: the job was ended at its time limit]\n",
                Outcome::Exited { cause: Cause::Stopped, .. } => {
                    "[ares: the job was asked to stop; see ares show for the reason]\n"
                }
                _ => "",
            };
            let cancelled = super::slurm::cancellation_notice(&self.spec, &outcome).unwrap_or_default();
            let _ = note.send(last_line.clone().unwrap_or_default() + cancelled.as_str() + cut_short);
            drop(note);
            if !files.finish(OUTPUT_DRAIN_TIMEOUT) {
                self.note("\n[ares: output may be missing from the job's output file: writing it timed out]\n");
            }
            // The command wrote to a pipe, so it never saw the error.
            if let Outcome::Exited { exit, cause: Cause::Own, .. } = &mut outcome
                && *exit == Exit::OK
                && self.files_are_incomplete.load(Ordering::Relaxed)
            {
                exit.code = 1;
                self.note("\n[ares: the job fails, because its output file is incomplete]\n");
            }
        }
        if let Some(output) = self.output.take() {
            output.finish(OUTPUT_DRAIN_TIMEOUT);
        }
        last_line.iter().for_each(|line| self.note(line));
        let is_own = matches!(&outcome, Outcome::Exited { cause: Cause::Own, used, .. } if !used.out_of_memory);
        let left = if is_own { std::mem::take(&mut self.left) } else { Vec::new() };
        let temporary_paths = private_tmp::filled_named_paths(&self.spec);
        let ended = |outcome: &Outcome| ExitRecord {
            outcome: outcome.clone(),
            wall_ms: wall_ms(),
            left: left.clone(),
            temporary_paths: temporary_paths.clone(),
        };
        while let Err(error) = ended(&outcome).write(&self.dir) {
            UnsavedOutcome::put(outcome.clone(), &error, &self.control);
            let removed = error.kind() == io::ErrorKind::NotFound;
            if removed || boot_ms() >= self.deadline.at() {
                return if self.control.held().is_some() { Ok(()) } else { Err(error) };
            }
            std::thread::sleep(RECORD_RETRY_DELAY);
        }
        self.ready(Phase::Ended);
        Ok(())
    }

    /// Adds resource usage to the outcome. Also returns a final log line if the rank exceeded a limit, or
    /// may have lost a process while the node was out of memory.
    fn measured(&mut self, mut outcome: Outcome) -> (Outcome, Option<String>) {
        let on_machine = || self.killed_before.and_then(|before| oom::kill_count()?.checked_sub(before));
        let Some(gauge) = &mut self.gauge else { return (outcome, None) };
        let mut last_line = None;
        if let Outcome::Exited { exit, cause, at, used } = &mut outcome {
            *used = gauge.total();
            used.run_ms = self.watch.started_at().map_or(0, |started_at| at.saturating_sub(started_at));
            let has_failed = *cause == Cause::Own && *exit != Exit::OK;
            last_line = match used.out_of_memory {
                true => gauge.newly_exceeded_limit().then(|| oom::limit_exceeded_message(&self.spec.limits)),
                false if has_failed => gauge.oom_kills().or_else(on_machine).and_then(oom::node_oom_message),
                false => gauge.oom_kills().and_then(oom::node_oom_message),
            };
            if last_line.is_none() && gauge.has_hit_process_limit() {
                let limit = self.spec.limits.processes;
                last_line = Some(format!(
                    "\n[ares: this rank reached its limit of {limit} processes and threads, which grows with --cores]\n"
                ));
            }
        }
        self.gauge = None;
        (outcome, last_line)
    }

    fn print_new_notice(&mut self) {
        self.wall.set(fs::read_to_string(self.dir.join(record::TERMINAL_NOTICE)).unwrap_or_default());
        let Ok(text) = fs::read_to_string(self.dir.join(record::NOTICE)) else { return };
        if text != self.notice && !text.is_empty() {
            match &self.terminal {
                Some(terminal) => drop(terminal.send(format!("\r\n[ares: {text}]\r\n"))),
                None => self.note(&format!("\n[ares: {text}]\n")),
            }
        }
        self.notice = text;
    }

    /// Appends a notice to the log and to the user's stderr file.
    fn note(&self, line: &str) {
        if let Some((_, note)) = &self.files {
            let _ = note.send(line.to_owned());
        }
        if let Ok(mut log) = Log::open(&self.dir.join(record::LOG), 0) {
            log.take(line.as_bytes());
        }
    }

    /// Reaps all exited children and returns the resulting events.
    fn reap(&mut self) -> io::Result<Vec<ShimEvent>> {
        let mut seen = Vec::new();
        loop {
            let (pid, exit) = match reap()? {
                Reaped::Ended(pid, exit) => (pid, exit),
                Reaped::NoneYet => return Ok(seen),
                Reaped::AllGone => {
                    seen.push(ShimEvent::AllGone);
                    return Ok(seen);
                }
            };
            self.steps.ended(&self.dir, pid, exit);
            if Some(pid) == self.rank {
                // The process may have reported an exec failure just before it exited.
                self.check_exec()?;
                // A node that shuts down signals the shim first, then the rank, so the signal must be seen before
                // the rank's end.
                self.take_signals()?;
                seen.push(self.end_of_rank(exit));
            }
        }
    }

    /// The event for the exit of the rank's main process. Leftover processes are killed, unless one may still be
    /// forwarding output.
    fn end_of_rank(&mut self, exit: Exit) -> ShimEvent {
        let group = self.rank.take();
        if self.watch.is_in_grace() {
            return ShimEvent::RankEnded(exit);
        }
        if !has_children() && !matches!(self.spec.containment, Containment::Cgroup(_)) {
            return ShimEvent::RankEnded(exit);
        }
        // Steps end with the command, and do not count as leftovers.
        let of_steps = self.steps.processes();
        let left = containment::leftover_processes().into_iter().filter(|left| !of_steps.contains(&left.pid));
        let (readers, others): (Vec<_>, Vec<_>) = left.partition(|left| left.reads_pipe);
        self.left = others.into_iter().map(|left| left.name).take(MAX_LEFTOVER_NAMES).collect();
        if !readers.is_empty() {
            return ShimEvent::RankEndedBeforePipe(exit);
        }
        // The rank is reaped, so its PID may soon be reused: kill the group now.
        containment::kill_all(&self.spec.containment, group);
        ShimEvent::RankEnded(exit)
    }

    /// Sleeps until `at`, a signal, or a wake by the agent.
    fn sleep_until(&mut self, at: u64) -> io::Result<()> {
        let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: clock::timespec(at) };
        timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &once)?;
        let mut fds = vec![
            PollFd::from_borrowed_fd(self.signals.as_fd(), PollFlags::IN),
            PollFd::from_borrowed_fd(self.timer.as_fd(), PollFlags::IN),
        ];
        fds.extend(self.starting.iter().map(|starting| PollFd::new(starting, PollFlags::IN)));
        let open = self.early.iter().filter(|early| !early.is_closed);
        fds.extend(open.map(|early| PollFd::new(&early.reader, PollFlags::IN)));
        if self.takes_steps() {
            fds.extend(self.steps.agent_listener().map(|listener| PollFd::new(listener, PollFlags::IN)));
        }
        if self.gauge.is_some() {
            fds.extend(self.steps.srun_listener().map(|listener| PollFd::new(listener, PollFlags::IN)));
            fds.extend(self.task_logs.poll_fd());
        }
        match poll(&mut fds, clock_jump::wake().as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
