//! `ares help`: the topics that belong to no single command, and each command's complete help.

use std::process::ExitCode;

use client::exit::{Failure, Outcome};
use client::job_sources::job_file::schema::schema;
use client::output;

use super::help_topics::{ENVIRONMENT, EXIT_CODES, SCRIPTING};
use super::less_common;

/// The maximum line width of help texts.
pub const WIDTH: usize = 100;

/// The sections of `ares help`, and the commands in each.
const GROUPS: [(&str, &str); 6] = [
    (
        "Job",
        "init submit run wait logs show why exec attach forward ssh ssh-config fetch rm cancel hold release \
         requeue resubmit update service",
    ),
    ("Cluster status", "queue top open nodes topology history report rules"),
    (
        "Administration",
        "node gpu site tenant priority license partition reservation policy people token invite audit \
         cluster backup clusters verify",
    ),
    ("Daemon", "setup doctor dev server agent gate"),
    ("Other", "login config simulate slurm-links completion version help"),
    ("Less common", less_common::COMMANDS),
];

#[derive(Debug, clap::Args)]
pub struct Args {
    /// A command, or one of: scripting, exit-codes, environment, job-schema (JSON Schema of job files, for editors)
    #[arg(value_name = "TOPIC")]
    topic: Vec<String>,
}

pub fn run(args: Args) -> Outcome {
    match args.topic.first().map(String::as_str) {
        Some("scripting") => output::data(SCRIPTING),
        Some("exit-codes") => output::data(EXIT_CODES),
        Some("environment") => output::data(ENVIRONMENT),
        Some("job-schema") => output::data_line(format!("{:#}", schema())),
        _ => output::data(&of_command(&args.topic)?.to_string()),
    }
    Ok(ExitCode::SUCCESS)
}

fn of_command(path: &[String]) -> Result<clap::builder::StyledStr, Failure> {
    let mut command = with_groups(less_common::listed_last());
    command.build();
    for name in path {
        command = command.find_subcommand(name).cloned().ok_or_else(|| {
            Failure::usage(format!("there is no help for {:?}", path.join(" "))).advise(
                "topics are scripting, exit-codes, environment, job-schema and every command: ares help lists them",
            )
        })?;
    }
    Ok(command.render_help())
}

/// Lists the subcommands by group in the help. clap has only one section for them, so each group is rendered separately.
pub fn with_groups(root: clap::Command) -> clap::Command {
    let sections = GROUPS.map(|(title, names)| {
        let commands = names.split(' ').filter_map(|name| root.find_subcommand(name));
        let shown: Vec<&clap::Command> = commands.filter(|command| !command.is_hide_set()).collect();
        if shown.is_empty() {
            return String::new();
        }
        let list = clap::Command::new("ares")
            .subcommands(shown.into_iter().enumerate().map(|(order, command)| command.clone().display_order(order)))
            .disable_help_subcommand(true)
            .max_term_width(WIDTH)
            .help_template("{subcommands}")
            .render_help();
        format!("{title} commands:\n{list}\n")
    });
    let template = ["{about}\n\n{usage-heading} {usage}\n\n", &sections.concat(), "{all-args}{after-help}"].concat();
    root.help_template(template)
        .override_usage("ares [OPTIONS] <COMMAND>")
        .mut_subcommands(|command| command.hide(true))
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::Cli;

    #[test]
    fn each_visible_command_is_in_one_group() {
        let root = Cli::command();
        let mut visible: Vec<&str> =
            root.get_subcommands().filter(|command| !command.is_hide_set()).map(clap::Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn no_command_or_option_has_a_second_name() {
        let mut commands = vec![Cli::command()];
        while let Some(command) = commands.pop() {
            assert_eq!(command.get_all_aliases().next(), None, "{command}");
            for option in command.get_arguments() {
                assert_eq!((option.get_all_aliases(), option.get_all_short_aliases()), (None, None), "{command}");
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }

    /// A line is pasted whole, with its remark.
    #[test]
    fn examples_in_the_help_of_job_commands_parse() {
        let command = Cli::command();
        let names = "submit run dev wait logs fetch rm cancel resubmit update queue history";
        for name in names.split(' ') {
            let help = command.find_subcommand(name).and_then(|found| found.get_after_help()).map(ToString::to_string);
            let help = help.unwrap_or_else(|| panic!("{name} has no examples"));
            let lines: Vec<&str> = help.lines().filter_map(|line| line.strip_prefix("  ares ")).collect();
            assert!(!lines.is_empty(), "{name}");
            for line in lines {
                let typed = line.split(" #").next().unwrap_or_default();
                // A script is read before its line is parsed.
                let typed = &typed.replace(" job.sh", " -- job.sh");
                // A command substitution stands for a job ID.
                let (outer, inner) = typed.split_once("$(ares ").map_or((typed.to_owned(), None), |(before, rest)| {
                    let (inner, after) = rest.split_once(')').expect("a closing bracket");
                    (format!("{before}17{after}"), Some(inner))
                });
                for one in outer.split(" && ").chain(inner) {
                    let words =
                        shlex::split(&format!("ares {}", one.trim_start_matches("ares "))).expect("whole quotes");
                    Cli::try_parse_from(words).unwrap_or_else(|error| panic!("{line}: {error}"));
                }
            }
        }
    }
}
