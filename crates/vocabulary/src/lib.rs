//! Codes, causes and text formats that servers and clients share. This crate has no dependencies, so clients do not
//! rebuild when the state machine or the scheduler changes.

#![forbid(unsafe_code)]

pub mod array;
mod cause;
pub mod checkpoint;
pub mod enforcement;
pub mod grace;
pub mod hostlist;
pub mod lease;
pub mod log_event;
pub mod log_notice;
pub mod members;
pub mod pending;
pub mod release;
pub mod removal;
pub mod rules;
pub mod site;
mod state;
pub mod text;

pub use cause::{Cause, Metadata};
pub use state::{GpuHealth, JobState, NodeState, Verdict};
