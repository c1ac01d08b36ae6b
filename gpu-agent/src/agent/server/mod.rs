//! The agent's own gRPC server: job logs, standard input, artifacts, steps, forwarded ports and live resource usage.

mod admission;
mod artifacts;
pub mod authorization;
pub mod drain;
mod job_ports;
pub mod live_usage;
pub mod logs;
pub mod port_cache;
pub mod rank_changes;
mod rank_report;
pub mod readiness_probe;
pub mod revocations;
mod srun_steps;
pub mod stdin;
mod steps;
mod trees;
