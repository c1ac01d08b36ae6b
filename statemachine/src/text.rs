//! Texts that `apply` writes into the state. Replicas of different releases must write the same ones, so such a text
//! changes only with the feature level.

pub use vocabulary::text::span;

/// GPU thousandths as a decimal number: `2`, `0.25`.
pub fn gpus(milli: u64) -> String {
    format!("{}.{:03}", milli / 1_000, milli % 1_000).trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// `0-9,12`.
pub fn indexes(ranges: &[(u32, u32)]) -> String {
    let of = |(first, last): &(u32, u32)| match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    };
    ranges.iter().map(of).collect::<Vec<_>>().join(",")
}

const DAY_MS: i64 = 86_400_000;

/// Year, month and day in UTC.
pub(crate) fn date(unix_ms: i64) -> (i64, i64, i64) {
    /// From the first of March of the year 0 to 1970. Years that begin in March have their leap day at the end.
    const TO_1970: i64 = 719_468;
    /// Days of 400 years, after which the calendar repeats itself.
    const CYCLE: i64 = 146_097;
    let days = unix_ms.div_euclid(DAY_MS) + TO_1970;
    let (cycle, day) = (days.div_euclid(CYCLE), days.rem_euclid(CYCLE));
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let months = (5 * day + 2) / 153;
    let day = day - (153 * months + 2) / 5 + 1;
    let month = if months < 10 { months + 3 } else { months - 9 };
    (400 * cycle + year + i64::from(month < 3), month, day)
}

/// RFC 3339 in UTC. These texts sort as the times do.
pub fn utc(unix_ms: i64) -> String {
    let (year, month, day) = date(unix_ms);
    let ms = unix_ms.rem_euclid(DAY_MS);
    let (hour, minute, second) = (ms / 3_600_000, ms / 60_000 % 60, ms / 1_000 % 60);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{:03}Z", ms % 1_000)
}

/// Longest text taken from a command, in bytes; the rest is cut off.
const MAX_TEXT_BYTES: usize = 512;

pub fn clip(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utc_formats_unix_times_as_calendar_dates() {
        for (unix_ms, wanted) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (-1, "1969-12-31T23:59:59.999Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_709_210_096_789, "2024-02-29T12:34:56.789Z"),
            (1_709_251_200_000, "2024-03-01T00:00:00.000Z"),
            (4_102_444_799_999, "2099-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(utc(unix_ms), wanted);
        }
        // Any timestamp in a log must be formattable.
        assert!(utc(i64::MIN).ends_with('Z') && utc(i64::MAX).ends_with('Z'));
    }
}
