//! Serves one connection to the [socket for srun](job_runtime::steps::shim_socket), usually by supervising a task.
//!
//! The request comes from the job's user. So this process first joins the rank's cgroups and container and becomes that
//! user for good, and only then reads it. It is a child of the shim, not of srun: if srun is killed, it stops the task
//! gracefully, keeps copying its output, and holds its cores and GPUs until it is gone.

use std::fs::{self, File};
use std::io::{self, IoSliceMut, Read};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use job_runtime::relay::{Relay, RunningRelay};
use job_runtime::steps::retry_on_disk_fault;
use job_runtime::steps::shim_socket::{
    MAX_DESCRIPTORS, MAX_REQUEST_BYTES, Reply, Request, StopStatus, TaskRequest, reply,
};
use job_runtime::steps::step_counter::{self, StepCounter};
use job_runtime::steps::task_log::{Recorder, TaskExit};
use nix::libc;
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{ForkResult, Pid, fork, setsid};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, fcntl_dupfd_cloexec};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, recv, recvmsg};

use super::running::{Kind, Running, SupervisorSignals};
use super::{Order, STOP_STATUS, process_name};
use crate::ipc::record::Spec;
use crate::shim::exec;
use crate::shim::isolation::confinement::become_job_user;
use crate::sys::descriptors;

/// How long the last output of background processes may take. An unrelated process may hold their pipe open forever.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);
const STANDARD_STREAMS: usize = 3;

/// `dir`: the rank's directory.
pub fn main(dir: &Path) -> io::Result<()> {
    let Order { caller, spec, container } = Order::receive()?;
    let socket = UnixStream::from(caller);
    socket.set_nonblocking(false)?;
    let served = become_job_user(&spec, container).and_then(|()| serve(dir, &spec, &socket));
    served.inspect_err(|error| reply(&socket, &Reply::Failed(error.to_string())))
}

fn serve(dir: &Path, spec: &Spec, socket: &UnixStream) -> io::Result<()> {
    // The task gets srun's limit.
    descriptors::raise();
    match receive_request(socket)? {
        (Request::StopStatus, _) => {
            let status: StopStatus = serde_json::from_str(&std::env::var(STOP_STATUS).map_err(io::Error::other)?)?;
            reply(socket, &Reply::StopStatus(status));
        }
        (Request::NextStep, _) => {
            let counter_dir = step_counter::dir(dir.parent().unwrap_or(dir));
            retry_on_disk_fault(|| fs::create_dir_all(&counter_dir))?;
            reply(socket, &Reply::NextStep(StepCounter::lock(&counter_dir)?.take_number()?));
        }
        (Request::Task(request), files) => {
            let signals = SupervisorSignals::open()?;
            let (command, task) = Task::start(dir, spec, &request, files, socket)?;
            task.supervise(Running::new(spec, Kind::LocalTask, command), &signals);
        }
    }
    Ok(())
}

/// Returns the request with its descriptors.
fn receive_request(mut socket: &UnixStream) -> io::Result<(Request, Vec<OwnedFd>)> {
    let mut length = [0; size_of::<u32>()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut attached = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::WAITALL;
    let header = recvmsg(socket, &mut [IoSliceMut::new(&mut length)], &mut attached, flags)?;
    let mut files = Vec::new();
    for message in attached.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            files.extend(received);
        }
    }
    let is_whole = header.bytes == length.len() && !header.flags.contains(ReturnFlags::CTRUNC);
    if !is_whole || u32::from_le_bytes(length) > MAX_REQUEST_BYTES {
        return Err(io::Error::other("the request is incomplete or too large"));
    }
    let mut json = vec![0; u32::from_le_bytes(length) as usize];
    socket.read_exact(&mut json)?;
    Ok((serde_json::from_slice(&json)?, files))
}

/// A task whose exit has not been reported yet.
struct Unreported {
    recorder: Option<Arc<Recorder>>,
    /// On the step's cores and GPUs.
    _locks: Vec<OwnedFd>,
}

struct Task<'a> {
    /// `None` once srun is gone.
    srun: Option<&'a UnixStream>,
    relay: RunningRelay,
    unreported: Option<Unreported>,
}

impl<'a> Task<'a> {
    fn start(
        dir: &Path,
        spec: &Spec,
        request: &TaskRequest,
        mut files: Vec<OwnedFd>,
        srun: &'a UnixStream,
    ) -> io::Result<(Pid, Self)> {
        let malformed = || io::Error::other("the request lacks a command or descriptors");
        let inherited_count = STANDARD_STREAMS + request.descriptors.len();
        if request.argv.is_empty() || files.len() < inherited_count {
            return Err(malformed());
        }
        let locks = files.split_off(inherited_count);
        let others = files.split_off(STANDARD_STREAMS);
        let [stdin, stdout, stderr]: [OwnedFd; STANDARD_STREAMS] = files.try_into().map_err(|_| malformed())?;
        process_name::set_for_task(request.record.step)?;
        let recorder = Recorder::start(dir, &request.record).ok().map(Arc::new);
        let mut relay = Relay::new(request.label.clone(), request.buffers_lines, recorder.clone());
        let [stdout, stderr] = relay.connect(File::from(stdout), File::from(stderr))?;
        let numbers = (0..).take(STANDARD_STREAMS).chain(request.descriptors.iter().copied());
        let inherited = numbers.zip([stdin, stdout, stderr].into_iter().chain(others)).collect();
        let command = fork_task(request, inherited, spec)?;
        let relay = relay.start()?;
        reply(srun, &Reply::Started);
        let unreported = Some(Unreported { recorder, _locks: locks });
        Ok((command, Self { srun: Some(srun), relay, unreported }))
    }

