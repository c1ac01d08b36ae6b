//! The agent service, node health, and node liveness as the API reports it.

mod agents;
mod checkpoints;
mod disks;
mod elections;
pub mod health;
pub(super) mod idle_gpus;
mod job_xids;
pub(super) mod leader_view;
mod reconcile;
mod relay;
pub(crate) mod status;
