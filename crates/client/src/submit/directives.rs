//! The lines of a script that ask for something: `#ARES`, with the options of `ares submit`, and `#SBATCH`, with Slurm's.
//! They stand before its first command.

use std::ops::Range;

use api_model::request::Gpus;
use clap::Arg;
use job_runtime::sweep_item::{Word, words};

use super::command_line::{self, Line, ParsedOption, overrides};
use super::slurm_options::{self, SlurmOption, Translation};
use crate::config::nearest;
use crate::exit::Failure;
use crate::input::excerpt::Source;
use crate::input::shell_script::code;
use crate::job::definitions;

const ARES: &str = "#ARES";
const SLURM: &str = "#SBATCH";
/// Options that accumulate across all sources.
pub const ADDED: [&str; 2] = ["env", "label"];
/// Options of which each one counts in the file that says them last.
const REPEATED: [&str; 4] = ["device", "mount", "env-file", "input"];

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

/// What the lines of a script ask for.
#[derive(Debug, Default)]
pub struct ScriptDirectives {
    pub wishes: Vec<Directive>,
    /// What the user should know about options that have no effect.
    pub remarks: Vec<String>,
}

/// The words of the script's lines, by their mark.
#[derive(Default)]
struct Lines {
    ares: Vec<Word>,
    slurm: Vec<Word>,
    /// The first line with a mark that stands behind a command.
    late: Option<Range<usize>>,
}

/// Whether a script has such lines.
pub fn has_some(text: &str) -> Option<&'static str> {
    let is_marked =
        |mark: &&str| text.lines().take_while(|line| !is_command(line)).any(|line| rest(line, mark).is_some());
    [SLURM, ARES].into_iter().find(is_marked)
}

/// Rejects unsupported options. `explicit` has the command line's options and `left_out` the Slurm options to ignore,
/// both as long names without dashes.
pub fn parse_directives(
    source: &Source,
    explicit: &[String],
    left_out: &[String],
) -> Result<ScriptDirectives, Failure> {
    let lines = Lines::of(source)?;
    let ours = of_ares(source, &lines.ares)?;
    let mut found = ScriptDirectives::default();
    if let Some(late) = lines.late {
        let line = 1 + source.text[..late.start].matches('\n').count();
        found
            .remarks
            .push(format!("{}: line {line} is ignored because it comes after the first command.", source.name));
    }
    let theirs = slurm_options::options(lines.slurm).map_err(|word| {
        source
            .error_at(&word.at, format!("unexpected argument {:?}", word.text))
            .advise("write NAME=VALUE without spaces")
    })?;
    let explicit: Vec<String> = explicit.iter().cloned().chain(ours.iter().map(|wish| wish.option.clone())).collect();
    let tasks = slurm_options::tasks(&theirs);
    if tasks > 1 && !explicit.iter().any(|name| name == "ranks-per-node") {
        found.remarks.push(format!(
            "{0} runs once per node, with the resources of all {tasks} tasks. To run it once per task, add --ranks-per-node {tasks}.",
            source.name
        ));
    }
    let theirs = slurm_options::translated(theirs, &explicit).into_iter();
    let theirs = theirs.filter(|(theirs, _)| !left_out.iter().any(|name| theirs.name.trim_start_matches('-') == name));
    let mut lacking = Vec::new();
    for (theirs, fate) in theirs {
        match fate {
            Translation::Same(words) => {
                found.wishes.extend(words.into_iter().map(|word| translated_directive(word, &theirs)))
            }
            // A script with #ARES lines was made for Ares, too: what only Slurm has is for Slurm.
            Translation::Lacking(_) if !ours.is_empty() => {
                found.remarks.push(format!("{}: {} is ignored.", source.name, theirs.name));
            }
            Translation::Lacking(near) => lacking.push((theirs, near)),
        }
    }
    if !lacking.is_empty() {
        return Err(refusal(source, &lacking));
    }
    found.wishes = merged(vec![found.wishes, ours]);
    Ok(found)
}

