//! A tenant's settings: their record, their command, and the table that pairs the two.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::table::{Pass, display, idle_policy, mib, names, or_none, text_or_none};
use crate::encoding::extension::Extension;
use crate::id::{GpuTypeId, JobId};
use crate::record::{Ceiling, IdlePolicy, IdlePolicyChange, WaitObjective};
use crate::state::State;
use crate::text::span;

/// What operators decide about a tenant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Weight among the tenants of the same parent, at least 1.
    pub weight: u32,
    /// GPUs that the tenant gets before others may borrow them.
    pub guaranteed: BTreeMap<GpuTypeId, u32>,
    /// Upper bounds of what the tenant may use.
    pub limit: Ceiling,
    /// The tenant may use more than its guarantee while no other tenant needs it.
    pub may_borrow: bool,
    /// Time limit of jobs that name none, in ms; 0 = the parent's, or none.
    pub default_limit_ms: u64,
    /// Longest time limit of jobs in this tenant and those below it, in ms; also applies to jobs without a limit. 0 =
    /// none.
    pub max_limit_ms: u64,
    /// Waiting jobs, from level 6 with those of its descendants; 0 = no limit. See [`Policy::pending_limit`].
    pub max_pending: u64,
    #[serde(with = "Extension::<120>")]
    pub idle: IdlePolicy,
    /// Waiting jobs of one user; 0 = no limit, absent = `quota::DEFAULT_MAX_PENDING_PER_USER`.
    #[serde(with = "Extension::<14>")]
    pub max_pending_per_user: Option<u64>,
    /// Priority class of jobs that name none; empty = the parent's, or the cluster's.
    #[serde(with = "Extension::<16>")]
    pub default_class: String,
    /// People who may change the jobs of this tenant and of those below it, in a secure cluster.
    #[serde(with = "Extension::<28>")]
    pub owners: Vec<String>,
    /// Who may submit to this tenant, beside its owners, in a secure cluster. `vocabulary::members` has the rule.
    #[serde(with = "Extension::<37>")]
    pub members: Vec<String>,
    /// Target wait time for jobs of this tenant and its descendants. It is only measured, and does not affect
    /// scheduling.
    #[serde(with = "Extension::<75>")]
    pub promise: WaitObjective,
    /// GPU time that this tenant and its descendants may use per calendar month.
    #[serde(with = "Extension::<132>")]
    pub budget_gpu_ms: Option<u64>,
    /// Users whose jobs belong to this tenant if they name none. No user is in the lists of two tenants.
    #[serde(with = "Extension::<198>")]
    pub default_for: Vec<String>,
    /// GPUs that each user may hold in this tenant and its descendants together.
    #[serde(with = "Extension::<199>")]
    pub limit_gpus_per_user: Option<u32>,
    /// Jobs that each user may run there at once.
    #[serde(with = "Extension::<200>")]
    pub limit_jobs_per_user: Option<u32>,
    /// Below level 7: the only members who may submit to this tenant itself; absent = all.
    #[serde(with = "Extension::<211>")]
    pub direct_members: Option<Vec<String>>,
    /// Set while its members may read each other's jobs. Earlier jobs stay private, since their output may hold secrets.
    #[serde(with = "Extension::<225>")]
    pub first_shared_job: Option<JobId>,
    /// No job may wait. Earlier levels gave a `max_pending` of 0 the opposite meaning.
    #[serde(with = "Extension::<266>")]
    pub forbids_pending: bool,
    /// The same for `max_pending_per_user`.
    #[serde(with = "Extension::<267>")]
    pub forbids_pending_per_user: bool,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            weight: 1,
            guaranteed: BTreeMap::new(),
            limit: Ceiling::default(),
            may_borrow: true,
            default_limit_ms: 0,
            max_limit_ms: 0,
            max_pending: 0,
            idle: IdlePolicy::default(),
            max_pending_per_user: None,
            default_class: String::new(),
            owners: Vec::new(),
            members: Vec::new(),
            promise: WaitObjective::default(),
            budget_gpu_ms: None,
            default_for: Vec::new(),
            limit_gpus_per_user: None,
            limit_jobs_per_user: None,
            direct_members: None,
            first_shared_job: None,
            forbids_pending: false,
            forbids_pending_per_user: false,
        }
    }
}

