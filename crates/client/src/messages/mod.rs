//! What commands tell about a job: why it waits, where it runs, how it ended, and the line that submits it again.

pub mod accepted;
pub(crate) mod attempts;
pub(crate) mod diagnosis;
pub(crate) mod draining;
pub(crate) mod enforcement;
pub(crate) mod failed_tasks;
pub mod out_of_memory;
pub mod outcome;
pub(crate) mod output_files;
pub(crate) mod partners;
pub mod pending_reason;
pub(crate) mod resources;
pub(crate) mod resubmit;
pub(crate) mod status_line;
pub(crate) mod unreachable_nodes;
pub(crate) mod usage;
pub(crate) mod why;
