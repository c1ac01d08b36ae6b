//! Runs a rank in a container. The container runtime only builds the file system, which an idle *holder* process keeps
//! alive. The rank remains a child of its shim, with the usual PID namespace, cgroups and limits, and enters that file
//! system just before dropping privileges. No guarantee therefore depends on the runtime or its daemon.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use job_runtime::mountinfo;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use rustix::fs::{
    Access, CWD, FlockOperation, Mode, OFlags, ResolveFlags, access, flock, mkdirat, open, openat, openat2,
};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use rustix::process::{chdir, fchdir, umask};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, clear_ambient_capability_set, configure_capability_in_ambient_set,
    set_capabilities,
};

use super::effective_user::as_user;
use crate::ipc::record::{ContainerSpec, PROC, Pid, Spec, User};
use crate::job::working_dir::{self, is_image_dir};

/// Mounted in every container, so that a rank has the same devices and device limits as on the host.
pub const DEVICES: &str = "/dev";
/// Largest /etc/passwd of an image that is read.
const MAX_PASSWD_BYTES: u64 = 16 << 20;

/// The namespaces by which a process enters a container.
pub struct Container {
    /// Its user namespace, if it has one of its own.
    user: Option<File>,
    files: File,
    /// Keeps the holder alive; `None` in a probe.
    _lock: Option<File>,
}

/// Takes a shared lock that keeps a holder alive until the file is closed.
pub fn lock_shared(lock: &Path) -> io::Result<File> {
    let file = File::open(lock)?;
    flock(&file, FlockOperation::NonBlockingLockShared)?;
    Ok(file)
}

/// Why a rank could not enter its container.
#[derive(Debug)]
pub struct EnterError {
    /// Whether a mount that the job requested failed; otherwise the node is at fault.
    pub is_jobs: bool,
    pub what: String,
    pub error: io::Error,
}

impl EnterError {
    pub fn of_machine(error: impl Into<io::Error>) -> Self {
        Self { is_jobs: false, what: "entering the container".into(), error: error.into() }
    }
}

impl Container {
    /// Opens the rank's container, if it has one. Call it in the PID namespace in which the holder's PID is valid.
    pub fn from_spec(spec: &Spec) -> io::Result<Option<Self>> {
        let kept = |inside: &ContainerSpec| {
            let lock = lock_shared(&inside.lock)?;
            Ok(Self { _lock: Some(lock), ..Self::held_by(inside.holder)? })
        };
        spec.inside.as_ref().map(kept).transpose()
    }

    pub fn held_by(holder: Pid) -> io::Result<Self> {
        let space = |of: &str, kind: &str| File::open(format!("{PROC}/{of}/ns/{kind}"));
        let number = holder.number.to_string();
        let (user, own) = (space(&number, "user")?, space("self", "user")?);
        let is_own = user.metadata()?.ino() == own.metadata()?.ino();
        let container = Self { user: (!is_own).then_some(user), files: space(&number, "mnt")?, _lock: None };
        // Checked last, because the PID may have been reused.
        if holder.is_alive() { Ok(container) } else { Err(io::Error::other("the container has ended")) }
    }

    /// Enters the container's user namespace. Returns false if it has none.
    pub fn enter_user_namespace(&self) -> io::Result<bool> {
        if let Some(user) = &self.user {
            setns(user, CloneFlags::CLONE_NEWUSER)?;
        }
        Ok(self.user.is_some())
    }

    /// Passes the container's handle to a child process as its standard error, with the privileges to enter it.
    pub fn lend(&self, to: &mut Command) -> io::Result<()> {
        to.stderr(self.files.try_clone()?);
        if self.user.is_some() {
            // SAFETY: between fork and exec it makes system calls alone.
            unsafe { to.pre_exec(keep_rights) };
        }
        Ok(())
    }

