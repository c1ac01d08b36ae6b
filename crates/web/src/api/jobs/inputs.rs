//! The inputs of a submission: arrays become their tasks, and files that are taken as they are now get their pins.

use std::time::{Duration, Instant};

use api_model::request::{Input, JobInput, job_inputs, pins};
use api_model::sweep::Sweep;
use proto::{error, reason, v1};

use super::fetch;
use crate::extract::Context;
use crate::problem::Problem;
use crate::rpc::{RpcClient, call};

const FIELD: &str = "inputs";
/// How long one request waits for its pins. Proxies and clients give up on a longer silence.
const PIN_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// `reader` is the job that has these inputs.
pub(super) async fn resolve(
    rpc: &RpcClient,
    given: Vec<Input<JobInput>>,
    reader: &v1::JobSpec,
) -> Result<Vec<v1::JobInput>, Problem> {
    let mut resolved = Vec::new();
    for input in given {
        let Input::Value(input) = input else { unreachable!("only the command line has text") };
        job_inputs::check(&input, reader.array.is_some()).map_err(|what| Problem::invalid_field(FIELD, what))?;
        let source = match fetch::job(rpc, input.job).await {
            Ok(source) => source,
            Err(problem) if input.same_index => return Err(problem),
            // The submission itself reports a job that cannot be read.
            Err(_) => v1::Job::default(),
        };
        let indexes = job_inputs::selected_indexes(&input, &source, None, reader);
        match indexes.map_err(|what| Problem::invalid_field(FIELD, what))? {
            Some(indexes) => {
                let succeeded = fetch::ended_tasks(rpc, source.id, &[vocabulary::JobState::Succeeded]).await?.ranges;
                resolved.extend(job_inputs::of_tasks(&Sweep::new(source), &succeeded, &indexes, &input));
            }
            None => resolved.push(input.into()),
        }
    }
    Ok(resolved)
}

/// Gets the pending pins. If a capture takes too long, the refusal tells how to continue it.
pub(crate) async fn pin(cx: &Context, spec: &mut v1::JobSpec, submission_id: &[u8]) -> Result<(), Problem> {
    let began = Instant::now();
    let mut captured = Vec::new();
    for request in pins::requests(spec, submission_id, &cx.user) {
        loop {
            let reply = cx.rpc.change(call!(jobs, pin_files, request)).await?;
            if reply.is_captured {
                captured.push(reply.pin);
                break;
            }
            if began.elapsed() >= PIN_TIMEOUT {
                return Err(still_capturing(cx, &request, submission_id));
            }
        }
    }
    pins::apply(spec, captured);
    Ok(())
}

fn still_capturing(cx: &Context, request: &v1::PinFilesRequest, submission_id: &[u8]) -> Problem {
    let key = if cx.headers.contains_key("idempotency-key") {
        "the same Idempotency-Key".to_owned()
    } else {
        format!("Idempotency-Key: {}", proto::request_text(submission_id))
    };
    let what = format!(
        "{:?} of job {} is still being captured, and nothing was submitted: repeat the request with {key}",
        request.path, request.job_id
    );
    Problem { retry_after: Some(RETRY_DELAY), ..error::refusal(reason::BUSY, what).into() }
}
