//! The shim supervises one rank and outlives the agent. It starts the command, reaps its processes, enforces the lease
//! deadline and records the exit. It uses no network, and [`state_machine`] holds all of its policy. It must start
//! within a millisecond or two, so it has no async runtime, only threads for I/O and the [`deadline_watchdog`].
//!
//! # Protocol
//!
//! 1. The agent creates the rank's directory and [control page](crate::ipc::control_page), and starts the shim,
//!    directly or through the [`zygote`]. It passes a [`record::Spec`] and a lock that the shim holds until it exits.
//! 2. The shim sets up containment and records its PID. Where permitted, it is init of the rank's PID namespace;
//!    several ranks of an attempt on one node use a [`shared_namespace`] instead.
//! 3. The shim forks the command once the page's barrier is open. It closes a readiness pipe when it waits at the
//!    barrier, or when the command has started or failed to start.
//! 4. The agent renews the lease by storing a later deadline in the page, or by [a signal](crate::ipc::deadline_signal)
//!    that needs no disk. To stop the rank or open the barrier, it writes to the page and sends SIGUSR1.
//! 5. The rank is signalled on a stop request, at its time limit, or one grace period before the deadline. SIGKILL
//!    follows when the grace period ends.
//! 6. The shim syncs the log, writes the [`record::ExitRecord`] and exits. If the write fails, it publishes the outcome
//!    in the page and retries until the deadline.
//!
//! # Invariants
//!
//! - Every process of the rank gets SIGKILL at the deadline, even if the agent is dead; the watchdog steps in if the
//!   main thread is blocked. The leader relies on this to reassign the GPUs of an unreachable node.
//! - The deadline is checked immediately before the command is forked.
//! - A stop is final: renewing the lease after the signal does not save the rank.
//! - An exit is recorded only when no process of the rank remains. If the shim dies without a record, the agent must
//!   establish that itself ([`containment::sweep`]).
//! - The shim is single-threaded until it has forked the command.

pub mod bootstrap;
pub mod deadline_watchdog;
pub mod exec;
mod freezer;
pub(crate) mod graceful_stop;
pub mod isolation;
pub(crate) mod process_tree;
mod reap;
pub mod shared_namespace;
mod slurm;
pub mod state_machine;
pub mod stdio;
pub mod steps;
mod supervisor;
pub mod usage;
pub mod zygote;

use std::ffi::{CStr, OsString};
use std::io;
use std::path::Path;

use nix::sys::prctl;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork};

use crate::clock;
use crate::discovery::cuda_selftest;
use crate::ipc::record::{self, Containment};
use crate::preflight::helper;
use graceful_stop::on_request;
use isolation::containment;
use isolation::enter_container::Container;

/// The process name in `ps` and `top`.
pub const PROCESS_NAME: &CStr = c"ares-shim";
/// First argument of a probe: tests whether a containment works on this node, and runs no rank.
pub const PROBE_FLAG: &str = "--probe";
/// Runs a preflight helper (`crate::preflight::helper`) instead of a rank.
pub const PREFLIGHT_FLAG: &str = "--look";
/// Optional first argument: time during which the node is suspended does not count against leases.
pub const AWAKE_FLAG: &str = "--awake";

/// The hidden subcommand: `shim DIR [GPUS]`, with the rank's held lock as standard input. Returns once the rank runs,
/// waits at the barrier, or could not be started; DIR then holds the result. For a step ([`steps`]) it returns when that
/// has ended. Must be called before any thread is made, since it forks.
pub fn main(args: &[OsString]) -> i32 {
    let _ = prctl::set_name(PROCESS_NAME);
    let args = match args {
        [flag, args @ ..] if flag == AWAKE_FLAG => {
            clock::count_time_awake();
            args
        }
        args => args,
    };
    let outcome = match args {
        [flag, kind, holder @ ..] if flag == PROBE_FLAG => probe(&kind.to_string_lossy(), holder.first()),
        [flag] if flag == zygote::ZYGOTE_FLAG => zygote::main(),
        [flag] if flag == PREFLIGHT_FLAG => helper::main(),
        [flag, name] if flag == crate::worker::FLAG => crate::worker::main(&name.to_string_lossy()),
        [flag, gpus] if flag == cuda_selftest::TEST_FLAG => return cuda_selftest::main(&gpus.to_string_lossy()),
        [flag, dir] if flag == steps::STEP_FLAG => steps::supervisor::main(Path::new(dir)),
        [flag, ranks @ ..] if flag == shared_namespace::SHARED_NAMESPACE_FLAG => shared_namespace::launch(ranks),
        [flag, dir] if flag == steps::LOCAL_TASK_FLAG => steps::local_task::main(Path::new(dir)),
        [flag, order] if flag == on_request::SIGNAL_FLAG => on_request::main(order),
        [dir] | [dir, _] => bootstrap::launch(Path::new(dir)),
        _ => Err(io::Error::other("shim is an internal command of the agent; it takes the directory of one rank")),
    };
    match outcome {
        Ok(()) => 0,
        Err(error) => {
            eprintln!("ares shim: {error}");
            1
        }
    }
}

/// Tests that a shim could enter a containment (`pidns` or `userns`) and the container of the process `holder`. Any
/// other `kind` tests only the container.
fn probe(kind: &str, holder: Option<&OsString>) -> io::Result<()> {
    let containment = match kind {
        "pidns" | "userns" => Containment::PidNamespace { user_namespace: kind == "userns" },
        _ => Containment::Weak,
    };
    let holder = holder.map(|number| number.to_string_lossy().parse::<i32>().map_err(io::Error::other)).transpose()?;
    let container = holder.map(|number| record::Pid::from_number(number).and_then(Container::held_by)).transpose()?;
    containment::unshare_namespaces(&containment, container.as_ref())?;
    // SAFETY: this process has one thread.
    match unsafe { fork() }? {
        ForkResult::Parent { child } => match waitpid(child, None)? {
            WaitStatus::Exited(_, 0) => Ok(()),
            WaitStatus::Exited(_, errno) => Err(io::Error::from_raw_os_error(errno)),
            other => Err(io::Error::other(format!("{kind}: {other:?}"))),
        },
        ForkResult::Child => {
            let tried = containment::init_supervisor(&containment, None)
                .and_then(|()| container.map_or(Ok(()), |container| container.probe()));
            std::process::exit(tried.map_or_else(|error| error.raw_os_error().unwrap_or(1), |()| 0))
        }
    }
}
