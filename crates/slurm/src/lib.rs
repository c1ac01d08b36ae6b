//! Slurm's commands (sbatch, srun, squeue and others) on top of the `client` crate. `ares` acts as one of them when it is
//! called through a link of that name.

// Replaces the standard print macros.
#[macro_use]
extern crate client;

/// Writes each line in one call, because srun shares standard error with its daemons and tasks.
macro_rules! eprintln {
    ($($arg:tt)*) => {{
        ::client::output::clear();
        let mut line = std::fmt::format(format_args!($($arg)*));
        line.push('\n');
        let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
    }};
}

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
