//! Rewrites options of sbatch, salloc and srun that are another way to write a common one.

use std::collections::HashSet;

use client::array::{self, MAX_RANGES};
use client::job_sources::slurm_site::SiteSettings;
use client::values::node_names;

use super::dependency;
use super::getopt::{Line, ParsedOption, Program};
use crate::error::SlurmError;

const MEMORY_OPTIONS: [&str; 3] = ["mem", "mem-per-cpu", "mem-per-gpu"];

/// Parses a command line into the common spellings, without the options that the site ignores.
pub fn parse(program: &Program, words: Vec<String>) -> Result<Line, SlurmError> {
    let line = normalize(program.read_ignoring(words, &SiteSettings::load()?.ignore_options)?)?;
    if MEMORY_OPTIONS.iter().filter(|name| line.has(name)).count() > 1 {
        return Err(SlurmError::new("--mem, --mem-per-cpu, and --mem-per-gpu are mutually exclusive."));
    }
    Ok(line)
}

/// The same for the options that environment variables set.
pub fn parse_variables(program: &Program, variable: impl Fn(&str) -> Option<String>) -> Result<Line, SlurmError> {
    if variable("SLURM_HOSTFILE").is_some_and(|path| !path.is_empty()) {
        return Err(SlurmError::new(
            "unset SLURM_HOSTFILE: tasks cannot be placed one by one; choose the nodes with --nodefile",
        ));
    }
    let mut line = program.options_from_env(&variable);
    for ignored in SiteSettings::load()?.ignore_options {
        line.remove(ignored.trim_matches(['-', '=']));
    }
    for (name, option) in program.variables.iter().filter(|(name, _)| variable(name).is_some()) {
        if line.has(option) {
            program.check_support(option).map_err(|error| error.with_context(&format!("unset {name}")))?;
        }
    }
    normalize(line).map_err(|error| error.with_context("in the environment"))
}

/// Spells out the nodes of `--nodefile`, `--nodelist` and `--exclude`, each once. A path stands for the names in its file.
pub fn expand_node_lists(mut line: Line) -> Result<Line, SlurmError> {
    for option in line.options.iter_mut().filter(|option| ["nodefile", "nodelist", "exclude"].contains(&option.name)) {
        let flag = format!("--{}", option.name);
        let value = option.value.take().unwrap_or_default();
        let is_file = option.name == "nodefile" || value.contains('/');
        let lists = if is_file { read_host_file(&flag, &value)? } else { vec![value.clone()] };
        let mut names = node_names(&flag, &lists)?;
        let mut seen = HashSet::new();
        names.retain(|name| seen.insert(name.clone()));
        if option.name != "exclude" {
            if is_file && names.is_empty() {
                return Err(SlurmError::new(format!("{flag}: {value} names no node")));
            }
            option.name = "nodelist";
        }
        option.value = Some(names.join(","));
    }
    Ok(line.without_repeats())
}

/// The lists in a file, without comments and counts of tasks such as `n1*4`.
fn read_host_file(flag: &str, path: &str) -> Result<Vec<String>, SlurmError> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| SlurmError::new(format!("{flag}: cannot read {path}: {error}")))?;
    let items = text.lines().filter_map(|line| line.split('#').next()).flat_map(|line| line.split([',', ' ', '\t']));
    let without_count = |item: &str| match item.split_once('*') {
        Some((name, count)) if count.parse::<u32>().is_ok() => name.to_owned(),
        _ => item.to_owned(),
    };
    Ok(items.map(without_count).collect())
}

fn normalize(mut line: Line) -> Result<Line, SlurmError> {
    for option in std::mem::take(&mut line.options) {
        let value = option.value.as_deref().unwrap_or_default();
        let mut push = |name, value: &str| line.options.push(ParsedOption { name, value: Some(value.to_owned()) });
        let unsupported = || SlurmError::new(format!("--{}={value} is not supported", option.name));
        match option.name {
            "tres-bind" => {
                push("gpu-bind", value.trim_start_matches("gres/").strip_prefix("gpu:").ok_or_else(unsupported)?)
            }
            "tres-per-task" => {
                for resource in value.replace('=', ":").split(',') {
                    match resource.trim_start_matches("gres").trim_start_matches(['/', ':']).split_once(':') {
                        Some(("cpu", count)) => push("cpus-per-task", count),
                        Some(("gpu", count)) => push("gpus-per-task", count),
                        _ => return Err(unsupported()),
                    }
                }
            }
            // Ares counts memory in MiB.
            "mem" | "mem-per-cpu" | "mem-per-gpu" | "tmp" => match kibibytes(value) {
                Some(kib) => push(option.name, &format!("{}M", kib.div_ceil(1_024))),
                None => push(option.name, value),
            },
            "dependency" => push("dependency", &dependency::normalize(value)?),
            "array" => push("array", &array_indexes(value)),
            "open-mode" => push("open-mode", &value.to_ascii_lowercase()),
            "output" | "error" | "input" if value.eq_ignore_ascii_case("none") => push(option.name, "/dev/null"),
            "gres" if value.eq_ignore_ascii_case("none") => push("gres", "none"),
            _ => line.options.push(option),
        }
    }
    Ok(line.without_repeats())
}

/// A value of `--array` without brackets, and with overlapping ranges merged. An invalid one stays invalid.
fn array_indexes(value: &str) -> String {
    let (list, throttle) = value.split_at(value.find('%').unwrap_or(value.len()));
    let list = list.strip_prefix('[').and_then(|list| list.strip_suffix(']')).unwrap_or(list);
    let items: Result<Vec<_>, _> = list.split(',').map(|item| array::read(item, MAX_RANGES)).collect();
    match items {
        Ok(items) if array::read(list, MAX_RANGES).is_err() => {
            let mut ranges: Vec<_> = items.into_iter().flat_map(|item| item.ranges).collect();
            ranges.sort_unstable_by_key(|range| range.first);
            array::join(&mut ranges);
            array::all_indexes(&ranges) + throttle
        }
        _ => format!("{list}{throttle}"),
    }
}

/// A size with the suffix K or KB.
fn kibibytes(size: &str) -> Option<u64> {
    size.to_ascii_lowercase().trim_end_matches('b').strip_suffix('k')?.parse().ok()
}
