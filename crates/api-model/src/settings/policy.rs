//! The policy's settings: the table of those that can be changed, and their JSON view.

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::field::Field::{I32, Positive, Text, U32, U64};
use super::idle::{self, HasIdlePolicy};
use super::{Setting, Settings, Syntax, UNLIMITED_MIB};
use crate::view::{IdlePolicy, non_empty, or_never, spelled};

type Row = Setting<v1::SetPolicyRequest>;

const GPU_SHARING: [&str; 3] = ["anyone", "same-user", "off"];

impl Settings for v1::SetPolicyRequest {
    fn table() -> Vec<Setting<Self>> {
        let mut rows = vec![
            Row::new("--order", Syntax::Word, |it| Text(&mut it.order))
                .help(
                    "fair|fifo",
                    "Queue order. `fair` orders tenants by guarantee and share, and each tenant's jobs by priority, \
                     --nice, then wait time relative to expected run time. `fifo` orders all jobs by priority, \
                     --nice, then submission time",
                )
                .http("order", "")
                .keyword("enum", ["fair", "fifo"]),
            Row::new("--reservations", Syntax::Number, |it| U32(&mut it.reservations))
                .help(
                    "N",
                    "Number of blocked jobs at the front of each GPU pool's queue that get a planned start, which \
                     later jobs cannot delay",
                )
                .http("reservations", "Number of waiting jobs per pool that get a planned start"),
            Row::new("--aged-after", Syntax::TimeOrNever, |it| U64(&mut it.aged_after_ms))
                .help(
                    "TIME",
                    "Move jobs this old ahead of their tenant's newer jobs (with fifo, all newer jobs), such as 7d, \
                     or `never`",
                )
                .http("aged_after_ms", "0 means never"),
            Row::new("--min-run", Syntax::TimeOrZero, |it| U64(&mut it.min_run_ms))
                .help("TIME", "Minimum run time before an attempt can be preempted, such as 10m, or 0")
                .http("min_run_ms", "Minimum run time before an attempt can be preempted"),
            Row::new("--preemptions", Syntax::CountLimit, |it| U32(&mut it.preemptions))
                .help(
                    "N",
                    "Number of preemptions after which a job is temporarily protected from more; 0 disables \
                     preemption, and `none` is the most, 1000",
                )
                .http("preemptions", "Maximum number of times a job can be preempted")
                .none_is(1_000),
            Row::new("--claim", Syntax::Time, |it| U64(&mut it.claim_ms))
                .help(
                    "TIME",
                    "How long resources freed by preemption are held for the preempting job, beyond the preempted \
                     jobs' grace period",
                )
                .http("claim_ms", ""),
            Row::new("--preempt-grace", Syntax::TimeLimit, |it| U64(&mut it.preempt_grace_ms))
                .help(
                    "TIME",
                    "Longest grace period of a preempted job, whatever its --kill-grace, or `none` for no cap. With \
                     a cap, earlier preemptions do not protect a job from a guarantee [default: 5m in a secure \
                     cluster]",
                )
                .http("preempt_grace_ms", "The longest grace period of a preempted job; null or 0 means no cap"),
            Row::new("--turn-gpu-time", Syntax::TimeOrZero, |it| U64(&mut it.turn_gpu_ms))
                .help(
                    "TIME",
                    "Time slice for preemptible jobs without a time limit, in GPU time, such as 200m (200 minutes \
                     on one GPU); 0 disables time slicing",
                )
                .http("turn_gpu_ms", "0 disables time slicing"),
            Row::new("--turn-run", Syntax::Time, |it| U64(&mut it.turn_run_ms))
                .help(
                    "TIME",
                    "Minimum run time before time slicing preempts an attempt; grows by this amount each time the \
                     job yields",
                )
                .http("turn_run_ms", ""),
            Row::new("--turn-wait", Syntax::TimeOrNever, |it| U64(&mut it.turn_wait_ms))
                .help(
                    "TIME",
                    "Total wait after which a time-sliced job goes first and no longer yields, such as 64h, or \
                     `never`",
                )
                .http("turn_wait_ms", "0 means never"),
            Row::new("--gpu-sharing", Syntax::Word, |it| Text(&mut it.gpu_sharing))
                .help(
                    "WHO",
                    "Whose jobs may share a GPU (--gpus 0.25, --gpu-mem); shares have no hardware isolation. \
                     Running jobs are unaffected [default: same-user in a secure cluster]",
                )
                .http("gpu_sharing", "Whose jobs may share a GPU")
                .with_arg(|arg| arg.value_parser(GPU_SHARING))
                .keyword("enum", GPU_SHARING),
            Row::new("--cpu-job-share", Syntax::Fraction, |it| U32(&mut it.cpu_job_share_ppm))
                .help(
                    "FRACTION",
                    "Share of a GPU node's cores and memory that jobs without GPUs may hold together, from 0 to 1. A larger \
                     job needs sbatch --exclusive; 0 keeps all of them off GPU nodes [default: 0.5]",
                )
                .http("cpu_job_share_ppm", "The share of a GPU node's cores and memory for jobs without GPUs, in parts per million")
                .keyword("maximum", 1_000_000)
                .none_is(1_000_000)
                .new_in_this_release(),
            Row::new("--default-priority-class", Syntax::Name, |it| Text(&mut it.default_priority_class))
                .help(
                    "NAME",
                    "Priority class for jobs that do not set one, which determines their preemption and time \
                     slicing; \"\" for none",
                )
                .http("default_priority_class", ""),
        ];
        rows.extend(idle::rows());
        rows.extend([
            Row::new("--max-priority", Syntax::Priority, |it| I32(&mut it.max_priority))
                .help(
                    "N",
                    "Highest --priority allowed without a priority class, or `none` (also `any`). With a cap, a \
                     negative --nice counts as 0. Operators are exempt. In an open cluster it applies to all and \
                     only prevents mistakes, since any user can change it [default: 0 in a secure cluster]",
                )
                .http(
                    "max_priority",
                    "Applies to jobs without a priority class, and makes a negative nice value count as 0; null \
                     means no limit",
                ),
            Row::new("--lease", Syntax::Lease, |it| U64(&mut it.lease_ms))
                .help(
                    "TIME",
                    "Default lease: how long jobs keep running while the replicas are unreachable, and also how \
                     long they wait to restart when their node stops responding; 2m to 24h, or `unlimited`",
                )
                .http("lease_ms", "0 selects the default"),
            Row::new("--stall-timeout", Syntax::StallTimeout, |it| U64(&mut it.stall_timeout_ms))
                .help(
                    "TIME",
                    "Default stall timeout, such as 30m, or `off`. A new or shorter one applies only to jobs \
                     submitted afterwards; interactive jobs are exempt",
                )
                .http("stall_timeout_ms", "The default for jobs; 0: none"),
            Row::new("--stall-startup", Syntax::OptionalTime, |it| U64(&mut it.stall_startup_ms))
                .help(
                    "TIME",
                    "Default startup allowance, during which the stall timeout ends no attempt, such as 1h, or 0",
                )
                .http("stall_startup_ms", "The default for jobs; 0: none"),
            Row::new("--trace-collector", Syntax::Url, |it| Text(&mut it.trace_collector))
                .help(
                    "URL",
                    "OpenTelemetry collector that receives a trace of each finished job, such as \
                     `http://collector:4318`; \"\" for none",
                )
                .http("trace_collector", "Must be the current one; `ares policy set` changes it"),
            Row::new("--upload-size", Syntax::SizeLimit, |it| {
                Positive(&mut it.uploads.get_or_insert_default().max_mib)
            })
            .help("SIZE", "Largest upload before compression, such as 256MiB; `none` is the most, 16GiB")
            .http("upload_size_mib", "Limit per upload, uncompressed")
            .none_is(16 << 10),
            Row::new("--upload-files", Syntax::CountLimit, |it| {
                Positive(&mut it.uploads.get_or_insert_default().max_files)
            })
            .help("N", "Most files in an upload; `none` is the most, 1000000")
            .http("upload_files", "Limit per upload")
            .none_is(1_000_000),
            Row::new("--upload-quota", Syntax::SizeLimit, |it| {
                Positive(&mut it.uploads.get_or_insert_default().quota_mib)
            })
            .help(
                "SIZE",
                "Space for each user's compressed uploads on each replica, such as 4GiB; `none` is the most, \
                     16TiB",
            )
            .http("upload_quota_mib", "Limit on each user's uploads, compressed")
            .none_is(16 << 20),
            Row::new("--upload-keep", Syntax::Time, |it| Positive(&mut it.uploads.get_or_insert_default().keep_ms))
                .help("TIME", "How long an upload is kept after its last job, for ares resubmit; at least 1h")
                .http("upload_keep_ms", "How long an unused upload is kept"),
            Row::new("--checkpoint-size", Syntax::SizeLimit, |it| U64(&mut it.checkpoint_size_mib))
                .help("SIZE", "Maximum size of a managed checkpoint, over all nodes of its job, or `none`")
                .http("checkpoint_size_mib", "Limit on a managed checkpoint, over all nodes of its job")
                .none_is(UNLIMITED_MIB),
            Row::new("--checkpoint-quota", Syntax::SizeLimit, |it| U64(&mut it.checkpoint_quota_mib))
                .help(
                    "SIZE",
                    "Space for the stored files of one user's jobs, or `none`; once it is used up, their new jobs \
                     wait",
                )
                .http("checkpoint_quota_mib", "A user's new jobs wait while their stored files take this much")
                .none_is(UNLIMITED_MIB),
            Row::new("--keep-files", Syntax::Time, |it| U64(&mut it.keep_files_ms))
                .help("TIME", "How long a job's files and output are kept after it ends; at least 1d")
                .http("keep_files_ms", "How long a job's files and output stay after its end; at least a day")
                .new_in_this_release(),
        ]);
        rows
    }
}