/// Creates or changes a tenant; absent fields keep their values, or get their defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetTenant {
    pub name: String,
    /// Whether the tenant must be new; otherwise it must exist.
    pub create: bool,
    /// Empty = no parent.
    pub parent: Option<String>,
    pub weight: Option<u32>,
    /// GPUs by type slug; replaces the whole map.
    pub guaranteed: Option<BTreeMap<String, u32>>,
    pub limit_by_type: Option<BTreeMap<String, u32>>,
    /// The inner `None` lifts the limit.
    pub limit_gpus: Option<Option<u32>>,
    pub limit_cores: Option<Option<u32>>,
    pub limit_mem_mib: Option<Option<u64>>,
    pub may_borrow: Option<bool>,
    /// 0 = none.
    pub default_limit_ms: Option<u64>,
    /// 0 = none.
    pub max_limit_ms: Option<u64>,
    /// 0 = no limit.
    pub max_pending: Option<u64>,
    #[serde(with = "Extension::<121>")]
    pub idle: Option<Box<IdlePolicyChange>>,
    /// 0 = no limit.
    #[serde(with = "Extension::<15>")]
    pub max_pending_per_user: Option<u64>,
    /// Empty = the parent's, or the cluster's.
    #[serde(with = "Extension::<17>")]
    pub default_class: Option<String>,
    /// Replaces the whole list; or adds and removes, if each name begins with + or -.
    #[serde(with = "Extension::<29>")]
    pub owners: Option<Vec<String>>,
    /// Replaced or edited like the previous field.
    #[serde(with = "Extension::<38>")]
    pub members: Option<Vec<String>>,
    /// One of `WAIT_BOUNDS_MS`; 0 = no wait objective.
    #[serde(with = "Extension::<76>")]
    pub start_within_ms: Option<u64>,
    #[serde(with = "Extension::<77>")]
    pub start_share_ppm: Option<u32>,
    /// `Some(None)` removes the budget.
    #[serde(with = "Extension::<133>")]
    pub budget_gpu_ms: Option<Option<u64>>,
    /// Replaced or edited like `owners`. These users leave the lists of other tenants.
    #[serde(with = "Extension::<201>")]
    pub default_for: Option<Vec<String>>,
    /// The inner `None` lifts the limit, here and in the next field.
    #[serde(with = "Extension::<202>")]
    pub limit_gpus_per_user: Option<Option<u32>>,
    #[serde(with = "Extension::<203>")]
    pub limit_jobs_per_user: Option<Option<u32>>,
    /// Refused from level 7. An empty list admits nobody; the inner `None` admits all members.
    #[serde(with = "Extension::<212>")]
    pub direct_members: Option<Option<Vec<String>>>,
    /// Whether its members may read each other's jobs from now on.
    #[serde(with = "Extension::<226>")]
    pub members_read: Option<bool>,
    /// A limit of 0 on waiting jobs. A `max_pending` without it clears it.
    #[serde(with = "Extension::<268>")]
    pub forbids_pending: Option<bool>,
    /// The same for `max_pending_per_user`.
    #[serde(with = "Extension::<269>")]
    pub forbids_pending_per_user: Option<bool>,
}

impl Policy {
    /// The most jobs that may wait in the tenant and those below it; `None` = no limit.
    pub fn pending_limit(&self) -> Option<u64> {
        limit_of(self.max_pending, self.forbids_pending)
    }

    /// The same for each user, if the tenant sets one. While `max_pending_per_user` is absent, the built-in limit applies.
    pub fn pending_limit_per_user(&self) -> Option<u64> {
        limit_of(self.max_pending_per_user.unwrap_or(0), self.forbids_pending_per_user)
    }

