//! Authentication, authorization and keys.

pub mod accounts;
mod audit;
pub mod authentication;
mod clock_skew;
mod job_ports;
mod job_role;
mod key_rotation;
mod neighbours;
mod operators;
pub mod ports;
mod restore;
