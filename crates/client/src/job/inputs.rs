//! `--input JOB:PATH`: results of other jobs.

use api_model::request::{Input, JobInput};
use proto::{Client, v1};

use crate::exit::Failure;
use crate::selectors::JobRef;

fn split(text: &str) -> Result<(JobRef, &str), Failure> {
    let parts = text.split_once(':').filter(|(_, path)| !path.is_empty());
    parts.and_then(|(job, path)| Some((job.parse().ok()?, path))).ok_or_else(|| {
        Failure::usage(format!("--input {text:?} is not JOB:PATH"))
            .advise("for example, 17:model.pt, 17_5:out or last:. for all results; redirect stdin with <FILE")
    })
}

/// `last` and `17_5` get their IDs from [`resolve_ids`].
pub fn parse(text: &str) -> Result<JobInput, Failure> {
    split(text).map(|(job, path)| JobInput { job: job.number(), path: path.to_owned() })
}

pub async fn resolve_ids(client: &Client, given: &[Input<JobInput>], spec: &mut v1::JobSpec) -> Result<(), Failure> {
    for (given, input) in given.iter().zip(spec.body.iter_mut().flat_map(|body| &mut body.inputs)) {
        input.job_id = split(given.text())?.0.resolve(client).await?;
    }
    Ok(())
}

/// For a repeated submission: `last` keeps the meaning that it had for the first one.
pub fn restore_aliases(given: &[Input<JobInput>], first: &v1::JobSpec, spec: &mut v1::JobSpec) {
    let Some((first, body)) = first.body.as_ref().zip(spec.body.as_mut()) else { return };
    for (given, (first, input)) in given.iter().zip(first.inputs.iter().zip(&mut body.inputs)) {
        if given.text().starts_with("last") {
            input.job_id = first.job_id;
        }
    }
}
