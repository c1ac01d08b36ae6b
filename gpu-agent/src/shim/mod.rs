//! The shim: one small process for each rank, which outlives the agent. It is init of the rank's PID namespace where
//! that is permitted (ranks on one machine share theirs: [`shared_namespace`]), starts the command, reaps processes,
//! enforces the deadline on its own, and records on disk how the rank ended.
//!
//! It decides nothing about leases ([`state_machine`] is its whole policy) and uses no network: the agent writes into a
//! shared page ([`crate::ipc::control_page`]) and reads the exit record. It must start within a millisecond or two, so
//! it has no async runtime, and few threads besides the first: for the output, and the [`deadline_watchdog`] of the
//! deadline.

pub mod bootstrap;
pub mod deadline_watchdog;
pub mod exec;
pub(crate) mod graceful_stop;
pub mod isolation;
mod process_tree;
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

/// What `ps` and `top` show.
pub const PROCESS_NAME: &CStr = c"ares-shim";
/// First argument of a probe: tests whether a containment works on this machine, and runs no rank.
pub const PROBE_FLAG: &str = "--probe";
/// Only argument of a process that looks for what a job needs (`crate::preflight::helper`), and runs no rank.
pub const PREFLIGHT_FLAG: &str = "--look";
/// Argument before all others: leases count only the time in which the machine is awake.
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
        [flag, args @ ..] if flag == on_request::SIGNAL_FLAG => on_request::main(args),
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

/// Enters a containment (`pidns` or `userns`) as a rank's shim would, and the container that the process `holder` holds. Of
/// any other kind only the container is tried.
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
            let tried = containment::init_supervisor(&containment)
                .and_then(|()| container.map_or(Ok(()), |container| container.probe()));
            std::process::exit(tried.map_or_else(|error| error.raw_os_error().unwrap_or(1), |()| 0))
        }
    }
}
