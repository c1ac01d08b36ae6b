//! `ares policy`: the order in which waiting jobs are considered, and which running jobs are protected.

use std::process::ExitCode;

use api_model::view::{self, or_never};
use proto::v1;
use vocabulary::text::memory;

use super::exceeding_jobs;
use super::idle_policy::{self, IdleArgs};
use crate::connect::calls::read_mode;
use crate::connect::feature_level::require_level_of;
use crate::connect::refusal::by_options;
use crate::connect::{client, runtime};
use crate::exit::{Failure, Outcome};
use crate::global::Global;
use crate::output::humanize::spelled;
use crate::output::{self, Format};
use crate::values::{duration_ms, duration_or_none_ms, size_mib, stall_timeout_ms, with_unit_ms};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
EXAMPLES:
  ares policy show
  ares policy set --min-run 10m  # never preempt an attempt in its first 10 minutes")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Show the current policy
    Show,
    /// Change the given settings, effective from the next scheduling cycle
    Set(Box<Set>),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Set {
    /// Queue order. `fair` orders tenants by guarantee and share, and each tenant's jobs by priority, --nice, then wait
    /// time relative to expected run time. `fifo` orders all jobs by priority, --nice, then submission time
    #[arg(long, value_name = "fair|fifo")]
    order: Option<String>,
    /// Number of blocked jobs at the front of each GPU pool's queue that get a planned start, which later jobs cannot
    /// delay
    #[arg(long, value_name = "N")]
    reservations: Option<u32>,
    /// Move jobs this old ahead of their tenant's newer jobs (with fifo, all newer jobs), such as 7d, or `never`
    #[arg(long, value_name = "TIME")]
    aged_after: Option<String>,
    /// Minimum run time before an attempt can be preempted, such as 10m, or 0
    #[arg(long, value_name = "TIME")]
    min_run: Option<String>,
    /// Number of preemptions after which a job is temporarily protected from more; 0 disables preemption
    #[arg(long, value_name = "N")]
    preemptions: Option<u32>,
    /// How long resources freed by preemption are held for the preempting job, beyond the preempted jobs' grace period
    #[arg(long, value_name = "TIME")]
    claim: Option<String>,
    /// Longest grace period of a preempted job, whatever its --kill-grace, or `none` for no cap. With a cap, earlier
    /// preemptions do not protect a job from a guarantee [default: 5m in a secure cluster]
    #[arg(long, value_name = "TIME")]
    preempt_grace: Option<String>,
    /// Time slice for preemptible jobs without a time limit, in GPU time, such as 200m (200 minutes on one GPU); 0
    /// disables time slicing
    #[arg(long, value_name = "TIME")]
    turn_gpu_time: Option<String>,
    /// Minimum run time before time slicing preempts an attempt; grows by this amount each time the job yields
    #[arg(long, value_name = "TIME")]
    turn_run: Option<String>,
    /// Total wait after which a time-sliced job goes first and no longer yields, such as 64h, or `never`
    #[arg(long, value_name = "TIME")]
    turn_wait: Option<String>,
    /// Whose jobs may share a GPU (--gpus 0.25, --gpu-mem); shares have no hardware isolation. Running jobs are unaffected
    /// [default: same-user in a secure cluster]
    #[arg(long, value_name = "WHO", value_parser = ["anyone", "same-user", "off"])]
    gpu_sharing: Option<String>,
    /// Priority class for jobs that do not set one, which determines their preemption and time slicing; "" for none
    #[arg(long, value_name = "NAME")]
    default_priority_class: Option<String>,
    #[command(flatten)]
    idle: IdleArgs,
    /// Highest --priority allowed without a priority class, or `any`. With a cap, a negative --nice counts as 0.
    /// Operators are exempt. In an open cluster it applies to all and only prevents mistakes, since any user can change it
    /// [default: 0 in a secure cluster]
    #[arg(long, allow_negative_numbers = true, value_name = "N")]
    max_priority: Option<String>,
    /// Default lease: how long jobs keep running while the replicas are unreachable, and also how long they wait to
    /// restart when their node stops responding; 2m to 24h, or `unlimited`
    #[arg(long, value_name = "TIME")]
    lease: Option<String>,
    /// Default stall timeout, such as 30m, or `off`. A new or shorter one applies only to jobs submitted afterwards;
    /// interactive jobs are exempt
    #[arg(long, value_name = "TIME")]
    stall_timeout: Option<String>,
    /// Default startup allowance, during which the stall timeout ends no attempt, such as 1h, or 0
    #[arg(long, value_name = "TIME")]
    stall_startup: Option<String>,
    /// OpenTelemetry collector that receives a trace of each finished job, such as `http://collector:4318`; "" for none
    #[arg(long, value_name = "URL")]
    trace_collector: Option<String>,
    /// Largest upload before compression, such as 256MiB
    #[arg(long, value_name = "SIZE")]
    upload_size: Option<String>,
    /// Most files in an upload
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    upload_files: Option<u64>,
    /// Space for each user's compressed uploads on each replica, such as 4GiB
    #[arg(long, value_name = "SIZE")]
    upload_quota: Option<String>,
    /// How long an upload is kept after its last job, for ares resubmit; at least 1h
    #[arg(long, value_name = "TIME")]
    upload_keep: Option<String>,
    /// Maximum size of a managed checkpoint, over all nodes of its job
    #[arg(long, value_name = "SIZE")]
    checkpoint_size: Option<String>,
    /// Space for the stored files of one user's jobs; once it is used up, their new jobs wait
    #[arg(long, value_name = "SIZE")]
    checkpoint_quota: Option<String>,
    /// How long a job's files and output are kept after it ends; at least 1d
    #[arg(long, value_name = "TIME")]
    keep_files: Option<String>,
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Show => show(&global),
        Verb::Set(set) => {
            let request = request(*set)?;
            let client = client(&global)?;
            let runtime = runtime()?;
            runtime.block_on(require_level_of(&client, &request))?;
            let reply = runtime.block_on(client.set_policy(request)).map_err(by_options)?;
            exceeding_jobs::warn(&reply.exceeding);
            eprintln!("The policy is changed.");
            show(&global)
        }
    }
}

