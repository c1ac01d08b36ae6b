//! Slurm's commands (sbatch, srun, squeue and others) on top of the `client` crate. `ares` acts as one of them when it is
//! called through a link of that name.

// The client's print macros replace the standard ones, which escape nothing.
#![deny(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
extern crate client;

mod commands;
mod container;
mod error;
mod format;
mod frames;
#[cfg(test)]
mod fuzz_tests;
mod mpi;
mod node_process;
mod options;
mod query;
mod stepd;
mod steps;
mod submit;
mod sync;

pub use commands::{Args as LinksArgs, main, run as create_links, script_job};
