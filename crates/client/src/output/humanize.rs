//! Words, numbers and times as commands print them. Times are in the user's zone.

use std::collections::HashMap;

use super::escape::is_control;
use crate::output;
use crate::values::here;

pub use api_model::view::spelled;
/// Words quoted for a shell. Control characters are escaped, so that a terminal shows them and does not interpret them.
pub fn quoted<'a>(words: impl IntoIterator<Item = &'a (impl AsRef<str> + ?Sized + 'a)>) -> String {
    let one = |word: &str| {
        if !word.contains(is_control) {
            return shlex::try_quote(word).map(String::from).unwrap_or_default();
        }
        let written = word.chars().map(|c| match c {
            '\n' => "\\n".to_owned(),
            '\t' => "\\t".to_owned(),
            '\'' | '\\' => format!("\\{c}"),
            c if is_control(c) => format!("\\u{:04x}", u32::from(c)),
            c => c.to_string(),
        });
        format!("$'{}'", written.collect::<String>())
    };
    words.into_iter().map(|word| one(word.as_ref())).collect::<Vec<_>>().join(" ")
}

/// `1 core`, `2 cores`.
pub fn counted(count: u32, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

/// `08:30 (in 16 h 51 min)` in this machine's zone, with the date if it is more than a day ahead.
pub fn to_come(unix_ms: i64, now: i64) -> String {
    let Ok(at) = jiff::Timestamp::from_millisecond(unix_ms) else { return output::time(unix_ms) };
    let zone = here().unwrap_or(jiff::tz::TimeZone::UTC);
    let format = if unix_ms - now < 24 * 3_600_000 { "%H:%M" } else { "%Y-%m-%d %H:%M" };
    format!("{} (in {})", zone.to_datetime(at).strftime(format), span(unix_ms - now))
}

/// A time in this machine's zone, by a pattern of strftime; empty for zero.
fn local(unix_ms: i64, pattern: &str) -> String {
    let zone = here().unwrap_or(jiff::tz::TimeZone::UTC);
    match jiff::Timestamp::from_millisecond(unix_ms) {
        Ok(at) if unix_ms != 0 => at.to_zoned_datetime(zone).strftime(pattern).to_string(),
        _ => String::new(),
    }
}

/// `2026-11-25 08:30`, for lists.
pub fn minute(unix_ms: i64) -> String {
    local(unix_ms, "%Y-%m-%d %H:%M")
}

/// `2026-11-25 08:30:12 +01:00`.
pub fn moment(unix_ms: i64) -> String {
    local(unix_ms, "%Y-%m-%d %H:%M:%S %:z")
}

/// `16 h 51 min`, `90 s`.
pub fn span(ms: i64) -> String {
    vocabulary::text::span(ms.max(0).unsigned_abs())
}

/// A time limit as text, if there is one.
pub fn limited(ms: u64) -> Option<String> {
    (ms > 0).then(|| span(i64::try_from(ms).unwrap_or(i64::MAX)))
}

/// Linux's signals from number 1 on. Jobs run on Linux, but the client's own system may number them differently.
const SIGNALS: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT \
                       CHLD CONT STOP TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";

/// `USR1`; `None` for 0, and for a number without a name.
pub fn signal_name(number: u32) -> Option<&'static str> {
    SIGNALS.split(' ').nth(number.checked_sub(1)? as usize)
}

/// The number of `USR1`, `SIGUSR1` or `10`.
pub fn signal_number(text: &str) -> Option<u32> {
    let name = text.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    let number = text.parse().ok().or_else(|| (1..32).find(|number| signal_name(*number) == Some(name)));
    number.filter(|number| *number > 0)
}

/// NAME=VALUE of each label, sorted by name.
pub fn labelled(labels: &HashMap<String, String>) -> Vec<String> {
    let mut pairs: Vec<String> = labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
    pairs.sort_unstable();
    pairs
}

/// TYPE:N of each kind of device, sorted by type.
pub fn numbered(devices: &HashMap<String, u32>) -> Vec<String> {
    let mut devices: Vec<String> = devices.iter().map(|(of, count)| format!("{of}:{count}")).collect();
    devices.sort_unstable();
    devices
}

/// A job that another waits for, as `--after` takes it: `afterok:17`, `after:17+10` with minutes, `after:17+90s`.
pub fn parent(after: &proto::v1::After) -> String {
    let delay = match after.delay_ms {
        0 => String::new(),
        ms if ms.is_multiple_of(60_000) => format!("+{}", ms / 60_000),
        ms => format!("+{}", spelled(ms)),
    };
    format!("{}:{}{delay}", after.kind, after.job_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn signal_names_and_numbers_match_linux() {
        for signal in nix::sys::signal::Signal::iterator() {
            assert_eq!(signal_number(signal.as_str()), Some(signal as u32));
            assert_eq!(signal_name(signal as u32), signal.as_str().strip_prefix("SIG"));
        }
        assert_eq!((signal_name(0), signal_name(32), signal_number("SIG")), (None, None, None));
    }
    use crate::values::duration_ms;

    #[test]
    fn durations_show_the_two_most_significant_units() {
        for (ms, wanted) in [
            (500, "500 ms"),
            (90_000, "90 s"),
            (150_000, "2 min 30 s"),
            (60_666_000, "16 h 51 min"),
            (7_200_000, "2 h"),
            (604_800_000, "7 d"),
        ] {
            assert_eq!(span(ms), wanted);
        }
    }

    #[test]
    fn durations_are_formatted_in_the_syntax_that_options_accept() {
        for (ms, wanted) in [(0, "0s"), (604_800_000, "7d"), (12_000_000, "3h20m"), (129_600_500, "1d12h500ms")] {
            assert_eq!(spelled(ms), wanted);
        }
        for text in ["7d", "3h20m", "1d12h", "64h", "500ms"] {
            let read = duration_ms("--x", text).unwrap_or_default();
            assert_eq!(duration_ms("--x", &spelled(read)).unwrap_or_default(), read, "{text}");
        }
    }

    #[test]
    fn commands_are_shell_quoted_with_control_characters_escaped() {
        assert_eq!(quoted(["sh", "-c", "echo \"a  b\" $HOME"]), "sh -c 'echo \"a  b\" $HOME'");
        assert_eq!(quoted(["", "a\nb\u{1b}[2J it's"]), "'' $'a\\nb\\u001b[2J it\\'s'");
    }
}
