//! `ares rm`: deletes jobs' files on all nodes.

use std::process::ExitCode;

use api_model::removal::{Accepted, BulkRemoval, Kept, Remainder, Selection, Target};
use api_model::view::to_json;
use proto::{Client, reason, v1};
use vocabulary::removal::EVERYTHING;

use crate::connect::{client, runtime, user};
use crate::exit::{CONFLICT, Failure, NOT_FOUND, Outcome};
use crate::global::Global;
use crate::output::humanize::counted;
use crate::output::{self, Format};
use crate::selectors::{EndedJobs, JobSelector, bulk, each_page, none_named, spans};

/// Arguments of `ares rm`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// One job by ID, name or `last`; an array with its reruns; or some of its tasks (17_0-3). With filters, also a range (40-60)
    #[arg(value_name = "JOB")]
    job: Option<JobSelector>,
    /// Files or directories, relative to the job's or each task's directory [default: all of the job's files]
    #[arg(value_name = "PATH")]
    paths: Vec<String>,
    #[command(flatten)]
    filters: EndedJobs,
}

pub const AFTER_HELP: &str = "\
The job must have ended or be held, and no unfinished job or service may have it
as an input. Its output and its record stay. The command waits up to 10 seconds
for the nodes; one that is unreachable deletes the files when it returns. This
cannot be undone.

The filters are the same as for `ares history`, which you can use to preview the
selection. They match only your own jobs unless you pass --user.

EXAMPLES:
  ares history --me                # the sizes of your jobs' files
  ares rm 17                       # delete all files of job 17
  ares rm 17 out/checkpoint-60     # a resubmission then starts without this
  ares rm 20_0-8                   # delete the files of nine tasks of array 20
  ares rm --until 14d              # those of your jobs that ended over 14 days ago
  ares rm 20 --state failed        # those of the failed tasks of array 20";

pub fn run(Args { job, paths, filters }: Args, global: Global) -> Outcome {
    if filters.is_empty() {
        let job =
            job.ok_or_else(|| none_named().advise("ares history --me lists yours; ares rm --help has filters"))?;
        let client = client(&global)?;
        return runtime()?.block_on(remove_one(&client, job, paths, global.output));
    }
    if let Some(path) = paths.first() {
        return Err(Failure::usage(format!("{path:?} is taken for a PATH, which cannot be combined with filters"))
            .advise("filters remove all files of each job; name one job without them to remove a path"));
    }
    let client = client(&global)?;
    runtime()?.block_on(remove_matching(&client, job, &filters, global.output))
}

async fn remove_one(client: &Client, job: JobSelector, mut paths: Vec<String>, format: Format) -> Outcome {
    let what = if paths.is_empty() { "all files".to_owned() } else { paths.join(" ") };
    if paths.is_empty() {
        paths.push(EVERYTHING.to_owned());
    }
    let (job_id, ranges) = job.resolve_one(client).await?;
    let subject = if ranges.is_some() { "the selected tasks of array" } else { "job" };
    // An empty list would mean the whole array.
    if ranges.as_ref().is_some_and(Vec::is_empty) {
        return Err(Failure::new(NOT_FOUND, format!("array {job_id} has no such tasks")));
    }
    let request_id = proto::request_id();
    let ranges = ranges.unwrap_or_default();
    let request =
        v1::RemoveFilesRequest { request_id, job_id, user: user(), ranges, paths: paths.clone(), with_reruns: true };
    let mut accepted = Accepted::default();
    accepted.add(client.remove_files(request).await.map_err(|error| with_advice(error.into(), job_id))?);
    let remainder = accepted.confirm(|request| client.await_removal(request)).await;
    match format {
        Format::Json | Format::Jsonl => {
            let mut document = to_json(&remainder);
            document["id"] = job_id.into();
            document["paths"] = paths.into();
            output::json(&document);
        }
        Format::Name => println!("{job_id}"),
        Format::Table => eprintln!("Removed {what} of {subject} {job_id}."),
    }
    print_remainder(&remainder);
    Ok(ExitCode::SUCCESS)
}

