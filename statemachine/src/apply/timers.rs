//! Timers, and chores that finish in small steps what a command began (forgotten request ids, dropped history). The
//! work per entry is bounded; the leader proposes a `Tick` while something is due.

use super::cluster::history_retention;
use super::jobs::{array_dependencies, cancel, dependencies, ready_dependencies};
use super::nodes::drain;
use super::{calendar, deduplication, restore, uploads};
use crate::command::context::Ctx;
use crate::id::*;
use crate::jobs::array::ranges::count;
use crate::jobs::transition::{self, Trigger};
use crate::record::*;
use crate::state::{State, TimerKind};
use crate::storage;

pub(super) fn next_due_ms(state: &State) -> Option<u64> {
    let timer = state.index.timers.get_min().map(|timer| timer.due_ms);
    let index = &state.index;
    let queues_empty =
        index.ripe.is_empty() && index.sweeping.is_empty() && index.pacing.is_empty() && index.stale_clients.is_empty();
    let idle = state.meta.retiring.is_empty() && queues_empty;
    let chore = if idle { deduplication::next_due_ms(state) } else { Some(state.meta.clock_ms) };
    [timer, chore, restore::next_due_ms(state), state.meta.node_audit.summaries_due_ms].into_iter().flatten().min()
}

/// Fires the timers due by the state's clock, oldest first. All changes of one entry's timers share a revision.
pub(super) fn fire_timers(state: &mut State, salt: u64) {
    let mut ctx = Ctx::new(state, salt, "", None);
    for _ in 0..state.meta.settings.timers_per_entry {
        let Some(timer) = state.index.timers.get_min().copied() else { break };
        if timer.due_ms > state.meta.clock_ms {
            break;
        }
        match timer.what {
            TimerKind::Retry(task) => end_backoff(state, &mut ctx, task),
            TimerKind::Archive(job) => archive(state, &mut ctx, job),
            TimerKind::Evict(node) => drain::evict(state, &mut ctx, node),
            TimerKind::TryAgain(node) => drain::try_again(state, &mut ctx, node),
            TimerKind::Claim(task) => {
                // Removed first: a claim that moves up may get an equal timer.
                state.index.timers.remove(&timer);
                state.give_up_claims(vec![task]);
                continue;
            }
        }
        // Timers that had nothing to do must go too, or they would fire forever.
        state.index.timers.remove(&timer);
    }
    calendar::fire(state, &mut ctx, state.meta.settings.timers_per_entry);
    restore::end_holds(state, &mut ctx, state.meta.settings.timers_per_entry);
    state.finish(ctx);
}

/// Runs at most `chore_steps` steps per entry, in a fixed order.
pub(super) fn run_chores(state: &mut State, salt: u64) {
    let steps = state.meta.settings.chore_steps;
    let left = cancel::sweep(state, salt, steps);
    let left = ready_dependencies::update_clients(state, salt, left);
    let left = dependencies::resolve(state, salt, left);
    let left = array_dependencies::advance(state, salt, left);
    let left = deduplication::forget_old(state, left);
    history_retention::clear_dropped(state, left);
}

fn end_backoff(state: &mut State, ctx: &mut Ctx<'_>, task: TaskKey) {
    state.change_job(ctx, task.job, |state, _| {
        state.tasks.update(&task, |task| {
            if let Some(next) = transition::next(&task.value.phase, Trigger::BackoffOver) {
                task.value.phase = next.phase;
            }
        });
    });
}

/// Moves an ended job with its body and task from memory to history. The keyspace shows it as before.
fn archive(state: &mut State, ctx: &mut Ctx<'_>, id: JobId) {
    state.change_job(ctx, id, |state, _| {
        let Some(job) = state.jobs.get(&id).cloned() else { return };
        let Some(outcome) = job.value.ended.as_ref().map(|end| end.outcome) else { return };
        let is_in_array = state.meta.level >= 2 && job.value.element().is_some();
        let body = state.body(id).filter(|_| !is_in_array).cloned().unwrap_or_default();
        uploads::unpin(state, id);
        for input in &body.inputs {
            state.index.inputs.remove(&(input.job, id));
        }
        if let Some(first) = body.continued_run() {
            state.index.runs.remove(&(first, id));
        }
        state.jobs.remove(&id);
        let task = state.tasks.remove(&TaskKey::only(id)).map(|task| (*task).clone());
        // Tasks of an array have no body of their own.
        let bytes = state.bodies.remove(&id).map_or(0, |body| u64::try_from(body.size()).unwrap_or(u64::MAX));
        state.tenants.update(&job.value.tenant, |tenant| tenant.body_bytes = tenant.body_bytes.saturating_sub(bytes));
        state.index.body_bytes = state.index.body_bytes.saturating_sub(bytes);
        let bucket = history_retention::archive_bucket(state.meta.clock_ms);
        let newest_wall_ms = state.meta.wall_ms;
        note_unstarted(state, id, &job.value, bucket);
        let row = HistoryRow { id, job, body, task, bucket };
        let mut sum = state.buckets.get(&bucket).copied().unwrap_or_default();
        sum.add(&row, newest_wall_ms, state.meta.level);
        state.buckets.insert(bucket, sum);
        let (chunk, place) = ended_place(id);
        let mut ended = state.ended.get(&chunk).cloned().unwrap_or_default();
        ended.jobs.insert(place, (outcome, bucket));
        state.ended.insert(chunk, ended);
        state.archived.insert(id, std::sync::Arc::new(row));
    });
}

