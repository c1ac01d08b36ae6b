//! How a job ended.

use api_model::request::job_inputs::awaited_job;
use proto::v1;
use vocabulary::{JobState, Verdict, compat};

use super::out_of_memory;
use super::output_files::caveat;
use crate::array::{label, summary};
use crate::output::humanize::{span, spelled};

/// Reports on stderr how the job ended.
pub fn report_job_end(job: &v1::Job) {
    let Some((end, more)) = ending(job) else { return };
    let what = if job.array.is_some() { "Array" } else { "Job" };
    eprintln!("{what} {} {end}.", job.id);
    for note in job.notes.iter().filter(|note| note.action == v1::JobNote::CANCEL) {
        eprintln!("Note: {}", crate::output::visible(&note.text));
    }
    more.iter().for_each(|line| eprintln!("{line}"));
}

/// How the job ended, in a few words, and further lines for its user; `None` if it has not ended.
pub fn ending(job: &v1::Job) -> Option<(String, Vec<String>)> {
    let result = job.result.as_ref()?;
    let exit = match &result.exit {
        Some(exit) if result.has_exit && exit.signal > 0 => format!(", signal {}", exit.signal),
        Some(exit) if result.has_exit => format!(", exit code {}", exit.code),
        _ => String::new(),
    };
    let (why, tasks) = (why_ended(job, result), job.array.as_ref().map(summary));
    if why.is_some() || tasks.is_some() {
        let details: Vec<String> = [why, tasks].into_iter().flatten().collect();
        return Some((format!("{}: {}", result.outcome, details.join("; ")), Vec::new()));
    }
    let text = job.attempts.last().map(|attempt| attempt.text.as_str()).filter(|text| !text.is_empty());
    let text = text.map(|text| of_script(job, text));
    let why =
        text.filter(|_| result.outcome != JobState::Succeeded).map(|text| format!(": {text}")).unwrap_or_default();
    let cause = if result.cause.is_empty() { String::new() } else { format!("{}, ", result.cause) };
    let end = format!("{} ({cause}attempt {}{exit}){why}", result.outcome, result.attempt);
    let mut more = Vec::new();
    if let Some(rank) = failed_rank(job).filter(|_| result.outcome != JobState::Succeeded) {
        more.push(format!("ares logs {} -r {rank} shows its full output{}.", job.id, caveat(job)));
    }
    more.extend(cut_short(job, result));
    more.extend(out_of_memory::warning(job).or_else(|| killed(result)));
    more.extend(out_of_memory::hint(job));
    Some((end, more))
}

/// The next step for a job that reached its time limit, if it can be run again.
pub fn more_time(job: &v1::Job) -> Option<String> {
    let spec = job.spec.as_ref().filter(|spec| spec.limit_ms > 0 && job.array.is_none())?;
    spec.body.as_ref().filter(|body| !body.input && !body.terminal && job.details_for.is_empty())?;
    job.result.as_ref().filter(|result| result.outcome == JobState::TimedOut && result.cause.is_empty())?;
    let from = if job.checkpoint.is_some() { ", from its checkpoint" } else { "" };
    let limit = spelled(spec.limit_ms.saturating_mul(2));
    Some(format!("ares resubmit {} --time-limit {limit} runs it again with more time{from}.", label(job)))
}

/// A batch script is rank 0 of its job, and no task of srun.
fn of_script(job: &v1::Job, text: &str) -> String {
    let shape = job.spec.as_ref().and_then(|spec| spec.shape.as_ref());
    let is_alone = shape.is_some_and(|shape| shape.nodes == 1 && shape.ranks_per_node <= 1);
    let body = job.spec.as_ref().and_then(|spec| spec.body.as_ref()).filter(|body| body.no_rank_variables);
    let attached = body.and_then(|body| body.attached.as_ref());
    let is_batch = attached.is_some_and(|attached| !attached.script.is_empty() && (attached.once || is_alone));
    compat::split_rank(text)
        .filter(|(rank, _)| *rank == 0 && is_batch)
        .map_or_else(|| text.to_owned(), |(_, rest)| format!("its script {rest}"))
}

