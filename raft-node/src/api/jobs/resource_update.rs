//! Updates a pending job's resource request, and the Slurm variables that reflect it.

use std::collections::HashMap;

use proto::{error, reason, v1};
use statemachine::apply::MAX_RANKS_PER_NODE;
use statemachine::command::{NewGpus, RequirementsUpdate};
use statemachine::record::{Body, Job};
use statemachine::spec::{HostResources, JobSpec};
use statemachine::{JobId, State};
use tonic::Status;

use super::slurm_tasks;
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

/// How a job is spread over nodes and processes.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Layout {
    /// 0 = open.
    nodes: u16,
    ranks_per_node: u16,
    /// For an open node count, all GPUs.
    gpus_per_node: u32,
}

impl Layout {
    pub(super) fn of(spec: &JobSpec) -> Self {
        let shape = &spec.shape;
        Self { nodes: shape.nodes, ranks_per_node: shape.ranks_per_node, gpus_per_node: shape.gpus_per_node() }
    }

    /// The layout on `nodes` after an update.
    pub(super) fn updated(self, nodes: u16, needs: &RequirementsUpdate, body: &Body) -> Self {
        let (nodes, gpus_per_node) = match needs.gpus {
            None => (nodes, self.gpus_per_node),
            Some(NewGpus::InAll { count, .. }) => (u16::from(is_for_one_node(body)), u32::from(count)),
            Some(NewGpus::OnEach(count)) => (nodes, u32::from(count)),
        };
        Self { nodes, ranks_per_node: needs.ranks_per_node.unwrap_or(self.ranks_per_node), gpus_per_node }
    }
}

/// Whether a Slurm command submitted the job. Its one process starts the tasks, whose number is in its variables.
pub(super) fn is_batch(body: &Body) -> bool {
    body.attached.as_ref().is_some_and(|attached| attached.slurm)
        && body.no_rank_variables
        && body.env.contains_key("SLURM_SUBMIT_HOST")
}

/// Whether the job is a batch script that would run on each node if it had several.
pub(super) fn is_for_one_node(body: &Body) -> bool {
    is_batch(body) && body.attached.as_ref().is_some_and(|attached| !attached.once)
}

/// Refuses a layout in which a batch script would run several times, or its tasks would not get GPUs of their own.
pub(super) fn check_resize(id: JobId, body: &Body, old: Layout, new: Layout) -> Result<(), Status> {
    if !is_batch(body) || old == new {
        return Ok(());
    }
    let number = |name: &str| body.env.get(name).and_then(|value| value.parse::<u32>().ok());
    let per_node = number("SLURM_NTASKS_PER_NODE");
    let tasks = per_node.or(number("SLURM_NTASKS").map(|all| all.div_ceil(u32::from(new.nodes.max(1)))));
    let (tasks, gpus) = (tasks.unwrap_or(1).max(1), new.gpus_per_node);
    let binds_gpus = gpus > 0 && body.env.contains_key("SLURM_GPUS_PER_TASK");
    let (cause, option) = if new.ranks_per_node > old.ranks_per_node {
        ("more ranks per node would not change its number of tasks".to_owned(), "--ntasks-per-node")
    } else if new.nodes > old.nodes.max(1) && is_for_one_node(body) {
        ("its script would run on each node".to_owned(), "--nodes")
    } else if binds_gpus && new.nodes == 0 && per_node.is_some() {
        ("its number of tasks depends on its nodes, which a total of GPUs leaves open".to_owned(), "--nodes")
    } else if binds_gpus && !gpus.is_multiple_of(tasks) {
        (format!("its {tasks} tasks cannot share {gpus} GPU(s) evenly"), "number of tasks")
    } else {
        return Ok(());
    };
    let what = format!("job {id} is a Slurm job, and {cause}: submit it again with sbatch and another {option}");
    Err(error::refusal(reason::CONFLICT, what))
}

