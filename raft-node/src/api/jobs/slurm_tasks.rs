//! Changes the number of a job's nodes and tasks.
//!
//! A batch job is one process on each node, with the resources of all its tasks there. So other counts change those
//! resources as `sbatch` would have computed them. Its variables tell which were requested per task, GPU or core.

use std::collections::HashMap;

use job_runtime::slurm_env::TASK_SLOTS;
use proto::error::invalid_fields;
use statemachine::State;
use statemachine::apply::MAX_RANKS_PER_NODE;
use statemachine::command::{NewGpus, NewOption, RequirementsUpdate, UpdateJob};
use statemachine::spec::{JobSpec, Shape};
use tonic::Status;

use super::resource_update::{self, Layout, is_batch};
use crate::api::requests::FieldErrors;
use crate::api::spec::{MAX_RANK_CORES, MAX_RANK_GPUS};

/// The label in which the Slurm commands record a job's tasks.
const TASKS: &str = "tasks";
/// Only an update sets this label. From then on both labels replace the variables of the submission.
const TASKS_PER_NODE: &str = "tasks-per-node";

type Variables = HashMap<String, String>;

fn number(env: &Variables, name: &str) -> Option<u32> {
    env.get(name)?.parse().ok()
}

pub(super) fn tasks_per_node(env: &Variables, nodes: u16) -> u32 {
    let spread = || Some(number(env, "SLURM_NTASKS")?.div_ceil(nodes.max(1).into()));
    number(env, "SLURM_NTASKS_PER_NODE").or_else(spread).unwrap_or(1).max(1)
}

/// Gives the variables the task counts that an update has recorded.
pub(super) fn renew(env: &mut Variables, spec: &JobSpec) {
    let label = |name: &str| spec.labels.get(name)?.parse().ok();
    if let Some((tasks, per_node)) = label(TASKS).zip(label(TASKS_PER_NODE)) {
        set_tasks(env, tasks, per_node);
    }
}

fn set_tasks(env: &mut Variables, tasks: u32, per_node: u32) {
    env.remove(TASK_SLOTS);
    env.extend(["SLURM_NTASKS", "SLURM_NPROCS"].map(|name| (name.to_owned(), tasks.to_string())));
    if let Some(value) = env.get_mut("SLURM_NTASKS_PER_NODE") {
        *value = per_node.to_string();
    }
}

/// Adds to the update what follows from its nodes and `tasks`, and refuses a layout that the job cannot have.
pub(super) fn resize(state: &State, update: &mut UpdateJob, tasks: Option<u32>) -> Result<(), Status> {
    let (Some(job), Some(body)) = (state.jobs.get(&update.job), state.body(update.job)) else { return Ok(()) };
    let (job, shape) = (&job.value, &job.value.spec.shape);
    let refuse = |field: &str, what: String| Err(invalid_fields(&[(field.to_owned(), what)]));
    let new_nodes = update.options.iter().find_map(|it| if let NewOption::Nodes(n) = it { Some(*n) } else { None });
    let nodes = new_nodes.unwrap_or(shape.nodes);
    let has_total = update.needs.as_ref().is_some_and(|needs| matches!(needs.gpus, Some(NewGpus::InAll { .. })));
    if has_total && new_nodes.is_some() {
        return refuse("shape.nodes", "cannot be combined with a total of GPUs; give the GPUs per node".to_owned());
    }
    match tasks {
        Some(_) if nodes == 0 || has_total => return refuse("tasks", "needs a number of nodes".to_owned()),
        Some(tasks) if tasks < nodes.into() => return refuse("tasks", format!("{tasks} is less than {nodes} nodes")),
        Some(tasks) if !is_batch(body) && !tasks.is_multiple_of(nodes.into()) => {
            return refuse("tasks", format!("{tasks} processes cannot be shared evenly by {nodes} nodes"));
        }
        _ => {}
    }
    let mut fields = FieldErrors::default();
    if !is_batch(body) {
        if let Some(tasks) = tasks {
            let ranks = fields.narrow("shape.ranks_per_node", tasks / u32::from(nodes), MAX_RANKS_PER_NODE.into());
            update.needs.get_or_insert_default().ranks_per_node = Some(ranks);
        }
        return fields.done(());
    }

    let (mut body, mut env) = (body.clone(), resource_update::variables(state, job, body));
    if new_nodes.is_some() || tasks.is_some() {
        follow_tasks(&mut env, shape, (nodes, tasks), update.needs.get_or_insert_default(), &mut fields);
    }
    if new_nodes.is_some_and(|nodes| nodes > 1) {
        update.options.push(NewOption::Once);
        body.attached.get_or_insert_default().once = true;
    }
    fields.done(())?;
    body.env = env.into_iter().collect();
    let old = Layout::of(&job.spec);
    let new = update.needs.as_deref().map_or(old, |needs| old.updated(nodes, needs, &body));
    resource_update::check_resize(update.job, &body, old, new)
}

