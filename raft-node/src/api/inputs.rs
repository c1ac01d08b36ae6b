//! `--input`: validates a job's inputs, and tells agents where to read them and what to keep.

use std::collections::BTreeMap;
use std::future::ready;
use std::path::{Component, Path};

use proto::{error, reason, v1};
use statemachine::auth::redaction::Reader;
use statemachine::command::SubmitJob;
use statemachine::record::{Array, AttemptRow, Body, Job, Parent, Shard, Task};
use statemachine::spec::{InputTask, JobInput};
use statemachine::{JobId, NodeId, State, TaskKey};
use tonic::{Request, Response, Status};
use vocabulary::checkpoint::is_checkpoint_path;
use vocabulary::removal::{EVERYTHING, is_everything, is_removed, normalized};

use super::Api;
use super::jobs::history::HistoryReadError;
use super::requests::FieldErrors;
use crate::auth::authenticate::Person;
use crate::auth::node_certificates::CallingMachine;
use crate::files::inputs::tree_name;
use crate::files::versions::persist::{last_run, stale_input_error};
use crate::files::versions::sync::readable_shards;

const FIELD: &str = "inputs";
pub(super) const MAX_INPUTS: usize = 64;
/// Beside those: the tasks of arrays, each of which counts once for every path.
const MAX_TASK_INPUTS: usize = 2_000;
const MAX_PATH_BYTES: usize = 1_024;
const COPIES_REPORTED_AFTER_MS: u64 = 60_000;

#[tonic::async_trait]
impl v1::inputs_server::Inputs for Api {
    async fn locate(&self, request: Request<v1::LocateInputRequest>) -> Result<Response<v1::LocateInputReply>, Status> {
        let machine = CallingMachine::from_request(&request);
        let v1::LocateInputRequest { job_id, node_id, input, shard } = request.into_inner();
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        let id = JobId(job_id);
        let node = NodeId(node_id);
        let is_target = machine.check(&state, node).is_ok() && self.context()?.inventory().inputs.is_target(node, id);
        let is_placed = is_target || machine.jobs(&state).is_none_or(|placed| placed.contains(&id));
        let Some((reader, input)) = named_input(&state, id, &input.unwrap_or_default()).filter(|_| is_placed) else {
            return Err(error::refusal(reason::NOT_FOUND, format!("the caller runs no job {id} with this input")));
        };
        let (job, _) = self.read_with_repair(|| ready(self.records(&state, input.job))).await?;
        let user = state.user_name(reader.user);
        let as_reader = Reader { name: user, role: state.role_of(user) };
        if self.replica.is_secure() && state.read_right(as_reader, job.tenant, Some((input.job, job.user))).is_none() {
            return Err(error::refusal(reason::NOT_OWNER, format!("{user} may no longer read that job's files")));
        }
        let reply = match input.pin {
            Some(pin) => self.locate_pin(&state, node, pin),
            None => self.locate_results(&state, node, &input, shard).await,
        };
        reply.map(Response::new)
    }

    async fn list_pinned(&self, request: Request<v1::PinnedJobs>) -> Result<Response<v1::PinnedJobs>, Status> {
        self.list_kept_jobs(request.into_inner()).await.map(Response::new)
    }
}

impl Api {
    fn locate_pin(&self, state: &State, node: NodeId, pin: JobId) -> Result<v1::LocateInputReply, Status> {
        let stored = state.checkpoints.get(&pin).and_then(|set| Some((set, set.saved().next()?)));
        let Some((set, version)) = stored else {
            return Err(error::refusal(reason::NOT_FOUND, "the pinned version has expired, or was removed"));
        };
        let may_exist = |shard: &Shard| {
            shard.holders.iter().any(|holder| shard.content.is_sealed() || state.may_all_have_files(&[*holder]))
        };
        if !version.nonempty_shards().all(may_exist) {
            return Err(error::refusal(reason::NOT_FOUND, "the pinned version was lost with its node"));
        }
        let source = |tree, holder| self.tree_source(state, tree, holder, node).ok();
        Ok(v1::LocateInputReply {
            shards: version.shards.len() as u32,
            persisted: readable_shards(state, node, (pin, set, version), &source),
            removed_paths: version.removed.iter().cloned().collect(),
            content_key: format!("{}-{}", version.id.token, version.id.sequence),
            ..Default::default()
        })
    }

