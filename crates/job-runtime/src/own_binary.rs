//! How Ares finds its own binary, which an upgrade may replace at any time. A subprocess runs its parent's version,
//! through [`command`]. Only what must follow upgrades, such as a link or a daemon's restart, uses [`installed_path`].

use std::ffi::{CStr, OsStr};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The running binary on Linux, even after its file is replaced. In a forked child it is valid until exec.
pub const SELF_EXE: &str = "/proc/self/exe";
const NAME: &CStr = c"ares";

/// A command that runs this version of `ares`, even if this process was started as `srun`.
pub fn command() -> Command {
    // Other systems can only execute a path.
    let program = if cfg!(target_os = "linux") { SELF_EXE.into() } else { installed_path().unwrap_or_default() };
    let mut command = Command::new(program);
    command.arg0(OsStr::from_bytes(NAME.to_bytes()));
    command
}

/// Renames a process that [`command`] started, which Linux calls `exe`. Call it on the main thread.
pub fn restore_process_name() {
    #[cfg(target_os = "linux")]
    if rustix::thread::name().is_ok_and(|name| name.as_c_str() == c"exe") {
        let _ = rustix::thread::set_name(NAME);
    }
}

/// The path from which this process was started, with links resolved. After an upgrade, it holds the new version.
pub fn installed_path() -> io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    // Linux appends this to the path of a file that was replaced.
    let replaced = path.as_os_str().as_bytes().strip_suffix(b" (deleted)");
    Ok(replaced.map_or(path.as_path(), |bytes| Path::new(OsStr::from_bytes(bytes))).to_owned())
}

/// Whether `path` resolves to the same file as [`installed_path`].
pub fn is_installed_at(path: &Path) -> bool {
    let installed = installed_path().and_then(std::fs::canonicalize);
    installed.is_ok_and(|installed| path.canonicalize().is_ok_and(|target| target == installed))
}
