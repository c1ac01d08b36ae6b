//! Talks to the agents of a job's machines, which have its output and its files, pass on its input, and run
//! commands beside its own.

pub mod files;
pub mod input;
mod lines;
pub mod logs;
pub mod measured;
pub mod sinks;
pub mod source;
pub mod steps;
pub mod whereabouts;
