//! A partner's side of a loan: accepts or declines a job, stops its guest, and archives the result. `loans` has the
//! rules.
//!
//! These commands refuse nothing: an offer that this cluster would refuse is declined with that reason.

use planted::{Bug, planted};

use crate::apply::jobs::submit;
use crate::command::context::Ctx;
use crate::command::{Reply, SubmitJob};
use crate::federation::loans::{Intake, MAX_LOANS, Offer};
use crate::id::*;
use crate::jobs::lease::Ruling;
use crate::jobs::transition::Trigger;
use crate::record::*;
use crate::state::State;
use crate::text::clip;

/// Maximum results kept per home, in case it is restored from a backup.
const MAX_FILED_RESULTS: usize = 20_000;

pub(super) fn apply_intake(state: &mut State, ctx: &mut Ctx<'_>, name: &String, intake: &Intake) {
    let Some(home) = state.home_in(name, intake.generation).map(|home| home.cluster) else { return };
    note_home_generation(state, ctx, name, intake.generation);
    for offer in &intake.offers {
        decide_offer(state, ctx, name, offer);
    }
    state.partners.update(name, |home| {
        home.refused = home.refused.max(intake.refuses);
        if let Some(reported) = intake.partners.clone() {
            (home.partners, home.partners_upto) = reported;
        }
    });
    for (loan, wish) in &intake.wishes {
        recall_guest(state, ctx, home, *loan, *wish, &format!("{name} called it back"));
    }
    for loan in &intake.over {
        let key = GuestKey { home, is_filed: false, loan: *loan };
        if state.guests.get(&key).is_some_and(|guest| guest.last.is_some()) {
            archive_loan(state, key);
        }
    }
    if !intake.over.is_empty() {
        forget_old_results(state, home);
    }
}

/// After home was restored, its earlier guests start no more attempts: the job may have had a later attempt that the
/// restored home does not know.
pub(super) fn note_home_generation(state: &mut State, ctx: &mut Ctx<'_>, name: &String, generation: Token) {
    let Some(home) = state.partners.get(name) else { return };
    if generation <= home.generation {
        return;
    }
    let home = home.cluster;
    state.partners.update(name, |home| home.generation = generation);
    state.lose_partner_history(name);
    for loan in open_loans(state, home) {
        recall_guest(state, ctx, home, loan, Wish::Return, &format!("{name} was restored from a copy"));
    }
}

fn open_loans(state: &State, home: [u8; 16]) -> Vec<Token> {
    state.guests_of(home, false).map(|(loan, _)| loan).collect()
}

/// Accepts or declines an offer. Either way there is a record, from which home learns the answer.
fn decide_offer(state: &mut State, ctx: &mut Ctx<'_>, name: &String, offer: &Offer) {
    let loan = offer.origin.loan;
    let Some(home) = state.partners.get(name).cloned() else { return };
    // Home repeats its offers, and each loan is decided only once.
    if loan <= home.refused {
        return;
    }
    state.partners.update(name, |home| home.refused = loan);
    // An offer from before a restore of this cluster may have been accepted already.
    if !state.is_for_me(offer.to_generation) {
        return;
    }
    let mut guest = Guest {
        home_job: offer.origin.job,
        job: JobId(0),
        wish: Wish::Keep,
        why: String::new(),
        last: None,
        at_ms: state.meta.clock_ms,
    };
    match submit_guest(state, ctx, name, &home, offer) {
        Ok(job) => guest.job = job,
        Err(why) => {
            let end = Some(End { why: clip(&why), ..End::default() });
            guest.last = Some(GuestStatus { loan, home_job: guest.home_job, end, ..GuestStatus::default() });
        }
    }
    state.guests.insert(GuestKey { home: home.cluster, is_filed: false, loan }, guest);
}

