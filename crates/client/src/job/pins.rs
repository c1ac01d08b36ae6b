//! Has the cluster capture the files that a job takes as they are now.

use api_model::request::pins;
use proto::{Client, v1};

use crate::connect::user;
use crate::exit::{Failure, NOT_FOUND};
use crate::output::progress::Progress;

/// Waits for as long as that takes, since the files' job may overwrite them once this command has returned.
pub async fn capture(client: &Client, spec: &mut v1::JobSpec, submission_id: &[u8]) -> Result<(), Failure> {
    if !pins::has_pending(spec) {
        return Ok(());
    }
    let mut progress = Progress::new();
    let mut captured = Vec::new();
    for request in pins::requests(spec, submission_id, &user()) {
        loop {
            let reply = client.pin_files(&request).await.map_err(|error| with_advice(error.into(), request.job_id))?;
            if reply.is_captured {
                captured.push(reply.pin);
                break;
            }
            let what = if request.path == "." { "the files" } else { &request.path };
            progress.update(&format!("Saving a version of {what} of job {}", request.job_id));
        }
    }
    pins::apply(spec, captured);
    Ok(())
}

fn with_advice(failure: Failure, job_id: u64) -> Failure {
    if failure.code != NOT_FOUND {
        return failure;
    }
    failure.advise(format!("nothing was submitted; the path starts at the top of job {job_id}'s own directory"))
}
