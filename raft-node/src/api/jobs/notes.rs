//! Shows who held, cancelled or requeued a job, and why.

use proto::v1;
use statemachine::record::{Job, JobNote, NoteKind};
use statemachine::{JobId, State};

use crate::api::spec;
use crate::auth::authenticate::Person;

const HELD: &str = "HELD";

/// The notes of `job` or of one of its tasks. `is_partial`: the reader may not see the reasons.
pub(super) fn shown(job: &Job, notes: Vec<JobNote>, is_partial: bool) -> Vec<v1::JobNote> {
    let show = |mut note: JobNote| {
        if is_partial {
            note.reason.clear();
        }
        let indexes = job.spec.array().map(|array| array.indexes_of(&note.tasks)).unwrap_or_default();
        let text = match indexes.is_empty() {
            true => note.describe(),
            false => format!("tasks {} {}", statemachine::text::indexes(&indexes), note.describe()),
        };
        let action = match note.kind {
            NoteKind::Hold | NoteKind::OperatorHold => v1::JobNote::HOLD,
            NoteKind::Cancel => v1::JobNote::CANCEL,
            NoteKind::Requeue { .. } => v1::JobNote::REQUEUE,
        };
        v1::JobNote {
            action: action.to_owned(),
            needs_operator: note.kind == NoteKind::OperatorHold,
            user: note.by,
            reason: note.reason,
            indexes: spec::ranges(&indexes),
            text,
        }
    };
    notes.into_iter().map(show).collect()
}

/// The notes of a job in memory, or of a task that has not started.
pub(super) fn of(state: &State, reader: Option<&Person>, id: JobId) -> Vec<v1::JobNote> {
    let unstarted = state.unstarted_task(id);
    let Some(job) = state.jobs.get(&unstarted.map_or(id, |(array, _)| array)).map(|job| &job.value) else {
        return Vec::new();
    };
    let notes = match unstarted.and_then(|(_, index)| job.spec.array()?.nth_of(index)) {
        Some(number) => job.notes_of_unstarted(number),
        None => state.notes_of(job),
    };
    shown(job, notes, state.redacted(reader.map(|person| person.reader_of(id)), (id, job), None, None).is_partial)
}

fn is_why_held(note: &v1::JobNote, code: &str) -> bool {
    code == HELD && note.is_hold()
}

/// Adds the holds to the reason of a held job, which the queue and the dashboard show.
pub(super) fn extend_reason(reason: &mut String, code: &str, notes: &[v1::JobNote]) {
    for note in notes.iter().filter(|note| is_why_held(note, code)) {
        *reason += &format!("; {}", note.text);
    }
}

pub(super) fn add_to_why(mut why: v1::Why, notes: &[v1::JobNote]) -> v1::Why {
    extend_reason(&mut why.reason, &why.code, notes);
    if let Some(note) = notes.iter().find(|note| note.needs_operator && why.code == HELD) {
        why.advice = format!("ask {} or another operator to release it", note.user);
    }
    let others: Vec<String> =
        notes.iter().filter(|note| !is_why_held(note, &why.code)).map(|note| note.text.clone()).collect();
    why.assumes.splice(..0, others);
    why
}
