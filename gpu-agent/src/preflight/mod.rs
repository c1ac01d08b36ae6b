//! Checks, as the job's user, that this node has the job's directory, environment and program.

pub(crate) mod fs_probe;
pub(crate) mod helper;
pub(crate) mod mounts;
pub mod requirements;
