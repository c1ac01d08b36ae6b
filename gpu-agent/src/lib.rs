//! The worker agent of Ares, which runs on each GPU node.
//!
//! `discovery` reports the node's hardware; it owns no lease and starts no process. `agent` joins the cluster, runs
//! attempts and keeps their leases. `shim` is the small process behind each rank, which outlives the agent.
//! `worker` is the short-lived process that handles a job's files with the job's uid.
//! What the agent shares with the commands that run inside jobs is in the `job-runtime` crate.
//!
//! The shim never imports the agent. What both use is in `ipc`, `job`, `preflight` and `sys`, which import neither.

pub mod agent;
pub mod clock;
pub mod discovery;
pub mod ipc;
pub mod job;
pub mod preflight;
pub mod shim;
pub mod sys;
#[cfg(test)]
mod testing;
pub mod worker;

pub use agent::{Error, ExitReason, Options, run};
