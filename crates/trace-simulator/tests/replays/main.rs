//! Replays of job traces under each policy.

mod backfill;
mod saturation;
#[path = "../traces/mod.rs"]
mod traces;
