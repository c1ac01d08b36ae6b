//! `access_rules`: limits per user, the caps of rules, partitions that only some tenants may use, and default tenants. The checks read
//! the operator's settings and the leases, and none of the indexes and selectors that enforce the rules.

use statemachine::record::{Job, Lease};
use statemachine::{State, TenantId, Token};

use crate::sim::coverage::{OWNED_NODE_USED, RULE_CAP_REACHED, USER_LIMIT_REACHED};
use crate::sim::model::site::{BATCH_RULE, GPU_RULE, OWNED_PARTITION, OWNED_RACK, USERS};
use crate::sim::world::World;

impl World {
    pub(super) fn audit_access_rules(&mut self, state: &State, token: Token, lease: &Lease) {
        // The same entry may have changed the rules after the grant.
        let Some(job) = state.jobs.get(&lease.task.job).filter(|_| self.audit.changed_us < self.now) else { return };
        self.audit_user_limits(state, (token, lease), &job.value);
        self.audit_rule_caps(state, token, &job.value);
        self.audit_partition(state, (token, lease), &job.value);
        for user in USERS {
            let live = state.tenants.iter().filter(|(_, tenant)| !tenant.removed);
            if live.filter(|(_, tenant)| tenant.policy.default_for.iter().any(|name| name == user)).count() > 1 {
                self.violate("access_rules", format!("{user} has two default tenants"));
            }
        }
    }

    fn audit_user_limits(&mut self, state: &State, (token, lease): (Token, &Lease), job: &Job) {
        for (top, tenant) in state.tenant_chain(job.tenant) {
            let (jobs, gpu_milli) = held_by_user(state, job, top, token);
            let job_limit = tenant.policy.limit_jobs_per_user.map_or(u64::MAX, u64::from);
            let gpu_limit = tenant.policy.limit_gpus_per_user.map_or(u64::MAX, |gpus| u64::from(gpus) * 1_000);
            if jobs > job_limit || gpu_milli > gpu_limit && lease.amounts.charged_milli() > 0 {
                let held = format!("{jobs} jobs and {gpu_milli} thousandths of GPUs");
                self.violate("access_rules", format!("token {token} gives its user {held} under {:?}", tenant.policy));
            } else if jobs == job_limit || gpu_milli == gpu_limit {
                self.sometimes.hit(USER_LIMIT_REACHED);
            }
        }
    }

    /// Recounts the leases up to `newest` under the two rules that the model sets.
    fn audit_rule_caps(&mut self, state: &State, newest: Token, job: &Job) {
        let cap = |name: &str| state.rules.iter().find(|(_, rule)| rule.name == name)?.1.caps.values().next();
        let Some(gpu_limit) = cap(BATCH_RULE).and_then(|cap| cap.gpus) else { return };
        let Some(job_limit) = cap(GPU_RULE).and_then(|cap| cap.jobs) else { return };
        let mut users_milli = 0;
        let mut gpu_jobs = 0;
        for (_, lease) in state.leases.iter().filter(|(token, _)| **token <= newest) {
            let Some(other) = state.jobs.get(&lease.value.task.job).map(|other| &other.value) else { continue };
            if other.user == job.user && other.service().is_none() {
                users_milli += lease.value.amounts.charged_milli();
            }
            gpu_jobs += u64::from(other.spec.shape.gpus() > 0);
        }
        if job.spec.shape.gpus() == 0 {
            return;
        }
        if gpu_jobs > job_limit || job.service().is_none() && users_milli > gpu_limit * 1_000 {
            let held = format!("{gpu_jobs} jobs with GPUs, and its user {users_milli} thousandths");
            self.violate(
                "access_rules",
                format!("token {newest} makes {held}, under caps of {job_limit} and {gpu_limit}"),
            );
        } else if gpu_jobs == job_limit || users_milli == gpu_limit * 1_000 {
            self.sometimes.hit(RULE_CAP_REACHED);
        }
    }

    fn audit_partition(&mut self, state: &State, (token, lease): (Token, &Lease), job: &Job) {
        let Some(owned) = state.meta.partitions.get(OWNED_PARTITION).filter(|it| !it.tenants.is_empty()) else {
            return;
        };
        let mut nodes = lease.parts.iter().filter_map(|part| state.nodes.get(&part.node));
        if !nodes.any(|node| node.value.labels.get("rack").is_some_and(|rack| rack == OWNED_RACK)) {
            return;
        }
        if state.tenant_chain(job.tenant).any(|(_, tenant)| owned.tenants.contains(&tenant.name)) {
            self.sometimes.hit(OWNED_NODE_USED);
        } else {
            self.violate("access_rules", format!("token {token} is in the partition of {:?}", owned.tenants));
        }
    }
}

/// The number and the GPU thousandths of the leases, up to `newest`, that the job's user holds below `top`.
fn held_by_user(state: &State, job: &Job, top: TenantId, newest: Token) -> (u64, u64) {
    let (mut jobs, mut gpu_milli) = (0, 0);
    for (_, lease) in state.leases.iter().filter(|(token, _)| **token <= newest) {
        let Some(other) = state.jobs.get(&lease.value.task.job).map(|other| &other.value) else { continue };
        if other.user == job.user && state.tenant_chain(other.tenant).any(|(id, _)| id == top) {
            jobs += 1;
            gpu_milli += lease.value.amounts.charged_milli();
        }
    }
    (jobs, gpu_milli)
}
