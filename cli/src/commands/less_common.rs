//! The commands and options that `--help` and completion omit, so that they teach one way for each task.
//!
//! They are hidden in a copy of the parser that only renders help. Hiding them in their definitions would also remove
//! them from `ares help`, the man pages and the job schema. `docs/reference/cli.md` lists them all.

use clap::builder::PossibleValuesParser;
use clap::{Arg, Command, CommandFactory};

use crate::Cli;

pub const COMMANDS: &str = "checkpoint fence lock get watch bench join";

const JOB_OPTIONS: &str = "--file --gpu-ids --rank-variables --open-mode --priority \
                           --retry-initial --retry-multiplier --retry-max --stall-startup --stall-pattern --stall-file \
                           --signal-scope --region --max-price --return-after --data --wait-for-nodes";

/// The subcommands, options and positional values that each command omits.
const OMITTED: [(&str, &str); 8] = [
    ("ares", COMMANDS),
    ("ares backup", "save"),
    ("ares config", "start export"),
    ("ares submit", JOB_OPTIONS),
    ("ares run", JOB_OPTIONS),
    ("ares dev", JOB_OPTIONS),
    ("ares service deploy", JOB_OPTIONS),
    ("ares update", "--priority --retry-initial --retry-multiplier --retry-max --stall-startup --wait-for-nodes"),
];

const HEADING: &str = "Less common options";

/// The parser for `-h`, `--help` and completion. It accepts the same lines as the real one.
pub fn hidden() -> Command {
    rewrite(Cli::command(), "ares", hide)
}

/// The parser for `ares help`, which lists the less common options last.
pub fn listed_last() -> Command {
    rewrite(Cli::command(), "ares", list_last)
}

/// Edits the command at `path`, and all commands below it.
fn rewrite(command: Command, path: &str, edit: fn(Command, &str) -> Command) -> Command {
    edit(command, path).mut_subcommands(|below| {
        let path = format!("{path} {}", below.get_name());
        rewrite(below, &path, edit)
    })
}

fn omitted_by(path: &str) -> Vec<&'static str> {
    OMITTED.iter().filter(|(of, _)| *of == path).flat_map(|(_, words)| words.split(' ')).collect()
}

fn is_among(option: &Arg, omitted: &[&str]) -> bool {
    option.get_long().is_some_and(|long| omitted.contains(&format!("--{long}").as_str()))
}

fn hide(command: Command, path: &str) -> Command {
    let omitted = omitted_by(path);
    if omitted.is_empty() {
        return command;
    }
    let pointer = format!("`{}` also lists what is less common.", path.replacen("ares", "ares help", 1));
    let notes = command.get_after_help().map(|notes| format!("{notes}\n\n")).unwrap_or_default();
    command
        .after_help(notes + &pointer)
        .mut_args(|arg| hide_arg(arg, &omitted))
        .mut_subcommands(|below| if omitted.contains(&below.get_name()) { below.hide(true) } else { below })
}

fn hide_arg(arg: Arg, omitted: &[&str]) -> Arg {
    if is_among(&arg, omitted) {
        return arg.hide(true);
    }
    let values = arg.get_possible_values();
    if !arg.is_positional() || values.is_empty() {
        return arg;
    }
    let values = values.into_iter().map(|value| {
        let is_hidden = value.is_hide_set() || omitted.contains(&value.get_name());
        value.hide(is_hidden)
    });
    arg.value_parser(PossibleValuesParser::new(values))
}

fn list_last(mut command: Command, path: &str) -> Command {
    let omitted = omitted_by(path);
    let options = command.get_arguments().filter(|arg| is_among(arg, &omitted));
    let ids: Vec<clap::Id> = options.map(|option| option.get_id().clone()).collect();
    // Headings follow the order of their first options, and `mut_arg` moves an option to the end.
    for id in ids {
        command = command.mut_arg(id.as_str(), |option| option.help_heading(HEADING));
    }
    command
}

#[cfg(test)]
mod tests {
    use client::job_sources::job_file::schema::schema;

    use super::*;

