//! Commands that show and operate nodes and their GPUs.

pub mod gpu;
mod health;
pub mod node;
pub mod topology;
