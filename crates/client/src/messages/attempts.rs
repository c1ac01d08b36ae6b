//! Where an attempt of a job runs, and how it ended.

use api_model::view;
use proto::v1;
use vocabulary::Verdict;
use vocabulary::text::memory;

use crate::array::label;
use crate::output::humanize::counted;

/// `n1: ranks 0-1, 2 GPUs (#0, #1), fpga 0, 4 cores, 8 GiB`.
pub fn placement(part: &v1::PlacedPart) -> String {
    let ranks = match part.ranks {
        1 => format!("rank {}", part.first_rank),
        n => format!("ranks {}-{}", part.first_rank, part.first_rank + n - 1),
    };
    let listed = |numbers: &[u32]| numbers.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let gpus = view::placed_gpus(part).map(|gpus| format!(", {gpus}")).unwrap_or_default();
    if proto::abroad::is_abroad(&part.node) {
        return format!("{}: {ranks}{gpus}", part.node);
    }
    let mut devices: Vec<_> = part.devices.iter().map(|(of, own)| format!(", {of} {}", listed(&own.numbers))).collect();
    devices.sort_unstable();
    let (devices, cores) = (devices.concat(), counted(part.cores, "core"));
    format!("{}: {ranks}{gpus}{devices}, {cores}, {}", part.node, memory(part.mem_mib))
}

/// "attempt 10 could not start on gpu1: ...", if the attempt's launch failed.
pub fn could_not_start(attempt: &v1::Attempt) -> Option<String> {
    Verdict::parse(&attempt.verdict).is_launch_failure().then(|| {
        let why = match attempt.text.trim_end_matches('.') {
            "" => String::new(),
            text => format!(": {text}"),
        };
        format!("attempt {} could not start on {}{why}", attempt.attempt, attempt.nodes.join(", "))
    })
}

/// Why an attempt ended before a retry. `None` for a launch failure, which the pending reason already reports.
pub fn starts_again(job: &v1::Job, over: &v1::Attempt) -> Option<String> {
    if Verdict::parse(&over.verdict).is_launch_failure() {
        return None;
    }
    if over.verdict_cause() == v1::VerdictCause::IdleReclaim {
        return Some(format!(
            "Attempt {} was preempted for job {} because its GPUs were idle; ares release {} restarts the job.",
            over.attempt,
            over.preemptor_id,
            label(job)
        ));
    }
    let why = match (over.preemptor_id, over.text.trim_end_matches('.')) {
        (0, "") => format!(": {}", over.verdict),
        (0, text) => format!(": {text}"),
        (other, _) => format!(" when job {other} preempted it"),
    };
    let from = match &job.checkpoint {
        Some(checkpoint) => format!("starts again, with {} in ARES_RESTORE_FROM", checkpoint.path),
        None if persists(job) => "starts again with its persistent directory".to_owned(),
        None if starts_empty(job) => "starts again in a new directory, without this attempt's files".to_owned(),
        // The program may resume from what it saved in its directory.
        None => "starts again".to_owned(),
    };
    Some(format!("Attempt {} ended{why}; the job {from}.", over.attempt))
}

/// A job that persists by default may have had nothing to save.
fn persists(job: &v1::Job) -> bool {
    let is_requested = job.spec.iter().flat_map(|spec| &spec.body).any(|body| !body.persist.is_empty());
    is_requested || !job.checkpoint_snapshots.is_empty()
}

/// Whether each attempt is known to start in a new directory on its node.
fn starts_empty(job: &v1::Job) -> bool {
    let Some(spec) = &job.spec else { return false };
    let has_own_directory = spec.body.as_ref().is_some_and(|body| body.cwd.is_empty());
    job.details_for.is_empty() && has_own_directory && api_model::request::site_defaults::is_persist_off(spec)
}

/// Why a command within the attempt with this token was ended; `None` if the attempt goes on.
pub fn ended_within(job: &v1::Job, token: u64) -> Option<String> {
    let name = label(job);
    if job.token == token {
        return (!job.ending.is_empty())
            .then(|| format!("Job {name} is ending, which stopped this command: {}.", job.ending));
    }
    let over = job.attempts.iter().find(|attempt| attempt.token == token)?;
    let why = match over.text.trim_end_matches('.') {
        "" => over.verdict.as_str(),
        text => text,
    };
    let what = if job.result.is_some() { "Job" } else { "This attempt of job" };
    Some(format!("{what} {name} has ended, which stopped this command: {why}."))
}

