//! The command of a job that the user typed without `--`: a script, with its arguments.

use std::path::{Path, PathBuf};

use job_runtime::script::first_line;

use super::parse::JobFile;
use crate::exit::{Failure, NOT_FOUND};
use crate::job::default_name;
use crate::lint::corrections::here;
use crate::lint::script_startup::command_of;
use crate::output::humanize::quoted;
use crate::user_text::excerpt::Source;

/// A script that came from a pipe.
const PIPED: &str = "script";
/// Larger files are data, and not read.
const MAX_SCRIPT_BYTES: u64 = 4 << 20;

#[derive(Debug, Default)]
pub struct Command {
    /// `--` and the words behind it; empty = none.
    pub words: Vec<String>,
    /// The script that travels with the job.
    pub script: Option<Source>,
    /// The name of a job whose script has none.
    pub title: Option<String>,
    /// The script's file.
    pub path: Option<PathBuf>,
}

impl Command {
    pub fn is_given(&self) -> bool {
        !self.words.is_empty()
    }

    /// The script after the options, if there is one. `prefix` is the quoted line before it, such as `run --gpus 2`.
    pub fn typed(prefix: &str, words: &[String]) -> Result<Option<Self>, Failure> {
        let Some((first, rest)) = words.split_first().filter(|(first, _)| *first != "--") else { return Ok(None) };
        let is_option = first.starts_with('-') && first != "-";
        // `--name my job -- x` lacks quotes.
        if is_option || rest.iter().any(|word| word == "--") {
            return Ok(None);
        }
        Self::of_script(prefix, first, rest)
    }

    /// The command that a job file names.
    pub fn of_file(prefix: &str, file: &JobFile) -> Result<Self, Failure> {
        match file.script.split_first() {
            Some((script, rest)) => Self::of_script(prefix, script, rest)?.ok_or_else(|| missing(script)),
            None if file.command.is_empty() => Ok(Self::default()),
            None => Ok(Self { words: behind_dashes(&file.command), ..Self::default() }),
        }
    }

    /// `None`: the word names no file, and may be a program.
    fn of_script(prefix: &str, script: &str, rest: &[String]) -> Result<Option<Self>, Failure> {
        if ["-", "/dev/stdin"].contains(&script) {
            let source = Source::read(script)?;
            check_first_line(&source, "add one")?;
            let title = default_name::from_script(&source.text);
            let words = behind_dashes(std::iter::once(&PIPED.to_owned()).chain(rest));
            return Ok(Some(Self { words, script: Some(source), title, path: None }));
        }
        let path = Path::new(script);
        if !path.exists() {
            let is_file = script.contains('/') || script.ends_with(".sh");
            return if is_file { Err(missing(script)) } else { Ok(None) };
        }
        if path.is_dir() {
            return Ok(None);
        }
        let by_itself = command_of(script, &here()).unwrap_or_else(|| quoted([script]));
        let by_itself = format!("{by_itself} {}", quoted(rest)).trim_end().to_owned();
        let is_program = first_line(path).is_some_and(|line| line.starts_with(b"\x7fELF"));
        if is_program || path.metadata().is_ok_and(|file| file.is_file() && file.len() > MAX_SCRIPT_BYTES) {
            return Err(Failure::usage(format!("{script} is not a script"))
                .advise(format!("put programs after --: ares {prefix} -- {by_itself}")));
        }
        let source = Source::read(script)?;
        check_first_line(&source, &format!("add one, or: ares {prefix} -- {by_itself}"))?;
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or(PIPED).to_owned();
        let words = behind_dashes(std::iter::once(&name).chain(rest));
        Ok(Some(Self { words, script: Some(source), title: None, path: Some(path.to_owned()) }))
    }
}

fn behind_dashes<'a>(words: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    std::iter::once("--".to_owned()).chain(words.into_iter().cloned()).collect()
}

fn missing(script: &str) -> Failure {
    let place = if script.starts_with('/') { String::new() } else { format!(" in {}", here().display()) };
    Failure::new(NOT_FOUND, format!("there is no {script}{place}: nothing was submitted"))
}

fn check_first_line(source: &Source, advice: &str) -> Result<(), Failure> {
    match source.text.starts_with("#!") {
        true => Ok(()),
        false => {
            let what = format!("{} does not start with an interpreter line, such as #!/bin/bash", source.name);
            Err(Failure::usage(what).advise(advice))
        }
    }
}
