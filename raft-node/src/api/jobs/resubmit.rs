//! Resubmits a job, or some tasks of an array, as a new job with the same spec and environment. The environment may
//! hold secrets, so only the job's own user may do this.

mod checkpoints;
mod lone_task;

use std::collections::HashMap;
use std::future::ready;

use proto::restore::{self, Checkpoints};
use proto::{error, reason, v1};
use statemachine::command::SubmitJob;
use statemachine::record::{Attachments, Body, DefaultValue, Field, Job, Run, TaskOutcome};
use statemachine::spec::AfterKind;
use statemachine::{JobId, State};
use tonic::Status;
use vocabulary::Cause;

use super::history::HistoryReadError;
use super::own_directory;
use super::resource_update::{self, Layout};
use crate::api::errors::with_cause;
use crate::api::{Api, enum_names, spec};
use crate::files::versions::view::displayed_path;

/// Most ranges of indexes in a reply.
const MAX_RANGES: usize = 100_000;

pub(super) struct Resubmission {
    pub submit: SubmitJob,
    /// What the new job resumes from.
    pub checkpoints: Checkpoints,
}

impl Api {
    /// Builds the submission that repeats one of this user's jobs.
    pub(super) async fn resubmission(
        &self,
        request: &v1::ResubmitJobRequest,
        user: &str,
    ) -> Result<Resubmission, Status> {
        // Require the leader, since a follower may not know the job yet.
        self.context()?;
        if request.resume && request.afresh {
            return Err(error::invalid_fields(&[("resume".to_owned(), "cannot be combined with afresh".to_owned())]));
        }
        let state = self.state_now();
        let id = JobId(request.job_id);
        let Some(task) = self.read_with_repair(|| ready(self.task_position(&state, id))).await? else {
            return self.repeat_job(state, request, user).await;
        };
        let ranges = spec::ranges(&[(task.index, task.index)]);
        let of_array = v1::ResubmitJobRequest { job_id: task.array.0, ranges, ..request.clone() };
        let mut resubmission = self.repeat_job(state.clone(), &of_array, user).await?;
        if state.is_at_latest_level() {
            let (_, old_body) = self.read_with_repair(|| ready(self.records(&state, task.array))).await?;
            lone_task::detach(&state, &mut resubmission.submit, id, task.index, &old_body);
        }
        Ok(resubmission)
    }

