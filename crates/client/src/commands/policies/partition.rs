//! `ares partition`: names for selections of nodes, as `sbatch` and `sinfo` know them.

use std::process::ExitCode;

use api_model::request::kept_fields::OmittedFields;
use api_model::view;
use proto::v1;
use serde_json::json;

use super::exceeding_jobs;
use super::warnings::with_warnings;
use crate::connect::calls::read_mode;
use crate::connect::feature_level::require_level_of;
use crate::connect::refusal::by_options;
use crate::connect::{client, runtime};
use crate::exit::{Failure, NOT_FOUND, Outcome};
use crate::global::Global;
use crate::output::humanize::{counted, limited};
use crate::output::{self, Format, Row};
use crate::values::{duration_or_none_ms, listed, time_limit_ms, with_unit_ms};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
EXAMPLES:
  ares partition set short --constraint rack=r1 --max-limit 1h
  ares partition list")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Create a partition, or change the given settings of one, keeping the others
    Set(SetArgs),
    /// List partitions and their nodes
    List,
    /// Remove a partition; its jobs keep their nodes and time limits
    Remove {
        /// Partition name
        partition: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct SetArgs {
    /// Partition name, 1 to 64 characters (a-z A-Z 0-9 . _ - @)
    partition: String,
    /// Select the partition's nodes by label, as in `ares submit --constraint`; "" for all [default: all]
    #[arg(long, value_name = "EXPR")]
    constraint: Option<String>,
    /// Time limit for jobs that do not set one, such as 1h, or `none` [default: none]
    #[arg(long, value_name = "TIME")]
    default_limit: Option<String>,
    /// Maximum time limit for jobs in the partition, or `none` [default: none]
    #[arg(long, value_name = "TIME")]
    max_limit: Option<String>,
    /// Make this the default partition, replacing any previous default
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_name = "true|false", hide_possible_values = true)]
    default: Option<bool>,
    /// Tenants that may use the partition, with their subtenants. No job of another tenant starts on its nodes;
    /// "*" admits all [default: all]
    #[arg(long, value_name = "TENANTS", value_delimiter = ',')]
    tenants: Option<Vec<String>>,
    /// Tenants that own the partition's nodes, with their subtenants. To start there they preempt any other tenant's
    /// jobs, which preempt nothing there; "" for none [default: none]
    #[arg(long, value_name = "TENANTS", value_delimiter = ',')]
    owners: Option<Vec<String>>,
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Set(args) => set(args, &global),
        Verb::List => list(&global),
        Verb::Remove { partition } => {
            let removed = Some(v1::Partition { name: partition.clone(), ..Default::default() });
            let request = v1::SetPartitionRequest { partition: removed, remove: true, ..Default::default() };
            runtime()?.block_on(change(&client(&global)?, request))?;
            report_change(&partition, "is removed", &global)
        }
    }
}

/// 0 stands for none.
fn limit_ms(option: &str, text: Option<&str>) -> Result<Option<u64>, Failure> {
    let Some(text) = text else { return Ok(None) };
    if text == "none" || duration_or_none_ms(option, text)? == 0 {
        return Ok(Some(0));
    }
    with_unit_ms(option, text).map(Some)
}

/// The partition with the given settings, and the fields that are not given.
pub(crate) fn request(args: SetArgs) -> Result<(v1::Partition, OmittedFields), Failure> {
    let default_limit_ms = limit_ms("--default-limit", args.default_limit.as_deref())?;
    let max_limit_ms = args.max_limit.map(|text| time_limit_ms("--max-limit", &text)).transpose()?;
    let mut omitted = OmittedFields::default();
    let partition = v1::Partition {
        name: args.partition,
        constraint: omitted.given_or_default("constraint", args.constraint),
        default_limit_ms: omitted.given_or_default("default_limit_ms", default_limit_ms),
        max_limit_ms: omitted.given_or_default("max_limit_ms", max_limit_ms),
        is_default: omitted.given_or_default("is_default", args.default),
        nodes: Vec::new(),
        tenants: omitted.given_or_default("tenants", args.tenants.map(|names| listed(&names.join(",")))),
        owners: omitted.given_or_default("owners", args.owners.map(|names| listed(&names.join(",")))),
    };
    Ok((partition, omitted))
}

fn set(args: SetArgs, global: &Global) -> Outcome {
    let (mut partition, omitted) = request(args)?;
    let name = partition.name.clone();
    let client = client(global)?;
    runtime()?.block_on(async {
        let existing =
            client.list_partitions(v1::ListPartitionsRequest { read: read_mode(false), nodes: false }).await?;
        let keep = omitted.fill(&mut partition, existing.partitions.iter().find(|present| present.name == name));
        require_level_of(&client, &partition).await?;
        change(&client, v1::SetPartitionRequest { partition: Some(partition), keep, ..Default::default() }).await
    })?;
    report_change(&name, "is set. ares partition list shows its nodes", global)
}

fn allowed_tenants(partition: &v1::Partition) -> String {
    if partition.tenants.is_empty() { "all".to_owned() } else { partition.tenants.join(",") }
}

async fn change(client: &proto::Client, request: v1::SetPartitionRequest) -> Result<(), Failure> {
    let request = v1::SetPartitionRequest { request_id: proto::request_id(), ..request };
    let reply = with_warnings(client, async { client.set_partition(request).await.map_err(refused) }).await?;
    exceeding_jobs::warn(&reply.exceeding);
    Ok(())
}

fn refused(error: proto::Error) -> Failure {
    let failure = by_options(error);
    match failure.code {
        NOT_FOUND if failure.reason == proto::reason::NOT_FOUND.name => failure.advise("see ares partition list"),
        _ => failure,
    }
}

fn report_change(name: &str, what: &str, global: &Global) -> Outcome {
    eprintln!("Partition {name} {what}.");
    match global.output {
        Format::Json | Format::Jsonl => output::json(&json!({ "partition": name })),
        Format::Name => output::data_line(name),
        Format::Table => {}
    }
    Ok(ExitCode::SUCCESS)
}

fn list(global: &Global) -> Outcome {
    let request = v1::ListPartitionsRequest { read: read_mode(false), nodes: true };
    let reply = runtime()?.block_on(client(global)?.list_partitions(request))?;
    let limit = |ms| limited(ms).unwrap_or_else(|| "-".to_owned());
    let nodes = |partition: &v1::Partition| {
        let count = u32::try_from(partition.nodes.len()).unwrap_or(u32::MAX);
        let which = if partition.constraint.is_empty() { "all" } else { partition.constraint.as_str() };
        format!("{}: {which}", counted(count, "node"))
    };
    let rows = reply.partitions.iter().map(|partition| Row {
        name: partition.name.clone(),
        cells: vec![
            partition.name.clone(),
            if partition.is_default { "yes" } else { "-" }.to_owned(),
            limit(partition.default_limit_ms),
            limit(partition.max_limit_ms),
            nodes(partition),
            allowed_tenants(partition),
            if partition.owners.is_empty() { "-".to_owned() } else { partition.owners.join(",") },
        ],
        json: view::to_json(view::Partition::new(partition)),
    });
    let titles = ["PARTITION", "DEFAULT", "LIMIT", "LONGEST", "MACHINES", "TENANTS", "OWNERS"];
    output::rows(global.output, &titles, rows.collect());
    if global.output == Format::Table && reply.partitions.is_empty() {
        eprintln!("No partitions are defined: sbatch and sinfo show all nodes as the partition main.");
    }
    Ok(ExitCode::SUCCESS)
}
