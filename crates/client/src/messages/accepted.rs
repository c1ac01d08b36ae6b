//! Hints for the user whose job was accepted just now.

use proto::v1;

/// Whether the job has to wait.
pub fn is_blocked(why: &v1::Why) -> bool {
    !why.code.is_empty() && why.parts.is_empty() && why.code != "SOON"
}

/// One line on a job that was just submitted, with the command to run next.
pub fn status(job_id: u64, why: Option<&v1::Why>) -> String {
    match why.filter(|why| is_blocked(why)) {
        Some(why) => {
            let reason = super::why::reason(why);
            format!("Pending: {}. For details: ares why {job_id}", reason.trim_end_matches('.'))
        }
        None => format!("Follow its output: ares logs -f {job_id}"),
    }
}

/// Prints the `warning` of the cluster's reply, if it has one. `prefix` is such as "WARNING" or "sbatch".
pub fn print_warning(prefix: &str, warning: &str) {
    if !warning.is_empty() {
        eprintln!("{prefix}: {warning}.");
    }
}
