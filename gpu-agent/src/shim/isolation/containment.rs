//! Containment: holds a rank's processes together so that all of them can be killed. It is entered, killed and probed
//! here.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getegid, geteuid};

use super::enter_container::Container;
use super::process_marker::kill_marked;
use super::remains::{Remains, kill_each};
use super::{cgroup_limits, cgroups, work_mount};
use crate::ipc::record::{self, Containment, Spec, is_gone};
use crate::sys::hidepid;
use crate::sys::processes::{self, children, descendants};

/// How many times in a row to look for new descendants.
const MAX_SCANS: usize = 100;
/// How long to wait for newly forked processes to exec before classifying them.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(500);

/// Call this before forking the supervisor, which becomes init of the new namespace.
pub fn unshare_namespaces(containment: &Containment, container: Option<&Container>) -> io::Result<()> {
    let has_user_namespace = container.map_or(Ok(false), Container::enter_user_namespace)?;
    match containment {
        Containment::PidNamespace { user_namespace } => {
            let needs_one = *user_namespace && !has_user_namespace;
            let (uid, gid) = (geteuid(), getegid());
            let mut flags = CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWNS;
            if needs_one {
                flags |= CloneFlags::CLONE_NEWUSER;
            }
            unshare(flags).map_err(|errno| no_namespace(errno, setting))?;
            if needs_one {
                fs::write("/proc/self/setgroups", "deny")?;
                fs::write("/proc/self/uid_map", format!("{uid} {uid} 1"))?;
                fs::write("/proc/self/gid_map", format!("{gid} {gid} 1"))?;
            }
            Ok(())
        }
        Containment::Cgroup(path) => cgroups::create(path),
        Containment::Weak => Ok(()),
    }
}

/// The rest of [`unshare_namespaces`], for a process that is init of a new PID namespace already.
pub fn own_mounts() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS).map_err(|errno| no_namespace(errno, setting))
}

/// The sysctl settings that can forbid namespaces.
const SETTINGS: [&str; 5] = [
    "user.max_pid_namespaces",
    "user.max_mnt_namespaces",
    "user.max_user_namespaces",
    "kernel.unprivileged_userns_clone",
    "kernel.apparmor_restrict_unprivileged_userns",
];

fn setting(name: &str) -> Option<u64> {
    fs::read_to_string(Path::new("/proc/sys").join(name.replace('.', "/"))).ok()?.trim().parse().ok()
}

/// Names the setting that forbids namespaces: the kernel's "No space left on device" suggests a full disk.
fn no_namespace(errno: Errno, setting: impl Fn(&str) -> Option<u64>) -> io::Error {
    let is_limit = matches!(errno, Errno::ENOSPC | Errno::EUSERS);
    let forbids = |name: &&str| match name.strip_prefix("user.") {
        Some(_) => is_limit && setting(name) == Some(0),
        None => !is_limit && setting(name) == Some(u64::from(name.contains("restrict"))),
    };
    let why = match SETTINGS.iter().find(|name| forbids(name)) {
        Some(name) => format!("sysctl {name} is {}", setting(name).unwrap_or_default()),
        None if is_limit => {
            "a limit of user.max_pid_namespaces, max_mnt_namespaces or max_user_namespaces is reached".into()
        }
        None => errno.desc().to_owned(),
    };
    io::Error::other(format!("this node cannot create PID namespaces for jobs: {why}"))
}

/// Makes the supervisor adopt orphans, and mounts a /proc for its namespace, and the job's files. Call it before the rank
/// starts. In a shared namespace, init has already mounted both. A probe has no `spec`.
pub fn init_supervisor(containment: &Containment, spec: Option<&Spec>) -> io::Result<()> {
    match containment {
        Containment::PidNamespace { .. } if is_init(Pid::this()) => {
            let none: Option<&str> = None;
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
            let plain = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
            mount(Some("proc"), "/proc", Some("proc"), plain, none)?;
            spec.map_or(Ok(()), work_mount::attach)?;
        }
        _ => prctl::set_child_subreaper(true)?,
    }
    Ok(())
}

/// Whether this process is init of its namespace: the kernel then kills everything in the namespace when it dies.
pub fn is_init(pid: Pid) -> bool {
    pid.as_raw() == 1
}

/// Sends SIGKILL to every process of the rank that can be found. The caller repeats this until no child is left.
/// Returns a PID that it lacks permission to kill, except in a PID namespace, whose PIDs mean nothing to the agent.
pub fn kill_all(containment: &Containment, group: Option<Pid>) -> Option<i32> {
    let me = Pid::this();
    let everything = Pid::from_raw(-1);
    let in_namespace = matches!(containment, Containment::PidNamespace { .. });
    if in_namespace && is_init(me) {
        // -1 means every other process in the namespace, and none outside it.
        let _ = kill(everything, Signal::SIGKILL);
        return None;
    }
    if let Containment::Cgroup(path) = containment {
        let _ = fs::write(path.join("cgroup.kill"), "1");
    }
    if let Some(group) = group {
        let _ = killpg(group, Signal::SIGKILL);
    }
    // Processes may be started during the search, so it is repeated until it finds none.
    let mut known = BTreeSet::new();
    let mut spared = None;
    for _ in 0..MAX_SCANS {
        // A process hidden by `hidepid` still appears in the children list once its ancestors are dead.
        let found = descendants(me.as_raw()).into_iter().chain(children(Path::new(record::PROC), me.as_raw()));
        let fresh: Vec<i32> = found.filter(|pid| known.insert(*pid)).collect();
        if fresh.is_empty() {
            return spared.filter(|_| !in_namespace);
        }
        spared = spared.or(kill_each(&fresh));
    }
    if in_namespace {
        // The rank starts processes faster than they are found: kill the attempt's other ranks with it.
        let _ = kill(everything, Signal::SIGKILL);
    }
    spared.filter(|_| !in_namespace)
}

