//! Starts a shim: reads the rank's spec, sets up containment, and forks the supervisor.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::unistd::{ForkResult, fork, getpid, setsid};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::time::Timespec;

use super::isolation::enter_container::Container;
use super::isolation::{cgroup_limits, containment, keyring, pid_range, private_tmp, work_mount};
use super::supervisor::Shim;
use crate::clock::wall_ms;
use crate::ipc::record::{self, ExitRecord, Outcome, Pid, Spec};
use crate::sys::descriptors::{take_stdin, take_stdout};

/// The longest time that the launching process, and so the agent, waits for the supervisor to become ready.
const READY_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 500_000_000 };

/// What the agent hands to the shim of one rank.
pub(super) struct RankLaunch {
    pub(super) dir: PathBuf,
    /// Held until the shim exits.
    pub(super) lock: OwnedFd,
    pub(super) spec: Spec,
    /// The listening socket for the rank's standard input, if it reads any.
    pub(super) input: Option<OwnedFd>,
    /// The namespaces of the rank's container.
    pub(super) container: Option<Container>,
}

/// Starts the shim of a rank that is alone on its node.
pub(super) fn launch(dir: &Path) -> io::Result<()> {
    let (lock, input) = (take_stdin()?, take_stdout()?);
    let spec = match Spec::take(dir) {
        Ok(spec) => spec,
        Err(error) => return record(dir, node_fault("shim", &error)),
    };
    let rank = RankLaunch { dir: dir.to_owned(), lock, input: spec.input.then_some(input), container: None, spec };
    let (ready, ready_writer) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)?;
    fork_supervisor(rank, ready_writer)?;
    wait_until_ready(&ready);
    Ok(())
}

/// Sets up the rank's containment and forks its supervisor.
pub(super) fn fork_supervisor(mut rank: RankLaunch, ready_writer: OwnedFd) -> io::Result<()> {
    let unshared = Container::from_spec(&rank.spec).and_then(|container| {
        rank.container = container;
        containment::unshare_namespaces(&rank.spec.containment, rank.container.as_ref())
    });
    if let Err(error) = unshared {
        return record(&rank.dir, node_fault("shim", &error));
    }
    // SAFETY: this process has one thread.
    match unsafe { fork() } {
        Ok(ForkResult::Parent { .. }) => Ok(()),
        Ok(ForkResult::Child) => {
            std::process::exit(i32::from(supervise(rank, ready_writer, Path::new(record::PROC)).is_err()))
        }
        Err(errno) => record(&rank.dir, node_fault("fork", &errno.into())),
    }
}

/// Waits until the supervisor is ready or dead. Returns false on timeout: the agent must be able to reach a rank that
/// hangs before exec.
pub fn wait_until_ready(ready: &OwnedFd) -> bool {
    poll(&mut [PollFd::new(ready, PollFlags::IN)], Some(&READY_TIMEOUT)).is_ok_and(|closed| closed > 0)
}

pub(super) fn node_fault(what: &str, error: &io::Error) -> Outcome {
    Outcome::LaunchFailed { node_fault: true, in_vain: false, why: format!("{what}: {error}") }
}

/// A user who changes the files of an input, or those in /tmp, must not take the node out of service.
pub(super) fn setup_failure(error: &io::Error) -> Outcome {
    if work_mount::is_replaced_input(error) || private_tmp::is_hidden_entry(error) {
        return Outcome::LaunchFailed { node_fault: false, in_vain: false, why: error.to_string() };
    }
    if private_tmp::is_lost_output(error) {
        return Outcome::LaunchFailed { node_fault: false, in_vain: true, why: error.to_string() };
    }
    node_fault("shim", error)
}

pub(super) fn record(dir: &Path, outcome: Outcome) -> io::Result<()> {
    ExitRecord::new(outcome, wall_ms()).write(dir)
}

/// Runs the supervisor. `proc` is a procfs mount that shows this process under the PID that the agent sees.
pub(super) fn supervise(rank: RankLaunch, ready_writer: OwnedFd, proc: &Path) -> io::Result<()> {
    let _ = setsid();
    let RankLaunch { dir, lock: _lock, spec, input, container } = rank;
    let prepared = Pid::current(proc).and_then(|me| {
        me.write(&dir, &cgroup_limits::paths(&spec.limits, &spec.cpus))?;
        containment::init_supervisor(&spec.containment, Some(&spec))?;
        let is_init = containment::is_init(getpid());
        if is_init {
            private_tmp::attach(&[&spec])?;
        }
        let pids = is_init.then(|| pid_range::assign(me.number));
        keyring::start_session()?;
        Ok((Shim::new(&dir, spec, (input, container), ready_writer)?, pids))
    });
    match prepared {
        Ok((shim, _pids)) => shim.run(),
        Err(error) => record(&dir, setup_failure(&error)),
    }
}
