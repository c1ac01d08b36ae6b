//! Complete runs against real processes. Each combines a workload, faults and checkers.

pub mod corruption;
pub mod duplicate_requests;
pub mod nemesis;
pub mod noisy_neighbour;
pub mod planted_bugs;
pub mod powercut;
pub mod soak;
