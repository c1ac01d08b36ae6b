//! Starting a replica: options, recovery from disk, assembly, and joining the group.

pub(crate) mod assemble;
pub(crate) mod bootstrap;
pub(crate) mod options;
pub(crate) mod recovery;