/// Removes the control group; call it after the last process is gone.
pub fn remove_cgroup(containment: &Containment) {
    if let Containment::Cgroup(path) = containment {
        cgroups::remove(path);
    }
}

/// Whether a control group and all groups below it are empty. `cgroup.procs` does not list the processes of groups
/// below.
fn is_empty_group(path: &Path) -> io::Result<bool> {
    match fs::read_to_string(path.join("cgroup.events")) {
        Ok(events) => Ok(events.lines().any(|line| line == "populated 0")),
        Err(error) if is_gone(&error) => Ok(true),
        Err(error) => Err(error),
    }
}

/// A process that outlives its rank's command.
#[derive(Debug, PartialEq, Eq)]
pub struct LeftoverProcess {
    pub pid: i32,
    pub name: String,
    /// Whether stdin is a pipe, as for `tee` in `exec > >(tee log)`. Such a process exits after draining it.
    pub reads_pipe: bool,
}

/// The descendants of this process that are alive. Python's own helpers are left out: they end with their program, a
/// moment later.
pub fn leftover_processes() -> Vec<LeftoverProcess> {
    const HELPERS: [&str; 2] = ["resource_tracker", "forkserver"];
    let look = |pid: i32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let line = String::from_utf8_lossy(&line);
        let name = processes::stat(pid).ok()?.comm;
        let reads_pipe = processes::stdin_pipe(pid).is_some();
        // A zombie has no command line, and a process within an exec has none yet.
        let is_left = (reads_pipe || !line.is_empty()) && !HELPERS.iter().any(|helper| line.contains(helper));
        is_left.then_some(LeftoverProcess { pid, name, reads_pipe })
    };
    let began = Instant::now();
    loop {
        let all = descendants(Pid::this().as_raw());
        if began.elapsed() >= SETTLE_TIMEOUT || !all.iter().any(|pid| is_newborn(*pid)) {
            return all.into_iter().filter_map(look).collect();
        }
        std::thread::sleep((began.elapsed() / 4).max(Duration::from_millis(1)));
    }
}

/// Whether the process is an active fork that has barely run, and so may not have redirected stdin or called exec.
fn is_newborn(pid: i32) -> bool {
    processes::stat(pid)
        .is_ok_and(|stat| processes::is_fork(&stat) && matches!(stat.state, 'R' | 'D') && stat.utime + stat.stime < 2)
}

/// Kills the remaining processes of a rank whose shim is gone, and those of its attempt. If a complete scan finds none,
/// removes the rank's resource cgroups and returns `Ok`.
pub fn sweep(containment: &Containment, rank_dir: &Path) -> Result<(), Remains> {
    kill_left(containment, rank_dir)?;
    cgroup_limits::remove_cgroups(&record::groups(rank_dir));
    Ok(())
}

/// In a PID namespace the kernel kills everything once init is dead.
fn kill_left(containment: &Containment, rank_dir: &Path) -> Result<(), Remains> {
    let attempt = rank_dir.parent().unwrap_or(rank_dir);
    match containment {
        Containment::PidNamespace { .. } => match record::Pid::read_as(attempt, record::INIT) {
            Ok(init) => init.kill().then_some(()).ok_or(Remains::Killed(init.number)),
            // No shared init: each rank's shim was init of its own namespace.
            Err(error) if is_gone(&error) => Ok(()),
            Err(_) => kill_marked(attempt),
        },
        Containment::Cgroup(path) => {
            let empty = is_empty_group(path).unwrap_or(false);
            if empty {
                remove_cgroup(containment);
            } else {
                let _ = fs::write(path.join("cgroup.kill"), "1");
            }
            // Login sessions, systemd and container runtimes move processes into groups of their own.
            kill_marked(attempt)?;
            if empty { has_seen_all(rank_dir) } else { Err(Remains::Unknown) }
        }
        Containment::Weak => kill_marked(attempt).and_then(|()| has_seen_all(rank_dir)),
    }
}

/// Checks that an empty scan could see all processes. Success is recorded on disk, because every agent restart scans
/// again, and /proc may hide processes by then.
fn has_seen_all(rank_dir: &Path) -> Result<(), Remains> {
    let note = rank_dir.join(record::SWEPT);
    if note.exists() {
        return Ok(());
    }
    if hidepid::hides_processes() {
        return Err(Remains::Hidden);
    }
    // `hidepid` may have been turned off during the previous scan.
    kill_marked(rank_dir.parent().unwrap_or(rank_dir))?;
    let _ = fs::write(note, "");
    Ok(())
}

/// Whether this process may make groups (v2) below this one, and kill them as a whole.
pub fn may_kill_in(base: &Path) -> bool {
    let probe = base.join(format!("ares-probe-{}", std::process::id()));
    let usable = fs::create_dir(&probe).is_ok() && probe.join("cgroup.kill").exists();
    cgroups::remove(&probe);
    usable
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_creation_error_names_the_responsible_sysctl() {
        let why = |errno, zero: &str| {
            let setting = |name: &str| Some(if name == zero { 0 } else { 1 }).filter(|_| !name.contains("restrict"));
            no_namespace(errno, setting).to_string()
        };
        assert!(why(Errno::ENOSPC, "user.max_pid_namespaces").ends_with("sysctl user.max_pid_namespaces is 0"));
        assert!(why(Errno::ENOSPC, "").contains("is reached"), "that of a namespace above");
        assert!(why(Errno::EPERM, "kernel.unprivileged_userns_clone").ends_with("userns_clone is 0"));
        assert!(why(Errno::EPERM, "user.max_pid_namespaces").ends_with("Operation not permitted"));
    }
}
