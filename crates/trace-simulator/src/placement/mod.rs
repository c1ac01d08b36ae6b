//! Placement heuristics from the literature, the placement of GPU fractions, and the experiment that compares them.

pub(crate) mod allocator;
pub mod fragmentation;
pub mod saturation;
pub mod score;
