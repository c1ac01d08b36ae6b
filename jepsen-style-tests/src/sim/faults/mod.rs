//! Fault schedules and their injection.

pub mod fencing;
pub mod gpu_conditions;
pub mod infrastructure;
pub mod inject;
pub mod maintenance;
pub mod peer_crashes;
pub mod restore;
pub mod schedule;
