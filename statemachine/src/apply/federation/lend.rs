//! Home's side of a loan: lends a job, applies status updates for its guest, and closes the loan. `loans` has the
//! rules.
//!
//! These commands refuse nothing: what no longer applies is left out, and the leader finds it out again from the state.

use planted::{Bug, planted};

use super::host;
use super::mirror::{mirror_guest, write_attempt};
use crate::apply::interning::is_slug;
use crate::command::context::Ctx;
use crate::federation::loans::{Holdings, Lend, MAX_LOANS, MAX_OFFERS, Statement, TOKENS_PER_LOAN};
use crate::id::*;
use crate::jobs::lease::Ruling;
use crate::jobs::transition::Trigger;
use crate::record::*;
use crate::state::State;
use crate::tenants::budget::Budgets;
use crate::text::clip;

/// The partner that a job is lent to.
#[derive(Clone, Copy)]
struct Borrower<'a> {
    name: &'a str,
    cluster: [u8; 16],
    generation: Token,
}

pub(super) fn lend_jobs(state: &mut State, ctx: &mut Ctx<'_>, lends: &[Lend]) {
    if state.is_restore_unconfirmed() {
        return;
    }
    let mut budgets = Budgets::default();
    for lend in lends.iter().take(MAX_OFFERS) {
        let Some(borrower) = find_borrower(state, lend) else { continue };
        let Some(job) = state.jobs.get(&lend.job) else { continue };
        if !budgets.admit_loan(state, &job.value) {
            continue;
        }
        let is_array = job.value.array().is_some();
        // The loan gets a range of tokens, so that the partner can start attempts without asking.
        let last = Token(state.meta.token.0.saturating_add(TOKENS_PER_LOAN));
        if last.generation() != state.meta.token.generation() {
            return;
        }
        let id = Token(state.meta.token.0 + 1);
        state.meta.token = last;
        let job = if is_array { begin_task(state, ctx, lend.job) } else { Some(lend.job) };
        if let Some(job) = job {
            open_loan(state, ctx, job, id, borrower, lend.within_ms);
        }
    }
}

/// The partner, if the job may go there now.
fn find_borrower<'a>(state: &State, lend: &'a Lend) -> Option<Borrower<'a>> {
    let partner = state.partners.get(&lend.partner)?;
    let job = &state.jobs.get(&lend.job)?.value;
    // After a restore, a partner gets nothing new until it has reported what it holds.
    if partner.is_leaving || state.meta.federation.asking.contains(&lend.partner) {
        return None;
    }
    if !job.spec.federation_policy()?.names(&lend.partner) {
        return None;
    }
    if !state.index.leavers.contains(&job.place_among_leavers(lend.job)) || state.is_kept_back(job) {
        return None;
    }
    // An array's next task has to become a job first.
    if let Some((_, progress)) = job.array() {
        let jobs = u64::try_from(state.jobs.len()).unwrap_or(u64::MAX);
        if jobs >= state.meta.settings.live_jobs || state.has_orphan(lend.job.nth_task(progress.next_number())) {
            return None;
        }
    }
    if state.index.loans.len() >= MAX_LOANS && state.loans_to(partner.cluster).count() >= MAX_LOANS {
        return None;
    }
    Some(Borrower { name: &lend.partner, cluster: partner.cluster, generation: partner.generation })
}

/// If `id` is a task that has not begun, the next task of its array becomes a job. Tasks begin in order.
pub(crate) fn begin_next_task_towards(state: &mut State, ctx: &mut Ctx<'_>, id: JobId) -> Option<JobId> {
    let (array, _) = state.unstarted_task(id)?;
    let number = u32::try_from(id.0 - array.nth_task(0).0).unwrap_or(u32::MAX);
    state.change_job(ctx, array, |state, _| {
        state.jobs.update(&array, |job| job.value.progress_mut().map(|progress| progress.release(&[(number, number)])))
    });
    let peers: Vec<JobId> = state.jobs.get(&array)?.value.peers().collect();
    let begun = begin_task(state, ctx, array)?;
    if begun != id && state.meta.level >= 4 {
        crate::apply::jobs::array_dependencies::await_peers(state, ctx, (array, begun), &peers);
    }
    Some(begun)
}

/// The array's next task becomes a job, whatever the array waits for.
fn begin_task(state: &mut State, ctx: &mut Ctx<'_>, array: JobId) -> Option<JobId> {
    let (tasks, progress) = state.jobs.get(&array)?.value.array()?;
    let index = tasks.index_of(progress.next_number())?;
    if progress.unheld(tasks) == 0 {
        return None;
    }
    let max_open = tasks.max_open(&state.meta.settings);
    let (id, mut job) = state.next_element(TaskKey { job: array, index })?;
    job.holds.after = false;
    job.holds.begin = false;
    job.holds.user = false;
    job.holds.orphan = state.has_orphan(id);
    state.book_wait(array, true);
    state.count_begun(ctx, array, id);
    state.jobs.update(&array, |job| {
        if let Some(progress) = job.value.progress_mut() {
            progress.surplus = progress.open.saturating_sub(max_open);
        }
    });
    state.change_job(ctx, id, |state, ctx| state.insert_element(ctx, id, job));
    Some(id)
}

