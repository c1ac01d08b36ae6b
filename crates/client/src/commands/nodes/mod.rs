//! Commands that show and operate nodes and their GPUs.

mod drain_reasons;
pub mod gpu;
mod health;
pub mod node;
pub mod topology;
mod usage;
