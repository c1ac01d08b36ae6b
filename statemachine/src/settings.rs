//! Limits and policies. They are part of the replicated state, so that every replica refuses the same commands.

mod policy;
pub(crate) mod table;
mod tenant;

use serde::{Deserialize, Serialize};

pub use policy::{OrderBy, Planning, SetPolicy, StallDefaults};
pub use tenant::{Policy, SetTenant};

/// Default lease of jobs below feature level 2, in ms; servers put it into the submission.
pub const LEVEL_1_LEASE_TTL_MS: u64 = 300_000;
/// Default lease of jobs, in ms, unless operators set another. It is long enough that an upgrade or the replacement of
/// a switch ends no job.
pub const DEFAULT_LEASE_TTL_MS: u64 = 15 * 60_000;

/// A lease without expiry, from level 3 on. As a plain 100 years it needs no special case in agents and shims.
pub const UNLIMITED_LEASE_TTL_MS: u64 = 36_525 * 24 * 3_600_000;

/// Limits and waits that `apply` reads from the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Jobs in memory, including ended ones until they are archived (about 1 KiB each, without their bodies).
    pub live_jobs: u64,
    /// Tasks of one array that have started and not ended.
    pub array_open: u32,
    /// Bytes of one body. The wire's message limit is 4 MiB, an entry's 320 KiB.
    pub body_bytes: u64,
    /// Bytes of all bodies in memory together.
    pub bodies_bytes: u64,
    pub labels: u32,
    pub label_bytes: u32,
    pub name_bytes: u32,
    /// Level 2 raises the default to 32,768.
    pub nodes: u32,
    pub leases_per_node: u32,
    /// Level 2 raises the default to 4,096.
    pub parts_per_lease: u32,
    pub ranks_per_lease: u32,
    pub classes: u32,
    pub sessions: u32,
    pub locks: u32,
    pub lock_name_bytes: u32,
    pub lock_waiters: u32,
    /// Request ids in memory; above this the oldest are forgotten early.
    pub requests: u64,
    /// How long a request id is remembered, in ms of cluster time.
    pub request_keep_ms: u64,
    /// Minimum retention of a request ID, however many there are.
    pub request_keep_least_ms: u64,
    /// How far a request id's own time may lie in the future, in ms.
    pub request_future_ms: u64,
    /// How long an ended job stays in memory, in ms.
    pub linger_ms: u64,
    /// How long an ended job stays in history, in ms of cluster time.
    pub history_keep_ms: u64,
    pub lease_ttl_min_ms: u64,
    pub lease_ttl_max_ms: u64,
    /// From the grant until every part must have started, in ms.
    pub start_timeout_ms: u64,
    /// Excused attempts (lost node, launch failed by the node's fault, GPU fault) in a row, and in all, before the job
    /// is put on hold.
    pub excused_in_row: u16,
    pub excused_in_sum: u16,
    /// A node is taken out once launches of this many different jobs have failed by its fault.
    pub node_launch_fails: u8,
    /// Events kept in memory for watches.
    pub event_ring: u32,
    /// Below level 2, removed tenants count too.
    pub tenants: u32,
    /// Half-life of past usage, in ms of real time.
    pub usage_half_life_ms: u64,
    pub chore_steps: u32,
    pub timers_per_entry: u32,
    pub planning: Planning,
}

impl Default for Settings {
    fn default() -> Self {
        const MIN: u64 = 60_000;
        const HOUR: u64 = 60 * MIN;
        Self {
            live_jobs: 1_000_000,
            array_open: 100_000,
            body_bytes: 256 << 10,
            bodies_bytes: 1 << 30,
            labels: 32,
            label_bytes: 128,
            name_bytes: 128,
            nodes: 20_000,
            leases_per_node: 512,
            parts_per_lease: 2_048,
            ranks_per_lease: 65_536,
            classes: 1_024,
            sessions: 100_000,
            locks: 100_000,
            lock_name_bytes: 256,
            lock_waiters: 1_024,
            requests: 4_000_000,
            request_keep_ms: 24 * HOUR,
            request_keep_least_ms: 15 * MIN,
            request_future_ms: 15 * MIN,
            linger_ms: 5 * MIN,
            history_keep_ms: 90 * 24 * HOUR,
            lease_ttl_min_ms: 10_000,
            lease_ttl_max_ms: 24 * HOUR,
            start_timeout_ms: MIN,
            excused_in_row: 20,
            excused_in_sum: 100,
            node_launch_fails: 3,
            event_ring: 65_536,
            tenants: 10_000,
            usage_half_life_ms: 7 * 24 * HOUR,
            chore_steps: 1_000,
            timers_per_entry: 1_000,
            planning: Planning::default(),
        }
    }
}
