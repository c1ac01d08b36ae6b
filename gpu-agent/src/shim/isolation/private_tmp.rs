//! Gives an attempt its own /tmp and /dev/shm. Its ranks and steps on this node share them, as they share the mount
//! namespace. /dev/shm ends with that namespace, and the agent deletes the directory behind /tmp when the attempt ends.

use std::io;
use std::path::PathBuf;

use nix::mount::{MsFlags, mount};

use crate::ipc::record::Spec;

/// The directories that are replaced. Whatever the node has below them is hidden from jobs.
pub const DIRECTORIES: [&str; 2] = [TMP, SHARED_MEMORY];
const TMP: &str = "/tmp";
const SHARED_MEMORY: &str = "/dev/shm";

/// Call it in the init process of the attempt's namespaces, once mounts no longer propagate to the host.
pub fn attach(spec: &Spec) -> io::Result<()> {
    let Some(source) = &spec.private_tmp else { return Ok(()) };
    let none: Option<&str> = None;
    mount(Some(source), TMP, none, MsFlags::MS_BIND, none)?;
    mount(Some("tmpfs"), SHARED_MEMORY, Some("tmpfs"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, Some("mode=1777"))?;
    Ok(())
}

/// Refuses a job whose output or results would be deleted with its /tmp.
pub fn check_paths(spec: &Spec) -> Result<(), String> {
    let outputs = [&spec.attached.stdout, &spec.attached.stderr].into_iter().flatten().map(|sink| &sink.path);
    let directory = if spec.cwd_inode == 0 || spec.needs_directory { Some(&spec.cwd) } else { None };
    let is_private =
        |path: &&PathBuf| spec.private_tmp.is_some() && DIRECTORIES.iter().any(|dir| path.starts_with(dir));
    match outputs.chain(directory).find(is_private) {
        Some(path) => Err(format!(
            "{} would be deleted when the job ends, because {} has private-tmp: choose another place",
            path.display(),
            spec.node
        )),
        None => Ok(()),
    }
}
