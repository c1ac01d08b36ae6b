//! The job that sbatch, salloc or srun submits, and the cluster's refusal of it.

use client::connect::user;
use client::global::Global;
use client::job::JobArgs;
use client::job::child::refuse_slurm_child;
use client::job::submission::{add_umask_and_trace, explain_refusal_with};
use proto::{Client, reason, v1};
use vocabulary::Cause;

use super::draft::Draft;
use super::translation::{Program, translate};
use crate::error::SlurmError;
use crate::options::getopt::{Line, Support};
use crate::options::submit_options::SHARED;
use crate::options::values::node_counts;

/// Describes the job to the cluster.
pub async fn described(
    client: &Client,
    line: &Line,
    program: &Program,
    global: &Global,
) -> Result<v1::JobSpec, SlurmError> {
    let line = with_node_count(client, line, program).await?;
    let job = smallest_job(client, &line, program).await?;
    job.mail_warning().iter().for_each(|unsent| eprintln!("{unsent}"));
    let spec = spec_of(client, &job).await?;
    refuse_slurm_child(&spec, global)?;
    Ok(spec)
}

/// Replaces a range of nodes with the largest number that could start now, if there is one. Warns of ignored options.
pub async fn with_node_count(client: &Client, line: &Line, program: &Program) -> Result<Line, SlurmError> {
    for option in SHARED.iter().filter(|option| line.has(option.long)) {
        if let Support::Warns(reason) = option.here {
            eprintln!("ares: warning: --{} is ignored: {reason}", option.long);
        }
    }
    let counts = node_counts(line)?;
    let mut chosen = line.clone();
    if counts.len() <= 1 || line.has("use-min-nodes") || line.has("gpus") {
        return Ok(chosen);
    }
    let smallest = spec_of(client, &smallest_job(client, line, program).await?).await?;
    let smallest = smallest.shape.map_or(1, |shape| shape.nodes);
    let mut larger = &counts[counts.partition_point(|count| *count <= smallest)..];
    while let Some(count) = larger.get(larger.len() / 2) {
        let mut line = line.clone();
        line.set("nodes", count);
        let middle = larger.len() / 2;
        if let Ok(job) = smallest_job(client, &line, program).await
            && let Ok(spec) = spec_of(client, &job).await
            && let Ok(preview) = client.preview_job(v1::SubmitJobRequest::new(spec, user())).await
            && !preview.parts.is_empty()
        {
            chosen = line;
            larger = &larger[middle + 1..];
        } else {
            larger = &larger[..middle];
        }
    }
    Ok(chosen)
}

async fn smallest_job(client: &Client, line: &Line, program: &Program) -> Result<JobArgs, SlurmError> {
    let mut job = translate(client, line, program, Draft::default()).await?;
    job.attach(program.script.clone())?;
    Ok(job)
}

async fn spec_of(client: &Client, job: &JobArgs) -> Result<v1::JobSpec, SlurmError> {
    let mut spec = job.spec(0, None)?;
    job.resolve_with_cluster(client, &mut spec).await?;
    add_umask_and_trace(&mut spec);
    Ok(spec)
}

/// The refusal of a submission.
pub fn refused(error: proto::Error) -> SlurmError {
    let failure = explain_refusal_with(error, slurm_option);
    if matches!(failure.cause.as_deref(), Some(Cause::UnknownDevice { .. })) {
        let advice = "check --gres or --licenses against ares nodes (devices) and ares license list (licenses); request \
                      GPUs with --gpus";
        return failure.advise(advice).into();
    }
    if failure.reason == reason::TENANT_DENIED.name {
        let advice = "choose another --account from ares tenant list; operators add members with ares tenant set TENANT \
                      --members +NAME, and open a partition with ares partition set --tenants";
        return failure.advise(advice).into();
    }
    if failure.reason == reason::RULE_REFUSED.name {
        return SlurmError::from(failure).with_context("Job violates accounting/QOS policy");
    }
    if failure.reason == reason::NEVER_FITS.name {
        return SlurmError::from(failure).with_context("Requested node configuration is not available");
    }
    failure.into()
}

/// Slurm's name for the flag of a field that the cluster may refuse.
fn slurm_option(flag: &'static str) -> &'static str {
    match flag {
        "--after" => "--dependency",
        "--cores" => "--cpus-per-task",
        "--device" => "--gres or --licenses",
        "--env" => "--export",
        "--image" => "--container-image",
        "--label" => "--comment",
        "--mount" => "--container-mounts",
        "--stderr" => "--error",
        "--stdout" => "--output",
        "--time-limit" => "--time",
        "--workdir" => "--container-workdir",
        same => same,
    }
}
