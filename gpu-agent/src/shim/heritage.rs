//! What a rank inherits from its shim, and what another process can change from outside: `renice`, `prlimit`, `ionice`, `chrt`, `taskset`.

use nix::libc;
use nix::sched::{CpuSet, sched_getaffinity};
use nix::sys::prctl::get_timerslack;
use nix::unistd::Pid;
use rustix::process::{Resource, Rlimit, getrlimit};

use crate::kernel_text;

const LIMITS: [Resource; 16] = [
    Resource::As,
    Resource::Core,
    Resource::Cpu,
    Resource::Data,
    Resource::Fsize,
    Resource::Locks,
    Resource::Memlock,
    Resource::Msgqueue,
    Resource::Nice,
    Resource::Nofile,
    Resource::Nproc,
    Resource::Rss,
    Resource::Rtprio,
    Resource::Rttime,
    Resource::Sigpending,
    Resource::Stack,
];
const FILES: [&str; 3] = ["/proc/self/oom_score_adj", "/proc/self/cgroup", "/proc/self/coredump_filter"];
/// `IOPRIO_WHO_PROCESS`.
const OF_PROCESS: libc::c_int = 1;

/// Good for a comparison alone. What the kernel does not tell counts as unchanged.
#[derive(PartialEq)]
pub(super) struct Heritage {
    limits: [Rlimit; LIMITS.len()],
    /// The kernel's `sched_attr`: policy, nice value and priority.
    scheduling: [u64; 6],
    disk_priority: libc::c_long,
    cpus: Option<CpuSet>,
    timer_slack: Option<libc::c_int>,
    files: [Option<String>; FILES.len()],
}

impl Heritage {
    pub(super) fn now() -> Self {
        let mut scheduling = [0; 6];
        // SAFETY: the first call writes at most as many bytes as it is told, and the second one takes no memory.
        let disk_priority = unsafe {
            libc::syscall(libc::SYS_sched_getattr, 0, scheduling.as_mut_ptr(), size_of_val(&scheduling), 0);
            libc::syscall(libc::SYS_ioprio_get, OF_PROCESS, 0)
        };
        Self {
            limits: LIMITS.map(getrlimit),
            scheduling,
            disk_priority,
            cpus: sched_getaffinity(Pid::from_raw(0)).ok(),
            timer_slack: get_timerslack().ok(),
            files: FILES.map(|file| kernel_text::read(file).ok()),
        }
    }
}