    /// Repeats a job that is no task of an array.
    async fn repeat_job(
        &self,
        mut state: State,
        request: &v1::ResubmitJobRequest,
        user: &str,
    ) -> Result<Resubmission, Status> {
        let id = JobId(request.job_id);
        let (job, mut body) = self.read_with_repair(|| ready(self.records(&state, id))).await?;
        body.env = resource_update::variables(&state, &job, &body).into_iter().collect();
        let owner = state.user_name(job.user);
        if owner != user {
            let what =
                format!("job {id} is {owner}'s: {user} cannot reuse its environment variables, which may be secrets");
            return Err(error::refusal(reason::NOT_OWNER, what));
        }
        if body.input {
            let what = format!("job {id} read piped input: run the original pipeline again");
            return Err(error::refusal(reason::CONFLICT, what));
        }
        if body.terminal {
            let what = format!("job {id} had a terminal: start it again with ares run --pty");
            return Err(error::refusal(reason::CONFLICT, what));
        }
        let inherited = body.env.remove(restore::VARIABLE).map(|list| restore::read(&list)).unwrap_or_default();
        let old_body = body.clone();
        let mut submit = match request.job.as_deref() {
            Some(new) if request.is_new_job => self.successor(user, id, &job, new.clone(), request)?,
            _ => repetition(&state, id, &job, body, request)?,
        };
        lone_task::inherit(&job, &old_body, &mut submit);
        self.redirect_inputs(&state, &mut submit, &request.after).await?;
        let new_body = request.job.as_ref().and_then(|job| job.body.as_ref());
        let names_checkpoint = new_body.is_some_and(|body| body.env.contains_key("ARES_RESTORE_FROM"));
        if request.afresh || names_checkpoint {
            return Ok(Resubmission { submit, checkpoints: Checkpoints::new() });
        }
        let indexes = submit.spec.array().map(|array| array.ranges.clone()).unwrap_or_default();
        // Nobody asked for the directory of a finished run, and running again in it would append to its results.
        let skips_successes = submit.body.persists_by_default && !request.resume;
        let mut original = checkpoints::OriginalJob { id, job, indexes, inherited, managed: Checkpoints::new() };
        let changed_part = if request.resume { None } else { changed_work(&old_body, &submit.body, new_body) };
        if old_body.persists_by_default && changed_part.is_none() {
            state = self.capture_brief_jobs(state, &original, request.resume).await?;
        }
        let is_rerun = |index: &u32| submit.spec.array().is_none_or(|array| array.nth_of(*index).is_some());
        let mut managed = Checkpoints::new();
        let mut has_directory = false;
        let mut has_recorded = false;
        let sets = state.resumable_checkpoints(submit.spec.again_of(), skips_successes);
        for set in sets.filter(|set| is_rerun(&set.task.1)) {
            let Some(newest) = set.pending_exit().or(set.saved().next()) else { continue };
            let index = submit.spec.lone_task().map_or(set.task.1, |lone| lone.index);
            managed.insert(index, displayed_path(set, newest));
            has_directory |= set.versions.iter().any(|version| version.persist.is_some());
            has_recorded |= !newest.path.is_empty();
        }
        // Fixing a job and running it again needs no option, if nobody said that its files are state to continue from.
        if old_body.persists_by_default && changed_part.is_some() && !has_recorded {
            managed.clear();
        }
        if !managed.is_empty() && submit.body.run.is_some() {
            match old_body.run_of(id, &original.job) {
                Some(run) => submit.body.run = Some(Run { skips_successes, ..run }),
                // Its checkpoints may have the path that it was given before runs had names.
                None if old_body.mounts_work => {
                    submit.body.run = None;
                    submit.body.mounts_work = true;
                }
                None => {}
            }
        }
        original.managed = managed.clone();
        let mut found = self.checkpoints(state, original).await?;
        if !found.is_empty() {
            submit.body.env.insert(restore::VARIABLE.to_owned(), checkpoints::encode_list(&found)?);
        }
        if !managed.is_empty() {
            // This also makes `apply` pass the checkpoint versions on.
            submit.spec.shape.node_selector.get_or_insert_default().checkpoints = true;
            submit.spec.shape.node_selector.get_or_insert_default().persist |= has_directory;
            found = managed.into_iter().chain(found).collect();
        }
        if found.is_empty() {
            if request.resume {
                let what = format!("job {id} has no checkpoint or persistent directory to resume from: omit --resume");
                return Err(error::refusal(reason::CONFLICT, what));
            }
            return Ok(Resubmission { submit, checkpoints: found });
        }
        // Saved settings, such as a learning rate, would override the new ones, and a finished run would pass for this one.
        if let Some(part) = changed_part {
            let what = format!(
                "job {id} has saved state, and the new job differs in its {part}: \
                 add --resume to continue from that state, or --afresh to start without it"
            );
            return Err(with_cause(reason::CONFLICT, Cause::WorkChanged, &what));
        }
        // The state continues with the software that wrote it, wherever the tag points by now.
        if submit.body.container.image == old_body.container.image {
            submit.body.image_pin = old_body.image_pin;
        }
        Ok(Resubmission { submit, checkpoints: found })
    }

    /// The submission of `new` in place of the old job, or of some of its tasks.
    fn successor(
        &self,
        user: &str,
        id: JobId,
        old: &Job,
        mut new: v1::JobSpec,
        request: &v1::ResubmitJobRequest,
    ) -> Result<SubmitJob, Status> {
        let throttle = new.array.take().map_or(0, |array| array.throttle);
        new.array = old.spec.array().map(|array| v1::Array { ranges: spec::ranges(&array.ranges), throttle });
        apply_request(&mut new, id, request)?;
        let mut submit = self.new_job(user, new)?;
        submit.spec.terms.get_or_insert_default().again_of = id;
        Ok(submit)
    }

    /// A job with its command and variables, from memory or history.
    pub(crate) fn records(&self, state: &State, id: JobId) -> Result<(Job, Body), HistoryReadError> {
        if let Some(job) = state.jobs.get(&id) {
            return Ok((job.value.clone(), state.body(id).cloned().unwrap_or_default()));
        }
        let image = self.image()?;
        match image.history(state, id)? {
            Some(row) => Ok((row.job.value.clone(), image.body_of(state, &row)?)),
            None => Err(error::refusal(reason::NOT_FOUND, format!("there is no job {id}")).into()),
        }
    }

