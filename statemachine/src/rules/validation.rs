//! Checks a site's rules, and keeps what they name from being removed. A rule with a stale name would silently stop
//! binding anyone.

use super::admission::names_in;
use super::conditions::{JobKind, LABEL_PREFIX};
use super::entries::{FIELDS, Value, item_of};
use crate::apply::MAX_GPU_TYPES;
use crate::apply::interning::{broken_name_rule, is_slug};
use crate::command::{Code, Rejection};
use crate::record::*;
use crate::spec::MAX_LIMIT_MS;
use crate::state::State;
use crate::text::clip;

/// Names in one list of a condition.
pub const MAX_NAMES: usize = 1_024;
pub const MAX_MESSAGE_BYTES: usize = 500;

impl Rule {
    /// The users, tenants or the like that it names anywhere.
    fn names(&self, attribute: Attribute) -> impl Iterator<Item = &String> {
        let of_conditions = [&self.when, &self.unless, &self.require].map(|it| names_in(it, attribute));
        let of_defaults = self.defaults.iter().flat_map(move |value| match (value, attribute) {
            (DefaultValue::Partition(name), Attribute::Partition) | (DefaultValue::Class(name), Attribute::Class) => {
                std::slice::from_ref(name)
            }
            (DefaultValue::GpuTypes(names), Attribute::GpuType) => names.as_slice(),
            _ => &[],
        });
        of_conditions.into_iter().flatten().chain(of_defaults)
    }
}

impl State {
    /// Refuses to remove a tenant, a partition or a class that a rule names.
    pub(crate) fn check_unnamed_by_rules(&self, attribute: Attribute, name: &str) -> Result<(), Rejection> {
        match self.rules.iter().find(|(_, rule)| rule.names(attribute).any(|named| named == name)) {
            Some((_, rule)) => {
                let detail = format!("rule {:?} names {name:?}: change the site file first", rule.name);
                Err(Rejection::new(Code::Conflict, detail))
            }
            None => Ok(()),
        }
    }

    pub(crate) fn check_rule(&self, rule: &Rule) -> Result<(), Rejection> {
        self.rule_error(rule).map_or(Ok(()), |detail| Err(Rejection::new(Code::InvalidSpec, detail)))
    }

    fn rule_error(&self, rule: &Rule) -> Option<String> {
        if let Some(allowed) = broken_name_rule(self, &rule.name) {
            return Some(format!("a rule's name must be {allowed}"));
        }
        if rule.message.len() > MAX_MESSAGE_BYTES || rule.message.chars().any(char::is_control) {
            return Some(format!("message must be one line of at most {MAX_MESSAGE_BYTES} bytes"));
        }
        for setting in rule.settings() {
            let path = clip(&format!("{}.{}", setting.table, setting.key));
            match setting.value {
                Value::Names(names) if !(1..=MAX_NAMES).contains(&names.len()) => {
                    return Some(format!("{path} has {} names, must have 1 to {MAX_NAMES}", names.len()));
                }
                Value::Number(bounds) if bounds.least > bounds.most => {
                    return Some(format!("{path} is an empty range: its lower end comes first"));
                }
                _ => {}
            }
        }
        let mut entries = [&rule.when, &rule.unless, &rule.require].into_iter().flatten();
        let given = entries.find_map(|entry| if let Criterion::Given(keys) = entry { given_error(keys) } else { None });
        given.or_else(|| rule.defaults.iter().find_map(default_error)).or_else(|| self.unknown_name_error(rule))
    }

    fn unknown_name_error(&self, rule: &Rule) -> Option<String> {
        let unknown = |attribute, what: &str, exists: &dyn Fn(&String) -> bool| {
            let name = rule.names(attribute).find(|name| !exists(name))?;
            Some(format!("there is no {what} {:?}", clip(name)))
        };
        let is_kind = |name: &String| JobKind::ALL.iter().any(|kind| kind.name() == name);
        let is_user =
            |name: &String| !name.is_empty() && !name.starts_with(['@', '*']) && !name.contains(char::is_control);
        let mut types = rule.names(Attribute::GpuType).chain(rule.caps.values().flat_map(|cap| cap.types.keys()));
        if let Some(name) = types.find(|name| !is_slug(name)) {
            return Some(format!("{:?} is no GPU type, which is written in a-z 0-9 . _ -", clip(name)));
        }
        unknown(Attribute::Tenant, "tenant", &|name| self.index.tenant_by_name.contains_key(name))
            .or_else(|| unknown(Attribute::Partition, "partition", &|name| self.meta.partitions.contains_key(name)))
            .or_else(|| unknown(Attribute::Class, "priority class", &|name| self.priorities.contains(name)))
            .or_else(|| unknown(Attribute::User, "user", &is_user).map(|it| it + ": list each user, or name a tenant"))
            .or_else(|| {
                let kinds = JobKind::ALL.map(JobKind::name).join(", ");
                unknown(Attribute::Kind, "kind", &is_kind).map(|error| format!("{error}: the kinds are {kinds}"))
            })
    }
}

fn given_error(keys: &[String]) -> Option<String> {
    let is_label = |key: &str| key.strip_prefix(LABEL_PREFIX).is_some_and(|label| !label.is_empty());
    let key = keys.iter().find(|key| item_of(&FIELDS, key).is_none() && !is_label(key))?;
    let known = FIELDS.map(|(_, key)| key).join(", ");
    Some(format!("given has {:?}, must list some of {known} and {LABEL_PREFIX}NAME", clip(key)))
}

fn default_error(value: &DefaultValue) -> Option<String> {
    let (amount, most) = match value {
        DefaultValue::Partition(_) | DefaultValue::Class(_) => return None,
        DefaultValue::GpuTypes(names) => (names.len() as u64, MAX_GPU_TYPES as u64),
        DefaultValue::TimeLimitMs(ms) => (*ms, MAX_LIMIT_MS),
        DefaultValue::CoresPerRank(cores) | DefaultValue::CoresPerGpu(cores) => (*cores, u16::MAX.into()),
        DefaultValue::MemMibPerRank(mib) | DefaultValue::MemMibPerCore(mib) | DefaultValue::MemMibPerGpu(mib) => {
            (*mib, u32::MAX.into())
        }
    };
    let key = value.setting().key;
    match amount {
        0 => Some(format!("default.{key} is 0: omit it instead")),
        _ if amount > most => Some(format!("default.{key} is more than a job can have")),
        _ => None,
    }
}
