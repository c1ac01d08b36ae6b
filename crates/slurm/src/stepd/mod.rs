//! Steps that use MPI or a container. srun starts a *step daemon* on each of their nodes, as an ordinary process of the
//! job. It prepares the container and serves PMI. Each task starts as a wrapper, which gets its settings from the
//! daemon and then executes the user's command.
//!
//! Daemons talk only to srun, over their standard streams, which `ares exec` carries between nodes.

mod daemon;
mod launch;
pub mod protocol;
mod router;
mod task;
pub mod uplink;

use std::ffi::OsString;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use job_runtime::steps::{SCRATCH_DIR, retry_on_disk_fault};
use job_runtime::variables::ATTEMPT_DIR;
use nix::sys::signal::{SigSet, Signal};

use crate::container;
pub use launch::run_step;

/// The hidden subcommand of `ares` for the processes on a step's nodes.
pub const SUBCOMMAND: &str = "slurm-step";

/// A shell command that runs [`SUBCOMMAND`] with the agent's binary, whatever the job has done to its PATH.
pub const EXEC_ON_NODE: &str =
    r#"ares=${ARES_ATTEMPT_DIR%/*/*}/bin/ares; [ -x "$ares" ] || ares=ares; exec "$ares" slurm-step"#;

pub fn main(args: &[OsString]) -> ExitCode {
    let result = match args {
        [role] if role == "daemon" => daemon::run().map(|()| ExitCode::SUCCESS),
        [role] if role == "mount" => container::mount().map(|()| ExitCode::SUCCESS),
        [role, socket, command @ ..] if role == "task" => task::run(socket.as_ref(), command),
        [role, options, command @ ..] if role == "command" => container::standalone::run_command(options, command),
        [role, options, command @ ..] if role == "script" => container::standalone::run_script(options, command),
        _ => Err(io::Error::other(format!("ares {SUBCOMMAND} is internal to srun"))),
    };
    result.unwrap_or_else(|error| {
        eprintln!("srun: error: {}: {error}", std::env::var("ARES_NODE").unwrap_or_default());
        ExitCode::FAILURE
    })
}

/// The job's private directory on this node, which the agent removes when the attempt ends.
pub fn scratch_dir() -> io::Result<PathBuf> {
    let attempt = std::env::var_os(ATTEMPT_DIR).ok_or_else(|| io::Error::other(format!("{ATTEMPT_DIR} is not set")))?;
    let dir = Path::new(&attempt).join("work").join(SCRATCH_DIR);
    retry_on_disk_fault(|| DirBuilder::new().recursive(true).mode(0o700).create(&dir))
        .map_err(context(format!("cannot create {dir:?}")))?;
    Ok(dir)
}

/// This process's directory in /proc, as other processes of the job see it.
pub fn proc_dir() -> io::Result<PathBuf> {
    std::fs::canonicalize("/proc/self")
}

/// Makes a child get SIGTERM when the calling thread exits.
pub fn end_with_parent(command: &mut Command) -> &mut Command {
    let prepare = || -> io::Result<()> {
        SigSet::from(Signal::SIGTERM).thread_unblock()?;
        #[cfg(target_os = "linux")]
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))?;
        Ok(())
    };
    // SAFETY: between fork and exec it makes two system calls.
    unsafe { command.pre_exec(prepare) }
}

/// Prefixes an error with what failed.
pub fn context<E: Into<io::Error>>(what: impl std::fmt::Display) -> impl FnOnce(E) -> io::Error {
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("{what}: {error}"))
    }
}

/// Seeded random concatenations of these pieces, for tests of parsers.
#[cfg(test)]
pub fn random_texts(pieces: &[&str]) -> Vec<String> {
    let mut state = 1_u64;
    let mut piece = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        pieces[(state >> 33) as usize % pieces.len()]
    };
    (0..2_000).map(|index| (0..index % 9).map(|_| piece()).collect()).collect()
}
