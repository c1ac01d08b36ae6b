//! Times and durations as Slurm's programs read and print them. Times are in the user's zone.

use client::exit::Failure;
use client::values::{duration_ms, here, of_slurm};
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ZonedDateTime};

use super::calendar;
use crate::options::values::is_no_limit;

const MINUTE: i64 = 60;
const HOUR: i64 = 3_600;
const DAY: i64 = 86_400;
const UNITS: [(&str, i64); 5] =
    [("seconds", 1), ("minutes", MINUTE), ("hours", HOUR), ("days", DAY), ("weeks", 7 * DAY)];
const STANDARD: &str = "%Y-%m-%dT%H:%M:%S";

/// A time limit in ms; 0 = none.
pub fn limit_ms(option: &str, text: &str) -> Result<u64, Failure> {
    match is_no_limit(text) {
        true => Ok(0),
        false => duration_ms(option, &of_slurm(text).unwrap_or_else(|| text.to_owned())),
    }
}

/// `1:05`, `2:01:05`, `1-02:01:05`: as squeue and sinfo print it.
pub fn short_span(seconds: i64) -> String {
    let (days, hours, minutes, seconds) = parts(seconds);
    match (days, hours) {
        (0, 0) => format!("{minutes}:{seconds:02}"),
        (0, _) => format!("{hours}:{minutes:02}:{seconds:02}"),
        _ => format!("{days}-{hours:02}:{minutes:02}:{seconds:02}"),
    }
}

/// `00:01:05`, `1-02:01:05`: as sacct and scontrol print it.
pub fn full_span(seconds: i64) -> String {
    let (days, hours, minutes, seconds) = parts(seconds);
    let days = if days == 0 { String::new() } else { format!("{days}-") };
    format!("{days}{hours:02}:{minutes:02}:{seconds:02}")
}

/// `01:05.250`: as sacct prints CPU time under an hour.
pub fn cpu_time(ms: u64) -> String {
    let seconds = i64::try_from(ms / 1_000).unwrap_or(i64::MAX);
    match seconds < HOUR {
        true => format!("{:02}:{:02}.{:03}", seconds / MINUTE, seconds % MINUTE, ms % 1_000),
        false => full_span(seconds),
    }
}

fn parts(seconds: i64) -> (i64, i64, i64, i64) {
    let seconds = seconds.max(0);
    (seconds / DAY, seconds % DAY / HOUR, seconds % HOUR / MINUTE, seconds % MINUTE)
}

/// `2026-12-18T15:00:00`, or by the pattern in SLURM_TIME_FORMAT. `none`: what stands for no time, which is 0.
pub fn moment(unix_ms: i64, none: &str) -> String {
    let pattern = std::env::var("SLURM_TIME_FORMAT").unwrap_or_default();
    let pattern = if ["", "standard", "relative"].contains(&pattern.as_str()) { STANDARD } else { &pattern };
    printed(unix_ms, pattern, zone()).unwrap_or_else(|| none.to_owned())
}

fn printed(unix_ms: i64, pattern: &str, zone: TimeZone) -> Option<String> {
    let at = Timestamp::from_millisecond(unix_ms).ok().filter(|_| unix_ms != 0)?.to_zoned_datetime(zone);
    jiff::fmt::strtime::format(pattern, &at).or_else(|_| jiff::fmt::strtime::format(STANDARD, &at)).ok()
}

fn zone() -> TimeZone {
    here().unwrap_or(TimeZone::UTC)
}

/// Parses a time into Unix ms. With `past`, a time of day is today's instead of the next one.
pub fn read(text: &str, past: bool) -> Option<i64> {
    let now = Timestamp::now().to_zoned_datetime(zone());
    Some(at(text, &now, past)?.timestamp().as_millisecond())
}

