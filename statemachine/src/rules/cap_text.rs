//! What is said about a job that a cap blocks.

use super::caps::{CapSource, Holder, QuotaHit, Resource};
use crate::state::State;

impl QuotaHit {
    /// `used`, `asks` and `limit` for a message.
    fn numbers(&self) -> [String; 3] {
        let format = |amount: u64| if self.what.is_gpu() { crate::text::gpus(amount) } else { amount.to_string() };
        // The size of a share by memory is unknown until it is placed.
        let asks = if self.what.is_gpu() && self.asks == 1 { "a fraction".to_owned() } else { format(self.asks) };
        [format(self.used), asks, format(self.limit)]
    }
}

impl State {
    /// `tenant "a"` or `rule "debug"`.
    pub(crate) fn describe_source(&self, source: CapSource) -> String {
        match source {
            CapSource::Tenant(id) => format!("tenant {:?}", self.name_of_tenant(id)),
            CapSource::Rule(position) => format!("rule {:?}", self.rules.get(&position).map_or("", |it| &it.name)),
        }
    }

    /// Appends the site's own words, if the source is a rule that has some.
    pub(super) fn with_message(&self, text: String, source: CapSource) -> String {
        match source {
            CapSource::Rule(position) => match self.rules.get(&position) {
                Some(rule) => rule.with_message(text),
                None => text,
            },
            CapSource::Tenant(_) => text,
        }
    }

    /// `tenant "a" uses 6 of its 8 GPUs, 4 more would pass the limit`.
    pub fn quota_text(&self, hit: &QuotaHit) -> String {
        self.waiting_text(hit, hit.used)
    }

    /// Why the job waits, or can never start. It shows what is `running`, though jobs ahead may count in the hit too.
    pub fn quota_reason(&self, hit: &QuotaHit, running: u64) -> String {
        if hit.is_permanent() { self.never_text(hit) } else { self.waiting_text(hit, running) }
    }

    fn waiting_text(&self, hit: &QuotaHit, running: u64) -> String {
        let source = self.describe_source(hit.account.source);
        let unit = self.unit_name(hit.what, "s");
        let [used, asks, limit] = QuotaHit { used: running, ..hit.clone() }.numbers();
        let usage = match (hit.account.source, hit.account.holder) {
            (_, Holder::User(user)) => {
                format!("{} has {used} of the {limit} {unit} per user of {source}", self.user_name(user))
            }
            (_, Holder::Tenant(id)) => {
                format!("{} has {used} of the {limit} {unit} per tenant of {source}", self.name_of_tenant(id))
            }
            (CapSource::Tenant(_), Holder::All) => format!("{source} uses {used} of its {limit} {unit}"),
            (CapSource::Rule(_), Holder::All) => format!("jobs have {used} of the {limit} {unit} of {source}"),
        };
        let ahead = if running == hit.used { "" } else { " on top of the jobs ahead of it" };
        self.with_message(format!("{usage}, {asks} more would pass the limit{ahead}"), hit.account.source)
    }

    /// `tenant "a" may never use more than 4 GPUs, and this job needs 6: it cannot start`.
    fn never_text(&self, hit: &QuotaHit) -> String {
        let source = self.describe_source(hit.account.source);
        let whom = match (hit.account.source, hit.account.holder) {
            (CapSource::Tenant(_), Holder::User(_)) => format!("a user of {source}"),
            (CapSource::Tenant(_), _) => source,
            (CapSource::Rule(_), Holder::User(_)) => format!("under {source}, a user"),
            (CapSource::Rule(_), Holder::Tenant(_)) => format!("under {source}, a tenant"),
            (CapSource::Rule(_), Holder::All) => format!("under {source}, jobs"),
        };
        let [_, asks, limit] = hit.numbers();
        let unit = self.unit_name(hit.what, if hit.limit == hit.what.unit() { "" } else { "s" });
        let text = match (hit.what, hit.limit) {
            (Resource::Jobs, _) => format!("{whom} may run no jobs"),
            (_, 0) => format!("{whom} may use no {unit}, and this job needs {asks}"),
            _ => format!("{whom} may never use more than {limit} {unit}, and this job needs {asks}"),
        };
        self.with_message(format!("{text}: it cannot start"), hit.account.source)
    }

    fn unit_name(&self, resource: Resource, plural: &str) -> String {
        match resource {
            Resource::Gpus => format!("GPU{plural}"),
            Resource::GpusOf(gpu_type) => format!("{} GPU{plural}", self.gpu_type_name(gpu_type)),
            Resource::Cores => format!("core{plural}"),
            Resource::MemMib => "MiB".to_owned(),
            Resource::Jobs => format!("running job{plural}"),
        }
    }
}