/// Keeps the outcomes of those tasks of an array that have no rows of their own.
fn note_unstarted(state: &mut State, id: JobId, job: &Job, bucket: u32) {
    let Some((array, progress)) = job.array().filter(|_| state.meta.level >= 2) else { return };
    for (first, last) in progress.cancelled.iter().copied().chain(progress.unstarted(array)) {
        let Some((outcome, _)) = progress.end_of(first) else { continue };
        let (chunk, place) = ended_place(id.nth_task(first));
        let mut ended = state.ended.get(&chunk).cloned().unwrap_or_default();
        ended.unbegun.insert(place, UnstartedTasks { tasks: count(&[(first, last)]), outcome, bucket });
        state.ended.insert(chunk, ended);
    }
}

/// Where `ended` keeps a job: the chunk, and the place in it.
pub(crate) fn ended_place(job: JobId) -> (u64, u8) {
    (job.0 >> 8, (job.0 & 0xff) as u8)
}

impl Bucket {
    /// Counts a row of this bucket, at this feature level of the cluster.
    pub fn add(&mut self, row: &HistoryRow, wall_ms: i64, level: u16) {
        let (hash, bytes) = storage::hash_and_size(row);
        let submitted_ms = row.job.value.submitted_clock_ms;
        self.oldest_ms = match self.rows {
            _ if level < 2 => 0,
            0 => submitted_ms,
            _ => self.oldest_ms.min(submitted_ms),
        };
        let ended_ms = row.job.value.ended.as_ref().map_or(0, |end| end.wall_ms);
        self.first_end_ms = match self.rows {
            _ if level < 2 => 0,
            0 => ended_ms,
            _ => self.first_end_ms.min(ended_ms),
        };
        self.rows = self.rows.saturating_add(1);
        self.bytes = self.bytes.saturating_add(bytes);
        self.sum = self.sum.wrapping_add(hash);
        self.highest_job = self.highest_job.max(row.id);
        self.newest_wall_ms = self.newest_wall_ms.max(wall_ms);
    }
}

impl State {
    /// For a job that left memory: how it ended, and the bucket of its history row. `None` once retention dropped the
    /// bucket.
    pub fn ended_job(&self, job: JobId) -> Option<(TaskOutcome, u32)> {
        let (chunk, place) = ended_place(job);
        let found = *self.ended.get(&chunk)?.jobs.get(&place)?;
        (!self.meta.retiring.contains_key(&found.1)).then_some(found)
    }

    /// Like `ended_job`, for an unstarted task of an archived array.
    pub(crate) fn ended_unstarted(&self, task: JobId) -> Option<(TaskOutcome, u32)> {
        let (chunk, place) = ended_place(task);
        // No chunk lies wholly among such tasks, so they begin in this one or in the one before it.
        let (first, found) = self.ended.range(..=chunk).rev().take(2).find_map(|(at, ended)| {
            let (place, found) = ended.unbegun.range(..=if *at == chunk { place } else { u8::MAX }).next_back()?;
            Some(((at << 8) | u64::from(*place), found))
        })?;
        let is_known = task.0 - first < u64::from(found.tasks) && !self.meta.retiring.contains_key(&found.bucket);
        is_known.then_some((found.outcome, found.bucket))
    }

    /// The archived job with the highest id below `job`.
    pub fn ended_before(&self, job: JobId) -> Option<JobId> {
        let (chunk, place) = ended_place(job);
        let same = self.ended.get(&chunk).and_then(|ended| ended.jobs.range(..place).next_back());
        let lower = || {
            let mut lower = self.ended.range(..chunk).rev();
            lower.find_map(|(chunk, ended)| Some((*chunk, *ended.jobs.keys().next_back()?)))
        };
        let (chunk, place) = same.map(|(place, _)| (chunk, *place)).or_else(lower)?;
        Some(JobId((chunk << 8) | u64::from(place)))
    }
}