    /// The container handle that this process has inherited.
    pub fn lent() -> io::Result<Self> {
        let files = rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stderr(), 10)?;
        rustix::stdio::dup2_stderr(File::options().write(true).open("/dev/null")?)?;
        Ok(Self { user: None, files: files.into(), _lock: None })
    }

    /// Moves the calling process into the container, and mounts the job's host paths. Returns the working directory,
    /// and why that is not the job's, if it is not.
    pub fn enter(&self, spec: &Spec, inside: &ContainerSpec) -> Result<(PathBuf, Option<String>), EnterError> {
        let user = spec.user.as_ref();
        let (mut shown, cwd_problem) = as_user(user, || of_job(spec, inside)).map_err(EnterError::of_machine)??;
        for path in &inside.always {
            shown.push(BindMount::open(path, path).map_err(EnterError::of_machine)?);
        }
        self.show(shown, user)?;
        if !inside.workdir.as_os_str().is_empty() {
            return Ok((inside.workdir.clone(), None));
        }
        let start = if cwd_problem.is_some() { &spec.own_dir } else { &spec.cwd };
        Ok((start.clone(), cwd_problem))
    }

    /// Enters the container as a rank's process would.
    pub fn probe(&self) -> io::Result<()> {
        let devices = Path::new(DEVICES);
        self.show(vec![BindMount::open(devices, devices)?], None).map_err(|refused| refused.error)
    }

    fn show(&self, mut shown: Vec<BindMount>, user: Option<&User>) -> Result<(), EnterError> {
        // Parents must be mounted before their children.
        shown.sort_by_key(|shown| shown.at.components().count());
        let trees: io::Result<Vec<BindMount>> = shown.into_iter().map(BindMount::cloned).collect();
        let trees = trees.map_err(EnterError::of_machine)?;
        self.join().map_err(EnterError::of_machine)?;
        make_places(&trees).map_err(EnterError::of_machine)?;
        if let Some(user) = user {
            // Best effort: few programs need a passwd entry.
            let _ = add_account(user);
        }
        for tree in &trees {
            tree.attach(user).map_err(|error| match tree.is_jobs {
                true => EnterError { is_jobs: true, what: format!("mount at {}", tree.at.display()), error },
                false => EnterError::of_machine(error),
            })?;
        }
        settle().map_err(EnterError::of_machine)
    }

    /// Enters the container's file system, in a copy of its mounts. The working directory is the node's /proc, until the rank
    /// has one of its own.
    fn join(&self) -> io::Result<()> {
        let proc = File::open(PROC)?;
        setns(&self.files, CloneFlags::CLONE_NEWNS)?;
        unshare(CloneFlags::CLONE_NEWNS)?;
        change(Path::new("/"), MsFlags::MS_REC | MsFlags::MS_PRIVATE)?;
        fchdir(proc)?;
        // An image may contain device files and setuid programs.
        for (point, flags) in mounts()? {
            match change(
                &point,
                MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | flags,
            ) {
                // Another mount covers it.
                Err(nix::Error::EINVAL | nix::Error::ENOENT) => {}
                changed => changed?,
            }
        }
        // Hide the holder's /proc: it may lead out of the container, and the image may have symlinks into it.
        let covered = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        Ok(mount(Some("none"), PROC, Some("tmpfs"), covered, None::<&str>)?)
    }
}

/// Preserves capabilities in a user namespace across exec, which would clear them for any uid but 0.
fn keep_rights() -> io::Result<()> {
    let own = capabilities(None)?;
    set_capabilities(None, CapabilitySets { inheritable: own.permitted, ..own })?;
    let each = (0..u64::BITS).map(|place| CapabilitySet::from_bits_retain(1 << place));
    each.filter(|right| own.permitted.contains(*right))
        .try_for_each(|right| Ok(configure_capability_in_ambient_set(right, true)?))
}

/// Mounts a /proc for the rank's PID namespace, and prevents privilege escalation.
fn settle() -> io::Result<()> {
    umount2(PROC, MntFlags::MNT_DETACH)?;
    let plain = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("proc"), PROC, Some("proc"), plain, None::<&str>)?;
    clear_ambient_capability_set()?;
    Ok(prctl::set_no_new_privs()?)
}

/// What the job itself has the container show, opened with its user's rights, and why its directory is
/// unavailable, if it can do without.
fn of_job(spec: &Spec, inside: &ContainerSpec) -> Result<(Vec<BindMount>, Option<String>), EnterError> {
    let mut shown = Vec::new();
    // First, so that the job's own cover them.
    for mount in &inside.node_mounts {
        let opened = BindMount::open(&mount.source, &mount.target);
        // Only the job's image or mounts can keep one from being attached.
        shown.extend(opened.map(|opened| BindMount { read_only: mount.read_only, is_jobs: true, ..opened }));
    }
    let mut cwd_problem = None;
    if !spec.own_cwd && !is_image_dir(&spec.cwd) {
        let is_there = match spec.cwd_inode {
            // The image may have a directory that the node lacks.
            0 => chdir(&spec.cwd).is_ok(),
            _ => {
                cwd_problem = working_dir::enter(spec).map_err(|unavailable| EnterError {
                    is_jobs: true,
                    what: "its directory".to_owned(),
                    error: io::Error::other(unavailable.why),
                })?;
                cwd_problem.is_none()
            }
        };
        if is_there {
            shown.push(BindMount::open(Path::new("."), &spec.cwd).map_err(EnterError::of_machine)?);
        }
    }
    for mount in &inside.mounts {
        let source = mount.source.display();
        let opened = BindMount::open(&mount.source, &mount.target).map_err(|error| EnterError {
            is_jobs: true,
            what: format!("mount of {source} on {}", spec.node),
            error,
        })?;
        shown.push(BindMount { read_only: mount.read_only, is_jobs: true, ..opened });
    }
    Ok((shown, cwd_problem))
}