    const MAX_COMMANDS: usize = 59;
    const MAX_SUBMIT_OPTIONS: usize = 60;

    fn spellings() -> Vec<(&'static str, &'static str)> {
        OMITTED.iter().flat_map(|(path, words)| words.split(' ').map(|word| (*path, word))).collect()
    }

    fn built(mut root: Command) -> Command {
        root.build();
        root
    }

    fn at<'a>(root: &'a Command, path: &str) -> &'a Command {
        path.split(' ').skip(1).fold(root, |above, name| above.find_subcommand(name).expect(name))
    }

    /// The subcommands, options and positional values that the command's help lists.
    fn listed(command: &Command) -> Vec<String> {
        let mut words = Vec::new();
        for below in command.get_subcommands().filter(|below| !below.is_hide_set()) {
            words.push(below.get_name().to_owned());
        }
        for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
            words.extend(arg.get_long().map(|long| format!("--{long}")));
            words.extend(arg.get_short().map(|short| format!("-{short}")));
            let values = arg.get_possible_values().into_iter().filter(|it| arg.is_positional() && !it.is_hide_set());
            words.extend(values.map(|value| value.get_name().to_owned()));
        }
        words
    }

    /// A complete command line that uses the spelling.
    fn line(path: &str, word: &str) -> String {
        let operands = match word {
            "checkpoint" => "done out --token 7",
            "fence" => "show model.pt",
            "lock" => "acquire data",
            "bench" => "submit",
            "join" => "gpu1:7401 INVITATION",
            "--gpu-ids" => "index",
            "--rank-variables" => "off",
            "--open-mode" => "append",
            "--signal-scope" => "all",
            "--wait-for-nodes" => "",
            _ => "2",
        };
        let subject = match path {
            "ares update" => "17",
            "ares service deploy" => "chat --ready /health",
            _ => "",
        };
        format!("{path} {subject} {word} {operands}")
    }

    #[test]
    fn help_shows_a_limited_number_of_commands_and_submit_options() {
        let root = built(hidden());
        let commands = root.get_subcommands().filter(|command| !command.is_hide_set()).count();
        assert!(commands <= MAX_COMMANDS, "ares --help shows {commands} commands");
        let is_shown = |arg: &&Arg| !arg.is_hide_set() && !arg.is_global_set() && arg.get_id() != "help";
        let options = at(&root, "ares submit").get_arguments().filter(is_shown).filter_map(Arg::get_long).count();
        assert!(options <= MAX_SUBMIT_OPTIONS, "ares submit --help shows {options} options");
    }

    #[test]
    fn every_hidden_spelling_parses_and_is_in_the_reference() {
        let page = include_str!("../../../docs/reference/cli.md");
        let section = page.split("\n## ").find(|section| section.starts_with("Less common")).expect("the section");
        let documented: Vec<&str> = section.split('`').skip(1).step_by(2).flat_map(|code| code.split(' ')).collect();
        let (taught, mut parsers) = (built(hidden()), [Cli::command(), hidden()]);
        for (path, word) in spellings() {
            let line = line(path, word);
            for parser in &mut parsers {
                let parsed = parser.try_get_matches_from_mut(line.split_whitespace());
                parsed.unwrap_or_else(|error| panic!("{line}: {error}"));
            }
            assert!(!listed(at(&taught, path)).contains(&word.to_owned()), "{path} --help shows {word}");
            assert!(documented.contains(&word), "docs/reference/cli.md does not list {word}");
        }
    }

    #[test]
    fn ares_help_and_the_job_schema_keep_what_is_hidden() {
        let (root, schema) = (built(listed_last()), schema());
        for (path, words) in OMITTED {
            let listed = listed(at(&root, path));
            words.split(' ').for_each(|word| assert!(listed.contains(&word.to_owned()), "{path}: {word}"));
        }
        // A job file cannot contain this one.
        for option in JOB_OPTIONS.split(' ').filter(|option| *option != "--file") {
            assert!(schema["properties"][option.trim_start_matches('-')].is_object(), "{option}");
        }
    }
}
