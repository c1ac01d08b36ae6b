//! The REST API: the table of its operations, and a module of handlers for each resource.
//!
//! A handler's argument and result types define what it accepts and returns. Their doc comments are published in the
//! OpenAPI document.

mod agent;
mod events;
mod files;
mod job_ids;
pub(crate) mod jobs;
mod keys;
mod logs;
mod nodes;
mod params;
mod policy;
mod priorities;
mod reports;
mod reservations;
mod resource;
mod resubmit;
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

use crate::openapi::Operation;

use jobs::JobAction;

pub(crate) fn operations() -> Vec<Operation> {
    [job_operations(), output_operations(), admin_operations(), monitoring_operations()].into_iter().flatten().collect()
}

fn job_operations() -> Vec<Operation> {
    let act = |action| move |cx, params| jobs::act(cx, params, action);
    vec![
        Operation::new(Method::GET, "/v1/jobs", "listJobs", jobs::list)
            .summary("Jobs in pages. A page of chosen jobs may hold fewer than limit")
            .with_user(),
        Operation::new(Method::POST, "/v1/jobs", "submitJob", jobs::submit)
            .summary("Submits a job")
            .idempotent()
            .status(200, "The key was used before: the same job"),
        Operation::new(Method::PUT, "/v1/uploads/{digest}", "putUpload", uploads::put)
            .summary("Stores a gzip-compressed tar archive, which the caller's jobs can then name as their upload")
            .with_user(),
        Operation::new(Method::POST, "/v1/preview", "previewJob", jobs::preview)
            .summary("When and where a job would start, without submitting it")
            .with_user(),
        Operation::new(Method::GET, "/v1/jobs/{id}", "showJob", jobs::show)
            .summary("A job, at once or when it has ended"),
        Operation::new(Method::GET, "/v1/jobs/{id}/why", "whyJob", jobs::why)
            .summary("Why a job waits, and when it starts"),
        Operation::new(Method::POST, "/v1/jobs/{id}/cancel", "cancelJob", act(JobAction::Cancel))
            .summary("Ends a job")
            .idempotent(),
        Operation::new(Method::POST, "/v1/jobs/{id}/hold", "holdJob", act(JobAction::Hold))
            .summary("Keeps a job from starting")
            .idempotent(),
        Operation::new(Method::POST, "/v1/jobs/{id}/release", "releaseJob", act(JobAction::Release))
            .summary("Ends a hold")
            .idempotent(),
        Operation::new(Method::POST, "/v1/jobs/{id}/requeue", "requeueJob", act(JobAction::Requeue))
            .summary("Puts a job back into the queue")
            .idempotent(),
        Operation::new(Method::POST, "/v1/jobs/{id}/update", "updateJob", update::update)
            .summary("Changes the time limit or priority of a job, or what a waiting one needs")
            .idempotent(),
        Operation::new(Method::POST, "/v1/jobs/{id}/resubmit", "resubmitJob", resubmit::resubmit)
            .summary("Runs a job of your own again that has ended, or tasks of an array, as new jobs")
            .idempotent()
            .optional_body()
            .status(200, "Nothing new: nothing ended in that way, or the key was used before"),
        Operation::new(Method::GET, "/v1/jobs/{id}/tasks", "endedTasks", tasks::ended)
            .summary("Which tasks of an array have ended"),
        Operation::new(Method::GET, "/v1/jobs/{id}/tasks/{index}", "showTask", tasks::show)
            .summary("The task of an array with this index")
            .description("A task is a job: the n-th task of array A, from 0, has the id A + 1 + n."),
        Operation::new(Method::POST, "/v1/jobs/{id}/cancel-tasks", "cancelTasks", tasks::cancel)
            .summary("Ends some tasks of an array, started or not")
            .idempotent(),
    ]
}

fn output_operations() -> Vec<Operation> {
    vec![
        Operation::new(Method::GET, "/v1/jobs/{id}/logs", "readLogs", logs::read)
            .summary("What a process of the job printed")
            .description(
                "With Accept: text/event-stream each event has a Printed as data; \
                 the last one is named end, or refused with a Problem.",
            )
            .header(
                "Last-Event-ID",
                json!({ "type": "string", "pattern": "^([0-9]{1,9}-[0-9]{1,15})?$" }),
                "Goes on behind this event, at any replica",
            )
            .status(200, "The output. An answer that breaks off is not whole")
            .response_header("Ares-Attempt", "Without follow: the attempt")
            .response_header("Ares-Offset", "Without follow: the offset of the first byte")
            .produces("text/plain")
            .events::<logs::LogEvent>(),
        Operation::new(Method::GET, "/v1/jobs/{id}/usage", "jobUsage", usage::show)
            .summary("What the job uses now on each of its machines; none unless it runs"),
        Operation::new(Method::GET, "/v1/jobs/{id}/files", "listFiles", files::list)
            .summary("The files that the job left in its fresh directory"),
        Operation::new(Method::GET, "/v1/jobs/{id}/files/{*path}", "fetchFile", files::fetch)
            .summary("One of these files")
            .status(200, "Its bytes")
            .response_header("Ares-Attempt", "The attempt")
            .produces("application/octet-stream"),
    ]
}

