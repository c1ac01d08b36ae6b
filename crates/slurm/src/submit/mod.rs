//! Translates the options of sbatch, salloc and srun into a job.

pub mod environment;
mod exclusive;
pub mod request;
mod size;
