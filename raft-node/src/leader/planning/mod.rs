//! Runs the scheduler on the leader, and decides when a planning cycle is needed.

pub mod cycles;
pub(super) mod planner;
pub mod replan;