/// Each job is tried, and those whose files are in use are reported.
async fn remove_matching(client: &Client, job: Option<JobSelector>, filters: &EndedJobs, format: Format) -> Outcome {
    let targets = find_targets(client, job, filters).await?;
    if targets.is_empty() {
        let hint = if filters.names_users() { "" } else { " Without --user, only your own jobs are selected." };
        eprintln!("No finished jobs with files match.{hint}");
    }
    let (outcomes, code) = bulk::change(targets, |target| remove_target(client, target)).await;
    let mut accepted = Accepted::default();
    let mut removed = Vec::new();
    let mut kept = Vec::new();
    for (jobs, outcome) in outcomes {
        match outcome {
            Ok(reply) => {
                accepted.add(reply);
                removed.extend(jobs);
            }
            Err(in_use) => kept.push(Kept { jobs, reason: in_use.reason, detail: in_use.message }),
        }
    }
    removed.sort_unstable();
    kept.sort_by_key(|kept| kept.jobs[0]);
    let remainder = accepted.confirm(|request| client.await_removal(request)).await;
    let removal = BulkRemoval { removed, kept, remainder };
    print_removal(&removal, format);
    Ok(if code == ExitCode::SUCCESS && !removal.kept.is_empty() { ExitCode::from(CONFLICT) } else { code })
}

async fn find_targets(client: &Client, job: Option<JobSelector>, filters: &EndedJobs) -> Result<Vec<Target>, Failure> {
    let query = filters.query(client, job).await?;
    let request = v1::ListJobsRequest { ended: true, filter: Some(query.filter.clone()), ..Default::default() };
    let mut selection = Selection::default();
    each_page(client, request, |page| {
        page.iter().filter(|job| query.names(job)).for_each(|job| selection.add(job));
        true
    })
    .await?;
    Ok(selection.into_targets())
}

/// Also returns the target's jobs. The inner error says that the files are in use.
async fn remove_target(
    client: &Client,
    target: Target,
) -> Result<(Vec<u64>, Result<v1::RemoveFilesReply, Failure>), Failure> {
    match client.remove_files(target.request(&proto::request_id(), &user())).await.map_err(Failure::from) {
        Err(failure) if failure.reason != reason::CONFLICT.name => Err(failure),
        outcome => Ok((target.jobs, outcome)),
    }
}

fn print_removal(removal: &BulkRemoval, format: Format) {
    match format {
        Format::Json | Format::Jsonl => output::json(&to_json(removal)),
        Format::Name => removal.removed.iter().for_each(|id| println!("{id}")),
        Format::Table if removal.removed.is_empty() => {}
        Format::Table => eprintln!("Removed all files of {}.", describe_jobs(&removal.removed)),
    }
    for kept in &removal.kept {
        eprintln!("Kept the files of {}; {}.", describe_jobs(&kept.jobs), kept.detail);
    }
    print_remainder(&removal.remainder);
}

/// `3 jobs: 40-41, 47`.
fn describe_jobs(ids: &[u64]) -> String {
    let names: Vec<String> = ids.iter().map(u64::to_string).collect();
    match names.as_slice() {
        [name] => format!("job {name}"),
        _ => format!("{}: {}", counted(u32::try_from(ids.len()).unwrap_or(u32::MAX), "job"), spans(&names)),
    }
}

fn print_remainder(Remainder { warnings, deleting, unreachable }: &Remainder) {
    warnings.iter().for_each(|warning| eprintln!("Warning: {warning}."));
    if !deleting.is_empty() {
        eprintln!("These nodes have not finished deleting yet: {}.", spans(deleting));
    }
    if !unreachable.is_empty() {
        eprintln!("These nodes are unreachable, and delete the files when they return: {}.", spans(unreachable));
    }
}

/// The general advice for these reasons points to the queue, where a finished job is not.
fn with_advice(failure: Failure, job_id: u64) -> Failure {
    match failure.code {
        NOT_FOUND => failure.advise(format!("ares history lists finished jobs, and ares fetch {job_id} a job's files")),
        CONFLICT => failure.advise("nothing was removed"),
        _ => failure,
    }
}