    /// The work directory that has this shard of an ended job's results, and the copies that stand in for it.
    async fn locate_results(
        &self,
        state: &State,
        node: NodeId,
        input: &JobInput,
        shard: u32,
    ) -> Result<v1::LocateInputReply, Status> {
        let context = self.context()?;
        let (job, attempt) = self.read_with_repair(|| ready(self.results(state, input.job))).await?;
        let mut removed_paths = Vec::from_iter(state.removed_paths(input.job, &job, attempt.token));
        if is_everything(&removed_paths) {
            return Err(error::refusal(reason::NOT_FOUND, "that job's files were removed"));
        }
        let Some(holder) = attempt.nodes.get(shard as usize) else {
            return Err(error::refusal(reason::NOT_FOUND, "that job did not run in this cluster"));
        };
        let stored = v1::Tree { name: tree_name(attempt.token, &input.path), ..Default::default() };
        let mut holders: Vec<NodeId> = context.inventory().inputs.holders(&stored.name).collect();
        holders.retain(|holder| state.nodes.contains(holder));
        // The agents report their copies to a new leader within this time.
        let may_have_copies = !holders.is_empty() || context.now_ms() < COPIES_REPORTED_AFTER_MS;
        holders.retain(|holder| state.serves_checkpoints(*holder));
        holders.sort_by_key(|holder| *holder != node);
        let copy = |holder| self.tree_source(state, stored.clone(), holder, node);
        let copies = holders.into_iter().map(copy).collect::<Result<_, _>>()?;

        let mut persisted = None;
        if let Some((key, set, version)) = state.final_version(input.job, attempt.token, &input.path)
            && !version.is_in_progress()
        {
            let source = |tree, holder| self.tree_source(state, tree, holder, node).ok();
            persisted = Some(readable_shards(state, node, (key, set, version), &source));
            removed_paths.extend(version.removed.iter().cloned());
        }
        let tree = v1::Tree { token: attempt.token.0, path: input.path.clone(), name: String::new() };
        let source = match self.tree_source(state, tree, *holder, node) {
            _ if persisted.is_some() && !state.serves_checkpoints(*holder) => None,
            Err(_) if may_have_copies => None,
            Err(gone) => {
                let stale = stale_input_error(state, input.job);
                return Err(stale.map_or(gone, |message| error::refusal(reason::NOT_FOUND, message)));
            }
            Ok(source) => Some(source),
        };
        Ok(v1::LocateInputReply {
            source,
            shards: attempt.nodes.len() as u32,
            copies,
            persisted: persisted.unwrap_or_default(),
            removed_paths,
            content_key: attempt.token.to_string(),
        })
    }

    /// Refuses inputs that the submitter could not fetch, and jobs that cannot have results.
    pub(super) async fn check_inputs(&self, person: Option<&Person>, inputs: &[JobInput]) -> Result<(), Status> {
        for JobInput { job: id, path, pin, replaces, .. } in inputs {
            let id = *id;
            let state = self.replica.state();
            let array = state.unstarted_task(id).map(|(array, _)| array);
            let (job, body) = self.read_with_repair(|| ready(self.records(&state, array.unwrap_or(id)))).await?;
            self.check_reader(person, id).await?;
            let mut fields = FieldErrors::default();
            if let Some((first, _)) = job.spec.array().filter(|_| array.is_none()).and_then(|it| it.ranges.first()) {
                fields.refuse(
                    FIELD,
                    format!("job {id} is an array; name at most {MAX_TASK_INPUTS} of its tasks, such as {id}_{first}"),
                );
            } else if let Some(pin) = pin {
                let set =
                    state.checkpoints.get(pin).filter(|set| set.pin.is_some_and(|pin| pin.job == id && !pin.is_final));
                if !set.is_some_and(|set| set.covers(path) && set.saved().next().is_some()) {
                    fields
                        .refuse(FIELD, format!("the pinned version of {id}:{path} has expired; name the input again"));
                }
            } else if !body.cwd.is_empty() && !replaces {
                fields.refuse(FIELD, format!("job {id} runs in {:?}; read its files there", body.cwd));
            } else if state.removals_of(id, &job).next().is_some()
                && let Ok((_, attempt)) = self.results(&state, id)
                && is_removed(&Vec::from_iter(state.removed_paths(id, &job, attempt.token)), normalized(path))
            {
                fields.refuse(FIELD, format!("{path} of job {id} was removed"));
            }
            fields.done(())?;
        }
        Ok(())
    }

