//! Slurm's formats of limits and host lists.

use super::record::{Record, Setting};
use crate::exit::Failure;
use crate::values::{duration_or_none_ms, of_slurm, size_mib};

pub(super) const MAX_NODES: usize = 100_000;
pub(super) const MINUTE_MS: u64 = 60_000;
const UNLIMITED: [&str; 4] = ["unlimited", "infinite", "none", "-1"];

/// The number in a limit. Without one, it notes why.
fn limit(setting: &Setting, what: &str, parse: impl Fn(&str) -> Option<u64>) -> Option<u64> {
    let text = setting.amount();
    if text.is_empty() || UNLIMITED.iter().any(|word| word.eq_ignore_ascii_case(text)) {
        setting.irrelevant("They set no limit.");
        return None;
    }
    let number = parse(text);
    if number.is_none() {
        setting.lost(format!("This is not {what}. Correct it, and import again."));
    }
    number
}

/// `8`, or `2K` for 2,048.
pub(super) fn parse_count(text: &str) -> Option<u64> {
    let unit = [('k', 10), ('m', 20), ('g', 30)].into_iter().find(|(unit, _)| text.to_lowercase().ends_with(*unit));
    let digits = if unit.is_some() { text.get(..text.len() - 1)? } else { text };
    Some(u64::from(digits.parse::<u32>().ok()?) << unit.map_or(0, |(_, shift)| shift))
}

pub(super) fn count(setting: &Setting) -> Option<u64> {
    limit(setting, "a whole number", |text| parse_count(text).filter(|count| u32::try_from(*count).is_ok()))
}

/// A count that may exceed 32 bits, as TRES minutes do.
pub(super) fn large_count(setting: &Setting) -> Option<u64> {
    limit(setting, "a whole number", |text| text.parse().ok().or_else(|| parse_count(text)))
}

pub(super) fn memory_mib(setting: &Setting) -> Option<u64> {
    limit(setting, "a memory size above 0", |text| size_mib("", text).ok())
}

/// Rounded up to minutes, as Slurm does.
pub(super) fn time_ms(setting: &Setting) -> Option<u64> {
    let parse = |text: &str| duration_or_none_ms("", &of_slurm(text)?).ok();
    let ms = limit(setting, "a time of at most ten years, such as 90, 1:30:00 or 2-12", parse)?;
    Some(ms.next_multiple_of(MINUTE_MS))
}

/// For times, of which no job can request 0.
pub(super) fn above_zero(setting: &Setting, number: Option<u64>) -> Option<u64> {
    if number == Some(0) {
        setting.lost("A time cannot be 0. To admit no job, set total = { jobs = 0 } in a rule.");
    }
    number.filter(|number| *number > 0)
}

pub(super) fn host_list(record: &Record, setting: &Setting) -> Result<Vec<String>, Failure> {
    let text = setting.value.split_whitespace().collect::<Vec<_>>().join(",");
    let names = vocabulary::hostlist::expand(text.trim_start_matches(','), MAX_NODES);
    names.ok_or_else(|| {
        let what = format!("{} is not a list of at most {MAX_NODES} names, such as gpu[01-04,07],cpu1", setting.key);
        record.error(what)
    })
}
