//! The invariants of loans within one cluster. Those across clusters are judged by the simulation.

use super::{MAX_GUEST_ATTEMPTS, TOKENS_PER_LOAN};
use crate::id::*;
use crate::record::Job;
use crate::state::State;
use crate::state::violation::{Violation, must};

impl State {
    /// The right to run is here or in one open loan, whose tokens no other attempt has.
    pub(crate) fn check_loan(&self, id: JobId, job: &Job) -> Result<(), Violation> {
        must(job.holds.away == job.loan().is_some(), "loan_iff_away", || format!("job {id} has {:?}", job.lending()))?;
        let is_hold_justified = !job.holds.partners || job.ended.is_some() || !self.meta.federation.asking.is_empty();
        must(is_hold_justified, "loan_iff_away", || format!("job {id} waits for partners, and none is asked"))?;
        if let Some(loan) = job.loan() {
            let is_open =
                job.ended.is_none() && job.spec.federation_policy().is_some() && self.partner(&loan.partner).is_some();
            must(is_open, "loan_iff_away", || format!("job {id} can't have {loan:?}"))?;
            let is_minted = loan.id.0.saturating_add(TOKENS_PER_LOAN - 1) <= self.meta.token.0
                && loan.attempts() <= MAX_GUEST_ATTEMPTS;
            must(is_minted, "token_grows", || format!("job {id} has {loan:?}, above the counter"))?;
        }
        let attempts = job.origin().and(self.tasks.get(&TaskKey::only(id))).map_or(0, |task| task.value.attempt);
        must(attempts <= MAX_GUEST_ATTEMPTS, "token_grows", || format!("guest {id} has had {attempts} attempts"))
    }

    /// Every guest belongs to a partner, and has its end recorded as soon as its job ends.
    pub(crate) fn check_guests(&self) -> Result<(), Violation> {
        for (key, guest) in self.guests.iter() {
            let job = self.jobs.get(&guest.job).map(|job| &job.value).filter(|job| job.ended.is_none());
            let key_revisions =
                job.and_then(Job::origin).is_some_and(|origin| (origin.home, origin.loan) == (key.home, key.loan));
            let is_kept = key_revisions == guest.last.is_none() && self.partner(&key.home).is_some();
            must(is_kept, "guest_kept", || format!("{key:?} is {guest:?}"))?;
        }
        Ok(())
    }
}