/// The words of the script's `#SBATCH` lines.
pub fn sbatch_words(source: &Source) -> Result<Vec<String>, Failure> {
    Ok(Lines::of(source)?.slurm.into_iter().map(|word| word.text).collect())
}

/// An option of Ares that stands for one of Slurm.
pub fn translated_directive(word: String, theirs: &SlurmOption) -> Directive {
    let name = word.trim_start_matches('-').split('=').next().unwrap_or_default();
    Directive { option: name.to_owned(), words: vec![word], at: theirs.at.clone() }
}

/// Reports all unsupported options at once.
fn refusal(source: &Source, lacking: &[(SlurmOption, &str)]) -> Failure {
    let problems: Vec<String> = lacking.iter().map(|(theirs, near)| format!("{}: {near}", theirs.name)).collect();
    let names: Vec<&str> = lacking.iter().map(|(theirs, _)| theirs.name.trim_start_matches('-')).collect();
    let mut failure = source.error_at(&lacking[0].0.at, problems.join("; "));
    let others = lacking[1..].iter().map(|(theirs, _)| source.error_at(&theirs.at, "").excerpt);
    failure.excerpt =
        std::iter::once(std::mem::take(&mut failure.excerpt)).chain(others).collect::<Vec<_>>().join("\n");
    failure.advise(format!("to submit anyway, add --leave-out {}", names.join(",")))
}

impl Lines {
    fn of(source: &Source) -> Result<Self, Failure> {
        let (mut lines, mut begin, mut is_over) = (Self::default(), 0, false);
        for line in source.text.split_inclusive('\n') {
            is_over |= is_command(line);
            for (mark, found) in [(ARES, &mut lines.ares), (SLURM, &mut lines.slurm)] {
                let Some(rest) = rest(line, mark) else { continue };
                let start = begin + mark.len();
                if is_over {
                    lines.late.get_or_insert(begin..start);
                    continue;
                }
                let read = words(code(rest)).map_err(|quote| {
                    let at = start + quote;
                    source.error_at(&(at..at + 1), "this quote is not closed")
                })?;
                found.extend(
                    read.into_iter().map(|Word { text, at }| Word { text, at: start + at.start..start + at.end }),
                );
            }
            begin += line.len();
        }
        Ok(lines)
    }
}

/// What stands behind the mark, if the line has it.
fn rest<'a>(line: &'a str, mark: &str) -> Option<&'a str> {
    line.strip_prefix(mark).filter(|rest| rest.starts_with([' ', '\t']))
}

fn is_command(line: &str) -> bool {
    let line = line.trim_start();
    !line.is_empty() && !line.starts_with('#')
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
    match nearest(definitions.get_arguments(), name) {
        Some(near) => failure.advise(format!("did you mean --{near}?")),
        None => failure.advise("see ares help submit for the job options"),
    }
}

/// Whether a command-line option overrides this directive.
pub fn goes_before(line: &Line, explicit: &[ParsedOption], wish: &Directive) -> bool {
    let option = line.command.get_arguments().find(|option| option.get_long() == Some(wish.option.as_str()));
    let is_over = |one: &ParsedOption| option.is_some_and(|option| overrides(&line.command, one.option, option));
    let supersedes = |one: &ParsedOption| Directive::from(one).supersedes(&wish.option);
    !ADDED.contains(&wish.option.as_str()) && explicit.iter().any(|one| is_over(one) || supersedes(one))
}

