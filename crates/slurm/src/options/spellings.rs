//! Rewrites options of sbatch, salloc and srun that are another way to write a common one.

use client::submit::slurm_site::SiteSettings;

use super::getopt::{Line, ParsedOption, Program};
use crate::error::SlurmError;

/// Parses a command line into the common spellings, without the options that the site ignores.
pub fn parse(program: &Program, words: Vec<String>) -> Result<Line, SlurmError> {
    let mut line = program.read_ignoring(words, &SiteSettings::load()?.ignore_options)?;
    for option in std::mem::take(&mut line.said) {
        let value = option.value.as_deref().unwrap_or_default();
        let mut push = |name, value: &str| line.said.push(ParsedOption { name, value: Some(value.to_owned()) });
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
            "open-mode" => push("open-mode", &value.to_ascii_lowercase()),
            "output" | "error" | "input" if value.eq_ignore_ascii_case("none") => push(option.name, "/dev/null"),
            "gres" if value.eq_ignore_ascii_case("none") => push("gres", "none"),
            _ => line.said.push(option),
        }
    }
    Ok(line)
}