pub(crate) fn request(set: Set) -> Result<v1::SetPolicyRequest, Failure> {
    let unless_never = |name, text: Option<&str>| match text {
        None => Ok(None),
        Some("never") => Ok(Some(0)),
        Some(text) => duration_ms(name, text).map(Some),
    };
    let or_none = |name, text: Option<&str>| text.map(|text| duration_or_none_ms(name, text)).transpose();
    let timed = |name, text: Option<&str>| text.map(|text| duration_ms(name, text)).transpose();
    let max_priority = set.max_priority.as_deref().map(|text| match text {
        "any" => Ok(i32::MAX),
        text => text.parse().map_err(|_| {
            Failure::usage(format!("--max-priority {text:?} is not a valid priority")).advise("use an integer, or any")
        }),
    });
    let sized = |name, text: Option<&str>| text.map_or(Ok(0), |text| size_mib(name, text));
    let uploads = v1::UploadLimits {
        max_mib: sized("--upload-size", set.upload_size.as_deref())?,
        max_files: set.upload_files.unwrap_or(0),
        quota_mib: sized("--upload-quota", set.upload_quota.as_deref())?,
        keep_ms: timed("--upload-keep", set.upload_keep.as_deref())?.unwrap_or(0),
    };
    let startup_ms = |text| if text == "0" { Ok(0) } else { with_unit_ms("--stall-startup", text) };
    let cap_ms = |text| if text == "none" { Ok(0) } else { with_unit_ms("--preempt-grace", text) };
    let request = v1::SetPolicyRequest {
        request_id: Default::default(),
        order: set.order,
        reservations: set.reservations,
        aged_after_ms: unless_never("--aged-after", set.aged_after.as_deref())?,
        min_run_ms: or_none("--min-run", set.min_run.as_deref())?,
        preemptions: set.preemptions,
        gpu_sharing: set.gpu_sharing,
        claim_ms: timed("--claim", set.claim.as_deref())?,
        preempt_grace_ms: set.preempt_grace.as_deref().map(cap_ms).transpose()?,
        turn_gpu_ms: or_none("--turn-gpu-time", set.turn_gpu_time.as_deref())?,
        turn_run_ms: timed("--turn-run", set.turn_run.as_deref())?,
        turn_wait_ms: unless_never("--turn-wait", set.turn_wait.as_deref())?,
        idle: set.idle.into_change()?,
        default_priority_class: set.default_priority_class,
        max_priority: max_priority.transpose()?,
        lease_ms: set.lease.as_deref().map(|text| crate::values::lease_ms("--lease", text)).transpose()?,
        stall_timeout_ms: set.stall_timeout.as_deref().map(stall_timeout_ms).transpose()?,
        stall_startup_ms: set.stall_startup.as_deref().map(startup_ms).transpose()?,
        trace_collector: set.trace_collector.map(|url| if url == "none" { String::new() } else { url }),
        uploads: (uploads != v1::UploadLimits::default()).then_some(uploads),
        checkpoint_size_mib: set.checkpoint_size.map(|text| size_mib("--checkpoint-size", &text)).transpose()?,
        checkpoint_quota_mib: set.checkpoint_quota.map(|text| size_mib("--checkpoint-quota", &text)).transpose()?,
        keep_files_ms: timed("--keep-files", set.keep_files.as_deref())?,
    };
    if request == v1::SetPolicyRequest::default() {
        return Err(Failure::usage("nothing to change").advise(
            "specify --order, --reservations, --aged-after, --min-run, --preemptions, --claim, --turn-gpu-time, \
             --turn-run, --turn-wait, --default-priority-class, --max-priority, --lease, --trace-collector or an \
             --upload-* limit",
        ));
    }
    Ok(v1::SetPolicyRequest { request_id: proto::request_id(), ..request })
}