/// Merges directives into command-line order. Later files take precedence.
pub fn merged(files: Vec<Vec<Directive>>) -> Vec<Directive> {
    let definitions = definitions();
    let option = |name: &str| definitions.get_arguments().find(|option| option.get_long() == Some(name));
    let mut counting: Vec<Directive> = Vec::new();
    for wishes in files.into_iter().rev() {
        let before = counting.clone();
        for wish in wishes.into_iter().rev() {
            let is_added = ADDED.contains(&wish.option.as_str());
            let is_repeated = REPEATED.contains(&wish.option.as_str());
            let is_again = |other: &Directive| other.option == wish.option && !is_repeated;
            let goes_before = |other: &Directive| match (option(&other.option), option(&wish.option)) {
                (Some(stronger), Some(option)) => {
                    overrides(&definitions, stronger, option) || other.supersedes(&wish.option)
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

    fn source(lines: &str) -> Source {
        Source { name: "job.sh".into(), text: format!("#!/bin/sh\n{lines}\ntrue\n#SBATCH -n 2\n") }
    }

    fn words(lines: &str) -> Result<String, String> {
        let found = parse_directives(&source(lines), &[], &["exclusive".to_owned()]);
        let found = found.map_err(|failure| format!("{}. {}\n{}", failure.message, failure.advice, failure.excerpt))?;
        assert!(
            found.remarks[0].ends_with("is ignored because it comes after the first command."),
            "{:?}",
            found.remarks
        );
        Ok(found.wishes.into_iter().flat_map(|wish| wish.words).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn sbatch_and_ares_directives_become_options() {
        for (lines, wanted) in [
            ("#SBATCH --gres=gpu:2 # don't\n\n# more\n#SBATCH\t-J \"a b\"", "--gpus=2 --name=a b"),
            ("#ARES --gpus 2 -t 90m -o out/%j", "--gpus=2 --time-limit=90m --stdout=out/%j"),
            ("#ARES -e A=1 -e B=2 -oout --mix-types", "--env=A=1 --env=B=2 --stdout=out --mix-types"),
            ("#SBATCH -N 2 -t 10 --gres=gpu:1\n#ARES --gpus 4 -t 5m", "--gpus=4 --time-limit=5m"),
            ("#ARES -t 1h\n#ARES --time-limit=2h", "--time-limit=2h"),
            ("##SBATCH -N 2\n# SBATCH -N 3\n#SBATCHES", ""),
            ("#SBATCH --exclusive -c 2", "--cores=2"),
            ("#ARES --nice 5\n#SBATCH --partition=x -N 2", "--nodes=2 --nice=5"),
            ("#SBATCH --gres=gpu:1,fpga:1 -L solver:2", "--gpus=1 --device=fpga:1 --device=solver:2"),
            (
                "#SBATCH --licenses=solver:2\n#ARES --mount /a --device fpga --mount /b",
                "--mount=/a --device=fpga --mount=/b",
            ),
        ] {
            assert_eq!(words(lines).as_deref(), Ok(wanted), "{lines}");
        }
    }

    #[test]
    fn directive_errors_name_their_line_and_column() {
        for (lines, wanted) in [
            (
                "#SBATCH -N 1 -p gpu\n#SBATCH --tmp=5G",
                "job.sh, line 2, column 14: --partition: only sbatch supports partitions; select nodes with --gpu-type, --constraint or --nodelist; --tmp: disk space cannot be reserved. to submit anyway, add --leave-out partition,tmp\n  \
                 2 | #SBATCH -N 1 -p gpu\n    |              ^^^^^^\n  3 | #SBATCH --tmp=5G\n    |         ^^^^^^^^",
            ),
            ("#ARES --gpu 2", "line 2, column 7: unknown option --gpu. did you mean --gpus"),
            ("#ARES --gpus", "line 2, column 7: --gpus needs a value."),
            ("#ARES -J a b", "line 2, column 12: unexpected argument \"b\""),
            ("#SBATCH -H 5", "line 2, column 12: unexpected argument \"5\""),
            ("#SBATCH -J 'a", "line 2, column 12: this quote is not closed"),
        ] {
            let error = words(lines).expect_err(lines);
            assert!(error.contains(wanted), "{lines}: {error}");
        }
    }
}