    /// Jobs that are resubmitted together read each other's new results. `parents` are the new dependencies.
    pub(super) async fn redirect_inputs(
        &self,
        state: &State,
        submit: &mut SubmitJob,
        parents: &[v1::After],
    ) -> Result<(), Status> {
        if submit.body.inputs.is_empty() || parents.is_empty() {
            return Ok(());
        }
        let mut reruns = Reruns::default();
        for id in parents.iter().map(|parent| JobId(parent.job_id)) {
            let (whole, index) = self.read_with_repair(|| ready(self.array_position(state, id))).await?;
            let (job, _) = self.read_with_repair(|| ready(self.records(state, whole))).await?;
            if job.spec.lone_task().is_some() {
                reruns.lone_tasks.insert(job.spec.again_of(), id);
                continue;
            }
            reruns.jobs.insert((job.spec.again_of(), index), (id, whole));
            if let Some(tasks) = job.spec.array().filter(|_| index.is_none()) {
                reruns.arrays.push((job.spec.again_of(), id, tasks.clone()));
            }
        }
        for input in submit.body.inputs.iter_mut().filter(|input| input.pin.is_none()) {
            let old = input.awaited();
            let position = match input.task {
                Some(task) => (task.array, Some(task.index)),
                None => self.read_with_repair(|| ready(self.array_position(state, old))).await?,
            };
            reruns.redirect(input, position);
            if input.awaited() != old {
                submit.spec.terms.get_or_insert_default().after.retain(|parent| parent.job != old);
            }
        }
        submit.spec.await_inputs(&submit.body.inputs, state.meta.level);
        Ok(())
    }

    /// A task's array and index, or else the job itself.
    pub(super) fn array_position(&self, state: &State, id: JobId) -> Result<(JobId, Option<u32>), HistoryReadError> {
        Ok(self.task_position(state, id)?.map_or((id, None), |task| (task.array, Some(task.index))))
    }

    /// An ended job with the attempt that left its results, from memory or history.
    fn results(&self, state: &State, id: JobId) -> Result<(Job, AttemptRow), HistoryReadError> {
        let (job, _) = self.records(state, id)?;
        match self.task_record(state, id)?.and_then(|task| last_run(&job, &task).cloned()) {
            Some(attempt) => Ok((job, attempt)),
            None => Err(error::refusal(reason::NOT_FOUND, format!("job {id} never ran, and left no files")).into()),
        }
    }

    /// The record of a job's attempts, from memory or history.
    pub(super) fn task_record(&self, state: &State, id: JobId) -> Result<Option<Task>, HistoryReadError> {
        Ok(match state.tasks.get(&TaskKey::only(id)) {
            Some(task) => Some(task.value.clone()),
            None => self.image()?.history(state, id)?.and_then(|row| Some(row.task.as_ref()?.value.clone())),
        })
    }
}

/// The reader's record, and its input that an agent asks for. A partner's job has none, since it names no user of this
/// cluster.
fn named_input<'a>(state: &'a State, id: JobId, asked: &v1::JobInput) -> Option<(&'a Job, JobInput)> {
    let reader = &state.jobs.get(&id)?.value;
    if reader.origin().is_some() {
        return None;
    }
    let inputs = state.body(id)?.inputs_of_task(reader.element().map_or(0, |element| element.index));
    let is_asked = |input: &JobInput| {
        input.job.0 == asked.job_id && input.path == asked.path && input.pin.map_or(0, |pin| pin.0) == asked.pin
    };
    Some((reader, inputs.into_iter().find(is_asked)?))
}

/// The new jobs of a resubmission.
#[derive(Default)]
struct Reruns {
    /// By the old job, or its array and index: the new job, and its array or else itself.
    jobs: BTreeMap<(JobId, Option<u32>), (JobId, JobId)>,
    /// By the old task or lone task: the new lone task.
    lone_tasks: BTreeMap<JobId, JobId>,
    /// The old array, the new one, and the tasks of the new one.
    arrays: Vec<(JobId, JobId, Array)>,
}

