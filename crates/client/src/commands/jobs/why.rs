//! `ares why`: why a job is pending or has failed, or what its ranks are doing.

use std::process::ExitCode;

use api_model::sweep::Sweep;
use api_model::view;
use proto::{Client, v1};
use reports::diagnosis::sweep;
use vocabulary::JobState;

use crate::agents::source::{connect_by_name, readable};
use crate::array::label;
use crate::commands::services::status::{blocking_instance, summary, way_back};
use crate::connect::calls::{known, named, read_mode, tasks_that_ended};
use crate::connect::{client, runtime};
use crate::exit::{Failure, NOT_ALLOWED, NOT_FOUND, Outcome};
use crate::global::Global;
use crate::messages::attempts::could_not_start;
use crate::messages::outcome::{ending, failed_rank, more_time};
use crate::messages::output_files::caveat;
use crate::messages::why::{lines_about, row};
use crate::messages::{diagnosis, draining, enforcement, failed_tasks, partners, unreachable_nodes};
use crate::output::{self, Format};
use crate::selectors::{JobOrService, ServiceName};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// A job by ID, name or `last`, or a service by name
    #[arg(value_name = "JOB")]
    job: JobOrService,
    /// Read from the contacted replica without checking with the leader; results may be out of date
    #[arg(long)]
    stale: bool,
}

pub const AFTER_HELP: &str = "\
The start time is a range: the earliest assumes that all running jobs finish
now, the latest that they use their full time limits. Any replica can answer,
using the scheduler's own logic, and each suggested change is checked the same
way. Reason codes are listed in docs/reference/cli.md.

For a failed job, quotes the first error across ranks and attempts. For a running
job, compares its ranks or srun tasks. For an array, groups its failed tasks by
error. These require permission to read the job's logs.

EXAMPLES:
  ares why 17
  ares why last  # explain your latest job
  ares why qwen  # explain a service, and the instance that it waits for";

#[derive(Default)]
struct Explanation {
    why: v1::Why,
    remote_starts: Vec<v1::StartElsewhere>,
    diagnosis: Option<view::Diagnosis>,
    service: Option<view::Service>,
    checkpoint_warnings: Vec<String>,
    end: Option<String>,
    lines: Vec<String>,
}

pub fn run(Args { job, stale }: Args, global: Global) -> Outcome {
    let client = &client(&global)?;
    let Explanation { why, remote_starts, diagnosis, service, checkpoint_warnings, end, lines } =
        runtime()?.block_on(async {
            match job.resolve(client, stale).await? {
                JobOrService::Job(job) => {
                    explain_job(client, job.single()?.resolve(client).await?, stale, global.output).await
                }
                JobOrService::Service(name) => explain_service(client, &name, stale, global.output).await,
            }
        })?;
    match global.output {
        Format::Json | Format::Jsonl => {
            let mut json = view::to_json(view::Why { diagnosis, ended: end, ..view::Why::new(&why) });
            if why.has_partners {
                let starts = remote_starts.iter().map(|start| view::RemoteStart::new(start, why.now_unix_ms));
                json["elsewhere"] = starts.map(view::to_json).collect();
            }
            if let Some(service) = service {
                json["service"] = view::to_json(service);
            }
            if !checkpoint_warnings.is_empty() {
                json["checkpoint_warnings"] = checkpoint_warnings.into();
            }
            output::json(&json)
        }
        Format::Name => println!("{}", if why.code.is_empty() { &why.state } else { &why.code }),
        Format::Table => lines.iter().for_each(|line| println!("{line}")),
    }
    Ok(ExitCode::SUCCESS)
}

async fn explain_service(
    client: &Client,
    name: &ServiceName,
    stale: bool,
    format: Format,
) -> Result<Explanation, Failure> {
    let service = view::Service::new(&name.fetch(client, stale).await?);
    let mut explanation = Explanation::default();
    if let Some(job_id) = blocking_instance(&service) {
        match explain_job(client, job_id, stale, format).await {
            // A failed instance may have left the history.
            Err(Failure { code: NOT_FOUND, .. }) => {}
            result => explanation = result?,
        }
    }
    explanation.lines.insert(0, summary(&service));
    explanation.lines.extend(way_back(&service).map(|hint| row("Go back", &hint)));
    explanation.why.state.clone_from(&service.state);
    if explanation.why.reason.is_empty() {
        explanation.why.reason.clone_from(&service.reason);
    }
    Ok(Explanation { service: Some(service), ..explanation })
}

