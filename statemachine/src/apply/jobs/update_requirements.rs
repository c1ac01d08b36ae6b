//! The part of UpdateJob that changes what a waiting job needs: GPUs, cores, memory, nodes and parents. The job
//! keeps its id and its place. An array changes for the tasks that have not started.
//!
//! Refuses whatever a submission of the updated job would. Also CONFLICT if the job is running, for new parents of a
//! job that has started before, for an unsatisfiable dependency, and for a cycle; LIMIT if the cycle check would visit
//! too many jobs.

use vocabulary::Cause;

use super::dependencies::{self, Parents};
use super::{ready_dependencies, submit, update_options};
use crate::command::{Code, NewGpus, Rejection, RequirementsUpdate, UpdateJob};
use crate::id::*;
use crate::record::*;
use crate::state::State;

/// What is left to do once all checks have passed.
#[derive(Default)]
pub(super) struct ValidatedUpdate {
    /// Set if the shape is to change.
    pub gpu_types: Option<Vec<String>>,
    /// Set if the parents change.
    parents: Option<Parents>,
}

/// Refuses a job that runs, and an array of which no task is left to start.
pub(super) fn check_waiting(state: &State, id: JobId, job: &Job) -> Result<(), Rejection> {
    if state.tasks.get(&TaskKey::only(id)).is_some_and(|task| matches!(task.value.phase, Phase::Leased { .. })) {
        let detail = format!("job {id} is running: its resources can change only while it waits");
        return Err(Rejection::new(Code::Conflict, detail).with_cause(Cause::JobRunning));
    }
    if job.array().is_some_and(|(array, progress)| progress.left(array) == 0) {
        return Err(Rejection::new(Code::Conflict, format!("all tasks of array {id} have started")));
    }
    Ok(())
}

/// Writes the needs into `spec`, a copy of the job's, and checks it.
pub(super) fn validate(
    state: &State,
    job: &Job,
    update: &UpdateJob,
    spec: &mut JobSpec,
) -> Result<ValidatedUpdate, Rejection> {
    let (id, has_options, unchanged) = (update.job, !update.options.is_empty(), RequirementsUpdate::default());
    let Some(needs) = update.needs.as_deref().or(has_options.then_some(&unchanged)) else {
        return Ok(ValidatedUpdate::default());
    };
    let only_labels = state.meta.level >= 3
        && *needs == (RequirementsUpdate { labels: needs.labels.clone(), ..RequirementsUpdate::default() });
    if !only_labels {
        check_waiting(state, id, job)?;
    }
    for (key, value) in &needs.labels {
        match value.is_empty() {
            true => spec.labels.remove(key),
            false => spec.labels.insert(key.clone(), value.clone()),
        };
    }
    if state.meta.level >= 7 {
        spec.disarm_partition_label();
    } else if needs.constraint.is_some() {
        state.check_partition_tenants(job.tenant, spec)?;
    }
    if let Some(after) = &needs.after {
        spec.terms.get_or_insert_default().after.clone_from(after);
        if let Some(body) = state.bodies.get(&id) {
            spec.await_inputs(&body.inputs, state.meta.level);
        }
    }
    submit::check_options(state, spec)?;
    let mut judged = ValidatedUpdate::default();
    let shapeless =
        RequirementsUpdate { labels: needs.labels.clone(), after: needs.after.clone(), ..unchanged.clone() };
    if has_options || *needs != shapeless {
        let gpu_types = reshape(state, id, needs, spec)?;
        submit::check_needs(state, spec, &gpu_types)?;
        judged.gpu_types = Some(gpu_types);
    }
    if spec.after() != job.spec.after() {
        if update_options::has_begun(job, state.tasks.get(&TaskKey::only(id)).map(|task| &task.value)) {
            let detail = format!("job {id} has begun: its dependencies can change only before its first start");
            return Err(Rejection::new(Code::Conflict, detail));
        }
        judged.parents = Some(dependencies::check_updated_parents(state, id, spec)?);
        ready_dependencies::reset_selector(spec, state.body(id).is_some_and(|body| !body.ready.is_empty()));
    }
    Ok(judged)
}

