//! Dependencies: a job may wait for other jobs, its parents, to end or start. A submission can only name existing jobs,
//! so it can't create a cycle. An update may name newer jobs, and is checked for cycles.
//!
//! When a parent starts or ends, background work notifies its children, one per step. A child may start once its last
//! parent has ended as required. If a parent ends otherwise the child is SKIPPED, which propagates to its own children.
//!
//! A delay after a parent's start becomes the child's begin time. From level 2 on, a parent may be an unstarted array
//! task.

use std::collections::BTreeSet;

use super::{array_dependencies, ready_dependencies};
use crate::command::context::Ctx;
use crate::command::{Code, Rejection};
use crate::id::*;
use crate::jobs::transition::Trigger;
use crate::record::*;
use crate::spec::{After, AfterKind, JobSpec};
use crate::state::{Awaited, CalendarKind, State};

/// Parents of one job: the bits of `Job::unmet`.
pub(super) const MAX_PARENTS: usize = 64;
/// Maximum dependencies that an update's cycle check follows.
const MAX_CYCLE_SEARCH_STEPS: usize = 100_000;
/// Smaller backward steps of the wall clock only lengthen delays slightly, and are not worth a scan of the calendar.
const CLOCK_STEP_TOLERANCE_MS: i64 = 1_000;

/// The state of a parent as one of its children sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ParentStatus {
    /// The parent has not reached the required state yet.
    Open,
    Met,
    Never,
}

/// The parents that a new job still waits for, as bits, and one that did not end as required.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Parents {
    pub unmet: u64,
    pub failed: Option<JobId>,
    /// Arrays whose tasks the new array's tasks wait for one by one; `array_dependencies` checks them.
    pub paced: u64,
    /// As in `JobExtras`.
    pub delayed_wall_ms: i64,
}

/// Checks the parents of a new job; refuses one that is not known.
pub(super) fn check_parents(state: &State, spec: &JobSpec) -> Result<Parents, Rejection> {
    ready_dependencies::check(state, spec)?;
    let mut parents = Parents { paced: array_dependencies::check_new_array(state, spec)?, ..Parents::default() };
    for (bit, after) in spec.after().iter().enumerate() {
        if parents.paced & (1 << bit) != 0 {
            continue;
        }
        match parent_status(state, after) {
            Some(ParentStatus::Open) => parents.unmet |= 1 << bit,
            Some(ParentStatus::Met) => {
                parents.delayed_wall_ms = parents.delayed_wall_ms.max(delay_end_ms(state, after))
            }
            Some(ParentStatus::Never) => parents.failed = parents.failed.or(Some(after.job)),
            None => {
                let detail = format!("after[{bit}] names job {}, which does not exist", after.job);
                return Err(Rejection::new(Code::DependencyUnknown, detail));
            }
        }
    }
    Ok(parents)
}

/// Checks new parents for the waiting job `id`. A parent that would make it SKIPPED is rejected.
pub(super) fn check_updated_parents(state: &State, id: JobId, spec: &JobSpec) -> Result<Parents, Rejection> {
    let conflict = |detail: String| Err(Rejection::new(Code::Conflict, detail));
    let parents = check_parents(state, spec)?;
    if let Some(parent) = parents.failed {
        return conflict(format!("job {parent} has ended otherwise than asked for: job {id} would never start"));
    }
    let (mut seen, mut steps) = (BTreeSet::new(), 0usize);
    let open = spec.after().iter().enumerate().filter(|(bit, _)| (parents.unmet | parents.paced) & (1 << bit) != 0);
    for (_, after) in open {
        let mut ahead = vec![state.waiter_of(after.job)];
        while let Some(next) = ahead.pop() {
            if next == id {
                return conflict(match state.waiter_of(after.job) == id {
                    true => format!("job {id} can't wait for itself"),
                    false => format!("job {} waits for job {id}: they would wait in a circle", after.job),
                });
            }
            steps += 1;
            if steps > MAX_CYCLE_SEARCH_STEPS {
                let detail = format!("job {} waits behind more than {MAX_CYCLE_SEARCH_STEPS} dependencies", after.job);
                return Err(Rejection::new(Code::Limit, detail));
            }
            if seen.insert(next) {
                ahead.extend(state.awaited_by(next));
            }
        }
    }
    Ok(parents)
}

