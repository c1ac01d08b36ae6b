//! `ares priority`: named priorities, and which tenants may use them.

use std::process::ExitCode;

use api_model::request::kept_fields::PrioritySettings;
use api_model::view;
use proto::v1;
use serde_json::json;

use super::tenant::is_closed_by_default;
use super::warnings::with_warnings;
use crate::connect::calls::read_mode;
use crate::connect::feature_level::require_level_of;
use crate::connect::refusal::by_options;
use crate::connect::{client, runtime};
use crate::exit::Outcome;
use crate::global::Global;
use crate::output::{self, Format, Row};
use crate::values::listed;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
EXAMPLES:
  ares priority create urgent --value 100 --preempts --tenants vision
  ares priority create spot --value -10 --preemptible
  ares submit --priority-class spot --gpus 1 -- python3 train.py")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Create a priority class
    #[command(mut_arg("value", |value| value.required(true)))]
    Create(Set),
    /// Change the given settings of a priority class, keeping the others
    Set(Set),
    /// List priority classes, highest first
    List,
    /// Remove a priority class; existing jobs keep their priority
    Remove {
        /// Priority class name
        priority: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Set {
    /// Priority class name, 1 to 64 characters (a-z A-Z 0-9 . _ - @)
    priority: String,
    /// Priority value; higher values are scheduled first, and jobs without a priority have 0
    #[arg(long, allow_negative_numbers = true, value_name = "N")]
    value: Option<i32>,
    /// Tenants that may use the class, with their subtenants; "*" admits all [default: all, but in a secure cluster
    /// nobody if the class preempts or goes before other tenants]
    #[arg(long, value_delimiter = ',', value_name = "TENANT")]
    tenants: Option<Vec<String>>,
    /// Allow jobs in this class to preempt lower-priority preemptible jobs
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_name = "true|false", hide_possible_values = true)]
    preempts: Option<bool>,
    /// Allow jobs in this class to be preempted by a higher class that has --preempts
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_name = "true|false", hide_possible_values = true)]
    preemptible: Option<bool>,
    /// Rank jobs in this class by its value before fair share: ahead of other tenants' jobs or, if it is negative,
    /// behind them
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_name = "true|false", hide_possible_values = true)]
    across_tenants: Option<bool>,
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Create(set) => change(set, true, &global),
        Verb::Set(set) => change(set, false, &global),
        Verb::List => list(&global),
        Verb::Remove { priority } => {
            let request = v1::RemovePriorityRequest { request_id: proto::request_id(), name: priority.clone() };
            let client = client(&global)?;
            runtime()?.block_on(with_warnings(&client, async { Ok(client.remove_priority(request).await?) }))?;
            done(&global, &priority, "is deleted")
        }
    }
}

/// The class after the change, and the fields that it keeps.
pub(crate) fn request(set: Set, existing: &[v1::Priority]) -> (v1::Priority, Vec<String>) {
    let Set { priority, value, tenants, preempts, preemptible, across_tenants } = set;
    let tenants = tenants.map(|names| listed(&names.join(",")));
    PrioritySettings { value, tenants, preempts, preemptible, across_tenants }.into_class(priority, existing)
}

fn change(set: Set, create: bool, global: &Global) -> Outcome {
    let name = set.priority.clone();
    let client = client(global)?;
    runtime()?.block_on(async {
        let existing = client.list_priorities(v1::ListPrioritiesRequest { read: read_mode(false) }).await?;
        let (class, keep) = request(set, &existing.priorities);
        require_level_of(&client, &class).await?;
        let request = v1::SetPriorityRequest { request_id: proto::request_id(), create, priority: Some(class), keep };
        with_warnings(&client, async { client.set_priority(request).await.map_err(by_options) }).await
    })?;
    done(global, &name, if create { "is created" } else { "is changed" })
}

fn done(global: &Global, name: &str, what: &str) -> Outcome {
    eprintln!("Priority {name} {what}.");
    match global.output {
        Format::Json | Format::Jsonl => output::json(&json!({ "priority": name })),
        Format::Name => output::data_line(name),
        Format::Table => {}
    }
    Ok(ExitCode::SUCCESS)
}

fn list(global: &Global) -> Outcome {
    let request = v1::ListPrioritiesRequest { read: read_mode(false) };
    let runtime = runtime()?;
    let client = client(global)?;
    let reply = runtime.block_on(client.list_priorities(request))?;
    let is_closed = runtime.block_on(is_closed_by_default(&client))?;
    let yes = |set: bool| if set { "yes" } else { "no" }.to_owned();
    let rows = reply.priorities.iter().map(|priority| Row {
        name: priority.name.clone(),
        cells: vec![
            priority.name.clone(),
            priority.value.to_string(),
            yes(priority.preempts),
            yes(priority.preemptible),
            allowed_tenants(priority, is_closed),
            yes(priority.across_tenants),
        ],
        json: view::to_json(view::Priority::new(priority)),
    });
    let titles = ["PRIORITY", "VALUE", "PREEMPTS", "PREEMPTIBLE", "TENANTS", "ACROSS-TENANTS"];
    output::rows(global.output, &titles, rows.collect());
    Ok(ExitCode::SUCCESS)
}

/// Whether a secure cluster admits only the tenants that the class lists.
pub(super) fn needs_tenant_list(class: &v1::Priority) -> bool {
    class.preempts || class.across_tenants && class.value > 0
}

fn allowed_tenants(class: &v1::Priority, is_closed_by_default: bool) -> String {
    match class.tenants.as_slice() {
        [] if needs_tenant_list(class) && is_closed_by_default => "none".to_owned(),
        [] => "all".to_owned(),
        tenants => tenants.join(","),
    }
}
