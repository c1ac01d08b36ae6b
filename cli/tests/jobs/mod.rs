//! Submitting, running and controlling jobs.

mod bulk_operations;
mod captures;
mod checkpoints;
mod children;
mod containers;
mod control;
mod fence;
mod intent;
pub mod interactive;
mod kept_files;
mod node_files;
mod persist;
pub mod process_environment;
mod project;
mod readiness;
mod removal;
mod results;
mod retention;
mod scripts;
mod services;
mod shared_inputs;
mod stalls;
pub mod submission_context;
mod sweeps;
mod updates;
mod uploads;
mod workflows;