/// A parent that has not ended as required.
pub(crate) fn first_unmet(state: &State, spec: &JobSpec) -> Option<JobId> {
    spec.after().iter().find(|after| parent_status(state, after) != Some(ParentStatus::Met)).map(|after| after.job)
}

/// `None` for an unknown job, or one whose history was dropped.
fn parent_status(state: &State, after: &After) -> Option<ParentStatus> {
    if !state.has_reached(Awaited::by(after)) {
        // Below level 2 the task of an array is unknown until it begins.
        return (state.meta.level >= 2 || state.jobs.contains(&after.job)).then_some(ParentStatus::Open);
    }
    let outcome = match state.jobs.get(&after.job) {
        Some(job) => job.value.ended.as_ref().map(|end| end.outcome),
        None => {
            let unstarted = state.end_of_unstarted(after.job).filter(|_| state.meta.level >= 2);
            Some(unstarted.or_else(|| Some(state.ended_job(after.job)?.0))?)
        }
    };
    Some(if is_met(after.kind, outcome == Some(TaskOutcome::Succeeded)) {
        ParentStatus::Met
    } else {
        ParentStatus::Never
    })
}

fn is_met(kind: AfterKind, succeeded: bool) -> bool {
    match kind {
        AfterKind::Any | AfterKind::Started { .. } => true,
        AfterKind::Ok | AfterKind::Corr => succeeded,
        AfterKind::NotOk => !succeeded,
        AfterKind::Ready => false,
    }
}

/// The wall time at which the delay after a parent's start ends; 0 if there is none or it has elapsed.
fn delay_end_ms(state: &State, after: &After) -> i64 {
    let Some(delay_ms) = after.kind.delay_ms().filter(|ms| *ms > 0) else { return 0 };
    let end_ms = started_wall_ms(state, after.job).saturating_add_unsigned(delay_ms);
    if end_ms > state.meta.wall_ms { end_ms } else { 0 }
}

/// When a parent started, or ended without a start. Where the state has no record of that, the earliest time by which
/// it surely had: a delay may last longer, never less.
fn started_wall_ms(state: &State, id: JobId) -> i64 {
    let now_ms = state.meta.wall_ms;
    let Some(job) = state.jobs.get(&id) else {
        let ended = state.ended_job(id).or_else(|| state.ended_unstarted(id));
        let bucket = ended.and_then(|(_, bucket)| state.buckets.get(&bucket));
        return bucket.map_or(now_ms, |bucket| bucket.newest_wall_ms.min(now_ms));
    };
    let granted_ms = state.tasks.get(&TaskKey::only(id)).and_then(|task| match &task.value {
        Task { attempts, .. } if !attempts.is_empty() => attempts.front().map(|first| first.granted_ms),
        Task { phase: Phase::Leased { token }, .. } => state.leases.get(token).map(|lease| lease.value.taken_ms()),
        _ => None,
    });
    match granted_ms {
        Some(real_ms) => now_ms.saturating_sub_unsigned(state.meta.real_ms().saturating_sub(real_ms)),
        None => job.value.ended.as_ref().map_or(now_ms, |end| end.wall_ms.min(now_ms)),
    }
}

/// If the wall clock was set back, no delay ends later than if it began now.
pub(crate) fn follow_clock(state: &mut State, salt: u64, before_wall_ms: i64) {
    let now_ms = state.meta.wall_ms;
    if before_wall_ms.saturating_sub(now_ms) < CLOCK_STEP_TOLERANCE_MS {
        return;
    }
    let stretched = state.index.calendar.iter().filter_map(|rule| {
        let CalendarKind::Begin(id) = rule.what else { return None };
        let job = &state.jobs.get(&id)?.value;
        let longest_ms = job.spec.after().iter().filter_map(|after| after.kind.delay_ms()).max()?;
        let end_ms = now_ms.saturating_add_unsigned(longest_ms);
        let delayed_ms = job.rare.as_ref()?.delayed_wall_ms;
        (delayed_ms != 0 && delayed_ms > end_ms).then_some((id, end_ms))
    });
    let stretched: Vec<(JobId, i64)> = stretched.collect();
    let mut ctx = Ctx::new(state, salt, "", None);
    for (id, end_ms) in stretched {
        state.change_job(&mut ctx, id, |state, _| {
            state.jobs.update(&id, |job| job.value.rare.get_or_insert_default().delayed_wall_ms = end_ms);
        });
    }
    state.finish(ctx);
}

