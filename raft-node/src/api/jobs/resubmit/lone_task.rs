//! One task that is resubmitted alone becomes an ordinary job. Its item becomes part of its command.

use job_runtime::sweep_item::{self, Item};
use statemachine::command::SubmitJob;
use statemachine::record::{Attachments, Body, Job, LoneTask, TaskOutcome};
use statemachine::{JobId, State};

/// Turns the array that repeats only task `id` into an ordinary job. `old` is the body of the task's array.
pub(super) fn detach(state: &State, submit: &mut SubmitJob, id: JobId, index: u32, old: &Body) {
    let body = &mut submit.body;
    let old_item = item(old, index);
    let new_item = item(body, index);
    let keeps_item = old_item == new_item;
    if let Some(item) = &new_item {
        body.argv.extend_from_slice(&item.words);
    }
    // A script that reads the variable has no other way to learn what it is to do.
    if let Some(item) = new_item.or(old_item) {
        body.env.insert(sweep_item::VARIABLE.to_owned(), item.text);
    }
    if let Some(attached) = body.attached.take() {
        let attached = Attachments { items: String::new(), json_items: false, ..*attached };
        if attached != Attachments::default() {
            body.attached = Some(Box::new(attached));
        }
    }
    body.inputs = body.inputs_of_task(index);
    let is_rerun = keeps_item && state.outcome_of_job(id) != Some(TaskOutcome::Succeeded);
    let terms = submit.spec.terms.get_or_insert_default();
    terms.array = None;
    terms.again_of = id;
    terms.lone_task = Some(LoneTask { index, is_rerun });
}

/// The resubmission of a lone task is one too. With another command it no longer does the task's item.
pub(super) fn inherit(old_job: &Job, old: &Body, submit: &mut SubmitJob) {
    let Some(LoneTask { index, is_rerun }) = old_job.spec.lone_task() else { return };
    let keeps_item = !old.env.contains_key(sweep_item::VARIABLE) || old.argv == submit.body.argv;
    let has_succeeded = old_job.ended.as_ref().is_some_and(|end| end.outcome == TaskOutcome::Succeeded);
    let is_rerun = is_rerun && keeps_item && !has_succeeded;
    submit.spec.terms.get_or_insert_default().lone_task = Some(LoneTask { index, is_rerun });
}

fn item(body: &Body, index: u32) -> Option<Item> {
    let attached = body.attached.as_ref()?;
    if attached.items.is_empty() {
        return None;
    }
    Some(Item::read(attached.item(index)?, attached.json_items))
}
