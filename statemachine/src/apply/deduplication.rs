//! Request ids: a repeated request with the same id and body has one effect. An id is kept for `request_keep_ms` of
//! cluster time and as long as its job lives. Over the table's limit the oldest ids go earlier, but never within
//! `request_keep_least_ms`. An id that may have been forgotten is refused, so that a late repeat can't have a second
//! effect.
//!
//! Ids carry the time of the clock that made them. If the clocks of clients and leader jump ahead together and come
//! back, the forgotten ids of that time must not raise the horizon: it would lie ahead of all new ids, and refuse them.
//! They are kept as a span of their own (`ClockJump`) instead.

use planted::{Bug, planted};
use vocabulary::Cause;

use crate::command::{Cmd, Code, Command, Rejection};
use crate::id::RequestId;
use crate::record::{ClockJump, Request, StoredReply};
use crate::settings::LEVEL_1_LEASE_TTL_MS;
use crate::state::State;
use crate::storage::codec::digest;

const BUCKET_INTERVAL_MS: u64 = 300_000;
/// Old ids dropped for each new one while the table is over its limit: more than one, so that it shrinks.
const EARLY_DROPS: u32 = 4;
/// A clock has jumped only if it is further than this from where cluster time says it should be.
const MAX_CLOCK_DRIFT_MS: i64 = 15 * 60_000;
/// Spans that are kept apart; beyond this number the two nearest are joined.
const MAX_CLOCK_JUMPS: usize = 32;
/// Cluster time after which a span that is still in the future is dropped.
const CLOCK_JUMP_RETENTION_MS: u64 = 7 * 24 * 3_600_000;

pub(super) enum Admitted {
    /// New, with the digest of its body; `None` for a command without a request id.
    Fresh(Option<u128>),
    Known(StoredReply),
    Refused(Rejection),
}

/// `logged`: the digest of the command's body.
pub(super) fn admit(state: &State, cmd: &Cmd, logged: Option<u128>) -> Admitted {
    debug_assert_eq!(logged, cmd.request.map(|_| digest(&cmd.body)), "the log has the canonical bytes");
    let Some((id, logged)) = cmd.request.zip(logged) else { return Admitted::Fresh(None) };
    let untraced = without_trace(state, &cmd.body);
    let body = untraced.as_ref().unwrap_or(&cmd.body);
    let before_defaults = if let Command::SubmitJob(submit) = body { submit.request_digest } else { None };
    let own = before_defaults.unwrap_or_else(|| untraced.as_ref().map_or(logged, digest));
    if let Some(known) = state.requests.get_recent(&id) {
        // Before level 2 a digest had the trace's variables.
        let is_former = |body| former_digest(state, body) == Some(known.body);
        let is_same = known.body == own || known.body == logged || is_former(body) || is_former(&cmd.body);
        if is_same || planted(Bug::DedupIgnoresBody) {
            return Admitted::Known(known.reply);
        }
        let detail = "request_id was used before with another body: make a new id for a new request";
        return Admitted::Refused(Rejection::new(Code::RequestMismatch, detail));
    }
    match refuse_new(state, id) {
        Some(rejection) => Admitted::Refused(rejection),
        None => Admitted::Fresh(Some(own)),
    }
}

/// The digest by which a retry of this command is recognized.
pub fn request_digest(state: &State, body: &Command) -> u128 {
    digest(without_trace(state, body).as_ref().unwrap_or(body))
}