fn open_loan(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    job: JobId,
    id: Token,
    borrower: Borrower<'_>,
    within_ms: Option<u64>,
) {
    let loan = Loan {
        id,
        partner: borrower.cluster,
        cluster: borrower.name.to_owned(),
        to_generation: borrower.generation,
        within_ms,
        lent_wall_ms: state.meta.wall_ms,
        waits_since_ms: state.meta.clock_ms,
        attempts_before: state.tasks.get(&TaskKey::only(job)).map_or(0, |task| task.value.attempt),
        is_recalled: false,
        seen: None,
        guest: JobId(0),
        live: None,
        retries: 0,
        gpu_ms: 0,
    };
    state.change_job(ctx, job, |state, _| {
        state.jobs.update(&job, |job| {
            job.value.holds.away = true;
            let lending = job.value.lending_mut();
            lending.loan = Some(loan);
            lending.newest = id;
        });
    });
}

/// Applies a partner's status report.
pub(super) fn apply_statement(state: &mut State, ctx: &mut Ctx<'_>, name: &String, statement: &Statement) {
    let Some(partner) = state.partners.get(name).cloned() else { return };
    if !state.believes(&partner, statement) {
        return;
    }
    host::note_home_generation(state, ctx, name, statement.generation);
    if let Some(holdings) = &statement.holdings
        && state.meta.federation.asking.contains(name)
    {
        let borrower = Borrower { name, cluster: partner.cluster, generation: statement.generation };
        adopt_loans(state, ctx, borrower, holdings);
    }
    for news in &statement.news {
        let Some(id) = state.is_moved_by(&partner, news) else { continue };
        state.change_job(ctx, id, |state, ctx| apply_guest_status(state, ctx, id, name, news, statement.now_ms));
    }
}

/// Must run inside `change_job`.
fn apply_guest_status(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    id: JobId,
    partner: &str,
    news: &GuestStatus,
    partner_now_ms: u64,
) {
    let known = state.jobs.get(&id).and_then(|job| job.value.loan()).and_then(|loan| loan.seen);
    let was_accepted = news.guest != JobId(0);
    if was_accepted && Some(news.stamp) > known {
        mirror_guest(state, ctx, id, news, partner_now_ms);
    }
    let Some(end) = &news.end else { return };
    // A restored partner may know of fewer attempts than it had reported. Its result is then not the job's.
    let is_of_last_attempt = known.is_none_or(|known| known.attempts <= news.stamp.attempts);
    if let Some(outcome) = end.outcome
        && is_of_last_attempt
    {
        // After a restore, a partner that has not reported yet may hold a later loan of the job.
        let awaits_partners = state.jobs.get(&id).is_some_and(|job| job.value.holds.partners);
        if !awaits_partners {
            let ended_wall_ms = state.meta.wall_ms.saturating_sub_unsigned(partner_now_ms.saturating_sub(end.at_ms));
            record_result(state, ctx, id, news.loan, end, outcome, ended_wall_ms);
        }
    } else {
        requeue_at_home(state, ctx, id, &format!("{partner} gave it back: {}", end.why));
    }
}

/// Adopts the loans that are missing from a restored home's backup.
fn adopt_loans(state: &mut State, ctx: &mut Ctx<'_>, borrower: Borrower<'_>, holdings: &Holdings) {
    for (loan, id) in holdings.guests.iter().copied() {
        if !state.may_adopt(id, loan) {
            continue;
        }
        while begin_next_task_towards(state, ctx, id).is_some_and(|begun| begun < id) {}
        if state.meta.level >= 3 {
            state.change_job(ctx, id, |state, ctx| state.supersede(ctx, id));
        } else if let Some(token) = state.lease_of(id) {
            let ruling = Ruling::new(VerdictKind::Lost, "the job was lent after the copy that this cluster is from");
            // An earlier verdict stands.
            let _ = state.change_job(ctx, id, |state, ctx| state.decide(ctx, token, ruling));
        }
        open_loan(state, ctx, id, loan, borrower, None);
    }
    if holdings.has_more {
        return;
    }
    // Partners that joined after the backup may hold loans too.
    for name in &holdings.partners {
        if !state.partners.contains(name) && is_slug(name) && !planted(Bug::PartnersNotNamed) {
            state.meta.federation.asking.insert(name.clone());
        }
    }
    stop_asking(state, ctx, borrower.name);
}

/// Jobs that may be lent resume once the last partner has reported or been written off.
pub(super) fn stop_asking(state: &mut State, ctx: &mut Ctx<'_>, name: &str) {
    let asking = &mut state.meta.federation.asking;
    if !asking.remove(name) || !asking.is_empty() {
        return;
    }
    let held = state.jobs.iter().filter(|(_, job)| job.value.holds.partners && job.value.ended.is_none());
    let held: Vec<JobId> = held.map(|(id, _)| *id).collect();
    // No job ends while another one still has the hold: the end of a task changes its array.
    for id in &held {
        state.change_job(ctx, *id, |state, _| state.jobs.update(id, |job| job.value.holds.partners = false));
    }
    for id in held {
        state.change_job(ctx, id, |state, ctx| end_if_due(state, ctx, id));
    }
}

