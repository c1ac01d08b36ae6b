//! Adds the user's default tenant and the site's job defaults to submissions, whichever client they come from.

use api_model::request::site_defaults::{Key, keys_in, merged};
use proto::{Message, error, reason, v1};
use statemachine::State;
use statemachine::apply::{check_submission, check_submission_fields, request_digest};
use statemachine::command::{Command, SubmitJob};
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
    let mut sample = v1::JobSpec { image: "sample".to_owned(), ..stored_spec(state)? };
    sample.body.get_or_insert_default().argv = vec!["true".to_owned()];
    let shape = sample.shape.get_or_insert_default();
    shape.gpus_per_rank = shape.gpus_per_rank.max(1);
    let submit = spec::submit(sample, state.is_at_latest_level())?;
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
        let submit = spec::submit(merged(job.clone(), site.clone(), keys), state.is_at_latest_level()).ok()?;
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