/// Notifies up to `steps` children of parents that have started or ended. Returns the remaining steps.
pub(crate) fn resolve(state: &mut State, salt: u64, steps: u32) -> u32 {
    let mut left = steps;
    if state.index.ripe.is_empty() {
        return left;
    }
    let mut ctx = Ctx::new(state, salt, "", None);
    while let (true, Some((parent, child))) = (left > 0, next_pair(state)) {
        left -= 1;
        notify_child(state, &mut ctx, parent, child);
    }
    state.finish(ctx);
    left
}

fn next_pair(state: &State) -> Option<(Awaited, JobId)> {
    let parent = *state.index.ripe.get_min()?;
    state.index.dependants.range((parent, JobId(0))..).next().copied().filter(|pair| pair.0 == parent)
}

/// A parent of this child started or ended: clears its bits, or ends the child as SKIPPED.
fn notify_child(state: &mut State, ctx: &mut Ctx<'_>, parent: Awaited, child: JobId) {
    let Some(job) = state.jobs.get(&child) else { return };
    let named = job.value.spec.after().iter().enumerate().filter(|(_, after)| Awaited::by(after) == parent);
    let mut met = 0u64;
    let (mut never, mut delayed_ms) = (false, 0);
    for (bit, after) in named {
        met |= 1 << bit;
        never |= match parent_status(state, after) {
            Some(judged) => judged == ParentStatus::Never,
            // The task of an array that never began, and has left memory with it.
            None => state.meta.level >= 2 && !is_met(after.kind, false),
        };
        delayed_ms = delayed_ms.max(delay_end_ms(state, after));
    }
    state.change_job(ctx, child, |state, ctx| {
        state.jobs.update(&child, |job| {
            job.value.unmet &= !met;
            job.value.holds.after = job.value.unmet != 0;
            job.value.delay(delayed_ms);
        });
        if never {
            state.end_unstarted(ctx, TaskKey::only(child), Trigger::Skip, Some(EndCause::Parent(parent.job)));
        }
    });
}

impl State {
    /// The job that holds the dependencies of this id: for a task that has not begun, its array.
    fn waiter_of(&self, id: JobId) -> JobId {
        self.unstarted_task(id).filter(|_| self.end_of_unstarted(id).is_none()).map_or(id, |(array, _)| array)
    }

    /// The jobs and arrays that a job still waits for.
    pub(crate) fn awaited_by(&self, id: JobId) -> impl Iterator<Item = JobId> + '_ {
        let job = self.jobs.get(&id).map(|job| &job.value).into_iter();
        job.flat_map(|job| job.waits_for().map(|after| after.job).chain(job.peers()).chain(job.needed_servers()))
            .map(|id| self.waiter_of(id))
    }

    /// Whether the start or end of a parent has come. A job has started with its first lease, an array with its last
    /// task, and each with its end.
    pub(crate) fn has_reached(&self, Awaited { job: id, is_end }: Awaited) -> bool {
        let Some(job) = self.jobs.get(&id).map(|job| &job.value) else {
            return self.unstarted_task(id).is_none() || self.end_of_unstarted(id).is_some();
        };
        let has_started = || match job.array() {
            Some((array, progress)) => progress.left(array) == 0,
            None => self.tasks.get(&TaskKey::only(id)).is_some_and(|task| task.value.attempt > 0),
        };
        job.ended.is_some() || !is_end && has_started()
    }
}

impl Job {
    /// Holds the job until this future wall time; 0 = no delay.
    pub(super) fn delay(&mut self, until_wall_ms: i64) {
        if until_wall_ms != 0 {
            let rare = self.rare.get_or_insert_default();
            rare.delayed_wall_ms = rare.delayed_wall_ms.max(until_wall_ms);
            self.holds.begin = true;
        }
    }

    /// The parents that the job still waits for.
    pub fn waits_for(&self) -> impl Iterator<Item = &After> + '_ {
        let open = |(bit, _): &(usize, &After)| self.ended.is_none() && self.unmet & (1 << bit) != 0;
        self.spec.after().iter().enumerate().filter(open).map(|(_, after)| after)
    }
}
