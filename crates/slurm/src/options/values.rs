//! Option values that jobs and steps share.

use client::values::of_slurm;
use job_runtime::steps::task_setup::RESOURCES;
use rustix::process::getrlimit;

use super::getopt::Line;
use crate::error::SlurmError;

const MAX_NODE_COUNTS: usize = 1 << 16;

/// The acceptable node counts of `--nodes` in ascending order: `2`, `2-4`, `2,4,8` or `2-8:2`. Empty without it.
pub fn node_counts(line: &Line) -> Result<Vec<u32>, SlurmError> {
    let Some(text) = line.value("nodes") else { return Ok(Vec::new()) };
    let number = |text: &str| text.trim().parse::<u16>().ok().filter(|number| *number > 0);
    let range = |text: &str| {
        let (range, step) = text.split_once(':').unwrap_or((text, "1"));
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last, step) = (number(first)?, number(last)?, number(step)?);
        (first <= last).then(|| (first..=last).step_by(step.into()).map(u32::from))
    };
    let ranges: Option<Vec<_>> = text.split(',').map(range).collect();
    let ranges = ranges.ok_or_else(|| SlurmError::new("Invalid numeric value for --nodes."))?;
    let mut counts: Vec<u32> = ranges.into_iter().flatten().take(MAX_NODE_COUNTS + 1).collect();
    if counts.len() > MAX_NODE_COUNTS {
        return Err(SlurmError::new("Too many values for --nodes."));
    }
    counts.sort_unstable();
    Ok(counts)
}

/// The GPU options of a command line.
#[derive(Clone, Copy, Debug)]
pub struct GpuOptions<'a> {
    pub total: Option<u32>,
    pub per_node: Option<u32>,
    pub per_task: Option<u32>,
    pub model: Option<&'a str>,
}

impl<'a> GpuOptions<'a> {
    pub fn parse(line: &'a Line) -> Result<Self, SlurmError> {
        let gres = line.value("gres").unwrap_or_default().rsplit(',').find_map(|resource| {
            match resource.trim_start_matches("gres").trim_start_matches([':', '/']) {
                "gpu" => Some("1"),
                resource => resource.strip_prefix("gpu:"),
            }
        });
        let values = [line.value("gpus"), line.value("gpus-per-node").or(gres), line.value("gpus-per-task")];
        if let Some(list) = values.iter().flatten().find(|value| value.contains(',')) {
            return Err(SlurmError::new(format!("a job cannot request several GPU types: {list}")));
        }
        if let Some(invalid) = values.iter().flatten().find(|value| !has_valid_count(value)) {
            return Err(SlurmError::new(format!("Invalid generic resource (gres) specification: gpu:{invalid}")));
        }
        let model = values.iter().flatten().find_map(|value| gpus(value).0);
        let [total, per_node, per_task] = values.map(|value| value.map(|value| gpus(value).1));
        Ok(Self { total, per_node, per_task, model })
    }
}

/// Whether a request for GPUs is a type alone, or ends with a whole number.
fn has_valid_count(value: &str) -> bool {
    let value = value.split('(').next().unwrap_or_default();
    let last = value.rsplit(':').next().unwrap_or_default();
    last.parse::<u32>().is_ok() || gpus(value).0 == Some(last)
}

/// This process's soft limits that `--propagate` names, in the format of [`job_runtime::steps::task_setup::LIMITS`].
pub fn propagated_limits(names: &str) -> Result<String, SlurmError> {
    let mut limits = Vec::new();
    // Linux does not enforce RSS.
    for name in names.to_ascii_uppercase().split(',').filter(|name| !["NONE", "RSS"].contains(name)) {
        let before = limits.len();
        for (known, resource) in RESOURCES.iter().filter(|(known, _)| ["", "ALL", known].contains(&name)) {
            let soft = getrlimit(*resource).current.map_or_else(|| "unlimited".to_owned(), |soft| soft.to_string());
            limits.push(format!("{known}={soft}"));
        }
        if limits.len() == before {
            return Err(SlurmError::new(format!("--propagate: {name:?} is not a resource limit")));
        }
    }
    Ok(limits.join(","))
}

/// `a100:2`, `gpu:2`, `2(S:0)`: the type, if one is named, and the number.
pub fn gpus(value: &str) -> (Option<&str>, u32) {
    let value = value.split([',', '(']).next().unwrap_or_default();
    let value = value.strip_prefix("gpu:").unwrap_or(value);
    let (kind, count) = match value.rsplit_once(':') {
        Some((kind, count)) => (Some(kind), count),
        None if !value.contains(char::is_alphabetic) => (None, value),
        None => (Some(value), "1"),
    };
    (kind, count.parse().unwrap_or(1))
}

/// Splits a value of `--export` at the commas outside quotes. As in Slurm, the quotes are kept.
pub fn export_items(value: &str) -> Vec<&str> {
    let mut items = Vec::new();
    let mut start = 0;
    let mut quote = None;
    for (at, c) in value.char_indices() {
        match (quote, c) {
            (Some(open), _) if open == c => quote = None,
            (None, '"' | '\'') if value[at + 1..].contains(c) => quote = Some(c),
            (None, ',') => {
                items.push(&value[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    items.push(&value[start..]);
    items
}

/// Whether a time limit is one of the spellings of "no limit", which include zero in any format.
pub fn is_no_limit(text: &str) -> bool {
    ["-1", "UNLIMITED", "INFINITE"].contains(&text.to_ascii_uppercase().as_str())
        || of_slurm(text).is_some_and(|duration| duration == "0h")
}
