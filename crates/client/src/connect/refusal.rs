//! The cluster's refusals in the terms of the command line, with what to type next. Those of a submission are in
//! `job::submission`.

use std::convert::identity;

use vocabulary::Cause;

use crate::exit::Failure;
use crate::output::humanize::span;
use crate::output::time;
use crate::values::here;

const OTHER_WINDOW: &str = "choose another time or other nodes; see ares reservation list";

/// A command's own name for a flag of `ares`.
pub type OptionName = fn(&'static str) -> &'static str;

/// The refusal of an operator's setting.
pub fn by_options(error: proto::Error) -> Failure {
    let failure = Failure::from(error);
    let message = describe(&failure);
    let option = message.split(' ').next().filter(|word| word.starts_with("--"));
    let advice = failure.cause.as_deref().and_then(hint).or_else(|| option.map(|option| format!("correct {option}")));
    Failure { message, advice: advice.unwrap_or(failure.advice), ..failure }
}

/// The refusal's message, with option names and readable times.
pub fn describe(failure: &Failure) -> String {
    describe_with(failure, identity)
}

pub fn describe_with(failure: &Failure, option_name: OptionName) -> String {
    match failure.cause.as_deref() {
        Some(Cause::ReservationOverlap { node, other, other_start_ms, other_end_ms, start_ms, end_ms }) => {
            let [from, to, start, end] = [other_start_ms, other_end_ms, start_ms, end_ms].map(|ms| time(*ms));
            format!("node {node} is set aside by {other:?} from {from} to {to}, which overlaps {start} to {end}")
        }
        Some(&Cause::DeadlineTooSoon { deadline_ms, start_ms, limit_ms }) => {
            missed_deadline(deadline_ms, start_ms, limit_ms.cast_signed())
        }
        Some(Cause::TooManyArguments { count, limit }) => {
            format!("the command has {count} arguments, the limit is {limit}")
        }
        _ => with_options(&failure.message, option_name),
    }
}

/// Advice that is more specific than that of the refusal's reason.
pub fn hint(cause: &Cause) -> Option<String> {
    let hint: &str = match cause {
        Cause::AlreadyExists { kind, name } => &match kind.as_str() {
            "priority" => format!("change it with ares priority set {name} --value N"),
            _ => format!("change it with ares {kind} set {name}"),
        },
        Cause::ReservationOverlap { .. } => OTHER_WINDOW,
        Cause::TooFewNodes { .. } => {
            "request fewer or different nodes; ares nodes -o json lists their GPU types and labels"
        }
        Cause::DeadlineTooSoon { .. } => "correct --deadline",
        Cause::UnknownDevice { .. } => {
            "check --device against ares nodes (devices) and ares license list (licenses); request GPUs with --gpus"
        }
        Cause::TooManyArguments { .. } => "pass the directory instead of its files, or a file that lists them",
        Cause::BodyTooLarge { .. } => {
            "pass long text in a file; run a long script by its path: ares submit -- ./job.sh"
        }
        Cause::LimitElapsed { .. } => {
            "the limit counts from the start of the attempt; use -t +30m to extend it by 30 minutes"
        }
        Cause::ClusterNameNeeded => "give this cluster a unique name with --name NAME",
        Cause::SecurityMismatch => "run ares cluster secure on the open cluster first",
        Cause::RemotePartnerNameTaken => {
            "choose another --name; if that partner is gone, the other cluster's admin can remove it with ares \
             clusters leave NAME"
        }
        Cause::RemoteAlreadyPartner => "end that partnership in the other cluster first: ares clusters leave NAME",
        Cause::AlreadyPartner | Cause::PartnerNameTaken => "end that partnership first: ares clusters leave NAME",
        Cause::PartnerUnreachable => {
            "use the client addresses of the inviting cluster, and check that this cluster's replicas can reach them"
        }
        Cause::OwnInvitation => "run this command in the other cluster",
        _ => return None,
    };
    Some(hint.to_owned())
}

/// Replaces fields in ms by their options, and their values by readable durations.
fn with_options(message: &str, option_name: OptionName) -> String {
    message.split("; ").map(|clause| clause_with_options(clause, option_name)).collect::<Vec<_>>().join("; ")
}

fn clause_with_options(clause: &str, option_name: OptionName) -> String {
    // A name that ends with another name stands before it, since they are replaced in turn.
    const OPTIONS: &[(&str, &str)] = &[
        ("idle_window_ms", "--idle-window"),
        ("idle_grace_ms", "--idle-grace"),
        ("retry.initial_ms", "--retry-initial"),
        ("retry.max_ms", "--retry-max"),
        ("lease_ttl_ms", "--lease-ttl"),
        ("kill_grace_ms", "--kill-grace"),
        ("evict_in_ms", "--evict-after"),
        ("duration_ms", "--duration"),
        ("limit_ms", "--time-limit"),
    ];
    let mut options =
        [fields_with_units::<proto::v1::SetTenantRequest>(), fields_with_units::<proto::v1::SetPolicyRequest>()]
            .concat();
    options.extend(OPTIONS);
    if !options.iter().any(|(field, _)| clause.starts_with(field)) {
        return clause.to_owned();
    }
    let named =
        options.iter().fold(clause.to_owned(), |text, (field, option)| text.replace(field, option_name(option)));
    named.split(' ').map(ms_as_duration).collect::<Vec<_>>().join(" ")
}

/// The settings whose fields are named after a unit that their flags do not take, each with its flag.
fn fields_with_units<R: api_model::settings::Settings>() -> Vec<(&'static str, &'static str)> {
    let fields = R::table().into_iter().map(|setting| (setting.http_name, setting.flag));
    fields.filter(|(field, _)| field.ends_with("_ms") || field.ends_with("_ppm")).collect()
}

fn ms_as_duration(word: &str) -> String {
    let digits = word.trim_matches(['(', ')', ',']);
    match digits.parse() {
        Ok(ms) if ms > 0 => word.replace(digits, &span(ms)),
        _ => word.to_owned(),
    }
}

fn missed_deadline(deadline: i64, start: i64, limit: i64) -> String {
    let what = match limit {
        0 => format!("the job starts at {} at the earliest", clock(start, deadline)),
        _ => format!(
            "with a time limit of {} the job ends at {} at the earliest",
            span(limit),
            clock(start + limit, deadline)
        ),
    };
    format!("--deadline {} is too soon: {what}", clock(deadline, start + limit))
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
    use expect_test::expect;
    use proto::{error, reason};

    use super::*;
    use crate::job::submission::explain_refusal;

    fn message_and_advice(reason: reason::Reason, message: &str) -> (String, String) {
        let failure = by_options(error::refusal(reason, message).into());
        (failure.message, failure.advice)
    }

    fn failure_of(cause: Cause) -> Failure {
        by_options(error::refusal_with_metadata(reason::CONFLICT, "reworded", cause.metadata()).into())
    }

    #[test]
    fn hints_depend_on_error_metadata_not_on_message_text() {
        let reworded = |reason, cause: Cause| error::refusal_with_metadata(reason, "reworded", cause.metadata()).into();
        let failures = [
            by_options(reworded(
                reason::CONFLICT,
                Cause::AlreadyExists { kind: "priority".into(), name: "low".into() },
            )),
            explain_refusal(reworded(reason::NOT_FOUND, Cause::UnknownDevice { name: "fpga".into() })),
            explain_refusal(reworded(reason::INVALID_SPEC, Cause::TooManyArguments { count: 9, limit: 8 })),
            explain_refusal(reworded(reason::INVALID_SPEC, Cause::BodyTooLarge { bytes: 9, limit: 8 })),
            explain_refusal(reworded(reason::CONFLICT, Cause::LimitElapsed { limit_ms: 1, elapsed_ms: 2 })),
        ];
        expect![[r#"
            5: change it with ares priority set low --value N
            3: check --device against ares nodes (devices) and ares license list (licenses); request GPUs with --gpus
            2: pass the directory instead of its files, or a file that lists them
            2: pass long text in a file; run a long script by its path: ares submit -- ./job.sh
            5: the limit counts from the start of the attempt; use -t +30m to extend it by 30 minutes
        "#]]
        .assert_eq(&failures.map(|failure| format!("{}: {}\n", failure.code, failure.advice)).concat());
    }

    #[test]
    fn times_and_durations_are_human_readable() {
        let Failure { message, advice, .. } = failure_of(Cause::ReservationOverlap {
            node: "n1".into(),
            other: "a".into(),
            other_start_ms: 1_000,
            other_end_ms: 3_600_000,
            start_ms: 60_000,
            end_ms: 120_000,
        });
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
    fn error_messages_show_flag_names_and_readable_durations() {
        let refusal = "limit_ms is 14400000, the limit of tenant \"lab\" is 10800000; shape.nodes is 4000";
        let wanted = "--time-limit is 4 h, the limit of tenant \"lab\" is 3 h; shape.nodes is 4000";
        assert_eq!(with_options(refusal, identity), wanted);
        assert_eq!(
            with_options("lease_ttl_ms is 1000, must be 10000 to 86400000", identity),
            "--lease-ttl is 1 s, must be 10 s to 24 h"
        );
        let refusal = "aged_after_ms is 59999, must be 60000 to 315360000000, or 0 for never";
        assert_eq!(with_options(refusal, identity), "--aged-after is 59 s, must be 60 s to 3650 d, or 0 for never");
    }

    #[test]
    fn wire_field_names_are_replaced_by_words() {
        let failure = failure_of(Cause::TooManyArguments { count: 5002, limit: 4096 });
        assert_eq!(failure.message, "the command has 5002 arguments, the limit is 4096");
        let at = |text: &str| here().unwrap_or(jiff::tz::TimeZone::UTC).to_timestamp(text.parse().unwrap()).unwrap();
        let deadline_ms = at("2026-11-25T13:53:44").as_millisecond();
        let start_ms = at("2026-11-25T13:53:39").as_millisecond();
        let refusal = |limit_ms| failure_of(Cause::DeadlineTooSoon { deadline_ms, start_ms, limit_ms }).message;
        assert_eq!(
            refusal(3_600_000),
            "--deadline 13:53:44 is too soon: with a time limit of 1 h the job ends at 14:53:39 at the earliest"
        );
        assert_eq!(refusal(0), "--deadline 13:53:44 is too soon: the job starts at 13:53:39 at the earliest");
    }
}
