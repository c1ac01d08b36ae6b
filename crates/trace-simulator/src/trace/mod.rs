//! Job traces: reading the tables of jobs and nodes, and dividing them into pools.

pub(crate) mod pools;
mod reader;
mod table;

pub use reader::{Trace, TraceJob, read, read_untimed};
pub use table::TraceError;
