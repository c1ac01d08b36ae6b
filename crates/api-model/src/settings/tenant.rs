//! A tenant's settings: the table of those that can be changed, and their JSON view.

use std::collections::HashMap;

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::field::Field::{Bool, Bound, ByType, List, Pending, Text, U32, U64};
use super::field::pending_limit;
use super::idle::{self, HasIdlePolicy};
use super::{Setting, Settings, Syntax};
use crate::request::MAX_DURATION_MS;
use crate::view::{IdlePolicy, non_empty, non_zero};

type Row = Setting<v1::SetTenantRequest>;

impl Settings for v1::SetTenantRequest {
    fn table() -> Vec<Setting<Self>> {
        let mut rows = vec![
            Row::new("--parent", Syntax::Name, |it| Text(&mut it.parent))
                .help("TENANT", "Parent tenant; \"\" for a top-level tenant")
                .http("parent", "null makes it a top-level tenant"),
            Row::new("--weight", Syntax::Number, |it| U32(&mut it.weight))
                .help("N", "Fair-share weight, relative to tenants with the same parent [default: 1]")
                .http("weight", "Its share relative to its siblings")
                .keyword("minimum", 1)
                .keyword("maximum", 1_000_000),
            Row::new("--guarantee", Syntax::Counts, |it| ByType(&mut it.guaranteed))
                .help("TYPE:N", "GPUs guaranteed to the tenant, by type, such as h100:8,a100:4; \"\" for none")
                .http("guaranteed", "GPUs by type"),
            Row::new("--limit-types", Syntax::Counts, |it| ByType(&mut it.limit_by_type))
                .help("TYPE:N", "Maximum GPUs in use, by type, or `none`")
                .http("limit_by_type", "Maximum GPUs by type"),
            Row::new("--limit-gpus", Syntax::CountLimit, |it| Bound(&mut it.limit_gpus))
                .help("N", "Maximum GPUs in use across all types, or `none`")
                .http("limit_gpus", "null means none")
                .keyword("maximum", u32::MAX),
            Row::new("--limit-cores", Syntax::CountLimit, |it| Bound(&mut it.limit_cores))
                .help("N", "Maximum CPU cores in use, or `none`")
                .http("limit_cores", "")
                .keyword("maximum", u32::MAX),
            Row::new("--limit-mem", Syntax::SizeLimit, |it| Bound(&mut it.limit_mem_mib))
                .help("SIZE", "Maximum memory in use, such as 4TiB, or `none`")
                .http("limit_mem_mib", ""),
            Row::new("--limit-gpus-per-user", Syntax::CountLimit, |it| Bound(&mut it.limit_gpus_per_user))
                .help("N", "Maximum GPUs that each user holds in the tenant and its subtenants, or `none`")
                .http("limit_gpus_per_user", "Maximum GPUs of each user, including subtenants; null means none")
                .keyword("maximum", u32::MAX),
            Row::new("--limit-jobs-per-user", Syntax::CountLimit, |it| Bound(&mut it.limit_jobs_per_user))
                .help("N", "Maximum running jobs of each user in the tenant and its subtenants, or `none`")
                .http("limit_jobs_per_user", "Maximum running jobs of each user, likewise")
                .keyword("maximum", u32::MAX),
            Row::new("--budget", Syntax::Budget, |it| Bound(&mut it.budget_gpu_ms))
                .help(
                    "GPU_HOURS",
                    "GPU hours that the tenant and its subtenants can use per calendar month (UTC), or `none`. GPU \
                     jobs then need a time limit that fits the balance",
                )
                .http("budget_gpu_ms", "GPU time per calendar month (UTC), including subtenants; null: no budget")
                .keyword("maximum", 3_600_000_000_000_000u64),
            Row::new("--may-borrow", Syntax::Switch, |it| Bool(&mut it.may_borrow))
                .help(
                    "true|false",
                    "Allow the tenant to exceed its guarantee while no other tenant needs the GPUs [default: true]",
                )
                .http("may_borrow", ""),
            Row::new("--default-limit", Syntax::OptionalTime, |it| U64(&mut it.default_limit_ms))
                .help("TIME", "Time limit for jobs that do not set one, or `none`")
                .http("default_limit_ms", "Default time limit for jobs; null or 0 means none")
                .keyword("maximum", MAX_DURATION_MS),
            Row::new("--max-limit", Syntax::TimeLimit, |it| U64(&mut it.max_limit_ms))
                .help(
                    "TIME",
                    "Maximum time limit for jobs of the tenant and its subtenants, or `none`; also applied to jobs \
                     without a limit",
                )
                .http("max_limit_ms", "null or 0 means none")
                .keyword("maximum", MAX_DURATION_MS),
            Row::new("--max-pending", Syntax::CountLimit, |it| Pending(&mut it.max_pending, &mut it.forbids_pending))
                .help(
                    "N",
                    "Maximum number of pending jobs in the tenant and its subtenants, or `none`; 0 refuses every \
                     job",
                )
                .http(
                    "max_pending",
                    "Maximum number of waiting jobs, including subtenants; null means no limit, and 0 refuses every \
                     job",
                ),
            Row::new("--max-pending-per-user", Syntax::CountLimit, |it| {
                Pending(&mut it.max_pending_per_user, &mut it.forbids_pending_per_user)
            })
            .help(
                "N",
                "Maximum number of pending jobs of each user in the tenant and its subtenants, or `none`; 0 \
                     refuses every job [default: 100000]",
            )
            .http("max_pending_per_user", "The same for each user"),
            Row::new("--default-priority-class", Syntax::Name, |it| Text(&mut it.default_priority_class))
                .help(
                    "NAME",
                    "Priority class for jobs that do not set one; \"\" inherits it from the parent or from `ares \
                     policy`",
                )
                .http("default_priority_class", ""),
        ];
        rows.extend(idle::rows());
        rows.extend([
            Row::new("--owners", Syntax::Names, |it| List(&mut it.owners))
                .help(
                    "NAMES",
                    "Users who can manage the jobs of the tenant and its subtenants, in a secure cluster; +NAME \
                     adds one, -NAME removes one, \"\" clears the list",
                )
                .http("owners", "Users who may manage its jobs")
                .with_arg(|arg| arg.allow_hyphen_values(true)),
            Row::new("--members", Syntax::Names, |it| List(&mut it.members))
                .help(
                    "NAMES",
                    "Users who can submit to this tenant, in a secure cluster; +NAME adds one, -NAME removes one, \
                     \"*\" admits all, and @unlisted those whom no tenant names [default: nobody]",
                )
                .http(
                    "members",
                    "Users who may submit to it, in a secure cluster; \"*\" admits all, and \"@unlisted\" those \
                     whom no tenant names",
                )
                .with_arg(|arg| arg.allow_hyphen_values(true)),
            Row::new("--members-read", Syntax::Switch, |it| Bool(&mut it.members_read))
                .help(
                    "true|false",
                    "Let the listed members read each other's jobs, output and files, for jobs submitted from now \
                     on [default: false]",
                )
                .http(
                    "members_read",
                    "Lets its listed members read each other's jobs, output and files, for jobs submitted from then \
                     on",
                )
                .with_arg(|arg| arg.num_args(0..=1).default_missing_value("true")),
            Row::new("--default-for", Syntax::Names, |it| List(&mut it.default_for))
                .help(
                    "NAMES",
                    "Users whose jobs belong to this tenant if they name none; +NAME adds one, -NAME removes one, \
                     \"\" clears the list",
                )
                .http("default_for", "Users whose jobs belong to it if they name no tenant")
                .with_arg(|arg| arg.allow_hyphen_values(true)),
            Row::new("--start-within", Syntax::OptionalTime, |it| U64(&mut it.start_within_ms))
                .help(
                    "TIME",
                    "Target wait time for the tenant's jobs: one of 10s 30s 1m 2m 5m 10m 15m 30m 1h 2h 4h 8h 12h 1d \
                     2d 3d 7d, or `none`. `ares report waits` shows whether it is met",
                )
                .http("start_within_ms", "The time within which its jobs should start; null means no target"),
            Row::new("--start-share", Syntax::Percent, |it| U32(&mut it.start_share_ppm))
                .help("PERCENT", "Percentage of jobs that should meet the --start-within target [default: 95]")
                .http("start_share_ppm", "The share of its jobs that should, in parts per million")
                .keyword("minimum", 1)
                .keyword("maximum", 1_000_000),
        ]);
        rows
    }
}

