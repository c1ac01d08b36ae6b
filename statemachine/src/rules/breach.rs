//! A requirement that a job does not meet, and the refusal that names the rule, the bound and the request.

use vocabulary::grace::FREE_GRACE_MS;
use vocabulary::rules::{REQUIRE, Unit, unit_of};

use super::entries::Value;
use super::shorthand::RuleSource;
use crate::command::{Code, Rejection};
use crate::record::*;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Breach {
    pub source: RuleSource,
    pub rule: Rule,
    pub required: Criterion,
    /// What the job has. For `given`, the key that it lacks.
    pub actual: Value,
}

impl Breach {
    pub(crate) fn refusal(&self, spec: &JobSpec) -> Rejection {
        if let (RuleSource::Tenant, Criterion::Within(_, bounds)) = (self.source, &self.required) {
            return Rejection::new(Code::InvalidSpec, self.tenant_text(spec, bounds.most));
        }
        Rejection::new(Code::RuleRefused, self.rule.with_message(self.describe()))
    }

    /// `apply` stores this text for a service or a guest, so it must stay as released.
    fn tenant_text(&self, spec: &JobSpec, max_ms: u64) -> String {
        let name = &self.rule.name;
        if spec.limit_ms > max_ms {
            return format!("limit_ms is {}, the limit of tenant {name:?} is {max_ms}", spec.limit_ms);
        }
        format!(
            "kill_grace_ms is {}, but the time limit and the grace period beyond {FREE_GRACE_MS} must fit into \
             {max_ms}, the maximum of tenant {name:?}",
            spec.kill_grace_ms
        )
    }

    /// `rule debug requires time-limit to be at most 30 min, but this job's is 2 h`.
    pub fn describe(&self) -> String {
        let source = self.source.describe(&self.rule);
        let key = self.required.key();
        let unit = unit_of(REQUIRE, key).unwrap_or(Unit::Count);
        let actual = match (&self.required, &self.actual) {
            (Criterion::Given(_), missing) => {
                return format!("{source} requires jobs to state {}", missing.describe(unit));
            }
            (_, Value::Names(names)) if names.is_empty() => "this job names none".to_owned(),
            (Criterion::Within(Quantity::TimeLimit, _), Value::Number(time)) if time.least < time.most => {
                let counted = Value::Number(Bounds::exactly(time.most)).describe(unit);
                format!("with its long kill grace, this job's is {counted}")
            }
            (Criterion::Within(Quantity::Cores | Quantity::Mem, _), Value::Number(Bounds { least: 0, .. })) => {
                "this job requests none".to_owned()
            }
            (_, actual) => format!("this job's is {}", actual.describe(unit)),
        };
        format!("{source} requires {key} to be {}, but {actual}", self.required.value().describe(unit))
    }
}
