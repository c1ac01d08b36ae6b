//! The policy's settings: their record, their command, the table that pairs the two, and their bounds.

use serde::{Deserialize, Serialize};

use super::UNLIMITED_LEASE_TTL_MS;
use super::table::{Pass, display, idle_policy, mib, or_none, text_or_none};
use crate::accounting::WHOLE_PPM;
use crate::encoding::extension::Extension;
use crate::id::JobId;
use crate::record::{CheckpointLimits, GpuSharing, IdlePolicy, IdlePolicyChange, UploadLimits};
use crate::spec::{MAX_LIMIT_MS, StallLimits};
use crate::text::span;

/// Planned starts per pool; each costs the planner a look at every node.
const MAX_PLANNED_STARTS: u32 = 64;
/// The shortest waiting time after which a task may be raised, in ms.
const MIN_AGING_DELAY_MS: u64 = 60_000;
/// The longest time that can be set during which an attempt is safe from preemption: a month.
const MAX_PROTECTED_RUN_MS: u64 = 31 * 24 * 3_600_000;
/// The highest limit on preemptions of one job.
const MAX_PREEMPTIONS: u32 = 1_000;
/// GPU time of a turn: a year of a thousand GPUs.
const MAX_TURN_GPU_MS: u64 = 1_000 * 366 * 24 * 3_600_000;
/// A turn shorter than a second would be spent on starts.
const TURN_RUN_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=MAX_PROTECTED_RUN_MS;
/// A claim keeps GPUs idle: it lasts at least as long as a start takes, at most an hour.
const CLAIM_TTL_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=3_600_000;
/// A job's kill grace is at most a quarter of its lease, and 30 s by default: so the shortest lease is 120 s.
const LEASE_TTL_RANGE_MS: std::ops::RangeInclusive<u64> = 120_000..=24 * 3_600_000;
const MAX_URL_BYTES: usize = 512;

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
    /// Default lease of jobs; 0 = `DEFAULT_LEASE_TTL_MS`.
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
    /// The share of a GPU node's cores and memory that CPU-only jobs may hold together. Absent below level 7: all.
    #[serde(with = "Extension::<270>")]
    pub cpu_job_share_ppm: Option<u32>,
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
            cpu_job_share_ppm: None,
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

/// Changes the planner's order and preemption rules; absent fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetPolicy {
    pub order: Option<OrderBy>,
    pub reservations: Option<u32>,
    /// 0 = never.
    pub aged_after_ms: Option<u64>,
    pub min_run_ms: Option<u64>,
    /// 0 = no job is preempted for another one.
    pub preemptions: Option<u32>,
    pub claim_ms: Option<u64>,
    /// 0 = no cap.
    #[serde(with = "Extension::<156>")]
    pub preempt_grace_ms: Option<u64>,
    /// 0 disables time slicing.
    pub turn_gpu_ms: Option<u64>,
    pub turn_run_ms: Option<u64>,
    /// 0 = never.
    pub turn_wait_ms: Option<u64>,
    #[serde(with = "Extension::<119>")]
    pub idle: Option<Box<IdlePolicyChange>>,
    /// Empty = none.
    #[serde(with = "Extension::<19>")]
    pub default_class: Option<String>,
    /// The inner `None` lifts the limit.
    #[serde(with = "Extension::<21>")]
    pub max_priority: Option<Option<i32>>,
    #[serde(with = "Extension::<23>")]
    pub lease_ms: Option<u64>,
    /// 0 = none, as for the next field.
    #[serde(with = "Extension::<140>")]
    pub stall_timeout_ms: Option<u64>,
    #[serde(with = "Extension::<141>")]
    pub stall_startup_ms: Option<u64>,
    /// Empty = none.
    #[serde(with = "Extension::<80>")]
    pub trace_collector: Option<String>,
    /// A limit of 0 stays unchanged.
    #[serde(with = "Extension::<113>")]
    pub uploads: Option<UploadLimits>,
    #[serde(with = "Extension::<171>")]
    pub checkpoint_size_mib: Option<u64>,
    #[serde(with = "Extension::<172>")]
    pub checkpoint_quota_mib: Option<u64>,
    #[serde(with = "Extension::<131>")]
    pub gpu_sharing: Option<GpuSharing>,
    #[serde(with = "Extension::<255>")]
    pub keep_files_ms: Option<u64>,
    /// Only the leader sets it. It never shortens the recorded one.
    #[serde(with = "Extension::<256>")]
    pub agents_keep_ms: Option<u64>,
    #[serde(with = "Extension::<271>")]
    pub cpu_job_share_ppm: Option<u32>,
}

