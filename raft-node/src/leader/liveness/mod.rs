//! Heartbeats, failure detection, and the expiry of leases and loans.

mod failure_detector;
pub mod heartbeats;
pub mod lease_expiry;
pub mod loan_expiry;