    /// One row for each setting, in the order of the audit log. The state gives the level and the names of GPU types.
    pub(crate) fn table(&mut self, state: &State, set: &mut SetTenant, mut pass: Pass<'_>) {
        let level = state.meta.level;
        pass.plain("weight", &mut set.weight, &mut self.weight, display);
        counts_row(state, &mut pass, "guarantee", &mut set.guaranteed, &self.guaranteed);
        pass.plain("limit-gpus", &mut set.limit_gpus, &mut self.limit.gpus, or_none);
        counts_row(state, &mut pass, "limit-types", &mut set.limit_by_type, &self.limit.by_type);
        pass.plain("limit-cores", &mut set.limit_cores, &mut self.limit.cores, or_none);
        pass.plain("limit-mem", &mut set.limit_mem_mib, &mut self.limit.mem_mib, |size| or_none(size.map(mib)));
        pass.plain("may-borrow", &mut set.may_borrow, &mut self.may_borrow, display);
        pass.plain("default-limit", &mut set.default_limit_ms, &mut self.default_limit_ms, span);
        pass.plain("max-limit", &mut set.max_limit_ms, &mut self.max_limit_ms, span);
        pass.audit("idle", idle_policy(&self.idle));
        self.pending_rows(level, set, &mut pass);
        pass.plain("default-priority-class", &mut set.default_class, &mut self.default_class, text_or_none);
        pass.derived("owners", &mut set.owners, self.owners.clone(), names);
        pass.derived("members", &mut set.members, self.members.clone(), names);
        pass.derived("start-within", &mut set.start_within_ms, self.promise.within_ms, |ms| {
            or_none((ms > 0).then(|| span(ms)))
        });
        pass.derived("start-share", &mut set.start_share_ppm, self.promise.share_ppm, |ppm| {
            or_none((ppm > 0).then(|| f64::from(ppm) / 10_000.0))
        });
        // A setting has its default below its level, so the audit log never names it there.
        pass.plain("budget", &mut set.budget_gpu_ms, &mut self.budget_gpu_ms, |ms| {
            or_none(ms.map(|ms| ms as f64 / 3_600_000.0))
        });
        pass.derived("default-for", &mut set.default_for, self.default_for.clone(), names);
        pass.plain("limit-gpus-per-user", &mut set.limit_gpus_per_user, &mut self.limit_gpus_per_user, or_none);
        pass.plain("limit-jobs-per-user", &mut set.limit_jobs_per_user, &mut self.limit_jobs_per_user, or_none);
        pass.derived("direct-members", &mut set.direct_members, self.direct_members.clone(), |list| {
            list.map_or("*".to_owned(), names)
        });
        pass.derived("members-read", &mut set.members_read, self.first_shared_job.is_some(), display);
    }

    /// Each limit on waiting jobs is stored as a number and a flag.
    fn pending_rows(&mut self, level: u16, set: &mut SetTenant, pass: &mut Pass<'_>) {
        if matches!(pass, Pass::Store) {
            self.forbids_pending &= set.max_pending.is_none();
            self.forbids_pending_per_user &= set.max_pending_per_user.is_none();
            self.max_pending_per_user = set.max_pending_per_user.or(self.max_pending_per_user);
        }
        pass.copy(&mut set.max_pending, &mut self.max_pending);
        pass.copy(&mut set.forbids_pending, &mut self.forbids_pending);
        pass.copy(&mut set.forbids_pending_per_user, &mut self.forbids_pending_per_user);
        if let Some(jobs) = self.max_pending_per_user {
            pass.export(&mut set.max_pending_per_user, jobs);
        }
        if level < 7 {
            pass.audit("max-pending", display(self.max_pending));
            pass.audit("max-pending-per-user", or_none(self.max_pending_per_user));
            return;
        }
        pass.audit("max-pending", or_none(self.pending_limit()));
        let is_set = self.max_pending_per_user.is_some() || self.forbids_pending_per_user;
        let per_user = if is_set { or_none(self.pending_limit_per_user()) } else { "default".to_owned() };
        pass.audit("max-pending-per-user", per_user);
    }
}

fn limit_of(stored: u64, forbids: bool) -> Option<u64> {
    if forbids {
        return Some(0);
    }
    (stored > 0).then_some(stored)
}

/// The command names GPU types, and the record numbers them.
fn counts_row(
    state: &State,
    pass: &mut Pass<'_>,
    key: &'static str,
    given: &mut Option<BTreeMap<String, u32>>,
    stored: &BTreeMap<GpuTypeId, u32>,
) {
    let named = stored.iter().map(|(id, count)| (state.gpu_type_name(*id).to_owned(), *count));
    pass.export(given, named.clone().collect());
    pass.audit(key, names(named.map(|(name, count)| format!("{name}:{count}")).collect()));
}
