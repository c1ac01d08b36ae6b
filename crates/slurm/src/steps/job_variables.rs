//! The Slurm variables of a running job, for the command that salloc runs outside it.

use std::collections::BTreeMap;

use job_runtime::slurm_env::{compress_nodes, variables};
use proto::v1;

/// Variables for the job's own processes, which describe one node or task.
const OF_PROCESS: [&str; 5] =
    ["SLURMD_NODENAME", "SLURM_NODEID", "SLURM_PROCID", "SLURM_LOCALID", "SLURM_CPUS_ON_NODE"];

/// Those that hold for the whole job. `spec` is the submitted one, since the cluster returns no values of variables.
pub fn of_job(job: &v1::Job, spec: &v1::JobSpec) -> BTreeMap<String, String> {
    let peer = |part: &v1::PlacedPart| v1::JobMachine { node: part.node.clone(), cores: part.cores };
    let lease = v1::DesiredLease {
        job_id: job.id,
        job_name: spec.name.clone(),
        nodes: job.parts.len() as u32,
        job_nodes: Some(compress_nodes(&Vec::from_iter(job.parts.iter().map(peer)))),
        ..Default::default()
    };
    let body = spec.body.clone().unwrap_or_default();
    let submitted = body.env.iter().filter(|(name, _)| name.starts_with("SLURM_"));
    let mut env: BTreeMap<String, String> = submitted.map(|(name, value)| (name.clone(), value.clone())).collect();
    let body = v1::JobBody { env: body.env, user: job.user.clone(), no_rank_variables: true, ..Default::default() };
    let derived = variables("", &lease, &body, 0).into_iter().filter(|(name, _)| !OF_PROCESS.contains(name));
    env.extend(derived.map(|(name, value)| (name.to_owned(), value)));
    env
}
