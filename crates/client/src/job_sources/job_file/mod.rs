//! Expands the command lines that take a job with the options of `ares.toml`, a job file and a script, in
//! rising precedence. They become flags before the user's own, so that one parser validates them all.

mod command;
#[cfg(test)]
mod fuzz_tests;
pub(crate) mod parse;
pub mod project;
pub mod schema;

use std::ffi::OsString;
use std::path::Path;

use super::command_line::{Line, parse_options};
use super::directives::{Directive, goes_before, merged, parse_directives};
use super::script_lines::{Mark, directive_words};
use crate::config;
use crate::exit::{Failure, in_one_line};
use crate::job::environment::Export;
use crate::job::{self, FileContext};
use crate::lint::corrections;
use crate::output::humanize::quoted;
use crate::settings::Start;
use crate::user_text::excerpt::Source;
use command::Command;
use parse::JobFile;

/// A command line with what files add to it.
#[derive(Debug, Default)]
pub struct ExpandedArgs {
    pub words: Vec<OsString>,
    /// The text of the script that travels with the job; empty = none.
    pub script: String,
    pub context: FileContext,
    /// A script with `#SBATCH` lines. Its job comes from their translation, and not from `words`.
    pub slurm: Option<SlurmScript>,
    /// Each file's directives.
    files: Vec<(Source, Vec<Directive>)>,
}

/// A script with `#SBATCH` lines, and the options of Ares around it.
#[derive(Debug)]
pub struct SlurmScript {
    pub source: Source,
    /// Its path and arguments.
    pub operands: Vec<String>,
    /// From `ares.toml` and the job file. The `#SBATCH` lines override them.
    pub defaults: Vec<Directive>,
    /// From `#ARES` lines and the command line. They override the `#SBATCH` lines.
    pub overrides: Vec<Directive>,
    pub caller: Caller,
}

/// The commands that take such a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    Submit,
    Run,
    /// `ares run --pty`.
    Terminal,
}

/// Completes what the user typed. Words that can't be read are left to the parser that comes next.
pub fn expand_args(typed: Vec<OsString>) -> Result<ExpandedArgs, Failure> {
    let mut words: Option<Vec<String>> = typed.iter().map(|word| word.to_str().map(str::to_owned)).collect();
    let line = words.as_deref_mut().and_then(Line::read);
    match (&words, line) {
        (Some(words), Some(line)) => Ok(with_files(words, &line)?.unwrap_or_else(|| ExpandedArgs::of(typed))),
        _ => Ok(ExpandedArgs::of(typed)),
    }
}