fn at(text: &str, now: &ZonedDateTime, past: bool) -> Option<ZonedDateTime> {
    let text = text.trim().to_ascii_lowercase();
    if let Some(away) = text.strip_prefix("now") {
        return now.checked_add(SignedDuration::from_secs(away_by(away)?)).ok();
    }
    if let Some(seconds) = text.strip_prefix("uts") {
        return Some(Timestamp::from_second(seconds.parse().ok()?).ok()?.to_zoned_datetime(now.time_zone().clone()));
    }
    // The parsers of local times would ignore an offset, or take it for a time of day.
    let iso = text.to_ascii_uppercase();
    if let Ok(instant) = iso.parse::<Timestamp>() {
        return Some(instant.to_zoned_datetime(now.time_zone().clone()));
    }
    let local = calendar::parse(&text, now.datetime(), past).or_else(|| iso.parse::<DateTime>().ok())?;
    local.to_zoned_datetime(now.time_zone().clone()).ok()
}

/// The seconds of `+1hour`, `-2days` or `+90`.
fn away_by(text: &str) -> Option<i64> {
    let Some(sign) = text.chars().next() else { return Some(0) };
    let sign = match sign {
        '+' => 1,
        '-' => -1,
        _ => return None,
    };
    let digits = text[1..].trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = &text[1 + digits.len()..];
    let (_, seconds) = UNITS.iter().find(|(name, _)| name.starts_with(unit))?;
    digits.trim().parse::<i32>().ok().map(|count| sign * i64::from(count) * seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_printed_in_slurms_short_full_and_cpu_time_formats() {
        let render = |seconds| (short_span(seconds), full_span(seconds));
        let pair = |short: &str, full: &str| (short.to_owned(), full.to_owned());
        assert_eq!(render(65), pair("1:05", "00:01:05"));
        assert_eq!(render(0), pair("0:00", "00:00:00"));
        assert_eq!(render(2 * HOUR + 65), pair("2:01:05", "02:01:05"));
        assert_eq!(render(DAY + 2 * HOUR + 65), pair("1-02:01:05", "1-02:01:05"));
        assert_eq!((cpu_time(65_250), cpu_time(3_665_250)), pair("01:05.250", "01:01:05"));
    }

    #[test]
    fn a_time_limit_without_a_unit_is_in_minutes() {
        let parse = |text: &str| limit_ms("--time", text).ok();
        assert_eq!(["30", "1-12", "unlimited", "x"].map(parse), [Some(1_800_000), Some(129_600_000), Some(0), None]);
    }

    #[test]
    fn timestamps_are_printed_with_the_given_pattern() {
        let render = |pattern: &str, at| printed(at, pattern, TimeZone::UTC);
        assert_eq!(render(STANDARD, 1_797_606_000_000).as_deref(), Some("2026-12-18T15:00:00"));
        assert_eq!(render("%s", 1_797_606_000_000).as_deref(), Some("1797606000"));
        assert_eq!(render("%", 1_797_606_000_000).as_deref(), Some("2026-12-18T15:00:00"), "no pattern");
        assert_eq!(render(STANDARD, 0), None);
    }

    #[test]
    fn absolute_and_relative_times_are_parsed_as_in_slurm() {
        let now = "2026-12-18T15:00:00Z".parse::<Timestamp>().unwrap().to_zoned_datetime(TimeZone::UTC);
        for (text, past, wanted) in [
            ("now", true, "2026-12-18T15:00:00"),
            ("2026-12-20T12:00:00-05:00", false, "2026-12-20T17:00:00"),
            ("now-2days", true, "2026-12-16T15:00:00"),
            ("now+1hour", false, "2026-12-18T16:00:00"),
            ("now+90", false, "2026-12-18T15:01:30"),
            ("2026-12-01", true, "2026-12-01T00:00:00"),
            ("2026-12-01T08:30", true, "2026-12-01T08:30:00"),
            ("08:30", true, "2026-12-18T08:30:00"),
            ("16:00", true, "2026-12-18T16:00:00"),
            ("08:30", false, "2026-12-19T08:30:00"),
            ("midnight", false, "2026-12-19T00:00:00"),
            ("today", true, "2026-12-18T00:00:00"),
            ("12/01", true, "2026-12-01T00:00:00"),
            ("12/01/25-08:30", true, "2025-12-01T08:30:00"),
        ] {
            let read = at(text, &now, past).map(|at| at.datetime().to_string());
            assert_eq!(read.as_deref(), Some(wanted), "{text}");
        }
        for text in ["", "soon", "now*2", "25:00", "13/40", "16:00-05:00"] {
            assert!(at(text, &now, true).is_none(), "{text}");
        }
    }
}
