//! Limits and policies. They are part of the replicated state, so that every replica refuses the same commands.

use serde::{Deserialize, Serialize};

use crate::encoding::extension::Extension;
use crate::id::JobId;
use crate::record::{CheckpointLimits, GpuSharing, IdlePolicy, UploadLimits};
use crate::spec::StallLimits;

/// Default lease of jobs below feature level 2, in ms; servers put it into the submission.
pub const LEVEL_1_LEASE_TTL_MS: u64 = 300_000;
/// Default lease of jobs, in ms, unless operators set another. It is long enough that an upgrade or the replacement of
/// a switch ends no job.
pub const DEFAULT_LEASE_TTL_MS: u64 = 15 * 60_000;

/// A lease without expiry, from level 3 on. As a plain 100 years it needs no special case in agents and shims.
pub const UNLIMITED_LEASE_TTL_MS: u64 = 36_525 * 24 * 3_600_000;

/// The operators' policy: the planner's order, and what is protected from preemption.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Planning {
    pub order: OrderBy,
    /// Waiting tasks per pool of GPUs that get a planned start, at most `MAX_PLANNED_STARTS`; 0 = none.
    pub reservations: u32,
    /// A task that was submitted this long ago goes before younger ones of its tenant; 0 = never.
    pub aged_after_ms: u64,
    /// Minimum run time of an attempt before it can be preempted.
    pub min_run_ms: u64,
    /// How often a job may be preempted for another; 0 = never.
    pub preemptions: u32,
    /// How long a claim lasts beyond its victims' grace.
    pub claim_ms: u64,
    /// The longest grace period of a preempted attempt; 0 = no cap.
    #[serde(with = "Extension::<155>")]
    pub preempt_grace_ms: u64,
    /// The time slice of a job without a time limit, in GPU time; 0 disables time slicing.
    pub turn_gpu_ms: u64,
    /// Minimum run time of an attempt before time slicing may preempt it. Each such preemption adds the same amount.
    pub turn_run_ms: u64,
    /// A time-sliced job that has waited this long in total goes first and is exempt from time slicing; 0 = never.
    pub turn_wait_ms: u64,
    #[serde(with = "Extension::<118>")]
    pub idle: IdlePolicy,
    /// Priority class of jobs that name none; empty = no class.
    #[serde(with = "Extension::<18>")]
    pub default_class: String,
    /// The highest priority that a job may name without a class; absent = any.
    #[serde(with = "Extension::<20>")]
    pub max_priority: Option<i32>,
    /// Default lease of jobs; 0 = [`DEFAULT_LEASE_TTL_MS`].
    #[serde(with = "Extension::<22>")]
    pub lease_ms: u64,
    #[serde(with = "Extension::<139>")]
    pub stall: StallDefaults,
    /// The URL to which the leader sends the trace of each job that ends; empty = none.
    #[serde(with = "Extension::<79>")]
    pub trace_collector: String,
    #[serde(with = "Extension::<117>")]
    pub uploads: UploadLimits,
    #[serde(with = "Extension::<170>")]
    pub checkpoints: CheckpointLimits,
    #[serde(with = "Extension::<130>")]
    pub gpu_sharing: GpuSharing,
    /// How long a job's files and output stay after its end; 0 = not set. See `State::files_keep_ms`.
    #[serde(with = "Extension::<253>")]
    pub keep_files_ms: u64,
    /// The longest retention of its own that an agent had before the policy had one; 0 = none.
    #[serde(with = "Extension::<254>")]
    pub agents_keep_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OrderBy {
    /// Tenants by guarantee and share; within a tenant by priority, then by waiting time over likely run time.
    Fair,
    /// By priority, then by submission, regardless of the tenant.
    Fifo,
}

impl OrderBy {
    pub const ALL: [OrderBy; 2] = [OrderBy::Fair, OrderBy::Fifo];

    pub fn name(self) -> &'static str {
        match self {
            OrderBy::Fair => "fair",
            OrderBy::Fifo => "fifo",
        }
    }
}

impl Default for Planning {
    fn default() -> Self {
        // One planned start, as in EASY backfilling. After a week, no task should wait for higher priorities any
        // longer.
        Self {
            order: OrderBy::Fair,
            reservations: 1,
            aged_after_ms: 7 * 24 * 3_600_000,
            // The planner ends the attempts that lose least, often those that have just begun. The limit on preemptions
            // alone keeps a job from being preempted again and again.
            min_run_ms: 0,
            preemptions: 3,
            // A start takes milliseconds, but a leader change in between takes seconds.
            claim_ms: 60_000,
            preempt_grace_ms: 0,
            // In one large job log, nine in ten jobs need less GPU time than this. A run of half an hour makes up for a
            // start of a minute.
            turn_gpu_ms: 12_000_000,
            turn_run_ms: 1_800_000,
            turn_wait_ms: 64 * 3_600_000,
            idle: IdlePolicy::default(),
            default_class: String::new(),
            max_priority: None,
            lease_ms: 0,
            stall: StallDefaults::default(),
            trace_collector: String::new(),
            uploads: UploadLimits::default(),
            checkpoints: CheckpointLimits::default(),
            gpu_sharing: GpuSharing::default(),
            keep_files_ms: 0,
            agents_keep_ms: 0,
        }
    }
}

/// The site's stall limits for jobs that set none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StallDefaults {
    pub limits: StallLimits,
    /// Earlier jobs are exempt from the timeout: their users had no reason to opt out.
    pub first_job: JobId,
}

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
