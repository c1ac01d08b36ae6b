//! Lengths of leases on the wire.

/// A lease without expiry: 100 years.
pub const UNLIMITED_MS: u64 = 36_525 * 24 * 3_600_000;
pub const UNLIMITED: &str = "unlimited";
