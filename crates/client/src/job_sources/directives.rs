//! Options of `ares submit` that come from files: the `#ARES` lines of a script, and their precedence.

use std::ops::Range;

use api_model::request::Gpus;
use clap::{Arg, ArgAction};
use job_runtime::sweep_item::Word;

use super::command_line::{self, Line, ParsedOption, overrides};
use super::script_lines::{Mark, directive_words};
use crate::config::nearest;
use crate::exit::Failure;
use crate::job::definitions;
use crate::user_text::excerpt::Source;

/// Options that accumulate across all sources.
pub const ADDED: [&str; 2] = ["env", "label"];

/// An option of Ares that a file asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directive {
    /// Its long name, without dashes.
    pub option: String,
    /// As it would be typed, such as `--gpus=2`.
    pub words: Vec<String>,
    /// Where it stands in the text.
    pub at: Range<usize>,
}

impl Directive {
    pub fn values(&self) -> impl Iterator<Item = String> {
        self.words.iter().filter_map(|word| Some(word.split_once('=')?.1.to_owned()))
    }

    /// `persist = false` contradicts nothing, and without it the job would get the default.
    fn supersedes_directive(&self, other: &Directive) -> bool {
        let is_persist_off = other.option == "persist" && other.words.iter().all(|word| word.ends_with('='));
        !is_persist_off && self.supersedes(&other.option)
    }

    /// Whether it makes an option of lower precedence pointless, although the parser accepts both together.
    fn supersedes(&self, other: &str) -> bool {
        match (self.option.as_str(), other) {
            ("gpus", "gpu-type") => {
                self.values().any(|value| value.parse::<Gpus>().is_ok_and(|gpus| !gpus.types().is_empty()))
            }
            ("gpus", "gpu-mem") => self.values().any(|value| !matches!(value.parse(), Ok(Gpus::Machine(_)))),
            ("gpu-mem", "gpus") => true,
            // A relative directory is one within the upload.
            ("chdir", "upload" | "persist") => self.values().any(|dir| dir.starts_with('/')),
            // Without its upload a job runs in the project's directory, where files persist anyway.
            ("upload", "persist") => self.words.iter().all(|word| word.ends_with('=')),
            // Such a job cannot take its files along.
            ("anywhere" | "cluster" | "region", "persist") => true,
            ("upload", "chdir") => self.words.iter().any(|word| !word.ends_with('=')),
            _ => false,
        }
    }
}

impl From<&ParsedOption<'_>> for Directive {
    fn from(option: &ParsedOption) -> Self {
        Self { option: option.name().to_owned(), words: vec![option.word()], at: 0..0 }
    }
}

/// The mark of a script's directives, if it has any.
pub fn has_some(text: &str) -> Option<&'static str> {
    [Mark::Slurm, Mark::Ares].into_iter().find(|mark| mark.is_in(text)).map(Mark::text)
}

/// The options of a script's `#ARES` lines that take effect.
pub fn parse_directives(source: &Source) -> Result<Vec<Directive>, Failure> {
    Ok(merged(vec![of_ares(source, &directive_words(source, Mark::Ares)?)?]))
}

/// The options of `#ARES` lines, where `-o` and `--output` name the file for the output, as with `#SBATCH`.
fn of_ares(source: &Source, words: &[Word]) -> Result<Vec<Directive>, Failure> {
    let output = |text: &str| match text.strip_prefix("--output").or_else(|| text.strip_prefix("-o")) {
        Some(rest) if rest.is_empty() || rest.starts_with('=') => format!("--stdout{rest}"),
        Some(rest) if !text.starts_with("--") => format!("--stdout={rest}"),
        _ => text.to_owned(),
    };
    let texts: Vec<String> = words.iter().map(|word| output(&word.text)).collect();
    let definitions = definitions();
    let (parsed, next) = command_line::parse_options(&definitions, &texts);
    if let Some(word) = words.get(next) {
        return Err(unread(source, &definitions, word));
    }
    let wish = |(nth, one): (usize, &ParsedOption)| {
        let last = parsed.get(nth + 1).map_or(next, |other| other.at).saturating_sub(1).max(one.at);
        Directive {
            option: one.name().to_owned(),
            words: vec![one.word()],
            at: words[one.at].at.start..words[last].at.end,
        }
    };
    Ok(parsed.iter().enumerate().map(wish).collect())
}

/// The refusal of a word in an `#ARES` line at which its options end.
fn unread(source: &Source, definitions: &clap::Command, word: &Word) -> Failure {
    let name = word.text.trim_start_matches('-').split('=').next().unwrap_or_default();
    let is_known =
        |option: &Arg| option.get_long() == Some(name) || option.get_short().map(String::from).as_deref() == Some(name);
    if !word.text.starts_with('-') {
        return source
            .error_at(&word.at, format!("unexpected argument {:?}", word.text))
            .advise("quote values that contain spaces");
    }
    if definitions.get_arguments().any(is_known) {
        return source.error_at(&word.at, format!("{} needs a value", word.text));
    }
    let failure = source.error_at(&word.at, format!("unknown option {}", word.text));
    if let Some(advice) = advice_for_removed(name) {
        return failure.advise(advice);
    }
    match nearest(definitions.get_arguments(), name) {
        Some(near) => failure.advise(format!("did you mean --{near}?")),
        None => failure.advise("see ares help submit for the job options"),
    }
}