    /// The tasks of an array that ended in one of these ways.
    pub(crate) async fn tasks(&self, request: v1::ListTasksRequest) -> Result<v1::ListTasksReply, Status> {
        let (state, id) = (self.read(request.read).await?, JobId(request.array_job_id));
        let (job, _) = self.read_with_repair(|| ready(self.records(&state, id))).await?;
        let is_wanted =
            |outcome: &TaskOutcome| request.outcomes.iter().any(|name| name == enum_names::outcome(*outcome));
        let wanted: Vec<TaskOutcome> = TaskOutcome::ALL.into_iter().filter(is_wanted).collect();
        let sweep = if request.with_reruns { self.sweep(&state, id).await? } else { None };
        // An array may have millions of tasks.
        let find = move || match sweep {
            Some(sweep) => sweep.ended(&wanted),
            None => spec::ranges(&state.tasks_that_ended(id, &job, &wanted)),
        };
        let found = tokio::task::spawn_blocking(find).await;
        let mut ranges = found.map_err(|_| Status::internal("the search for tasks was interrupted"))?;
        let more = ranges.len() > MAX_RANGES;
        ranges.truncate(MAX_RANGES);
        Ok(v1::ListTasksReply { ranges, more })
    }
}

/// The submission that repeats the old job, with the request's changes.
fn repetition(
    state: &State,
    id: JobId,
    job: &Job,
    body: Body,
    request: &v1::ResubmitJobRequest,
) -> Result<SubmitJob, Status> {
    let shown = spec::shown(state, job, Some(&body));
    let names_persist = own_directory::names_persist(request.job.as_deref().unwrap_or(&shown));
    let mut submit = submission(shown, job, (id, body), request, state.is_at_latest_level())?;
    let keeps_limit = submit.spec.limit_ms == job.spec.limit_ms;
    let wants_no_limit = if keeps_limit { job.spec.wants_no_limit() } else { submit.spec.limit_ms == 0 };
    submit.spec.set_wants_no_limit(wants_no_limit && state.is_at_latest_level());
    reopen_defaults(state, job, &mut submit);
    submit.job_defaults = job.given_defaults().iter().map(|given| given.value.clone()).collect();
    submit.job_defaults.retain(|value| !matches!(value.field(), Field::Partition | Field::Class));
    if state.is_at_latest_level() {
        own_directory::begin_run(&mut submit, names_persist);
    }
    Ok(submit)
}

/// Gives `wanted`, which has all tasks of job `id`, the request's dependencies, limits and tasks.
fn apply_request(wanted: &mut v1::JobSpec, id: JobId, request: &v1::ResubmitJobRequest) -> Result<(), Status> {
    wanted.after.extend_from_slice(&request.after);
    wanted.limit_ms = request.limit_ms.unwrap_or(wanted.limit_ms);
    if let Some(mem_mib) = request.mem_mib_per_rank {
        wanted.shape.get_or_insert_default().mem_mib_per_rank = mem_mib;
    }
    if request.ranges.is_empty() {
        return Ok(());
    }
    let Some(array) = &mut wanted.array else {
        return Err(error::refusal(
            reason::CONFLICT,
            format!("job {id} is not an array: it has no tasks to choose from"),
        ));
    };
    let is_part =
        |range: &v1::IndexRange| array.ranges.iter().any(|own| own.first <= range.first && range.last <= own.last);
    if let Some(range) = request.ranges.iter().find(|range| !is_part(range)) {
        let what = format!("array {id} has no tasks {}-{}", range.first, range.last);
        return Err(error::refusal(reason::NOT_FOUND, what));
    }
    array.ranges.clone_from(&request.ranges);
    Ok(())
}

