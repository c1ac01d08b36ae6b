//! Placement heuristics from the literature, and the experiment that compares them with the planner.

pub(crate) mod allocator;
pub mod fragmentation;
pub mod saturation;
pub mod score;
