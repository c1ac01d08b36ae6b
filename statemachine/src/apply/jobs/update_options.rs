//! The part of UpdateJob that gives a waiting job other options of a submission. The job keeps its id and its place. An
//! array changes for the tasks that have not started.
//!
//! Refuses whatever a submission of the updated job by its user would. Also CONFLICT for a partner's job, for an
//! instance of a service, for another tenant after the first start, for the mail of an array's task, and for fewer
//! retries than were used.

use super::submit;
use crate::apply::calendar;
use crate::apply::cluster::{license, tenant};
use crate::command::{Code, NewOption, NewOrder, Rejection, SubmitJob, UpdateJob};
use crate::id::*;
use crate::record::*;
use crate::spec::JobOptions;
use crate::state::State;

/// A job with its new options, before it is stored.
pub(super) struct Draft {
    pub job: Job,
    body: Body,
}

/// Writes the options into a copy of the job. `None` if the update has none.
pub(super) fn draft(state: &State, actor: &str, job: &Job, update: &UpdateJob) -> Result<Option<Draft>, Rejection> {
    if update.options.is_empty() {
        return Ok(None);
    }
    check_changeable(state, job, update)?;
    let mut draft = Draft { job: job.clone(), body: state.body(update.job).cloned().unwrap_or_default() };
    let names_gpus = update.needs.as_ref().is_some_and(|needs| needs.gpus.is_some());
    for option in &update.options {
        draft.set(state, option, names_gpus)?;
    }
    let Job { spec, tenant, user, .. } = &mut draft.job;
    let user = state.user_name(*user);
    tenant::check_member(state, user, *tenant)?;
    if *tenant != job.tenant {
        // The owner of one tenant must not charge a member's job to another.
        tenant::check_member(state, actor, *tenant)?;
        state.record_partition_access(*tenant, spec);
    }
    Ok(Some(draft))
}

