//! The life cycle of a job: task states, leases, retries, preemption, arrays and gang layout.

pub mod array;
mod attachments;
pub mod blame;
mod clock_skew;
pub mod gang_layout;
mod grace;
pub mod idle;
pub(crate) mod lease;
pub mod mail;
pub mod node_exclusion;
mod notes;
pub mod preemption;
mod priority_cap;
mod repeated_faults;
pub(crate) mod retry;
pub mod runtime_estimate;
pub mod servers;
mod stall;
mod time_slicing;
pub(crate) mod transition;
pub mod view;

pub use lease::MAX_ATTEMPT_ROWS;
