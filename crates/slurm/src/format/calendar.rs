//! Parses Slurm's dates and times of day, which may be combined in any order: `0115-16:30`, `noon tomorrow`, `4:30 PM`.

use jiff::ToSpan;
use jiff::civil::{Date, DateTime, Time};

const NAMED_HOURS: [(&str, i8); 5] = [("midnight", 0), ("elevenses", 11), ("noon", 12), ("fika", 15), ("teatime", 16)];
const NAMED_DAYS: [(&str, i8); 2] = [("today", 0), ("tomorrow", 1)];

enum Day {
    Known(Date),
    WithoutYear { month: i8, day: i8 },
}

/// Parses lower-case text. What it leaves out is chosen so that the result is the next occurrence. With `past`, a time of
/// day is today's, and a date is in the last twelve months.
pub fn parse(text: &str, now: DateTime, past: bool) -> Option<DateTime> {
    let (day, time) = split(text, now.date())?;
    let Some(day) = day else {
        let today = now.date().to_datetime(time?);
        return if past || today > now { Some(today) } else { today.checked_add(1.day()).ok() };
    };
    let date = match day {
        Day::Known(date) => date,
        Day::WithoutYear { month, day } => {
            let is_over = (month, day, time.unwrap_or_default()) <= (now.month(), now.day(), now.time());
            let years = if past { -i16::from(month > now.month()) } else { i16::from(is_over) };
            Date::new(now.year() + years, month, day).ok()?
        }
    };
    Some(date.to_datetime(time.unwrap_or_default()))
}

/// The day and the time of day that the text names. `None` if it has anything else, or one of them twice.
fn split(mut rest: &str, today: Date) -> Option<(Option<Day>, Option<Time>)> {
    let (mut days, mut times) = (Vec::new(), Vec::new());
    while !rest.is_empty() {
        if let Some(ahead) = take_name(&mut rest, &NAMED_DAYS) {
            days.push(Day::Known(today.checked_add(ahead.days()).ok()?));
        } else if let Some(hour) = take_name(&mut rest, &NAMED_HOURS) {
            times.push(Time::new(hour, 0, 0, 0).ok()?);
        } else if let Some(after) = rest.strip_prefix([' ', '\t', '-', 't']) {
            rest = after;
        } else if rest.trim_start_matches(|c: char| c.is_ascii_digit()).starts_with(':') {
            times.push(take_time(&mut rest)?);
        } else {
            days.push(take_day(&mut rest)?);
        }
    }
    (days.len() <= 1 && times.len() <= 1).then(|| (days.pop(), times.pop()))
}

fn take_name(rest: &mut &str, names: &[(&str, i8)]) -> Option<i8> {
    let (name, value) = names.iter().find(|(name, _)| rest.starts_with(name))?;
    *rest = &rest[name.len()..];
    Some(*value)
}

/// Takes the leading digits, and these separators between them.
fn take_digits<'a>(rest: &mut &'a str, separators: &[char]) -> &'a str {
    let end = rest.find(|c: char| !c.is_ascii_digit() && !separators.contains(&c)).unwrap_or(rest.len());
    let (digits, after) = rest.split_at(end);
    *rest = after;
    digits
}

/// `HH:MM[:SS] [AM|PM]`.
fn take_time(rest: &mut &str) -> Option<Time> {
    let numbers: Vec<i8> = take_digits(rest, &[':']).split(':').map(|part| part.parse().ok()).collect::<Option<_>>()?;
    let (hour, minute, second) = match numbers[..] {
        [hour, minute] => (hour, minute, 0),
        [hour, minute, second] => (hour, minute, second),
        _ => return None,
    };
    *rest = rest.trim_start();
    let hour = match take_name(rest, &[("am", 0), ("pm", 12)]) {
        Some(_) if hour > 12 => return None,
        Some(half) => hour % 12 + half,
        None => hour,
    };
    Time::new(hour, minute, second, 0).ok()
}

/// `YYYY-MM-DD`, `MMDD[YY]`, `MM/DD[/YY]` or `MM.DD[.YY]`.
fn take_day(rest: &mut &str) -> Option<Day> {
    if let Some((iso, after)) = rest.split_at_checked("YYYY-MM-DD".len())
        && let Ok(date) = Date::strptime("%Y-%m-%d", iso)
    {
        *rest = after;
        return Some(Day::Known(date));
    }
    let digits = take_digits(rest, &['/', '.']);
    let parts: Vec<&str> = match digits.len() {
        _ if digits.contains(['/', '.']) => digits.split(['/', '.']).collect(),
        4 => vec![&digits[..2], &digits[2..]],
        6 => vec![&digits[..2], &digits[2..4], &digits[4..]],
        _ => return None,
    };
    match parts[..] {
        [month, day] => Some(Day::WithoutYear { month: month.parse().ok()?, day: day.parse().ok()? }),
        [month, day, year] => {
            let year = year.parse().ok().map(|year: i16| if year < 100 { 2_000 + year } else { year })?;
            Date::new(year, month.parse().ok()?, day.parse().ok()?).ok().map(Day::Known)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzz_tests::random_texts;

    const NOW: DateTime = jiff::civil::datetime(2026, 3, 18, 15, 0, 0, 0);

    #[test]
    fn a_partial_date_resolves_to_the_past_or_future_as_requested() {
        for (text, past, future) in [
            ("16:00", "2026-03-18T16:00:00", "2026-03-18T16:00:00"),
            ("8:30 am", "2026-03-18T08:30:00", "2026-03-19T08:30:00"),
            ("0301", "2026-03-01T00:00:00", "2027-03-01T00:00:00"),
            ("12.24-noon", "2025-12-24T12:00:00", "2026-12-24T12:00:00"),
            ("031126", "2026-03-11T00:00:00", "2026-03-11T00:00:00"),
        ] {
            let parsed = [true, false].map(|past| parse(text, NOW, past).map(|time| time.to_string()));
            assert_eq!(parsed, [past, future].map(|time| Some(time.to_owned())), "{text}");
        }
    }

    #[test]
    fn the_date_parser_does_not_panic_on_random_text() {
        let pieces = ["12", "0", "99999", "2026-03-01", ":", "/", ".", "-", "t", " ", "pm", "noon", "today", "é"];
        let results = random_texts(&pieces).into_iter().map(|text| parse(&text, NOW, false).is_some());
        assert!((1..1_000).contains(&results.filter(|is_parsed| *is_parsed).count()));
    }
}