/// A host file or directory to mount in the container.
struct BindMount {
    file: File,
    at: PathBuf,
    read_only: bool,
    /// Whether the job requested this mount explicitly.
    is_jobs: bool,
}

impl BindMount {
    fn open(path: &Path, at: &Path) -> io::Result<Self> {
        let file = open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { file: file.into(), at: at.to_owned(), read_only: false, is_jobs: false })
    }

    /// Clones the mount tree recursively, so that it can be attached elsewhere.
    fn cloned(self) -> io::Result<Self> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_EMPTY_PATH
            | OpenTreeFlags::AT_RECURSIVE;
        Ok(Self { file: open_tree(&self.file, "", flags)?.into(), ..self })
    }

    fn attach(&self, user: Option<&User>) -> io::Result<()> {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        // Root resolves the mount point only within the image. Beyond another mount are files of the node.
        let place = match openat2(CWD, &self.at, flags, Mode::empty(), ResolveFlags::NO_XDEV) {
            Ok(place) => place,
            Err(_) => {
                let is_dir = self.file.metadata()?.is_dir();
                as_user(user, || {
                    make_place(&self.at, is_dir, None)?;
                    Ok::<_, io::Error>(open(&self.at, flags, Mode::empty())?)
                })??
            }
        };
        let by_handles = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
        move_mount(&self.file, "", place, "", by_handles)?;
        // The clone of a shared mount is its peer, so mounts below it would propagate to the node.
        change(&self.fd_path(), MsFlags::MS_REC | MsFlags::MS_SLAVE)?;
        if self.read_only { self.close() } else { Ok(()) }
    }

    /// Relative to /proc.
    fn fd_path(&self) -> PathBuf {
        format!("self/fd/{}", self.file.as_raw_fd()).into()
    }

    /// Makes the mount and its submounts read-only.
    fn close(&self) -> io::Result<()> {
        let own = self.fd_path();
        let at = fs::read_link(&own)?;
        for (point, flags) in mounts()?.into_iter().filter(|(point, _)| point.starts_with(&at)) {
            let place = if point == at { &own } else { &point };
            change(place, MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY | flags)?;
        }
        Ok(())
    }
}

/// Creates missing mount points, but only on the image's own file system: its symlinks may lead to host paths that the
/// runtime has mounted.
fn make_places(shown: &[BindMount]) -> io::Result<()> {
    let device = fs::metadata("/")?.dev();
    let before = umask(Mode::from_raw_mode(0o022));
    for shown in shown {
        let is_dir = shown.file.metadata()?.is_dir();
        // A missing mount point is reported when the mount is attached.
        let _ = make_place(&shown.at, is_dir, Some(device));
    }
    umask(before);
    Ok(())
}

