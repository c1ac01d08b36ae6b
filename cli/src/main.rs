//! `ares`: the replica, the agent and the client in one binary. This file parses the command line, and `commands` dispatches
//! it to the `client` and `slurm` crates or to `daemon`. Without the feature `daemons` the binary is the client alone.

// The client's print macros replace the standard ones, which escape nothing.
#![deny(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
extern crate client;

mod commands;
#[cfg_attr(not(feature = "daemons"), path = "client_only.rs")]
mod daemon;
mod suggestions;

/// The C library's allocator caused half of a busy replica's CPU cost; this one is made for many threads.
#[cfg(feature = "daemons")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::ErrorKind::{DisplayHelp, DisplayHelpOnMissingArgumentOrSubcommand};
use clap::{Args, FromArgMatches, Parser};
use client::connect;
use client::exit::{self, Failure};
use client::global::Global;
use client::job_sources::job_file;
use client::output::{self, RequestedFormat, logging};
use client::process::signals;

use commands::{Command, help, less_common, short_help};

/// A self-contained, Raft-replicated scheduler for GPU clusters.
#[derive(Debug, Parser)]
#[command(name = "ares", bin_name = "ares", version, disable_help_subcommand = true, max_term_width = help::WIDTH)]
#[command(
    after_help = "See also `ares help COMMAND`, `ares help scripting`, `ares help exit-codes` and `ares help environment`."
)]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

impl Cli {
    /// A parser that knows this command alone, if it is a frequent one: building that of all takes a third of a short command's time.
    /// clap's own `defer` would change the texts and the order of the help.
    fn brief(name: &str) -> Option<clap::Command> {
        let command = Command::frequent(name)?;
        Some(Global::augment_args(clap::Command::new("ares")).disable_help_subcommand(true).subcommand(command))
    }

    /// Falls back to the full parser for help and errors.
    fn read(words: &[OsString]) -> Result<Self, clap::Error> {
        let brief = words.get(1).and_then(|name| Self::brief(name.to_str()?));
        let matches = brief.and_then(|parser| parser.try_get_matches_from(words).ok());
        let read = matches.and_then(|mut matches| Self::from_arg_matches_mut(&mut matches).ok());
        read.map_or_else(|| Self::try_parse_from(words), Ok)
    }
}

/// Activates the bug that ARES_PLANTED names, in test builds with the feature `planted`.
#[cfg(feature = "planted")]
fn plant() {
    let named = std::env::var("ARES_PLANTED").unwrap_or_default();
    planted::choose(planted::Bug::ALL.iter().copied().find(|bug| bug.name() == named));
}

/// Whether errors are wanted as JSON, for a line that may not parse. `variable` is ARES_OUTPUT.
fn asks_for_json(args: &[OsString], variable: Option<&str>) -> bool {
    let words: Vec<&str> = args.iter().filter_map(|arg| arg.to_str()).take_while(|word| *word != "--").collect();
    let format = |at: usize| match words[at] {
        "-o" | "--output" => words.get(at + 1).copied(),
        word => ["--output=", "-o=", "-o"].into_iter().find_map(|option| word.strip_prefix(option)),
    };
    matches!((0..words.len()).rev().find_map(format).or(variable), Some("json" | "jsonl"))
}