impl HasIdlePolicy for v1::SetPolicyRequest {
    fn idle(&mut self) -> &mut v1::IdlePolicyChange {
        self.idle.get_or_insert_default()
    }
}

/// The policy, as in `ares policy show -o json`. Durations are given both in ms and in command-line syntax.
#[derive(Serialize, JsonSchema)]
pub struct Policy {
    pub order: String,
    pub reservations: u32,
    pub aged_after_ms: u64,
    pub min_run_ms: u64,
    pub preemptions: u32,
    pub claim_ms: u64,
    /// The longest grace period of a preempted job; 0 is no cap.
    pub preempt_grace_ms: u64,
    pub turn_gpu_ms: u64,
    pub turn_run_ms: u64,
    pub turn_wait_ms: u64,
    pub lease_ms: u64,
    pub aged_after: String,
    pub min_run: String,
    pub claim: String,
    pub turn_gpu_time: String,
    pub turn_run: String,
    pub turn_wait: String,
    pub idle: Option<IdlePolicy>,
    /// Whose jobs may share a GPU: anyone, same-user or off.
    pub gpu_sharing: Option<String>,
    pub lease: String,
    /// The default for jobs; 0 is none.
    pub stall_timeout_ms: u64,
    /// The default for jobs; 0 is none.
    pub stall_startup_ms: u64,
    pub default_priority_class: Option<String>,
    pub max_priority: Option<i32>,
    pub trace_collector: Option<String>,
    /// Limit per upload, uncompressed.
    pub upload_size_mib: Option<u64>,
    /// Limit per upload.
    pub upload_files: Option<u64>,
    /// Limit on each user's uploads, compressed.
    pub upload_quota_mib: Option<u64>,
    /// How long an unused upload is kept.
    pub upload_keep_ms: Option<u64>,
    /// Limit on a managed checkpoint, over all nodes of its job.
    pub checkpoint_size_mib: Option<u64>,
    /// A user's new jobs wait while their stored files take this much.
    pub checkpoint_quota_mib: Option<u64>,
    /// How long a job's files and output stay after its end; absent while each agent has a retention of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_files_ms: Option<u64>,
    /// The share of a GPU node's cores and memory for jobs without GPUs, in parts per million; absent until the feature level is raised.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_job_share_ppm: Option<u32>,
}

