//! The size of core dumps: `ulimit -c`, or `LimitCORE` of a service, which is unlimited by default. The kernel writes all memory of
//! a process that crashed, often into the directory of its job, and frees its GPUs only then. So a job begins without dumps, and
//! `ulimit -c unlimited` in it brings them back.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Sets the calling process's soft core size limit to 0.
pub fn disable() {
    let limit = getrlimit(Resource::Core);
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), ..limit });
}
