//! Submitting, running and controlling jobs.

mod bulk_operations;
mod checkpoints;
mod containers;
mod control;
mod fence;
mod intent;
pub mod interactive;
mod node_files;
mod persist;
pub mod process_environment;
mod project;
mod readiness;
mod removal;
mod results;
mod scripts;
mod services;
mod stalls;
pub mod submission_context;
mod sweeps;
mod updates;
mod uploads;
mod workflows;
