//! Compound values of a job request, and the parsers that clap calls.

use std::collections::HashMap;

use clap::builder::{PossibleValuesParser, RangedI64ValueParser, TypedValueParser};
use proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::{job_inputs, pins};
use crate::schema::request_conventions;

/// Ten years.
pub(crate) const MAX_DURATION_MS: u64 = 315_360_000_000;

/// A dependency on another job
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Parent", extend("examples" = [{"job": 17, "kind": "afterok"}]), transform = request_conventions)]
pub struct Dependency {
    /// In order: the job succeeded; it ended; it did not succeed; its task with the same index succeeded; it started;
    /// its server is ready
    #[schemars(extend("enum" = Dependency::KINDS))]
    pub kind: String,
    /// The job's ID
    pub job: u64,
    /// For the kind after: the delay after that job starts
    #[serde(default)]
    #[schemars(range(max = MAX_DURATION_MS))]
    pub delay_ms: u64,
}

impl Dependency {
    pub const READY: &str = "ready";
    pub const KINDS: [&str; 6] = ["afterok", "afterany", "afternotok", "aftercorr", "after", Self::READY];
}

impl From<&Dependency> for v1::After {
    fn from(Dependency { kind, job, delay_ms }: &Dependency) -> Self {
        Self { kind: kind.clone(), job_id: *job, delay_ms: *delay_ms }
    }
}

impl From<v1::After> for Dependency {
    fn from(v1::After { kind, job_id, delay_ms }: v1::After) -> Self {
        Self { kind, job: job_id, delay_ms }
    }
}

/// A result of another job
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub struct JobInput {
    /// The ID of a job, an array or an array's task. The files of an array's tasks go to directories named after their indexes
    pub job: u64,
    /// A file or directory, relative to the directories of both jobs. In an array, %a is each task's index
    #[schemars(length(min = 1, max = 1_024))]
    pub path: String,
    /// Take the path as it is now, instead of waiting for the job to succeed
    #[serde(default)]
    pub now: bool,
    /// Store it once on each node, and mount it read-only
    #[serde(default)]
    pub read_only: bool,
    /// Both jobs are arrays, and each task gets only the files of the task with its own index, directly at path
    #[serde(default)]
    pub same_index: bool,
}

impl From<JobInput> for v1::JobInput {
    fn from(JobInput { job, path, now, read_only, same_index }: JobInput) -> Self {
        let pin = if now { pins::PENDING } else { 0 };
        let by_index = same_index || path.contains(job_inputs::INDEX);
        Self { job_id: job, path, task: None, pin, read_only, by_index, replaces: false }
    }
}

/// The job from whose own directory this one is submitted
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub struct ParentJob {
    /// Its ID, as in ARES_JOB_ID
    pub job: u64,
    /// The absolute path of its directory. In the command, script and variables, the new job's own replaces it
    #[schemars(length(min = 1, max = 4_096))]
    pub root: String,
    /// The relative path in which the new job starts; by default the top
    #[serde(default)]
    #[schemars(length(max = 1_024))]
    pub directory: String,
}

impl From<ParentJob> for v1::Parent {
    fn from(ParentJob { job, root, directory }: ParentJob) -> Self {
        Self { job_id: job, root, directory }
    }
}

/// A bind mount of the job's container
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub struct Mount {
    pub source: String,
    pub target: String,
    #[serde(default)]
    pub read_only: bool,
}

impl From<Mount> for v1::Mount {
    fn from(Mount { source, target, read_only }: Mount) -> Self {
        Self { source, target, read_only }
    }
}

/// Formats a mount as `--mount` takes it.
pub fn format_mount(v1::Mount { source, target, read_only }: &v1::Mount) -> String {
    let target = if target == source { String::new() } else { format!(":{target}") };
    format!("{source}{target}{}", if *read_only { ":ro" } else { "" })
}

/// A signal before the time limit
#[derive(Clone, Copy, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub struct Warning {
    #[schemars(range(min = 1, max = 31))]
    pub signal: u32,
    #[schemars(range(min = 1))]
    pub before_ms: u64,
    /// Signal only the first process of rank 0
    #[serde(default)]
    pub batch: bool,
}

impl From<Warning> for v1::Warning {
    fn from(Warning { signal, before_ms, batch: _ }: Warning) -> Self {
        Self { signal, before_ms }
    }
}

/// When a job gets RANK, WORLD_SIZE and related variables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(from = "bool")]
pub enum RankVariables {
    On,
    Off,
    /// Only if it has several ranks.
    Auto,
}