fn submit_guest(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    name: &str,
    home: &Partner,
    offer: &Offer,
) -> Result<JobId, String> {
    let hosting = home.hosting(name)?;
    if let Some(why) = &offer.declined {
        return Err(why.clone());
    }
    if state.guests.len() >= MAX_LOANS && state.guests_of(home.cluster, false).count() >= MAX_LOANS {
        return Err(format!("it has {MAX_LOANS} guests of {name}, the limit"));
    }
    let submit = Box::new(hosting.submission(offer.submit.clone()));
    let mut as_account = Ctx { actor: &hosting.account, request: None, changes: Vec::new(), ..*ctx };
    as_account.job_kind = Some(crate::rules::JobKind::Guest);
    let reply = submit::apply(state, &mut as_account, submit).map_err(|refusal| refusal.detail)?;
    let Reply::Stored(StoredReply::Job(id)) = reply else {
        return Err("the submission made no job".to_owned());
    };
    ctx.changes.append(&mut as_account.changes);
    let promised_ms = offer.within_ms.map(|ms| state.meta.clock_ms.saturating_add(ms));
    let origin = Origin {
        home: home.cluster,
        cluster: name.to_owned(),
        promised_ms,
        is_cancelled: false,
        ..offer.origin.clone()
    };
    state.change_job(ctx, id, |state, _| {
        state.jobs.update(&id, |job| job.value.rare.get_or_insert_default().origin = Some(Box::new(origin)));
        if let Some((path, step)) = offer.checkpoint.clone() {
            state.touch_task(TaskKey::only(id));
            let checkpoint = Checkpoint { path, attempt: 0, clock_ms: 0, step, is_managed: false };
            state.tasks.update(&TaskKey::only(id), |task| task.value.checkpoint = Some(checkpoint.into()));
        }
    });
    Ok(id)
}

impl Hosting {
    /// A partner's job on this cluster's terms: no partner chooses its tenant, its priority or a reservation.
    pub fn submission(&self, offered: SubmitJob) -> SubmitJob {
        let mut submit = SubmitJob {
            tenant: self.tenant.clone(),
            queue: "default".to_owned(),
            hold: false,
            priority_class: String::new(),
            ..offered
        };
        submit.spec.priority = 0;
        submit.spec.terms = submit.spec.terms.as_deref().and_then(spec::JobOptions::of_guest);
        if let Some(attached) = &mut submit.body.attached {
            attached.mail = Mail::default();
        }
        submit
    }
}

/// Prevents further attempts of a guest. Its job ends as CANCELLED unless the current attempt produces a result.
fn recall_guest(state: &mut State, ctx: &mut Ctx<'_>, home: [u8; 16], loan: Token, wish: Wish, why: &str) {
    let Some((key, guest)) = state.guest(home, loan) else { return };
    // A wish can only grow stronger, and a guest that has ended keeps its result.
    if guest.last.is_some() || wish <= guest.wish {
        return;
    }
    let id = guest.job;
    state.guests.update(&key, |guest| {
        guest.wish = wish;
        why.clone_into(&mut guest.why);
    });
    state.change_job(ctx, id, |state, ctx| {
        state.stop_guest(id, ctx.rev);
        let Some(token) = state.lease_of(id) else {
            state.end_unstarted(ctx, TaskKey::only(id), Trigger::Cancel, None);
            return;
        };
        // A guest that only has to return may finish its attempt.
        if wish != Wish::Return {
            let verdict = if wish == Wish::Cancel { VerdictKind::Cancelled } else { VerdictKind::Preempted };
            // An earlier verdict stands.
            let _ = state.decide(ctx, token, Ruling::new(verdict, why));
        }
    });
}

/// Stops guests with a time bound whose home has not answered in time.
pub(super) fn expire_guests(state: &mut State, ctx: &mut Ctx<'_>, jobs: &[JobId]) {
    for id in jobs {
        let Some(origin) = state.jobs.get(id).and_then(|job| job.value.origin()) else { continue };
        let why = format!("{} was not heard within the job's --return-after", origin.cluster);
        recall_guest(state, ctx, origin.home, origin.loan, Wish::Requeue, &why);
    }
}

