//! `ares rm`: deletes a job's files on all nodes.

use std::process::ExitCode;

use proto::v1;
use vocabulary::removal::EVERYTHING;

use crate::connect::{client, runtime, user};
use crate::exit::{CONFLICT, Failure, NOT_FOUND, Outcome};
use crate::global::Global;
use crate::output::{self, Format};
use crate::selectors::JobSelector;

/// Arguments of `ares rm`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// One job by ID, name or `last`; an array; or some of its tasks (17_0-3)
    #[arg(value_name = "JOB")]
    job: JobSelector,
    /// Files or directories, relative to the job's or each task's directory [default: all of the job's files]
    #[arg(value_name = "PATH")]
    paths: Vec<String>,
}

pub const AFTER_HELP: &str = "\
The job must have ended or be held, and no unfinished job or service may have it
as an input or run in its directory. Its output and its record stay. A node that
is unreachable deletes the files when it returns. This cannot be undone.

EXAMPLES:
  ares history --me                # the sizes of your jobs' files
  ares rm 17                       # delete all files of job 17
  ares rm 17 out/checkpoint-60     # a resubmission then starts without this
  ares rm 20_0-8                   # delete the files of nine tasks of array 20";

pub fn run(args: Args, global: Global) -> Outcome {
    let client = client(&global)?;
    let Args { job, mut paths } = args;
    let what = if paths.is_empty() { "all files".to_owned() } else { paths.join(" ") };
    if paths.is_empty() {
        paths.push(EVERYTHING.to_owned());
    }
    runtime()?.block_on(async {
        let is_named = job.name().is_some();
        let (job_id, ranges) = job.resolve_one(&client).await?;
        if is_named {
            refuse_rerun(&client, job_id).await?;
        }
        let subject = if ranges.is_some() { "the selected tasks of array" } else { "job" };
        // An empty list would mean the whole array.
        if ranges.as_ref().is_some_and(Vec::is_empty) {
            return Err(Failure::new(NOT_FOUND, format!("array {job_id} has no such tasks")));
        }
        let (request_id, ranges) = (proto::request_id(), ranges.unwrap_or_default());
        let request = v1::RemoveFilesRequest { request_id, job_id, user: user(), ranges, paths: paths.clone() };
        let warnings = client.remove_files(request).await.map_err(|error| with_advice(error.into(), job_id))?.warnings;
        match global.output {
            Format::Json | Format::Jsonl => {
                output::json(&serde_json::json!({ "id": job_id, "paths": paths, "warnings": warnings }));
            }
            Format::Name => println!("{job_id}"),
            Format::Table => eprintln!("Removed {what} of {subject} {job_id}."),
        }
        warnings.iter().for_each(|warning| eprintln!("Warning: {warning}."));
        Ok(ExitCode::SUCCESS)
    })
}

/// Other commands read an array's name as the array with its reruns. Removing only the newest of them would surprise.
async fn refuse_rerun(client: &proto::Client, job_id: u64) -> Result<(), Failure> {
    let job = client.get_job(v1::GetJobRequest { job_id, ..Default::default() }).await?;
    if job.array.is_none() || job.again_of == 0 {
        return Ok(());
    }
    let what = format!("this name means array {} and its rerun {job_id}", job.again_of);
    Err(Failure::usage(what).advise("remove each by its ID"))
}

/// The general advice for these reasons points to the queue, where a finished job is not.
fn with_advice(failure: Failure, job_id: u64) -> Failure {
    match failure.code {
        NOT_FOUND => failure.advise(format!("ares history lists finished jobs, and ares fetch {job_id} a job's files")),
        CONFLICT => failure.advise("nothing was removed"),
        _ => failure,
    }
}
