//! The answer to why a job waits, when it starts, and what would start it sooner.

use proto::v1;
use vocabulary::JobState;
use vocabulary::text::memory;

use super::attempts::placement;
use crate::output::humanize::{counted, numbered, to_come};

/// The answer as text, with a summary in the first line.
pub fn lines(why: &v1::Why) -> Vec<String> {
    let job = if why.job_id == 0 { "It".to_owned() } else { format!("Job {}", why.job_id) };
    lines_about(&job, why)
}

/// `job` is the subject of the summary, such as `Job 17_3`.
pub fn lines_about(job: &str, why: &v1::Why) -> Vec<String> {
    let notes = why.assumes.iter().map(|note| row("Note", note));
    if why.code.is_empty() && matches!(JobState::parse(&why.state), JobState::Lost | JobState::Preempted) {
        let until = "its next attempt can start once this attempt's processes are confirmed stopped";
        let summary = format!("{job} is {}: {until}. If that takes long, check ares nodes.", why.state);
        return [summary].into_iter().chain(notes).collect();
    }
    if why.code.is_empty() {
        return [format!("{job} is {}.", why.state)].into_iter().chain(notes).collect();
    }
    if !why.parts.is_empty() {
        let starts = if why.job_id == 0 { "would start" } else { "starts" };
        let mut lines = vec![format!("{job} {starts} now.")];
        lines.extend(why.parts.iter().map(|part| row("Placement", &placement(part))));
        return lines;
    }
    let mut lines = vec![format!("{job} waits: {}.", why.code), row("Reason", &reason(why)), row("Do", &why.advice)];
    lines.extend(why.holders.iter().map(|holder| row("Held by", &held_by(holder, &why.code, why.now_unix_ms))));
    lines.push(row("Start", &start(why)));
    lines.extend(why.assumes.iter().map(|assumed| row("  assumes", assumed)));
    lines.extend(why.changes.iter().map(|change| row("Sooner", &sooner(change, why.now_unix_ms))));
    lines
}

pub(super) fn reason(why: &v1::Why) -> String {
    match (why.code.as_str(), why.soonest_unix_ms) {
        ("BEGIN_TIME", begin) if begin > why.now_unix_ms => format!("begins at {}", to_come(begin, why.now_unix_ms)),
        _ => why.reason.clone(),
    }
}

/// A line of a table of facts.
pub fn row(name: &str, value: &str) -> String {
    format!("{name:<10} {value}")
}

/// `code`: what the job waits for. A job with GPUs may also hold the cores, the memory or the devices that it lacks.
fn held_by(holder: &v1::Holder, code: &str, now: i64) -> String {
    let mut parts = Vec::new();
    if holder.gpu_share_milli > 0 {
        parts.push(format!("{} GPU", api_model::view::format_gpus(holder.gpu_share_milli.into())));
    } else if holder.gpus > 0 {
        parts.push(counted(holder.gpus, "GPU"));
        parts.extend((code == "CORES_BUSY").then(|| format!("with {}", counted(holder.cores, "core"))));
        parts.extend((code == "MEM_BUSY").then(|| format!("with {}", memory(holder.mem_mib))));
    }
    if holder.gpus == 0 && holder.cores > 0 {
        parts.push(format!("{} cores, {}", holder.cores, memory(holder.mem_mib)));
    }
    if ["DEVICES_BUSY", "LICENSES_BUSY"].contains(&code) {
        parts = numbered(&holder.devices);
    }
    if !holder.node.is_empty() {
        parts.push(format!("on {}", holder.node));
    }
    let end = match (holder.waits, holder.ends_unix_ms) {
        (true, _) => "goes first".to_owned(),
        (false, 0) if holder.overdue => "overdue, with no known end; check ares nodes".to_owned(),
        (false, 0) => "no time limit".to_owned(),
        (false, end) => format!("ends by {}", at(end, now)),
    };
    let what = if parts.is_empty() { String::new() } else { format!(": {}", parts.join(" ")) };
    // As `ares queue` lists it.
    let id = match holder.array_job_id {
        0 => holder.job_id.to_string(),
        array => format!("{array}_{}", holder.array_index),
    };
    format!("job {id} ({}, {}){what}; {end}", holder.name, holder.user)
}

