//! A job file: each option that describes a job is a key there, and `command` or `script` names what it runs.

use clap::Arg;
use toml::de::{DeTable, DeValue};

use crate::exit::Failure;
use crate::input::excerpt::Source;
use crate::job::definitions;
use crate::settings::{Start, parse_start};
use crate::submit::command_line::{nearest, typed};
use crate::submit::directives::{ADDED, Directive};

/// Options that are about files of the command line.
const NO_KEYS: [&str; 4] = ["file", "no-project", "leave-out", "help"];

#[derive(Debug, Default)]
pub struct JobFile {
    pub source: Source,
    pub wishes: Vec<Directive>,
    /// The words of the command, or a script with its arguments.
    pub command: Vec<String>,
    pub script: Vec<String>,
    pub start: Option<Start>,
}

impl JobFile {
    pub fn read(path: &str) -> Result<Self, Failure> {
        Self::parse(Source::read(path)?)
    }

    pub fn parse(source: Source) -> Result<Self, Failure> {
        let mut file = Self::default();
        file.fill(&source)?;
        Ok(Self { source, ..file })
    }

    fn fill(&mut self, source: &Source) -> Result<(), Failure> {
        let table = DeTable::parse(&source.text).map_err(|error| {
            source
                .error_at(&error.span().unwrap_or(0..1), error.message())
                .advise("write KEY = VALUE, with strings in straight quotes, such as time-limit = \"2h\"")
        })?;
        let definitions = definitions();
        let mut entries: Vec<_> = table.get_ref().iter().collect();
        entries.sort_by_key(|(key, _)| key.span().start);
        for (key, value) in entries {
            let at = key.span().start..value.span().end;
            let name = match key.get_ref().replace('_', "-").as_str() {
                // As in the lines of scripts.
                "output" => "stdout".to_owned(),
                name => name.to_owned(),
            };
            let wrong = |what: String| source.error_at(&at, what);
            match name.as_str() {
                "command" => self.command = words(&name, value.get_ref()).map_err(wrong)?,
                "script" => self.script = words(&name, value.get_ref()).map_err(wrong)?,
                "start" => {
                    let start = text(value.get_ref()).and_then(|text| parse_start(&text).ok());
                    self.start = Some(start.ok_or_else(|| wrong("start must be \"here\" or \"fresh\"".to_owned()))?);
                }
                _ => {
                    let Some(option) = keys(&definitions).find(|option| option.get_long() == Some(name.as_str()))
                    else {
                        let failure = source.error_at(&key.span(), format!("unknown key {:?}", key.get_ref()));
                        return Err(match nearest(keys(&definitions), &name) {
                            Some(near) => failure.advise(format!("did you mean {near}?")),
                            None => failure.advise("the keys are the job options of ares help submit"),
                        });
                    };
                    let words = match value.get_ref() {
                        DeValue::Table(table) if ADDED.contains(&name.as_str()) => pairs(&name, table),
                        list @ DeValue::Array(_) if name == "export" => {
                            words(&name, list).map(|names| vec![format!("--export={}", names.join(","))])
                        }
                        DeValue::Boolean(is_on) if name == "upload" => {
                            Ok(is_on.then(|| "--upload=.".to_owned()).into_iter().collect())
                        }
                        value => typed(option, &name, value),
                    };
                    self.wishes.push(Directive { option: name.clone(), words: words.map_err(wrong)?, at: at.clone() });
                }
            }
        }
        Ok(())
    }
}

/// The options that are keys.
pub fn keys(definitions: &clap::Command) -> impl Iterator<Item = &Arg> {
    definitions.get_arguments().filter(|option| option.get_long().is_some_and(|name| !NO_KEYS.contains(&name)))
}

/// `env = { LR = 0.1 }`: a word for each pair.
fn pairs(name: &str, table: &DeTable<'_>) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    for (key, value) in table.iter() {
        let (key, value) = (key.get_ref(), text(value.get_ref()));
        let value = value.ok_or_else(|| format!("{name}.{key} must be a single value, such as {key} = \"...\""))?;
        words.push(format!("--{name}={key}={value}"));
    }
    Ok(words)
}

/// A word, or a list of them.
fn words(name: &str, value: &DeValue<'_>) -> Result<Vec<String>, String> {
    let words = match value {
        DeValue::Array(values) => values.iter().map(|value| text(value.get_ref())).collect::<Option<Vec<_>>>(),
        value => text(value).map(|word| vec![word]),
    };
    words.ok_or_else(|| format!("{name} must be a list of strings, such as {name} = [\"a\", \"b\"]"))
}

fn text(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => Some(number.to_string()),
        DeValue::Float(number) => Some(number.to_string()),
        DeValue::Boolean(is) => Some(is.to_string()),
        _ => None,
    }
}
