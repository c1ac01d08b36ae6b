//! Durations.

use jiff::{SignedDuration, Span, SpanRelativeTo};

use crate::exit::Failure;

/// A duration such as `90s`, `30m`, `2h30m`, `7d`, `2w`, `1-12:00:00`, or a plain number of seconds.
pub fn duration_ms(option: &str, text: &str) -> Result<u64, Failure> {
    match duration_or_none_ms(option, text)? {
        0 => Err(Failure::usage(format!("{option} {text:?} must be greater than zero"))),
        ms => Ok(ms),
    }
}

/// Like [`duration_ms`], but requires a unit. By a plain number Slurm's users mean minutes, and reading seconds
/// would end their jobs early.
pub fn with_unit_ms(option: &str, text: &str) -> Result<u64, Failure> {
    let ms = duration_ms(option, text)?;
    if text.trim().parse::<f64>().is_ok() {
        return Err(Failure::usage(format!("{option} {text} has no unit"))
            .advise(format!("use {text}m for minutes, or {text}s for seconds")));
    }
    Ok(ms)
}

/// A maximum time, with 0 for `none`. A limit of 0 forbids everywhere else, so it must not lift this one.
pub fn time_limit_ms(option: &str, text: &str) -> Result<u64, Failure> {
    if text == "none" {
        return Ok(0);
    }
    if duration_or_none_ms(option, text)? == 0 {
        return Err(
            Failure::usage(format!("{option} {text:?} must be greater than zero")).advise("use none for no limit")
        );
    }
    with_unit_ms(option, text)
}

/// A duration, where `0`, `0s` and the like mean none.
pub fn duration_or_none_ms(option: &str, text: &str) -> Result<u64, Failure> {
    /// Longer than any option allows.
    const MAX_DURATION: SignedDuration = SignedDuration::from_hours(3_650 * 24);
    let too_long = || {
        let (start, end) = (text.chars().take(12).collect::<String>(), if text.len() > 12 { "..." } else { "" });
        Failure::usage(format!("{option} {start}{end} is longer than ten years"))
            .advise("for example, 90s, 30m, 2h30m, 7d or 2w")
    };
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    if digits.len() > 15 && digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(too_long());
    }
    let duration = match text.parse::<u64>() {
        Ok(seconds) => SignedDuration::from_secs(i64::try_from(seconds).unwrap_or(i64::MAX)),
        Err(_) => text.parse().ok().or_else(|| with_days(text)).or_else(|| behind_days(text)).ok_or_else(|| {
            let slurms = of_slurm(text).filter(|ours| text.contains([':', '-']) && !ours.starts_with('0'));
            let advice = slurms.map_or("for example, 90s, 30m or 2h30m".to_owned(), |ours| format!("use {ours}"));
            Failure::usage(format!("{option} {text:?} is not a valid duration")).advise(advice)
        })?,
    };
    if duration > MAX_DURATION {
        return Err(too_long());
    }
    u64::try_from(duration.as_millis()).map_err(|_| Failure::usage(format!("{option} {text:?} is negative")))
}

/// `2w`, `7d`, `1w1d12h`: weeks, and days of 24 hours, which the parser of durations doesn't accept.
fn with_days(text: &str) -> Option<SignedDuration> {
    text.parse::<Span>().ok()?.to_duration(SpanRelativeTo::days_are_24_hours()).ok()
}

/// `1-12:00:00`: a day and a half, as Slurm writes it. Without days `30:00` may be minutes or hours, and is refused.
fn behind_days(text: &str) -> Option<SignedDuration> {
    of_slurm(text).filter(|_| text.contains('-'))?.parse().ok()
}

/// Like [`duration_ms`], with 0 for an omitted option.
pub fn optional_ms(option: &str, text: &str) -> Result<u64, Failure> {
    if text.is_empty() { Ok(0) } else { duration_ms(option, text) }
}