    fn supervise(mut self, mut running: Running<'_>, signals: &SupervisorSignals) {
        loop {
            running.read_signals(signals);
            self.serve_srun(&mut running);
            let is_over = running.advance(self.relay.is_drained());
            let recorder = self.unreported.as_ref().and_then(|task| task.recorder.as_ref());
            if let Some((notice, recorder)) = running.notice.take().zip(recorder) {
                recorder.notice(&notice);
            }
            if is_over || running.has_only_background() {
                self.report_exit(&running);
            }
            if is_over {
                self.relay.finish(LAST_OUTPUT_TIMEOUT);
                return;
            }
            let events = self.srun.iter().map(AsFd::as_fd).chain([signals.as_fd()]);
            let mut events: Vec<PollFd<'_>> = events.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
            // An interrupted poll is only an early wake-up.
            let _ = poll(&mut events, Timespec::try_from(running.timeout()).ok().as_ref());
        }
    }

    /// Delivers the signals that srun has asked for. Terminates the task if srun is gone.
    fn serve_srun(&mut self, running: &mut Running<'_>) {
        while let Some(srun) = self.srun {
            let mut number = [0];
            match recv(srun, &mut number[..], RecvFlags::DONTWAIT) {
                Err(Errno::AGAIN | Errno::INTR) => return,
                Ok((0, _)) | Err(_) => {
                    self.srun = None;
                    running.terminate();
                }
                Ok(_) => match Signal::try_from(i32::from(number[0])) {
                    Ok(Signal::SIGTERM) => running.terminate(),
                    Ok(Signal::SIGINT) => running.interrupt(),
                    Ok(signal @ (Signal::SIGUSR1 | Signal::SIGUSR2)) => {
                        if !running.signal_handlers(signal) {
                            reply(srun, &Reply::Unhandled(signal as i32));
                        }
                    }
                    Ok(signal) => running.signal_group(signal),
                    Err(_) => {}
                },
            }
        }
    }

    /// Does nothing the second time.
    fn report_exit(&mut self, running: &Running<'_>) {
        let Some(task) = self.unreported.take() else { return };
        let write_error = self.relay.flush().err().map(|error| error.to_string());
        let (code, signal) = running.exit().map_or((1, 0), |exit| (exit.code, u32::from(exit.signal)));
        // The task never saw the write error, and `srun cmd >result` must not succeed on a full disk.
        let code = if code == 0 && signal == 0 && write_error.is_some() { 1 } else { code };
        let exit = TaskExit { code, signal, stopped: running.was_stopped() };
        task.recorder.iter().for_each(|recorder| recorder.exit(exit, running.usage()));
        drop(task);
        if let Some(srun) = self.srun.take() {
            reply(srun, &Reply::Ended { exit, write_error });
        }
    }
}

/// Forks the task into a session of its own. `inherited`: its descriptors, each with its number there. A command that
/// cannot be executed says so on its standard error, and exits with 1.
fn fork_task(request: &TaskRequest, inherited: Vec<(RawFd, OwnedFd)>, spec: &Spec) -> io::Result<Pid> {
    // SAFETY: this process has one thread.
    if let ForkResult::Parent { child } = unsafe { fork() }? {
        return Ok(child);
    }
    let error = prepare_task(request, inherited).err().unwrap_or_else(|| {
        let mut command = Command::new(&request.argv[0]);
        let of_job = spec.env.iter().filter(|(name, _)| request.adds_job_variables && name.starts_with("SLURM"));
        command.args(&request.argv[1..]).env_clear().envs(of_job.cloned()).envs(&request.env);
        let error = command.env("SLURM_TASK_PID", std::process::id().to_string()).exec();
        io::Error::other(format!("cannot execute {:?}: {error}", request.argv[0]))
    });
    let node = &spec.node;
    let _ = rustix::io::write(rustix::stdio::stderr(), format!("srun: error: {node}: {error}\n").as_bytes());
    // SAFETY: ends the process without running the supervisor's destructors.
    unsafe { libc::_exit(1) }
}

fn prepare_task(request: &TaskRequest, inherited: Vec<(RawFd, OwnedFd)>) -> io::Result<()> {
    // All are moved out of the way first, because one may have the number that another needs.
    let first_free = inherited.iter().map(|(number, _)| number.saturating_add(1)).max().unwrap_or(0);
    let moved = inherited.into_iter().map(|(number, file)| Ok((number, fcntl_dupfd_cloexec(file, first_free)?)));
    for (number, file) in moved.collect::<io::Result<Vec<_>>>()? {
        // SAFETY: this process uses none of its other descriptors before it executes the task or exits.
        nix::Error::result(unsafe { libc::dup2(file.as_raw_fd(), number) })?;
    }
    setsid()?;
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    exec::reset_signal_dispositions();
    request.process.apply();
    SigSet::empty().thread_set_mask()?;
    std::env::set_current_dir(&request.dir)
        .map_err(|error| io::Error::other(format!("cannot enter {:?}: {error}", request.dir)))
}
