//! The REST API: the table of its operations, and a module of handlers for each resource.
//!
//! A handler's argument and result types define what it accepts and returns. Their doc comments are published in the
//! OpenAPI document.

pub(crate) mod agent;
mod audit;
mod events;
pub(crate) mod files;
mod job_ids;
pub(crate) mod jobs;
mod keys;
mod kill;
mod logs;
mod nodes;
mod params;
mod policy;
mod priorities;
mod queue;
pub(crate) mod remove_files;
mod reports;
mod reservations;
mod resource;
pub(crate) mod resubmit;
mod services;
mod submission;
mod system;
pub(crate) mod tasks;
mod tenants;
mod update;
mod uploads;
mod usage;

use api_model::view;
use axum::http::Method;
use serde_json::json;

use crate::extract::JsonBody;
use crate::openapi::Operation;
use jobs::{ActionReason, JobAction};

pub(crate) fn operations() -> Vec<Operation> {
    [job_operations(), output_operations(), service_operations(), admin_operations(), monitoring_operations()]
        .into_iter()
        .flatten()
        .collect()
}

fn job_operations() -> Vec<Operation> {
    let act =
        |action| move |cx, params, JsonBody(reason, _): JsonBody<ActionReason>| jobs::act(cx, params, action, reason);
    let release = |cx, params| jobs::act(cx, params, JobAction::Release, ActionReason::default());
    vec![
        Operation::new(Method::GET, "/v1/jobs", "listJobs", jobs::list)
            .summary("List jobs. A filtered page may be shorter than limit")
            .with_user(),
        Operation::new(Method::GET, "/v1/queue", "summarizeQueue", queue::summary)
            .summary("Total the running and waiting jobs by user, tenant, partition or GPU type, like ares queue --by"),
        Operation::new(Method::POST, "/v1/jobs", "submitJob", jobs::submit)
            .summary("Submit a job")
            .idempotent()
            .status(200, "The job already submitted with this idempotency key"),
        Operation::new(Method::PUT, "/v1/uploads/{digest}", "putUpload", uploads::put)
            .summary("Upload a gzip-compressed tar archive for the caller's jobs to use")
            .with_user(),
        Operation::new(Method::POST, "/v1/preview", "previewJob", jobs::preview)
            .summary("Predict when and where a job would start, without submitting it")
            .with_user(),
        Operation::new(Method::GET, "/v1/jobs/{id}", "showJob", jobs::show)
            .summary("Get a job, optionally waiting for it to end"),
        Operation::new(Method::GET, "/v1/jobs/{id}/why", "whyJob", jobs::why)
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
            .summary("List an array's finished tasks"),
        Operation::new(Method::GET, "/v1/jobs/{id}/tasks/{index}", "showTask", tasks::show)
            .summary("Get an array task by index")
            .description("Each task is a job: task n of array A, counting from 0, has the ID A + 1 + n."),
        Operation::new(Method::GET, "/v1/jobs/{id}/reruns", "taskReruns", tasks::reruns)
            .summary("List the reruns that replace an array's unsuccessful tasks in its table and as an input"),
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

fn output_operations() -> Vec<Operation> {
    vec![
        Operation::new(Method::GET, "/v1/jobs/{id}/logs", "readLogs", logs::read)
            .summary("Read a rank's output")
            .description(
                "With Accept: text/event-stream, each event's data is a Printed. The last event is named end, or \
                 refused with a Problem as its data.",
            )
            .header(
                "Last-Event-ID",
                json!({ "type": "string", "pattern": "^([0-9]{1,9}-[0-9]{1,15})?$" }),
                "Resume after this event, on any replica",
            )
            .status(200, "The output. It is incomplete if the response is interrupted")
            .response_header("Ares-Attempt", "Without follow: the attempt")
            .response_header("Ares-Offset", "Without follow: the offset of the first byte")
            .produces("text/plain")
            .events::<logs::LogEvent>(),
        Operation::new(Method::GET, "/v1/jobs/{id}/table", "taskTable", tasks::table)
            .summary("List an array's tasks with their parameters and the values in their last lines of output"),
        Operation::new(Method::GET, "/v1/jobs/{id}/usage", "jobUsage", usage::show)
            .summary("Get a running job's current resource usage on each node"),
        Operation::new(Method::GET, "/v1/jobs/{id}/files", "listFiles", files::list)
            .summary("List the files in a job's default working directory"),
        Operation::new(Method::GET, "/v1/jobs/{id}/files/{*path}", "fetchFile", files::fetch)
            .summary("Download one of a job's files")
            .status(200, "The file's contents")
            .response_header("Ares-Attempt", "The attempt")
            .produces("application/octet-stream"),
        Operation::new(Method::DELETE, "/v1/jobs/{id}/files", "removeFiles", remove_files::all)
            .summary("Delete all files of a job or an array, on all nodes")
            .idempotent(),
        Operation::new(Method::DELETE, "/v1/jobs/{id}/files/{*path}", "removeFile", remove_files::one)
            .summary("Delete a file or directory of a job, or of each task of an array, on all nodes")
            .idempotent(),
    ]
}

fn service_operations() -> Vec<Operation> {
    vec![
        Operation::new(Method::GET, "/v1/services", "listServices", services::list).summary("List services by name"),
        Operation::new(Method::GET, "/v1/services/{name}", "showService", services::show)
            .summary("Get a service with its instances"),
        Operation::new(Method::PUT, "/v1/services/{name}", "deployService", services::deploy)
            .summary("Create a service, or roll out its next generation")
            .idempotent(),
        Operation::new(Method::POST, "/v1/services/{name}/rollback", "rollBackService", services::roll_back)
            .summary("Deploy a service's previous working generation again")
            .idempotent(),
        Operation::new(Method::DELETE, "/v1/services/{name}", "removeService", services::remove)
            .summary("Delete a service, cancel its instances and revoke its tokens")
            .idempotent(),
        Operation::new(Method::POST, "/v1/services/{name}/tokens", "createServiceToken", services::create_token)
            .summary("Register a bearer token that can only call this service")
            .idempotent(),
        Operation::new(
            Method::DELETE,
            "/v1/services/{name}/tokens/{token}",
            "revokeServiceToken",
            services::revoke_token,
        )
        .summary("Revoke a service's token")
        .idempotent(),
    ]
}

fn admin_operations() -> Vec<Operation> {
    vec![
        Operation::new(Method::GET, "/v1/nodes", "listNodes", nodes::list).summary("List nodes"),
        Operation::new(Method::GET, "/v1/nodes/{name}", "showNode", nodes::show).summary("Get a node"),
        Operation::new(Method::POST, "/v1/nodes/{name}/drain", "drainNode", nodes::drain)
            .summary("Stop scheduling jobs on a node")
            .idempotent()
            .optional_body(),
        Operation::new(Method::POST, "/v1/nodes/{name}/resume", "resumeNode", nodes::resume)
            .summary("Resume scheduling jobs on a node")
            .idempotent()
            .optional_body(),
        Operation::new(Method::GET, "/v1/audit", "listAuditRecords", audit::list)
            .summary("List audit records, oldest first, such as a node's history"),
        Operation::new(Method::GET, "/v1/tenants", "listTenants", tenants::list).summary("List tenants, parents first"),
        Operation::new(Method::GET, "/v1/tenants/{name}", "showTenant", resource::show::<view::Tenant>)
            .summary("Get a tenant"),
        Operation::new(Method::PUT, "/v1/tenants/{name}", "putTenant", tenants::put)
            .summary("Create a tenant, or update the given fields")
            .idempotent(),
        Operation::new(Method::DELETE, "/v1/tenants/{name}", "deleteTenant", tenants::delete)
            .summary("Delete a tenant that has no jobs or subtenants")
            .idempotent(),
        Operation::new(Method::GET, "/v1/priorities", "listPriorities", priorities::list)
            .summary("List priority classes, highest first"),
        Operation::new(Method::GET, "/v1/priorities/{name}", "showPriority", resource::show::<view::Priority>)
            .summary("Get a priority class"),
        Operation::new(Method::PUT, "/v1/priorities/{name}", "putPriority", resource::put::<view::Priority>)
            .summary("Create or replace a priority class")
            .idempotent(),
        Operation::new(Method::DELETE, "/v1/priorities/{name}", "deletePriority", priorities::delete)
            .summary("Delete a priority class; its jobs keep their priority")
            .idempotent(),
        Operation::new(Method::GET, "/v1/reservations", "listReservations", reservations::list)
            .summary("List reservations by start time"),
        Operation::new(Method::GET, "/v1/reservations/{name}", "showReservation", resource::show::<view::Reservation>)
            .summary("Get a reservation"),
        Operation::new(Method::PUT, "/v1/reservations/{name}", "putReservation", resource::put::<view::Reservation>)
            .summary("Reserve nodes, or update the given fields of a reservation")
            .idempotent(),
        Operation::new(Method::DELETE, "/v1/reservations/{name}", "deleteReservation", reservations::delete)
            .summary("Delete a reservation; its jobs keep running")
            .idempotent(),
        Operation::new(Method::GET, "/v1/policy", "showPolicy", policy::show).summary("Get the scheduling policy"),
        Operation::new(Method::PUT, "/v1/policy", "setPolicy", policy::set)
            .summary("Update the given fields of the scheduling policy")
            .idempotent(),
    ]
}

fn monitoring_operations() -> Vec<Operation> {
    vec![
        Operation::new(Method::GET, "/v1/keys", "listKeys", keys::list)
            .summary("List the cluster's state as keys, like ares get --prefix"),
        Operation::new(Method::GET, "/v1/events", "watchKeys", events::watch)
            .summary("Stream key changes as server-sent events, each with its revision as id and a Change as data")
            .header("Last-Event-ID", json!({ "type": "string" }), "Resume after this revision, on any replica")
            .events::<events::Change>(),
        Operation::new(Method::GET, "/v1/report/usage", "reportUsage", reports::usage)
            .summary("Report held, busy and lost GPU time, like ares report usage"),
        Operation::new(Method::GET, "/v1/report/idle", "reportIdle", reports::idle)
            .summary("List running jobs with idle GPUs"),
        Operation::new(Method::GET, "/v1/report/service", "reportService", reports::service)
            .summary("Report how long each tenant's jobs waited to start"),
        Operation::new(Method::GET, "/v1/report/efficiency", "reportEfficiency", reports::efficiency)
            .summary("All GPU time, split into busy, idle, lost, free and out of service"),
        Operation::new(Method::GET, "/v1/report/budget", "reportBudget", reports::budget)
            .summary("This month's balance of each tenant that has a GPU-hour budget"),
        Operation::new(Method::GET, "/v1/cluster", "showCluster", system::cluster)
            .summary("Get the status of this replica and its cluster"),
        Operation::new(Method::GET, "/version", "showVersion", system::version).summary("Get this replica's version"),
        Operation::new(Method::GET, "/metrics", "scrape", system::metrics)
            .summary("Get metrics in Prometheus text format 0.0.4")
            .produces("text/plain"),
        Operation::new(Method::GET, "/metrics/gpus", "scrapeGpus", system::gpu_metrics)
            .summary("Get per-GPU Prometheus metrics; empty except on the leader")
            .produces("text/plain"),
        Operation::new(Method::GET, "/livez", "isLive", system::live)
            .summary("Check that the replica is responding")
            .produces("text/plain"),
        Operation::new(Method::GET, "/readyz", "isReady", system::ready)
            .summary("Check that the replica can reach a leader")
            .produces("text/plain"),
        Operation::new(Method::GET, "/openapi.json", "describe", system::openapi)
            .summary("Get this OpenAPI document")
            .produces("application/json"),
        Operation::new(Method::GET, "/docs", "readManual", system::docs)
            .summary("Get this document as HTML")
            .produces("text/html"),
    ]
}
