//! `ares priority`: named priorities, and which tenants may use them.

use std::process::ExitCode;

use api_model::view;
use proto::v1;
use serde_json::json;

use super::warnings::with_warnings;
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
    Create(Set),
    /// Replace all settings of a priority class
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
            let client = client(&global)?;
            runtime()?.block_on(with_warnings(&client, async { Ok(client.remove_priority(request).await?) }))?;
            done(&global, &priority, "is deleted")
        }
    }
}

pub(crate) fn request(set: Set) -> v1::Priority {
    v1::Priority {
        name: set.priority,
        value: set.value,
        tenants: set.tenants,
        preempts: set.preempts,
        preemptible: set.preemptible,
    }
}

fn change(set: Set, create: bool, global: &Global) -> Outcome {
    let name = set.priority.clone();
    let priority = request(set);
    let (runtime, client) = (runtime()?, client(global)?);
    let before = runtime.block_on(client.list_priorities(v1::ListPrioritiesRequest { read: read_mode(false) }))?;
    let dropped = before.priorities.iter().find(|old| old.name == name).map(|old| dropped_settings(old, &priority));
    let request = v1::SetPriorityRequest { request_id: proto::request_id(), create, priority: Some(priority) };
    let change = async { client.set_priority(request).await.map_err(by_options) };
    runtime.block_on(with_warnings(&client, change))?;
    for (effect, option) in dropped.unwrap_or_default() {
        eprintln!("WARNING: priority {name} {effect}. To undo that, repeat the command with {option}.");
    }
    done(global, &name, if create { "is created" } else { "is changed" })
}

/// The effect of each setting that a replacement omits, and the option that keeps it.
fn dropped_settings(old: &v1::Priority, new: &v1::Priority) -> Vec<(&'static str, String)> {
    let is_opened = !old.tenants.is_empty() && new.tenants.is_empty();
    let settings = [
        (is_opened, "is now open to all tenants", format!("--tenants {}", old.tenants.join(","))),
        (old.preempts && !new.preempts, "no longer preempts", "--preempts".to_owned()),
        (old.preemptible && !new.preemptible, "is no longer preemptible", "--preemptible".to_owned()),
    ];
    settings.into_iter().filter_map(|(is_dropped, effect, option)| is_dropped.then_some((effect, option))).collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redefining_a_priority_class_reports_only_the_dropped_settings() {
        let plain = v1::Priority::default();
        let rush = v1::Priority { tenants: vec!["a".into(), "b".into()], preempts: true, ..plain.clone() };
        let options: Vec<String> = dropped_settings(&rush, &plain).into_iter().map(|(_, option)| option).collect();
        assert_eq!(options, ["--tenants a,b", "--preempts"]);
        assert!(dropped_settings(&rush, &rush).is_empty() && dropped_settings(&plain, &rush).is_empty());
    }
}
