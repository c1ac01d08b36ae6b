//! Supervises a step that the agent requested: starts its command like the rank's, relays its input and output, and reports its exit. As a
//! child of the rank's shim it shares the rank's containment and ends with it.

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Instant;
use std::{fs, io};

use job_runtime::rocm;
use job_runtime::steps::gpu_locks::{ResourceLock, try_lock};
use job_runtime::steps::task_log::{self, Recorder};
use job_runtime::steps::{DEVICES, DURABLE_ID, KEEP_BACKGROUND, PREFERRED, gpu_variables, retry_on_disk_fault};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use proto::v1::{self, FromStep, StepEnd, StepStart, ToStep, step_call};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::pipe::{PipeFlags, pipe_with};

use super::running::{IDLE_POLL_INTERVAL, Kind, Running, SupervisorSignals};
use super::session::{FLUSH_TIMEOUT, POLL_INTERVAL, Session};
use super::socket::{self, socket_name};
use super::{Order, process_name, terminal};
use crate::ipc::activity;
use crate::ipc::control_page::ControlPage;
use crate::ipc::record::{Attachments, CONTROL, Failure, Spec, User};
use crate::shim::exec::{self, ChildStdio, ExecResult, Starting};
use crate::shim::isolation::enter_container::Container;
use crate::shim::stdio::output;

/// How long to wait for the agent's request.
const REQUEST_TIMEOUT: Timespec = Timespec { tv_sec: 10, tv_nsec: 0 };
const GPU_POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 200_000_000 };

/// `dir`: the rank's directory.
pub fn main(dir: &Path) -> io::Result<()> {
    let Order { caller, spec, container } = Order::receive()?;
    let _ = poll(&mut [PollFd::new(&caller, PollFlags::IN)], Some(&REQUEST_TIMEOUT));
    let call = socket::try_receive::<ToStep>(&caller)?.and_then(|first| first.call).unwrap_or_default();
    let Some(step_call::What::Start(start)) = call.what else { return Ok(()) };
    // Only steps that do the job's work count as progress. Tasks from an older srun are not durable.
    if start.env.contains_key(DURABLE_ID) || start.env.contains_key("SLURM_PROCID") {
        activity::track(dir, &spec.stall_pattern);
    } else {
        prctl::set_name(process_name::UNTRACKED_STEP)?;
    }
    srun_step(&start).map_or(Ok(()), process_name::set_for_task)?;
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

/// The srun step of which this is a task.
fn srun_step(start: &StepStart) -> Option<u32> {
    start.env.get("SLURM_STEP_ID").filter(|_| start.env.contains_key("SLURM_GTIDS"))?.parse().ok()
}

/// The socket of a durable step, and its name.
type DurableSocket<'a> = (&'a str, OwnedFd);

/// Reports to the client why the step could not start.
pub fn refuse(caller: &OwnedFd, failure: String) -> io::Result<()> {
    let end = Some(StepEnd { exit: None, failure });
    socket::try_send(caller, &FromStep { number: 1, end, ..Default::default() }).map(drop)
}