/// `between now and 14:10 (in 10 min)`.
fn start(why: &v1::Why) -> String {
    match (why.soonest_unix_ms, why.latest_unix_ms) {
        (0, 0) => "unknown".to_owned(),
        (soonest, 0) => format!("{} at the earliest; the latest start is unknown", at(soonest, why.now_unix_ms)),
        (soonest, latest) if soonest == 0 || soonest >= latest => format!("by {}", at(latest, why.now_unix_ms)),
        (soonest, latest) => format!("between {} and {}", at(soonest, why.now_unix_ms), at(latest, why.now_unix_ms)),
    }
}

fn sooner(change: &v1::Change, now: i64) -> String {
    match (change.now, change.latest_unix_ms) {
        (true, _) => format!("{}: starts now", change.ask),
        (false, latest) => format!("{}: starts by {}", change.ask, at(latest, now)),
    }
}

/// A future time in the user's zone, absolute and relative.
fn at(unix_ms: i64, now: i64) -> String {
    // Less than a second ahead counts as now.
    if unix_ms - now < 1_000 { "now".to_owned() } else { to_come(unix_ms, now) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn why_says_would_start_for_a_preview_and_starts_for_a_submitted_job() {
        let first = |job_id| {
            let parts = vec![v1::PlacedPart { node: "n1".into(), ranks: 1, ..Default::default() }];
            lines(&v1::Why { job_id, code: "SOON".into(), parts, ..Default::default() }).swap_remove(0)
        };
        assert_eq!((first(0), first(7)), ("It would start now.".to_owned(), "Job 7 starts now.".to_owned()));
    }

    #[test]
    fn why_shows_a_blocking_jobs_cores_or_memory_if_that_resource_is_short() {
        let holder = v1::Holder { job_id: 7, gpus: 8, cores: 96, mem_mib: 9, node: "n1".into(), ..Default::default() };
        for (code, wanted) in [
            ("CORES_BUSY", "8 GPUs with 96 cores on n1"),
            ("MEM_BUSY", "8 GPUs with 9 MiB on n1"),
            ("GPUS_BUSY", "8 GPUs on n1"),
        ] {
            assert!(held_by(&holder, code, 0).contains(&format!(": {wanted}; ")), "{code}");
        }
    }

    #[test]
    fn why_shows_only_a_blocking_jobs_devices_if_devices_are_short() {
        let devices = [("solver".to_owned(), 1), ("fpga".to_owned(), 2)].into();
        let holder = v1::Holder { job_id: 7, gpus: 8, node: "n1".into(), devices, ..Default::default() };
        assert!(held_by(&holder, "DEVICES_BUSY", 0).contains("): fpga:2 solver:1 on n1; "));
        assert!(held_by(&holder, "GPUS_BUSY", 0).contains("): 8 GPUs on n1; "));
    }

    #[test]
    fn why_shows_all_times_in_one_time_zone() {
        let (now, begin) = (1_764_057_600_000, 1_764_061_200_000);
        let why = v1::Why {
            code: "BEGIN_TIME".into(),
            now_unix_ms: now,
            soonest_unix_ms: begin,
            latest_unix_ms: begin,
            ..Default::default()
        };
        let message = lines(&why).join("\n");
        assert_eq!(message.matches(&to_come(begin, now)).count(), 2, "{message}");
    }

    #[test]
    fn why_names_a_task_by_array_id_and_index() {
        let holder = v1::Holder { job_id: 27, array_job_id: 2, array_index: 24, ..Default::default() };
        assert!(held_by(&holder, "GPUS_BUSY", 0).starts_with("job 2_24 ("));
    }
}
