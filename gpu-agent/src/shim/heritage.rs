//! What a rank inherits from its shim, and what another process can change from outside: `renice`, `prlimit`, `ionice`, `chrt`, `taskset`.

use std::fs::File;
use std::os::unix::fs::FileExt;

use nix::libc;
use nix::sched::{CpuSet, sched_getaffinity};
use nix::sys::prctl::get_timerslack;
use nix::unistd::Pid;
use rustix::process::{Resource, Rlimit, getrlimit};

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

/// Bytes of each that are compared.
const FILE_BYTES: usize = 4 << 10;

/// That of this process when it was made.
pub(super) struct Heritage {
    files: [Option<File>; FILES.len()],
    first: Values,
}

impl Heritage {
    pub(super) fn now() -> Self {
        let files = FILES.map(|path| File::open(path).ok());
        Self { first: Values::now(&files), files }
    }

    pub(super) fn has_changed(&self) -> bool {
        Values::now(&self.files) != self.first
    }
}

/// Good for a comparison alone. What the kernel does not tell counts as unchanged.
#[derive(PartialEq)]
struct Values {
    limits: [Rlimit; LIMITS.len()],
    /// The kernel's `sched_attr`: policy, nice value and priority.
    scheduling: [u64; 6],
    disk_priority: libc::c_long,
    cpus: Option<CpuSet>,
    timer_slack: Option<libc::c_int>,
    files: [Option<Vec<u8>>; FILES.len()],
}

impl Values {
    fn now(files: &[Option<File>; FILES.len()]) -> Self {
        let mut text = [0; FILE_BYTES];
        let read =
            |file: &Option<File>| file.as_ref()?.read_at(&mut text, 0).ok().map(|length| text[..length].to_vec());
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
            files: files.each_ref().map(read),
        }
    }
}