fn check_changeable(state: &State, job: &Job, update: &UpdateJob) -> Result<(), Rejection> {
    let id = update.job;
    let conflict = |why: &str| Err(Rejection::new(Code::Conflict, format!("job {id} {why}")));
    if job.origin().is_some() {
        return conflict("is a guest, so only its home cluster can change these options");
    }
    if job.service().is_some() {
        return conflict("is an instance of a service: deploy the service with these options");
    }
    let task = state.tasks.get(&TaskKey::only(id)).map(|task| &task.value);
    let used_retries = task.map_or(0, |task| task.used.retries);
    for option in &update.options {
        match option {
            // A job's history names one tenant, which was charged for all its attempts.
            NewOption::Tenant(name) if has_begun(job, task) && name != state.name_of_tenant(job.tenant) => {
                return conflict("has begun: its tenant can change only before its first start");
            }
            NewOption::MailTypes(_) | NewOption::MailUser(_) if job.element().is_some() => {
                return conflict("is a task: mail is sent for the whole array");
            }
            NewOption::Retries(retries) if *retries < used_retries => {
                return conflict(&format!("has used {used_retries} retries, more than {retries}"));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Whether the job, or a task of this array, has had an attempt.
pub(super) fn has_begun(job: &Job, task: Option<&Task>) -> bool {
    let has_tasks = job.array().is_some_and(|(_, progress)| progress.has_begun());
    has_tasks || job.element().is_some() || task.is_some_and(|task| task.attempt > 0)
}

impl Draft {
    /// `names_gpus`: the update also replaces the job's GPUs.
    fn set(&mut self, state: &State, option: &NewOption, names_gpus: bool) -> Result<(), Rejection> {
        let Self { job, body } = self;
        let JobSpec { shape, retry, kill_grace_ms, terms, .. } = &mut job.spec;
        let (terms, attached) = (terms.get_or_insert_default(), body.attached.get_or_insert_default());
        let selector = shape.node_selector.get_or_insert_default();
        match option.clone() {
            NewOption::Nodes(nodes) => {
                let total = shape.gpus_per_rank;
                if nodes == 0 || shape.nodes == 0 && !names_gpus && !total.is_multiple_of(nodes) {
                    let detail = format!("shape.nodes is {nodes}, which cannot share the job's GPUs evenly");
                    return Err(Rejection::new(Code::InvalidSpec, detail));
                }
                if shape.nodes == 0 {
                    (shape.gpus_per_rank, terms.doublings) = (total / nodes, 0);
                }
                shape.nodes = nodes;
            }
            NewOption::Once => attached.once = true,
            NewOption::Nodelist(names) => selector.only = names,
            NewOption::Exclude(names) => selector.without = names,
            NewOption::Topology(topology) => shape.topology = topology,
            NewOption::MixTypes(mixes) => shape.mix_types = mixes,
            NewOption::MinGpuMemMib(mib) => selector.gpu_memory.min_mib = mib,
            NewOption::MinBandwidthMbps(mbps) => shape.min_bandwidth_mbps = mbps,
            NewOption::Devices(counts) => (selector.devices, terms.licenses) = (counts, Counts::new()),
            NewOption::Tenant(name) => job.tenant = tenant::find(state, &name)?,
            NewOption::Reservation(name) => terms.reservation = name,
            NewOption::BeginWallMs(ms) if ms > state.meta.wall_ms => terms.begin_wall_ms = ms,
            // A job ages from its begin time, so one in the past would move it ahead of the jobs that really waited.
            NewOption::BeginWallMs(_) => terms.begin_wall_ms = terms.begin_wall_ms.min(state.meta.wall_ms),
            NewOption::DeadlineWallMs(ms) => terms.deadline_wall_ms = ms,
            NewOption::KillGraceMs(ms) => *kill_grace_ms = ms,
            NewOption::CheckpointSignal(signal) => terms.checkpoint_signal = signal,
            NewOption::StallTimeoutMs(ms) => {
                terms.stall.timeout_ms = ms;
                selector.activity_reports = terms.stall.has_timeout();
            }
            NewOption::StallStartupMs(ms) => terms.stall.startup_ms = ms,
            NewOption::NoRequeue(fails) => terms.no_requeue = fails,
            NewOption::Retries(retries) => retry.max = retries,
            NewOption::RetryInitialMs(ms) => retry.initial_ms = ms,
            NewOption::RetryMultMilli(milli) => retry.mult_milli = milli,
            NewOption::RetryMaxMs(ms) => retry.max_ms = ms,
            NewOption::RetryOnExit(codes) => retry.on_exit = codes.into(),
            NewOption::MailTypes(types) => attached.mail.types = types,
            NewOption::MailUser(addresses) => attached.mail.to = addresses,
            NewOption::Partitions(names) => terms.partitions = names,
            NewOption::WaitForNodes(waits) => terms.wait_for_nodes = waits,
        }
        job.spec.shape.node_selector.take_if(|selector| selector.is_empty());
        job.spec.terms.take_if(|terms| **terms == JobOptions::default());
        body.attached.take_if(|attached| **attached == Attachments::default());
        Ok(())
    }

    /// The order to set. In another tenant a default class gives way to that tenant's, and a named one is checked again.
    pub(super) fn order(&self, state: &State, former: &Job, requested: &NewOrder) -> NewOrder {
        let mut order = requested.clone();
        if self.job.tenant == former.tenant || order.priority.is_some() || order.class.is_some() {
            return order;
        }
        let priority = former.spec.priority;
        let class = former.spec.class();
        let is_from_rule = former.given_defaults().iter().any(|given| given.value.field() == Field::Class);
        if class.is_empty() || is_from_rule || class == tenant::default_class(state, former.tenant) {
            let is_of_class = state.priorities.get(&class.to_owned()).is_some_and(|it| it.value == priority);
            order.priority = Some(if is_of_class { 0 } else { priority });
        } else {
            order.class = Some(class.to_owned());
        }
        order
    }

    /// Checks the job as a submission. `spec` has all changes, and `gpu_types` are the names taken out of it.
    pub(super) fn check(
        &self,
        state: &State,
        options: &[NewOption],
        spec: &mut JobSpec,
        gpu_types: &[String],
    ) -> Result<(), Rejection> {
        let names_memory = |option: &NewOption| matches!(option, NewOption::MinGpuMemMib(1..));
        if spec.shape.gpus_per_rank == 0 && options.iter().any(names_memory) {
            return Err(Rejection::new(Code::InvalidSpec, "shape.min_gpu_mem_mib is set, and the job has no GPUs"));
        }
        let mut submission = SubmitJob {
            tenant: state.name_of_tenant(self.job.tenant).to_owned(),
            queue: String::new(),
            gpu_types: gpu_types.to_vec(),
            spec: spec.clone(),
            body: self.body.clone(),
            hold: false,
            priority_class: String::new(),
            request_digest: None,
            job_defaults: Vec::new(),
        };
        // A submission has no licenses of its own yet, and a task's items belong to its array.
        submission.spec.terms.iter_mut().for_each(|terms| terms.licenses.clear());
        if self.job.element().is_some() {
            submission.body.attached.iter_mut().for_each(|attached| attached.items.clear());
        }
        state.check_partition_tenants(self.job.tenant, spec)?;
        submit::check_submission_fields(state, &submission)?;
        if options.iter().any(|option| matches!(option, NewOption::Devices(_))) {
            license::split_licenses_from_devices(state, spec)?;
        }
        calendar::check_deadline(state, spec)
    }

    /// Whether anything outside the spec is as before.
    pub(super) fn changes_only_spec(&self, state: &State, id: JobId) -> bool {
        state.jobs.get(&id).is_some_and(|job| job.value.tenant == self.job.tenant) && state.body(id) == Some(&self.body)
    }

    /// Stores what is outside the spec. Must run inside `change_job`, once the job has its new spec.
    pub(super) fn store(self, state: &mut State, id: JobId) {
        let (tenant, wall_ms) = (self.job.tenant, state.meta.wall_ms);
        let former = state.jobs.update(&id, |job| {
            job.value.holds.begin = job.value.not_before_wall_ms() > wall_ms;
            std::mem::replace(&mut job.value.tenant, tenant)
        });
        let body_id = state.body_id(id);
        let bytes = |body: &Body| u64::try_from(body.size()).unwrap_or(u64::MAX);
        let (old_bytes, new_bytes) = (state.body(id).map_or(0, bytes), bytes(&self.body));
        if state.body(id) != Some(&self.body) {
            state.bodies.insert(body_id, self.body);
            state.settle_begin_mail(body_id);
        }
        state.index.body_bytes = state.index.body_bytes.saturating_sub(old_bytes).saturating_add(new_bytes);
        state.tenants.update(&former.unwrap_or(tenant), |former| {
            former.live_jobs = former.live_jobs.saturating_sub(1);
            former.body_bytes = former.body_bytes.saturating_sub(old_bytes);
        });
        state.tenants.update(&tenant, |tenant| {
            tenant.live_jobs = tenant.live_jobs.saturating_add(1);
            tenant.body_bytes = tenant.body_bytes.saturating_add(new_bytes);
        });
    }
}
