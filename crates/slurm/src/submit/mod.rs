//! Translates the options of sbatch, salloc and srun into a job.

mod exclusive;
pub mod request;
