//! The notes of a job: who held, cancelled or requeued it, and why.
//!
//! A new note never replaces another hold's or cancel's, so no command can wipe out a reason or an operator's hold as a
//! side effect. A hold's note lasts as long as the hold, and only the latest requeue's is kept.

use super::array::ranges::{common, has, joined};
use crate::command::{Code, Rejection};
use crate::id::*;
use crate::record::*;
use crate::state::State;

/// Limits for one author on one job. Shared limits would let a user crowd out an operator's note.
const MAX_NOTES: usize = 8;
const MAX_RANGES: usize = 128;

impl JobNote {
    /// Whether it is about the whole job, or names this task of an array.
    fn covers(&self, number: u32) -> bool {
        self.tasks.is_empty() || has(&self.tasks, number)
    }

    /// The note as one of a single task.
    fn for_task(self) -> Self {
        Self { tasks: Vec::new(), ..self }
    }

    /// `held by oscar: fills the disk`, without the tasks.
    pub fn describe(&self) -> String {
        let by = &self.by;
        let action = match self.kind {
            NoteKind::Hold => format!("held by {by}"),
            NoteKind::OperatorHold => format!("held by operator {by}"),
            NoteKind::Cancel => format!("cancelled by {by}"),
            NoteKind::Requeue { attempt: 0 } => format!("requeued by {by}"),
            NoteKind::Requeue { attempt } => format!("requeued by {by} after attempt {attempt}"),
        };
        if self.reason.is_empty() { action } else { format!("{action}: {}", self.reason) }
    }
}

impl Job {
    pub(crate) fn stored_notes(&self) -> &[JobNote] {
        self.rare.as_ref().map_or(&[], |rare| &rare.notes)
    }

    /// Its own notes, oldest first, without holds that have ended.
    pub fn notes(&self) -> Vec<JobNote> {
        let waiting = self.array().map(|(_, progress)| progress).filter(|progress| progress.rest.is_none());
        let held_tasks = waiting.map_or(&[][..], |progress| &progress.held);
        let mut notes = self.stored_notes().to_vec();
        notes.retain_mut(|note| {
            if !note.kind.is_hold() {
                return true;
            }
            if note.tasks.is_empty() {
                return self.holds.user && self.ended.is_none();
            }
            note.tasks = common(&note.tasks, held_tasks);
            !note.tasks.is_empty()
        });
        notes
    }

    /// For an array: the notes about a task that has not become a job.
    pub fn notes_of_unstarted(&self, number: u32) -> Vec<JobNote> {
        let Some((_, progress)) = self.array() else { return Vec::new() };
        let applies = |note: &JobNote| match progress.end_of(number) {
            None => note.kind.is_hold(),
            // The task was cancelled either by its index or with the whole array.
            Some((TaskOutcome::Cancelled, None)) => {
                note.kind == NoteKind::Cancel && note.tasks.is_empty() != progress.is_cancelled(number)
            }
            Some(_) => false,
        };
        self.notes().into_iter().filter(|note| note.covers(number) && applies(note)).map(JobNote::for_task).collect()
    }

    /// For an array: the notes that a started task takes over when a cancel reaches it.
    pub(crate) fn cancel_notes_of(&self, task: &Job) -> Vec<JobNote> {
        let number = self.spec.array().zip(task.element()).and_then(|(array, task)| array.nth_of(task.index));
        let applies = |note: &&JobNote| note.kind == NoteKind::Cancel && number.is_some_and(|it| note.covers(it));
        self.stored_notes().iter().filter(applies).cloned().map(JobNote::for_task).collect()
    }

    /// Its notes with one more. Refuses LIMIT.
    pub(crate) fn notes_with(&self, id: JobId, new: JobNote) -> Result<Vec<JobNote>, Rejection> {
        let is_requeue = |note: &JobNote| matches!(note.kind, NoteKind::Requeue { .. });
        let mut notes = self.notes();
        notes.retain(|note| !(is_requeue(note) && is_requeue(&new)));
        let author = new.by.clone();
        let is_same = |note: &&mut JobNote| {
            (note.kind, &note.by, &note.reason, note.tasks.is_empty())
                == (new.kind, &new.by, &new.reason, new.tasks.is_empty())
        };
        match notes.iter_mut().find(is_same) {
            Some(same) => same.tasks = joined(&same.tasks, &new.tasks),
            None => notes.push(new),
        }
        let own = || notes.iter().filter(|note| note.by == author);
        if own().count() > MAX_NOTES || own().map(|note| note.tasks.len()).sum::<usize>() > MAX_RANGES {
            let detail = format!(
                "job {id} keeps at most {MAX_NOTES} reasons of one user, for {MAX_RANGES} ranges of tasks: omit the reason"
            );
            return Err(Rejection::new(Code::Limit, detail));
        }
        Ok(notes)
    }

    /// Call it after ending a hold. A later hold would otherwise bring the old notes back.
    pub(crate) fn drop_ended_holds(&mut self) {
        let notes = self.notes();
        if let Some(rare) = &mut self.rare {
            rare.notes = notes;
        }
    }

    /// Call it when an array's hold becomes one of its unstarted tasks.
    pub(crate) fn narrow_holds_to(&mut self, tasks: &[(u32, u32)]) {
        let notes = self.rare.iter_mut().flat_map(|rare| &mut rare.notes);
        for note in notes.filter(|note| note.kind.is_hold() && note.tasks.is_empty()) {
            note.tasks = tasks.to_vec();
        }
    }
}

impl State {
    /// The job's notes. A started task also gets the holds of its whole array, which bar it too.
    pub fn notes_of(&self, job: &Job) -> Vec<JobNote> {
        let mut notes = self.array_of(job).filter(|_| job.ended.is_none()).map(Job::notes).unwrap_or_default();
        notes.retain(|note| note.kind.is_hold() && note.tasks.is_empty());
        for own in job.notes() {
            if !notes.contains(&own) {
                notes.push(own);
            }
        }
        notes
    }

    /// For the log of a running attempt: why it is being stopped, or else why its job is held.
    pub fn notice_from_notes(&self, lease: &Lease) -> Option<String> {
        let applies = |note: &JobNote| match note.kind {
            NoteKind::Hold | NoteKind::OperatorHold => lease.verdict.is_none(),
            NoteKind::Cancel => lease.verdict.is_some(),
            NoteKind::Requeue { attempt } => lease.verdict.is_some() && attempt == lease.attempt,
        };
        let note = self.jobs.get(&lease.task.job)?.value.notes().into_iter().rfind(applies)?;
        Some(match note.kind {
            NoteKind::Hold | NoteKind::OperatorHold => format!("{}; this attempt continues", note.describe()),
            NoteKind::Cancel => note.describe(),
            NoteKind::Requeue { .. } => format!("requeued by {}: {}", note.by, note.reason),
        })
    }
}
