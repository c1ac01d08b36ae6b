//! Heartbeats, failure detection, and the expiry of leases and loans.

mod failure_detector;
pub mod heartbeats;
pub mod lease_expiry;
pub mod loan_expiry;
pub mod outages;
pub(super) mod takeover;

/// Bound on the difference of clock rates, in percent of the TTL.
pub const DRIFT_PERCENT: u64 = 1;
/// Assumed time from SIGKILL until all of a rank's processes are gone, for a node that cannot confirm it.
pub const KILL_MARGIN_MS: u64 = 2_000;
/// Agents send a heartbeat this often, in ms.
pub const HEARTBEAT_INTERVAL_MS: u64 = 2_000;
/// A node that is silent for longer gets no new work: three heartbeats.
pub const HEARTBEAT_TIMEOUT_MS: u64 = 3 * HEARTBEAT_INTERVAL_MS;
