//! Compiles the limits and defaults of tenants, partitions and the policy into rules, so that only rules are enforced.

use crate::id::TenantId;
use crate::record::*;
use crate::state::State;

/// Where a rule comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleSource {
    /// A `[rules.NAME]` table, by its position.
    Named(u32),
    Tenant,
    Partition,
    /// The policy and the job defaults.
    Site,
}

impl RuleSource {
    /// `rule debug`, `tenant vision`.
    pub fn describe(self, rule: &Rule) -> String {
        match self {
            Self::Named(_) => format!("rule {}", rule.name),
            Self::Tenant => format!("tenant {}", rule.name),
            Self::Partition => format!("partition {}", rule.name),
            Self::Site => "the site's defaults".to_owned(),
        }
    }
}

/// A default and a maximum in ms, of which 0 stands for none.
fn time_rule(name: &str, attribute: Attribute, default_ms: u64, max_ms: u64) -> Rule {
    let mut rule = Rule { name: name.to_owned(), ..Rule::default() };
    rule.when.push(Criterion::OneOf(attribute, vec![name.to_owned()]));
    if default_ms > 0 {
        rule.defaults.push(DefaultValue::TimeLimitMs(default_ms));
    }
    if max_ms > 0 {
        rule.require.push(Criterion::Within(Quantity::TimeLimit, Bounds::at_most(max_ms)));
    }
    rule
}

fn tenant_rule(Tenant { name, policy, .. }: &Tenant) -> Option<Rule> {
    if policy.default_limit_ms == 0 && policy.max_limit_ms == 0 && policy.default_class.is_empty() {
        return None;
    }
    let mut rule = time_rule(name, Attribute::Tenant, policy.default_limit_ms, policy.max_limit_ms);
    if !policy.default_class.is_empty() {
        rule.defaults.insert(0, DefaultValue::Class(policy.default_class.clone()));
    }
    Some(rule)
}

impl State {
    /// The defaults and requirements that the tenant and those above it state, lowest first.
    pub(super) fn tenant_rules(&self, tenant: TenantId) -> impl Iterator<Item = Rule> {
        self.tenant_chain(tenant).filter_map(|(_, tenant)| tenant_rule(tenant))
    }

    /// All that the tenant's own settings stand for, to show it; `None` if that is nothing.
    pub fn tenant_rule_with_caps(&self, id: TenantId) -> Option<Rule> {
        let tenant = self.tenants.get(&id)?;
        let mut rule = tenant_rule(tenant).unwrap_or_else(|| time_rule(&tenant.name, Attribute::Tenant, 0, 0));
        let policy = &tenant.policy;
        for (scope, pending) in
            [(Scope::PerUser, policy.pending_limit_per_user()), (Scope::Total, policy.pending_limit())]
        {
            rule.caps.insert(scope, Cap { pending, ..self.tenant_cap(tenant, scope) });
        }
        rule.caps.retain(|_, cap| *cap != Cap::default());
        (!rule.caps.is_empty() || !rule.defaults.is_empty() || !rule.require.is_empty()).then_some(rule)
    }

    pub fn partition_rules(&self, names: &[String]) -> impl Iterator<Item = Rule> {
        names.iter().filter_map(|name| {
            let Partition { default_limit_ms, max_limit_ms, .. } = *self.meta.partitions.get(name)?;
            let has_limits = default_limit_ms > 0 || max_limit_ms > 0;
            has_limits.then(|| time_rule(name, Attribute::Partition, default_limit_ms, max_limit_ms))
        })
    }

    /// `job_defaults` are those of `[defaults]` that the leader found to suit the job.
    pub fn site_rule(&self, job_defaults: &[DefaultValue]) -> Option<Rule> {
        let class = &self.meta.settings.planning.default_class;
        let mut defaults = job_defaults.to_vec();
        if !class.is_empty() {
            defaults.insert(0, DefaultValue::Class(class.clone()));
        }
        (!defaults.is_empty()).then(|| Rule { defaults, ..Rule::default() })
    }

    /// The tenant's limits on running jobs. `pending` has its limits on waiting ones.
    pub(super) fn tenant_cap(&self, tenant: &Tenant, scope: Scope) -> Cap {
        let policy = &tenant.policy;
        if scope == Scope::PerUser {
            let gpus = policy.limit_gpus_per_user.map(u64::from);
            return Cap { gpus, jobs: policy.limit_jobs_per_user.map(u64::from), ..Cap::default() };
        }
        let Ceiling { gpus, by_type: _, cores, mem_mib } = policy.limit;
        // A tenant that may not borrow has a limit on every type.
        let types = self.index.gpu_type_by_name.iter();
        let types = types.filter_map(|(name, id)| Some((name.clone(), tenant.limit_of(*id)?.into()))).collect();
        Cap { gpus: gpus.map(u64::from), types, cores: cores.map(u64::from), mem_mib, ..Cap::default() }
    }
}
