//! How a job ended, in words.

use proto::v1;
use vocabulary::{JobState, Verdict};

use crate::request::job_inputs::awaited_job;

/// How the job ended, in a few words; `None` if it has not ended.
pub fn describe_end(job: &v1::Job) -> Option<String> {
    let result = job.result.as_ref()?;
    let exit = match &result.exit {
        Some(exit) if result.has_exit && exit.signal > 0 => format!(", signal {}", exit.signal),
        Some(exit) if result.has_exit => format!(", exit code {}", exit.code),
        _ => String::new(),
    };
    let (why, tasks) = (why_ended(job, result), job.array.as_ref().map(array_summary));
    if why.is_some() || tasks.is_some() {
        let details: Vec<String> = [why, tasks].into_iter().flatten().collect();
        return Some(format!("{}: {}", result.outcome, details.join("; ")));
    }
    let text = job.attempts.last().filter(|attempt| !attempt.text.is_empty()).map(|attempt| verdict_text(job, attempt));
    let why =
        text.filter(|_| result.outcome != JobState::Succeeded).map(|text| format!(": {text}")).unwrap_or_default();
    let cause = if result.cause.is_empty() { String::new() } else { format!("{}, ", result.cause) };
    Some(format!("{} ({cause}attempt {}{exit}){why}", result.outcome, result.attempt))
}

/// `100 tasks: 88 not started, 4 under way, 7 succeeded, 1 failed`.
pub fn array_summary(progress: &v1::ArrayProgress) -> String {
    let counts = [
        (progress.left, "not started"),
        (progress.open, "under way"),
        (progress.succeeded, "succeeded"),
        (progress.failed, "failed"),
        (progress.timed_out, "timed out"),
        (progress.cancelled, "cancelled"),
        (progress.skipped, "skipped"),
    ];
    let parts: Vec<String> =
        counts.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}")).collect();
    format!("{} task{}: {}", progress.tasks, if progress.tasks == 1 { "" } else { "s" }, parts.join(", "))
}

/// A batch script is rank 0 of its job, and no task of srun.
fn verdict_text(job: &v1::Job, attempt: &v1::Attempt) -> String {
    let shape = job.spec.as_ref().and_then(|spec| spec.shape.as_ref());
    let is_alone = shape.is_some_and(|shape| shape.nodes == 1 && shape.ranks_per_node <= 1);
    let body = job.spec.as_ref().and_then(|spec| spec.body.as_ref()).filter(|body| body.no_rank_variables);
    let attached = body.and_then(|body| body.attached.as_ref());
    let is_batch = attached.is_some_and(|attached| !attached.script.is_empty() && (attached.once || is_alone));
    if is_batch && attempt.deciding_rank == Some(0) {
        attempt.text.replacen("rank 0", "its script", 1)
    } else {
        attempt.text.clone()
    }
}

/// Why a job ended, if its last attempt did not decide that.
pub fn why_ended(job: &v1::Job, result: &v1::Result) -> Option<String> {
    match result.cause.as_str() {
        "" if result.outcome == JobState::Cancelled => cancelled(job, result),
        "DEADLINE" => Some("it could no longer meet its deadline".to_owned()),
        "PARENT" => {
            let on_parent = job.spec.iter().flat_map(|spec| &spec.after).filter(|it| it.job_id == result.parent_id);
            // Any end satisfies these two, so another dependency on the same job is the cause.
            let after = on_parent.min_by_key(|after| ["afterany", "after"].contains(&after.kind.as_str()));
            let mut inputs = job.spec.iter().flat_map(|spec| &spec.body).flat_map(|body| &body.inputs);
            if after.is_some_and(|after| after.kind == "afterok")
                && inputs.any(|input| awaited_job(input) == result.parent_id)
            {
                return Some(format!(
                    "job {0} did not succeed, which --input requires without --after afterany:{0}",
                    result.parent_id
                ));
            }
            let kind = after.map(|after| after.kind.as_str()).or(is_skipped_alone(job).then_some("aftercorr"));
            let wish = kind.map(|kind| format!("--after {kind} ")).unwrap_or_default();
            Some(format!("job {} did not satisfy the {wish}dependency", result.parent_id))
        }
        _ => None,
    }
}

/// Whether this task was skipped because of the matching task in another array. A task does not keep its array's
/// `--after`.
pub fn is_skipped_alone(job: &v1::Job) -> bool {
    let has_no_parents = job.spec.as_ref().is_some_and(|spec| spec.after.is_empty());
    job.array_job_id != 0 && has_no_parents && job.result.as_ref().is_some_and(|result| result.cause == "PARENT")
}

/// Who cancelled a job that was not running. For a running job, the last verdict has this.
fn cancelled(job: &v1::Job, result: &v1::Result) -> Option<String> {
    let when = match result.attempt {
        _ if job.array.is_some() => String::new(),
        0 => " before it started".to_owned(),
        attempt => format!(" after attempt {attempt}"),
    };
    let is_in_verdict = job.attempts.last().is_some_and(|last| last.verdict == Verdict::Cancelled);
    match result.cancelled_by.as_str() {
        _ if is_in_verdict => None,
        // Only some of its tasks were cancelled.
        "" if job.array.is_some() => None,
        "" => Some(format!("it was cancelled{when}")),
        // Requests from a guest's home cluster use the guest account.
        user if user == job.user && !job.home.is_empty() => Some(format!("the loan of {} ended{when}", job.home)),
        user => Some(format!("{user} cancelled it{when}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skipped_job_names_the_dependency_that_failed() {
        let why = |inputs: Vec<v1::JobInput>| {
            let after = ["afterany", "afterok"].map(|kind| v1::After { kind: kind.into(), job_id: 7, delay_ms: 0 });
            let body = Some(v1::Body { inputs, ..Default::default() });
            let spec = Some(v1::JobSpec { after: after.to_vec(), body, ..Default::default() });
            let result = v1::Result { cause: "PARENT".into(), parent_id: 7, ..Default::default() };
            why_ended(&v1::Job { spec, ..Default::default() }, &result).unwrap_or_default()
        };
        assert!(why(Vec::new()).contains("--after afterok"));
        assert!(why(vec![v1::JobInput { job_id: 7, ..Default::default() }]).contains("--input"));
    }
}
