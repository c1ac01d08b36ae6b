//! Mounts the work directory of a job with `--persist` at [`PATH`], in the attempt's mount namespace.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use job_runtime::work_mount::PATH;
use nix::mount::{MsFlags, mount};

use crate::ipc::record::Containment;

/// Prepares the node. The error says why its jobs keep a path under the agent's directory.
pub fn prepare(containment: &Containment) -> Result<(), String> {
    if !matches!(containment, Containment::PidNamespace { .. }) {
        return Err("jobs have no mount namespace".to_owned());
    }
    create_dirs(Path::new(PATH)).map_err(|error| format!("{PATH} cannot be created: {error}"))
}

/// Call it only in the attempt's own mount namespace, once mounts no longer propagate to the node.
pub(super) fn attach(work: &Path) -> io::Result<()> {
    // The mount point may have been removed since the agent started.
    create_dirs(Path::new(PATH))?;
    let none: Option<&str> = None;
    Ok(mount(Some(work), PATH, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?)
}

/// Every account can enter the new directories, whatever the agent's umask.
fn create_dirs(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    dir.parent().map_or(Ok(()), create_dirs)?;
    match fs::create_dir(dir) {
        Ok(()) => fs::set_permissions(dir, Permissions::from_mode(0o755)),
        // Another agent of this machine was faster.
        Err(_) if dir.is_dir() => Ok(()),
        Err(error) => Err(error),
    }
}
