//! Arrays whose tasks each wait for the task of the same index in other arrays (`aftercorr`).
//!
//! An array unblocks its tasks in order, each once its peers in all parent arrays have SUCCEEDED. If a peer did not
//! succeed, the task becomes a SKIPPED job when its turn comes. A task's start or end only marks the affected arrays;
//! background work then checks one task per step.

use crate::command::context::Ctx;
use crate::command::{Code, Rejection};
use crate::id::*;
use crate::jobs::transition::Trigger;
use crate::record::*;
use crate::spec::{After, AfterKind, JobSpec};
use crate::state::State;

/// What to do with the array's next blocked task.
enum Next {
    /// No such task is left.
    Over,
    /// The task of this number may start.
    Free(u32),
    /// A peer has not ended, earlier tasks of the array have not begun, or all that are left are held.
    Wait,
    Skip(u32, JobId),
}

/// The parents that a new array waits for task by task, as bits; refuses one with other indexes.
pub(super) fn check_new_array(state: &State, spec: &JobSpec) -> Result<u64, Rejection> {
    let mut parents = 0;
    let Some(own) = spec.array() else { return Ok(0) };
    for (bit, after) in spec.after().iter().enumerate().filter(|(_, after)| after.kind == AfterKind::Corr) {
        let Some(parent) = state.jobs.get(&after.job) else {
            known_of_all(state, bit, after.job)?;
            continue;
        };
        let Some((array, _)) = parent.value.array() else { continue };
        if array.ranges != own.ranges {
            let detail = format!(
                "after[{bit}] names array {} of {} tasks, must have the same indexes as this one of {}",
                after.job,
                array.tasks(),
                own.tasks()
            );
            return Err(Rejection::new(Code::InvalidSpec, detail));
        }
        parents |= 1 << bit;
    }
    Ok(parents)
}

/// Only the overall outcome of a parent that left memory is known. That is enough if all its tasks succeeded.
fn known_of_all(state: &State, bit: usize, parent: JobId) -> Result<(), Rejection> {
    match state.ended_job(parent) {
        Some((outcome, _)) if outcome != TaskOutcome::Succeeded && state.meta.level >= 2 => {
            let detail = format!(
                "after[{bit}] names job {parent}, which ended {} too long ago to go by its tasks; `ares show {parent}` tells \
                 which did not succeed: submit the other indexes without it",
                crate::jobs::view::ShownState::from(outcome).name()
            );
            Err(Rejection::new(Code::DependencyUnknown, detail))
        }
        _ => Ok(()),
    }
}

/// Looks at arrays whose tasks wait for peers, at most `steps` tasks. Returns the steps that are left.
pub(crate) fn advance(state: &mut State, salt: u64, steps: u32) -> u32 {
    let mut left = steps;
    if state.index.pacing.is_empty() {
        return left;
    }
    let mut ctx = Ctx::new(state, salt, "", None);
    while let (true, Some(array)) = (left > 0, state.index.pacing.get_min().copied()) {
        left -= 1;
        let next = next_of(state, array);
        if let Next::Skip(_, peer) = next {
            skip(state, &mut ctx, array, peer);
        }
        state.change_job(&mut ctx, array, |state, _| {
            state.jobs.update(&array, |job| {
                let Some(progress) = job.value.progress_mut() else { return };
                let Some(paced) = progress.paced.as_mut() else { return };
                match next {
                    Next::Free(nth) | Next::Skip(nth, _) => paced.freed = nth.saturating_add(1),
                    Next::Wait => paced.due = false,
                    Next::Over => *paced = DependencyProgress { parents: 0, due: false, ..*paced },
                }
                progress.pass_gaps();
            });
        });
    }
    state.finish(ctx);
    left
}

fn next_of(state: &State, id: JobId) -> Next {
    let Some(job) = state.jobs.get(&id).map(|job| &job.value) else { return Next::Wait };
    let Some((array, progress)) = job.array() else { return Next::Wait };
    let freed = progress.paced.map(|paced| paced.freed).filter(|_| progress.left(array) > 0);
    let Some(nth) = freed.filter(|nth| *nth < array.tasks()) else {
        // Held tasks are looked at once they are released.
        return if freed.is_some() && !progress.held.is_empty() { Next::Wait } else { Next::Over };
    };
    let mut failed = None;
    for parent in job.peers() {
        match state.outcome_of_task(parent, nth) {
            None => return Next::Wait,
            Some(TaskOutcome::Succeeded) => {}
            Some(_) => failed = failed.or(Some(parent.nth_task(nth))),
        }
    }
    match failed {
        None => Next::Free(nth),
        Some(peer) if nth == progress.next_number() => Next::Skip(nth, peer),
        Some(_) => Next::Wait,
    }
}

