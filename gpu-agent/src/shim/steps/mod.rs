//! Steps are extra commands in a running attempt. The agent requests one through a socket in the rank's directory, and
//! the shim starts a supervisor (its *keeper*) for it. A step thus shares the rank's containment, cannot outlive the
//! rank, and survives agent restarts.

pub mod session;
pub mod socket;
pub mod supervisor;
pub(super) mod task_logs;
pub(super) mod task_setup;
pub mod terminal;
mod termination;
pub(super) mod wall;

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Seek, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Stdio;

use job_runtime::own_binary;
use job_runtime::variables::ATTEMPT_DIR;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::fs::{MemfdFlags, memfd_create};

use super::deadline_watchdog::Deadline;
use super::isolation::enter_container::Container;
use super::usage::sample::ProcessSnapshot;
use crate::ipc::record::Spec;

/// Argument of a keeper, before the rank's directory.
pub const STEP_FLAG: &str = "--step";
/// The socket on which the agent requests steps.
pub const SOCKET: &str = "steps";
/// Maximum number of concurrent steps per rank.
const MAX_STEPS: usize = 1_000;

/// Precedes the SIGTERM for a step's supervisor if the rank is stopped with its checkpoint signal.
const USE_CHECKPOINT_SIGNAL: Signal = Signal::SIGUSR1;

/// The steps of one rank.
pub struct Steps {
    /// `None` = this file system has no sockets.
    listener: Option<OwnedFd>,
    keepers: BTreeSet<i32>,
}

impl Steps {
    pub fn open(dir: &Path) -> Self {
        Self { listener: socket::open(dir, SOCKET).ok(), keepers: BTreeSet::new() }
    }

    pub fn listener(&self) -> Option<&OwnedFd> {
        self.listener.as_ref()
    }

    /// Starts a supervisor for each requested step. `container`: the rank's; `late`: the rank's variables that are not
    /// in its spec.
    pub fn accept_pending(
        &mut self,
        dir: &Path,
        spec: &Spec,
        container: Option<&Container>,
        late: impl Fn() -> Vec<(String, String)>,
        deadline: &Deadline,
    ) {
        while let Some(caller) = self.listener.as_ref().and_then(socket::accept_next) {
            let kept = match self.keepers.len() < MAX_STEPS {
                true => caller.try_clone().and_then(|caller| keep(dir, spec, (container, late()), caller, deadline)),
                false => Err(io::Error::other(format!("this rank already runs the maximum of {MAX_STEPS} steps"))),
            };
            match kept {
                Ok(keeper) => {
                    self.keepers.insert(keeper);
                }
                Err(error) => {
                    let _ = supervisor::refuse(&caller, format!("cannot start the step: {error}"));
                }
            }
        }
    }

    /// A child of the shim has ended.
    pub fn ended(&mut self, child: Pid) {
        self.keepers.remove(&child.as_raw());
    }

    /// Forwards the rank's stop to its steps.
    pub fn stop(&self, with_checkpoint_signal: bool) {
        for keeper in &self.keepers {
            if with_checkpoint_signal {
                let _ = kill(Pid::from_raw(*keeper), USE_CHECKPOINT_SIGNAL);
            }
            let _ = kill(Pid::from_raw(*keeper), Signal::SIGTERM);
        }
    }

    /// The processes of all steps.
    pub fn processes(&self) -> BTreeSet<i32> {
        let snapshot = LazyCell::new(ProcessSnapshot::now);
        let below = self.keepers.iter().flat_map(|keeper| snapshot.below(*keeper));
        below.chain(self.keepers.iter().copied()).collect()
    }
}

/// Starts a step supervisor and returns its PID.
fn keep(
    dir: &Path,
    spec: &Spec,
    (container, late): (Option<&Container>, Vec<(String, String)>),
    caller: OwnedFd,
    deadline: &Deadline,
) -> io::Result<i32> {
    let env = spec.env.iter().cloned().chain(late).collect();
    let mut order = File::from(memfd_create("step", MemfdFlags::CLOEXEC)?);
    order.write_all(&serde_json::to_vec(&Spec { env, ..spec.clone() })?)?;
    order.rewind()?;
    let mut keeper = own_binary::command();
    keeper.args(["shim", STEP_FLAG]).arg(dir).env(ATTEMPT_DIR, dir.parent().unwrap_or(dir));
    keeper.stdin(caller).stdout(order).stderr(Stdio::null());
    container.map_or(Ok(()), |container| container.lend(&mut keeper))?;
    deadline.allows_start()?;
    Ok(keeper.spawn()?.id() as i32)
}
