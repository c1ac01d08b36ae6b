//! Commands that check a cluster's invariants and measure its throughput.

pub mod bench;
pub mod verify;
