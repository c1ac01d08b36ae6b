//! Commands that manage partner clusters and the jobs lent to them or hosted for them.

pub(super) mod host;
pub(super) mod job_policy;
pub(super) mod lend;
mod mirror;
pub(super) mod partners;
