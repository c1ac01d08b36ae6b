//! Gives an attempt its own /tmp and /dev/shm. Its ranks and steps on this node share them, as they share the mount
//! namespace. /dev/shm ends with that namespace, and the agent deletes the directory behind /tmp with the steps' scratch.

use std::fs::{DirBuilder, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use job_runtime::steps::SCRATCH_DIR;
use nix::mount::{MsFlags, mount};

use super::effective_user::as_user;
use crate::ipc::record::Spec;

/// The directories that are replaced. Whatever the node has below them is hidden from jobs.
pub const DIRECTORIES: [&str; 2] = [TMP, SHARED_MEMORY];
const TMP: &str = "/tmp";
const SHARED_MEMORY: &str = "/dev/shm";

/// Call it in the init process of the attempt's namespaces, once mounts no longer propagate to the host.
pub fn attach(spec: &Spec) -> io::Result<()> {
    if !spec.private_tmp {
        return Ok(());
    }
    // The user can change the work directory. Resolving the path with their rights keeps a link from exposing more.
    let source = as_user(spec.user.as_ref(), || create(&spec.own_dir.join(SCRATCH_DIR).join("tmp")))??;
    let none: Option<&str> = None;
    mount(Some(format!("/proc/self/fd/{}", source.as_raw_fd()).as_str()), TMP, none, MsFlags::MS_BIND, none)?;
    mount(Some("tmpfs"), SHARED_MEMORY, Some("tmpfs"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, Some("mode=1777"))?;
    Ok(())
}

fn create(path: &Path) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    let directory = File::open(path)?;
    // Some programs check for the usual mode. The parent keeps other users out.
    directory.set_permissions(Permissions::from_mode(0o1777))?;
    Ok(directory)
}