impl Reruns {
    /// `position` is that of the input's job, as [`Api::array_position`] returns it.
    fn redirect(&self, input: &mut JobInput, position: (JobId, Option<u32>)) {
        if let Some(&job) = self.lone_tasks.get(&input.job) {
            input.job = job;
            input.task = input.task.map(|task| InputTask { awaited: job, ..task });
            return;
        }
        if let Some(&(job, array)) = self.jobs.get(&position) {
            input.job = job;
            input.task = input.task.map(|task| InputTask { array, awaited: job, ..task });
            return;
        }
        let Some(task) = &mut input.task else { return };
        for (old, new, tasks) in &self.arrays {
            if let Some(nth) = tasks.nth_of(task.index).filter(|_| *old == task.array) {
                input.job = JobId(new.0 + 1 + u64::from(nth));
                (task.array, task.awaited) = (*new, *new);
                return;
            }
        }
        // A task that is not run again keeps its results, but the old array will never succeed.
        if let Some((_, new, _)) = self.arrays.iter().find(|(old, ..)| *old == task.awaited) {
            task.awaited = *new;
        }
    }
}

pub(super) fn from_proto(
    inputs: Vec<v1::JobInput>,
    cwd: &str,
    array: Option<&Array>,
    fields: &mut FieldErrors,
) -> Vec<JobInput> {
    let of_tasks = inputs.iter().filter(|input| input.task.is_some()).count();
    if inputs.len() - of_tasks > MAX_INPUTS {
        fields.refuse(FIELD, format!("{} entries; at most {MAX_INPUTS}", inputs.len() - of_tasks));
        return Vec::new();
    }
    if of_tasks > MAX_TASK_INPUTS {
        fields.refuse(FIELD, format!("{of_tasks} paths in tasks of arrays; at most {MAX_TASK_INPUTS}"));
        return Vec::new();
    }
    if !inputs.is_empty() && !cwd.is_empty() {
        fields.refuse(FIELD, "cannot be combined with a working directory on the node");
    }
    let is_valid = |path: &str| {
        (1..=MAX_PATH_BYTES).contains(&path.len())
            && !path.contains(char::is_control)
            && Path::new(path).components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
    };
    if !inputs.iter().all(|input| is_valid(&input.path)) {
        fields.refuse(FIELD, format!("each path must be relative, without .., and have 1 to {MAX_PATH_BYTES} bytes"));
    }
    if inputs.iter().any(|input| input.read_only && normalized(&input.path) == EVERYTHING) {
        fields.refuse(FIELD, "a read-only input must name a path, since the job's own directory is writable");
    }
    if array.is_none() && inputs.iter().any(|input| input.by_index) {
        fields.refuse(FIELD, "%a needs an array or a sweep");
    }
    inputs.into_iter().map(input_from_proto).collect()
}

fn input_from_proto(input: v1::JobInput) -> JobInput {
    let v1::JobInput { job_id, path, task, pin, read_only, by_index, replaces } = input;
    let task = task.map(|task| InputTask {
        array: JobId(task.array_job_id),
        index: task.index,
        awaited: JobId(task.awaited_job_id),
    });
    let pin = if pin == 0 { None } else { Some(JobId(pin)) };
    JobInput { job: JobId(job_id), path, task, pin, read_only, by_index, replaces }
}

pub(super) fn to_proto(inputs: &[JobInput]) -> Vec<v1::JobInput> {
    inputs.iter().cloned().map(input_to_proto).collect()
}

fn input_to_proto(input: JobInput) -> v1::JobInput {
    let JobInput { job, path, task, pin, read_only, by_index, replaces } = input;
    let task = task.map(|task| v1::InputTask {
        array_job_id: task.array.0,
        index: task.index,
        awaited_job_id: task.awaited.0,
    });
    v1::JobInput { job_id: job.0, path, task, pin: pin.map_or(0, |pin| pin.0), read_only, by_index, replaces }
}

pub(super) fn read_parent(parent: v1::Parent, cwd: &str, fields: &mut FieldErrors) -> Box<Parent> {
    const FIELD: &str = "body.parent";
    let v1::Parent { job_id, root, directory } = parent;
    if !cwd.is_empty() {
        fields.refuse(FIELD, "cannot be combined with a working directory on the node");
    }
    if !root.strip_prefix('/').is_some_and(|rest| rest != EVERYTHING && is_checkpoint_path(rest)) {
        fields.refuse(FIELD, "root must be an absolute path without . or ..");
    }
    if !directory.is_empty() && (directory == EVERYTHING || !is_checkpoint_path(&directory)) {
        fields.refuse(FIELD, "directory must be a relative path without . or ..");
    }
    Box::new(Parent { job: JobId(job_id), root, directory })
}

pub(super) fn parent_to_proto(body: &Body) -> Option<v1::Parent> {
    let Parent { job, root, directory } = body.parent.as_deref().cloned()?;
    Some(v1::Parent { job_id: job.0, root, directory })
}
