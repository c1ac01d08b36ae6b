//! Parses the command lines of Slurm's commands.

pub mod getopt;
pub mod help;
mod precedence;
pub mod submit_options;
