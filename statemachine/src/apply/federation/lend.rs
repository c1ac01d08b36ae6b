//! Home's side of a loan: lends a job, applies status updates for its guest, and closes the loan. `loans` has the
//! rules.
//!
//! These commands refuse nothing: what no longer applies is left out, and the leader finds it out again from the state.

use planted::{Bug, planted};

use super::host;
use crate::accounting::remote::RemoteUse;
use crate::command::context::Ctx;
use crate::event::Change;
use crate::federation::loans::{Holdings, Lend, MAX_GUEST_ATTEMPTS, MAX_LOANS, MAX_OFFERS, Statement, TOKENS_PER_LOAN};
use crate::id::*;
use crate::jobs::lease::{MAX_ATTEMPT_ROWS, Ruling};
use crate::jobs::transition::Trigger;
use crate::record::*;
use crate::state::State;
use crate::tenants::budget::Budgets;
use crate::text::clip;

pub(super) fn lend(state: &mut State, ctx: &mut Ctx<'_>, lends: &[Lend]) {
    if state.is_restore_unconfirmed() {
        return;
    }
    let mut budgets = Budgets::default();
    for lend in lends.iter().take(MAX_OFFERS) {
        let Some((partner, to_generation)) = borrower(state, lend) else { continue };
        if !state.jobs.get(&lend.job).is_some_and(|job| budgets.admit_loan(state, &job.value)) {
            continue;
        }
        let last = Token(state.meta.token.0.saturating_add(TOKENS_PER_LOAN));
        if last.generation() != state.meta.token.generation() {
            return;
        }
        let id = Token(state.meta.token.0 + 1);
        state.meta.token = last;
        let job = match state.jobs.get(&lend.job).is_some_and(|job| job.value.array().is_some()) {
            true => begin_task(state, ctx, lend.job),
            false => Some(lend.job),
        };
        if let Some(job) = job {
            open(state, ctx, job, (partner, &lend.partner), (id, to_generation), lend.within_ms);
        }
    }
}

/// The id and the generation of the partner, if the job may go there now.
fn borrower(state: &State, lend: &Lend) -> Option<([u8; 16], Token)> {
    let partner = state.partners.get(&lend.partner).filter(|partner| !partner.is_leaving)?;
    let job = &state.jobs.get(&lend.job)?.value;
    let waits = state.index.leavers.contains(&job.place_among_leavers(lend.job)) && !state.is_kept_back(job);
    let has_room = job.array().is_none_or(|(_, progress)| {
        let jobs = u64::try_from(state.jobs.len()).unwrap_or(u64::MAX);
        jobs < state.meta.settings.live_jobs && !state.has_orphan(lend.job.nth_task(progress.next_number()))
    });
    let may =
        job.spec.federation_policy()?.names(&lend.partner) && !state.meta.federation.asking.contains(&lend.partner);
    let is_below_limit = state.index.loans.len() < MAX_LOANS || state.loans_to(partner.cluster).count() < MAX_LOANS;
    (waits && has_room && may && is_below_limit).then_some((partner.cluster, partner.generation))
}

/// If `id` is a task that has not begun, the next task of its array becomes a job. Tasks begin in order.
pub(crate) fn begin_towards(state: &mut State, ctx: &mut Ctx<'_>, id: JobId) -> Option<JobId> {
    let (array, _) = state.unstarted_task(id)?;
    let number = u32::try_from(id.0 - array.nth_task(0).0).unwrap_or(u32::MAX);
    state.change_job(ctx, array, |state, _| {
        state.jobs.update(&array, |job| job.value.progress_mut().map(|it| it.release(&[(number, number)])))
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
    let index = tasks.index_of(progress.next_number()).filter(|_| progress.unheld(tasks) > 0)?;
    let most = tasks.max_open(&state.meta.settings);
    let (id, mut job) = state.next_element(TaskKey { job: array, index })?;
    (job.holds.after, job.holds.begin, job.holds.user) = (false, false, false);
    job.holds.orphan = state.has_orphan(id);
    state.book_wait(array, true);
    state.count_begun(ctx, array, id);
    state.jobs.update(&array, |job| {
        job.value.progress_mut().map(|progress| progress.surplus = progress.open.saturating_sub(most))
    });
    state.change_job(ctx, id, |state, ctx| state.insert_element(ctx, id, job));
    Some(id)
}

fn open(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    job: JobId,
    (partner, name): ([u8; 16], &str),
    (id, to_generation): (Token, Token),
    within_ms: Option<u64>,
) {
    let loan = Loan {
        id,
        partner,
        cluster: name.to_owned(),
        to_generation,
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
            (lending.loan, lending.newest) = (Some(loan), id);
        });
    });
}

