//! How a kill grace counts against limits. `apply` uses this rule, so changing it requires a new feature level.

/// Covers every grace period that the default lease allows.
pub const FREE_GRACE_MS: u64 = 300_000;

/// The part of a grace period that counts as run time.
pub fn counted_ms(grace_ms: u64) -> u64 {
    grace_ms.saturating_sub(FREE_GRACE_MS)
}
