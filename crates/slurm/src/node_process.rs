//! Support for the helper processes that run on a job's nodes: step daemons, task wrappers and container setup.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use job_runtime::steps::{SCRATCH_DIR, retry_on_disk_fault};
use job_runtime::variables::ATTEMPT_DIR;
use nix::sys::signal::{SigSet, Signal};

/// The hidden subcommand of `ares` for the processes on a step's nodes.
pub const SUBCOMMAND: &str = "slurm-step";

/// A shell command that runs [`SUBCOMMAND`] with the agent's binary, whatever the job has done to its PATH.
pub const EXEC_ON_NODE: &str =
    r#"ares=${ARES_ATTEMPT_DIR%/*/*}/bin/ares; [ -x "$ares" ] || ares=ares; exec "$ares" slurm-step"#;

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
