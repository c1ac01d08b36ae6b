//! `ares rules`: the site's rules that bind the caller, with their usage.

use std::process::ExitCode;

use api_model::view;
use proto::v1;

use crate::connect::calls::read_mode;
use crate::connect::{client, runtime, user};
use crate::exit::Outcome;
use crate::global::Global;
use crate::output::{self, Format, Row};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Every requirement and cap that matches a job applies. Operators state rules in
the site file: ares site export prints all of them.

EXAMPLES:
  ares rules
  ares rules -o json")]
pub struct Args {}

pub fn run(_: Args, global: Global) -> Outcome {
    let request = v1::ListRulesRequest { read: read_mode(false), user: user() };
    let rules = runtime()?.block_on(client(&global)?.list_rules(request))?.rules;
    if global.output != Format::Table {
        let row =
            |rule| Row { name: view::rule_title(rule), cells: Vec::new(), json: view::to_json(view::Rule::new(rule)) };
        output::rows(global.output, &[], rules.iter().map(row).collect());
        return Ok(ExitCode::SUCCESS);
    }
    if rules.is_empty() {
        eprintln!("No rule binds you.");
    }
    for rule in &rules {
        println!("{}", view::rule_title(rule));
        let lines = view::rule_lines(rule);
        let width = lines.iter().map(|(label, _)| label.len()).fold("all users".len(), usize::max);
        for (label, text) in lines {
            println!("  {label:width$}  {text}");
        }
    }
    Ok(ExitCode::SUCCESS)
}
