//! Adds the user's default tenant and the site's job defaults to submissions, whichever client they come from.

use api_model::request::site_defaults::{Key, keys_in, merged, wants_no_time_limit};
use proto::{Message, error, reason, v1};
use statemachine::State;
use statemachine::apply::{check_submission, check_submission_fields, request_digest};
use statemachine::command::{Command, SubmitJob};
use statemachine::record::DefaultValue;
use tonic::Status;

use super::own_directory;
use crate::api::{Api, errors, spec};

impl Api {
    /// The command for a new job. Resubmitted jobs and partners' jobs keep the defaults that they first got.
    pub(in crate::api) fn new_job(&self, user: &str, mut job: v1::JobSpec) -> Result<SubmitJob, Status> {
        if job.tenant.is_empty() {
            let own = self.replica.with_state(|state| state.default_tenant_of(user).map(str::to_owned));
            job.tenant = own.unwrap_or_default();
        }
        let names_persist = own_directory::names_persist(&job);
        let wants_no_limit = wants_no_time_limit(&job);
        let submit =
            match self.replica.with_state(|state| (!state.meta.job_defaults.flags.is_empty()).then(|| state.clone())) {
                Some(state) => with_defaults(&state, user, job)?,
                None => spec::submit(job, self.replica.with_state(State::is_at_latest_level))?,
            };
        if submit.body.parent.is_some() {
            // A follower may not know the parent yet.
            self.context()?;
        }
        self.replica.with_state(|state| {
            if !state.is_at_latest_level() {
                return Ok(submit);
            }
            let mut submit = own_directory::keep_request_digest(state, submit);
            submit.spec.set_wants_no_limit(wants_no_limit);
            own_directory::inherit_files(state, user, &mut submit)?;
            own_directory::begin_run(&mut submit, names_persist);
            Ok(submit)
        })
    }
}

fn stored_spec(state: &State) -> Result<v1::JobSpec, Status> {
    v1::JobSpec::decode(state.meta.job_defaults.spec.as_slice())
        .map_err(|error| error::refusal(reason::INVALID_SPEC, error.to_string()))
}

/// Refuses defaults that no job could have at the cluster's feature level.
pub(in crate::api) fn validate(api: &Api, state: &State) -> Result<(), Status> {
    if state.meta.job_defaults.flags.is_empty() {
        return Ok(());
    }
    let submit = sample_submission(state)?;
    check_submission_fields(state, &submit).map_err(|rejection| errors::rejected(&rejection))?;
    api.replica.proposer().check(Command::SubmitJob(Box::new(submit))).map_err(|error| errors::not_proposed(api, error))
}

/// Whether the defaults differ in what a job's processes see. Whoever sets those can run code as any user, through a
/// variable such as `BASH_ENV` or a mount over a program.
pub(in crate::api) fn changes_what_jobs_run(before: &State, after: &State) -> Result<bool, Status> {
    const KEYS: [&str; 2] = ["env", "mount"];
    let sample_job = |state: &State| {
        let mut keys = keys_in(&state.meta.job_defaults.flags);
        keys.retain(|key| KEYS.contains(&key.name));
        let job = v1::JobSpec { image: "sample".to_owned(), body: Some(Default::default()), ..Default::default() };
        Ok::<_, Status>(merged(job, stored_spec(state)?, &keys))
    };
    Ok(sample_job(before)? != sample_job(after)?)
}

/// Skips each default that would get the job refused, such as a time limit above its tenant's maximum.
fn with_defaults(state: &State, user: &str, job: v1::JobSpec) -> Result<SubmitJob, Status> {
    let site = stored_spec(state)?;
    let mut keys = keys_in(&state.meta.job_defaults.flags);
    let tenant = if job.tenant.is_empty() { "default" } else { &job.tenant };
    let mut tenants = state.index.tenant_by_name.get(tenant).into_iter().flat_map(|id| state.tenant_chain(*id));
    if tenants.any(|(_, tenant)| tenant.policy.default_limit_ms > 0) {
        keys.retain(|key| key.name != "time-limit");
    }
    let attempt = |keys: &[&Key]| {
        let mut submit = spec::submit(merged(job.clone(), site.clone(), keys), state.is_at_latest_level()).ok()?;
        if state.is_at_latest_level() {
            leave_to_rules(&job, &mut submit);
        }
        check_submission(state, user, &submit).is_ok().then_some(submit)
    };
    let completed = attempt(&keys).or_else(|| {
        let mut kept = Vec::new();
        for key in keys.iter().copied() {
            kept.push(key);
            if attempt(&kept).is_none() {
                kept.pop();
            }
        }
        attempt(&kept)
    });
    let original = spec::submit(job, state.is_at_latest_level());
    let Some(completed) = completed else { return original };
    // A job can be valid only with the defaults: one that names a GPU type, and takes the site's count.
    let request_digest = original.ok().map(|submit| request_digest(state, &Command::SubmitJob(Box::new(submit))));
    Ok(SubmitJob { request_digest, ..completed })
}

/// Takes back the defaults that compete with those of rules, and passes them on for `apply` to decide.
fn leave_to_rules(own: &v1::JobSpec, submit: &mut SubmitJob) {
    let own_shape = own.shape.clone().unwrap_or_default();
    let shape = &mut submit.spec.shape;
    let defaults = &mut submit.job_defaults;
    if own_shape.gpu_types.is_empty() && !submit.gpu_types.is_empty() {
        defaults.push(DefaultValue::GpuTypes(std::mem::take(&mut submit.gpu_types)));
    }
    if own.limit_ms == 0 && submit.spec.limit_ms > 0 {
        defaults.push(DefaultValue::TimeLimitMs(std::mem::take(&mut submit.spec.limit_ms)));
    }
    if own_shape.cores_per_rank == 0 && shape.cores_per_rank > 0 {
        defaults.push(DefaultValue::CoresPerRank(std::mem::take(&mut shape.cores_per_rank).into()));
    }
    if own_shape.mem_mib_per_rank == 0 && shape.mem_mib_per_rank > 0 {
        defaults.push(DefaultValue::MemMibPerRank(std::mem::take(&mut shape.mem_mib_per_rank)));
    }
}

/// The site's job defaults that stand for a rule without conditions.
pub(in crate::api) fn as_rule_defaults(state: &State) -> Result<Vec<DefaultValue>, Status> {
    if state.meta.job_defaults.flags.is_empty() {
        return Ok(Vec::new());
    }
    let mut submit = sample_submission(state)?;
    leave_to_rules(&v1::JobSpec::default(), &mut submit);
    Ok(submit.job_defaults)
}

/// A job that takes all of the site's defaults.
fn sample_submission(state: &State) -> Result<SubmitJob, Status> {
    let mut sample = v1::JobSpec { image: "sample".to_owned(), ..stored_spec(state)? };
    sample.body.get_or_insert_default().argv = vec!["true".to_owned()];
    let shape = sample.shape.get_or_insert_default();
    shape.gpus_per_rank = shape.gpus_per_rank.max(1);
    spec::submit(sample, state.is_at_latest_level())
}
