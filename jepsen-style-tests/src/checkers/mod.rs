//! Invariant checkers for runs of real processes.

pub mod ledger;
pub mod linearizability;
pub mod models;
pub mod reads;
pub mod replica_checks;
