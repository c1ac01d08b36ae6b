//! Parses the values that Slurm's commands print: times, limits, resources, job ids and node lists. Invalid text gives
//! `None`.

use jiff::civil::DateTime;
use jiff::tz::Offset;
pub(crate) use vocabulary::hostlist::digits;

/// A point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Time {
    /// It has not come, or never will.
    Never,
    /// Local seconds since 1970, and the UTC offset if the text has one.
    At(i64, Option<i64>),
}

/// `2026-11-03T10:22:33`, also with a zone behind it, or the seconds since 1970.
pub(crate) fn time(text: &str) -> Option<Time> {
    if matches!(text, "" | "Unknown" | "None" | "N/A") {
        return Some(Time::Never);
    }
    if (9..=11).contains(&text.len())
        && let Some(second) = digits(text)
    {
        return Some(Time::At(second as i64, Some(0)));
    }
    let clock: DateTime = text.get(..19)?.parse().ok()?;
    let second = Offset::UTC.to_timestamp(clock).ok()?.as_second();
    match text.get(19..)?.trim() {
        "" => Some(Time::At(second, None)),
        zone => Some(Time::At(second, Some(ahead_s(zone)?))),
    }
}

/// Seconds ahead of UTC: `+0100`, `+01:00`, `-05`, `Z`.
fn ahead_s(zone: &str) -> Option<i64> {
    if matches!(zone, "Z" | "UTC" | "GMT") {
        return Some(0);
    }
    let (sign, distance) = match zone.strip_prefix('-') {
        Some(distance) => (-1, distance),
        None => (1, zone.strip_prefix('+')?),
    };
    let distance = distance.replace(':', "");
    let (hours, minutes) = distance.split_at_checked(2)?;
    let minutes = if minutes.is_empty() { 0 } else { digits(minutes)? };
    Some(sign * (digits(hours)? * 3_600 + minutes * 60) as i64)
}

/// An upper bound on time limits.
const CENTURY_S: u64 = 100 * 366 * 86_400;

/// How long a job may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    Seconds(u64),
    /// Unlimited, or the partition's limit, which the text does not give.
    Open,
}

/// `1-12:00:00`, `04:00:00`, minutes, `UNLIMITED`, `Partition_Limit`.
pub(crate) fn limit(text: &str) -> Option<Limit> {
    if matches!(text, "" | "UNLIMITED" | "INFINITE" | "Partition_Limit") {
        return Some(Limit::Open);
    }
    let (days, clock) = match text.split_once('-') {
        Some((days, clock)) => (Some(digits(days)?), clock),
        None => (None, text),
    };
    let parts: Vec<u64> = clock.split(':').map(digits).collect::<Option<_>>()?;
    let seconds = match (days, parts.as_slice()) {
        (_, [hours, minutes, seconds]) => hours * 3_600 + minutes * 60 + seconds,
        (Some(_), [hours, minutes]) => hours * 3_600 + minutes * 60,
        (Some(_), [hours]) => hours * 3_600,
        (None, [minutes, seconds]) => minutes * 60 + seconds,
        (None, [minutes]) => minutes * 60,
        _ => return None,
    };
    let seconds = days.unwrap_or(0) * 86_400 + seconds;
    (seconds <= CENTURY_S).then_some(Limit::Seconds(seconds))
}

/// What a job or a node has of each resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tres<'a> {
    pub cpus: u64,
    pub mem_mib: u64,
    pub nodes: u64,
    pub gpus: u64,
    /// Empty if the text names no type.
    pub gpu_type: &'a str,
    /// The resources include fractions of GPUs.
    pub has_shares: bool,
}

/// `billing=8,cpu=8,gres/gpu:a100=2,gres/gpu=2,mem=62.50G,node=1`.
pub(crate) fn tres(text: &str) -> Option<Tres<'_>> {
    let mut found = Tres::default();
    let mut typed = 0;
    for item in text.split(',').filter(|item| !item.is_empty()) {
        let (key, value) = item.split_once('=')?;
        if let Some(name) = key.strip_prefix("gres/gpu:") {
            let count = digits(value)?;
            typed += count;
            if count > 0 && found.gpu_type.is_empty() {
                found.gpu_type = name;
            }
            continue;
        }
        match key {
            "cpu" => found.cpus = digits(value)?,
            "mem" => found.mem_mib = mebibytes(value)?,
            "node" => found.nodes = digits(value)?,
            "gres/gpu" => found.gpus = digits(value)?,
            _ => found.has_shares |= ["gres/shard", "gres/mps"].iter().any(|share| key.starts_with(share)),
        }
    }
    // The sum over all types may be missing, and so may the types.
    found.gpus = found.gpus.max(typed);
    Some(found)
}

/// `62.50G`, `4000M`, `500K`; without a unit it is mebibytes.
pub(crate) fn mebibytes(text: &str) -> Option<u64> {
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let kibibytes = match &text[number.len()..] {
        "K" => 1.0,
        "" | "M" => 1_024.0,
        "G" => 1_048_576.0,
        "T" => 1_073_741_824.0,
        "P" => 1_099_511_627_776.0,
        _ => return None,
    };
    let number: f64 = number.parse().ok()?;
    (number >= 0.0).then(|| (number * kibibytes / 1_024.0).ceil() as u64)
}

/// The id of a job, of a task of an array, or of one component of a heterogeneous job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobId {
    pub job: u64,
    pub part: Part,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    Whole,
    Task(u64),
    Component(u64),
}