fn refuse_new(state: &State, id: RequestId) -> Option<Rejection> {
    let (settings, wall_ms) = (&state.meta.settings, state.meta.wall_ms);
    if let Some(own_ms) = id.unix_ms() {
        let horizon = state.meta.request_horizon_wall_ms;
        if own_ms <= horizon {
            let detail = format!("request_id was made at {own_ms} ms, ids up to {horizon} ms were forgotten");
            let cause = Cause::RequestExpired { created_ms: own_ms, horizon_ms: horizon };
            return Some(Rejection::new(Code::RequestExpired, detail).with_cause(cause));
        }
        let forgotten = |clock_jump: &&ClockJump| (clock_jump.from_wall_ms..=clock_jump.to_wall_ms).contains(&own_ms);
        if let Some(clock_jump) = state.meta.leaps.iter().find(forgotten) {
            let (from, to) = (clock_jump.from_wall_ms, clock_jump.to_wall_ms);
            let detail = format!("request_id was made at {own_ms} ms, ids from {from} to {to} ms were forgotten");
            let cause = Cause::RequestExpired { created_ms: own_ms, horizon_ms: to };
            return Some(Rejection::new(Code::RequestExpired, detail).with_cause(cause));
        }
        let ahead = own_ms.saturating_sub(wall_ms);
        if ahead > i64::try_from(settings.request_future_ms).unwrap_or(i64::MAX) {
            let (ahead_s, limit_s) = (ahead / 1_000, settings.request_future_ms / 1_000);
            let detail =
                format!("request_id was made {ahead_s} s ahead of the cluster's clock, the limit is {limit_s} s");
            let cause = Cause::RequestFromFuture { ahead_s };
            return Some(Rejection::new(Code::RequestFromFuture, detail).with_cause(cause));
        }
    }
    let full = u64::try_from(state.requests.len()).is_ok_and(|len| len >= settings.requests);
    let oldest = || state.index.requests.get_min().map_or(0, |(bucket, _)| *bucket);
    if full && age_ms(state, oldest()) < settings.request_keep_least_ms {
        let detail = format!("{} request ids are kept, all too young to be forgotten: retry later", settings.requests);
        return Some(Rejection::new(Code::RequestsFull, detail));
    }
    None
}

/// The submission without its trace context variables, if it has any, since a retry comes from another span.
fn without_trace(state: &State, body: &Command) -> Option<Command> {
    const TRACE: [&str; 2] = ["TRACEPARENT", "TRACESTATE"];
    let Command::SubmitJob(submit) = body else { return None };
    (state.meta.level >= 2 && submit.body.env.contains_key(TRACE[0])).then(|| {
        let mut submit = submit.clone();
        submit.body.env.retain(|name, _| !TRACE.contains(&name.as_str()));
        Command::SubmitJob(submit)
    })
}

/// The digest of the same job as sent before level 2, when servers filled in the default lease: a client may repeat its
/// request across that change.
fn former_digest(state: &State, body: &Command) -> Option<u128> {
    let Command::SubmitJob(submit) = body else { return None };
    (state.meta.level >= 2 && submit.spec.lease_ttl_ms == 0).then(|| {
        let mut submit = submit.clone();
        submit.spec.lease_ttl_ms = LEVEL_1_LEASE_TTL_MS;
        digest(&Command::SubmitJob(submit))
    })
}

pub(super) fn remember(state: &mut State, id: RequestId, body: u128, reply: StoredReply) {
    let ahead = id.unix_ms().map_or(0, |own_ms| own_ms.saturating_sub(state.meta.wall_ms).max(0));
    let at_ms = state.meta.clock_ms.saturating_add(u64::try_from(ahead).unwrap_or(0));
    let bucket = u32::try_from(at_ms / BUCKET_INTERVAL_MS).unwrap_or(u32::MAX);
    let ahead = id.unix_ms().is_some_and(|own_ms| is_ahead(state, own_ms));
    state.requests.insert(id, Request { body, reply, bucket, ahead });
    state.index.requests.insert((bucket, id));
    for _ in 0..EARLY_DROPS {
        let over = u64::try_from(state.requests.len()).is_ok_and(|len| len > state.meta.settings.requests);
        if !over || !forget_oldest(state, state.meta.settings.request_keep_least_ms) {
            break;
        }
    }
}

/// Forgets ids that are old enough, at most `steps`. Returns the steps that are left.
pub(super) fn forget_old(state: &mut State, steps: u32) -> u32 {
    let keep_ms = state.meta.settings.request_keep_ms;
    (0..steps).find(|_| !forget_oldest(state, keep_ms)).map_or(0, |used| steps - used)
}

pub(super) fn next_due_ms(state: &State) -> Option<u64> {
    let (bucket, _) = state.index.requests.get_min()?;
    Some(end_ms(*bucket).saturating_add(state.meta.settings.request_keep_ms))
}