/// Fills in the resources of a node that the update does not name.
fn follow_tasks(
    env: &mut Variables,
    shape: &Shape,
    (nodes, tasks): (u16, Option<u32>),
    needs: &mut RequirementsUpdate,
    fields: &mut FieldErrors,
) {
    let (nodes, before) = (u32::from(nodes), tasks_per_node(env, shape.nodes));
    let by_nodes = number(env, "SLURM_NTASKS_PER_NODE").map(|each| each.saturating_mul(nodes));
    let tasks = tasks.or(by_nodes).or(number(env, "SLURM_NTASKS").map(|all| all.max(nodes)));
    let after = tasks.map_or(1, |tasks| tasks.div_ceil(nodes));
    if let Some(tasks) = tasks {
        needs.labels.extend([(TASKS, tasks), (TASKS_PER_NODE, after)].map(|(name, n)| (name.into(), n.to_string())));
        set_tasks(env, tasks, after);
    }
    let has = |name: &str| env.contains_key(name);
    let scaled = |amount: u32, from: u32, to: u32| (amount / from.max(1)).saturating_mul(to);

    let old_gpus = shape.gpus_per_node();
    let gpus = match needs.gpus {
        Some(NewGpus::OnEach(count)) => count.into(),
        _ if has("SLURM_GPUS_PER_TASK") => scaled(old_gpus, before, after),
        _ if has("SLURM_GPUS") && !has("SLURM_GPUS_PER_NODE") => shape.gpus().div_ceil(nodes),
        _ => old_gpus,
    };
    // A number of GPUs would replace a share of one.
    if shape.gpu_share().is_none() {
        needs.gpus = Some(NewGpus::OnEach(fields.narrow("shape.gpus_per_rank", gpus, MAX_RANK_GPUS)));
    }

    let old_cores = u32::from(shape.cores_per_rank);
    let cores = match needs.cores_per_rank {
        Some(cores) => cores.into(),
        None if has("SLURM_CPUS_PER_TASK") => scaled(old_cores, before, after),
        None if has("SLURM_CPUS_PER_GPU") => scaled(old_cores, old_gpus, gpus),
        // Beside GPUs a job gets their share of the cores, and otherwise at least one for each task.
        None if gpus > 0 => old_cores,
        None if old_cores <= before => after,
        None => old_cores.max(after),
    };
    needs.cores_per_rank = Some(fields.narrow("shape.cores_per_rank", cores, MAX_RANK_CORES));

    let (from, to) = match () {
        () if has("SLURM_MEM_PER_NODE") => (1, 1),
        () if has("SLURM_MEM_PER_GPU") => (old_gpus, gpus),
        () if has("SLURM_MEM_PER_CPU") => (old_cores.max(before), cores.max(after)),
        () => (1, 1),
    };
    let mem_mib = (shape.mem_mib_per_rank / u64::from(from.max(1))).saturating_mul(to.into());
    needs.mem_mib_per_rank.get_or_insert(mem_mib);
}

#[cfg(test)]
mod tests {
    use proto::v1;

    use super::*;

    /// A job on two nodes with 4 GPUs, 8 cores and 800 MiB on each. Returns those amounts, and its tasks, afterwards.
    fn resized(variables: &str, nodes: u16, tasks: Option<u32>) -> (u32, u16, u64, Option<u32>) {
        let pair = |word: &str| word.split_once('=').map(|(name, value)| (format!("SLURM_{name}"), value.to_owned()));
        let mut env: Variables = variables.split_whitespace().filter_map(pair).collect();
        let shape =
            v1::Shape { nodes: 2, gpus_per_rank: 4, cores_per_rank: 8, mem_mib_per_rank: 800, ..Default::default() };
        let body = v1::Body { argv: vec!["true".into()], ..Default::default() };
        let job = v1::JobSpec { shape: Some(shape), body: Some(body), ..Default::default() };
        let mut shape = crate::api::spec::submit(job, true).expect("valid fields").spec.shape;
        let [mut needs, mut repeated] = <[RequirementsUpdate; 2]>::default();
        follow_tasks(&mut env, &shape, (nodes, tasks), &mut needs, &mut FieldErrors::default());
        let Some(NewGpus::OnEach(gpus)) = needs.gpus else { panic!("{needs:?}") };
        (shape.nodes, shape.gpus_per_rank) = (nodes, gpus);
        shape.cores_per_rank = needs.cores_per_rank.expect("cores");
        shape.mem_mib_per_rank = needs.mem_mib_per_rank.expect("memory");
        follow_tasks(&mut env, &shape, (nodes, tasks), &mut repeated, &mut FieldErrors::default());
        assert_eq!(needs, repeated, "a retry must give the same command");
        (shape.gpus_per_node(), shape.cores_per_rank, shape.mem_mib_per_rank, number(&env, "SLURM_NTASKS"))
    }

    #[test]
    fn resources_follow_the_unit_in_which_they_were_requested() {
        let per_task = "NTASKS=8 GPUS_PER_TASK=1 CPUS_PER_TASK=2 MEM_PER_CPU=100";
        assert_eq!(resized(per_task, 4, None), (2, 4, 400, Some(8)));
        assert_eq!(resized(per_task, 2, Some(3)), (2, 4, 400, Some(3)));
        assert_eq!(resized(per_task, 16, None), (1, 2, 200, Some(16)));
        assert_eq!(resized(&format!("{per_task} NTASKS_PER_NODE=4"), 3, None), (4, 8, 800, Some(12)));
        assert_eq!(resized(&format!("{per_task} NTASKS_PER_NODE=4"), 4, Some(8)), (2, 4, 400, Some(8)));
        assert_eq!(resized("GPUS=8 CPUS_PER_GPU=2 MEM_PER_GPU=200", 3, None), (3, 6, 600, None));
        assert_eq!(resized("GPUS_PER_NODE=4 MEM_PER_NODE=800", 1, Some(2)), (4, 8, 800, Some(2)));
    }
}
