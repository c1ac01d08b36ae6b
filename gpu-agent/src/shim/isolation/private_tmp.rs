//! Gives an attempt its own /tmp and /dev/shm. Its ranks and steps on this node share them, as they share the mount
//! namespace. /dev/shm ends with that namespace, and the agent deletes the directory behind /tmp with the steps' scratch.

use std::fs::{DirBuilder, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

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
    let path = format!("/proc/self/fd/{}", source.as_raw_fd());
    mount(Some(path.as_str()), TMP, none, MsFlags::MS_BIND, none)?;
    // Cover it in the work directory, or `cp -r . /tmp` would copy /tmp into itself, and `git clean` would delete it.
    mount(Some("tmpfs"), path.as_str(), Some("tmpfs"), MsFlags::MS_RDONLY, Some("mode=755"))?;
    mount(Some("tmpfs"), SHARED_MEMORY, Some("tmpfs"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, Some("mode=1777"))?;
    Ok(())
}

/// Refuses a job whose output or results would be deleted with its /tmp.
pub fn check_paths(spec: &Spec) -> Result<(), String> {
    let outputs = [&spec.attached.stdout, &spec.attached.stderr].into_iter().flatten().map(|sink| &sink.path);
    // A job that recorded the inode of its directory starts in its own one instead.
    let directory = (spec.cwd_inode == 0).then_some(&spec.cwd);
    let is_private = |path: &&PathBuf| spec.private_tmp && DIRECTORIES.iter().any(|dir| path.starts_with(dir));
    match outputs.chain(directory).find(is_private) {
        Some(path) => Err(format!(
            "{} would be deleted when the job ends, because {} has private-tmp: choose another place",
            path.display(),
            spec.node
        )),
        None => Ok(()),
    }
}

fn create(path: &Path) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    let directory = File::open(path)?;
    // Some programs check for the usual mode. The parent keeps other users out.
    directory.set_permissions(Permissions::from_mode(0o1777))?;
    Ok(directory)
}
