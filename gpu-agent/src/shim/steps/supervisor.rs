//! Supervises one step: starts its command like the rank's, relays its input and output, and reports its exit. As a
//! child of the rank's shim it shares the rank's containment and ends with it.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::{Duration, Instant};

use job_runtime::gpu_claims::{Claim, claim};
use job_runtime::rocm;
use job_runtime::steps::{DEVICES, DURABLE_ID, KEEP_BACKGROUND, PREFERRED, gpu_variables, retry_on_disk_fault};
use job_runtime::task_log::{self, Recorder};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, killpg};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{Pid, setsid};
use proto::v1::{self, FromStep, StepEnd, StepStart, ToStep, step_call};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::pipe::{PipeFlags, pipe_with};

use super::session::{FLUSH_TIMEOUT, POLL_INTERVAL, Session};
use super::socket::{self, socket_name};
use super::terminal;
use super::termination::Termination;
use crate::ipc::activity;
use crate::ipc::control_page::ControlPage;
use crate::ipc::record::{Attachments, CONTROL, Containment, Exit, Failure, Spec, User};
use crate::shim::bootstrap::{take_stdin, take_stdout};
use crate::shim::exec::{self, ChildStdio, ExecResult, Starting};
use crate::shim::isolation::containment;
use crate::shim::isolation::enter_container::Container;
use crate::shim::reap::{Reaped, reap};
use crate::shim::stdio::output;

/// How long leftover processes may keep forwarding output after the command exits.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(3_600);
/// How long to wait for the agent's request.
const REQUEST_TIMEOUT: Timespec = Timespec { tv_sec: 10, tv_nsec: 0 };
const GPU_POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 200_000_000 };

/// Standard input is the client's socket, standard output the rank's spec, and standard error the handle of the rank's
/// container, if any. `dir`: the rank's directory.
pub fn main(dir: &Path) -> io::Result<()> {
    let _ = setsid();
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    prctl::set_child_subreaper(true)?;
    let (caller, mut order) = (take_stdin()?, File::from(take_stdout()?));
    let mut text = Vec::new();
    order.read_to_end(&mut text)?;
    let spec: Spec = serde_json::from_slice(&text)?;
    let container = spec.inside.as_ref().map(|_| Container::lent()).transpose()?;
    let _ = poll(&mut [PollFd::new(&caller, PollFlags::IN)], Some(&REQUEST_TIMEOUT));
    let call = socket::try_receive::<ToStep>(&caller)?.and_then(|first| first.call).unwrap_or_default();
    let Some(step_call::What::Start(start)) = call.what else { return Ok(()) };
    // Only steps that do the job's work count as progress. Tasks from an older srun are not durable.
    if start.env.contains_key(DURABLE_ID) || start.env.contains_key("SLURM_PROCID") {
        activity::track(dir, &spec.stall_pattern);
    } else {
        prctl::set_name(activity::UNTRACKED_STEP_NAME)?;
    }
    // Binding the name decides which of several copies of a request starts the step.
    let name = socket::durable_name(&start);
    let bound = name.as_deref().map(|name| retry_on_disk_fault(|| Ok((name, socket::open(dir, name)?))));
    let durable = match bound.transpose() {
        Ok(durable) => durable,
        // The client retries, and the agent then connects it to that step.
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Ok(()),
        Err(error) => return refuse(&caller, error.to_string()),
    };
    let result = match Step::prepare(dir, spec, &start, &caller, durable) {
        Ok(Some(step)) => step.run(dir, caller, container.as_ref()),
        Ok(None) => Ok(()),
        Err(error) => refuse(&caller, error.to_string()),
    };
    result.and(name.map_or(Ok(()), |name| fs::remove_file(dir.join(name))))
}

/// The socket of a durable step, and its name.
type DurableSocket<'a> = (&'a str, OwnedFd);

/// Reports to the client why the step could not start.
pub fn refuse(caller: &OwnedFd, failure: String) -> io::Result<()> {
    let end = Some(StepEnd { exit: None, failure });
    socket::try_send(caller, &FromStep { number: 1, end, ..Default::default() }).map(drop)
}

