//! `ares completion`: the scripts with which shells complete the words of `ares`. They ask the hidden `ares complete` at each press of Tab,
//! so they know the options of the program that is installed, and the jobs, machines and tenants of the cluster.

mod candidates;
mod live;

use std::ffi::OsString;
use std::process::ExitCode;

use client::exit::Outcome;
use client::global::Global;
use client::output;

use super::less_common;
use candidates::Candidates;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The Ares package installs completion for all three shells.

EXAMPLES:
  source <(ares completion bash)       # this shell only; add to ~/.bashrc to keep it
  ares completion zsh >~/.zfunc/_ares  # ~/.zfunc must be in your fpath
  ares completion fish >~/.config/fish/completions/ares.fish")]
pub struct Args {
    /// Shell to generate the completion script for
    #[arg(value_name = "SHELL")]
    shell: Shell,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

pub fn run(args: Args) -> Outcome {
    output::data(match args.shell {
        Shell::Bash => include_str!("ares.bash"),
        Shell::Zsh => include_str!("ares.zsh"),
        Shell::Fish => include_str!("ares.fish"),
    });
    Ok(ExitCode::SUCCESS)
}

#[derive(Debug, clap::Args)]
pub struct CompleteArgs {
    /// Arguments after `ares`, up to the cursor; the last is the one being completed and may be empty
    #[arg(last = true, value_name = "WORDS")]
    words: Vec<OsString>,
}

/// Prints a line for each word that may stand there, with its help behind a tab; or one of `:files`, `:directories` and `:command`, which the
/// shell completes by itself. Without an answer from the cluster nothing is printed.
pub fn complete(args: CompleteArgs, global: &Global) -> Outcome {
    let words: Vec<String> = args.words.iter().map(|word| word.to_string_lossy().into_owned()).collect();
    let (typed, before) = words.split_last().map_or(("", &words[..]), |(typed, before)| (typed.as_str(), before));
    let is_help = before.first().is_some_and(|word| word == "help");
    let mut command = if is_help { less_common::listed_last() } else { less_common::hidden() };
    command.build();
    match candidates::next(&command, before, typed) {
        Candidates::Files => println!(":files"),
        Candidates::Directories => println!(":directories"),
        Candidates::Command => println!(":command"),
        Candidates::Words(words) => print(&words, "", typed),
        // Several may follow each other, separated by commas.
        Candidates::Live { kind, prefix } => {
            let begun = typed.strip_prefix(&prefix).unwrap_or_default();
            print(&live::fetch_candidates(kind, begun, global), &prefix, typed);
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn print(words: &[(String, String)], prefix: &str, typed: &str) {
    let begun =
        words.iter().map(|(word, help)| (format!("{prefix}{word}"), help)).filter(|(word, _)| word.starts_with(typed));
    // The shell shows both on the terminal.
    let lines: String =
        begun.map(|(word, help)| format!("{}\t{}\n", output::visible(&word), output::visible(help))).collect();
    output::data(&lines);
}
