//! The user and mount namespaces of a container. Processes, cgroups and the network remain the job's.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use job_runtime::mount::{Mount, NOFAIL, TMPFS, UMOUNT};
use job_runtime::mountinfo::{self, MountEntry};
use job_runtime::node_defaults::NodeDefaults;
use job_runtime::steps::DEVICES;
use job_runtime::user_namespaces;
use job_runtime::variables::ATTEMPT_DIR;
use job_runtime::work_mount;
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::{Group, User, getegid, geteuid};
use rustix::fs::{CWD, statvfs};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags,
    fsconfig_create, fsconfig_set_string, fsmount, fsopen, mount_bind_recursive, mount_remount, move_mount, open_tree,
    unmount,
};
use rustix::process::{chdir, chroot, fchdir, pivot_root};

use super::options::Options;
use super::{Entry, fake_root, image_config, tool};
use crate::node_process::{context, proc_dir};

/// What every container shares with its node, and whether it is read-only.
const SHARED: [(&str, bool); 5] =
    [("/proc", false), ("/sys", false), ("/dev", false), ("/etc/hosts", true), ("/etc/resolv.conf", true)];

/// Moves this process, which must have one thread, into a new container with the files in `root`.
pub fn create(root: &Path, options: &Options) -> io::Result<Entry> {
    let (uid, gid) = super::task_ids(Some(options));
    let (user, group) = (User::from_uid(geteuid()).ok().flatten(), Group::from_gid(getegid()).ok().flatten());
    let node_home = std::env::home_dir().unwrap_or_else(|| "/tmp".into());
    let home = if options.remap_root { "/root".into() } else { node_home.clone() };
    let step_dir = std::env::current_dir()?;
    let mounts = mounts(options, Mount::bind(node_home, &home, false));

    unshare_as(0, 0)?;
    let open = |mount: &Mount| open_source(mount).map_err(context(format!("cannot mount {:?}", mount.source)));
    let trees = mounts.iter().map(open).collect::<io::Result<Vec<_>>>()?;
    mount_bind_recursive(root, root)?;
    let env = in_chroot(root, || {
        // Most programs run without these, so an image that has no room for them is no error.
        for dir in ["/tmp".into(), "/etc".into(), home.clone()].into_iter().chain(image_config::workdir()) {
            let _ = fs::create_dir_all(dir);
        }
        let _ =
            user.map(|user| add_account("/etc/passwd", &user.name, uid, &format!("{gid}::{}:/bin/sh", home.display())));
        let _ = group.map(|group| add_account("/etc/group", &group.name, gid, ""));
        if options.remap_root {
            fake_root::configure_apt();
        }
        for (mount, tree) in mounts.iter().zip(trees) {
            let target = &mount.target;
            if let Some(tree) = tree {
                attach(&tree.into(), mount).map_err(context(format!("cannot mount at {target:?}")))?;
            } else if mount.source == Path::new(UMOUNT)
                && let Err(error) = unmount(target, UnmountFlags::DETACH)
                && !mount.has(NOFAIL)
            {
                return Err(context(format!("cannot unmount {target:?}"))(error));
            }
        }
        Ok(image_config::environment(&options.keep_env, &home))
    })?;
    let variable = |name: &str| env.get(name).cloned().flatten().or_else(|| std::env::var(name).ok());
    add_nvidia_driver(root, variable)?;

    chdir(root)?;
    pivot_root(".", ".").map_err(context("cannot change to the container's root"))?;
    unmount(".", UnmountFlags::DETACH)?;
    chdir("/")?;
    if options.read_only {
        restrict("/".as_ref(), MountFlags::RDONLY)?;
    }
    // A second pair of namespaces gives the tasks their uid, and locks the mounts.
    unshare_as(uid, gid)?;
    let workdir = options.workdir.clone().or_else(image_config::workdir).or(step_dir.is_dir().then_some(step_dir));
    let workdir = Path::new("/").join(workdir.unwrap_or_default());
    chdir(&workdir).map_err(context(format!("cannot change to {workdir:?} in the container")))?;
    let namespaces = [proc_dir()?.join("ns/user"), proc_dir()?.join("ns/mnt")];
    let runs_entrypoint = options.entrypoint && Path::new(image_config::RC).is_file();
    Ok(Entry { namespaces, workdir, env, runs_entrypoint, remaps_root: options.remap_root })
}