/// A duration in Slurm's format, as [`duration_ms`] takes it: `30` and `30:00` are minutes, `2:00:00` is hours, `1-12` and `1-12:00:00` begin with days.
pub fn of_slurm(text: &str) -> Option<String> {
    let (days, rest) = match text.split_once('-') {
        Some((days, rest)) => (Some(days.parse::<u32>().ok()?), rest),
        None => (None, text),
    };
    let parts: Vec<u64> = rest.split(':').map(|part| part.parse::<u32>().ok().map(u64::from)).collect::<Option<_>>()?;
    let seconds = match (days, parts.as_slice()) {
        (None, [minutes]) => minutes * 60,
        (None, [minutes, seconds]) => minutes * 60 + seconds,
        (Some(_), [hours]) => hours * 3_600,
        (Some(_), [hours, minutes]) => hours * 3_600 + minutes * 60,
        (_, [hours, minutes, seconds]) => hours * 3_600 + minutes * 60 + seconds,
        _ => return None,
    };
    let seconds = u64::from(days.unwrap_or(0)) * 86_400 + seconds;
    Some(match seconds {
        _ if seconds.is_multiple_of(3_600) => format!("{}h", seconds / 3_600),
        _ if seconds.is_multiple_of(60) => format!("{}m", seconds / 60),
        _ => format!("{seconds}s"),
    })
}

/// A stall timeout. It needs a unit: 10 seconds in place of 10 minutes would end a healthy job.
pub fn stall_timeout_ms(text: &str) -> Result<u64, Failure> {
    match text {
        "off" | "0" | proto::lease::UNLIMITED => Ok(proto::lease::UNLIMITED_MS),
        _ => with_unit_ms("--stall-timeout", text)
            .map_err(|failure| failure.advise("use a duration such as 10m, or off")),
    }
}

/// The length of a lease, which may be `unlimited`.
pub fn lease_ms(option: &str, text: &str) -> Result<u64, Failure> {
    if text.eq_ignore_ascii_case(proto::lease::UNLIMITED) {
        Ok(proto::lease::UNLIMITED_MS)
    } else {
        duration_ms(option, text).map_err(|failure| failure.advise("use a duration such as 15m, or unlimited"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_parse_with_units_or_in_slurm_day_format() {
        for (text, ms) in [
            ("90s", 90_000),
            ("30m", 1_800_000),
            ("2h30m", 9_000_000),
            ("7d", 604_800_000),
            ("1d12h", 129_600_000),
            ("1w", 604_800_000),
            ("2 weeks", 1_209_600_000),
            ("1w1d12h", 734_400_000),
            ("15", 15_000),
            ("500ms", 500),
            ("90min", 5_400_000),
            ("1-12:00:00", 129_600_000),
            ("0-00:05", 300_000),
            ("1-12", 129_600_000),
        ] {
            assert_eq!(duration_ms("--x", text).map_err(|failure| failure.message), Ok(ms), "{text}");
        }
        assert_eq!(
            ["0", "0s", "5s"].map(|text| duration_or_none_ms("--x", text).ok()),
            [Some(0), Some(0), Some(5_000)]
        );
        for text in ["", "soon", "-5s", "0", "-1d", "d", "1dd", "w", "1d1w", "1w1w", "99999999999999w"] {
            assert!(duration_ms("--x", text).is_err(), "{text}");
        }
        for (slurms, ours) in [("30:00", "use 30m"), ("0:00", "for example, 90s, 30m or 2h30m")] {
            assert!(duration_ms("--x", slurms).is_err_and(|failure| failure.advice == ours), "{slurms}");
        }
    }

    #[test]
    fn a_slurm_time_limit_is_converted_to_ares_duration_syntax() {
        for (theirs, ours) in [("90", "90m"), ("30:00", "30m"), ("1-12", "36h"), ("0-00:05", "5m")] {
            assert_eq!(of_slurm(theirs).as_deref(), Some(ours), "{theirs}");
        }
    }
}
