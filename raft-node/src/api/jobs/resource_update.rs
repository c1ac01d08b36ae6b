//! Updates a pending job's resource request, and the Slurm variables that reflect it.

use std::collections::HashMap;

use proto::v1;
use statemachine::State;
use statemachine::apply::MAX_RANKS_PER_NODE;
use statemachine::command::{NewGpus, RequirementsUpdate};
use statemachine::record::{Body, Job};
use statemachine::spec::JobSpec;
use tonic::Status;

use crate::api::requests::FieldErrors;
use crate::api::spec::{self, MAX_RANK_CORES, MAX_RANK_GPUS};

pub(super) fn read(needs: v1::NewNeeds) -> Result<Box<RequirementsUpdate>, Status> {
    let mut fields = FieldErrors::default();
    let gpus = gpus(&needs, &mut fields);
    let constraint = needs
        .constraint
        .and_then(|text| text.parse().map_err(|what: String| fields.refuse("shape.constraint", what)).ok());
    let read = RequirementsUpdate {
        gpus,
        ranks_per_node: needs
            .ranks_per_node
            .map(|ranks| fields.narrow("shape.ranks_per_node", ranks.max(1), MAX_RANKS_PER_NODE.into())),
        gpu_types: needs.gpu_types.map(|types| types.names.iter().map(|slug| slug.to_ascii_lowercase()).collect()),
        cores_per_rank: needs.cores_per_rank.map(|cores| fields.narrow("shape.cores_per_rank", cores, MAX_RANK_CORES)),
        mem_mib_per_rank: needs.mem_mib_per_rank,
        constraint,
        labels: needs.labels.into_iter().collect(),
        after: needs
            .parents
            .map(|all| all.after.iter().filter_map(|parent| spec::after(parent, &mut fields)).collect()),
    };
    fields.done(Box::new(read))
}

fn gpus(needs: &v1::NewNeeds, fields: &mut FieldErrors) -> Option<NewGpus> {
    const FIELD: &str = "shape.gpus_per_rank";
    let Some(least) = needs.gpus else {
        return needs.gpus_per_node.map(|count| NewGpus::OnEach(fields.narrow(FIELD, count, MAX_RANK_GPUS)));
    };
    if needs.gpus_per_node.is_some() {
        fields.refuse("gpus_per_node", "cannot be combined with gpus");
    }
    let most = if needs.most_gpus == 0 { least } else { needs.most_gpus };
    let doublings = (0u8..16).find(|times| u64::from(least) << times == u64::from(most));
    if doublings.is_none() {
        fields.refuse("most_gpus", format!("{most} is not gpus ({least}) times a power of two"));
    }
    Some(NewGpus::InAll { count: fields.narrow(FIELD, least, u16::MAX.into()), doublings: doublings.unwrap_or(0) })
}

/// A job's environment. Variables in which `sbatch` recorded the resource request are refreshed after an update.
pub(crate) fn variables(state: &State, job: &Job, body: &Body) -> HashMap<String, String> {
    let mut env: HashMap<String, String> = body.env.clone().into_iter().collect();
    env.extend(job.origin().map(|origin| ("ARES_HOME_JOB".to_owned(), super::view::home(origin))));
    let is_changed = job.changed().is_some() || state.array_of(job).is_some_and(|array| array.changed().is_some());
    if is_changed && body.attached.as_ref().is_some_and(|attached| attached.slurm) {
        let types: Vec<&str> = job.spec.shape.gpu_types.iter().map(|id| state.gpu_type_name(*id)).collect();
        renew(&mut env, &job.spec, &types);
    }
    env
}

pub(super) fn renew(env: &mut HashMap<String, String>, spec: &JobSpec, types: &[&str]) {
    let shape = &spec.shape;
    let number = |name: &str| env.get(name).and_then(|value| value.parse::<u64>().ok());
    let (nodes, ranks) = (u64::from(shape.nodes.max(1)), u64::from(shape.ranks_per_node));
    let tasks = number("SLURM_NTASKS_PER_NODE").or(number("SLURM_NTASKS").map(|all| all.div_ceil(nodes)));
    let tasks = tasks.unwrap_or(1).max(1);
    let (cores, mem) = (u64::from(shape.cores_per_rank) * ranks, shape.mem_mib_per_rank.saturating_mul(ranks));
    let gpus = u64::from(shape.gpus_per_node());
    let amounts = [
        ("SLURM_CPUS_PER_TASK", (cores / tasks).max(cores.min(1))),
        ("SLURM_MEM_PER_NODE", mem),
        ("SLURM_MEM_PER_CPU", mem / cores.max(tasks)),
        ("SLURM_GPUS", gpus * nodes),
        ("SLURM_GPUS_PER_NODE", gpus),
        ("SLURM_GPUS_PER_TASK", gpus / tasks),
    ];
    for (name, amount) in amounts {
        let Some(value) = env.get_mut(name) else { continue };
        // Keep a GPU type prefix, as in `a100:2`, if it still applies.
        let kind = value
            .rsplit_once(':')
            .map(|(kind, _)| kind)
            .filter(|kind| types.iter().any(|it| it.eq_ignore_ascii_case(kind)));
        *value = kind.map_or_else(|| amount.to_string(), |kind| format!("{kind}:{amount}"));
        if amount == 0 {
            env.remove(name);
        }
    }
    if let Some(value) = env.get_mut("SLURM_JOB_PARTITION") {
        spec.labels.get("partition").map_or("main", String::as_str).clone_into(value);
    }
}