/// `None`: no file adds anything.
fn with_files(words: &[String], line: &Line) -> Result<Option<ExpandedArgs>, Failure> {
    let explicit = line.parsed_options(words);
    let values = |name: &str| {
        let named = explicit.iter().filter(|one| one.name() == name).filter_map(|one| one.value.clone());
        named.collect::<Vec<_>>()
    };
    let file = values("file").last().map(|path| JobFile::read(path)).transpose()?;
    let names: Vec<String> = explicit.iter().map(|one| one.name().to_owned()).collect();
    let has = |wanted: &str| names.iter().any(|name| name == wanted);
    let is_dev = line.command.get_name() == "dev";
    let is_daemon = is_dev && file.is_none() && line.next == words.len();
    let mut project = if has("no-project") || has("help") || is_daemon { None } else { project::find()? };
    let mut options = words[line.verb + 1..line.next].to_vec();
    for upload in explicit.iter().filter(|one| one.name() == "upload" && !has("help")) {
        if upload.value.is_some() {
            check_upload_value(words, line.verb + 1 + upload.at)?;
        } else if let Some(dir) = project.as_ref().and_then(project::upload_dir) {
            options[upload.at] = format!("--upload={dir}");
        }
    }
    for persist in explicit.iter().filter(|one| one.name() == "persist" && one.value.is_some() && !has("help")) {
        check_persist_value(words, line.verb + 1 + persist.at)?;
    }
    let mut context = FileContext::default();
    if let Some(project) = &mut project {
        for export in project.wishes.iter().filter(|wish| wish.option == "export") {
            Export::parse(&export.values().collect::<String>())
                .map_err(|failure| at(&project.source, export, failure))?;
        }
        context.project = Some(project::take_defaults(project));
        if !has("upload") {
            context.default_upload = project::upload_dir(project);
        }
        // `dev` runs on this machine, which has the files.
        project.wishes.retain(|wish| !is_dev || !matches!(wish.option.as_str(), "upload" | "persist"));
    }
    let files: Vec<JobFile> = project.into_iter().chain(file).collect();
    let prefix = quoted(&words[1..line.next]);
    let mut command = match Command::typed(&prefix, &words[line.next..])? {
        Some(command) => command,
        None if files.is_empty() => return Ok(None),
        None => Command { words: words[line.next..].to_vec(), ..Command::default() },
    };
    for file in files.iter().rev() {
        context.start = context.start.or(file.start);
        if !command.is_given() {
            command = Command::of_file(&prefix, file)?;
        }
    }
    context.script_path = command.path;
    let mut wishes = Vec::new();
    let mut slurm = None;
    if let Some(script) = &command.script {
        wishes = parse_directives(script)?;
        // Refuses misplaced lines, also if there are no others.
        directive_words(script, Mark::Slurm)?;
        if Mark::Slurm.is_in(&script.text) && !has("help") {
            let mut operands = command.words[1..].to_vec();
            if let Some(path) = &context.script_path {
                operands[0] = path.display().to_string();
            }
            slurm = Some(SlurmScript {
                source: script.clone(),
                operands,
                defaults: merged(files.iter().map(|file| file.wishes.clone()).collect()),
                overrides: merged(vec![wishes.clone(), typed_job_options(line, &options)?]),
                caller: slurm_caller(line, has("pty"), &script.name)?,
            });
        }
    }
    let script = command.script.clone().map(|script| (script, wishes));
    let files: Vec<(Source, Vec<Directive>)> =
        files.into_iter().map(|file| (file.source, file.wishes)).chain(script).collect();
    for (source, wishes) in &files {
        wishes.iter().try_for_each(|wish| judge(source, wish))?;
    }
    let wishes = merged(files.iter().map(|(_, wishes)| wishes.clone()).collect());
    let title =
        command.title.filter(|_| !names.iter().chain(wishes.iter().map(|wish| &wish.option)).any(|it| it == "name"));
    let counting = wishes.iter().filter(|wish| !goes_before(line, &explicit, wish)).flat_map(|wish| &wish.words);
    if slurm.is_none() && !has("gpus") && !has("gpus-per-node") && !has("gpu-mem") {
        check_gpus_remain(&files, counting.clone())?;
    }
    let completed = words[..=line.verb]
        .iter()
        .cloned()
        .chain(title.map(|title| format!("--name={title}")))
        .chain(counting.cloned())
        .chain(options)
        .chain(command.words);
    let words = completed.map(OsString::from).collect();
    let script = command.script.map(|script| script.text).unwrap_or_default();
    Ok(Some(ExpandedArgs { words, script, context, slurm, files }))
}

/// `--nodes` displaces a weaker total of GPUs, which would leave the job without any.
fn check_gpus_remain<'a>(
    files: &[(Source, Vec<Directive>)],
    mut counting: impl Iterator<Item = &'a String>,
) -> Result<(), Failure> {
    if counting.any(|word| word.starts_with("--gpus") || word.starts_with("--gpu-mem")) {
        return Ok(());
    }
    for (source, wishes) in files {
        let mut totals = wishes.iter().filter(|wish| wish.option == "gpus" || wish.option == "gpu-mem");
        if let Some(total) = totals.find(|wish| wish.values().any(|value| !["", "0"].contains(&value.as_str()))) {
            return Err(source
                .error_at(&total.at, "--nodes overrides this, so the job would get no GPUs")
                .advise("add --gpus-per-node N, or --gpus-per-node 0 for none"));
        }
    }
    Ok(())
}

