//! `ares priority`: named priorities, and which tenants may use them.

use std::process::ExitCode;

use api_model::view;
use proto::error::detailed;
use proto::v1;
use serde_json::json;

use crate::connect::calls::read_mode;
use crate::connect::refusal::by_options;
use crate::connect::{client, runtime};
use crate::exit::Outcome;
use crate::global::Global;
use crate::output::{self, Format, Row};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
EXAMPLES:
  ares priority create urgent --value 100 --preempts
  ares priority create spot --value -10 --preemptible
  ares submit --priority-class spot --gpus 1 -- python3 train.py")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Create a priority class
    #[command(alias = "add")]
    Create(Set),
    /// Replace all settings of a priority class
    Set(Set),
    /// List priority classes, highest first
    List,
    /// Remove a priority class; existing jobs keep their priority
    #[command(alias = "delete")]
    Remove {
        /// Priority class name
        priority: String,
    },
}

#[derive(Debug, clap::Args)]
struct Set {
    /// Priority class name, 1 to 64 characters (a-z A-Z 0-9 . _ - @)
    priority: String,
    /// Priority value; higher values are scheduled first, and jobs without a priority have 0
    #[arg(long, allow_negative_numbers = true, value_name = "N")]
    value: i32,
    /// Restrict the class to these tenants and their subtenants [default: all]
    #[arg(long, value_delimiter = ',', value_name = "TENANT")]
    tenants: Vec<String>,
    /// Allow jobs in this class to preempt lower-priority preemptible jobs
    #[arg(long)]
    preempts: bool,
    /// Allow jobs in this class to be preempted by a higher class that has --preempts
    #[arg(long)]
    preemptible: bool,
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Create(set) => change(set, true, &global),
        Verb::Set(set) => change(set, false, &global),
        Verb::List => list(&global),
        Verb::Remove { priority } => {
            let request = v1::RemovePriorityRequest { request_id: proto::request_id(), name: priority.clone() };
            runtime()?.block_on(client(&global)?.remove_priority(request))?;
            done(&global, &priority, "is deleted")
        }
    }
}

fn change(set: Set, create: bool, global: &Global) -> Outcome {
    let name = set.priority.clone();
    let priority = v1::Priority {
        name: set.priority,
        value: set.value,
        tenants: set.tenants,
        preempts: set.preempts,
        preemptible: set.preemptible,
    };
    let request = v1::SetPriorityRequest { request_id: proto::request_id(), create, priority: Some(priority) };
    runtime()?.block_on(detailed(client(global)?.set_priority(request))).map_err(by_options)?;
    done(global, &name, if create { "is created" } else { "is changed" })
}

fn done(global: &Global, name: &str, what: &str) -> Outcome {
    eprintln!("Priority {name} {what}.");
    match global.output {
        Format::Json | Format::Jsonl => output::json(&json!({ "priority": name })),
        Format::Name => println!("{name}"),
        Format::Table => {}
    }
    Ok(ExitCode::SUCCESS)
}

fn list(global: &Global) -> Outcome {
    let request = v1::ListPrioritiesRequest { read: read_mode(false) };
    let reply = runtime()?.block_on(client(global)?.list_priorities(request))?;
    let yes = |set: bool| if set { "yes" } else { "no" }.to_owned();
    let rows = reply.priorities.iter().map(|priority| Row {
        name: priority.name.clone(),
        cells: vec![
            priority.name.clone(),
            priority.value.to_string(),
            yes(priority.preempts),
            yes(priority.preemptible),
            if priority.tenants.is_empty() { "all".to_owned() } else { priority.tenants.join(",") },
        ],
        json: view::to_json(view::Priority::new(priority)),
    });
    output::rows(global.output, &["PRIORITY", "VALUE", "PREEMPTS", "PREEMPTIBLE", "TENANTS"], rows.collect());
    Ok(ExitCode::SUCCESS)
}
