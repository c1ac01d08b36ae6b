//! Until when a job's files and output stay on its nodes.

use proto::v1;
use vocabulary::removal::is_everything;

/// The date of the job's output, in ms since 1970. `None` until it has ended, or if its nodes' agents decide that.
fn output_date(job: &v1::Job) -> Option<i64> {
    let has_date = job.ended_unix_ms != 0 && job.keep_files_ms != 0;
    has_date.then(|| job.ended_unix_ms.saturating_add_unsigned(job.keep_files_ms))
}

/// The same date, if the job has run in a directory of its own, and `ares rm` has not emptied that.
pub fn files_date(job: &v1::Job) -> Option<i64> {
    let has_own_directory = job.spec.as_ref()?.body.as_ref()?.cwd.is_empty();
    let last_token = job.attempts.last()?.token;
    let is_removed = job.removals.iter().any(|removal| removal.token > last_token && is_everything(&removal.paths));
    if !has_own_directory || is_removed {
        return None;
    }
    output_date(job)
}

/// What follows the date of a job's files.
pub fn reader_remark(job: &v1::Job) -> &'static str {
    if job.has_reader { ", and for as long as a job or service reads them" } else { "" }
}