/// A job's environment. Variables in which `sbatch` recorded the resource request are refreshed after an update.
pub(crate) fn variables(state: &State, job: &Job, body: &Body) -> HashMap<String, String> {
    let mut env: HashMap<String, String> = body.env.clone().into_iter().collect();
    env.extend(job.origin().map(|origin| ("ARES_HOME_JOB".to_owned(), super::view::name_at_home(origin))));
    if body.attached.as_ref().is_some_and(|attached| attached.slurm) {
        // The site's rules may have chosen these after `sbatch` recorded them.
        if let Some(value) = env.get_mut("SLURM_JOB_PARTITION") {
            *value = job.spec.listed_partitions().join(",");
        }
        if !job.spec.class().is_empty()
            && let Some(value) = env.get_mut("SLURM_JOB_QOS")
        {
            job.spec.class().clone_into(value);
        }
    }
    let is_changed = job.changed().is_some() || state.array_of(job).is_some_and(|array| array.changed().is_some());
    if is_changed && body.attached.as_ref().is_some_and(|attached| attached.slurm) {
        let types: Vec<&str> = job.spec.shape.gpu_types.iter().map(|id| state.gpu_type_name(*id)).collect();
        renew(&mut env, &job.spec, &types);
        if is_batch(body) {
            renew_names(&mut env, state, job);
        }
    }
    env
}

/// Refreshes the variables that name a batch job's account, QOS, reservation and licenses.
fn renew_names(env: &mut HashMap<String, String>, state: &State, job: &Job) {
    let class = job.spec.terms.as_ref().map(|terms| terms.class.as_str()).filter(|class| !class.is_empty());
    let licenses = job.spec.licenses().into_iter().flatten().map(|(name, count)| format!("{name}:{count}"));
    for (name, value) in [
        ("SLURM_JOB_ACCOUNT", state.tenants.get(&job.tenant).map(|tenant| tenant.name.clone()).unwrap_or_default()),
        ("SLURM_JOB_QOS", class.unwrap_or("normal").to_owned()),
        ("SLURM_JOB_RESERVATION", job.spec.reservation().to_owned()),
        ("SLURM_JOB_LICENSES", licenses.collect::<Vec<_>>().join(",")),
    ] {
        match value.is_empty() {
            true => env.remove(name),
            false => env.insert(name.to_owned(), value),
        };
    }
}

pub(super) fn renew(env: &mut HashMap<String, String>, spec: &JobSpec, types: &[&str]) {
    let shape = &spec.shape;
    slurm_tasks::renew(env, spec);
    let (nodes, ranks) = (u64::from(shape.nodes.max(1)), u64::from(shape.ranks_per_node));
    let tasks = u64::from(slurm_tasks::tasks_per_node(env, shape.nodes));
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
    // In an exclusive job that the client rewrote, the shape holds the node's GPUs instead of the requested ones.
    let requested_gpus = (shape.host == HostResources::Whole).then_some(("SLURM_REQUESTED_GPUS_PER_NODE", gpus));
    for (name, amount) in amounts.into_iter().chain(requested_gpus) {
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
}

#[cfg(test)]
mod tests {
    use statemachine::record::Attachments;

    use super::*;

    #[test]
    fn a_batch_job_is_resized_only_if_its_tasks_stay_as_they_are() {
        let layout = |nodes, ranks_per_node, gpus_per_node| Layout { nodes, ranks_per_node, gpus_per_node };
        let batch = |once, names: &[&str]| Body {
            env: names.iter().map(|name| (format!("SLURM_{name}"), "4".to_owned())).collect(),
            attached: Some(Box::new(Attachments { slurm: true, once, ..Default::default() })),
            no_rank_variables: true,
            ..Default::default()
        };
        let allows = |body: &Body, new| check_resize(JobId(1), body, layout(1, 1, 4), new).is_ok();
        let names = ["SUBMIT_HOST", "NTASKS_PER_NODE", "GPUS_PER_TASK"];
        let (bound, unbound, once) = (batch(false, &names), batch(false, &names[..2]), batch(true, &names));
        assert!(allows(&bound, layout(1, 1, 8)) && allows(&bound, layout(1, 1, 0)));
        assert!(!allows(&bound, layout(1, 1, 2)) && !allows(&bound, layout(1, 1, 6)));
        assert!(allows(&unbound, layout(1, 1, 2)) && !allows(&unbound, layout(1, 2, 4)));
        assert!(!allows(&bound, layout(2, 1, 4)) && allows(&once, layout(2, 1, 4)));
        assert!(!allows(&once, layout(0, 1, 16)));
        assert!(allows(&Body::default(), layout(2, 2, 2)));
    }
}
