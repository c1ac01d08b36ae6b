//! Applies the variables of [`job_runtime::steps::task_setup`].

use std::collections::BTreeMap;
use std::path::Path;

use job_runtime::rocm;
use job_runtime::steps::task_setup::{LIMITS, OVERRIDE_PREFIX, RESOURCES, SHARED_GPUS, TMPDIR, UNSET, is_template};
use job_runtime::steps::{DEVICES, gpu_variables};
use proto::v1::StepStart;
use rustix::fs::{Access, Mode, access, mkdir};
use rustix::process::{Rlimit, getrlimit, setrlimit};

/// Removes the rank's variables that a step unsets, and literal overrides of those that it sets. Templates apply anew
/// on each node.
pub fn drop_replaced(env: &mut Vec<(String, String)>, step: &StepStart) {
    let unset = step.env.get(UNSET).map_or("", String::as_str);
    // The shim itself relies on the variables of Ares.
    env.retain(|(name, _)| name.starts_with("ARES_") || !unset.split(',').any(|unset| unset == name));
    env.retain(|(name, value)| {
        is_template(value) || !name.strip_prefix(OVERRIDE_PREFIX).is_some_and(|name| step.env.contains_key(name))
    });
}

/// Call this just before exec, and only with the rights of the job's user.
pub fn apply(env: &mut BTreeMap<String, String>, has_amd_gpus: bool) {
    let devices = if has_amd_gpus { rocm::VISIBLE_DEVICES } else { DEVICES };
    env.remove(UNSET);
    if let Some(positions) = env.remove(SHARED_GPUS) {
        let listed = env.get(devices).map_or("", String::as_str);
        let gpu = |position: &str| listed.split(',').nth(position.parse().ok()?).map(str::to_owned);
        let gpus: Vec<String> = positions.split(',').filter_map(gpu).collect();
        env.extend(gpu_variables(&gpus, has_amd_gpus));
    }
    if let Some(dir) = env.remove(TMPDIR) {
        let _ = mkdir(&dir, Mode::RWXU);
        if Path::new(&dir).is_dir() && access(&dir, Access::WRITE_OK).is_ok() {
            env.insert("TMPDIR".to_owned(), dir);
        }
    }
    if env.contains_key("SLURM_JOB_ID") {
        crate::shim::slurm::add_process_variables(env, devices);
    }
    let overrides: Vec<_> = env
        .iter()
        .filter_map(|(name, value)| Some((name.strip_prefix(OVERRIDE_PREFIX)?.to_owned(), expand(value, env))))
        .collect();
    env.retain(|name, _| !name.starts_with(OVERRIDE_PREFIX));
    env.extend(overrides);
    set_soft_limits(&env.remove(LIMITS).unwrap_or_default());
}

/// An unknown variable stays as written, so that `${TYPO}/data` does not become `/data`.
fn expand(template: &str, env: &BTreeMap<String, String>) -> String {
    let mut pieces = template.split("${");
    let start = pieces.next().unwrap_or_default().to_owned();
    pieces.fold(start, |text, piece| {
        match piece.split_once('}').and_then(|(name, rest)| Some((env.get(name)?, rest))) {
            Some((value, rest)) => text + value.as_str() + rest,
            None => text + "${" + piece,
        }
    })
}

/// The node's hard limits stay, and cap the soft ones.
fn set_soft_limits(limits: &str) {
    for (name, value) in limits.split(',').filter_map(|limit| limit.split_once('=')) {
        let Some(&(_, resource)) = RESOURCES.iter().find(|(known, _)| *known == name) else { continue };
        let maximum = getrlimit(resource).maximum;
        let current = value.parse::<u64>().into_iter().chain(maximum).min();
        let _ = setrlimit(resource, Rlimit { current, maximum });
    }
}