/// Where an ended job ran last, and what went wrong.
pub fn place_and_cause(job: &v1::Job, result: &v1::Result) -> String {
    let last = job.attempts.last();
    let nodes = last.map(|last| last.nodes.join(",")).unwrap_or_default();
    let text =
        last.map(|last| last.text.clone()).filter(|text| !text.is_empty() && result.outcome != JobState::Succeeded);
    let words = [
        Some(nodes).filter(|nodes| !nodes.is_empty()),
        why_ended(job, result).or(text).or_else(|| out_of_memory::killed(last?)),
    ];
    words.into_iter().flatten().collect::<Vec<_>>().join(": ")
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
            let wish = kind.map_or_else(|| "it".to_owned(), |kind| format!("--after {kind}"));
            Some(format!("job {} did not satisfy the {wish} dependency", result.parent_id))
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

/// The hint for a job that was killed for no reason that Ares knows.
fn killed(result: &v1::Result) -> Option<String> {
    let is_open = result.outcome == JobState::Failed && result.cause.is_empty();
    let exit = result.exit.as_ref().filter(|_| result.has_exit && is_open)?;
    // A shell ends with 128 + N if signal N killed its last command.
    let signal = if exit.signal == 0 { exit.code - 128 } else { exit.signal as i32 };
    let hint = match signal {
        9 => {
            "Ares did not send that signal 9, unless someone cancelled a step. It may have come from the Linux \
             out-of-memory killer: reserve more memory with --mem."
        }
        24 => {
            "Signal 24 means that the process exceeded its CPU time limit, set by ulimit -t in the job or inherited \
             from the node's agent (see the agent's log)."
        }
        _ => return None,
    };
    Some(hint.to_owned())
}

/// The hint for a job that was killed after its time limit, perhaps while it still saved its work.
fn cut_short(job: &v1::Job, result: &v1::Result) -> Option<String> {
    let was_killed = result.exit.as_ref().is_some_and(|exit| result.has_exit && exit.signal == 9);
    let grace = job.spec.as_ref().map_or(0, |spec| spec.kill_grace_ms);
    (result.outcome == JobState::TimedOut && was_killed && grace > 0).then(|| {
        let grace = span(i64::try_from(grace).unwrap_or(i64::MAX));
        format!(
            "It was killed {grace} after SIGTERM, possibly while saving its work. Allow more time with --kill-grace."
        )
    })
}

/// The rank whose failure ended the job, unless it is rank 0, whose output is shown anyway.
pub fn failed_rank(job: &v1::Job) -> Option<u32> {
    compat::split_rank(&job.attempts.last()?.text).map(|(rank, _)| rank).filter(|rank| *rank > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::of_job;

    #[test]
    fn an_out_of_memory_failure_is_reported_instead_of_a_guess_about_sigkill() {
        let exit = Some(v1::Exit { code: 0, signal: 9 });
        let result = |cause: &str| v1::Result {
            outcome: "FAILED".into(),
            attempt: 1,
            token: 5,
            exit,
            has_exit: true,
            cause: cause.into(),
            ..Default::default()
        };
        let text = "rank 0 used 64 MiB of memory, and --mem allows 64 MiB".to_owned();
        let job = |cause: &str| v1::Job {
            result: Some(result(cause)),
            attempts: vec![v1::Attempt { text: text.clone(), ..Default::default() }],
            ..Default::default()
        };
        let expected = format!("FAILED (OUT_OF_MEMORY, attempt 1, signal 9): {text}");
        assert_eq!(ending(&job("OUT_OF_MEMORY")), Some((expected, Vec::new())));
        let shape = Some(v1::Shape { mem_mib_per_rank: 64, ..Default::default() });
        let limited = v1::Job { spec: Some(v1::JobSpec { shape, ..Default::default() }), ..job("OUT_OF_MEMORY") };
        let (_, more) = ending(&limited).unwrap_or_default();
        assert!(more.len() == 1 && more[0].contains("with more, such as --mem 128MiB"), "{more:?}");
        assert_eq!(of_job(&job("OUT_OF_MEMORY")), 137);
        let (end, more) = ending(&job("")).unwrap_or_default();
        assert!(end.starts_with("FAILED (attempt 1") && more[0].contains("did not send that signal 9"), "{end}");
    }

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