/// Creates a mount point and its parents; only on `device`, if given.
fn make_place(at: &Path, is_dir: bool, device: Option<u64>) -> io::Result<()> {
    let (Some(above), Some(name), Err(_)) = (at.parent(), at.file_name(), fs::metadata(at)) else { return Ok(()) };
    make_place(above, true, device)?;
    let dir = File::from(open(above, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?);
    if device.is_some_and(|device| dir.metadata().map_or(true, |meta| meta.dev() != device)) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let new = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
    let made = match is_dir {
        true => mkdirat(&dir, name, Mode::from_raw_mode(0o755)),
        false => openat(&dir, name, new, Mode::from_raw_mode(0o644)).map(drop),
    };
    match made {
        // Another rank created it.
        Err(Errno::EXIST) => Ok(()),
        made => Ok(made?),
    }
}

/// Adds the rank's user to the image's accounts, unless they have it.
fn add_account(user: &User) -> io::Result<()> {
    let User { name, uid, gid, home, shell, .. } = user;
    let path = Path::new("/etc/passwd");
    let flags = OFlags::RDWR | OFlags::APPEND | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut file = File::from(open(path, flags, Mode::empty())?);
    let mut known = String::new();
    let meta = file.metadata()?;
    let is_images = meta.is_file() && meta.len() <= MAX_PASSWD_BYTES && meta.dev() == fs::metadata("/")?.dev();
    if is_images && file.read_to_string(&mut known).is_ok() && !has_account(&known, *uid) {
        let end = if known.is_empty() || known.ends_with('\n') { "" } else { "\n" };
        writeln!(file, "{end}{name}:x:{uid}:{gid}::{}:{}", home.display(), shell.display())?;
    }
    Ok(())
}

fn has_account(accounts: &str, uid: u32) -> bool {
    accounts.lines().any(|line| line.split(':').nth(2).and_then(|uid| uid.parse().ok()) == Some(uid))
}

/// Changes the flags of a mount.
fn change(at: &Path, flags: MsFlags) -> nix::Result<()> {
    mount(None::<&str>, at, None::<&str>, flags, None::<&str>)
}

/// This process's mounts. The working directory must be a /proc that shows it.
fn mounts() -> io::Result<BTreeMap<PathBuf, MsFlags>> {
    Ok(read_mounts(&fs::read("self/mountinfo")?))
}

/// Parses mount points and the flags that a remount must repeat. For stacked mounts, the last entry wins.
fn read_mounts(text: &[u8]) -> BTreeMap<PathBuf, MsFlags> {
    const FLAGS: [(&str, MsFlags); 4] = [
        ("ro", MsFlags::MS_RDONLY),
        ("nosuid", MsFlags::MS_NOSUID),
        ("nodev", MsFlags::MS_NODEV),
        ("noexec", MsFlags::MS_NOEXEC),
    ];
    let mut mounts = BTreeMap::new();
    for entry in mountinfo::parse(text) {
        let flags = FLAGS.into_iter().filter(|(name, _)| entry.has_option(name)).map(|(_, flag)| flag).collect();
        mounts.insert(entry.point, flags);
    }
    mounts
}

/// Points HOME to the attempt's directory if it is missing or read-only in the container: programs keep caches there.
pub fn settle_home(env: &mut BTreeMap<String, String>, own_dir: &Path) {
    let is_home = |dir: &String| access(dir, Access::WRITE_OK | Access::EXEC_OK).is_ok();
    if !env.get("HOME").is_some_and(is_home) {
        env.insert("HOME".into(), own_dir.display().to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_flags_are_parsed_from_mountinfo() {
        let text = b"36 35 0:31 / / rw,relatime - overlay overlay rw,lowerdir=/x\n\
                     37 36 8:1 /a /data/my\\040set ro,nosuid,nodev,noatime master:11 - ext4 /dev/sda1 rw\n\
                     38 36 0:40 / /dev/shm rw,noexec - tmpfs none rw\n\
                     39 36 0:41 / /dev/shm rw,nosuid - tmpfs none rw\n";
        let wanted = [
            ("/", MsFlags::empty()),
            ("/data/my set", MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV),
            ("/dev/shm", MsFlags::MS_NOSUID),
        ];
        assert_eq!(read_mounts(text), BTreeMap::from(wanted.map(|(point, flags)| (PathBuf::from(point), flags))));
    }

    #[test]
    fn creating_a_mount_point_is_idempotent_and_checks_the_device() {
        let dir = tempfile::tempdir().unwrap();
        let device = fs::metadata(dir.path()).unwrap().dev();
        let (place, file) = (dir.path().join("a/b"), dir.path().join("a/c"));
        assert!(make_place(&place, true, Some(device + 1)).is_err());
        for _ in 0..2 {
            make_place(&place, true, Some(device)).unwrap();
            make_place(&file, false, None).unwrap();
        }
        assert!(place.is_dir() && file.is_file());
    }

    #[test]
    fn an_account_is_looked_up_in_passwd_by_uid() {
        let accounts = "root:x:0:0:root:/root:/bin/sh\nann:x:1001:1001::/home/ann:/bin/sh\n";
        assert!(has_account(accounts, 0) && has_account(accounts, 1001) && !has_account(accounts, 1));
    }

    #[test]
    fn an_unwritable_home_is_replaced_by_a_fallback() {
        let dir = tempfile::tempdir().unwrap();
        let home = |home: &str| {
            let mut env = BTreeMap::from([("HOME".to_owned(), home.to_owned())]);
            settle_home(&mut env, Path::new("/own"));
            env.remove("HOME").unwrap()
        };
        let here = dir.path().display().to_string();
        assert_eq!((home(&here), home("/no/such/home")), (here, "/own".to_owned()));
    }
}
