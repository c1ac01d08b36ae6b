//! Copies what a partner reports of a guest into the lent job: its attempts, its checkpoint and its GPU time.

use std::ops::Range;

use crate::accounting::remote::RemoteUse;
use crate::command::context::Ctx;
use crate::event::Change;
use crate::federation::loans::MAX_GUEST_ATTEMPTS;
use crate::id::*;
use crate::jobs::lease::MAX_ATTEMPT_ROWS;
use crate::record::*;
use crate::state::State;
use crate::text::clip;

/// The real time of both clusters at a report. Their clocks are unrelated, so only the age of an event carries over.
#[derive(Clone, Copy)]
struct Clocks {
    own_ms: u64,
    partner_ms: u64,
}

impl Clocks {
    fn own_time_of(self, partner_time_ms: u64) -> u64 {
        self.own_ms.saturating_sub(self.partner_ms.saturating_sub(partner_time_ms))
    }
}

/// Must run inside `change_job`.
pub(super) fn mirror_guest(state: &mut State, ctx: &mut Ctx<'_>, id: JobId, news: &GuestStatus, partner_now_ms: u64) {
    let Some(job) = state.jobs.get(&id) else { return };
    let Some(mut loan) = job.value.loan().cloned() else { return };
    let max_retries = job.value.spec.retry.max;
    let clocks = Clocks { own_ms: state.meta.real_ms(), partner_ms: partner_now_ms };
    // Further attempts would use tokens outside the loan's range.
    let stamp = GuestVersion { attempts: news.stamp.attempts.min(MAX_GUEST_ATTEMPTS), ..news.stamp };
    let new_attempts = stamp.attempts.saturating_sub(loan.attempts());
    if new_attempts > 0 {
        advance_fence(state, ctx, id, &loan, stamp.attempts);
    }
    let times = uncharged_period(&loan, news, clocks);
    loan.seen = Some(stamp);
    loan.guest = news.guest;
    loan.live = None;
    for tried in news.tried.iter().filter(|tried| (1..=stamp.attempts).contains(&tried.attempt)) {
        let tried = RemoteAttempt {
            granted_ms: clocks.own_time_of(tried.granted_ms),
            started_ms: tried.started_ms.map(|started_ms| clocks.own_time_of(started_ms)),
            ended_ms: clocks.own_time_of(tried.ended_ms),
            ..tried.clone()
        };
        match tried.verdict {
            Some(verdict) => write_attempt(state, id, &loan, &tried, verdict),
            None => loan.live = Some(tried),
        }
    }
    state.tasks.update(&TaskKey::only(id), |task| {
        let task = &mut task.value;
        let new_retries = news.retries.saturating_sub(loan.retries);
        task.used.retries = task.used.retries.saturating_add(new_retries).min(max_retries);
        if let Some((path, step, attempt)) = news.checkpoint.clone() {
            let attempt = loan.attempts_before.saturating_add(attempt.min(stamp.attempts));
            let clock_ms = clocks.own_time_of(stamp.checkpoint_ms);
            task.checkpoint = Some(Checkpoint { path, attempt, clock_ms, step, is_managed: false }.into());
        }
    });
    state.charge_remote(id, &RemoteUse { times, gpu_ms: news.gpu_ms.saturating_sub(loan.gpu_ms) });
    loan.retries = loan.retries.max(news.retries);
    loan.gpu_ms = loan.gpu_ms.max(news.gpu_ms);
    if stamp.attempts > 0 {
        loan.waits_since_ms = state.meta.clock_ms;
    }
    state.jobs.update(&id, |job| {
        let lending = job.value.lending_mut();
        lending.loan = Some(loan);
        lending.attempts = lending.attempts.saturating_add(new_attempts);
    });
}

/// Makes the loan's attempt of this number the job's newest one.
fn advance_fence(state: &mut State, ctx: &mut Ctx<'_>, id: JobId, loan: &Loan, attempt: u32) {
    let key = TaskKey::only(id);
    let token = loan.token(attempt);
    state.book_wait(id, true);
    state.touch_task(key);
    state.tasks.update(&key, |task| {
        task.value.attempt = loan.attempts_before.saturating_add(attempt);
        task.value.raise_fence(token, ctx.rev);
    });
    state.note_begin(id, token);
    ctx.emit(Change::JobFenced { task: key, token });
}

/// The time that the attempts took which have ended since the last report.
fn uncharged_period(loan: &Loan, news: &GuestStatus, clocks: Clocks) -> Range<u64> {
    let charged_attempts = loan.attempts().saturating_sub(loan.live.is_some().into());
    let mut ended = news.tried.iter().filter(|tried| tried.verdict.is_some() && tried.attempt > charged_attempts);
    let Some(first) = ended.next() else { return clocks.own_ms..clocks.own_ms };
    let last = ended.next_back().unwrap_or(first);
    clocks.own_time_of(first.granted_ms)..clocks.own_time_of(last.ended_ms)
}

pub(super) fn write_attempt(state: &mut State, id: JobId, loan: &Loan, tried: &RemoteAttempt, verdict: VerdictKind) {
    let nodes = tried.nodes.iter().map(|(name, _)| name.clone()).collect();
    let gpu_milli = match state.jobs.get(&id) {
        Some(job) if state.meta.level >= 4 => tried.granted_milli(&job.value.spec),
        _ => 0,
    };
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
        gpu_milli,
        cores_and_mem_mib: (0, 0),
        consumed: tried.consumed.clone(),
        recorded_cause: tried.recorded_cause,
        stay: Some(Box::new(GuestLocation {
            cluster: loan.cluster.clone(),
            guest: loan.guest,
            lease: tried.lease,
            nodes,
        })),
    };
    state.tasks.update(&TaskKey::only(id), |task| {
        let rows = &mut task.value.attempts;
        // The partner repeats the attempts that it has reported before.
        if rows.back().is_none_or(|last| last.token < row.token) {
            rows.push_back(row);
        }
        rows.drain(..rows.len().saturating_sub(MAX_ATTEMPT_ROWS));
    });
}