/// The options of the command line that describe the job, each validated as one of Ares.
fn typed_job_options(line: &Line, options: &[String]) -> Result<Vec<Directive>, Failure> {
    let definitions = job::definitions();
    let mut typed = Vec::new();
    for option in parse_options(&line.command, options).0 {
        if definitions.get_arguments().any(|known| known.get_long() == Some(option.name())) {
            let directive = Directive::from(&option);
            validate(&directive)?;
            typed.push(directive);
        }
    }
    Ok(typed)
}

fn slurm_caller(line: &Line, has_terminal: bool, script: &str) -> Result<Caller, Failure> {
    let advice = match line.command.get_name() {
        "submit" => return Ok(Caller::Submit),
        "run" if has_terminal => return Ok(Caller::Terminal),
        "run" => return Ok(Caller::Run),
        "dev" => "start ares dev without a command, then use ares run from another shell",
        _ => "write the service's options as #ARES lines, and remove the #SBATCH lines",
    };
    Err(Failure::usage(format!("{script} has #SBATCH lines, which only ares submit and ares run read")).advise(advice))
}

/// In `--upload python3 train.py`, the option at `at` takes the program for its directory.
fn check_upload_value(words: &[String], at: usize) -> Result<(), Failure> {
    let rest = &words[at + 1..];
    let is_ambiguous = words[at] == "--upload" && !rest.iter().any(|word| word == "--");
    let Some(value) = rest.first().filter(|value| is_ambiguous && !value.is_empty() && !Path::new(value).is_dir())
    else {
        return Ok(());
    };
    let (prefix, command) = (quoted(&words[1..=at]), corrections::command(rest, &corrections::here()));
    Err(Failure::usage(format!("--upload {value:?} is not a directory"))
        .advise(format!("if it starts the command, write: ares {prefix} -- {command}")))
}

/// In `--persist python3 train.py`, the option at `at` takes the program for its directory.
fn check_persist_value(words: &[String], at: usize) -> Result<(), Failure> {
    let rest = &words[at + 1..];
    let is_ambiguous = words[at] == "--persist" && !rest.iter().any(|word| word == "--");
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let is_program = |word: &&String| {
        let is_installed = || std::env::split_paths(&search_path).any(|dir| dir.join(word).is_file());
        Path::new(word).is_file() || !Path::new(word).is_dir() && is_installed()
    };
    let Some(value) = rest.first().filter(|_| is_ambiguous).filter(is_program) else { return Ok(()) };
    let (prefix, command) = (quoted(&words[1..=at]), corrections::command(rest, &corrections::here()));
    Err(Failure::usage(format!("--persist {value:?} names a program, not a directory"))
        .advise(format!("if it starts the command, write: ares {prefix} -- {command}")))
}

/// Validates one directive alone, so that an error can name its location.
fn judge(source: &Source, wish: &Directive) -> Result<(), Failure> {
    validate(wish).map_err(|failure| at(source, wish, failure))
}

fn validate(wish: &Directive) -> Result<(), Failure> {
    let required = ["max-price", "data", "return-after"].contains(&wish.option.as_str()).then_some("--anywhere");
    let words = wish.words.iter().map(String::as_str).chain(required).chain(["--", "true"]);
    match job::parse(words) {
        Ok(job) => job.spec(0, Some(Start::Fresh)).map(drop),
        Err(error) => Err(Failure::usage(in_one_line(&error))),
    }
}

/// Adds the place of an option to its error.
fn at(source: &Source, wish: &Directive, failure: Failure) -> Failure {
    source.error_at(&wish.at, failure.message).advise(failure.advice)
}