impl std::fmt::Display for JobId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.part {
            Part::Whole => write!(f, "{}", self.job),
            Part::Task(task) => write!(f, "{}_{task}", self.job),
            Part::Component(component) => write!(f, "{}+{component}", self.job),
        }
    }
}

/// What a row is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RowId {
    Job(JobId),
    /// Tasks of an array that have not started.
    Tasks {
        array: u64,
        count: u64,
    },
    /// A part of a job that has a row of its own.
    Step,
}

/// `17`, `17_4`, `17_[5-9%2]`, `17+1`, `17.batch`.
pub(crate) fn row_id(text: &str) -> Option<RowId> {
    if text.contains('.') && !text.ends_with(']') {
        return text.starts_with(|c: char| c.is_ascii_digit()).then_some(RowId::Step);
    }
    let id = |job: &str, part: Part| Some(RowId::Job(JobId { job: digits(job)?, part }));
    match (text.split_once('_'), text.split_once('+')) {
        (Some((array, tasks)), _) if tasks.starts_with('[') => {
            Some(RowId::Tasks { array: digits(array)?, count: tasks_in(tasks) })
        }
        (Some((job, task)), _) => id(job, Part::Task(digits(task)?)),
        (None, Some((job, component))) => id(job, Part::Component(digits(component)?)),
        (None, None) => id(text, Part::Whole),
    }
}

/// The number of tasks in `[5-9,12,20-30:5%2]`. Slurm ends a long list with `...`, and so hides some.
fn tasks_in(text: &str) -> u64 {
    let text = text.trim_matches(['[', ']']);
    let ranges = text.split_once('%').map_or(text, |(ranges, _)| ranges);
    let count = |range: &str| {
        let (range, step) = range.split_once(':').unwrap_or((range, "1"));
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last, step) = (digits(first)?, digits(last)?, digits(step)?);
        Some(last.checked_sub(first)?.checked_div(step)? + 1)
    };
    ranges.split(',').filter_map(count).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_parse_with_and_without_a_zone() {
        let at = |text: &str| time(text).expect(text);
        assert_eq!(at("2026-11-03T10:22:33"), Time::At(1_793_701_353, None));
        assert_eq!(at("2026-11-03T10:22:33+0100"), Time::At(1_793_701_353, Some(3_600)));
        assert_eq!(at("2026-11-03 10:22:33-05:30"), Time::At(1_793_701_353, Some(-19_800)));
        assert_eq!(at("2026-11-03T10:22:33Z"), Time::At(1_793_701_353, Some(0)));
        assert_eq!(at("1793701353"), Time::At(1_793_701_353, Some(0)));
        for never in ["", "Unknown", "None", "N/A"] {
            assert_eq!(at(never), Time::Never);
        }
        for text in ["Ystday 10:22", "2026-11-31T10:22:33", "2026-11-03T1", "2026-11-03T10:22:33CET", "10:22:33", "é"]
        {
            assert_eq!(time(text), None, "{text}");
        }
    }

    #[test]
    fn slurm_time_limits_are_parsed() {
        for (text, seconds) in
            [("1-12:00:00", 129_600), ("04:00:00", 14_400), ("90", 5_400), ("30:15", 1_815), ("2-06", 194_400)]
        {
            assert_eq!(limit(text), Some(Limit::Seconds(seconds)), "{text}");
        }
        assert_eq!([limit("UNLIMITED"), limit("Partition_Limit")], [Some(Limit::Open); 2]);
        assert_eq!([limit("soon"), limit("1-2-3"), limit("1:2:3:4"), limit("-5")], [None; 4]);
    }

    #[test]
    fn tres_fields_parse_with_gpu_types_and_memory_units() {
        let found = tres("billing=8,cpu=8,gres/gpu:a100=2,gres/gpu=2,mem=62.50G,node=1").expect("resources");
        assert_eq!((found.cpus, found.mem_mib, found.nodes, found.gpus, found.gpu_type), (8, 64_000, 1, 2, "a100"));
        let typed = tres("cpu=1,gres/gpu:a=1,gres/gpu:b=3,gres/gpumem=0").expect("resources");
        assert_eq!((typed.gpus, typed.gpu_type, typed.has_shares), (4, "a", false));
        assert!(tres("cpu=1,gres/shard=4").is_some_and(|found| found.has_shares && found.gpus == 0));
        assert_eq!(tres(""), Some(Tres::default()));
        assert_eq!((tres("cpu"), tres("cpu=x"), tres("mem=4X")), (None, None, None));
        assert_eq!([mebibytes("500K"), mebibytes("7"), mebibytes("1.50T")], [Some(1), Some(7), Some(1_572_864)]);
    }

    #[test]
    fn row_ids_parse_as_jobs_task_ranges_or_steps() {
        let job = |job, part| Some(RowId::Job(JobId { job, part }));
        assert_eq!(row_id("17"), job(17, Part::Whole));
        assert_eq!(row_id("17_4"), job(17, Part::Task(4)));
        assert_eq!(row_id("17+1"), job(17, Part::Component(1)));
        let tasks = |count| Some(RowId::Tasks { array: 17, count });
        assert_eq!([row_id("17_[5-9%2]"), row_id("17_[1,3-4,20-30:5,...]")], [tasks(5), tasks(6)]);
        for step in ["17.batch", "17_4.0", "17.extern", "17+1.0"] {
            assert_eq!(row_id(step), Some(RowId::Step), "{step}");
        }
        assert_eq!([row_id(""), row_id("x"), row_id("17_"), row_id("JobID"), row_id("a.b")], [None; 5]);
        assert_eq!(JobId { job: 17, part: Part::Task(4) }.to_string(), "17_4");
    }
}
