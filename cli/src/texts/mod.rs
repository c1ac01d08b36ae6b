//! What commands tell about a job: why it waits, where it runs, how it ended, and the line that submits it again.

pub mod accepted;
pub mod again;
pub mod attempts;
pub mod draining;
pub mod elsewhere;
pub mod end;
pub mod enforced;
pub mod memory;
pub mod resubmit;
pub mod shape;
pub mod silence;
pub mod sinks;
pub mod under_way;
pub mod usage;
pub mod waits;
pub mod why;
