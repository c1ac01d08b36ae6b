//! The answer to why a job waits, when it starts, and what would start it sooner.

use proto::v1;
use vocabulary::JobState;

use super::attempts::placement;
use crate::output::humanize::to_come;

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
    lines.extend(why.holders.iter().map(|holder| row("Held by", &held_by(holder, why.now_unix_ms))));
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

fn held_by(holder: &v1::Holder, now: i64) -> String {
    let holding = api_model::view::describe_holding(holder);
    let end = match (holder.waits, holder.ends_unix_ms) {
        (true, _) => "goes first".to_owned(),
        (false, 0) if holder.overdue => "overdue, with no known end; check ares nodes".to_owned(),
        (false, 0) => "no time limit".to_owned(),
        (false, end) => format!("ends by {}", at(end, now)),
    };
    let what = if holding.is_empty() { String::new() } else { format!(": {holding}") };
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
    fn why_names_the_resource_through_which_a_job_is_in_the_way() {
        let devices = [("solver".to_owned(), 1), ("fpga".to_owned(), 2)].into();
        let mut holder =
            v1::Holder { gpus: 8, cores: 96, mem_mib: 9, devices, node: "n1".into(), ..Default::default() };
        for (resource, wanted) in [
            (v1::HeldResource::Cores, "96 cores on n1"),
            (v1::HeldResource::Memory, "9 MiB of memory on n1"),
            (v1::HeldResource::Devices, "fpga:2 solver:1 on n1"),
            (v1::HeldResource::Unspecified, "8 GPUs on n1"),
        ] {
            holder.set_resource(resource);
            assert!(held_by(&holder, 0).contains(&format!(": {wanted}; ")), "{resource:?}");
        }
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
        assert!(held_by(&holder, 0).starts_with("job 2_24 ("));
    }
}
