//! `ares why`: why a job waits, when it starts, and what would start it sooner.

use std::process::ExitCode;

use api_model::view;
use proto::v1;

use crate::array::label;
use crate::connect::calls::{known, read_mode};
use crate::connect::{client, runtime};
use crate::exit::{Failure, Outcome};
use crate::global::Global;
use crate::messages::attempts::could_not_start;
use crate::messages::outcome::{ending, failed_rank, more_time};
use crate::messages::output_files::caveat;
use crate::messages::why::{lines, row};
use crate::messages::{draining, enforcement, failed_tasks, partners, unreachable_nodes};
use crate::output::{self, Format};
use crate::selectors::OneJob;

/// Shown below the command's help; the arguments are those of `ares show`.
pub const AFTER_HELP: &str = "\
The start time is a range: the earliest assumes that all running jobs finish
now, the latest that they use their full time limits. Any replica can answer,
using the scheduler's own logic, and each suggested change is checked the same
way. Reason codes are listed in docs/reference/cli.md.

EXAMPLES:
  ares why 17
  ares why last  # explain your latest job";

pub fn run(args: OneJob, global: Global) -> Outcome {
    let client = client(&global)?;
    let (why, starts, more) = runtime()?.block_on(async {
        let job_id = args.job.resolve(&client).await?;
        let request = v1::WhyJobRequest { job_id, read: read_mode(args.stale) };
        let why = client.why_job(request).await.map_err(|error| known(error, job_id))?;
        let asked = partners::fetch_estimates(&client, &why).await;
        let mut more = partners::lines(&asked, why.now_unix_ms);
        if global.output == Format::Table && why.code.is_empty() {
            let job = client.get_job(v1::GetJobRequest { job_id, ..Default::default() }).await.unwrap_or_default();
            more = unreachable_nodes::lines(&client, &job).await.iter().map(|(name, told)| row(name, told)).collect();
            more.extend(draining::drain_notice(&client, &job).await.map(|told| row("Draining", &format!("{told}."))));
            more.extend(enforcement::describe_limits(&client, &job).await.iter().map(|told| row("Limits", told)));
            more.extend(
                job.lent.iter().map(|lent| row("Lent", &format!("to {}, as its job {}", lent.cluster, lent.job_id))),
            );
            more.extend(partners::staleness_warning(&client, &job).await.map(|told| row("Partner", &told)));
            more.extend(
                failed_tasks::first_unstarted(&client, &job).await.map(|told| row("Not run", &format!("{told}."))),
            );
            more.extend(ended(&job));
        }
        Ok::<_, Failure>((why, asked.starts, more))
    })?;
    match global.output {
        Format::Json | Format::Jsonl => {
            let mut json = view::to_json(view::Why::new(&why));
            if why.has_partners {
                let starts = starts.iter().map(|start| view::to_json(view::RemoteStart::new(start, why.now_unix_ms)));
                json["elsewhere"] = starts.collect();
            }
            output::json(&json)
        }
        Format::Name => println!("{}", if why.code.is_empty() { &why.state } else { &why.code }),
        Format::Table => lines(&why).iter().chain(&more).for_each(|line| println!("{line}")),
    }
    Ok(ExitCode::SUCCESS)
}

/// How a job ended, and the command that prints its output.
fn ended(job: &v1::Job) -> Vec<String> {
    let Some((end, more)) = ending(job) else { return Vec::new() };
    let mut lines = vec![row("Ended", &format!("{end}."))];
    lines.extend(more.iter().map(|more| row("", more)));
    lines.extend(more_time(job).map(|told| row("", &told)));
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
