//! `ares partition`: names for selections of nodes, as `sbatch` and `sinfo` know them.

use std::process::ExitCode;

use api_model::view;
use proto::v1;
use serde_json::json;

use super::exceeding_jobs;
use super::warnings::with_warnings;
use crate::connect::calls::read_mode;
use crate::connect::refusal::by_options;
use crate::connect::{client, runtime};
use crate::exit::{Failure, NOT_FOUND, Outcome};
use crate::global::Global;
use crate::output::humanize::{counted, limited};
use crate::output::{self, Format, Row};
use crate::values::{duration_or_none_ms, with_unit_ms};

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
    /// Create or replace a partition for `sbatch --partition`; omitted options are reset to their defaults
    Set(SetArgs),
    /// List partitions and their nodes
    List,
    /// Remove a partition; existing jobs keep the nodes and limits they were submitted with
    Remove {
        /// Partition name
        partition: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct SetArgs {
    /// Partition name, 1 to 64 characters (a-z A-Z 0-9 . _ - @)
    partition: String,
    /// Select the partition's nodes by label, as in `ares submit --constraint` [default: all]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "EXPR")]
    constraint: String,
    /// Time limit for jobs that do not set one, such as 1h [default: none]
    #[arg(long, value_name = "TIME")]
    default_limit: Option<String>,
    /// Maximum time limit for jobs in the partition [default: no maximum]
    #[arg(long, value_name = "TIME")]
    max_limit: Option<String>,
    /// Make this the default partition, replacing any previous default
    #[arg(long)]
    default: bool,
    /// Tenants that may use the partition, with their subtenants. No job of another tenant starts on its nodes
    /// [default: all]
    #[arg(long, value_name = "TENANTS", value_delimiter = ',')]
    tenants: Vec<String>,
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Set(args) => set(args, &global),
        Verb::List => list(&global),
        Verb::Remove { partition } => {
            change(v1::Partition { name: partition.clone(), ..Default::default() }, true, &global)?;
            report_change(&partition, "is removed", &global)
        }
    }
}

/// 0 stands for none.
fn limit_ms(option: &str, text: Option<&str>) -> Result<u64, Failure> {
    match text {
        Some(text) if duration_or_none_ms(option, text)? > 0 => with_unit_ms(option, text),
        _ => Ok(0),
    }
}

pub(crate) fn request(args: &SetArgs) -> Result<v1::Partition, Failure> {
    Ok(v1::Partition {
        name: args.partition.clone(),
        constraint: args.constraint.clone(),
        default_limit_ms: limit_ms("--default-limit", args.default_limit.as_deref())?,
        max_limit_ms: limit_ms("--max-limit", args.max_limit.as_deref())?,
        is_default: args.default,
        nodes: Vec::new(),
        tenants: args.tenants.iter().map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()).collect(),
    })
}

fn set(args: SetArgs, global: &Global) -> Outcome {
    let partition = request(&args)?;
    // The command replaces the partition, so an omitted --tenants opens it.
    let what = format!("is set, for tenants: {}. ares partition list shows its nodes", allowed_tenants(&partition));
    change(partition, false, global)?;
    report_change(&args.partition, &what, global)
}

fn allowed_tenants(partition: &v1::Partition) -> String {
    if partition.tenants.is_empty() { "all".to_owned() } else { partition.tenants.join(",") }
}

fn change(partition: v1::Partition, remove: bool, global: &Global) -> Result<(), Failure> {
    let client = client(global)?;
    runtime()?.block_on(async {
        let partition = Some(partition);
        let request = v1::SetPartitionRequest { request_id: proto::request_id(), partition, remove };
        let reply = with_warnings(&client, async { client.set_partition(request).await.map_err(refused) }).await?;
        exceeding_jobs::warn(&reply.exceeding);
        Ok(())
    })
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
        ],
        json: view::to_json(view::Partition::new(partition)),
    });
    output::rows(global.output, &["PARTITION", "DEFAULT", "LIMIT", "LONGEST", "MACHINES", "TENANTS"], rows.collect());
    if global.output == Format::Table && reply.partitions.is_empty() {
        eprintln!("No partitions are defined: sbatch and sinfo show all nodes as the partition main.");
    }
    Ok(ExitCode::SUCCESS)
}
