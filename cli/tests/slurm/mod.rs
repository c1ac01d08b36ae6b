//! The Slurm-compatible commands.

pub mod commands;
mod srun;