impl Policy {
    pub fn new(policy: &v1::Policy) -> Self {
        Self {
            order: policy.order.clone(),
            reservations: policy.reservations,
            aged_after_ms: policy.aged_after_ms,
            min_run_ms: policy.min_run_ms,
            preemptions: policy.preemptions,
            claim_ms: policy.claim_ms,
            preempt_grace_ms: policy.preempt_grace_ms,
            turn_gpu_ms: policy.turn_gpu_ms,
            turn_run_ms: policy.turn_run_ms,
            turn_wait_ms: policy.turn_wait_ms,
            lease_ms: policy.lease_ms,
            stall_timeout_ms: policy.stall_timeout_ms,
            stall_startup_ms: policy.stall_startup_ms,
            aged_after: or_never(policy.aged_after_ms),
            min_run: spelled(policy.min_run_ms),
            claim: spelled(policy.claim_ms),
            turn_gpu_time: spelled(policy.turn_gpu_ms),
            turn_run: spelled(policy.turn_run_ms),
            turn_wait: or_never(policy.turn_wait_ms),
            idle: policy.idle.as_ref().map(IdlePolicy::new),
            gpu_sharing: non_empty(&policy.gpu_sharing),
            lease: spelled(policy.lease_ms),
            default_priority_class: non_empty(&policy.default_priority_class),
            max_priority: policy.max_priority,
            trace_collector: non_empty(&policy.trace_collector),
            upload_size_mib: policy.uploads.map(|limits| limits.max_mib),
            upload_files: policy.uploads.map(|limits| limits.max_files),
            upload_quota_mib: policy.uploads.map(|limits| limits.quota_mib),
            upload_keep_ms: policy.uploads.map(|limits| limits.keep_ms),
            checkpoint_size_mib: policy.checkpoint_size_mib,
            checkpoint_quota_mib: policy.checkpoint_quota_mib,
            keep_files_ms: policy.keep_files_ms,
            cpu_job_share_ppm: policy.cpu_job_share_ppm,
        }
    }
}