impl ExpandedArgs {
    fn of(typed: Vec<OsString>) -> Self {
        Self { words: typed, ..Self::default() }
    }

    /// The parser's refusal with the place in a file, if it is about an option there.
    pub fn locate_error(&self, error: &clap::Error) -> Option<Failure> {
        config::refused_options(error).find_map(|name| {
            let mut files = self.files.iter().rev();
            files.find_map(|(source, wishes)| {
                let wish = wishes.iter().rev().find(|wish| wish.option == name)?;
                Some(source.error_at(&wish.at, in_one_line(error)))
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The words behind `ares` in a directory with these files, and the script that travels.
    fn line(files: &[(&str, &str)], typed: &str) -> Result<(String, String), String> {
        let dir = tempfile::tempdir().expect("a directory");
        let here = dir.path().display().to_string();
        for (name, text) in files {
            std::fs::write(dir.path().join(name), text).expect("a file");
        }
        let words = shlex::split(&format!("ares {}", typed.replace("HERE", &here))).expect("whole quotes");
        let completed = expand_args(words.into_iter().map(OsString::from).collect());
        let completed = completed.map_err(|failure| {
            format!("{}. {}\n{}", failure.message, failure.advice, failure.excerpt).replace(&here, "HERE")
        })?;
        let words: Vec<String> = completed.words[1..].iter().map(|word| word.to_string_lossy().into_owned()).collect();
        crate::job_sources::args::parser(&words).try_get_matches_from(&completed.words).map_err(
            |error| match completed.locate_error(&error) {
                Some(failure) => failure.message.replace(&here, "HERE"),
                None => error.to_string(),
            },
        )?;
        Ok((words.join(" ").replace(&here, "HERE"), completed.script))
    }

    #[test]
    fn script_directives_become_options_and_the_command_line_overrides_them() {
        let script = "#!/bin/sh\n#ARES --gpus 2 -t 10m\n#ARES -e A=1\ntrue\n";
        let with = |typed: &str| line(&[("job.sh", script)], typed).map(|(words, _)| words);
        for (typed, wanted) in [
            ("submit HERE/job.sh --lr 1 -c", "submit --gpus=2 --time-limit=10m --env=A=1 -- job.sh --lr 1 -c"),
            ("-o json run -t 5m -e A=2 HERE/job.sh", "-o json run --gpus=2 --env=A=1 -t 5m -e A=2 -- job.sh"),
            ("service deploy -t 5m dev HERE/job.sh", "service deploy dev --gpus=2 --env=A=1 -t 5m -- job.sh"),
            ("submit --gpus 1 -- HERE/job.sh", "submit --gpus 1 -- HERE/job.sh"),
        ] {
            assert_eq!(with(typed).as_deref(), Ok(wanted), "{typed}");
        }
        assert!(with("submit --nodes 2 HERE/job.sh").is_err(), "the job would lose its GPUs");
        let other_command = ["ares", "queue", "--name", "submit"].map(OsString::from);
        assert_eq!(expand_args(other_command.to_vec()).ok().map(|args| args.words), Some(other_command.to_vec()));
        assert_eq!(line(&[("job.sh", script)], "submit HERE/job.sh").map(|(_, script)| script).as_deref(), Ok(script));
        let with_file = "#!/bin/bash\n#ARES -o %j.out --stderr %j.err -t 10m --signal=B:USR1@60\ntrue\n";
        let typed = line(&[("job.sh", with_file)], "run --pty HERE/job.sh").map(|(words, _)| words);
        assert_eq!(
            typed.as_deref(),
            Ok("run --time-limit=10m --signal=B:USR1@60 --pty -- job.sh"),
            "it writes to the terminal"
        );
    }

    #[test]
    fn the_command_suggested_for_a_file_without_a_shebang_keeps_the_subcommand() {
        for verb in ["submit", "run"] {
            let message =
                line(&[("a.py", "print()\n")], &format!("{verb} --gpus 2 HERE/a.py x")).expect_err("no first line");
            assert!(message.contains(&format!("or: ares {verb} --gpus 2 -- python3 HERE/a.py x")), "{message}");
        }
    }

    #[test]
    fn a_job_file_supplies_missing_options() {
        let file = "# mine\ngpus = 4\ntime_limit = \"1h\"\nretry-multiplier = 1.5\nretry_on = [1, 75]\nhold = true\n\
                    command = [\"python3\", \"a b.py\"]\n[env]\nLR = 0.1\nNAME = \"a b\"\n";
        let options = "--retry-multiplier=1.5 --retry-on=1 --retry-on=75 --hold --env=LR=0.1 --env=NAME=a b";
        let (words, _) = line(&[("job.toml", file)], "submit --file HERE/job.toml").expect("a job");
        let wanted = format!("submit --gpus=4 --time-limit=1h {options} --file HERE/job.toml -- python3 a b.py");
        assert_eq!(words, wanted);
        let (words, _) =
            line(&[("job.toml", file)], "run -t 5m --gpus-per-node 2 --file=HERE/job.toml -- x").expect("a job");
        assert_eq!(words, format!("run {options} -t 5m --gpus-per-node 2 --file=HERE/job.toml -- x"));
        let files = [
            ("job.toml", "gpus = 4\nname = \"n\"\nscript = [\"HERE/a.sh\", \"x\"]"),
            ("a.sh", "#!/bin/sh\n#ARES --gpus 1\n"),
        ];
        let message = line(&files, "submit --file HERE/job.toml").expect_err("the path is none");
        assert!(message.contains("there is no HERE/a.sh"), "{message}");
    }

    #[test]
    fn script_and_job_file_errors_name_their_location() {
        for (name, text, wanted) in [
            (
                "a.sh",
                "#!/bin/sh\n#ARES --mem lots\n",
                "HERE/a.sh, line 2, column 7: --mem \"lots\" is not a valid memory size",
            ),
            (
                "a.sh",
                "#!/bin/sh\n#ARES --after singleton\n",
                "line 2, column 7: --after does not support \"singleton\"",
            ),
            ("a.sh", "#!/bin/sh\n#ARES --nodes 0\n", "line 2, column 7: invalid value '0' for '--nodes <N>'"),
            ("a.sh", "#!/bin/sh\n#ARES --gpus 2 --nodes 2\n", "line 2, column "),
            ("a.sh", "true\n", "HERE/a.sh does not start with an interpreter line, such as #!/bin/bash"),
            ("a.toml", "gpu = 2\n", "HERE/a.toml, line 1, column 1: unknown key \"gpu\". did you mean gpus?"),
            ("a.toml", "\ngpus = 2x\n", "HERE/a.toml, line 2, column "),
            ("a.sh", "#!/bin/sh\n#ARES --persist true\n", "line 2, column 7: --persist takes a directory"),
            ("a.sh", "#!/bin/sh\n#ARES --upload=false\n", "line 2, column 7: --upload takes a directory"),
            ("a.toml", "persist = \"true\"\n", "line 1, column 1: write persist = true without quotes"),
            ("a.toml", "persist = 'False'\n", "line 1, column 1: write persist = false without quotes"),
            ("a.toml", "upload = \"true\"\n", "line 1, column 1: write upload = true without quotes"),
            ("a.toml", "upload = \"false\"\n", "line 1, column 1: write upload = false without quotes"),
            ("a.toml", "nodes = [1]\n", "line 1, column 1: nodes must be a single value"),
            ("a.toml", "time-limit = \"soon\"\n", "line 1, column 1: --time-limit \"soon\" is not a valid duration"),
        ] {
            let typed = if name == "a.sh" { "submit HERE/a.sh" } else { "submit --file HERE/a.toml -- true" };
            let message = line(&[(name, text)], typed).expect_err(text);
            assert!(message.contains(wanted), "{text}: {message}");
        }
    }
}
