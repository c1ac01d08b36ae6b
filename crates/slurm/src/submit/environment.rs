//! The variables that a job gets from its submitter and its site.

use client::submit::slurm_site::{INHERITED, SiteSettings};
use job_runtime::steps::task_setup::{OVERRIDE_PREFIX, is_template};

use super::command_path::{Links, NODE_LINKS};
use crate::options::values::export_items;

/// The GPUs per node that an exclusive job requested. It holds more, but its steps see only that many by default.
pub const REQUESTED_GPUS: &str = "SLURM_REQUESTED_GPUS_PER_NODE";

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
pub fn batch_options(export: Option<&str>, links: Option<&Links>) -> Vec<String> {
    // Applications use this name too, so the submitter's value wins.
    let passes_own = |item: &str| {
        let is_inherited = item == "ENVIRONMENT" || item.eq_ignore_ascii_case("all");
        item.starts_with("ENVIRONMENT=") || is_inherited && std::env::var_os("ENVIRONMENT").is_some()
    };
    let has_own = export_items(export.unwrap_or("ALL")).into_iter().any(passes_own);
    let mut options = Vec::from_iter((!has_own).then(|| "--env=ENVIRONMENT=BATCH".to_owned()));
    let list = export.unwrap_or("ALL");
    if !list.eq_ignore_ascii_case("all") {
        options.push(format!("--env=SLURM_EXPORT_ENV={list}"));
    }
    let exports_path = export_items(list).into_iter().any(|name| name == "PATH" || name.eq_ignore_ascii_case("all"));
    match links {
        // First, since the submitter's PATH may lead to a real Slurm.
        Some(Links::OfNode) => options.push(format!("--env={OVERRIDE_PREFIX}PATH={NODE_LINKS}:${{PATH}}")),
        Some(Links::In(dir)) if !exports_path => options.push(format!("--env={OVERRIDE_PREFIX}PATH=${{PATH}}:{dir}")),
        _ => {}
    }
    options
}
