//! Records of jobs, their tasks and leases, and job history.

pub(super) mod array;
pub(super) mod attachments;
pub(super) mod history;
pub(super) mod job;
pub(super) mod lease;
pub(super) mod note;
pub(super) mod outcome;
pub(crate) mod runtime_history;
pub(super) mod server;
pub(crate) mod submission;
pub(super) mod task;
pub(crate) mod view;