/// Changes the shape, and takes its types of GPUs out, as in a submission. Returns their names.
fn reshape(state: &State, id: JobId, needs: &RequirementsUpdate, spec: &mut JobSpec) -> Result<Vec<String>, Rejection> {
    let wrong = |detail: String| Err(Rejection::new(Code::InvalidSpec, detail));
    let (nodes, doublings) = (spec.shape.nodes, spec.doublings());
    // A batch script for one node would run on each of several.
    let attached = state.body(id).and_then(|body| body.attached.as_ref());
    let is_for_one = nodes == 1 && attached.is_some_and(|attached| attached.slurm && !attached.once);
    let (nodes, gpus, doublings) = match needs.gpus {
        None => (nodes, spec.shape.gpus_per_node(), doublings),
        Some(NewGpus::InAll { count: 0, .. } | NewGpus::OnEach(0)) => (nodes.max(1), 0, 0),
        Some(NewGpus::InAll { count, doublings }) => (u16::from(is_for_one), count.into(), doublings),
        Some(NewGpus::OnEach(_)) if nodes == 0 => {
            return wrong(format!("job {id} has no fixed node count: specify its total GPUs"));
        }
        Some(NewGpus::OnEach(count)) => (nodes, count.into(), 0),
    };
    let ranks = needs.ranks_per_node.unwrap_or(spec.shape.ranks_per_node);
    let each = gpus.checked_div(ranks.into()).filter(|_| gpus.is_multiple_of(ranks.into()));
    let Some(gpus_per_rank) = each.and_then(|each| u16::try_from(each).ok()) else {
        return wrong(format!(
            "{gpus} GPUs can't be shared evenly by {ranks} processes: change shape.ranks_per_node too"
        ));
    };
    spec.terms.get_or_insert_default().doublings = doublings;
    let shape = &mut spec.shape;
    (shape.nodes, shape.ranks_per_node, shape.gpus_per_rank) = (nodes, ranks, gpus_per_rank);
    shape.cores_per_rank = needs.cores_per_rank.unwrap_or(shape.cores_per_rank);
    shape.mem_mib_per_rank = needs.mem_mib_per_rank.unwrap_or(shape.mem_mib_per_rank);
    if needs.gpus.is_some() && shape.gpu_share().is_some() {
        shape.node_selector.get_or_insert_default().gpu_share = None;
        shape.node_selector.take_if(|machines| machines.is_empty());
    }
    if let Some(constraint) = &needs.constraint {
        shape.node_selector.get_or_insert_default().constraint = constraint.clone();
        shape.node_selector.take_if(|machines| machines.is_empty());
    }
    let former = state.requested_gpu_types(shape);
    shape.set_gpu_types(&[]);
    match &needs.gpu_types {
        Some(types) if gpus == 0 && !types.is_empty() => {
            wrong("shape.gpu_types is set, and the job has no GPUs".into())
        }
        Some(types) => Ok(types.clone()),
        None => Ok(if gpus > 0 { former } else { Vec::new() }),
    }
}

impl ValidatedUpdate {
    /// Fills in what a submission gets when it is stored.
    pub(super) fn complete(&self, state: &mut State, spec: &mut JobSpec) {
        let Some(names) = &self.gpu_types else { return };
        state.resolve_gpu_types(&mut spec.shape, names);
        spec.shape.nodes = state.nodes_for_good(spec);
        spec.shape.host = submit::host_resources(state, &spec.shape);
    }

    /// Lets the job, which has its new spec, wait for its new parents.
    pub(super) fn hold(&self, job: &mut Job, wall_ms: i64) {
        let Some(parents) = self.parents else { return };
        (job.unmet, job.holds.after) = (parents.unmet, parents.unmet != 0);
        // Delays from the previous dependencies no longer apply.
        job.holds.begin &= job.spec.begin_wall_ms() > wall_ms;
        job.rare.get_or_insert_default().delayed_wall_ms = 0;
        job.delay(parents.delayed_wall_ms);
        if let Some(progress) = job.progress_mut() {
            let freed = progress.next_number();
            progress.paced =
                (parents.paced != 0).then_some(DependencyProgress { parents: parents.paced, freed, due: true });
        }
    }
}
