//! Defaults of a job request, on the command line and over HTTP. Raw gRPC clients get those of `jobs.proto`.

/// Retries of a submitted job. `ares run`, `ares dev` and the Slurm commands use none.
pub const RETRIES: u32 = 3;
pub const RETRY_INITIAL_MS: u64 = 1_000;
pub const RETRY_MULTIPLIER: f64 = 2.0;
pub const RETRY_MAX_MS: u64 = 300_000;
/// Long enough to save a checkpoint of several GB.
pub const KILL_GRACE_MS: u64 = 30_000;

pub const SERVICE_CONCURRENCY: u32 = 8;
pub const SERVICE_IDLE_AFTER_MS: u64 = 300_000;
pub const SERVICE_KEEP_WARM_MS: u64 = 3_600_000;

/// The kill grace period, capped at a quarter of the lease. 0 is the site's lease, which is always long enough.
pub fn kill_grace_ms(lease_ttl_ms: u64) -> u64 {
    if lease_ttl_ms == 0 { KILL_GRACE_MS } else { KILL_GRACE_MS.min(lease_ttl_ms / 4) }
}