/// The first attempt that failed in another way than the newest one ended, and how to read its output, which may show
/// the real error.
pub fn failed_otherwise(job: &v1::Job) -> Option<String> {
    let (newest, before) = match job.token {
        0 => job.attempts.split_last().map(|(newest, before)| (Some(newest), before))?,
        _ => (None, job.attempts.as_slice()),
    };
    let differs =
        |one: &&v1::Attempt| one.verdict == Verdict::Failed && newest.is_none_or(|newest| newest.exit != one.exit);
    let first = before.iter().find(differs)?;
    let how = match &first.exit {
        Some(exit) if first.has_exit && exit.signal > 0 => format!(" by signal {}", exit.signal),
        Some(exit) if first.has_exit => format!(" with exit code {}", exit.code),
        _ => String::new(),
    };
    let (name, number) = (label(job), first.attempt);
    Some(format!("Attempt {number} FAILED{how}: ares logs {name} --attempt {number} prints its output."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_placement_names_the_devices() {
        let numbers = |numbers: &[u32]| v1::DeviceNumbers { numbers: numbers.to_vec() };
        let part = v1::PlacedPart {
            node: "n1".into(),
            ranks: 1,
            cores: 1,
            mem_mib: 9,
            devices: [("tpu".to_owned(), numbers(&[3])), ("fpga".to_owned(), numbers(&[0, 2]))].into(),
            ..Default::default()
        };
        assert_eq!(placement(&part), "n1: rank 0, fpga 0,2, tpu 3, 1 core, 9 MiB");
    }

    #[test]
    fn a_restart_message_says_why_the_previous_attempt_ended() {
        let over = |verdict: &str, text: &str, preemptor_id: u64| v1::Attempt {
            attempt: 1,
            verdict: verdict.into(),
            text: text.into(),
            preemptor_id,
            ..Default::default()
        };
        let mut job = v1::Job::default();
        let made_room = over("PREEMPTED", "made room for job 2084, of priority 100 over 0", 2084);
        assert_eq!(
            starts_again(&job, &made_room).as_deref(),
            Some("Attempt 1 ended when job 2084 preempted it; the job starts again.")
        );
        let explicit_options = vec!["persist".to_owned()];
        job.spec = Some(v1::JobSpec { body: Some(v1::Body::default()), explicit_options, ..Default::default() });
        assert!(starts_again(&job, &made_room).is_some_and(|text| text.contains("without this attempt's files")));
        job.checkpoint = Some(v1::Checkpoint { path: "/s/ck".into(), ..Default::default() });
        assert_eq!(
            starts_again(&job, &over("PREEMPTED", "requeued by ann", 0)).as_deref(),
            Some("Attempt 1 ended: requeued by ann; the job starts again, with /s/ck in ARES_RESTORE_FROM.")
        );
        assert_eq!(starts_again(&job, &over("LAUNCH_FAILED_BY_NODE", "no user", 0)), None);
    }

    #[test]
    fn a_step_stopped_by_the_end_of_its_job_reports_the_reason() {
        let over = v1::Attempt { token: 7, text: "cancelled by ann".into(), ..Default::default() };
        let message = |token: u64, ending: &str, result: Option<v1::Result>| {
            let attempts = vec![over.clone()];
            let job = v1::Job { id: 54, token, ending: ending.into(), result, attempts, ..Default::default() };
            ended_within(&job, 7).unwrap_or_default()
        };
        let ended = message(0, "", Some(v1::Result::default()));
        assert_eq!(ended, "Job 54 has ended, which stopped this command: cancelled by ann.");
        assert!(message(8, "", None).starts_with("This attempt of job 54 has ended, "));
        assert_eq!(message(7, "CANCELLED", None), "Job 54 is ending, which stopped this command: CANCELLED.");
        assert_eq!(message(7, "", None), "", "it goes on");
    }
}
