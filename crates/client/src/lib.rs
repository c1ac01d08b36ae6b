//! The client commands of `ares`. They must stay portable to macOS, and depend on neither the replica nor the agent.
//!
//! `commands` has the commands by subject, and no other module imports it. A submission passes through `job_sources` (scripts
//! and job files), `job` (options) and `lint` (likely mistakes). `connect` calls the replicas, and `agents` the agents.

// The standard macros escape nothing, and panic on a closed pipe or a full disk.
#![deny(clippy::print_stdout, clippy::print_stderr)]

/// Shadows the standard macro. Prints exactly one line: see [`output`].
#[macro_export]
macro_rules! println {
    () => {
        $crate::output::line("")
    };
    ($($arg:tt)+) => {
        $crate::output::line(&std::fmt::format(format_args!($($arg)+)))
    };
}

/// Like `println!`, for stderr.
#[macro_export]
macro_rules! eprintln {
    ($($arg:tt)+) => {
        $crate::output::message(&std::fmt::format(format_args!($($arg)+)))
    };
}

pub mod agents;
pub mod array;
pub mod commands;
pub mod config;
pub mod connect;
pub mod exit;
pub mod global;
pub mod job;
pub mod job_sources;
pub mod lint;
pub mod messages;
pub mod output;
pub mod partitions;
pub mod process;
pub mod requirements;
pub mod selectors;
pub mod settings;
pub mod upload;
pub mod user_text;
pub mod values;
