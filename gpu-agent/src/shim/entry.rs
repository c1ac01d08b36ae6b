//! The first steps of a rank's process: its session, files, groups, limits and rights. They allocate no memory and take no lock, so
//! the process may still share the memory of its shim.

use std::ffi::CString;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;

use nix::errno::Errno;
use nix::libc;
use nix::sched::{CpuSet, sched_setaffinity};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{Pid, getppid, setsid};
use rustix::process::{Gid, Uid, chdir, ioctl_tiocsctty};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};

use super::record::{Containment, Spec};
use super::{contain, core_dumps, descriptors, marked, memory};

/// The command's ends of what it reads and writes.
pub struct Ends {
    pub input: Option<OwnedFd>,
    pub output: OwnedFd,
    /// `None` = they go to the output.
    pub errors: Option<OwnedFd>,
    /// The output is a terminal, which becomes the command's own.
    pub is_terminal: bool,
    /// The way to the shim for files of the user that take the output.
    pub files: Option<OwnedFd>,
}

/// Made in the shim, and carried out by the new process.
pub(super) struct Entry<'a> {
    spec: &'a Spec,
    shim: Pid,
    cgroup: Option<File>,
    /// The files by which it enters the groups that hold it to its limits.
    limits: &'a [File],
    cpus: Option<CpuSet>,
    groups: Vec<Gid>,
    /// The attempt's own directory, if the command may start there.
    own_dir: Option<CString>,
    signals: Signals,
}

impl<'a> Entry<'a> {
    /// An error is one of the control group that contains the rank.
    pub(super) fn new(spec: &'a Spec, limits: &'a [File], signals: Signals) -> io::Result<Self> {
        let cgroup = match &spec.containment {
            Containment::Cgroup(path) => Some(OpenOptions::new().write(true).open(path.join("cgroup.procs"))?),
            _ => None,
        };
        let groups = spec.user.iter().flat_map(|user| &user.groups).map(|gid| Gid::from_raw_unchecked(*gid)).collect();
        let own_dir = if spec.own_cwd { Some(&spec.cwd) } else { (spec.cwd_inode != 0).then_some(&spec.own_dir) };
        let own_dir = own_dir.map(|dir| CString::new(dir.as_os_str().as_bytes()).unwrap_or_default());
        Ok(Self { spec, shim: Pid::this(), cgroup, limits, cpus: cpu_set(&spec.cpus), groups, own_dir, signals })
    }

    /// Does what needs the rights of the agent.
    pub(super) fn prepare(&self, ends: &Ends) -> nix::Result<()> {
        setsid()?;
        self.signals.reset();
        SigSet::empty().thread_set_mask()?;
        let Ends { input, output, errors, is_terminal, files: _ } = ends;
        if *is_terminal {
            ioctl_tiocsctty(output).map_err(errno)?;
        }
        if let Some(input) = input.as_ref().or(is_terminal.then_some(output)) {
            rustix::stdio::dup2_stdin(input).map_err(errno)?;
        }
        rustix::stdio::dup2_stdout(output).map_err(errno)?;
        rustix::stdio::dup2_stderr(errors.as_ref().unwrap_or(output)).map_err(errno)?;
        if let Some(procs) = &self.cgroup {
            rustix::io::write(procs, b"0").map_err(errno)?;
        }
        for procs in self.limits {
            let entered = rustix::io::write(procs, b"0").map_err(errno);
            if self.spec.limits.must_close {
                entered?;
            }
        }
        if !matches!(self.spec.containment, Containment::PidNamespace { .. }) {
            marked::mark(&self.spec.env);
        }
        if let Some(cpus) = &self.cpus {
            // Fails where it is not permitted, or the cpuset lacks these CPUs: the rank then runs unpinned.
            let _ = sched_setaffinity(Pid::from_raw(0), cpus);
        }
        descriptors::set(self.spec.files);
        core_dumps::leave_out();
        memory::spare_no_more();
        self.own_dir.as_deref().map_or(Ok(()), chdir).map_err(errno)
    }

    /// Takes on the rights of the rank's user. By the kernel's own calls: the C library would tell the threads of the shim.
    pub(super) fn take_rights(&self) -> nix::Result<()> {
        if let Some(user) = &self.spec.user {
            set_thread_groups(&self.groups).map_err(errno)?;
            set_thread_gid(Gid::from_raw_unchecked(user.gid)).map_err(errno)?;
            set_thread_uid(Uid::from_raw_unchecked(user.uid)).map_err(errno)?;
        }
        if !contain::is_init(self.shim) {
            prctl::set_pdeathsig(Signal::SIGKILL)?;
            if getppid() != self.shim {
                // The shim died before the death signal was set.
                return Err(Errno::ESRCH);
            }
        }
        Ok(())
    }
}

/// Signals whose action may not be the default, a bit for each. One that is ignored stays so across an exec, and a shell script can't even
/// `trap` it. What starts an agent may leave any ignored. All goes by the kernel's own call, since the C library refuses for the two
/// that it keeps for itself, and ignores them in what it spawns.
#[derive(Clone, Copy)]
pub(super) struct Signals(u128);

impl Signals {
    pub(super) const ALL: Self = Self(u128::MAX);
    /// The kernel's `sigaction` for the default, in any order of its fields.
    const DEFAULT: [u64; 4] = [0; 4];

    /// Those of this process, and the one that a shim ignores once it writes a log.
    pub(super) fn of_shim() -> Self {
        let is_changed = |number: &i32| {
            let mut action = [0; 4];
            // SAFETY: the kernel writes one action, for which there is room.
            let asked = unsafe {
                libc::syscall(libc::SYS_rt_sigaction, *number, 0usize, action.as_mut_ptr(), size_of::<u64>())
            };
            asked != 0 || action != Self::DEFAULT
        };
        Self((1..=libc::SIGRTMAX()).filter(is_changed).chain([libc::SIGXFSZ]).fold(0, |all, number| all | 1 << number))
    }

    fn reset(self) {
        for number in (1..=libc::SIGRTMAX()).filter(|number| self.0 >> number & 1 == 1) {
            // SAFETY: the kernel only reads the action, which runs no code of this program. It refuses SIGKILL and SIGSTOP.
            unsafe { libc::syscall(libc::SYS_rt_sigaction, number, Self::DEFAULT.as_ptr(), 0usize, size_of::<u64>()) };
        }
    }
}

pub(super) fn errno(error: rustix::io::Errno) -> Errno {
    Errno::from_raw(error.raw_os_error())
}

fn cpu_set(cpus: &[u32]) -> Option<CpuSet> {
    let mut set = CpuSet::new();
    let known = cpus.iter().filter(|cpu| set.set(**cpu as usize).is_ok()).count();
    (known > 0).then_some(set)
}
