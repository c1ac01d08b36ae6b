//! Builds home's ledger for a partner, and extracts what is new from the response.

use planted::{Bug, planted};

use super::{Holdings, LATE_START_TIMEOUT_MS, Ledger, LedgerEntry, MAX_MOVES, MAX_OFFERS, Offer, Statement};
use crate::command::SubmitJob;
use crate::id::*;
use crate::record::spec::JobOptions;
use crate::record::*;
use crate::state::State;
use crate::tenants::budget::Budgets;

/// Bytes of commands and variables in one ledger, beyond its first offer.
const MAX_OFFER_BYTES: usize = 128 << 10;
/// Maximum loans adopted by one command.
const MAX_ADOPTED_LOANS: usize = 4_096;

impl State {
    /// The open loans to a partner, oldest first.
    pub fn loans_to(&self, partner: [u8; 16]) -> impl Iterator<Item = (JobId, &Job, &Loan)> {
        self.index.loans.range((partner, Token(0))..=(partner, Token(u64::MAX))).filter_map(|(_, id)| {
            let job = &self.jobs.get(id)?.value;
            Some((*id, job, job.loan()?))
        })
    }

    /// The lendable jobs and arrays that wait only for resources: by priority, then oldest first.
    pub fn leavers(&self) -> impl Iterator<Item = (JobId, &Job)> {
        let jobs = self.index.leavers.iter().filter_map(|(_, _, id)| Some((*id, &self.jobs.get(id)?.value)));
        let mut budgets = Budgets::default();
        jobs.filter(move |(_, job)| !self.is_kept_back(job) && budgets.loan_shortfall(self, job).is_none())
    }

    /// Its array may keep a job from starting, and a partner could not restore a managed checkpoint.
    pub(crate) fn is_kept_back(&self, job: &Job) -> bool {
        self.is_stopped(job)
            || job.spec.shape.node_selector.as_ref().is_some_and(|it| it.checkpoints)
            || self.array_of(job).is_some_and(|array| array.holds.user || array.holds.launch)
    }

    /// `None`: there is no such partner.
    pub fn ledger(&self, name: &str) -> Option<Ledger> {
        let (partner, own) = (self.partners.get(&name.to_owned())?, &self.meta.federation);
        let unknown = own.asking.iter().filter(|name| !self.partners.contains(name));
        let is_asking = own.asking.contains(name);
        let mut ledger = Ledger {
            generation: own.generation,
            upto: self.meta.token,
            partners: self.partners.iter().map(|(name, _)| name).chain(unknown).cloned().collect(),
            is_asking,
            lease_ms: if is_asking { self.meta.finite_lease_ms(own.asking_lease_ms) } else { 0 },
            ..Ledger::default()
        };
        let (mut bytes, mut budgets) = (0, Budgets::default());
        for (id, job, loan) in self.loans_to(partner.cluster) {
            let wish = self.wish(job, loan, &mut budgets);
            ledger.lease_ms = ledger.lease_ms.max(self.meta.finite_lease_ms(job.spec.lease_ttl_ms));
            ledger.loans.push(LedgerEntry { loan: loan.id, to_generation: loan.to_generation, wish, seen: loan.seen });
            let is_due = loan.seen.is_none() && wish == Wish::Keep && loan.id > own.generation;
            if is_due && ledger.offers.len() < MAX_OFFERS && bytes <= MAX_OFFER_BYTES {
                let offer = self.offer(id, job, loan);
                bytes += offer.submit.body.size();
                ledger.offers.extend((ledger.offers.is_empty() || bytes <= MAX_OFFER_BYTES).then_some(offer));
            }
        }
        Some(ledger)
    }

    /// The action that home requests for the guest.
    pub fn wish(&self, job: &Job, loan: &Loan, budgets: &mut Budgets) -> Wish {
        let (moves, skipped_by) = job.lending().map_or((0, None), |lending| (lending.moves, lending.skipped_by));
        let waited_ms = self.meta.clock_ms.saturating_sub(loan.waits_since_ms);
        let is_late = loan.live.is_none()
            && loan.within_ms.is_some_and(|ms| waited_ms > ms.saturating_add(LATE_START_TIMEOUT_MS));
        match () {
            () if self.is_stopped(job) || skipped_by.is_some() => Wish::Cancel,
            () if loan.is_recalled => Wish::Requeue,
            () if job.holds.user || self.is_kept_back(job) || is_late && moves < MAX_MOVES => Wish::Return,
            () if budgets.recalls(self, job) => Wish::Return,
            () => Wish::Keep,
        }
    }

    fn offer(&self, id: JobId, job: &Job, loan: &Loan) -> Offer {
        let task = self.tasks.get(&TaskKey::only(id)).map(|task| &task.value);
        let mut submit = self.as_guest(id, job);
        submit.spec.retry.max = submit.spec.retry.max.saturating_sub(task.map_or(0, |task| task.used.retries));
        let attached = self.body(id).and_then(|body| body.attached.as_ref());
        let item = |index| attached.and_then(|attached| attached.item(index)).unwrap_or_default().to_owned();
        let origin = Origin {
            job: id,
            loan: loan.id,
            attempts_before: loan.attempts_before,
            task: job.position_seen(id).map(|element| (element.array, element.index, item(element.index))),
            return_after_ms: job.spec.federation_policy().map_or(0, |policy| policy.return_after_ms),
            ..Origin::default()
        };
        let checkpoint = task.and_then(|task| task.checkpoint.as_deref()).map(|it| (it.path.clone(), it.step));
        Offer {
            origin,
            to_generation: loan.to_generation,
            within_ms: loan.within_ms,
            submit,
            checkpoint,
            declined: None,
        }
    }

