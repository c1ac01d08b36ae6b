//! Which nodes and resources a job may use. `apply` enforces these rules and the planner follows them.

mod capacity;
pub mod cpu_job_share;
pub mod fit;
pub mod gpu_memory;
mod gpu_share;
pub mod license;
pub mod network_domain;
pub mod ownership;
pub mod partition_access;
pub(crate) mod prerequisites;
mod probation;
pub mod reservation;
pub mod selector;
pub mod status;