impl From<bool> for RankVariables {
    fn from(is_on: bool) -> Self {
        if is_on { Self::On } else { Self::Off }
    }
}

/// The values of a sweep, one per task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Items {
    /// The file that they were read from, if any.
    pub name: String,
    /// One item per line.
    pub text: String,
    pub count: u32,
    pub are_json: bool,
}

impl Items {
    pub fn last_index(&self) -> Option<u32> {
        self.count.checked_sub(1)
    }
}

/// Keeps the items verbatim when it reads JSON text. A `Value` in between would round long integers.
impl<'de> Deserialize<'de> for Items {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let values = Vec::<Box<RawValue>>::deserialize(deserializer)?;
        let lines: Vec<String> = values.iter().map(Box::as_ref).map(item_line).collect();
        let count = u32::try_from(lines.len()).map_err(serde::de::Error::custom)?;
        Ok(Self { name: String::new(), text: lines.join("\n"), count, are_json: count > 0 })
    }
}

/// A JSON value on one line. Raw line breaks occur only between tokens, never in strings.
pub fn item_line(value: &RawValue) -> String {
    value.get().replace(['\r', '\n'], " ")
}

/// A number of at least `minimum`; the cluster checks the upper limit.
pub(super) fn at_least(minimum: i64) -> RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(minimum..)
}

pub(super) fn rank_variables() -> impl TypedValueParser<Value = RankVariables> {
    PossibleValuesParser::new(["on", "off", "auto"]).map(|text| match text.as_str() {
        "off" => RankVariables::Off,
        "auto" => RankVariables::Auto,
        _ => RankVariables::On,
    })
}

/// Parses a device or license: `fpga:2`, or `fpga` for one.
pub fn parse_device(text: &str) -> Result<(String, u32), String> {
    let (name, count) = text.split_once(':').unwrap_or((text, "1"));
    let count = count.parse().ok().filter(|count| *count > 0 && !name.is_empty());
    let count = count.ok_or_else(|| format!("{text:?} is no TYPE:N; write such as fpga:1"))?;
    Ok((name.to_ascii_lowercase(), count))
}

/// Sums the counts of repeated names.
pub(super) fn device_counts(devices: Vec<(String, u32)>) -> HashMap<String, u32> {
    let mut counts: HashMap<String, u32> = HashMap::new();
    for (name, count) in devices {
        let total = counts.entry(name).or_default();
        *total = total.saturating_add(count);
    }
    counts
}

/// Parses a price into hundredths: `2.5` is 250.
pub fn parse_price(text: &str) -> Result<u32, String> {
    let (whole, part) = text.split_once(['.', ',']).unwrap_or((text, "0"));
    let is_number = |digits: &str| !digits.is_empty() && digits.bytes().all(|digit| digit.is_ascii_digit());
    let digits = (is_number(whole) && is_number(part) && part.len() <= 2).then(|| format!("{whole}{part:0<2}"));
    digits.and_then(|digits| digits.parse().ok()).ok_or_else(|| "a price is a number such as 2 or 2.50".to_owned())
}

/// Formats 250 as `2.50`.
pub fn format_price(hundredths: u32) -> String {
    format!("{}.{:02}", hundredths / 100, hundredths % 100)
}

/// Whether text in place of a directory is a boolean that was quoted by mistake.
pub fn is_boolean_word(text: &str) -> bool {
    text.eq_ignore_ascii_case("true") || text.eq_ignore_ascii_case("false")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_count_defaults_to_one() {
        let read = |texts: &[&str]| texts.iter().copied().map(parse_device).collect::<Result<Vec<_>, _>>();
        let devices = read(&["fpga:2", "solver", "FPGA"]).expect("all are devices");
        assert_eq!(device_counts(devices), HashMap::from([("fpga".to_owned(), 3), ("solver".to_owned(), 1)]));
        for wrong in ["", ":1", "fpga:", "fpga:0", "fpga:a:1", "fpga:-1"] {
            assert_eq!(read(&[wrong]), Err(format!("{wrong:?} is no TYPE:N; write such as fpga:1")));
        }
    }

    #[test]
    fn prices_accept_a_decimal_point_or_comma() {
        let read = ["2", "2.5", "2,50", "0.07", "2.505", "-1", "$2", "", "2.", "99999999999"]
            .map(|text| parse_price(text).ok());
        assert_eq!(read, [Some(200), Some(250), Some(250), Some(7), None, None, None, None, None, None]);
    }
}