/// Makes `command` start in the container.
pub fn enter(command: &mut Command, entry: &Entry) -> io::Result<()> {
    let (user, mounts) = (File::open(&entry.namespaces[0])?, File::open(&entry.namespaces[1])?);
    let workdir = CString::new(entry.workdir.as_os_str().as_bytes())?;
    let filter = entry.remaps_root.then(fake_root::Filter::build);
    let enter = move || -> io::Result<()> {
        setns(&user, CloneFlags::CLONE_NEWUSER)?;
        setns(&mounts, CloneFlags::CLONE_NEWNS)?;
        nix::sys::prctl::set_no_new_privs()?;
        filter.iter().try_for_each(fake_root::Filter::install)?;
        Ok(chdir(workdir.as_c_str())?)
    };
    // SAFETY: between fork and exec it only makes system calls.
    unsafe { command.pre_exec(enter) };
    Ok(())
}

/// The attempt's directory, and the job's own where that lies elsewhere.
fn attempt_dirs() -> Vec<PathBuf> {
    let Some(attempt) = std::env::var_os(ATTEMPT_DIR).map(PathBuf::from) else { return Vec::new() };
    let names = [work_mount::own_dir(), work_mount::real_own_dir()];
    let mut dirs: Vec<PathBuf> = names.into_iter().flatten().filter(|dir| !dir.starts_with(&attempt)).collect();
    dirs.dedup();
    dirs.push(attempt);
    dirs
}

/// All mounts of the container, outer ones first.
fn mounts(options: &Options, home: Mount) -> Vec<Mount> {
    let own = attempt_dirs().into_iter().map(|dir| (dir, false));
    let shared = SHARED.into_iter().map(|(path, read_only)| (PathBuf::from(path), read_only)).chain(own);
    let shared = shared.filter(|(path, _)| path.exists());
    let mut mounts: Vec<Mount> = shared.map(|(path, read_only)| Mount::bind(&path, &path, read_only)).collect();
    mounts.extend(NodeDefaults::current().mounts.iter().filter(|mount| mount.source.exists()).cloned());
    mounts.extend(options.mount_home.then_some(home));
    mounts.extend_from_slice(&options.mounts);
    mounts.sort_by_key(|mount| mount.target.components().count());
    mounts
}

/// Returns a detached mount, or `None` if there is nothing to attach.
fn open_source(mount: &Mount) -> io::Result<Option<OwnedFd>> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
    let tree = match mount.source.to_str() {
        Some(UMOUNT) => return Ok(None),
        Some(TMPFS) => create_tmpfs(&mount.flags),
        _ => open_tree(CWD, &mount.source, flags),
    };
    Ok(if mount.has(NOFAIL) { tree.ok() } else { Some(tree?) })
}

fn create_tmpfs(flags: &[String]) -> rustix::io::Result<OwnedFd> {
    let tmpfs = fsopen(TMPFS, FsOpenFlags::FSOPEN_CLOEXEC)?;
    for (key, value) in flags.iter().filter_map(|flag| flag.split_once('=')) {
        fsconfig_set_string(&tmpfs, key, value)?;
    }
    fsconfig_create(&tmpfs)?;
    fsmount(&tmpfs, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())
}

/// Enters new namespaces in which this process's uid and gid, the only ones mapped, have these numbers.
fn unshare_as(uid: u32, gid: u32) -> io::Result<()> {
    let (uid_map, gid_map) = (format!("{uid} {} 1", geteuid()), format!("{gid} {} 1", getegid()));
    let create = || {
        unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS)?;
        fs::write("/proc/self/setgroups", "deny")?;
        fs::write("/proc/self/uid_map", uid_map)?;
        fs::write("/proc/self/gid_map", gid_map)
    };
    create().map_err(|error: io::Error| {
        let remedy = user_namespaces::remedy("/".as_ref()).map(|remedy| format!("; an administrator can {remedy}"));
        let problem = "containers in steps need unprivileged user namespaces, which this node refuses";
        io::Error::other(format!("{problem}: {error}{}", remedy.unwrap_or_default()))
    })
}

