//! The answers that take more than one call: each is computed here, and the command line, the HTTP API and the dashboard
//! only print it. Nothing here stores anything or decides a permission.

#![forbid(unsafe_code)]

pub mod diagnosis;
pub mod names;
pub mod overview;
pub mod readable;
pub mod replicas;
pub mod task_table;
