//! Turns a request to update a job into its command.

use api_model::request::update::{self, Field};
use proto::v1;
use statemachine::JobId;
use statemachine::command::{NewOption, NewOrder, SubmitJob, UpdateJob};
use tonic::Status;

use super::{resource_update, slurm_tasks};
use crate::api::requests::FieldErrors;
use crate::api::{Api, spec};

impl Api {
    /// The command is the same when it is built again after it was applied, so that a retry is recognized.
    pub(super) fn job_update(&self, request: v1::UpdateJobRequest) -> Result<UpdateJob, Status> {
        let v1::UpdateJobRequest {
            request_id: _,
            user: _,
            job_id,
            limit_ms,
            limit_change_ms,
            priority,
            priority_class,
            nice,
            array_limit,
            name,
            needs,
            options,
            option_names,
            tasks,
            top,
        } = request;
        let mut update = UpdateJob {
            job: JobId(job_id),
            limit_ms,
            limit_change_ms,
            needs: needs.map(resource_update::read).transpose()?,
            order: NewOrder { priority, class: priority_class, nice: spec::new_nice(nice)? },
            array_limit,
            name,
            top,
            options: read_options(&option_names, options.map(|job| *job).unwrap_or_default())?,
        };
        let resizes = update.needs.as_ref().is_some_and(|needs| needs.gpus.is_some() || needs.ranks_per_node.is_some());
        if resizes || tasks.is_some() || !update.options.is_empty() {
            // Require the leader, since a follower may not know the job yet.
            self.context()?;
            self.replica.with_state(|state| slurm_tasks::resize(state, &mut update, tasks))?;
        }
        Ok(update)
    }
}

/// The named options, with the values that a submission of `job` would have.
fn read_options(names: &[String], mut job: v1::JobSpec) -> Result<Vec<NewOption>, Status> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    // These count here without the fields that a submission needs beside them.
    let body = job.body.get_or_insert_default();
    let mail_user = body.attached.as_ref().map(|attached| attached.mail_user.clone()).unwrap_or_default();
    body.argv = vec!["true".to_owned()];
    job.shape.get_or_insert_default().gpus_per_rank = 1;
    let tenant = job.tenant.clone();

    let SubmitJob { spec, body, .. } = spec::submit(job, true)?;
    let selector = spec.shape.node_selector.clone().unwrap_or_default();
    let mail = body.attached.unwrap_or_default().mail;
    let mut fields = FieldErrors::default();
    if let Some(unknown) = names.iter().find(|name| update::option(name).is_none()) {
        let unknown = statemachine::text::clip(unknown);
        fields.refuse("option_names", format!("{unknown:?} is not an option that a job can change"));
    }
    let mut options = Vec::new();
    for option in update::OPTIONS.iter().filter(|option| names.iter().any(|name| name == option.name)) {
        options.push(match option.field {
            Field::Nodes => NewOption::Nodes(spec.shape.nodes),
            Field::Nodelist => NewOption::Nodelist(selector.only.clone()),
            Field::Exclude => NewOption::Exclude(selector.without.clone()),
            Field::Partition => NewOption::Partitions(spec.partitions().to_vec()),
            Field::WaitForNodes => NewOption::WaitForNodes(spec.waits_for_nodes()),
            Field::Topology => NewOption::Topology(spec.shape.topology),
            Field::MixTypes => NewOption::MixTypes(spec.shape.mix_types),
            Field::MinGpuMem => NewOption::MinGpuMemMib(spec.shape.min_gpu_mem_mib()),
            Field::MinBandwidth => NewOption::MinBandwidthMbps(spec.shape.min_bandwidth_mbps),
            Field::Devices => NewOption::Devices(selector.devices.clone()),
            Field::Tenant => NewOption::Tenant(tenant.clone()),
            Field::Reservation => NewOption::Reservation(spec.reservation().to_owned()),
            Field::Begin => NewOption::BeginWallMs(spec.begin_wall_ms()),
            Field::Deadline => NewOption::DeadlineWallMs(spec.deadline_wall_ms()),
            Field::KillGrace => NewOption::KillGraceMs(spec.kill_grace_ms),
            Field::CheckpointSignal => NewOption::CheckpointSignal(spec.checkpoint_signal()),
            Field::StallTimeout => NewOption::StallTimeoutMs(spec.stall().timeout_ms),
            Field::StallStartup => NewOption::StallStartupMs(spec.stall().startup_ms),
            Field::NoRequeue => NewOption::NoRequeue(spec.no_requeue()),
            Field::Retries => NewOption::Retries(spec.retry.max),
            Field::RetryInitial => NewOption::RetryInitialMs(spec.retry.initial_ms),
            Field::RetryMultiplier => NewOption::RetryMultMilli(spec.retry.mult_milli),
            Field::RetryMax => NewOption::RetryMaxMs(spec.retry.max_ms),
            Field::RetryOn => NewOption::RetryOnExit(spec.retry.on_exit.to_vec()),
            Field::MailType => NewOption::MailTypes(mail.types.clone()),
            Field::MailUser => NewOption::MailUser(mail_user.clone()),
        });
    }
    if options.contains(&NewOption::Tenant(String::new())) {
        fields.refuse("tenant", "empty; name the job's new tenant");
    }
    if options.contains(&NewOption::Nodes(0)) {
        fields.refuse("shape.nodes", "0; give a total of GPUs to leave the number of nodes open");
    }
    fields.done(options)
}
