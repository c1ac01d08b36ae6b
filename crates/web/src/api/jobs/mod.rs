//! The operations that submit, show and change jobs and array tasks.

pub(crate) mod fetch;
pub(super) mod filter;
pub(super) mod inputs;
pub(crate) mod job;
mod kill;
mod names;
mod queue;
pub(crate) mod resubmit;
pub(super) mod submission;
pub(crate) mod tasks;
mod update;
mod uploads;

use axum::http::Method;

use crate::extract::JsonBody;
use crate::openapi::Operation;
use job::{ActionReason, JobAction};

pub(super) fn operations() -> Vec<Operation> {
    let act =
        |action| move |cx, params, JsonBody(reason, _): JsonBody<ActionReason>| job::act(cx, params, action, reason);
    let release = |cx, params| job::act(cx, params, JobAction::Release, ActionReason::default());
    vec![
        Operation::new(Method::GET, "/v1/jobs", "listJobs", job::list)
            .summary("List jobs. A filtered page may be shorter than limit")
            .with_user(),
        Operation::new(Method::GET, "/v1/queue", "summarizeQueue", queue::summary)
            .summary("Total the running and waiting jobs by user, tenant, partition or GPU type, like ares queue --by"),
        Operation::new(Method::POST, "/v1/jobs", "submitJob", job::submit)
            .summary("Submit a job")
            .idempotent()
            .status(200, "The job already submitted with this idempotency key"),
        Operation::new(Method::PUT, "/v1/uploads/{digest}", "putUpload", uploads::put)
            .summary("Upload a gzip-compressed tar archive for the caller's jobs to use")
            .with_user(),
        Operation::new(Method::POST, "/v1/preview", "previewJob", job::preview)
            .summary("Predict when and where a job would start, without submitting it")
            .with_user(),
        Operation::new(Method::GET, "/v1/jobs/{id}", "showJob", job::show)
            .summary("Get a job, optionally waiting for it to end")
            .description("An array has the state and the counts of its sweep, which includes its reruns."),
        Operation::new(Method::GET, "/v1/job-names/{name}", "findJob", names::find)
            .summary("Find the ID of a job or task by a word that commands take, such as tune, tune_2 or 17_2")
            .with_user(),
        Operation::new(Method::GET, "/v1/jobs/{id}/why", "whyJob", job::why)
            .summary("Explain why a job is pending or failed, or what its ranks are doing"),
        Operation::new(Method::POST, "/v1/jobs/{id}/cancel", "cancelJob", act(JobAction::Cancel))
            .summary("Cancel a job")
            .idempotent()
            .optional_field("reason"),
        Operation::new(Method::POST, "/v1/jobs/{id}/hold", "holdJob", act(JobAction::Hold))
            .summary("Hold a job so that it does not start")
            .idempotent()
            .optional_field("reason"),
        Operation::new(Method::POST, "/v1/jobs/{id}/release", "releaseJob", release)
            .summary("Release a held job")
            .idempotent(),
        Operation::new(Method::POST, "/v1/jobs/{id}/requeue", "requeueJob", act(JobAction::Requeue))
            .summary("Requeue a job")
            .idempotent()
            .optional_field("reason"),
        Operation::new(Method::POST, "/v1/jobs/{id}/update", "updateJob", update::update)
            .summary("Update a job's time limit or priority, or a waiting job's options")
            .idempotent(),
        Operation::new(Method::POST, "/v1/jobs/{id}/resubmit", "resubmitJob", resubmit::resubmit)
            .summary("Resubmit one of your finished jobs, or array tasks, as new jobs")
            .idempotent()
            .optional_body()
            .status(200, "No new jobs: nothing matched, or the idempotency key was already used"),
        Operation::new(Method::GET, "/v1/jobs/{id}/tasks", "endedTasks", tasks::ended)
            .summary("List an array's finished tasks; one that was rerun counts as its rerun does"),
        Operation::new(Method::GET, "/v1/jobs/{id}/tasks/{index}", "showTask", tasks::show)
            .summary("Get an array task by index")
            .description("Each task is a job: task n of array A, counting from 0, has the ID A + 1 + n."),
        Operation::new(Method::GET, "/v1/jobs/{id}/reruns", "taskReruns", tasks::reruns)
            .summary("List the reruns that stand for an array's unsuccessful tasks"),
        Operation::new(Method::POST, "/v1/jobs/{id}/cancel-tasks", "cancelTasks", tasks::cancel)
            .summary("Cancel array tasks, whether or not they have started")
            .idempotent(),
        Operation::new(Method::POST, "/v1/jobs/{id}/kill", "killJob", kill::job)
            .summary("Cancel a job and send SIGKILL at once, even during its grace period")
            .idempotent()
            .optional_field("reason"),
        Operation::new(Method::POST, "/v1/jobs/{id}/kill-tasks", "killTasks", kill::tasks)
            .summary("Cancel array tasks and send SIGKILL at once")
            .idempotent(),
    ]
}
