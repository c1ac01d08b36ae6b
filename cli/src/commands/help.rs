//! `ares help`: the topics that belong to no single command, and each command's own help.

use std::process::ExitCode;

use clap::CommandFactory;
use client::exit::{Failure, Outcome};
use client::submit::job_file::schema::schema;

use super::help_topics::{ENVIRONMENT, EXIT_CODES};
use crate::Cli;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// exit-codes, environment, job-schema (of job files, for editors), or a command
    #[arg(value_name = "TOPIC")]
    topic: Vec<String>,
}

pub fn run(args: Args) -> Outcome {
    match args.topic.first().map(String::as_str) {
        Some("exit-codes") => print!("{EXIT_CODES}"),
        Some("environment") => print!("{ENVIRONMENT}"),
        Some("job-schema") => println!("{:#}", schema()),
        _ => print!("{}", of_command(&args.topic)?),
    }
    Ok(ExitCode::SUCCESS)
}

fn of_command(path: &[String]) -> Result<clap::builder::StyledStr, Failure> {
    let mut command = Cli::command();
    command.build();
    for name in path {
        command = command.find_subcommand(name).cloned().ok_or_else(|| {
            Failure::usage(format!("there is no help for {:?}", path.join(" ")))
                .advise("topics are exit-codes, environment, job-schema and every command: ares help lists them")
        })?;
    }
    Ok(command.render_help())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    /// A line is pasted whole, with its remark.
    #[test]
    fn the_examples_of_a_user_are_accepted() {
        let command = Cli::command();
        let names = "submit run dev wait logs fetch cancel resubmit update queue history";
        for name in names.split(' ') {
            let help = command.find_subcommand(name).and_then(|found| found.get_after_help()).map(ToString::to_string);
            let help = help.unwrap_or_else(|| panic!("{name} has no examples"));
            let lines: Vec<&str> = help.lines().filter_map(|line| line.strip_prefix("  ares ")).collect();
            assert!(!lines.is_empty(), "{name}");
            for line in lines {
                let typed = line.split(" #").next().unwrap_or_default();
                // A script is read before its line is parsed.
                let typed = &typed.replace(" job.sh", " -- job.sh");
                // What a shell runs first stands for a job.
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
