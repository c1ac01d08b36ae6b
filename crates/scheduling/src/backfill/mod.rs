//! Plans future starts for blocked jobs and reserves resources for them, so that later jobs start only where they cause
//! no delay.

mod cap_reservations;
pub(crate) mod earliest_start;
pub(crate) mod gpu_availability;
pub(crate) mod guarantee_headroom;
pub(crate) mod guaranteed_demand;
pub(crate) mod held_starts;
mod owned_nodes;
mod requeued_jobs;
pub(crate) mod reserve;
pub(crate) mod starvation;