fn admin_operations() -> Vec<Operation> {
    vec![
        Operation::new(Method::GET, "/v1/nodes", "listNodes", nodes::list).summary("Machines in pages"),
        Operation::new(Method::GET, "/v1/nodes/{name}", "showNode", nodes::show).summary("One machine"),
        Operation::new(Method::POST, "/v1/nodes/{name}/drain", "drainNode", nodes::drain)
            .summary("Takes a machine out of scheduling")
            .idempotent()
            .optional_body(),
        Operation::new(Method::POST, "/v1/nodes/{name}/resume", "resumeNode", nodes::resume)
            .summary("Puts a machine back into scheduling")
            .idempotent()
            .optional_body(),
        Operation::new(Method::GET, "/v1/tenants", "listTenants", tenants::list)
            .summary("All tenants, parents before their children"),
        Operation::new(Method::GET, "/v1/tenants/{name}", "showTenant", resource::show::<view::Tenant>)
            .summary("One tenant"),
        Operation::new(Method::PUT, "/v1/tenants/{name}", "putTenant", resource::put::<view::Tenant>)
            .summary("Makes a tenant, or changes the fields that are given")
            .idempotent(),
        Operation::new(Method::DELETE, "/v1/tenants/{name}", "deleteTenant", tenants::delete)
            .summary("Removes a tenant that has no jobs and no tenants below it")
            .idempotent(),
        Operation::new(Method::GET, "/v1/priorities", "listPriorities", priorities::list)
            .summary("The named priorities, highest first"),
        Operation::new(Method::GET, "/v1/priorities/{name}", "showPriority", resource::show::<view::Priority>)
            .summary("One named priority"),
        Operation::new(Method::PUT, "/v1/priorities/{name}", "putPriority", resource::put::<view::Priority>)
            .summary("Says what the name means, as a whole")
            .idempotent(),
        Operation::new(Method::DELETE, "/v1/priorities/{name}", "deletePriority", priorities::delete)
            .summary("Forgets the name; jobs keep their priority")
            .idempotent(),
        Operation::new(Method::GET, "/v1/reservations", "listReservations", reservations::list)
            .summary("Machines that are set aside, by start"),
        Operation::new(Method::GET, "/v1/reservations/{name}", "showReservation", resource::show::<view::Reservation>)
            .summary("One reservation"),
        Operation::new(Method::PUT, "/v1/reservations/{name}", "putReservation", resource::put::<view::Reservation>)
            .summary("Sets machines aside. To change a reservation, delete it first")
            .idempotent(),
        Operation::new(Method::DELETE, "/v1/reservations/{name}", "deleteReservation", reservations::delete)
            .summary("Ends a reservation; its jobs run on")
            .idempotent(),
        Operation::new(Method::GET, "/v1/policy", "showPolicy", policy::show)
            .summary("The order of waiting jobs, and what protects running ones"),
        Operation::new(Method::PUT, "/v1/policy", "setPolicy", policy::set)
            .summary("Changes the fields of the policy that are given")
            .idempotent(),
    ]
}

fn monitoring_operations() -> Vec<Operation> {
    vec![
        Operation::new(Method::GET, "/v1/keys", "listKeys", keys::list)
            .summary("The cluster's state as keys, as ares get --prefix prints them"),
        Operation::new(Method::GET, "/v1/events", "watchKeys", events::watch)
            .summary("Changes of these keys as server-sent events, each with its revision as id and a Change as data")
            .header("Last-Event-ID", json!({ "type": "string" }), "Goes on behind this revision, at any replica")
            .events::<events::Change>(),
        Operation::new(Method::GET, "/v1/report/usage", "reportUsage", reports::usage)
            .summary("GPU time that was held, busy and lost, as ares report usage prints it"),
        Operation::new(Method::GET, "/v1/report/idle", "reportIdle", reports::idle)
            .summary("Running jobs that hold GPUs and don't use them"),
        Operation::new(Method::GET, "/v1/report/service", "reportService", reports::service)
            .summary("How long each tenant's jobs waited for their first start"),
        Operation::new(Method::GET, "/v1/cluster", "showCluster", system::cluster)
            .summary("The replica that answers, and its group"),
        Operation::new(Method::GET, "/version", "showVersion", system::version).summary("The release of this replica"),
        Operation::new(Method::GET, "/metrics", "scrape", system::metrics)
            .summary("Figures for Prometheus, in its text format 0.0.4")
            .produces("text/plain"),
        Operation::new(Method::GET, "/metrics/gpus", "scrapeGpus", system::gpu_metrics)
            .summary("Figures of each GPU for Prometheus; empty but at the leader")
            .produces("text/plain"),
        Operation::new(Method::GET, "/livez", "isLive", system::live)
            .summary("Whether the replica answers")
            .produces("text/plain"),
        Operation::new(Method::GET, "/readyz", "isReady", system::ready)
            .summary("Whether the replica is in touch with a leader")
            .produces("text/plain"),
        Operation::new(Method::GET, "/openapi.json", "describe", system::openapi)
            .summary("This document")
            .produces("application/json"),
        Operation::new(Method::GET, "/docs", "readManual", system::docs)
            .summary("This document as a page")
            .produces("text/html"),
    ]
}
