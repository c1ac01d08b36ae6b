//! Turns a child of the shim into a process of the job: its cgroups, CPUs, limits and user.

use std::fs::{File, OpenOptions};
use std::io;

use job_runtime::huge_pages;
use nix::errno::Errno;
use nix::sched::{CpuSet, sched_setaffinity};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::unistd::{Gid, Pid, Uid, geteuid, getppid, setgid, setgroups, setuid};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

use super::enter_container::Container;
use super::{cgroup_limits, cgroups, containment, keyring, process_marker};
use crate::ipc::record::{Containment, Group, Spec};
use crate::sys::{core_dumps, descriptors, oom};

/// Makes the calling child of the shim a process of the job, in its container and with no rights beyond its user's.
pub fn become_job_user(spec: &Spec, container: Option<Container>) -> io::Result<()> {
    let confinement = Confinement::new(spec, &spec.limits.groups, getppid())?;
    confinement.enter()?;
    if let Some((container, inside)) = container.zip(spec.inside.as_ref()) {
        container
            .enter(spec, inside)
            .map_err(|failed| io::Error::other(format!("{}: {}", failed.what, failed.error)))?;
        // Entering leaves the process in the node's /proc.
        std::env::set_current_dir("/")?;
    }
    confinement.drop_privileges()?;
    // No exec follows that would clear the capabilities from a user namespace. A job that runs as root keeps them.
    if !geteuid().is_root() {
        let none = CapabilitySet::empty();
        set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?;
    }
    Ok(())
}

pub struct Confinement<'a> {
    spec: &'a Spec,
    /// The parent of the process, with which it must die.
    shim: Pid,
    cgroup: Option<File>,
    /// The files that the process writes to join its resource cgroups.
    limits: Vec<File>,
    cpus: Option<CpuSet>,
    groups: Vec<Gid>,
}

impl<'a> Confinement<'a> {
    /// `held`: the rank's resource cgroups.
    pub fn new(spec: &'a Spec, held: &[Group], shim: Pid) -> io::Result<Self> {
        let cgroup = open_cgroup(spec)?;
        let limits = cgroup_limits::files_to_enter(held);
        Ok(Self { spec, shim, cgroup, limits, cpus: cpu_set(&spec.cpus), groups: groups(spec) })
    }

    /// Performs the setup that needs the agent's privileges.
    pub fn enter(&self) -> nix::Result<()> {
        if let Some(procs) = &self.cgroup {
            rustix::io::write(procs, b"0").map_err(errno)?;
        }
        for procs in &self.limits {
            let entered = rustix::io::write(procs, b"0").map_err(errno);
            if self.spec.limits.must_close {
                entered?;
            }
        }
        if !matches!(self.spec.containment, Containment::PidNamespace { .. }) {
            process_marker::mark(&self.spec.env, self.spec.agent);
        }
        if let Some(cpus) = &self.cpus {
            // Fails where it is not permitted, or the cpuset lacks these CPUs: the rank then runs unpinned.
            let _ = sched_setaffinity(Pid::from_raw(0), cpus);
        }
        descriptors::set(self.spec.files);
        core_dumps::disable();
        oom::unprotect();
        huge_pages::allow();
        Ok(())
    }

    /// Switches to the rank's user.
    pub fn drop_privileges(&self) -> nix::Result<()> {
        let has_own_keyring = keyring::is_per_rank();
        if let Some(user) = &self.spec.user {
            setgroups(&self.groups)?;
            setgid(Gid::from_raw(user.gid))?;
            setuid(Uid::from_raw(user.uid))?;
        }
        if has_own_keyring {
            keyring::link_user_keyring();
        }
        clear_inheritable_capabilities().map_err(errno)?;
        if !containment::is_init(self.shim) {
            prctl::set_pdeathsig(Signal::SIGKILL)?;
            if getppid() != self.shim {
                // The shim died before the death signal was set.
                return Err(Errno::ESRCH);
            }
        }
        Ok(())
    }
}

/// Inheritable capabilities survive setuid and exec. Clearing them also clears the ambient set.
fn clear_inheritable_capabilities() -> rustix::io::Result<()> {
    let own = capabilities(None)?;
    if own.inheritable.is_empty() {
        return Ok(());
    }
    set_capabilities(None, CapabilitySets { inheritable: CapabilitySet::empty(), ..own })
}

/// Opens the cgroup (v2) outside of which the rank must not run.
fn open_cgroup(spec: &Spec) -> io::Result<Option<File>> {
    let path = match (&spec.containment, &spec.limits.freezer) {
        (Containment::Cgroup(path), _) => path,
        (_, Some(path)) if spec.limits.is_marked => {
            cgroups::create(path)?;
            path
        }
        _ => return Ok(None),
    };
    OpenOptions::new().write(true).open(path.join("cgroup.procs")).map(Some)
}

fn cpu_set(cpus: &[u32]) -> Option<CpuSet> {
    let mut set = CpuSet::new();
    let known = cpus.iter().filter(|cpu| set.set(**cpu as usize).is_ok()).count();
    (known > 0).then_some(set)
}

fn groups(spec: &Spec) -> Vec<Gid> {
    spec.user.iter().flat_map(|user| &user.groups).map(|gid| Gid::from_raw(*gid)).collect()
}

pub(crate) fn errno(error: rustix::io::Errno) -> Errno {
    Errno::from_raw(error.raw_os_error())
}