/// Forgets the oldest id if its bucket is `keep_ms` old. The id of a live job moves to the newest bucket instead.
fn forget_oldest(state: &mut State, keep_ms: u64) -> bool {
    let Some((bucket, id)) = state.index.requests.get_min().copied() else { return false };
    if state.meta.clock_ms < end_ms(bucket) || age_ms(state, bucket) < keep_ms {
        return false;
    }
    state.index.requests.remove(&(bucket, id));
    let known = state.requests.get(&id).map(|request| (request.reply, request.ahead));
    let job = known.and_then(|(reply, _)| match reply {
        StoredReply::Job(job) => Some(job),
        _ => None,
    });
    if job.is_some_and(|job| state.jobs.get(&job).is_some_and(|job| job.value.ended.is_none())) {
        let now = u32::try_from(state.meta.clock_ms / BUCKET_INTERVAL_MS).unwrap_or(u32::MAX);
        state.requests.update(&id, |request| request.bucket = now);
        state.index.requests.insert((now, id));
    } else {
        state.requests.remove(&id);
        if planted(Bug::ForgottenTooEarly) {
            return true;
        }
        // The id's own time counts: the leader's wall clock may have jumped since.
        if let Some(own_ms) = id.unix_ms() {
            forgotten(state, own_ms, known.is_some_and(|(_, ahead)| ahead));
        }
    }
    true
}

/// Whether the clock that made a new id had jumped ahead. If the leader's clock goes back, the earlier clocks had
/// jumped.
fn is_ahead(state: &mut State, own_ms: i64) -> bool {
    if state.meta.level < 2 {
        return false;
    }
    let clock_ms = i64::try_from(state.meta.clock_ms).unwrap_or(i64::MAX);
    let (leader, client) = (state.meta.wall_ms.saturating_sub(clock_ms), own_ms.saturating_sub(clock_ms));
    let known = &mut state.meta.wall_ahead_ms;
    if *known == 0 || leader.saturating_add(MAX_CLOCK_DRIFT_MS) < *known {
        *known = leader;
    }
    client > known.saturating_add(MAX_CLOCK_DRIFT_MS)
}

fn forgotten(state: &mut State, own_ms: i64, ahead: bool) {
    let (now_ms, wall_ms) = (state.meta.clock_ms, state.meta.wall_ms);
    let is_to_come = |at_ms: i64| at_ms > wall_ms.saturating_add(MAX_CLOCK_DRIFT_MS);
    if !ahead && (state.meta.level < 2 || !is_to_come(own_ms)) {
        state.meta.request_horizon_wall_ms = state.meta.request_horizon_wall_ms.max(own_ms);
        return;
    }
    let clock_jumps = &mut state.meta.leaps;
    clock_jumps.retain(|clock_jump| {
        !is_to_come(clock_jump.from_wall_ms) || now_ms.saturating_sub(clock_jump.at_ms) <= CLOCK_JUMP_RETENTION_MS
    });
    let near = |clock_jump: &&mut ClockJump| {
        own_ms >= clock_jump.from_wall_ms.saturating_sub(MAX_CLOCK_DRIFT_MS)
            && own_ms <= clock_jump.to_wall_ms.saturating_add(MAX_CLOCK_DRIFT_MS)
    };
    match clock_jumps.iter_mut().find(near) {
        Some(clock_jump) => {
            clock_jump.from_wall_ms = clock_jump.from_wall_ms.min(own_ms);
            clock_jump.to_wall_ms = clock_jump.to_wall_ms.max(own_ms);
            clock_jump.at_ms = now_ms;
        }
        None => clock_jumps.push(ClockJump { from_wall_ms: own_ms, to_wall_ms: own_ms, at_ms: now_ms }),
    }
    if clock_jumps.len() > MAX_CLOCK_JUMPS {
        join_nearest(clock_jumps);
    }
}

/// Joins the two nearest spans. Ids between them are refused from then on, which is better than a second effect.
fn join_nearest(clock_jumps: &mut Vec<ClockJump>) {
    clock_jumps.sort_unstable_by_key(|clock_jump| clock_jump.from_wall_ms);
    let gap = |at: &usize| clock_jumps[at + 1].from_wall_ms.saturating_sub(clock_jumps[*at].to_wall_ms);
    let Some(at) = (0..clock_jumps.len().saturating_sub(1)).min_by_key(gap) else { return };
    let next = clock_jumps.remove(at + 1);
    clock_jumps[at].to_wall_ms = clock_jumps[at].to_wall_ms.max(next.to_wall_ms);
    clock_jumps[at].at_ms = clock_jumps[at].at_ms.max(next.at_ms);
}

fn end_ms(bucket: u32) -> u64 {
    (u64::from(bucket) + 1) * BUCKET_INTERVAL_MS
}

/// Cluster time since the bucket's end; 0 if it has not ended.
fn age_ms(state: &State, bucket: u32) -> u64 {
    state.meta.clock_ms.saturating_sub(end_ms(bucket))
}
