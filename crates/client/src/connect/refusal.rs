//! The cluster's refusals in the terms of the command line, with what to type next. Those of a submission are in
//! `job::submission`.

use crate::exit::Failure;
use crate::output::humanize::span;
use crate::output::time;
use crate::values::here;

const OTHER_WINDOW: &str = "choose another time or other nodes; see ares reservation list";

/// The refusal of an operator's setting.
pub fn by_options(error: proto::Error) -> Failure {
    let failure = Failure::from(error);
    if let Some(message) = overlap(&failure.message) {
        return Failure { message, ..failure }.advise(OTHER_WINDOW);
    }
    let message = with_options(&failure.message);
    let option = message.split(' ').next().filter(|word| word.starts_with("--"));
    let advice = option.map(|option| format!("correct {option}")).or_else(|| next(&message));
    let failure = Failure { message, ..failure };
    match advice {
        Some(advice) => failure.advise(advice),
        None => failure,
    }
}

/// `... is set aside by "a" from 1 to 9 (wall time, ms), which overlaps 2 to 3`, with times that people read.
fn overlap(message: &str) -> Option<String> {
    let (theirs, ours) = message.split_once(" (wall time, ms), which overlaps ")?;
    let (what, theirs) = theirs.rsplit_once(" from ")?;
    let window = |text: &str| {
        let (start, end) = text.split_once(" to ")?;
        Some(format!("{} to {}", time(start.parse().ok()?), time(end.parse().ok()?)))
    };
    Some(format!("{what} from {}, which overlaps {}", window(theirs)?, window(ours)?))
}

/// What to type after refusals whose reason has only general advice.
fn next(message: &str) -> Option<String> {
    if message.contains(" machines match, the reservation needs ") {
        return Some(
            "request fewer or different nodes; ares nodes -o json lists their GPU types and labels".to_owned(),
        );
    }
    let (kind, name) = message.strip_suffix("\" exists already")?.split_once(" \"")?;
    Some(match kind {
        "reservation" => format!("choose another name, or run ares reservation delete {name} first"),
        "priority" => format!("change it with ares priority set {name} --value N"),
        _ => format!("change it with ares {kind} set {name}"),
    })
}

/// Replaces fields in ms by their options, and their values by readable durations.
pub fn with_options(message: &str) -> String {
    // A name that ends with another name stands before it, since they are replaced in turn.
    const OPTIONS: &[(&str, &str)] = &[
        ("start_within_ms", "--start-within"),
        ("start_share_ppm", "--start-share"),
        ("default_limit_ms", "--default-limit"),
        ("max_limit_ms", "--max-limit"),
        ("aged_after_ms", "--aged-after"),
        ("min_run_ms", "--min-run"),
        ("idle_window_ms", "--idle-window"),
        ("idle_grace_ms", "--idle-grace"),
        ("claim_ms", "--claim"),
        ("turn_gpu_ms", "--turn-gpu-time"),
        ("turn_run_ms", "--turn-run"),
        ("turn_wait_ms", "--turn-wait"),
        ("lease_ms", "--lease"),
        ("upload_keep_ms", "--upload-keep"),
        ("retry.initial_ms", "--retry-initial"),
        ("retry.max_ms", "--retry-max"),
        ("lease_ttl_ms", "--lease-ttl"),
        ("kill_grace_ms", "--kill-grace"),
        ("stall_timeout_ms", "--stall-timeout"),
        ("stall_startup_ms", "--stall-startup"),
        ("evict_in_ms", "--evict-after"),
        ("duration_ms", "--duration"),
        ("limit_ms", "--time-limit"),
    ];
    let by_option = |clause: &str| match OPTIONS.iter().find(|(field, _)| clause.starts_with(field)) {
        None => clause.to_owned(),
        Some(_) => {
            let named = OPTIONS.iter().fold(clause.to_owned(), |text, (field, option)| text.replace(field, option));
            let word = |word: &str| {
                let digits = word.trim_matches(['(', ')', ',']);
                match digits.parse() {
                    Ok(ms) if ms > 0 => word.replace(digits, &span(ms)),
                    _ => word.to_owned(),
                }
            };
            named.split(' ').map(word).collect::<Vec<_>>().join(" ")
        }
    };
    let words = |clause: &str| match clause
        .strip_prefix("argv has ")
        .and_then(|rest| rest.split_once(" entries, the limit is "))
    {
        Some((has, most)) => format!("the command has {has} arguments, the limit is {most}"),
        None => by_option(clause),
    };
    deadline(message).unwrap_or_else(|| message.split("; ").map(words).collect::<Vec<_>>().join("; "))
}