/// Waits for the requested GPUs and claims them. Returns `None` if the client leaves first.
fn claim_gpus(dir: &Path, spec: &Spec, start: &StepStart, caller: &OwnedFd) -> io::Result<Option<Claim>> {
    // For AMD GPUs, the indices in `DEVICES` start at 0 for each rank, so use the ROCm variable.
    let listed = if spec.has_amd_gpus { rocm::VISIBLE_DEVICES } else { DEVICES };
    let devices = spec.env.iter().rev().find(|(name, _)| name == listed).map_or("", |(_, value)| value.as_str());
    let preferred = start.env.get(PREFERRED).map_or("", String::as_str);
    let preferred: Vec<usize> = preferred.split(',').filter_map(|place| place.parse().ok()).collect();
    let mut all: Vec<(usize, &str)> = devices.split(',').filter(|device| !device.is_empty()).enumerate().collect();
    all.sort_by_key(|(place, _)| !preferred.contains(place));
    let all: Vec<&str> = all.into_iter().map(|(_, device)| device).collect();
    let count = start.gpus as usize;
    if count > all.len() {
        return Err(io::Error::other(format!("{count} GPUs were requested, but this rank has {}", all.len())));
    }
    let mut is_wait_reported = false;
    loop {
        if let Some(claim) = retry_on_disk_fault(|| claim(dir.parent().unwrap_or(dir), &all, count))? {
            return Ok(Some(claim));
        }
        if !is_wait_reported {
            is_wait_reported = socket::try_send(caller, &FromStep { waits: true, ..Default::default() })?;
        }
        // Any event from a waiting client means that it is leaving.
        let mut fds = [PollFd::new(caller, PollFlags::IN)];
        if poll(&mut fds, Some(&GPU_POLL_INTERVAL)).is_ok_and(|ready| ready > 0) {
            return Ok(None);
        }
    }
}

/// Derives the step's spec from the rank's.
fn step_spec(mut spec: Spec, start: &StepStart, claim: &Claim) -> Spec {
    spec.argv.clone_from(&start.argv);
    super::task_setup::drop_replaced(&mut spec.env, start);
    let named = start
        .env
        .iter()
        .filter(|(name, _)| ![PREFERRED, KEEP_BACKGROUND, DURABLE_ID, task_log::VARIABLE].contains(&name.as_str()));
    spec.env.extend(named.map(|(name, value)| (name.clone(), value.clone())));
    if !claim.gpus.is_empty() {
        spec.env.extend(gpu_variables(&claim.gpus, spec.has_amd_gpus));
    }
    match &mut spec.inside {
        _ if start.cwd.is_empty() => {}
        // The path is inside the container, where the job's directory must stay mounted.
        Some(inside) => inside.workdir = start.cwd.clone().into(),
        None => (spec.cwd, spec.own_cwd, spec.cwd_inode) = (start.cwd.clone().into(), false, 0),
    }
    // A step inherits neither the rank's script nor its output files.
    Spec { tells: false, attached: Attachments::default(), ..spec }
}

/// All that a step needs before its command starts.
struct Step {
    spec: Spec,
    claim: Claim,
    signals: SignalFd,
    number: u32,
    session: Session,
    ends: ChildStdio,
    keeps_background: bool,
}

impl Step {
    /// Returns `None` if the client left while waiting for GPUs.
    fn prepare(
        dir: &Path,
        spec: Spec,
        start: &StepStart,
        caller: &OwnedFd,
        durable: Option<DurableSocket<'_>>,
    ) -> io::Result<Option<Self>> {
        let Some(claim) = claim_gpus(dir, &spec, start, caller)? else { return Ok(None) };
        let spec = step_spec(spec, start, &claim);
        let mut mask = SigSet::empty();
        mask.add(Signal::SIGCHLD);
        mask.add(Signal::SIGTERM);
        mask.add(super::USE_CHECKPOINT_SIGNAL);
        mask.thread_block()?;
        let signals = SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        let (number, listener) = retry_on_disk_fault(|| listen(dir, durable.as_ref()))?;
        let (mut session, ends) = match start.terminal {
            Some(size) => {
                let (ours, theirs) = terminal::open(spec.user.as_ref())?;
                terminal::resize(&ours, size);
                let ends = ChildStdio { input: None, output: theirs, errors: None, is_terminal: true, files: None };
                (Session::from_terminal(listener, number, ours)?, ends)
            }
            None => pipes(listener, number, spec.user.as_ref())?,
        };
        if durable.is_some() {
            session.make_durable(ControlPage::open(&dir.join(CONTROL))?);
        }
        let task = start.env.get(task_log::VARIABLE).and_then(|json| serde_json::from_str::<task_log::Task>(json).ok());
        session.recorder = task.and_then(|task| Recorder::start(dir, &task).ok());
        // Claimed GPUs are released with the step, so no process may stay on them.
        let keeps_background = start.env.contains_key(KEEP_BACKGROUND) && start.gpus == 0;
        Ok(Some(Self { spec, claim, signals, number, session, ends, keeps_background }))
    }

