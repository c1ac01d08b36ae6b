//! Why a job waits.

use proto::v1;
use vocabulary::Verdict;
use vocabulary::pending::SOON;

use super::attempts::could_not_start;
use crate::output::humanize::to_come;

/// Why a job waits, with its start time, or with what kept its last attempt from starting.
pub fn reason(job: &v1::Job, now: i64) -> String {
    let begin = job.spec.as_ref().map_or(0, |spec| spec.begin_unix_ms);
    match (job.reason_code.as_str(), job.attempts.last()) {
        ("BEGIN_TIME", _) if begin > now => format!("begins at {}", to_come(begin, now)),
        ("BACKOFF", Some(last)) => match could_not_start(last) {
            Some(text) if last.verdict == Verdict::LaunchFailedByNode && last.nodes.len() > 1 => {
                format!("{text}. The next attempt avoids one of these nodes if possible")
            }
            Some(text) => format!("{text}. Waiting won't help until that is fixed"),
            None => job.reason.clone(),
        },
        _ => job.reason.clone(),
    }
}

/// The line about a job that waits, for a command that follows it; `None` = it starts soon, or does not wait.
pub fn line(job: &v1::Job) -> Option<String> {
    let waits = !job.reason.is_empty() && job.reason_code != SOON;
    waits.then(|| {
        let reason = reason(job, jiff::Timestamp::now().as_millisecond());
        let verb = if reason.starts_with("waits ") { "" } else { "waits: " };
        format!("Job {} {verb}{}.", job.id, reason.trim_end_matches('.'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_launch_failure_replaces_the_pending_reason() {
        let attempt = v1::Attempt {
            attempt: 10,
            verdict: "LAUNCH_FAILED_BY_NODE".into(),
            nodes: vec!["gpu1".into()],
            text: "jobs would run as root there.".into(),
            ..Default::default()
        };
        let mut job = v1::Job { reason_code: "BACKOFF".into(), attempts: vec![attempt], ..Default::default() };
        let wanted =
            "attempt 10 could not start on gpu1: jobs would run as root there. Waiting won't help until that is fixed";
        assert_eq!(reason(&job, 0), wanted);
        job.attempts[0].nodes.push("gpu2".into());
        assert!(reason(&job, 0).ends_with("there. The next attempt avoids one of these nodes if possible"));
    }
}