/// Puts `deadline_wall_ms is 9; the job starts at 5 at the earliest and may run 8 ms` into times of the user's zone.
fn deadline(message: &str) -> Option<String> {
    let rest = message.strip_prefix("deadline_wall_ms is ")?;
    let numbers = rest.split([' ', ';']).filter_map(|word| word.parse().ok()).collect::<Vec<i64>>();
    let [deadline, start, limit] = numbers[..] else { return None };
    let what = match limit {
        0 => format!("the job starts at {} at the earliest", clock(start, deadline)),
        _ => format!(
            "with a time limit of {} the job ends at {} at the earliest",
            span(limit),
            clock(start + limit, deadline)
        ),
    };
    Some(format!("--deadline {} is too soon: {what}", clock(deadline, start + limit)))
}

/// The time of day in this zone, with the date if the other time is on another day.
fn clock(unix_ms: i64, other_ms: i64) -> String {
    let zone = here().unwrap_or(jiff::tz::TimeZone::UTC);
    let at = |ms: i64| jiff::Timestamp::from_millisecond(ms).map(|at| zone.to_datetime(at));
    let (Ok(one), Ok(other)) = (at(unix_ms), at(other_ms)) else { return time(unix_ms) };
    one.strftime(if one.date() == other.date() { "%H:%M:%S" } else { "%Y-%m-%d %H:%M:%S" }).to_string()
}

#[cfg(test)]
mod tests {
    use proto::{error, reason};

    use super::*;

    fn message_and_advice(reason: reason::Reason, message: &str) -> (String, String) {
        let failure = by_options(proto::Failure::from(error::refusal(reason, message)).into());
        (failure.message, failure.advice)
    }

    #[test]
    fn a_name_that_exists_is_told_with_the_command_that_changes_it() {
        let (_, advice) = message_and_advice(reason::CONFLICT, "tenant \"vision\" exists already");
        assert_eq!(advice, "change it with ares tenant set vision");
        let (_, advice) = message_and_advice(reason::CONFLICT, "reservation \"spring\" exists already");
        assert!(advice.ends_with("ares reservation delete spring first"), "{advice}");
    }

    #[test]
    fn times_and_durations_are_told_as_people_read_them() {
        let message =
            "node n1 is set aside by \"a\" from 1000 to 3600000 (wall time, ms), which overlaps 60000 to 120000";
        let (message, advice) = message_and_advice(reason::CONFLICT, message);
        let wanted = format!(
            "node n1 is set aside by \"a\" from {} to {}, which overlaps {} to {}",
            time(1_000),
            time(3_600_000),
            time(60_000),
            time(120_000)
        );
        assert_eq!((message, advice.as_str()), (wanted, OTHER_WINDOW));
        let (message, advice) =
            message_and_advice(reason::INVALID_SPEC, "evict_in_ms is 3456000000, the limit is 2678400000");
        assert_eq!(
            (message.as_str(), advice.as_str()),
            ("--evict-after is 40 d, the limit is 31 d", "correct --evict-after")
        );
    }

    #[test]
    fn a_refusal_names_options_and_times() {
        let said = "limit_ms is 14400000, the limit of tenant \"lab\" is 10800000; shape.nodes is 4000";
        let wanted = "--time-limit is 4 h, the limit of tenant \"lab\" is 3 h; shape.nodes is 4000";
        assert_eq!(with_options(said), wanted);
        assert_eq!(
            with_options("lease_ttl_ms is 1000, must be 10000 to 86400000"),
            "--lease-ttl is 1 s, must be 10 s to 24 h"
        );
        let said = "aged_after_ms is 59999, must be 60000 to 315360000000, or 0 for never";
        assert_eq!(with_options(said), "--aged-after is 59 s, must be 60 s to 3650 d, or 0 for never");
    }

    #[test]
    fn what_the_cluster_calls_by_its_fields_is_told_in_words() {
        let said = "argv has 5002 entries, the limit is 4096; retry.max is 3";
        assert_eq!(with_options(said), "the command has 5002 arguments, the limit is 4096; retry.max is 3");
        let at = |text: &str| here().unwrap_or(jiff::tz::TimeZone::UTC).to_timestamp(text.parse().unwrap()).unwrap();
        let (deadline, start) = (at("2026-11-25T13:53:44"), at("2026-11-25T13:53:39"));
        let said = |limit: u32| {
            let (deadline, start) = (deadline.as_millisecond(), start.as_millisecond());
            with_options(&format!(
                "deadline_wall_ms is {deadline}; the job starts at {start} at the earliest and may run {limit} ms"
            ))
        };
        assert_eq!(
            said(3_600_000),
            "--deadline 13:53:44 is too soon: with a time limit of 1 h the job ends at 14:53:39 at the earliest"
        );
        assert_eq!(said(0), "--deadline 13:53:44 is too soon: the job starts at 13:53:39 at the earliest");
    }
}