    fn run(self, dir: &Path, caller: OwnedFd, container: Option<&Container>) -> io::Result<()> {
        let Self { spec, claim, signals, number, session, ends, keeps_background } = self;
        let mut session = session.with(caller);
        let mut ends_with_job = false;
        let end = match exec::start_on(ends, &spec, &spec.limits.groups, Vec::new(), container, None) {
            Ok(starting) => {
                Running::new(&spec, starting, &signals, keeps_background).watch(&mut session, &mut ends_with_job)
            }
            Err(Failure { why, .. }) => StepEnd { exit: None, failure: why },
        };
        drop(claim);
        session.end(end);
        let ended = Instant::now();
        while !session.is_acknowledged()
            && !session.is_abandoned()
            && (!ends_with_job || ended.elapsed() < FLUSH_TIMEOUT)
        {
            session.poll_once(&[signals.as_fd()], if ends_with_job { POLL_INTERVAL } else { IDLE_POLL_INTERVAL });
            ends_with_job |= received(&signals).contains(Signal::SIGTERM);
        }
        fs::remove_file(dir.join(socket_name(number)))
    }
}

/// Allocates the lowest free step number, and a socket for reconnecting clients.
fn listen(dir: &Path, durable: Option<&DurableSocket<'_>>) -> io::Result<(u32, OwnedFd)> {
    let mut step = 1;
    loop {
        let listener = match durable {
            Some((name, listener)) => symlink(name, dir.join(socket_name(step))).and_then(|()| listener.try_clone()),
            None => socket::open(dir, &socket_name(step)),
        };
        match listener {
            Err(error) if matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::AlreadyExists) => step += 1,
            listener => return Ok((step, listener?)),
        }
    }
}

fn pipes(listener: OwnedFd, step: u32, user: Option<&User>) -> io::Result<(Session, ChildStdio)> {
    let ((output, to_output), (errors, to_errors)) = (output::pipe(user)?, output::pipe(user)?);
    let (input, to_input) = pipe_with(PipeFlags::CLOEXEC)?;
    fcntl_setfl(&to_input, OFlags::NONBLOCK)?;
    let ends =
        ChildStdio { input: Some(input), output: to_output, errors: Some(to_errors), is_terminal: false, files: None };
    Ok((Session::from_pipes(listener, step, [output, errors], to_input), ends))
}

/// Takes the pending signals. With SIGTERM, the rank's shim ends the step.
fn received(signals: &SignalFd) -> SigSet {
    let pending = std::iter::from_fn(|| signals.read_signal().ok().flatten());
    pending.filter_map(|info| Signal::try_from(info.ssi_signo as i32).ok()).collect()
}

/// A step's command, until none of its processes is left.
struct Running<'a> {
    spec: &'a Spec,
    signals: &'a SignalFd,
    command: Pid,
    starting: Option<Starting>,
    /// Why the exec failed.
    failure: Option<String>,
    exit: Option<(Exit, Instant)>,
    ending: Option<Termination>,
    stop_signal: Signal,
    /// The step ends with its command, and the shim adopts the remaining processes.
    keeps_background: bool,
}

impl<'a> Running<'a> {
    fn new(spec: &'a Spec, starting: Starting, signals: &'a SignalFd, keeps_background: bool) -> Self {
        let command = starting.pid;
        Self {
            spec,
            signals,
            command,
            starting: Some(starting),
            failure: None,
            exit: None,
            ending: None,
            stop_signal: Signal::SIGTERM,
            keeps_background,
        }
    }