/// The array's next task becomes a job that has ended as SKIPPED.
fn skip(state: &mut State, ctx: &mut Ctx<'_>, array: JobId, peer: JobId) {
    let next = state.jobs.get(&array).and_then(|job| {
        let (array, progress) = job.value.array()?;
        array.index_of(progress.next_number())
    });
    let key = next.map(|index| TaskKey { job: array, index });
    let Some((id, job)) = key.and_then(|key| state.next_element(key)) else { return };
    state.count_begun(ctx, array, id);
    state.change_job(ctx, id, |state, ctx| {
        state.insert_element(ctx, id, job);
        state.end_unstarted(ctx, TaskKey::only(id), Trigger::Skip, Some(EndCause::Parent(peer)));
    });
}

/// After a restore, a task becomes a job early if a later task has run. It may have been skipped or cancelled, so it
/// must still wait for its peers in the `parents` arrays.
pub(crate) fn await_peers(state: &mut State, ctx: &mut Ctx<'_>, (array, id): (JobId, JobId), parents: &[JobId]) {
    let Ok(nth) = u32::try_from(id.0 - array.nth_task(0).0) else { return };
    let peers = parents.iter().map(|parent| (parent.nth_task(nth), state.outcome_of_task(*parent, nth)));
    let unmet: Vec<_> = peers.filter(|(_, outcome)| *outcome != Some(TaskOutcome::Succeeded)).collect();
    state.change_job(ctx, id, |state, ctx| {
        if let Some((failed, _)) = unmet.iter().find(|(_, outcome)| outcome.is_some()) {
            state.end_unstarted(ctx, TaskKey::only(id), Trigger::Skip, Some(EndCause::Parent(*failed)));
            return;
        }
        state.jobs.update(&id, |job| {
            for (peer, _) in &unmet {
                let bit = job.value.spec.after().len();
                job.value.spec.terms.get_or_insert_default().after.push(After { kind: AfterKind::Ok, job: *peer });
                job.value.unmet |= 1 << bit;
                job.value.holds.after = true;
            }
        });
    });
}

impl Job {
    /// The arrays whose tasks this array's tasks still wait for, index by index.
    pub fn peers(&self) -> impl Iterator<Item = JobId> + '_ {
        let parents = self.array().and_then(|(_, progress)| progress.paced).map_or(0, |paced| paced.parents);
        let parents = if self.ended.is_some() { 0 } else { parents };
        let named = self.spec.after().iter().enumerate();
        named.filter(move |(bit, _)| parents & (1 << bit) != 0).map(|(_, after)| after.job)
    }
}

impl Progress {
    /// All tasks that may start have begun; the next one waits for its peers.
    pub fn waits_for_peers(&self) -> bool {
        self.paced.is_some_and(|paced| paced.parents != 0 && paced.freed <= self.next_number())
    }
}

impl State {
    /// How the n-th task of an array ended; `None` while it has not.
    pub(super) fn outcome_of_task(&self, array: JobId, nth: u32) -> Option<TaskOutcome> {
        let id = array.nth_task(nth);
        if let Some(job) = self.jobs.get(&id) {
            return job.value.ended.as_ref().map(|end| end.outcome);
        }
        if let Some((outcome, _)) = self.ended_job(id) {
            return Some(outcome);
        }
        // The task never became a job, or its history was dropped.
        match self.jobs.get(&array).and_then(|job| job.value.array()) {
            Some((_, progress)) if progress.is_cancelled(nth) => Some(TaskOutcome::Cancelled),
            Some((_, progress)) if progress.rest.is_none() && progress.is_unstarted(nth) => None,
            Some((_, Progress { rest: Some((outcome, _)), .. })) => Some(*outcome),
            _ => Some(TaskOutcome::Skipped),
        }
    }

    /// A task of array `parent` has ended: marks the arrays whose tasks wait for it.
    pub(crate) fn note_ended_peer(&mut self, ctx: &mut Ctx<'_>, parent: JobId) {
        let children = self.index.paced.range((parent, JobId(0))..=(parent, JobId(u64::MAX)));
        let children: Vec<JobId> = children.map(|(_, child)| *child).collect();
        for child in children {
            self.change_job(ctx, child, |state, _| {
                state.jobs.update(&child, |job| {
                    if let Some(paced) = job.value.progress_mut().and_then(|progress| progress.paced.as_mut()) {
                        paced.due = true;
                    }
                });
            });
        }
    }
}
