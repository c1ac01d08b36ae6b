//! The table of an array's tasks, for `ares show --tasks`, the HTTP API and the dashboard.
//!
//! `read` fetches the end of each task's output from its agent with the caller's permit for the logs, and stores nothing.
//! `values` finds the named values in items and lines, and `columns` arranges and sorts them.

mod columns;
mod python;
mod read;
mod values;

pub use columns::{Column, Field, Order, columns};
pub use read::read;
