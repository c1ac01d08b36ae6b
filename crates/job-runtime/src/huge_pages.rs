//! The allocator disables transparent huge pages for this program, and that setting survives fork and exec. Programs of users
//! and sites must get the machine's own setting back.

use std::os::unix::process::CommandExt;
use std::process::Command;

/// Restores the node's huge page setting. Call it before executing a user's or site's program.
pub fn allow() {
    #[cfg(target_os = "linux")]
    let _ = nix::sys::prctl::set_thp_disable(false);
}

/// Like [`Command::new`], but calls [`allow`] in the child.
pub fn command(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new(program);
    let prepare = || {
        allow();
        Ok(())
    };
    // SAFETY: between fork and exec it makes one system call.
    unsafe { command.pre_exec(prepare) };
    command
}