    /// The job as sent to a partner, without its cluster-local fields.
    fn as_guest(&self, id: JobId, job: &Job) -> SubmitJob {
        let mut spec = job.spec.clone();
        let gpu_types = self.requested_gpu_types(&spec.shape);
        spec.shape.set_gpu_types(&[]);
        // The partner fills this in by its own feature level.
        spec.shape.host = Default::default();
        let mut nodes = spec.shape.node_selector.take().unwrap_or_default();
        (nodes.without, nodes.account, nodes.things, nodes.partitions) = Default::default();
        nodes.devices.extend(spec.licenses().cloned().unwrap_or_default());
        spec.shape.node_selector = (!nodes.is_empty()).then_some(nodes);
        spec.lease_ttl_ms = self.meta.finite_lease_ms(spec.lease_ttl_ms);
        if let Some(bound_ms) = spec.federation_policy().map(|policy| policy.return_after_ms).filter(|ms| *ms > 0) {
            spec.lease_ttl_ms = spec.lease_ttl_ms.min(bound_ms / 2);
            spec.kill_grace_ms = spec.kill_grace_ms.min(spec.lease_ttl_ms / 4);
        }
        spec.terms = spec.terms.as_deref().and_then(JobOptions::of_guest);
        let mut body = self.body(id).cloned().unwrap_or_default();
        if let Some(attached) = &mut body.attached {
            (attached.items, attached.mail) = Default::default();
        }
        let (tenant, queue, priority_class) = Default::default();
        SubmitJob {
            tenant,
            queue,
            gpu_types,
            spec,
            body,
            hold: false,
            priority_class,
            request_digest: None,
            job_defaults: Vec::new(),
        }
    }

    /// Reduces a partner's statement to what changes this state; `None` if nothing does.
    pub fn learned(&self, name: &str, mut statement: Statement) -> Option<Statement> {
        let partner = self.partners.get(&name.to_owned()).filter(|partner| self.believes(partner, &statement))?;
        statement.news.retain(|news| self.is_moved_by(partner, news).is_some());
        if self.meta.level < 4 {
            statement.news.iter_mut().flat_map(|news| &mut news.tried).for_each(|tried| tried.gpu_milli = 0);
        }
        if self.meta.level < 7 {
            statement.news.iter_mut().flat_map(|news| &mut news.tried).for_each(|tried| tried.recorded_cause = None);
        }
        statement.holdings.take_if(|_| !self.meta.federation.asking.contains(name));
        if let Some(Holdings { guests, has_more, .. }) = &mut statement.holdings {
            guests.retain(|(loan, job)| self.may_adopt(*job, *loan));
            *has_more = guests.len() > MAX_ADOPTED_LOANS;
            guests.truncate(MAX_ADOPTED_LOANS);
        }
        let is_new =
            !statement.news.is_empty() || statement.holdings.is_some() || statement.generation > partner.generation;
        is_new.then_some(statement)
    }

    pub(crate) fn believes(&self, partner: &Partner, statement: &Statement) -> bool {
        let is_for_this_life =
            statement.to_generation == self.meta.federation.generation || planted(Bug::AnswersToAnyLife);
        is_for_this_life && statement.generation >= partner.generation
    }

    /// The job that this status is about, if the status can be applied now.
    pub(crate) fn is_moved_by(&self, partner: &Partner, news: &GuestStatus) -> Option<JobId> {
        let has_result = news.end.as_ref().is_some_and(|end| end.outcome.is_some());
        let any = || (has_result && planted(Bug::AnyLoanMayEndIt)).then_some(news.home_job);
        let id = self.index.loans.get(&(partner.cluster, news.loan)).copied().or_else(any)?;
        let job = &self.jobs.get(&id)?.value;
        let is_new = Some(news.stamp) > job.loan()?.seen || news.end.is_some() && !(has_result && job.holds.partners);
        (is_new && self.lease_of(id).is_none()).then_some(id)
    }

    pub fn lease_of(&self, id: JobId) -> Option<Token> {
        match self.tasks.get(&TaskKey::only(id))?.value.phase {
            Phase::Leased { token } => Some(token),
            _ => None,
        }
    }

    /// Whether the loan is of a job that a restored home has, and newer than all that it knows of that job.
    pub(crate) fn may_adopt(&self, id: JobId, loan: Token) -> bool {
        if loan >= self.meta.federation.generation {
            return false;
        }
        let Some(job) = self.jobs.get(&id).map(|job| &job.value) else {
            let array = self.unstarted_task(id).filter(|_| self.end_of_unstarted(id).is_none());
            return array.and_then(|(array, _)| self.jobs.get(&array)).is_some_and(|array| array.value.holds.partners);
        };
        let fence = self.tasks.get(&TaskKey::only(id)).and_then(|task| task.value.fence.as_ref());
        let known = fence.map(|fence| fence.value).max(job.lending().map(|lending| lending.newest));
        let is_newest = Some(loan) > known || planted(Bug::AnyLoanAdopted);
        is_newest && job.holds.partners && job.ended.is_none() && job.array().is_none()
    }
}

impl JobOptions {
    /// The attachments that are sent with a lent job.
    pub(crate) fn of_guest(&self) -> Option<Box<Self>> {
        let Self { deadline_wall_ms, checkpoint_signal, doublings, .. } = *self;
        let terms = Self { deadline_wall_ms, checkpoint_signal, doublings, ..Self::default() };
        (terms != Self::default()).then(|| Box::new(terms))
    }
}
