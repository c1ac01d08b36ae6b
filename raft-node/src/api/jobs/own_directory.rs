//! Completes a submission that runs in its own directory: the directory persists, and a child gets its parent's files.

use std::path::Path;

use proto::{error, reason, v1};
use statemachine::apply::request_digest;
use statemachine::command::{Command, SubmitJob};
use statemachine::record::{Body, Run};
use statemachine::spec::JobSpec;
use statemachine::{JobId, State};
use tonic::Status;
use vocabulary::removal::{EVERYTHING, normalized};

/// As in `JobSpec.explicit_options`.
pub(in crate::api) const PERSIST_OPTION: &str = "persist";

/// Whether an empty `persist` of this job means none, and not the default.
pub(super) fn names_persist(job: &v1::JobSpec) -> bool {
    job.explicit_options.iter().any(|name| name == PERSIST_OPTION)
}

/// Servers and shells resume nothing, and a job that may move to a partner cluster cannot take its files along.
pub(in crate::api) fn suits_default(spec: &JobSpec, body: &Body) -> bool {
    body.cwd.is_empty() && body.ready.is_empty() && !body.terminal && spec.federation_policy().is_none()
}

/// Keeps what identifies the request, which is completed differently once the feature level has risen.
pub(super) fn keep_request_digest(state: &State, submit: SubmitJob) -> SubmitJob {
    if submit.request_digest.is_some() || !submit.body.cwd.is_empty() {
        return submit;
    }
    let digest = request_digest(state, &Command::SubmitJob(Box::new(submit.clone())));
    SubmitJob { request_digest: Some(digest), ..submit }
}

/// Makes the job begin a run, if its directory persists. Call it only at the latest feature level.
pub fn begin_run(submit: &mut SubmitJob, names_persist: bool) {
    let SubmitJob { spec, body, .. } = submit;
    if !body.persist.is_empty() {
        // The job counts on one path everywhere, which an older agent would not give it.
        spec.shape.node_selector.get_or_insert_default().file_versions = true;
    } else if !names_persist && suits_default(spec, body) {
        EVERYTHING.clone_into(&mut body.persist);
        body.persists_by_default = true;
    } else {
        return;
    }
    body.mounts_work = false;
    body.run = Some(Run::default());
}

/// Gives a child the upload and inputs of its parent, below those that it names itself.
pub fn inherit_files(state: &State, user: &str, submit: &mut SubmitJob) -> Result<(), Status> {
    let Some(id) = submit.body.parent.as_ref().map(|parent| parent.job) else { return Ok(()) };
    let Some((parent, body)) = state.jobs.get(&id).map(|job| &job.value).zip(state.body(id)) else {
        return Err(error::refusal(reason::NOT_FOUND, format!("the parent, job {id}, is not running")));
    };
    if state.user_name(parent.user) != user || parent.origin().is_some() {
        return Err(error::refusal(reason::NOT_OWNER, format!("the parent, job {id}, is not a job of {user}")));
    }
    if submit.body.upload.is_some() {
        return Err(error::invalid_fields(&[(
            "body.parent".to_owned(),
            "cannot be combined with an upload".to_owned(),
        )]));
    }
    let mut inputs = body.inputs_of_task(parent.element().map_or(0, |element| element.index));
    for input in submit.body.inputs.iter_mut().filter(|input| input.job == id && input.read_only) {
        // A mount would hide the files that the parent got there and did not change, which its version lacks.
        if inputs.iter().any(|inherited| !inherited.read_only && overlap(&inherited.path, &input.path)) {
            input.read_only = false;
            input.replaces = true;
        }
    }
    // A resubmission of the child would otherwise wait for a success that never comes.
    for after in parent.spec.failures_accepted(&inputs) {
        if submit.spec.after().iter().all(|own| own.job != after.job) {
            submit.spec.terms.get_or_insert_default().after.push(after);
        }
    }
    submit.body.inputs.sort_by_key(|input| !input.replaces);
    inputs.append(&mut submit.body.inputs);
    if inputs.iter().filter(|input| input.task.is_none()).count() > crate::api::inputs::MAX_INPUTS {
        return Err(too_many_inputs(id));
    }
    submit.body.inputs = inputs;
    submit.body.upload.clone_from(&body.upload);
    Ok(())
}

/// Whether an inherited input has files at or below a read-only one, which is never all of a directory.
fn overlap(one: &str, other: &str) -> bool {
    let one = normalized(one);
    let other = normalized(other);
    one == EVERYTHING || Path::new(&one).starts_with(&other) || Path::new(&other).starts_with(&one)
}

fn too_many_inputs(parent: JobId) -> Status {
    let limit = crate::api::inputs::MAX_INPUTS;
    let what = format!(
        "with those of job {parent}, from whose directory it is submitted, the job has over {limit} inputs: give it an \
         upload of its own, or continue with ares requeue"
    );
    error::refusal(reason::TOO_LARGE, what)
}
