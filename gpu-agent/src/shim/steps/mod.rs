//! Steps are extra commands in a running attempt. The shim starts a supervisor for each, so a step shares the rank's
//! containment, cannot outlive the rank, and survives agent restarts. Requests arrive on two sockets in the rank's
//! directory:
//!
//! - from the agent, for `ares exec` and for the tasks of an srun on another node ([`supervisor`]);
//! - from the job's user, for the tasks of an srun on this node ([`local_task`]).
//!
//! Both kinds of supervisor stop and reap their processes through `running`.

pub mod local_task;
pub mod process_name;
mod running;
pub mod session;
pub mod socket;
mod step_records;
pub mod supervisor;
pub(super) mod task_logs;
pub(super) mod task_setup;
pub mod terminal;
mod termination;
pub(super) mod wall;

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{Command, Stdio};

use job_runtime::own_binary;
use job_runtime::steps::shim_socket::{self, Reply, StopStatus};
use job_runtime::steps::task_log;
use job_runtime::variables::ATTEMPT_DIR;
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, setsid};
use rustix::fs::{MemfdFlags, memfd_create};

use super::deadline_watchdog::Deadline;
use super::isolation::enter_container::Container;
use crate::ipc::record::{Exit, Spec};
use crate::sys::descriptors::{take_stdin, take_stdout};
use crate::sys::processes::ProcessTable;

/// The arguments of the two kinds of supervisor, before the rank's directory.
pub const STEP_FLAG: &str = "--step";
pub const LOCAL_TASK_FLAG: &str = "--local-task";
/// The socket on which the agent requests steps.
pub const SOCKET: &str = "steps";
/// Maximum number of concurrent steps per rank.
const MAX_STEPS: usize = 1_000;
/// A variable of a [`local_task`] supervisor: the shim's [`StopStatus`] at its start, as JSON.
const STOP_STATUS: &str = "ARES_STOP_STATUS";

/// Precedes the SIGTERM for a step's supervisor if the rank is stopped with its checkpoint signal.
const USE_CHECKPOINT_SIGNAL: Signal = Signal::SIGUSR1;

/// What every supervisor of a rank starts with.
pub struct Rank<'a> {
    pub dir: &'a Path,
    pub spec: &'a Spec,
    pub container: Option<&'a Container>,
    pub deadline: &'a Deadline,
}

/// The steps of one rank.
pub struct Steps {
    /// `None` = this file system has no sockets.
    agent_listener: Option<OwnedFd>,
    srun_listener: Option<OwnedFd>,
    supervisors: BTreeSet<i32>,
}

impl Steps {
    pub fn open(dir: &Path, spec: &Spec) -> Self {
        Self {
            agent_listener: socket::open(dir, SOCKET).ok(),
            srun_listener: socket::open_for_user(dir, shim_socket::SOCKET, spec.user.as_ref()).ok(),
            supervisors: BTreeSet::new(),
        }
    }

    pub fn agent_listener(&self) -> Option<&OwnedFd> {
        self.agent_listener.as_ref()
    }

    pub fn srun_listener(&self) -> Option<&OwnedFd> {
        self.srun_listener.as_ref()
    }

    /// Starts a supervisor for each step that the agent requests. `late`: the rank's variables that are not in its spec.
    pub fn accept_from_agent(&mut self, rank: &Rank<'_>, late: impl Fn() -> Vec<(String, String)>) {
        while let Some(caller) = self.agent_listener.as_ref().and_then(socket::accept_next) {
            let spec = Spec { env: rank.spec.env.iter().cloned().chain(late()).collect(), ..rank.spec.clone() };
            if let Err(error) = self.spawn(supervisor_command(STEP_FLAG, rank), &Rank { spec: &spec, ..*rank }, &caller)
            {
                let _ = supervisor::refuse(&caller, format!("cannot start the step: {error}"));
            }
        }
    }

    /// Starts a supervisor for one connection of srun. The job controls their number, so the shim returns to its other
    /// work after each.
    pub fn accept_from_srun(&mut self, rank: &Rank<'_>, status: StopStatus) {
        let Some(caller) = self.srun_listener.as_ref().and_then(socket::accept_next) else { return };
        let mut command = supervisor_command(LOCAL_TASK_FLAG, rank);
        command.env(STOP_STATUS, serde_json::to_string(&status).unwrap_or_default());
        if let Err(error) = self.spawn(command, rank, &caller) {
            shim_socket::reply(&caller.into(), &Reply::Failed(error.to_string()));
        }
    }

    /// Starts a supervisor with what [`Order::receive`] expects.
    fn spawn(&mut self, mut command: Command, rank: &Rank<'_>, caller: &OwnedFd) -> io::Result<()> {
        if self.supervisors.len() >= MAX_STEPS {
            return Err(io::Error::other(format!("this rank already runs the maximum of {MAX_STEPS} steps")));
        }
        let mut spec = File::from(memfd_create("step", MemfdFlags::CLOEXEC)?);
        spec.write_all(&serde_json::to_vec(rank.spec)?)?;
        spec.rewind()?;
        command.stdin(caller.try_clone()?).stdout(spec).stderr(Stdio::null());
        rank.container.map_or(Ok(()), |container| container.lend(&mut command))?;
        rank.deadline.allows_start()?;
        self.supervisors.insert(command.spawn()?.id() as i32);
        Ok(())
    }

    /// A child of the shim has ended.
    pub fn ended(&mut self, dir: &Path, child: Pid, exit: Exit) {
        if self.supervisors.remove(&child.as_raw()) && exit.signal != 0 {
            let _ = task_log::report_killed(dir, child.as_raw().cast_unsigned());
        }
    }

    /// Forwards the rank's stop to its steps.
    pub fn stop(&self, with_checkpoint_signal: bool) {
        for supervisor in &self.supervisors {
            if with_checkpoint_signal {
                let _ = kill(Pid::from_raw(*supervisor), USE_CHECKPOINT_SIGNAL);
            }
            let _ = kill(Pid::from_raw(*supervisor), Signal::SIGTERM);
        }
    }

    /// The processes of all steps.
    pub fn processes(&self) -> BTreeSet<i32> {
        let process_table = LazyCell::new(ProcessTable::now);
        let below = self.supervisors.iter().flat_map(|supervisor| process_table.below(*supervisor));
        below.chain(self.supervisors.iter().copied()).collect()
    }
}

fn supervisor_command(flag: &str, rank: &Rank<'_>) -> Command {
    let mut command = own_binary::command();
    command.args(["shim", flag]).arg(rank.dir).env(ATTEMPT_DIR, rank.dir.parent().unwrap_or(rank.dir));
    command
}

/// What a supervisor gets from the shim, as its three standard streams.
struct Order {
    /// The socket of the client.
    caller: OwnedFd,
    spec: Spec,
    container: Option<Container>,
}

impl Order {
    /// Also makes this process a subreaper that dies with the shim.
    fn receive() -> io::Result<Self> {
        let _ = setsid();
        prctl::set_pdeathsig(Signal::SIGKILL)?;
        prctl::set_child_subreaper(true)?;
        let (caller, mut json) = (take_stdin()?, Vec::new());
        File::from(take_stdout()?).read_to_end(&mut json)?;
        let spec: Spec = serde_json::from_slice(&json)?;
        let container = spec.inside.as_ref().map(|_| Container::lent()).transpose()?;
        Ok(Self { caller, spec, container })
    }
}
