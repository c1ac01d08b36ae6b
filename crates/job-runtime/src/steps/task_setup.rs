//! Variables by which the Slurm commands ask a node to set up a process. The shim applies and removes them.

use rustix::process::Resource;

/// The GPUs that a step sees without locking them, as positions in the rank's list, such as `0,1`. Empty = none.
pub const SHARED_GPUS: &str = "ARES_SHARED_GPUS";
/// Soft resource limits, such as `NOFILE=900,STACK=unlimited`.
pub const LIMITS: &str = "ARES_SOFT_LIMITS";
/// The job's variables that a step must not inherit, separated by commas.
pub const UNSET: &str = "ARES_UNSET";
/// The step's TMPDIR, if that directory exists on the node or can be created.
pub const TMPDIR: &str = "ARES_STEP_TMPDIR";
/// `ARES_OVERRIDE_NAME` sets `NAME` after Ares has set its own variables. `${OTHER}` in the value is expanded.
pub const OVERRIDE_PREFIX: &str = "ARES_OVERRIDE_";

/// The limits that can be propagated, by Slurm's names.
pub const RESOURCES: [(&str, Resource); 9] = [
    ("AS", Resource::As),
    ("CORE", Resource::Core),
    ("CPU", Resource::Cpu),
    ("DATA", Resource::Data),
    ("FSIZE", Resource::Fsize),
    ("MEMLOCK", Resource::Memlock),
    ("NOFILE", Resource::Nofile),
    ("NPROC", Resource::Nproc),
    ("STACK", Resource::Stack),
];

/// Whether the value of an override refers to other variables, and so can differ between nodes.
pub fn is_template(value: &str) -> bool {
    value.contains("${")
}