/// Waits for the requested GPUs and locks them. Returns `None` if the client leaves first.
fn lock_gpus(dir: &Path, spec: &Spec, start: &StepStart, caller: &OwnedFd) -> io::Result<Option<ResourceLock>> {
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
        if let Some(gpu_lock) = retry_on_disk_fault(|| try_lock(dir.parent().unwrap_or(dir), &all, count))? {
            return Ok(Some(gpu_lock));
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
fn step_spec(mut spec: Spec, start: &StepStart, gpu_lock: &ResourceLock) -> Spec {
    spec.argv.clone_from(&start.argv);
    super::task_setup::drop_replaced(&mut spec.env, start);
    let named = start
        .env
        .iter()
        .filter(|(name, _)| ![PREFERRED, KEEP_BACKGROUND, DURABLE_ID, task_log::VARIABLE].contains(&name.as_str()));
    spec.env.extend(named.map(|(name, value)| (name.clone(), value.clone())));
    if !gpu_lock.gpus.is_empty() {
        spec.env.extend(gpu_variables(&gpu_lock.gpus, spec.has_amd_gpus));
    }
    match &mut spec.inside {
        _ if start.cwd.is_empty() => {}
        // The path is inside the container, where the job's directory must stay mounted.
        Some(inside) => inside.workdir = start.cwd.clone().into(),
        None => (spec.cwd, spec.own_cwd, spec.cwd_inode) = (start.cwd.clone().into(), false, 0),
    }
    // A step inherits neither the rank's script nor its output files. Its rank has checked the job's environment, and
    // one that the script has activated since may be the step's to create.
    Spec { tells: false, needs_environment: false, attached: Attachments::default(), ..spec }
}

/// All that a step needs before its command starts.
struct Step {
    spec: Spec,
    gpu_lock: ResourceLock,
    kind: Kind,
    signals: SupervisorSignals,
    number: u32,
    session: Session,
    ends: ChildStdio,
    /// The step ends with its command, and the shim adopts the remaining processes.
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
        let Some(gpu_lock) = lock_gpus(dir, &spec, start, caller)? else { return Ok(None) };
        let spec = step_spec(spec, start, &gpu_lock);
        let kind = if srun_step(start).is_some() { Kind::RemoteTask } else { Kind::Command };
        let signals = SupervisorSignals::open()?;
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
        // Locked GPUs are released with the step, so no process may stay on them.
        let keeps_background = start.env.contains_key(KEEP_BACKGROUND) && start.gpus == 0;
        Ok(Some(Self { spec, gpu_lock, kind, signals, number, session, ends, keeps_background }))
    }

    fn run(self, dir: &Path, caller: OwnedFd, container: Option<&Container>) -> io::Result<()> {
        let Self { spec, gpu_lock, kind, signals, number, session, ends, keeps_background } = self;
        let mut session = session.with(caller);
        let mut ends_with_job = false;
        let end = match exec::start_on(ends, &spec, &spec.limits.groups, Vec::new(), container, None) {
            Ok(starting) => {
                let mut running = Running::new(&spec, kind, starting.pid);
                relay_until_exit(&mut running, &mut session, &signals, keeps_background);
                (ends_with_job, session.was_stopped) = (running.ends_with_job, running.was_stopped());
                session.usage = running.usage();
                end_of(&running, &starting, &spec)
            }
            Err(Failure { why, .. }) => StepEnd { exit: None, failure: why },
        };
        drop(gpu_lock);
        session.end(end);
        let ended = Instant::now();
        while !session.is_acknowledged()
            && !session.is_abandoned()
            && (!ends_with_job || ended.elapsed() < FLUSH_TIMEOUT)
        {
            session.poll_once(&[signals.as_fd()], if ends_with_job { POLL_INTERVAL } else { IDLE_POLL_INTERVAL });
            ends_with_job |= signals.take().contains(Signal::SIGTERM);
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

/// Serves the client until the step's processes are gone.
fn relay_until_exit(
    running: &mut Running<'_>,
    session: &mut Session,
    signals: &SupervisorSignals,
    keeps_background: bool,
) {
    loop {
        running.read_signals(signals);
        let keeps_background = keeps_background && !running.ends_with_job;
        let mut is_to_end = session.is_abandoned();
        for number in session.take_signals() {
            match Signal::try_from(number as i32) {
                // The client still gets the remaining output.
                Ok(Signal::SIGTERM) => is_to_end = true,
                Ok(signal) => running.signal_group(signal),
                Err(_) => {}
            }
        }
        if is_to_end && keeps_background {
            running.signal_group(Signal::SIGKILL);
        } else if is_to_end {
            running.terminate();
        }
        let is_over = running.advance(session.is_drained());
        if let Some((notice, recorder)) = running.notice.take().zip(session.recorder.as_ref()) {
            recorder.notice(&notice);
        }
        if is_over || keeps_background && running.exit().is_some() {
            return;
        }
        session.poll_once(&[signals.as_fd()], running.timeout());
    }
}

/// How a command ended that has been reaped.
fn end_of(running: &Running<'_>, starting: &Starting, spec: &Spec) -> StepEnd {
    let exit = running.exit().map(|exit| v1::Exit { code: exit.code, signal: u32::from(exit.signal) });
    match starting.answer(spec) {
        ExecResult::Failed(failure) => StepEnd { exit: None, failure: failure.why },
        ExecResult::Runs | ExecResult::NotYet => StepEnd { exit, failure: String::new() },
    }
}
