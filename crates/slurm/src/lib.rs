//! Slurm's commands (sbatch, srun, squeue and others) on top of the `client` crate. `ares` acts as one of them when it is
//! called through a link of that name.

// Replaces the standard print macros.
#[macro_use]
extern crate client;

mod commands;
mod container;
mod error;
mod format;
mod mpi;
mod options;
mod query;
mod stepd;
mod steps;
mod submit;

pub use commands::{Args as LinksArgs, main, run as create_links};