/// Empties the fields that rules gave the old job and that the resubmission leaves as they were, so that the present
/// rules give them anew. Where none does any more, the old values serve as `job_defaults`.
fn reopen_defaults(state: &State, old: &Job, submit: &mut SubmitJob) {
    for given in old.given_defaults() {
        match &given.value {
            DefaultValue::Partition(_) if submit.spec.partitions() == old.spec.partitions() => {
                submit.spec.set_partitions(Vec::new());
            }
            DefaultValue::Class(name) if submit.priority_class == *name => submit.priority_class.clear(),
            DefaultValue::GpuTypes(_) if submit.gpu_types == state.requested_gpu_types(&old.spec.shape) => {
                submit.gpu_types.clear();
            }
            DefaultValue::TimeLimitMs(ms) if submit.spec.limit_ms == *ms => submit.spec.limit_ms = 0,
            DefaultValue::CoresPerRank(cores) if u64::from(submit.spec.shape.cores_per_rank) == *cores => {
                submit.spec.shape.cores_per_rank = 0
            }
            DefaultValue::MemMibPerRank(mib) if submit.spec.shape.mem_mib_per_rank == *mib => {
                submit.spec.shape.mem_mib_per_rank = 0
            }
            _ => {}
        }
    }
}

/// Names a part of what the job computes that a resubmission changes, if there is one. `given` has only the variables
/// that the user has set, not those that follow the resources.
fn changed_work(old: &Body, new: &Body, given: Option<&v1::Body>) -> Option<&'static str> {
    // The patterns are exhaustive, so that a new field needs a decision.
    #[rustfmt::skip]
    let Body {
        argv, env, cwd, container, attached, upload, inputs, persist, parent,
        // These say how it is started, watched and stopped.
        cwd_inode: _, input: _, gpu_indexes: _, no_rank_variables: _, auto_rank_variables: _, terminal: _, warning: _,
        signal_scope: _, batch_signal: _, progress: _, ready: _, mounts_work: _, image_pin: _, run: _,
        persists_by_default: _,
    } = old;
    #[rustfmt::skip]
    let Attachments {
        script, items, json_items,
        stdout: _, stderr: _, appends: _, known_as: _, once: _, slurm: _, mail: _,
    } = attached.as_deref().cloned().unwrap_or_default();
    let new_attached = new.attached.as_deref().cloned().unwrap_or_default();
    let sets_variable = given.iter().flat_map(|body| &body.env).any(|(name, value)| env.get(name) != Some(value));
    let old_upload = upload.as_ref().map(|upload| (&upload.digest, &upload.directory));
    let new_upload = new.upload.as_ref().map(|upload| (&upload.digest, &upload.directory));
    let parts = [
        ("command", *argv != new.argv),
        ("script", script != new_attached.script),
        ("items", items != new_attached.items || json_items != new_attached.json_items),
        ("image", container.image != new.container.image),
        ("variables", sets_variable || container.env != new.container.env),
        ("mounts", container.mounts != new.container.mounts),
        ("upload", old_upload != new_upload),
        ("inputs", *inputs != new.inputs),
        ("working directory", *cwd != new.cwd || *parent != new.parent || container.workdir != new.container.workdir),
        ("persistent directory", *persist != new.persist && !(persist.is_empty() && new.persists_by_default)),
    ];
    parts.into_iter().find(|(_, differs)| *differs).map(|(part, _)| part)
}