fn main() -> ExitCode {
    #[cfg(feature = "planted")]
    plant();
    signals::clear_inherited();
    let args: Vec<OsString> = std::env::args_os().collect();
    if let Some(code) = slurm::main(&args) {
        return code;
    }
    // The shim is started once per rank and must be cheap: it goes before everything else.
    #[cfg(feature = "daemons")]
    if args.get(1).is_some_and(|arg| arg == "shim") {
        return ExitCode::from(gpu_agent::shim::main(&args[2..]).clamp(0, 255) as u8);
    }
    job_runtime::own_binary::restore_process_name();
    exit::report_as_json(asks_for_json(&args, std::env::var("ARES_OUTPUT").ok().as_deref()));
    #[cfg(feature = "daemons")]
    let daemon::lifecycle::ExpandedArgs { words, file } = match daemon::lifecycle::expand_args(&args) {
        Ok(completed) => completed,
        Err(failure) => return failure.report(),
    };
    #[cfg(not(feature = "daemons"))]
    let words = args.clone();
    let given = match job_file::expand_args(words) {
        Ok(given) => given,
        Err(failure) => return failure.report(),
    };
    let mut cli = match Cli::read(&given.words) {
        Ok(cli) => cli,
        Err(error) if matches!(error.kind(), DisplayHelp | DisplayHelpOnMissingArgumentOrSubcommand) => {
            if let Some(text) = short_help::for_line(&given.words) {
                output::data(&text);
                return ExitCode::SUCCESS;
            }
            help::with_groups(less_common::hidden()).try_get_matches_from(&given.words).err().unwrap_or(error).exit()
        }
        // Help and version are not errors; anything else is exit code 2.
        Err(error) => {
            let of_file = given.locate_error(&error);
            #[cfg(feature = "daemons")]
            let of_file = file.and_then(|file| file.locate_error(&error)).or(of_file);
            if let Some(failure) = of_file.or_else(|| suggestions::suggest(&error, &args)) {
                return failure.report();
            }
            let error = suggestions::plain_usage(error, &args);
            if !error.use_stderr() {
                error.exit();
            }
            if exit::reports_json() {
                return Failure::usage(exit::in_one_line(&error)).report();
            }
            error.to_string().lines().for_each(|line| eprintln!("{line}"));
            return ExitCode::from(exit::USAGE);
        }
    };
    exit::report_as_json(matches!(cli.global.requested_format, RequestedFormat::Json | RequestedFormat::Jsonl));
    if let Err(failure) = cli.command.attach(given, &cli.global) {
        return failure.report();
    }
    match cli.global.requested_format.format() {
        Some(format) => cli.global.output = format,
        None if cli.command.has_format(cli.global.requested_format) => {}
        None => return cli.global.requested_format.refused().report(),
    }
    let _written = logging::start(&cli.global.log, cli.command.is_daemon());
    match commands::run(cli.command, cli.global) {
        Ok(code) => code,
        Err(failure) => connect::gate::explain_failure(failure).report(),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn single_command_parsers_have_the_same_options_as_the_full_parser() {
        let built = |mut parser: clap::Command, name: &str| {
            parser.build();
            let command = parser.find_subcommand(name).expect("its command");
            let verbs: Vec<&str> = command.get_subcommands().map(clap::Command::get_name).collect();
            let options = command.get_arguments().filter(|option| option.get_id() != "help");
            format!("{:#?} {:#?} {verbs:?}", options.collect::<Vec<_>>(), command.get_groups().collect::<Vec<_>>())
        };
        let whole = Cli::command();
        let names = whole.get_subcommands().map(clap::Command::get_name);
        let brief: Vec<(&str, clap::Command)> = names.filter_map(|name| Some((name, Cli::brief(name)?))).collect();
        assert_eq!(brief.len(), 16);
        for (name, parser) in brief {
            assert_eq!(built(parser, name), built(whole.clone(), name), "{name}");
        }
    }

    #[test]
    fn cli_read_gives_the_same_result_as_the_full_parser() {
        for line in [
            "queue -o json --server a:1",
            "-o json queue",
            "submit --gpus 2 -J x -- python -o json",
            "wait 3 4",
            "queue --help",
            "queue --version",
            "queue --no-such",
            "lock help",
            "show",
        ] {
            let words: Vec<OsString> = ["ares"].into_iter().chain(line.split(' ')).map(OsString::from).collect();
            let describe =
                |read: Result<Cli, clap::Error>| read.map(|cli| format!("{cli:?}")).map_err(|no| no.to_string());
            assert_eq!(describe(Cli::read(&words)), describe(Cli::try_parse_from(&words)), "{line}");
        }
    }

    #[test]
    fn json_output_is_detected_before_the_arguments_are_parsed() {
        let asks =
            |line: &str, variable| asks_for_json(&line.split(' ').map(OsString::from).collect::<Vec<_>>(), variable);
        for line in ["ares -o json shw", "ares show --output=jsonl", "ares show -ojson --no-such"] {
            assert!(asks(line, None), "{line}");
        }
        assert!(asks("ares show", Some("json")) && !asks("ares show -o table", Some("json")));
        assert!(!asks("ares run -- tool -o json", None) && !asks("ares show -o", None));
    }
}