/// Closes the job's loan. An attempt whose end was not reported is LOST.
pub(crate) fn close_loan(state: &mut State, id: JobId, remark: &str) -> Option<Loan> {
    let job = &state.jobs.get(&id)?.value;
    if state.meta.level >= 4
        && let Some(used) = state.live_remote_use(job)
    {
        state.charge_remote(id, &used);
    }
    let loan = state.jobs.update(&id, |job| {
        job.value.holds.away = false;
        let lending = job.value.lending_mut();
        lending.remark = clip(remark);
        lending.loan.take()
    })??;
    if let Some(live) = loan.live.clone() {
        let lost = RemoteAttempt {
            ended_ms: state.meta.real_ms(),
            text: remark.to_owned(),
            recorded_cause: state.storable_cause(VerdictCause::Other),
            ..live
        };
        write_attempt(state, id, &loan, &lost, VerdictKind::Lost);
    }
    Some(loan)
}

/// Records the job's final result.
fn record_result(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    id: JobId,
    loan_id: Token,
    end: &End,
    outcome: TaskOutcome,
    ended_wall_ms: i64,
) {
    let Some(loan) = close_loan(state, id, &end.why) else { return };
    let key = TaskKey::only(id);
    state.touch_task(key);
    let attempt = state.tasks.update(&key, |task| {
        task.value.phase = Phase::Ended { outcome };
        task.value.attempt
    });
    let token = Token(loan_id.0.saturating_add(u64::from(loan.attempts())));
    let result = TaskResult {
        outcome,
        token: if end.is_by_attempt && loan.attempts() > 0 { Some(token) } else { None },
        attempt: attempt.unwrap_or(0),
        exit: end.exit,
        rev: ctx.rev,
        wall_ms: ended_wall_ms,
        cause: end.cause,
    };
    state.end_task(ctx, key, result);
}

/// Requeues the job at its old position. Must run inside `change_job`.
fn requeue_at_home(state: &mut State, ctx: &mut Ctx<'_>, id: JobId, remark: &str) {
    let Some(loan) = close_loan(state, id, remark) else { return };
    let last = state.tasks.get(&TaskKey::only(id)).and_then(|task| task.value.attempts.back()).map(|row| row.verdict);
    let is_excused = last.is_some_and(|verdict| verdict.is_of_machine() || verdict == VerdictKind::LaunchNode);
    let is_failing = is_excused && loan.attempts() >= u32::from(state.meta.settings.excused_in_row);
    state.jobs.update(&id, |job| {
        job.value.holds.launch |= is_failing;
        let moves = &mut job.value.lending_mut().moves;
        *moves = moves.saturating_add(u16::from(loan.seen.is_some()));
    });
    end_if_due(state, ctx, id);
}

/// Ends a job that was cancelled or skipped while a partner could have run it.
pub(crate) fn end_if_due(state: &mut State, ctx: &mut Ctx<'_>, id: JobId) {
    state.settle_recovered(ctx, id);
    let Some(job) = state.jobs.get(&id).map(|job| &job.value) else { return };
    if job.ended.is_some() {
        return;
    }
    if let Some(parent) = job.lending().and_then(|lending| lending.skipped_by) {
        state.end_unstarted(ctx, TaskKey::only(id), Trigger::Skip, Some(EndCause::Parent(parent)));
    } else if state.is_stopped(job) {
        state.end_unstarted(ctx, TaskKey::only(id), Trigger::Cancel, None);
    }
}

/// Ends these loans without the partner's confirmation.
pub(super) fn take_back_loans(state: &mut State, ctx: &mut Ctx<'_>, partner: [u8; 16], loans: &[Token], remark: &str) {
    for loan in loans {
        let Some(id) = state.index.loans.get(&(partner, *loan)).copied() else { continue };
        state.change_job(ctx, id, |state, ctx| requeue_at_home(state, ctx, id, remark));
    }
}

/// Starts querying partners after a restore, since any eligible job may have been lent after the backup.
pub(crate) fn begin_asking(state: &mut State, ctx: &mut Ctx<'_>) {
    let mut lendable = Vec::new();
    let mut longest_lease_ms = 0;
    for (id, job) in state.jobs.iter() {
        if job.value.ended.is_none() && job.value.spec.federation_policy().is_some() {
            lendable.push(*id);
            longest_lease_ms = job.value.spec.lease_ttl_ms.max(longest_lease_ms);
        }
    }
    if lendable.is_empty() || planted(Bug::HomeAsksNoPartner) {
        return;
    }
    let own = &mut state.meta.federation;
    own.asking.extend(state.partners.iter().map(|(name, _)| name.clone()));
    own.asking_lease_ms = longest_lease_ms;
    if own.asking.is_empty() {
        return;
    }
    for id in lendable {
        state.change_job(ctx, id, |state, _| {
            state.jobs.update(&id, |job| job.value.holds.partners = true);
        });
    }
}