/// Applies a partner's status report.
pub(super) fn learn(state: &mut State, ctx: &mut Ctx<'_>, name: &String, statement: &Statement) {
    let Some(partner) = state.partners.get(name).filter(|partner| state.believes(partner, statement)).cloned() else {
        return;
    };
    host::note_home_generation(state, ctx, name, statement.generation);
    if let Some(holdings) = statement.holdings.as_ref().filter(|_| state.meta.federation.asking.contains(name)) {
        adopt(state, ctx, (partner.cluster, name), statement.generation, holdings);
    }
    for news in &statement.news {
        let Some(id) = state.is_moved_by(&partner, news) else { continue };
        state.change_job(ctx, id, |state, ctx| {
            let known = state.jobs.get(&id).and_then(|job| job.value.loan()).and_then(|loan| loan.seen);
            if Some(news.stamp) > known && news.guest != JobId(0) {
                mirror(state, ctx, id, news, statement.now_ms);
            }
            let is_asking = state.jobs.get(&id).is_some_and(|job| job.value.holds.partners);
            // A restored partner may know of fewer attempts than it had reported.
            let is_of_last = known.is_none_or(|known| known.attempts <= news.stamp.attempts);
            match news.end.as_ref().map(|end| (end, end.outcome.filter(|_| is_of_last))) {
                None => {}
                Some((_, Some(_))) if is_asking => {}
                Some((end, Some(outcome))) => finish(state, ctx, id, (end, outcome), (news, statement.now_ms)),
                Some((end, None)) => come_back(state, ctx, id, &format!("{name} gave it back: {}", end.why)),
            }
        });
    }
}

