//! Hints for the user whose job was accepted just now.

use proto::v1;

use crate::output::humanize::spelled;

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

/// The warning for a job that was accepted, and that no node of the cluster can run. `stop`: what ends its wait.
pub fn infeasible_warning(reply: &v1::SubmitJobReply, spec: &v1::JobSpec, stop: &str) -> Option<String> {
    /// A typical wait for a node to return.
    const SUGGESTED_DEADLINE_MS: u64 = 600_000;
    let id = reply.job_id;
    let why = &reply.hopeless;
    // A deadline is that of the job's end if it has a time limit.
    let deadline = match spec.deadline_unix_ms {
        0 => format!(
            "; submit with --deadline now+{} to give up automatically if a job cannot start within {}",
            spelled(SUGGESTED_DEADLINE_MS.saturating_add(spec.limit_ms)),
            spelled(SUGGESTED_DEADLINE_MS)
        ),
        _ => String::new(),
    };
    (!why.is_empty()).then(|| {
        format!(
            "WARNING: job {id} cannot run now: {why}. It waits until that changes; see ares why {id}. {stop} ends \
             the wait{deadline}."
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_infeasible_job_gets_advice_on_ending_its_wait() {
        let reply =
            v1::SubmitJobReply { job_id: 17, hopeless: "no machine is large enough".into(), ..Default::default() };
        let spec = |limit_ms, deadline_unix_ms| v1::JobSpec { limit_ms, deadline_unix_ms, ..Default::default() };
        for (limit_ms, deadline, wanted) in [
            (
                0,
                0,
                "Ctrl-C ends the wait; submit with --deadline now+10m to give up automatically if a job cannot \
                 start within 10m.",
            ),
            (3_600_000, 0, "with --deadline now+1h10m to give up automatically if a job cannot start within 10m."),
            (0, 1, "see ares why 17. Ctrl-C ends the wait."),
        ] {
            let warning = infeasible_warning(&reply, &spec(limit_ms, deadline), "Ctrl-C").unwrap_or_default();
            assert!(warning.ends_with(wanted), "{warning}");
        }
        assert_eq!(infeasible_warning(&v1::SubmitJobReply::default(), &spec(0, 0), "Ctrl-C"), None);
    }
}
