//! Job steps: the allocation that they run in, and the layout and launch of their tasks.

pub mod allocation;
pub mod distribution;
pub mod environment;
pub mod gpu_binding;
pub mod inheritance;
pub mod job_variables;
pub mod layout;
pub mod locks;
pub mod signal;
mod supervision;
pub mod tasks;
