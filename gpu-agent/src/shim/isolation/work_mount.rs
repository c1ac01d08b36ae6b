//! Mounts an attempt's read-only inputs, and its work directory at the path that the job expects.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use job_runtime::work_mount::{OLD_PATH, RUNS};
use nix::mount::{MsFlags, mount};
use rustix::fs::{Mode, OFlags, StatVfsMountFlags, fstatvfs, openat};
use rustix::io::Errno;

use crate::ipc::record::{InputMount, Spec};

const NONE: Option<&str> = None;

#[derive(Debug, thiserror::Error)]
#[error("the read-only input {} was moved or replaced before the job started", .0.display())]
struct ReplacedInput(PathBuf);

/// Whether `attach` failed because of what the job's account did to its files.
pub fn is_replaced_input(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<ReplacedInput>())
}

/// Call it only in the attempt's own mount namespace, once mounts no longer propagate to the node.
pub(super) fn attach(spec: &Spec) -> io::Result<()> {
    // First, so that the recursive mount below, and those of a container, show them under every name of the directory.
    for input in &spec.read_only_inputs {
        attach_input(input, spec.mounted_work.as_ref().unwrap_or(&spec.own_dir))?;
    }
    let Some(work) = spec.mounted_work.as_deref() else { return Ok(()) };
    // The run's own mount point cannot be made by every agent, so the directory of all runs is mounted.
    let (source, target) = match work.ancestors().nth(2) {
        Some(runs) if spec.own_dir.starts_with(RUNS) => (runs, RUNS),
        _ => (work, OLD_PATH),
    };
    // The mount point may have been removed since the agent started.
    create_dirs(Path::new(target))?;
    Ok(mount(Some(source), target, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?)
}

/// The job's account owns both trees and may change them meanwhile, so the kernel gets descriptors instead of paths.
fn attach_input(input: &InputMount, work: &Path) -> io::Result<()> {
    let replaced = || io::Error::other(ReplacedInput(input.path.clone()));
    let open = |path: &Path| {
        open_without_links(path).map_err(|error| match Errno::from_io_error(&error) {
            Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::ACCESS) => replaced(),
            _ => error,
        })
    };
    let place = work.join(&input.path);
    let source = open(&input.source)?;
    let target = open(&place)?;
    let expected = source.metadata()?;
    if expected.file_type() != target.metadata()?.file_type() {
        return Err(replaced());
    }
    mount(Some(&fd_path(&source)), &fd_path(&target), NONE, MsFlags::MS_BIND, NONE)?;
    let mounted = open(&place)?;
    let found = mounted.metadata()?;
    if (found.dev(), found.ino()) != (expected.dev(), expected.ino()) {
        return Err(replaced());
    }
    let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY | locked_flags(&mounted)?;
    Ok(mount(NONE, &fd_path(&mounted), NONE, flags, NONE)?)
}

/// An `O_PATH` handle of an absolute path that has only plain names.
fn open_without_links(path: &Path) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut at = rustix::fs::open("/", flags, Mode::empty())?;
    for component in path.components().skip(1) {
        let Component::Normal(name) = component else { return Err(Errno::NOENT.into()) };
        at = openat(&at, name, flags, Mode::empty())?;
    }
    let file = File::from(at);
    if file.metadata()?.is_symlink() { Err(Errno::LOOP.into()) } else { Ok(file) }
}

pub(super) fn fd_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// The flags that a remount must repeat: in a user namespace, it may not clear them.
fn locked_flags(mounted: &File) -> io::Result<MsFlags> {
    const FLAGS: [(StatVfsMountFlags, MsFlags); 3] = [
        (StatVfsMountFlags::NOSUID, MsFlags::MS_NOSUID),
        (StatVfsMountFlags::NODEV, MsFlags::MS_NODEV),
        (StatVfsMountFlags::NOEXEC, MsFlags::MS_NOEXEC),
    ];
    let present = fstatvfs(mounted)?.f_flag;
    Ok(FLAGS.into_iter().filter(|(reported, _)| present.contains(*reported)).map(|(_, flag)| flag).collect())
}

/// Every account can enter the new directories, whatever the agent's umask.
pub fn create_dirs(dir: &Path) -> io::Result<()> {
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

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn an_input_is_not_mounted_through_a_link_or_on_another_kind_of_file() {
        let top = tempfile::tempdir().unwrap();
        let top = top.path().canonicalize().unwrap();
        for dir in ["cache/data", "work/data", "outside/data"] {
            fs::create_dir_all(top.join(dir)).unwrap();
        }
        fs::write(top.join("work/file"), "").unwrap();
        for link in ["cache/link", "work/link"] {
            symlink("../outside", top.join(link)).unwrap();
        }
        for (source, path) in [
            ("cache/data", "link"),
            ("cache/data", "link/data"),
            ("cache/data", "../outside"),
            ("cache/data", "file"),
            ("cache/link", "data"),
            ("cache/link/data", "data"),
        ] {
            let input = InputMount { source: top.join(source), path: path.into() };
            let error = attach_input(&input, &top.join("work")).unwrap_err();
            assert!(is_replaced_input(&error), "{source} at {path}: {error}");
        }
    }
}