    /// Supervises the command until the step ends. Sets `ends_with_job` if the rank's shim stops the step.
    fn watch(mut self, session: &mut Session, ends_with_job: &mut bool) -> StepEnd {
        loop {
            // Read signals before reaping, so that a SIGCHLD in between wakes the next iteration.
            let signals = received(self.signals);
            // The tasks of srun do the job's work, so they must save it. Other steps do not expect that signal.
            if signals.contains(super::USE_CHECKPOINT_SIGNAL)
                && self.spec.env.iter().any(|(name, _)| name == "SLURM_GTIDS")
            {
                self.stop_signal = Signal::try_from(i32::from(self.spec.checkpoint_signal)).unwrap_or(Signal::SIGTERM);
            }
            *ends_with_job |= signals.contains(Signal::SIGTERM);
            self.keeps_background &= !*ends_with_job;
            self.advance(session, *ends_with_job);
            if self.reap() || self.keeps_background && self.exit.is_some() {
                break;
            }
            let mut others = vec![self.signals.as_fd()];
            others.extend(self.starting.iter().map(AsFd::as_fd));
            session.poll_once(&others, self.wait());
        }
        session.was_stopped = self.ending.is_some();
        let exit = self.exit.map(|(exit, _)| v1::Exit { code: exit.code, signal: u32::from(exit.signal) });
        match self.failure {
            Some(failure) => StepEnd { exit: None, failure },
            None => StepEnd { exit, failure: String::new() },
        }
    }

    fn wait(&self) -> Duration {
        match &self.ending {
            _ if self.exit.is_some() => POLL_INTERVAL,
            Some(ending) => ending.wait().max(POLL_INTERVAL),
            None => IDLE_POLL_INTERVAL,
        }
    }

    fn advance(&mut self, session: &mut Session, ends_with_job: bool) {
        self.check_exec();
        let mut is_to_end = ends_with_job || session.is_abandoned();
        for signal in session.take_signals() {
            // Client and job share one graceful stop, whichever comes first. The client still gets the remaining
            // output.
            if signal == Signal::SIGTERM as u32 {
                is_to_end = true;
            } else if let Ok(signal) = Signal::try_from(signal as i32)
                && self.exit.is_none()
            {
                let _ = killpg(self.command, signal);
            }
        }
        if is_to_end && self.keeps_background {
            let _ = killpg(self.command, Signal::SIGKILL);
        } else if is_to_end && self.ending.is_none() && self.exit.is_none() {
            self.ending = Some(Termination::begin(
                self.command,
                self.stop_signal,
                Duration::from_millis(self.spec.grace_ms),
                self.spec.signal_scope,
            ));
        }
        let is_late = self.ending.as_mut().is_some_and(Termination::advance);
        let is_over =
            self.exit.is_some_and(|(_, ended)| session.is_drained() || ended.elapsed() >= OUTPUT_DRAIN_TIMEOUT);
        // As in a rank, a launcher's exit does not end the grace period of the processes below it.
        let is_in_grace = self.ending.as_ref().is_some_and(|ending| ends_with_job || ending.is_saving());
        if is_late || is_over && !is_in_grace {
            // The command's PID may be reused once it has been reaped.
            containment::kill_all(&Containment::Weak, self.exit.is_none().then_some(self.command));
        }
    }

    fn check_exec(&mut self) {
        let Some(starting) = &self.starting else { return };
        match starting.answer(self.spec) {
            ExecResult::NotYet => return,
            ExecResult::Runs => {}
            ExecResult::Failed(failure) => self.failure = Some(failure.why),
        }
        self.starting = None;
    }

    /// True = no process of the step is left.
    fn reap(&mut self) -> bool {
        loop {
            match reap() {
                Ok(Reaped::Ended(pid, exit)) if pid == self.command => {
                    self.check_exec();
                    self.exit = Some((exit, Instant::now()));
                }
                Ok(Reaped::Ended(..)) => {}
                Ok(Reaped::NoneYet) => return false,
                Ok(Reaped::AllGone) | Err(_) => return true,
            }
        }
    }
}
