//! Converts the site's rules for the protocol, and lists those that bind a user.

use std::collections::BTreeSet;

use proto::{error, reason, v1};
use statemachine::nodes::gpu_memory::split_size;
use statemachine::record::{Bounds, DefaultValue, Job, Rule, RuleSet, Scope};
use statemachine::rules::caps::{Asks, CapAccount, CapKey, CapSource, Holder, Resource};
use statemachine::rules::entries::{Setting, Value};
use statemachine::rules::shorthand::RuleSource;
use statemachine::{State, TenantId, UserId};
use tonic::Status;
use vocabulary::rules::capped_type;

use crate::api::jobs::site_defaults;

pub(super) fn from_proto(rule: v1::Rule) -> Result<Rule, Status> {
    let setting = |v1::RuleSetting { table, key, names, range }| {
        let bounds = range.map(|range| Bounds { least: range.least, most: range.most.unwrap_or(u64::MAX) });
        Setting { table, key, value: bounds.map_or(Value::Names(names), Value::Number) }
    };
    let settings = rule.settings.into_iter().map(setting).collect();
    Rule::from_settings(rule.name, rule.message, settings).map_err(|what| error::refusal(reason::INVALID_SPEC, what))
}

pub(super) fn to_proto(rule: &Rule) -> v1::Rule {
    let settings = rule.settings().into_iter().map(setting_to_proto).collect();
    v1::Rule { name: rule.name.clone(), settings, message: rule.message.clone() }
}

fn setting_to_proto(Setting { table, key, value }: Setting) -> v1::RuleSetting {
    match value {
        Value::Names(names) => v1::RuleSetting { table, key, names, range: None },
        Value::Number(Bounds { least, most }) => {
            let range = v1::NumberRange { least, most: (most < u64::MAX).then_some(most) };
            v1::RuleSetting { table, key, names: Vec::new(), range: Some(range) }
        }
    }
}

pub(in crate::api) fn given_defaults(job: &Job) -> Vec<v1::GivenDefault> {
    let to_proto = |value: &DefaultValue, source: &String| v1::GivenDefault {
        setting: Some(setting_to_proto(value.setting())),
        source: source.clone(),
    };
    job.given_defaults().iter().map(|given| to_proto(&given.value, &given.source)).collect()
}

/// The rules that can match the user's jobs: the named ones, then those that other settings stand for.
pub(super) fn binding(state: &State, user: &str) -> Result<Vec<v1::BindingRule>, Status> {
    let tenants = state.tenants_of_user(user);
    let viewer = Viewer { state, user: state.index.user_by_name.get(user).copied().unwrap_or(UserId(u32::MAX)) };
    let mut listed = Vec::new();
    for (position, rule) in state.rules.iter() {
        let matching: Vec<TenantId> = tenants.iter().copied().filter(|id| state.can_match(rule, user, *id)).collect();
        if !matching.is_empty() {
            listed.push(viewer.describe(RuleSource::Named(*position), rule, viewer.accounts_of(*position, &matching)));
        }
    }
    let chains: BTreeSet<TenantId> = tenants.iter().flat_map(|id| state.tenant_chain(*id)).map(|(id, _)| id).collect();
    for id in chains {
        let Some(rule) = state.tenant_rule_with_caps(id) else { continue };
        let holders = [Holder::User(viewer.user), Holder::All];
        let accounts = holders.map(|holder| CapAccount { source: CapSource::Tenant(id), holder });
        listed.push(viewer.describe(RuleSource::Tenant, &rule, accounts.into()));
    }
    let partitions: Vec<String> = state.meta.partitions.keys().cloned().collect();
    let of_partitions = state.partition_rules(&partitions).map(|rule| (RuleSource::Partition, rule));
    let of_site = state.site_rule(&site_defaults::as_rule_defaults(state)?).map(|rule| (RuleSource::Site, rule));
    listed.extend(of_partitions.chain(of_site).map(|(source, rule)| viewer.describe(source, &rule, BTreeSet::new())));
    Ok(listed)
}

struct Viewer<'a> {
    state: &'a State,
    user: UserId,
}

impl Viewer<'_> {
    /// The accounts in which a named rule counts the user's jobs in these tenants.
    fn accounts_of(&self, position: u32, tenants: &[TenantId]) -> BTreeSet<CapAccount> {
        let mut rules = RuleSet::default();
        rules.insert(position);
        let keys = tenants.iter().map(|tenant| CapKey { tenant: *tenant, user: self.user, rules });
        keys.flat_map(|key| self.state.rule_caps(key)).map(|(account, _)| account).collect()
    }

    fn describe(&self, source: RuleSource, rule: &Rule, accounts: BTreeSet<CapAccount>) -> v1::BindingRule {
        let mut usage = Vec::new();
        for account in accounts {
            let scope: Scope = account.scope();
            let tenant = match account.holder {
                Holder::Tenant(id) => self.state.tenants.get(&id).map(|it| it.name.clone()).unwrap_or_default(),
                Holder::User(_) | Holder::All => String::new(),
            };
            for (key, limit) in rule.caps.get(&scope).map(|cap| cap.limits()).unwrap_or_default() {
                if self.has_rule_of_its_own(&key) {
                    continue;
                }
                let used = self.used(account, &key);
                usage.push(v1::CapUsage { table: scope.key().to_owned(), key, tenant: tenant.clone(), used, limit });
            }
        }
        let source = match source {
            RuleSource::Named(_) => "RULE",
            RuleSource::Tenant => "TENANT",
            RuleSource::Partition => "PARTITION",
            RuleSource::Site => "SITE",
        };
        v1::BindingRule { rule: Some(to_proto(rule)), source: source.to_owned(), usage }
    }

    /// A cap on a GPU size is counted by a derived rule, unless nodes name their type so.
    fn has_rule_of_its_own(&self, key: &str) -> bool {
        capped_type(key).is_some_and(|name| split_size(name).is_some() && self.state.gpu_type(name).is_none())
    }

    fn used(&self, account: CapAccount, key: &str) -> f64 {
        let resource = match key {
            "pending" => return self.state.pending_in(account) as f64,
            "gpus" => Some(Resource::Gpus),
            "cores" => Some(Resource::Cores),
            "mem" => Some(Resource::MemMib),
            "jobs" => Some(Resource::Jobs),
            _ => capped_type(key).and_then(|name| self.state.gpu_type(name)).map(Resource::GpusOf),
        };
        resource.map_or(0.0, |what| self.state.held_in(account).amount_of(what) as f64 / what.unit() as f64)
    }
}
