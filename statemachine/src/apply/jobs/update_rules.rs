//! The part of UpdateJob that takes a changed job through the site's rules.
//!
//! A waiting job is admitted like a submission if the update changes anything that conditions read, and what rules gave
//! it is given anew. A running job keeps its values, and is refused only for what the update itself breaks.
//!
//! Refuses RULE_REFUSED, QUOTA_PENDING, and QUOTA if a running job would enter a full cap. An operator's update may
//! break a requirement, which is audited.

use super::submit;
use crate::command::{Code, NewOption, NewOrder, Rejection, UpdateJob};
use crate::id::JobId;
use crate::record::*;
use crate::rules::admission::Applicant;
use crate::rules::breach::Breach;
use crate::rules::caps::{CapKey, CapSource, Held};
use crate::state::State;

/// An update and the job as it was before.
pub(super) struct Readmission<'a> {
    pub state: &'a State,
    pub id: JobId,
    pub former: &'a Job,
    pub lease: Option<&'a Lease>,
    pub update: &'a UpdateJob,
    pub order: &'a NewOrder,
    pub is_operator: bool,
}

impl Readmission<'_> {
    /// Completes and checks `job`, which has the update's own changes. Returns the breaches that an operator waives.
    pub(super) fn admit(&self, job: &mut Applicant<'_>) -> Result<Vec<Breach>, Rejection> {
        let before = Applicant::of_job(self.state, self.id, self.former);
        let named = self.named_fields();
        let sets_order = named.contains(&Field::Class);
        if sets_order {
            job.spec.priority = self.order.priority.unwrap_or(0);
            let class = self.order.class.as_deref().unwrap_or_else(|| self.kept_class(job));
            job.spec.set_class(class);
        }
        named.iter().for_each(|field| job.forget_default(*field));
        let is_checked = if self.state.meta.level >= 7 {
            !job.is_alike(&before)
        } else {
            named.contains(&Field::TimeLimit) || !self.update.options.is_empty()
        };
        let fields = self.fields_to_fill(&named, is_checked);
        for given in job.defaults.clone() {
            if fields.contains(&given.value.field()) {
                job.clear(given.value.field());
            }
        }
        if self.state.meta.level >= 7 && named.contains(&Field::TimeLimit) {
            job.spec.set_wants_no_limit(self.update.limit_ms == Some(0));
        }
        job.fill(&fields, &[])?;
        if sets_order {
            let names_class = self.order.class.as_ref().is_some_and(|class| !class.is_empty());
            submit::set_priority(job, self.is_operator, names_class)?;
        } else if job.spec.class() != before.spec.class() {
            let former_class = self.state.priorities.get(&before.spec.class().to_owned());
            if former_class.is_some_and(|class| class.value == job.spec.priority) {
                job.spec.priority = 0;
            }
            submit::set_priority(job, self.is_operator, false)?;
        }
        if !is_checked {
            return Ok(Vec::new());
        }
        let mut breaches = job.breaches();
        if self.lease.is_some() && self.state.meta.level >= 7 {
            let earlier = before.breaches();
            breaches.retain(|breach| !earlier.contains(breach));
        }
        if self.is_operator && self.state.meta.level >= 7 {
            return Ok(breaches);
        }
        match breaches.first() {
            Some(breach) if !(self.is_operator && self.lease.is_some()) => Err(breach.refusal(&job.spec)),
            _ => Ok(Vec::new()),
        }
    }

    /// The class of a job whose update names only a priority. Without it, a preemptible job would become safe from
    /// preemption. A default class is given anew.
    fn kept_class(&self, job: &Applicant<'_>) -> &str {
        let is_default = self.former.given_defaults().iter().any(|given| given.value.field() == Field::Class);
        let is_kept = self.state.meta.level >= 7 && !is_default && job.tenant == self.former.tenant;
        if is_kept { self.former.spec.class() } else { "" }
    }

    /// The fields for which the update states a value, which may be empty.
    fn named_fields(&self) -> Vec<Field> {
        let update = self.update;
        let needs = update.needs.as_deref();
        let is_named = |field: &Field| match field {
            Field::Partition => update.options.iter().any(|option| matches!(option, NewOption::Partitions(_))),
            Field::Class => self.order.priority.is_some() || self.order.class.is_some(),
            Field::GpuType => needs.is_some_and(|needs| needs.gpu_types.is_some()),
            Field::TimeLimit => update.limit_ms.is_some() || update.limit_change_ms != 0,
            Field::Cores => needs.is_some_and(|needs| needs.cores_per_rank.is_some()),
            Field::Mem => needs.is_some_and(|needs| needs.mem_mib_per_rank.is_some()),
        };
        Field::ALL.into_iter().filter(is_named).collect()
    }

    fn fields_to_fill(&self, named: &[Field], is_checked: bool) -> Vec<Field> {
        let is_waiting = self.lease.is_none();
        let is_readmitted = is_waiting && is_checked && self.state.meta.level >= 7;
        let has_default = |field: Field| self.former.given_defaults().iter().any(|it| it.value.field() == field);
        let is_filled = |field: &Field| match field {
            // A job keeps a partition that was removed, and the lack of a class.
            Field::Partition | Field::Class => named.contains(field) || is_readmitted && has_default(*field),
            Field::TimeLimit if is_waiting => is_checked,
            // An operator can lift the limit of a running job.
            Field::TimeLimit => named.contains(field) && !self.is_operator,
            Field::GpuType | Field::Cores | Field::Mem => is_readmitted,
        };
        Field::ALL.into_iter().filter(is_filled).collect()
    }

    /// Refuses a job that would enter a cap that has no room for it, or escape one by changing its class.
    pub(super) fn check_caps(&self, key: CapKey, class: &str) -> Result<(), Rejection> {
        let state = self.state;
        let former = self.former.cap_key();
        if key == former {
            return Ok(());
        }
        let Some(lease) = self.lease else { return state.check_pending(state.user_name(key.user), key, Some(former)) };
        self.check_stays_in_caps(key, class)?;
        let held = Held::of_job(lease.amounts.clone());
        for account in state.accounts_of(key).into_iter().filter(|account| !state.counts_in(former, *account)) {
            let mut used = state.held_in(account);
            used.add(&state.claimed_in(account, None));
            if let Some(hit) = state.limits_of(account).hit(&used, &held) {
                return Err(Rejection::new(Code::Quota, state.quota_text(&hit)));
            }
        }
        Ok(())
    }

    /// A capped class could otherwise start any number of jobs, each of which then leaves it. A job that becomes
    /// preemptible keeps nothing by that.
    fn check_stays_in_caps(&self, key: CapKey, class: &str) -> Result<(), Rejection> {
        let state = self.state;
        let is_preemptible = state.priorities.get(&class.to_owned()).is_some_and(|class| class.preemptible);
        if self.is_operator || is_preemptible || class == self.former.spec.class() {
            return Ok(());
        }
        let former = state.accounts_of(self.former.cap_key());
        let mut of_rules = former.into_iter().filter(|account| matches!(account.source, CapSource::Rule(_)));
        let Some(left) = of_rules.find(|account| !state.counts_in(key, *account)) else { return Ok(()) };
        let source = state.describe_source(left.source);
        let detail = format!("the job started under a cap of {source}, so it can only change to a preemptible class");
        Err(Rejection::new(Code::RuleRefused, detail))
    }
}