impl HasIdlePolicy for v1::SetTenantRequest {
    fn idle(&mut self) -> &mut v1::IdlePolicyChange {
        self.idle.get_or_insert_default()
    }
}

/// A tenant, as `ares tenant list -o json` prints it.
#[derive(Serialize, JsonSchema)]
pub struct Tenant {
    pub name: String,
    pub parent: Option<String>,
    pub weight: u32,
    pub guaranteed: HashMap<String, u32>,
    pub limit_gpus: Option<u32>,
    pub limit_by_type: HashMap<String, u32>,
    pub limit_cores: Option<u32>,
    pub limit_mem_mib: Option<u64>,
    /// GPU time per calendar month; the budget report has the balance.
    pub budget_gpu_ms: Option<u64>,
    pub may_borrow: bool,
    pub default_limit_ms: u64,
    pub max_limit_ms: u64,
    /// null is no limit, and 0 refuses every job.
    pub max_pending: Option<u64>,
    pub idle: Option<IdlePolicy>,
    pub max_pending_per_user: Option<u64>,
    pub default_priority_class: Option<String>,
    pub owners: Vec<String>,
    pub members: Vec<String>,
    /// Whether its listed members may read each other's jobs, output and files.
    pub members_read: bool,
    /// Users whose jobs belong to it if they name no tenant.
    pub default_for: Vec<String>,
    pub limit_gpus_per_user: Option<u32>,
    pub limit_jobs_per_user: Option<u32>,
    pub start_within_ms: Option<u64>,
    pub start_share_ppm: Option<u32>,
    pub used_gpus: HashMap<String, u32>,
    /// In thousandths; used_gpus is rounded up.
    pub used_gpu_milli: HashMap<String, u64>,
    pub used_cores: u32,
    pub used_mem_mib: u64,
    pub live_jobs: u64,
    pub running_jobs: u64,
    pub usage_gpu_ms: u64,
    pub usage_core_ms: u64,
    pub fair_ppm: u32,
    pub used_ppm: u32,
    pub owed_gpu_ms: i64,
}

