//! Runs a workload through the product's own scheduler in virtual time: `scheduling::plan` decides, and `State::apply`
//! validates and records each decision. No scheduling rule is implemented here.
//!
//! `workload` is the input, `cluster` stands in for the leader and the agents, and `driver` is the event loop.
//! `from_trace` converts a job trace; `crate::slurm` converts an accounting log.

pub mod cluster;
pub mod driver;
pub mod fill;
pub mod from_trace;
#[cfg(test)]
mod tests;
pub mod workload;
