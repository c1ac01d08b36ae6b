//! The operations that agents serve: a job's output, files and current usage.

pub(crate) mod agent;
pub(crate) mod files;
mod logs;
pub(crate) mod remove_files;
mod usage;

use axum::http::Method;
use serde_json::json;

use super::jobs::tasks;
use crate::openapi::Operation;

pub(super) fn operations() -> Vec<Operation> {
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
        Operation::new(Method::DELETE, "/v1/files", "removeMatchingFiles", remove_files::matching)
            .summary("Delete all files of the finished jobs that match the filters, on all nodes")
            .description(
                "At least one filter is required. Without user, it selects only the caller's jobs. Jobs without a \
                 directory of their own are skipped, and those whose files are in use are listed in kept.",
            )
            .idempotent(),
    ]
}
