//! The variables that a job gets from its submitter and its site.

use std::collections::HashMap;

use client::submit::slurm_options::export_items;
use client::submit::slurm_site::{INHERITED, SiteSettings};
use job_runtime::steps::task_setup::{OVERRIDE_PREFIX, is_template};
use job_runtime::variables::RANK_VARIABLES;

use super::command_path::links_dir;

/// The GPUs per node that an exclusive job requested. It holds more, but its steps see only that many by default.
pub const REQUESTED_GPUS: &str = "SLURM_REQUESTED_GPUS_PER_NODE";
/// Ares sets these in every job. Slurm does not, so the submitter's values win.
const RENDEZVOUS: [&str; 4] = ["MASTER_ADDR", "MASTER_PORT", "NODE_RANK", "JAX_COORDINATOR_ADDRESS"];
/// Settings for srun that users export, as opposed to facts about an enclosing job.
const SRUN_SETTINGS: [&str; 5] =
    ["SLURM_MPI_TYPE", "SLURM_KILL_BAD_EXIT", "SLURM_LABELIO", "SLURM_OVERLAP", "SLURM_WAIT"];

/// The `--env` options for the site's variables. A plain value is a default; a template is expanded on each node.
pub fn site_options(site: &SiteSettings) -> Vec<String> {
    let option = |(name, value): (&String, &String)| match is_template(value) {
        true => format!("--env={OVERRIDE_PREFIX}{name}={value}"),
        false => format!("--env={name}={}", std::env::var(name).as_ref().unwrap_or(value)),
    };
    let settings = (!site.text.is_empty()).then(|| format!("--env={INHERITED}={}", site.text));
    site.env.iter().map(option).chain(settings).collect()
}

/// The `--env` options that only a batch job has. `export`: the value of `--export`.
pub fn batch_options(export: Option<&str>) -> Vec<String> {
    // Applications use this name too, so the submitter's value wins.
    let passes_own = |item: &str| {
        let is_inherited = item == "ENVIRONMENT" || item.eq_ignore_ascii_case("all");
        item.starts_with("ENVIRONMENT=") || is_inherited && std::env::var_os("ENVIRONMENT").is_some()
    };
    let has_own = export_items(export.unwrap_or("ALL")).into_iter().any(passes_own);
    let mut options = Vec::from_iter((!has_own).then(|| "--env=ENVIRONMENT=BATCH".to_owned()));
    if let Some(list) = export.filter(|list| !list.eq_ignore_ascii_case("all")) {
        options.push(format!("--env=SLURM_EXPORT_ENV={list}"));
        if !export_items(list).into_iter().any(|name| name == "PATH" || name.eq_ignore_ascii_case("all")) {
            options.extend(links_dir().map(|dir| format!("--env={OVERRIDE_PREFIX}PATH=${{PATH}}:{dir}")));
        }
    }
    options
}

/// The `--env` options that keep the submitter's rendezvous variables in a job that `ares run` submits.
pub fn rendezvous_options() -> impl Iterator<Item = String> {
    RENDEZVOUS
        .into_iter()
        .filter_map(|name| Some(format!("--env={OVERRIDE_PREFIX}{name}={}", std::env::var(name).ok()?)))
}

/// Drops the variables that describe an enclosing job, and protects the submitter's own from being replaced.
pub fn keep_submitters(env: &mut HashMap<String, String>, options: &[String], is_in_job: bool) {
    let is_explicit = |name: &str| {
        options.iter().filter_map(|word| word.strip_prefix("--env=")?.split_once('=')).any(|(set, _)| set == name)
    };
    let is_in_rank = is_in_job && RANK_VARIABLES.iter().all(|name| env.contains_key(*name));
    let is_in_allocation = is_in_job || env.contains_key("SLURM_JOB_ID");
    env.retain(|name, _| {
        let name = name.as_str();
        let is_outer = is_in_allocation && name.starts_with("SLURM") && !SRUN_SETTINGS.contains(&name)
            || is_in_rank && RANK_VARIABLES.contains(&name)
            || is_in_job && RENDEZVOUS.contains(&name);
        !is_outer || is_explicit(name)
    });
    for name in RENDEZVOUS {
        if let Some(value) = env.remove(name) {
            env.insert(format!("{OVERRIDE_PREFIX}{name}"), value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nested_submission_drops_the_variables_of_the_enclosing_job() {
        let names = ["SLURM_JOB_ID", "SLURM_NTASKS", "MASTER_ADDR", "LR"].into_iter().chain(RANK_VARIABLES);
        let mut env = names.map(|name| (name.to_owned(), "1".to_owned())).collect();
        keep_submitters(&mut env, &["--env=SLURM_NTASKS=1".to_owned()], true);
        let mut left: Vec<String> = env.into_keys().collect();
        left.sort_unstable();
        assert_eq!(left, ["LR", "SLURM_NTASKS"]);
    }
}