/// Ends all guests of a home cluster that will no longer query them.
pub(super) fn dismiss_guests(state: &mut State, ctx: &mut Ctx<'_>, home: [u8; 16], why: &str) {
    for loan in open_loans(state, home) {
        recall_guest(state, ctx, home, loan, Wish::Requeue, why);
        archive_loan(state, GuestKey { home, is_filed: false, loan });
    }
}

/// Archives a finished loan. One that returned without an attempt needs no record, since it is permanently refused.
fn archive_loan(state: &mut State, key: GuestKey) {
    let Some(guest) = state.guests.remove(&key) else { return };
    let keeps_attempts = state.meta.level >= 3 && guest.has_run();
    if guest.has_gone_back() && !keeps_attempts {
        return;
    }
    let mut guest = Guest { at_ms: state.meta.clock_ms, ..(*guest).clone() };
    if let Some(last) = &mut guest.last {
        last.tried.drain(..last.tried.len().saturating_sub(1));
    }
    state.guests.insert(GuestKey { is_filed: true, ..key }, guest);
}

fn forget_old_results(state: &mut State, home: [u8; 16]) {
    // The size of the table is known without counting, and is usually below the limit.
    let surplus = if state.guests.len() > MAX_FILED_RESULTS {
        state.guests_of(home, true).count().saturating_sub(MAX_FILED_RESULTS)
    } else {
        0
    };
    let kept_since_ms = state.meta.clock_ms.saturating_sub(state.meta.settings.history_keep_ms);
    let mut old = Vec::new();
    for (loan, guest) in state.guests_of(home, true).filter(|(_, guest)| guest.last.is_some()) {
        if old.len() >= surplus && guest.at_ms >= kept_since_ms {
            break;
        }
        old.push(loan);
    }
    for loan in old {
        state.guests.remove(&GuestKey { home, is_filed: true, loan });
    }
}

/// After a restore the count of a guest's attempts is lost, and with it the next token.
pub(crate) fn stop_guests(state: &mut State, ctx: &mut Ctx<'_>) {
    if planted(Bug::TokensGoOn) {
        return;
    }
    let live: Vec<GuestKey> =
        state.guests.iter().filter(|(_, guest)| guest.last.is_none()).map(|(key, _)| *key).collect();
    for key in live {
        recall_guest(state, ctx, key.home, key.loan, Wish::Return, "it was restored from a copy");
    }
}

impl State {
    /// Must run inside `change_job` of the guest.
    pub(crate) fn stop_guest(&mut self, id: JobId, rev: Revision) {
        self.jobs.update(&id, |job| {
            let by = job.value.user;
            job.value.rare.get_or_insert_default().stop.get_or_insert(Stop { by, rev });
        });
    }

    /// Stores a guest's result for its home cluster.
    pub(crate) fn end_guest(&mut self, id: JobId, result: &TaskResult) {
        let Some(origin) = self.jobs.get(&id).and_then(|job| job.value.origin()) else { return };
        let Some((key, guest)) = self.guest(origin.home, origin.loan) else { return };
        let is_cancelled = result.outcome == TaskOutcome::Cancelled && result.cause.is_none();
        let why = if !is_cancelled {
            String::new()
        } else if origin.is_cancelled {
            format!("a user of {} cancelled it", self.meta.federation.name)
        } else if guest.wish > Wish::Keep {
            guest.why.clone()
        } else {
            format!("{} attempts brought no result", result.attempt)
        };
        // Unless a user here cancelled it, a stopped guest has no outcome: the job goes on at home.
        let goes_back = is_cancelled && !origin.is_cancelled;
        let end = End {
            outcome: if goes_back { None } else { Some(result.outcome) },
            is_by_attempt: result.token.is_some(),
            exit: result.exit,
            cause: result.cause,
            at_ms: self.meta.real_ms().saturating_sub(self.meta.wall_ms.abs_diff(result.wall_ms)),
            why,
        };
        let last = GuestStatus { end: Some(end), ..self.news(key.loan, guest) };
        if planted(Bug::ResultForgottenEarly) {
            self.guests.remove(&key);
            return;
        }
        self.guests.update(&key, |guest| guest.last = Some(last));
    }
}
