//! Times, names and commands as pages write them.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use maud::{Markup, html};
pub(super) use vocabulary::text::memory;

use super::query;
use reports::overview as summary;

/// Maximum nodes listed by name for a job.
const MAX_NAMED_NODES: usize = 3;

pub(super) fn now() -> i64 {
    Timestamp::now().as_millisecond()
}

/// In UTC; the script writes it in the reader's zone. Nothing for 0.
pub(super) fn moment(unix_ms: i64, with_seconds: bool) -> Markup {
    // So that a page does not change with each millisecond of an estimate.
    let whole = unix_ms - unix_ms.rem_euclid(if with_seconds { 1_000 } else { 60_000 });
    let Some(at) = Timestamp::from_millisecond(whole).ok().filter(|_| unix_ms != 0) else { return html! {} };
    let pattern = if with_seconds { "%Y-%m-%d %H:%M:%S UTC" } else { "%Y-%m-%d %H:%M UTC" };
    html! {
        time datetime=(at) data-seconds[with_seconds] { (TimeZone::UTC.to_datetime(at).strftime(pattern)) }
    }
}

/// `40 s`, `2 h 5 min`.
pub(super) fn span(ms: i64) -> String {
    match ms.max(0).unsigned_abs() / 1_000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds => summary::minutes(seconds / 60),
    }
}

/// A message of the cluster with a capital letter and a full stop.
pub(super) fn sentence(text: &str) -> String {
    let mut letters = text.trim_end_matches('.').chars();
    letters.next().map(|first| format!("{}{}.", first.to_uppercase(), letters.as_str())).unwrap_or_default()
}

/// Words that a shell reads back as they are. Control characters become U+FFFD: pasted, a terminal would obey them.
pub(super) fn command<'a>(words: impl IntoIterator<Item = &'a str>) -> String {
    let quoted = |word: &str| {
        let word = word.replace(|letter: char| letter.is_control() && letter != '\n', "\u{fffd}");
        shlex::try_quote(&word).map(String::from).unwrap_or_default()
    };
    words.into_iter().map(quoted).collect::<Vec<_>>().join(" ")
}

/// A state of the cluster, such as `TIMED_OUT`, as a word with its colour.
pub(super) fn badge(state: &str) -> Markup {
    let tone = match state {
        "RUNNING" | "STARTING" | "UPDATING" | "LEADER" => "blue",
        "SUCCEEDED" | "READY" | "OK" => "green",
        "PENDING" | "RETRYING" | "PREEMPTED" | "SILENT" | "UNREADY" | "CANDIDATE" | "HELD" => "amber",
        "CANCELLED" | "SKIPPED" | "OUT" | "IDLE" | "DRAINING" | "STOPPING" | "FOLLOWER" | "LEARNER" => "grey",
        _ => "red",
    };
    html! { span class={ "badge " (tone) } { (state.to_lowercase().replace('_', " ")) } }
}

/// The job's `state`, with what that does not show.
pub(super) fn badges(job: &proto::v1::Job, state: &str) -> Markup {
    html! {
        (badge(if job.stalled_since_unix_ms == 0 { state } else { "STALLED" }))
        @if api_model::view::describe_hold(job).is_some() { " " (badge("HELD")) }
    }
}

pub(super) fn job(id: u64) -> Markup {
    html! { a href=(query::of_job(id)) { "job " (id) } }
}

pub(super) fn machine(name: &str) -> Markup {
    html! { a href=(query::of_machine(name)) { bdi { (name) } } }
}

pub(super) fn machines<'a>(names: impl ExactSizeIterator<Item = &'a String>) -> Markup {
    let more = names.len().saturating_sub(MAX_NAMED_NODES);
    html! {
        @for (nth, name) in names.take(MAX_NAMED_NODES).enumerate() { @if nth > 0 { ", " } (machine(name)) }
        @if more > 0 { " and " (more) " more" }
    }
}

pub(super) fn user(name: &str) -> Markup {
    html! { @if !name.trim().is_empty() { a href=(query::of_user(name)) { bdi { (name) } } } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn displayed_commands_are_shell_quoted_without_control_characters() {
        assert_eq!(command(["ares", "-u", "a; rm $x\u{1b}[2J"]), "ares -u 'a; rm $x\u{fffd}[2J'");
    }
}
