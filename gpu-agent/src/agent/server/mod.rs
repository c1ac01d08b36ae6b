//! The agent's own gRPC server: job logs, standard input, artifacts, steps and live resource usage.

mod artifacts;
pub mod authorization;
pub mod live_usage;
pub mod logs;
mod pipe_readers;
pub mod stdin;
mod steps;
