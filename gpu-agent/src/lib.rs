//! The worker agent of Ares, which runs on each GPU machine.
//!
//! `discovery` reports the machine's hardware; it owns no lease and starts no process. `agent` joins the cluster, runs
//! attempts and keeps their leases. `shim` is the small process behind each rank, which outlives the agent.
//! `fenced_files` offers jobs files and directories that refuse writes by an older attempt.

pub mod agent;
pub mod checkpoint_log;
pub mod clock;
pub mod discovery;
pub mod fenced_files;
pub mod ipc;
pub mod job;
pub mod preflight;
pub mod shim;
pub mod sys;
#[cfg(test)]
mod testing;

pub use agent::{Error, ExitReason, Options, run};
