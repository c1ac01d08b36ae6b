//! Talks to the agents of a job's machines, which have its output and its files, pass on its input, and run
//! commands beside its own.

pub(crate) mod files;
pub mod forward;
pub(crate) mod input;
pub(crate) mod log_end;
pub(crate) mod log_stream;
pub(crate) mod logs;
pub(crate) mod output_files;
pub(crate) mod output_location;
mod printer;
pub mod signal;
pub mod source;
pub mod srun_steps;
pub mod step_access;
pub mod step_requests;
pub(crate) mod step_tasks;
pub mod steps;
pub mod usage;
