//! What a job that is described in Slurm's terms has beyond the options of Ares.

use std::collections::HashMap;

use job_runtime::steps::task_setup::OVERRIDE_PREFIX;
use proto::v1;

/// Ares sets these in every job. Slurm does not, so the submitter's values win.
const RENDEZVOUS: [&str; 4] = ["MASTER_ADDR", "MASTER_PORT", "NODE_RANK", "JAX_COORDINATOR_ADDRESS"];
/// Settings for srun that users export, as opposed to facts about an enclosing job.
const SRUN_SETTINGS: [&str; 5] =
    ["SLURM_MPI_TYPE", "SLURM_KILL_BAD_EXIT", "SLURM_LABELIO", "SLURM_OVERLAP", "SLURM_WAIT"];

#[derive(Clone, Copy, Debug, Default)]
pub struct SlurmTraits {
    /// `--exclusive`.
    pub whole_nodes: bool,
}

impl SlurmTraits {
    /// Makes the command run once, with Slurm's variables. `given`: the variables that its request sets.
    pub fn apply(self, spec: &mut v1::JobSpec, given: &HashMap<String, String>) {
        let shape = spec.shape.get_or_insert_default();
        shape.whole_nodes = self.whole_nodes;
        let body = spec.body.get_or_insert_default();
        let attached = body.attached.get_or_insert_default();
        attached.slurm = true;
        // Where the cluster chooses the number of nodes, there may be several.
        attached.once = shape.nodes != 1;
        let is_in_job = std::env::var_os("ARES_JOB_ID").is_some();
        keep_submitters(&mut body.env, given, is_in_job);
    }
}

/// Drops the variables that describe an enclosing job, and protects the submitter's own from being replaced.
fn keep_submitters(env: &mut HashMap<String, String>, given: &HashMap<String, String>, is_in_job: bool) {
    let is_in_allocation = is_in_job || env.contains_key("SLURM_JOB_ID");
    env.retain(|name, _| {
        let name = name.as_str();
        let is_outer = is_in_allocation && name.starts_with("SLURM") && !SRUN_SETTINGS.contains(&name)
            || is_in_job && RENDEZVOUS.contains(&name);
        !is_outer || given.contains_key(name)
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
        let names = ["SLURM_JOB_ID", "SLURM_NTASKS", "MASTER_ADDR", "LR"].into_iter();
        let mut env = names.map(|name| (name.to_owned(), "1".to_owned())).collect();
        keep_submitters(&mut env, &[("SLURM_NTASKS".to_owned(), "1".to_owned())].into(), true);
        let mut left: Vec<String> = env.into_keys().collect();
        left.sort_unstable();
        assert_eq!(left, ["LR", "SLURM_NTASKS"]);
    }
}
