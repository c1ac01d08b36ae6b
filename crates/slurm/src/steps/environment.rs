//! The variables that all tasks of a step share.

use std::collections::{BTreeMap, HashMap};

use client::job_sources::slurm_site::SiteSettings;
use job_runtime::node_defaults::NodeDefaults;
use job_runtime::variables::{RESERVED_VARIABLES, TORCHRUN_SHUTDOWN_TIMEOUT, is_assigned_port};

use crate::error::SlurmError;
use crate::options::getopt::Line;
use crate::options::values::export_items;

/// Kept even with `--export=NONE`, since tasks on other nodes get them from their agents.
const BASE: [&str; 9] =
    ["HOME", "LOGNAME", "PATH", "SHELL", "TMPDIR", "USER", "LANG", "PYTHONUNBUFFERED", TORCHRUN_SHUTDOWN_TIMEOUT];
const KEPT_PREFIXES: [&str; 5] = ["SLURM", "ARES_", "CUDA_", "ROCR_", "HIP_"];
const FROM_OPTIONS: [(&str, &str); 5] = [
    ("SLURM_CPUS_PER_TASK", "cpus-per-task"),
    ("SLURM_DISTRIBUTION", "distribution"),
    ("SLURM_JOB_NAME", "job-name"),
    ("SLURM_MPI_TYPE", "mpi"),
    ("SLURM_NTASKS_PER_NODE", "ntasks-per-node"),
];

/// The exported part of srun's environment, and the variables that describe its options.
pub fn task_environment(line: &Line) -> Result<BTreeMap<String, String>, SlurmError> {
    let mut exported = export_items(line.value("export").unwrap_or("ALL"));
    let mut env: HashMap<String, String> = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    if !exported.iter().any(|name| name.eq_ignore_ascii_case("all")) {
        let site = SiteSettings::load()?;
        env.retain(|name, _| {
            KEPT_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
                || BASE.iter().chain(&RESERVED_VARIABLES).chain(&exported).any(|kept| *kept == name.as_str())
                || is_assigned_port(name)
                || site.env.contains_key(name)
        });
        env = NodeDefaults::current().env.clone().into_iter().chain(env).collect();
    } else if !line.options.iter().skip(line.inherited).any(|option| option.name == "export") {
        // The list is sbatch's, and the script may have changed these variables since.
        exported.retain(|item| item.split_once('=').is_none_or(|(name, _)| !env.contains_key(name)));
    }
    let assigned = exported.iter().filter_map(|word| word.split_once('='));
    let options = FROM_OPTIONS.into_iter().filter_map(|(name, option)| Some((name, line.value(option)?)));
    env.extend(assigned.chain(options).map(|(name, value)| (name.to_owned(), value.to_owned())));
    if let Some(plane) = line.value("distribution").and_then(|text| text.strip_prefix("plane=")) {
        env.insert("SLURM_DISTRIBUTION".to_owned(), "plane".to_owned());
        env.insert("SLURM_DIST_PLANESIZE".to_owned(), plane.to_owned());
    }
    proto::umask::export(&mut env);
    let umask = env.remove(proto::umask::VARIABLE).map(|mask| ("SLURM_UMASK".to_owned(), mask));
    env.extend(umask);
    Ok(env.into_iter().collect())
}