/// Adopts the loans that are missing from a restored home's backup.
fn adopt(state: &mut State, ctx: &mut Ctx<'_>, partner: ([u8; 16], &str), generation: Token, holdings: &Holdings) {
    for (loan, id) in holdings.guests.iter().copied() {
        if !state.may_adopt(id, loan) {
            continue;
        }
        while begin_towards(state, ctx, id).is_some_and(|begun| begun < id) {}
        if state.meta.level >= 3 {
            state.change_job(ctx, id, |state, ctx| state.supersede(ctx, id));
        } else if let Some(token) = state.lease_of(id) {
            let ruling = Ruling::new(VerdictKind::Lost, "the job was lent after the copy that this cluster is from");
            // An earlier verdict stands.
            let _ = state.change_job(ctx, id, |state, ctx| state.decide(ctx, token, ruling));
        }
        open(state, ctx, id, partner, (loan, generation), None);
    }
    if holdings.has_more {
        return;
    }
    let is_unknown = |name: &&String| !state.partners.contains(name) && crate::apply::interning::is_slug(name);
    let unknown: Vec<String> = holdings.partners.iter().filter(is_unknown).cloned().collect();
    state.meta.federation.asking.extend(unknown.into_iter().filter(|_| !planted(Bug::PartnersNotNamed)));
    stop_asking(state, ctx, partner.1);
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

/// Writes the guest's attempts, its checkpoint and its use into the job. `now_ms`: the partner's real time.
fn mirror(state: &mut State, ctx: &mut Ctx<'_>, id: JobId, news: &GuestStatus, now_ms: u64) {
    let Some((job, loan)) = state.jobs.get(&id).and_then(|job| Some((&job.value, job.value.loan()?))) else { return };
    let (key, most_retries, mut loan) = (TaskKey::only(id), job.spec.retry.max, loan.clone());
    let (real_ms, stamp) =
        (state.meta.real_ms(), GuestVersion { attempts: news.stamp.attempts.min(MAX_GUEST_ATTEMPTS), ..news.stamp });
    let here = |at_ms: u64| real_ms.saturating_sub(now_ms.saturating_sub(at_ms));
    let (more, token) = (stamp.attempts.saturating_sub(loan.attempts()), loan.token(stamp.attempts));
    if more > 0 {
        state.book_wait(id, true);
        state.touch_task(key);
        state.tasks.update(&key, |task| {
            task.value.attempt = loan.attempts_before.saturating_add(stamp.attempts);
            task.value.raise_fence(token, ctx.rev);
        });
        state.note_begin(id, token);
        ctx.emit(Change::JobFenced { task: key, token });
    }
    let charged_attempts = loan.attempts().saturating_sub(loan.live.is_some().into());
    let ended = news.tried.iter().filter(|tried| tried.verdict.is_some() && tried.attempt > charged_attempts);
    let times = ended.map(|tried| here(tried.granted_ms)..here(tried.ended_ms));
    let times = times.reduce(|first, next| first.start..next.end).unwrap_or(real_ms..real_ms);
    (loan.seen, loan.guest, loan.live) = (Some(stamp), news.guest, None);
    for tried in news.tried.iter().filter(|tried| (1..=stamp.attempts).contains(&tried.attempt)) {
        let (granted_ms, started_ms) = (here(tried.granted_ms), tried.started_ms.map(here));
        let tried = RemoteAttempt { granted_ms, started_ms, ended_ms: here(tried.ended_ms), ..tried.clone() };
        match tried.verdict {
            Some(verdict) => write_attempt(state, id, &loan, &tried, verdict),
            None => loan.live = Some(tried),
        }
    }
    state.tasks.update(&key, |task| {
        let task = &mut task.value;
        task.used.retries =
            task.used.retries.saturating_add(news.retries.saturating_sub(loan.retries)).min(most_retries);
        if let Some((path, step, attempt)) = news.checkpoint.clone() {
            let attempt = loan.attempts_before.saturating_add(attempt.min(stamp.attempts));
            task.checkpoint =
                Some(Checkpoint { path, attempt, clock_ms: here(stamp.checkpoint_ms), step, is_managed: false }.into());
        }
    });
    state.charge_remote(id, &RemoteUse { times, gpu_ms: news.gpu_ms.saturating_sub(loan.gpu_ms) });
    (loan.retries, loan.gpu_ms) = (loan.retries.max(news.retries), loan.gpu_ms.max(news.gpu_ms));
    if stamp.attempts > 0 {
        loan.waits_since_ms = state.meta.clock_ms;
    }
    state.jobs.update(&id, |job| {
        let lending = job.value.lending_mut();
        (lending.loan, lending.attempts) = (Some(loan), lending.attempts.saturating_add(more));
    });
}

fn write_attempt(state: &mut State, id: JobId, loan: &Loan, tried: &RemoteAttempt, verdict: VerdictKind) {
    let nodes = tried.nodes.iter().map(|(name, _)| name.clone()).collect();
    let job = state.jobs.get(&id).filter(|_| state.meta.level >= 4);
    let row = AttemptRow {
        attempt: loan.attempts_before.saturating_add(tried.attempt),
        token: loan.token(tried.attempt),
        verdict,
        exit: tried.exit,
        nodes: Vec::new(),
        granted_ms: tried.granted_ms,
        started_ms: tried.started_ms,
        ended_ms: tried.ended_ms,
        text: clip(&tried.text),
        preemptor: None,
        lost_gpu_ms: 0,
        gpu_milli: job.map_or(0, |job| tried.granted_milli(&job.value.spec)),
        cores_and_mem_mib: (0, 0),
        consumed: tried.consumed,
        stay: Some(Box::new(GuestLocation {
            cluster: loan.cluster.clone(),
            guest: loan.guest,
            lease: tried.lease,
            nodes,
        })),
    };
    state.tasks.update(&TaskKey::only(id), |task| {
        let rows = &mut task.value.attempts;
        rows.extend(rows.back().is_none_or(|last| last.token < row.token).then_some(row));
        rows.drain(..rows.len().saturating_sub(MAX_ATTEMPT_ROWS));
    });
}

/// Closes the job's loan. An attempt whose end was not reported is LOST.
pub(crate) fn close(state: &mut State, id: JobId, remark: &str) -> Option<Loan> {
    if let Some(used) = state.live_remote_use(&state.jobs.get(&id)?.value).filter(|_| state.meta.level >= 4) {
        state.charge_remote(id, &used);
    }
    let loan = state.jobs.update(&id, |job| {
        job.value.holds.away = false;
        let lending = job.value.lending_mut();
        lending.remark = clip(remark);
        lending.loan.take()
    })??;
    if let Some(live) = loan.live.clone() {
        let lost = RemoteAttempt { ended_ms: state.meta.real_ms(), text: remark.to_owned(), ..live };
        write_attempt(state, id, &loan, &lost, VerdictKind::Lost);
    }
    Some(loan)
}

/// Records the job's final result.
fn finish(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    id: JobId,
    (end, outcome): (&End, TaskOutcome),
    (news, now_ms): (&GuestStatus, u64),
) {
    let Some(loan) = close(state, id, &end.why) else { return };
    let key = TaskKey::only(id);
    state.touch_task(key);
    let attempt = state.tasks.update(&key, |task| {
        task.value.phase = Phase::Ended { outcome };
        task.value.attempt
    });
    let token = Token(news.loan.0.saturating_add(u64::from(loan.attempts())));
    let result = TaskResult {
        outcome,
        token: (end.is_by_attempt && loan.attempts() > 0).then_some(token),
        attempt: attempt.unwrap_or(0),
        exit: end.exit,
        rev: ctx.rev,
        wall_ms: state.meta.wall_ms.saturating_sub_unsigned(now_ms.saturating_sub(end.at_ms)),
        cause: end.cause,
    };
    state.end_task(ctx, key, result);
}

/// Requeues the job at its old position. Must run inside `change_job`.
fn come_back(state: &mut State, ctx: &mut Ctx<'_>, id: JobId, remark: &str) {
    let Some(loan) = close(state, id, remark) else { return };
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
    let Some(job) = state.jobs.get(&id).map(|job| &job.value).filter(|job| job.ended.is_none()) else { return };
    match job.lending().and_then(|lending| lending.skipped_by) {
        Some(parent) => state.end_unstarted(ctx, TaskKey::only(id), Trigger::Skip, Some(EndCause::Parent(parent))),
        None if state.is_stopped(job) => state.end_unstarted(ctx, TaskKey::only(id), Trigger::Cancel, None),
        None => {}
    }
}

/// Ends these loans without the partner's confirmation.
pub(super) fn take_back(state: &mut State, ctx: &mut Ctx<'_>, partner: [u8; 16], loans: &[Token], remark: &str) {
    for loan in loans {
        let Some(id) = state.index.loans.get(&(partner, *loan)).copied() else { continue };
        state.change_job(ctx, id, |state, ctx| come_back(state, ctx, id, remark));
    }
}

/// Starts querying partners after a restore, since any eligible job may have been lent after the backup.
pub(crate) fn begin_asking(state: &mut State, ctx: &mut Ctx<'_>) {
    let names: Vec<String> = state.partners.iter().map(|(name, _)| name.clone()).collect();
    let may_leave =
        state.jobs.iter().filter(|(_, job)| job.value.ended.is_none() && job.value.spec.federation_policy().is_some());
    let jobs: Vec<(JobId, u64)> = may_leave.map(|(id, job)| (*id, job.value.spec.lease_ttl_ms)).collect();
    let own = &mut state.meta.federation;
    if jobs.is_empty() || planted(Bug::HomeAsksNoPartner) {
        return;
    }
    own.asking.extend(names);
    own.asking_lease_ms = jobs.iter().map(|(_, lease_ms)| *lease_ms).max().unwrap_or(0);
    if own.asking.is_empty() {
        return;
    }
    for (id, _) in jobs {
        state.change_job(ctx, id, |state, _| {
            state.jobs.update(&id, |job| job.value.holds.partners = true);
        });
    }
}