/// Runs `action` with the image's symbolic links resolving inside the image.
fn in_chroot<T>(root: &Path, action: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let node_root = File::open("/")?;
    chroot(root)?;
    chdir("/")?;
    let result = action();
    fchdir(node_root)?;
    chroot(".")?;
    result
}

/// Adds a line to /etc/passwd or /etc/group, unless the ID has one.
fn add_account(path: &str, name: &str, id: u32, rest: &str) -> io::Result<()> {
    let (known, id) = (super::image_config::read(path).unwrap_or_default(), id.to_string());
    if known.lines().any(|line| line.split(':').nth(2) == Some(&id)) {
        return Ok(());
    }
    let separator = if known.is_empty() || known.ends_with('\n') { "" } else { "\n" };
    File::options()
        .create(true)
        .append(true)
        .open(path)?
        .write_all(format!("{separator}{name}:x:{id}:{rest}\n").as_bytes())
}

fn attach(tree: &File, mount: &Mount) -> io::Result<()> {
    // A file is mounted on top of a dangling link, as /etc/resolv.conf often is.
    let target = mount.target.canonicalize().unwrap_or_else(|_| mount.target.clone());
    if tree.metadata()?.is_dir() {
        fs::create_dir_all(&target)?;
    } else if target.symlink_metadata().is_err() {
        fs::create_dir_all(target.with_file_name(""))?;
        File::options().create(true).append(true).open(&target)?;
    }
    move_mount(tree, "", CWD, &target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    let mut flags = MountFlags::empty();
    flags.set(MountFlags::RDONLY, mount.read_only);
    flags.set(MountFlags::NODEV, mount.has("nodev"));
    flags.set(MountFlags::NOEXEC, mount.has("noexec"));
    if flags.is_empty() {
        return Ok(());
    }
    let (target, table) = (target.canonicalize()?, fs::read("/proc/self/mountinfo")?);
    restrict(&target, flags)?;
    for MountEntry { point, .. } in mountinfo::parse(&table) {
        if point.starts_with(&target) && point.exists() {
            match restrict(&point, flags) {
                // Another mount covers it.
                Err(rustix::io::Errno::INVAL) => {}
                result => result?,
            }
        }
    }
    Ok(())
}

/// Adds flags to a mount.
fn restrict(point: &Path, flags: MountFlags) -> rustix::io::Result<()> {
    // The kernel refuses to clear these flags in a user namespace.
    let locked = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    let current = MountFlags::from_bits_truncate(statvfs(point)?.f_flag.bits() as u32);
    mount_remount(point, (current & locked) | MountFlags::BIND | flags, "")
}

/// Mounts the node's driver libraries if the job has NVIDIA GPUs. Its cgroup still decides which of them it can open.
fn add_nvidia_driver(root: &Path, variable: impl Fn(&str) -> Option<String>) -> io::Result<()> {
    let has_gpus = Path::new("/dev/nvidiactl").exists() && variable(DEVICES).is_some_and(|gpus| !gpus.is_empty());
    if !has_gpus || variable("NVIDIA_VISIBLE_DEVICES").as_deref() == Some("void") {
        return Ok(());
    }
    // On Ubuntu, /sbin/ldconfig is a script.
    let ldconfig = Some("/sbin/ldconfig.real").filter(|path| Path::new(path).exists()).unwrap_or("/sbin/ldconfig");
    let mut command = Command::new("nvidia-container-cli");
    command.args(["--user", "configure", "--no-cgroups", "--device=all", "--compute", "--utility"]);
    let wanted = variable("NVIDIA_DRIVER_CAPABILITIES").unwrap_or_default();
    for capability in ["compat32", "display", "graphics", "video"] {
        if wanted.split(',').any(|name| name == capability || name == "all") {
            command.arg(format!("--{capability}"));
        }
    }
    tool::run(command.arg(format!("--ldconfig=@{ldconfig}")).arg(root), &[0])
}
