//! A site's rules: which jobs they match, what they fill in and require, and what they cap.
//!
//! `apply` admits a job once, when it is submitted or changed (`admission`), and records the rules that it matches. The
//! planner evaluates no condition: it reads that record, and looks up one account for each cap (`caps`). The limits of
//! tenants and partitions are compiled to rules (`shorthand`), so each kind of limit is enforced in one place.

pub mod admission;
pub mod breach;
mod cap_text;
pub mod caps;
mod conditions;
pub mod entries;
mod gpu_sizes;
pub mod headroom;
mod pending;
pub mod shorthand;
mod validation;

use std::cell::OnceCell;
use std::collections::BTreeMap;

use conditions::Facts;
pub use conditions::JobKind;
pub use validation::{MAX_MESSAGE_BYTES, MAX_NAMES};

use crate::id::{JobId, TenantId};
use crate::record::*;
use crate::state::State;

impl Job {
    pub fn applied_rules(&self) -> Option<&AppliedRules> {
        self.rare.as_ref()?.rules.as_deref()
    }

    /// The values that the job has from rules. They are recorded only at a site with named rules.
    pub fn given_defaults(&self) -> &[GivenDefault] {
        self.applied_rules().map_or(&[], |applied| &applied.defaults)
    }

    pub fn set_applied_rules(&mut self, applied: AppliedRules) {
        if applied != AppliedRules::default() {
            self.rare.get_or_insert_default().rules = Some(Box::new(applied));
        } else if let Some(rare) = &mut self.rare {
            rare.rules = None;
        }
    }
}

impl Facts<'_> {
    fn applied_rules(&self) -> AppliedRules {
        let mut applied = AppliedRules { defaults: self.defaults.to_vec(), ..AppliedRules::default() };
        for (position, rule) in self.state.rules.iter().filter(|(_, rule)| self.matches(rule)) {
            applied.matched.insert(*position);
            if !rule.caps.is_empty() {
                applied.capped.insert(*position);
            }
        }
        applied
    }
}

impl State {
    /// The named rules that match a job that has not ended.
    pub fn rules_of(&self, job: &Job) -> impl Iterator<Item = &Rule> {
        let mut matched = RuleSet::default();
        if job.ended.is_none() {
            matched = job.applied_rules().map(|applied| applied.matched).unwrap_or_default();
        }
        matched.iter().filter_map(|position| self.rules.get(&position))
    }

    /// Whether the rule can match some job of this user in this tenant.
    pub fn can_match(&self, rule: &Rule, user: &str, tenant: TenantId) -> bool {
        let decide = |criterion: &Criterion| match criterion {
            Criterion::OneOf(Attribute::User, names) => Some(names.iter().any(|name| name == user)),
            Criterion::OneOf(Attribute::Tenant, names) => {
                Some(self.tenant_chain(tenant).any(|(_, above)| names.contains(&above.name)))
            }
            _ => None,
        };
        let is_excepted = !rule.unless.is_empty() && rule.unless.iter().all(|it| decide(it) == Some(true));
        !is_excepted && rule.when.iter().all(|it| decide(it) != Some(false))
    }

    /// The tasks of the job's array; 1 for any other job.
    fn tasks_of(&self, job: &Job) -> u64 {
        self.array_of(job).unwrap_or(job).spec.array().map_or(1, |array| array.tasks().into())
    }

    /// Whether a rule that matches the job gives or requires its class.
    pub(crate) fn has_class_from_rule(&self, job: &Job) -> bool {
        let matched = job.applied_rules().map(|applied| applied.matched).unwrap_or_default();
        matched.iter().filter_map(|position| self.rules.get(&position)).any(|rule| rule.grants_class(job.spec.class()))
    }

    /// Matches all live jobs anew, after a change of the rules or of the tenant tree. No job's values change.
    pub(crate) fn refresh_rules(&mut self) {
        let mut outdated: Vec<(JobId, AppliedRules)> = Vec::new();
        // Finding the sizes of a shape may read all nodes, and most jobs share their shape with many.
        let mut known_sizes = BTreeMap::new();
        for (id, job) in self.jobs.iter().filter(|(_, job)| job.value.ended.is_none()) {
            let job = &job.value;
            let sizes: &mut OnceCell<_> = known_sizes.entry((&job.spec.shape, job.spec.doublings())).or_default();
            let facts = Facts {
                state: self,
                user: self.user_name(job.user),
                tenant: job.tenant,
                kind: JobKind::of_job(job, self.body(*id)),
                tasks: self.tasks_of(job),
                spec: &job.spec,
                gpu_types: &self.requested_gpu_types(&job.spec.shape),
                defaults: job.given_defaults(),
                counts_whole_nodes: true,
                sizes: std::mem::take(sizes),
            };
            let applied = facts.applied_rules();
            *sizes = facts.sizes;
            if job.applied_rules().map_or(applied != AppliedRules::default(), |recorded| *recorded != applied) {
                outdated.push((*id, applied));
            }
        }
        for (id, applied) in outdated {
            let Some(before) = self.jobs.get(&id).map(|job| job.value.cap_key()) else { continue };
            self.index.count_capped_job(before, false);
            self.index.count_capped_job(caps::CapKey { rules: applied.capped, ..before }, true);
            self.store_applied_rules(id, applied);
        }
        self.meta.policy = self.meta.policy.saturating_add(1);
    }

    /// Records other rules for a job, and moves its open lease to their accounts.
    pub(crate) fn store_applied_rules(&mut self, id: JobId, applied: AppliedRules) {
        let lease = self.lease_of(id).and_then(|token| self.leases.get_arc(&token));
        if let Some((lease, job)) = lease.zip(self.jobs.get(&id)) {
            let before = job.value.cap_key();
            self.index.count_capped_lease(before, &lease.value.amounts, false);
            self.index.count_capped_lease(caps::CapKey { rules: applied.capped, ..before }, &lease.value.amounts, true);
        }
        self.jobs.update(&id, |job| job.value.set_applied_rules(applied));
    }
}