fn show(global: &Global) -> Outcome {
    let request = v1::GetPolicyRequest { read: read_mode(false) };
    let policy = runtime()?.block_on(client(global)?.get_policy(request))?;
    match global.output {
        Format::Json | Format::Jsonl => output::json(&view::to_json(view::Policy::new(&policy))),
        Format::Name => println!("{}", policy.order),
        Format::Table => {
            println!("Order         {}", policy.order);
            println!("Reservations  {} per GPU pool", policy.reservations);
            println!("Aged after    {}", or_never(policy.aged_after_ms));
            println!(
                "Preemption    at most {} times per job, after an attempt has run {}",
                policy.preemptions,
                spelled(policy.min_run_ms)
            );
            if policy.preempt_grace_ms > 0 {
                println!("              with a grace period of at most {}", spelled(policy.preempt_grace_ms));
            }
            println!("Claim         freed resources are held for {} after the grace period", spelled(policy.claim_ms));
            match policy.turn_gpu_ms {
                0 => println!("Time slices   none"),
                ms => println!(
                    "Time slices   {} of GPU time, {} per attempt; goes first after waiting {}; for jobs of a \
                     --preemptible priority",
                    spelled(ms),
                    spelled(policy.turn_run_ms),
                    or_never(policy.turn_wait_ms)
                ),
            }
            println!("GPU sharing   {}", policy.gpu_sharing);
            let class = policy.default_priority_class.as_str();
            println!("Priority      {} by default", if class.is_empty() { "no class" } else { class });
            match policy.max_priority {
                Some(most) => println!("              at most {most} without a class"),
                None => println!("              any number without a class"),
            }
            println!("Lease         {} by default", spelled(policy.lease_ms));
            println!("Idle GPUs     {}", idle_policy::describe(policy.idle.as_ref()));
            let timeout =
                if policy.stall_timeout_ms == 0 { "off".to_owned() } else { spelled(policy.stall_timeout_ms) };
            println!("Stall timeout {timeout} by default; startup allowance {}", spelled(policy.stall_startup_ms));
            if let Some((size, quota)) = policy.checkpoint_size_mib.zip(policy.checkpoint_quota_mib) {
                println!("Checkpoints   up to {} each, and {} per user", memory(size), memory(quota));
            }
            if let Some(keep_ms) = policy.keep_files_ms {
                println!("Keep files    for {} after their job ends", spelled(keep_ms));
            }
            if let Some(v1::UploadLimits { max_mib, max_files, quota_mib, keep_ms }) = policy.uploads {
                println!(
                    "Uploads       up to {} and {max_files} files each, and {} per user",
                    memory(max_mib),
                    memory(quota_mib)
                );
                println!("              kept for {} after their last job", spelled(keep_ms));
            }
            if !policy.trace_collector.is_empty() {
                println!("Traces        go to {}", policy.trace_collector);
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        set: Set,
    }

    #[test]
    fn policy_durations_that_allow_zero_accept_it_in_any_unit() {
        let parse = |line: &str| {
            let line = Line::try_parse_from(line.split(' ')).expect("options of ares policy set");
            request(line.set).map_err(|failure| failure.message)
        };
        for none in ["0", "0s", "0m"] {
            let request = parse(&format!("set --min-run {none} --turn-gpu-time {none}")).expect("both may be none");
            assert_eq!((request.min_run_ms, request.turn_gpu_ms), (Some(0), Some(0)), "{none}");
        }
        assert_eq!(parse("set --claim 0s").err().as_deref(), Some("--claim \"0s\" must be greater than zero"));
    }
}
