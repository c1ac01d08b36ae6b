//! Translates the options of sbatch, salloc and srun into a job.

pub mod batch_input;
pub mod command_path;
pub mod draft;
pub mod environment;
pub mod login_environment;
pub mod request;
mod resources;
mod segment;
mod size;
pub mod timing;
pub mod translation;