/// What to do instead of an option that adapted Slurm's scripts. `name` has no dashes.
pub fn advice_for_removed(name: &str) -> Option<&'static str> {
    match name {
        "once" | "compat" => {
            Some("write the job's resources as #SBATCH lines: such a script runs once, with Slurm's variables")
        }
        "leave-out" => Some("omit it: #SBATCH lines are read as by sbatch, and ##SBATCH disables one"),
        _ => None,
    }
}

/// Whether a command-line option overrides this directive.
pub fn goes_before(line: &Line, explicit: &[ParsedOption], wish: &Directive) -> bool {
    let option = line.command.get_arguments().find(|option| option.get_long() == Some(wish.option.as_str()));
    let is_over = |one: &ParsedOption| option.is_some_and(|option| overrides(&line.command, one.option, option));
    let supersedes = |one: &ParsedOption| Directive::from(one).supersedes_directive(wish);
    !ADDED.contains(&wish.option.as_str()) && explicit.iter().any(|one| is_over(one) || supersedes(one))
}

/// The fields of `JobRequest` that a weaker source cannot set beside these directives.
pub fn overridden_fields(directives: &[Directive]) -> Vec<String> {
    let definitions = definitions();
    let mut fields = Vec::new();
    for directive in directives {
        let Some(own) = definitions.get_arguments().find(|it| it.get_long() == Some(&directive.option)) else {
            continue;
        };
        for option in definitions.get_arguments() {
            if overrides(&definitions, own, option) || directive.supersedes(option.get_long().unwrap_or_default()) {
                fields.push(option.get_id().to_string());
            }
        }
    }
    fields
}

/// Merges directives into command-line order. Later files take precedence. Within a file, an option
/// adds up if it does on the command line; of any other the last one counts.
pub fn merged(files: Vec<Vec<Directive>>) -> Vec<Directive> {
    let definitions = definitions();
    let option = |name: &str| definitions.get_arguments().find(|option| option.get_long() == Some(name));
    let mut counting: Vec<Directive> = Vec::new();
    for wishes in files.into_iter().rev() {
        let before = counting.clone();
        for wish in wishes.into_iter().rev() {
            let is_added = ADDED.contains(&wish.option.as_str());
            let is_repeated = option(&wish.option).is_some_and(|it| matches!(it.get_action(), ArgAction::Append));
            let is_again = |other: &Directive| other.option == wish.option && !is_repeated;
            let goes_before = |other: &Directive| match (option(&other.option), option(&wish.option)) {
                (Some(stronger), Some(option)) => {
                    overrides(&definitions, stronger, option) || other.supersedes_directive(&wish)
                }
                _ => false,
            };
            if is_added || !counting.iter().any(is_again) && !before.iter().any(goes_before) {
                counting.push(wish);
            }
        }
    }
    counting.reverse();
    counting
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(lines: &str) -> Result<String, String> {
        let found = parse_directives(&Source { name: "job.sh".into(), text: format!("#!/bin/sh\n{lines}\ntrue\n") });
        let found = found.map_err(|failure| format!("{}. {}\n{}", failure.message, failure.advice, failure.excerpt))?;
        Ok(found.into_iter().flat_map(|wish| wish.words).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn ares_directives_become_options() {
        for (lines, wanted) in [
            ("#ARES --gpus 2 -t 90m -o out/%j", "--gpus=2 --time-limit=90m --stdout=out/%j"),
            ("#ARES -e A=1 -e B=2 -oout --mix-types", "--env=A=1 --env=B=2 --stdout=out --mix-types"),
            ("#ARES -t 1h\n#ARES --time-limit=2h", "--time-limit=2h"),
            ("#ARES --nice 5\n#SBATCH --partition=x -N 2", "--nice=5"),
        ] {
            assert_eq!(words(lines).as_deref(), Ok(wanted), "{lines}");
        }
    }

    #[test]
    fn a_directive_may_be_repeated_whenever_its_flag_may() {
        let mut repeatable = Vec::new();
        for name in definitions().get_arguments().filter_map(Arg::get_long) {
            let value = if name == "mail-type" { "END" } else { "1" };
            let word = format!("--{name}={value}");
            if crate::job::parse([word.as_str(), word.as_str()]).is_ok() {
                assert_eq!(words(&format!("#ARES {word}\n#ARES {word}")), Ok(format!("{word} {word}")));
                repeatable.push(name.to_owned());
            }
        }
        assert!(["after", "exclude", "mail-type"].iter().all(|name| repeatable.iter().any(|it| it == name)));
    }

    #[test]
    fn directive_errors_name_their_line_and_column() {
        for (lines, wanted) in [
            ("#ARES --gpu 2", "line 2, column 7: unknown option --gpu. did you mean --gpus"),
            ("#ARES --gpus", "line 2, column 7: --gpus needs a value."),
            ("#ARES -J a b", "line 2, column 12: unexpected argument \"b\""),
            ("#ARES -J 'a", "line 2, column 10: this quote is not closed"),
            ("#ARES --once", "line 2, column 7: unknown option --once. write the job's resources as #SBATCH lines"),
        ] {
            let error = words(lines).expect_err(lines);
            assert!(error.contains(wanted), "{lines}: {error}");
        }
    }
}
