//! The client commands of `ares`. They must stay portable to macOS, and depend on neither the replica nor the agent.
//!
//! `commands` has the commands by subject, and no other module imports it. A submission passes through `submit` (scripts
//! and job files), `job` (options) and `lint` (likely mistakes). `connect` calls the replicas, and `agents` the agents.

/// Shadows the standard macro, which panics if stderr is a closed pipe: messages there must not end a command.
#[macro_export]
macro_rules! eprintln {
    ($($arg:tt)*) => {{
        use std::io::Write as _;
        $crate::output::clear();
        let _ = writeln!(std::io::stderr(), $($arg)*);
    }};
}

/// Shadow the standard macros, which panic if stdout takes nothing, as on a full disk. On a terminal these
/// escape control characters.
#[macro_export]
macro_rules! println {
    ($($arg:tt)*) => {
        $crate::output::text(&format!("{}\n", format_args!($($arg)*)))
    };
}
#[macro_export]
macro_rules! print {
    ($($arg:tt)*) => {
        $crate::output::text(&std::fmt::format(format_args!($($arg)*)))
    };
}

pub mod agents;
pub mod array;
pub mod commands;
pub mod config;
pub mod connect;
pub mod exit;
pub mod global;
pub mod input;
pub mod job;
pub mod lint;
pub mod messages;
pub mod output;
pub mod partitions;
pub mod process;
pub mod requirements;
pub mod selectors;
pub mod settings;
pub mod submit;
pub mod upload;
pub mod values;