impl Planning {
    /// One row for each setting, in the order of the audit log.
    pub(crate) fn table(&mut self, set: &mut SetPolicy, mut pass: Pass<'_>) {
        let lease = |ms| if ms == UNLIMITED_LEASE_TTL_MS { "unlimited".to_owned() } else { span(ms) };
        pass.plain("order", &mut set.order, &mut self.order, |order| order.name().to_owned());
        pass.plain("reservations", &mut set.reservations, &mut self.reservations, display);
        pass.plain("aged-after", &mut set.aged_after_ms, &mut self.aged_after_ms, span);
        pass.plain("min-run", &mut set.min_run_ms, &mut self.min_run_ms, span);
        pass.plain("preemptions", &mut set.preemptions, &mut self.preemptions, display);
        pass.plain("claim", &mut set.claim_ms, &mut self.claim_ms, span);
        pass.plain("preempt-grace", &mut set.preempt_grace_ms, &mut self.preempt_grace_ms, span);
        pass.plain("turn-gpu-time", &mut set.turn_gpu_ms, &mut self.turn_gpu_ms, span);
        pass.plain("turn-run", &mut set.turn_run_ms, &mut self.turn_run_ms, span);
        pass.audit("idle", idle_policy(&self.idle));
        pass.plain("turn-wait", &mut set.turn_wait_ms, &mut self.turn_wait_ms, span);
        pass.plain("default-priority-class", &mut set.default_class, &mut self.default_class, text_or_none);
        pass.plain("max-priority", &mut set.max_priority, &mut self.max_priority, or_none);
        pass.derived("stall-timeout", &mut set.stall_timeout_ms, self.stall.limits.timeout_ms, span);
        pass.derived("stall-startup", &mut set.stall_startup_ms, self.stall.limits.startup_ms, span);
        pass.plain("lease", &mut set.lease_ms, &mut self.lease_ms, lease);
        pass.plain("trace-collector", &mut set.trace_collector, &mut self.trace_collector, text_or_none);
        pass.audit("upload-size", mib(self.uploads.max_mib));
        pass.audit("upload-files", display(self.uploads.max_files));
        pass.audit("upload-quota", mib(self.uploads.quota_mib));
        pass.audit("upload-keep", span(self.uploads.keep_ms));
        pass.plain("checkpoint-size", &mut set.checkpoint_size_mib, &mut self.checkpoints.max_mib, mib);
        pass.plain("checkpoint-quota", &mut set.checkpoint_quota_mib, &mut self.checkpoints.quota_mib, mib);
        pass.plain("gpu-sharing", &mut set.gpu_sharing, &mut self.gpu_sharing, |sharing| sharing.name().to_owned());
        if self.keep_files_ms > 0 {
            pass.export(&mut set.keep_files_ms, self.keep_files_ms);
        }
        pass.audit("keep-files", span(self.files_keep_ms()));
        pass.optional("cpu-job-share", &mut set.cpu_job_share_ppm, &mut self.cpu_job_share_ppm, |ppm| {
            display(f64::from(ppm.unwrap_or(WHOLE_PPM)) / f64::from(WHOLE_PPM))
        });
    }

    /// What is out of bounds, with the bounds.
    pub(crate) fn validation_errors(&self, level: u16) -> Vec<String> {
        let mut wrong = self.uploads.validation_errors();
        if self.trace_collector.len() > MAX_URL_BYTES {
            wrong.push(format!(
                "the URL of trace_collector has {} bytes, the limit is {MAX_URL_BYTES}",
                self.trace_collector.len()
            ));
        }
        wrong.extend(self.stall.limits.validation_error());
        if self.reservations > MAX_PLANNED_STARTS {
            wrong.push(format!("reservations is {}, the limit is {MAX_PLANNED_STARTS}", self.reservations));
        }
        for (name, age) in [("aged_after_ms", self.aged_after_ms), ("turn_wait_ms", self.turn_wait_ms)] {
            if age != 0 && !(MIN_AGING_DELAY_MS..=MAX_LIMIT_MS).contains(&age) {
                wrong.push(format!("{name} is {age}, must be {MIN_AGING_DELAY_MS} to {MAX_LIMIT_MS}, or 0 for never"));
            }
        }
        if self.min_run_ms > MAX_PROTECTED_RUN_MS {
            wrong.push(format!("min_run_ms is {}, the limit is {MAX_PROTECTED_RUN_MS}", self.min_run_ms));
        }
        if self.preemptions > MAX_PREEMPTIONS {
            wrong.push(format!("preemptions is {}, the limit is {MAX_PREEMPTIONS}", self.preemptions));
        }
        if !CLAIM_TTL_RANGE_MS.contains(&self.claim_ms) {
            let least = CLAIM_TTL_RANGE_MS.start();
            let most = CLAIM_TTL_RANGE_MS.end();
            wrong.push(format!("claim_ms is {}, must be {least} to {most}", self.claim_ms));
        }
        if self.preempt_grace_ms > MAX_LIMIT_MS {
            wrong.push(format!("preempt_grace_ms is {}, the limit is {MAX_LIMIT_MS}", self.preempt_grace_ms));
        }
        if self.turn_gpu_ms > MAX_TURN_GPU_MS {
            wrong.push(format!("turn_gpu_ms is {}, the limit is {MAX_TURN_GPU_MS}", self.turn_gpu_ms));
        }
        if !TURN_RUN_RANGE_MS.contains(&self.turn_run_ms) {
            let least = TURN_RUN_RANGE_MS.start();
            let most = TURN_RUN_RANGE_MS.end();
            wrong.push(format!("turn_run_ms is {}, must be {least} to {most}", self.turn_run_ms));
        }
        if let Some(ppm) = self.cpu_job_share_ppm
            && ppm > WHOLE_PPM
        {
            wrong.push(format!("cpu_job_share_ppm is {ppm}, the limit is {WHOLE_PPM}"));
        }
        let is_unlimited = self.lease_ms == UNLIMITED_LEASE_TTL_MS && level >= 3;
        if self.lease_ms != 0 && !is_unlimited && !LEASE_TTL_RANGE_MS.contains(&self.lease_ms) {
            let least = LEASE_TTL_RANGE_MS.start();
            let most = LEASE_TTL_RANGE_MS.end();
            wrong.push(format!("lease_ms is {}, must be {least} to {most}", self.lease_ms));
        }
        wrong
    }
}
