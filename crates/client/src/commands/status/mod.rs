//! Commands that show the queue, past jobs and usage.

pub mod history;
pub mod queue;
pub mod report;
pub mod top;