impl Tenant {
    pub fn new(tenant: &v1::Tenant) -> Self {
        Self {
            name: tenant.name.clone(),
            parent: non_empty(&tenant.parent),
            weight: tenant.weight,
            guaranteed: tenant.guaranteed.clone(),
            limit_gpus: tenant.limit_gpus,
            limit_by_type: tenant.limit_by_type.clone(),
            limit_cores: tenant.limit_cores,
            limit_mem_mib: tenant.limit_mem_mib,
            budget_gpu_ms: tenant.budget.as_ref().map(|budget| budget.budget_gpu_ms),
            may_borrow: tenant.may_borrow,
            default_limit_ms: tenant.default_limit_ms,
            max_limit_ms: tenant.max_limit_ms,
            max_pending: pending_limit(tenant.max_pending, tenant.forbids_pending),
            idle: tenant.idle.as_ref().map(IdlePolicy::new),
            max_pending_per_user: pending_limit(tenant.max_pending_per_user, tenant.forbids_pending_per_user),
            default_priority_class: non_empty(&tenant.default_priority_class),
            owners: tenant.owners.clone(),
            members: tenant.members.clone(),
            members_read: tenant.members_read,
            default_for: tenant.default_for.clone(),
            limit_gpus_per_user: tenant.limit_gpus_per_user,
            limit_jobs_per_user: tenant.limit_jobs_per_user,
            start_within_ms: non_zero(tenant.start_within_ms),
            start_share_ppm: non_zero(tenant.start_share_ppm),
            used_gpus: tenant.used_gpus.clone(),
            used_gpu_milli: tenant.used_gpu_milli.clone(),
            used_cores: tenant.used_cores,
            used_mem_mib: tenant.used_mem_mib,
            live_jobs: tenant.live_jobs,
            running_jobs: tenant.running_jobs,
            usage_gpu_ms: tenant.usage_gpu_ms,
            usage_core_ms: tenant.usage_core_ms,
            fair_ppm: tenant.fair_ppm,
            used_ppm: tenant.used_ppm,
            owed_gpu_ms: tenant.owed_gpu_ms,
        }
    }
}
