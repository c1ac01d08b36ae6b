//! The agent's client side: node identity and certificates, the session with the leader, and reports.

pub(super) mod advertised_address;
pub(super) mod cert_renewal;
pub(super) mod checkpoint_relay;
pub mod enrollment;
pub mod history;
pub mod identity;
pub(super) mod reports;
pub mod session;