/// Builds the new submission from `wanted`, the old job's spec as clients see it.
fn submission(
    mut wanted: v1::JobSpec,
    job: &Job,
    (id, body): (JobId, Body),
    request: &v1::ResubmitJobRequest,
    pins_images: bool,
) -> Result<SubmitJob, Status> {
    // The hold, times and dependencies applied only to the first run.
    (wanted.hold, wanted.begin_unix_ms, wanted.deadline_unix_ms) = (false, 0, 0);
    let is_server = |after: &v1::After| after.kind == AfterKind::Ready.name();
    let servers: Vec<v1::After> = std::mem::take(&mut wanted.after).into_iter().filter(is_server).collect();
    // Clients are shown only the names of variables.
    let shown = wanted.body.get_or_insert_default();
    shown.env.clear();
    shown.container_env.clear();
    if let Some(changed) = request.job.as_deref() {
        wanted = v1::JobSpec { array: wanted.array, ..changed.clone() };
    }
    apply_request(&mut wanted, id, request)?;
    // A client is useless without a server.
    if !wanted.after.iter().any(is_server) {
        wanted.after.extend(servers);
    }
    // Without these, the inputs would demand a success that never comes.
    let inputs = wanted.body.iter().flat_map(|body| &body.inputs);
    let awaited: Vec<u64> = inputs.map(|input| input.task.map_or(input.job_id, |task| task.awaited_job_id)).collect();
    for after in job.spec.failures_accepted(&body.inputs).filter(|after| awaited.contains(&after.job.0)) {
        if wanted.after.iter().all(|other| other.job_id != after.job.0) {
            wanted.after.push(v1::After {
                kind: after.kind.name().to_owned(),
                job_id: after.job.0,
                ..Default::default()
            });
        }
    }
    if !wanted.priority_class.is_empty() {
        wanted.priority = 0;
    }
    let mut submit = spec::submit(wanted, pins_images)?;
    if request.job.is_some() {
        // As in an update, a new total of GPUs stays on the script's node.
        if resource_update::is_for_one_node(&body) && job.spec.shape.nodes == 1 {
            submit.spec.shape.nodes = submit.spec.shape.nodes.max(1);
        }
        resource_update::check_resize(id, &body, Layout::of(&job.spec), Layout::of(&submit.spec))?;
    }
    let mut env: HashMap<_, _> = body.env.into_iter().collect();
    if request.job.is_some() && body.attached.is_some_and(|attached| attached.slurm) {
        let types: Vec<&str> = submit.gpu_types.iter().map(String::as_str).collect();
        resource_update::renew(&mut env, &submit.spec, &types);
    }
    if !submit.body.container.image.is_empty() {
        for (name, old_value) in body.container.env {
            // It overrides the plain variables, so it must follow a new value among those.
            let value = submit.body.env.get(&name).cloned().unwrap_or(old_value);
            submit.body.container.env.entry(name).or_insert(value);
        }
    }
    submit.body.env = env.into_iter().chain(submit.body.env).collect();
    submit.spec.terms.get_or_insert_default().again_of = id;
    Ok(submit)
}

#[cfg(test)]
mod tests {
    use statemachine::record::Holds;
    use statemachine::{QueueId, TenantId, UserId};

    use super::*;

    /// Resubmits job 17.
    fn again(wanted: &v1::JobSpec, request: v1::ResubmitJobRequest) -> Result<SubmitJob, Status> {
        let first = spec::submit(wanted.clone(), true).expect("valid fields");
        let job = Job {
            spec: first.spec,
            tenant: TenantId(0),
            user: UserId(1),
            queue: QueueId(0),
            request: None,
            submitted_clock_ms: 0,
            submitted_wall_ms: 0,
            seq: 0,
            holds: Holds::default(),
            rare: None,
            ended: None,
            unmet: 0,
        };
        submission(wanted.clone(), &job, (JobId(17), first.body), &request, true)
    }

    fn ranges(ranges: &[(u32, u32)]) -> Vec<v1::IndexRange> {
        spec::ranges(ranges)
    }

    #[test]
    fn a_resubmitted_job_keeps_the_originals_environment_and_refers_to_it() {
        let env = [("SEED".to_owned(), "7".to_owned())].into();
        let body = v1::Body { argv: vec!["train".into()], env, ..Default::default() };
        let wanted = v1::JobSpec {
            body: Some(body),
            array: Some(v1::Array { ranges: ranges(&[(0, 9), (20, 29)]), throttle: 4 }),
            begin_unix_ms: 5,
            hold: true,
            ..Default::default()
        };
        let some = v1::ResubmitJobRequest { ranges: ranges(&[(3, 4), (25, 25)]), ..Default::default() };
        let submit = again(&wanted, v1::ResubmitJobRequest { limit_ms: Some(60_000), ..some }).expect("accepted");
        let array = submit.spec.array().expect("an array");
        assert_eq!((array.ranges.as_slice(), array.throttle), ([(3, 4), (25, 25)].as_slice(), 4));
        assert_eq!((submit.spec.again_of(), submit.spec.limit_ms, submit.hold), (JobId(17), 60_000, false));
        assert_eq!((submit.spec.begin_wall_ms(), submit.body.env["SEED"].as_str()), (0, "7"));

        let others = v1::ResubmitJobRequest { ranges: ranges(&[(8, 12)]), ..Default::default() };
        assert!(again(&wanted, others).is_err_and(|no| no.message().contains("no tasks 8-12")));
    }
}
