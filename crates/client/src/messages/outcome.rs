//! How a job ended.

use api_model::view::{describe_end, why_ended};
use proto::v1;
use vocabulary::JobState;

use super::out_of_memory;
use super::output_files::caveat;
use crate::array::label;
use crate::output::humanize::{span, spelled};

/// Reports on stderr how the job ended.
pub fn report_job_end(job: &v1::Job) {
    let Some((end, more)) = ending(job) else { return };
    let what = if job.array.is_some() { "Array" } else { "Job" };
    eprintln!("{what} {} {end}.", job.id);
    for note in job.notes.iter().filter(|note| note.action == v1::JobNote::CANCEL) {
        eprintln!("Note: {}", note.text);
    }
    more.iter().for_each(|line| eprintln!("{line}"));
}

/// How the job ended, in a few words, and further lines for its user; `None` if it has not ended.
pub fn ending(job: &v1::Job) -> Option<(String, Vec<String>)> {
    let (result, end) = (job.result.as_ref()?, describe_end(job)?);
    if job.array.is_some() || why_ended(job, result).is_some() {
        return Some((end, Vec::new()));
    }
    let mut more = Vec::new();
    if let Some(rank) = failed_rank(job).filter(|_| result.outcome != JobState::Succeeded) {
        more.push(format!("ares logs {} -r {rank} shows its full output{}.", job.id, caveat(job)));
    }
    more.extend(cut_short(job, result));
    more.extend(killed(job, result));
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

/// The hint for a job that was killed, but not by Ares.
fn killed(job: &v1::Job, result: &v1::Result) -> Option<String> {
    if result.outcome == JobState::Failed && job.attempts.last().and_then(out_of_memory::killed).is_some() {
        return Some("One of its processes was killed for lack of memory: reserve more with --mem.".to_owned());
    }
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
    job.attempts.last()?.deciding_rank.filter(|rank| *rank > 0)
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
}
