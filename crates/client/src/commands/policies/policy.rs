//! `ares policy`: the order in which waiting jobs are considered, and which running jobs are protected.

use std::process::ExitCode;

use api_model::settings::UNLIMITED_MIB;
use api_model::view::{self, or_never};
use proto::v1;
use vocabulary::text::memory;

use super::exceeding_jobs;
use super::idle_policy;
use super::settings::SettingArgs;
use crate::connect::calls::read_mode;
use crate::connect::feature_level::require_level_of;
use crate::connect::refusal::by_options;
use crate::connect::{client, runtime};
use crate::exit::{Failure, Outcome};
use crate::global::Global;
use crate::output::humanize::spelled;
use crate::output::{self, Format};
use crate::values::percent;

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
    Set(Set),
}

pub(crate) type Set = SettingArgs<v1::SetPolicyRequest>;

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Show => show(&global),
        Verb::Set(set) => {
            let request = request(set)?;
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
    let request = set.to_request()?;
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
            if let Some(ppm) = policy.cpu_job_share_ppm {
                println!("CPU-only jobs at most {} of a GPU node's cores and memory", percent(ppm));
            }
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
                let limit = |mib| if mib == UNLIMITED_MIB { "any size".to_owned() } else { memory(mib) };
                println!("Checkpoints   up to {} each, and {} per user", limit(size), limit(quota));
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