async fn explain_job(client: &Client, job_id: u64, stale: bool, format: Format) -> Result<Explanation, Failure> {
    let request = v1::WhyJobRequest { job_id, read: read_mode(stale) };
    let why = client.why_job(request).await.map_err(|error| known(error, job_id))?;
    let estimates = partners::fetch_estimates(client, &why).await;
    let mut more = partners::lines(&estimates, why.now_unix_ms);
    let job = client
        .get_job(v1::GetJobRequest { job_id, read: read_mode(stale), with_reruns: true })
        .await
        .unwrap_or_default();
    // A permit for the logs needs a leader.
    let is_wanted = format != Format::Name && !stale && reports::diagnosis::applies(&job);
    let found = if is_wanted { diagnose(client, &job).await } else { Ok(None) };
    let has_error = matches!(&found, Ok(Some(found)) if found.first_error.is_some());
    if format == Format::Table && why.code.is_empty() {
        more = unreachable_nodes::lines(client, &job).await.iter().map(|(name, message)| row(name, message)).collect();
        more.extend(draining::drain_notice(client, &job).await.map(|message| row("Draining", &format!("{message}."))));
        more.extend(enforcement::describe_limits(client, &job).await.iter().map(|message| row("Limits", message)));
        more.extend(
            job.lent.iter().map(|lent| row("Lent", &format!("to {}, as its job {}", lent.cluster, lent.job_id))),
        );
        more.extend(partners::staleness_warning(client, &job).await.map(|message| row("Partner", &message)));
        more.extend(
            failed_tasks::first_unstarted(client, &job).await.map(|message| row("Not run", &format!("{message}."))),
        );
        more.extend(view::stall_warning(&job, why.now_unix_ms).map(|warning| row("Warning", &warning)));
        more.extend(ended(&job, has_error));
    }
    // For a task that has not started, the response is about its array.
    let name = if job.id == why.job_id { label(&job) } else { why.job_id.to_string() };
    let mut lines = lines_about(&format!("Job {name}"), &why);
    match &found {
        // A waiting job's answer is why it waits.
        Ok(Some(found))
            if why.code.is_empty() && matches!(JobState::parse(&why.state), JobState::Failed | JobState::Running) =>
        {
            lines[0] = format!("Job {name} is {}: {}.", why.state, found.summary);
            lines.extend(diagnosis::errors(&name, found, &found.summary));
        }
        Ok(found) => more.extend(found.iter().flat_map(|found| diagnosis::errors(&name, found, ""))),
        Err(failure) => more.push(row("Note", &format!("no diagnosis: {}", failure.message))),
    }
    lines.extend(job.checkpoint_warnings.iter().map(|warning| row("Warning", warning)));
    lines.extend(more);
    lines.extend(found.iter().flatten().flat_map(diagnosis::tables));
    let end = view::describe_end(&job);
    let (diagnosis, checkpoint_warnings) = (found.unwrap_or_default(), job.checkpoint_warnings);
    Ok(Explanation { why, remote_starts: estimates.starts, diagnosis, service: None, checkpoint_warnings, end, lines })
}

pub(super) async fn diagnose(client: &Client, job: &v1::Job) -> Result<Option<view::Diagnosis>, Failure> {
    if !job.details_for.is_empty() {
        return Err(Failure::new(NOT_ALLOWED, "it requires permission to read the job's logs"));
    }
    // An array names no nodes, which lists them all.
    let job = if job.array.is_some() { job.clone() } else { readable(client, job.id).await? };
    let names = job.attempts.iter().flat_map(|past| &past.nodes).chain(job.parts.iter().map(|part| &part.node));
    let nodes = client.list_nodes(named(names)).await?.nodes;
    let connect = |name: &str| connect_by_name(client, &nodes, name);
    if job.array.is_some() {
        let failed = tasks_that_ended(client, job.id, &sweep::OUTCOMES).await?;
        let fetch = |id| async move { readable(client, id).await.ok() };
        return Ok(Some(sweep::diagnose(&Sweep::new(job), &failed, fetch, &connect).await));
    }
    Ok(reports::diagnosis::diagnose(&job, &connect).await)
}

/// How a job ended, and the command that prints its output. A diagnosis names its own, which may be for another rank.
fn ended(job: &v1::Job, is_diagnosed: bool) -> Vec<String> {
    let Some((end, more)) = ending(job) else { return Vec::new() };
    let mut lines = vec![row("Ended", &format!("{end}."))];
    lines.extend(more.iter().filter(|more| !(is_diagnosed && more.starts_with("ares logs"))).map(|more| row("", more)));
    lines.extend(more_time(job).map(|message| row("", &message)));
    if is_diagnosed {
        return lines;
    }
    let has_output = job.array.is_none() && job.attempts.last().is_some_and(|last| could_not_start(last).is_none());
    let name = label(job);
    let logs = failed_rank(job).map_or(format!("ares logs {name}"), |rank| format!("ares logs {name} -r {rank}"));
    let parent = job.result.as_ref().filter(|result| result.cause == "PARENT").map(|result| result.parent_id);
    lines.push(match (has_output, parent) {
        (_, Some(parent)) => row("More", &format!("ares why {parent} shows how that job ended")),
        (true, None) => {
            row("Output", &format!("{logs} prints all of it, {logs} --lines 20 the last lines{}", caveat(job)))
        }
        (false, None) if job.attempts.is_empty() => row("More", &format!("see ares show {name} for details")),
        (false, None) => row("More", &format!("ares show {name} lists its attempts")),
    });
    lines
}
