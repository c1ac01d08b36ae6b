//! Commands that register, drain, reserve and remove nodes, and record the health of their GPUs.

pub(super) mod drain;
pub(super) mod fencing;
pub(super) mod gpu_drain;
pub(super) mod gpu_health;
mod missing_gpus;
pub(super) mod partition;
pub(super) mod reachability;
pub(super) mod register;
pub(super) mod remove;
pub(crate) mod rename;
pub(super) mod reservation;
