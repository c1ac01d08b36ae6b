//! The CPU time that a process may use in all: `ulimit -t`, `cpu` in limits.conf, or `LimitCPU` of a service. What an agent
//! starts inherits its limit, and the kernel kills a process that reaches it, whatever that was doing.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub const ADVICE: &str =
    "start it with ulimit -t unlimited, or put LimitCPU=infinity into the [Service] section of its service";

/// Lifts the limit of this process, and so of all that it starts from now on, as far as it may. Returns what is left, in
/// seconds; `None` = no limit.
pub fn raise() -> Option<u64> {
    if setrlimit(Resource::Cpu, Rlimit { current: None, maximum: None }).is_ok() {
        return None;
    }
    let limit = getrlimit(Resource::Cpu);
    // With a soft limit one second lower, the kernel sends SIGXCPU, which shows the cause. SIGKILL would look like an
    // OOM kill.
    let current = limit.maximum.map(|seconds| seconds.saturating_sub(1).max(1));
    let _ = setrlimit(Resource::Cpu, Rlimit { current, ..limit });
    limit.maximum
}
