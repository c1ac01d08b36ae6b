//! A job file: each option that describes a job is a key there, and `command` or `script` names what it runs.

use api_model::request::is_boolean_word;
use clap::Arg;

use crate::config::{self, Entry, Value, scalar, scalars};
use crate::exit::Failure;
use crate::job::definitions;
use crate::job_sources::directives::{ADDED, Directive, advice_for_removed};
use crate::settings::{Start, parse_start};
use crate::user_text::excerpt::Source;

/// Options that are about files of the command line.
const NO_KEYS: [&str; 3] = ["file", "no-project", "help"];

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
        let definitions = definitions();
        for mut entry in config::parse(source)? {
            // As in the directives of scripts.
            if entry.key == "output" {
                entry.key = "stdout".to_owned();
            }
            let invalid = |message: String| source.error_at(&entry.span(), message);
            match entry.key.as_str() {
                "command" => self.command = scalars("command", &entry.value).map_err(invalid)?,
                "script" => self.script = scalars("script", &entry.value).map_err(invalid)?,
                "start" => {
                    let start = scalar(&entry.value).and_then(|text| parse_start(&text).ok());
                    self.start = Some(start.ok_or_else(|| invalid("start must be \"here\" or \"fresh\"".to_owned()))?);
                }
                _ => self.wishes.push(directive(source, &definitions, &entry)?),
            }
        }
        Ok(())
    }
}

/// The flags for an entry that is a job option.
pub fn directive(source: &Source, definitions: &clap::Command, entry: &Entry<'_>) -> Result<Directive, Failure> {
    if let Some(advice) = advice_for_removed(&entry.name()) {
        return Err(source.error_at(&entry.span(), format!("unknown key {:?}", entry.name())).advise(advice));
    }
    let (option, name) = (entry.option(source, &keys(definitions).collect::<Vec<_>>(), "submit")?, entry.name());
    let words = match &entry.value {
        Value::Table(table) if ADDED.contains(&name.as_str()) => {
            config::pairs(&name, table, '=').map(|pairs| pairs.iter().map(|pair| format!("--{name}={pair}")).collect())
        }
        list @ Value::Array(_) if name == "export" => {
            scalars(&name, list).map(|names| vec![format!("--export={}", names.join(","))])
        }
        Value::Boolean(is_on) if name == "upload" => Ok(is_on.then(|| "--upload=.".to_owned()).into_iter().collect()),
        Value::Boolean(is_on) if name == "persist" => Ok(vec![format!("--persist={}", if *is_on { "." } else { "" })]),
        Value::String(text) if ["upload", "persist"].contains(&name.as_str()) && is_boolean_word(text) => {
            let boolean = text.to_lowercase();
            Err(format!("write {name} = {boolean} without quotes, or \"./{text}\" for a directory of that name"))
        }
        value => config::flags(option, value),
    };
    let words = words.map_err(|message| source.error_at(&entry.span(), message))?;
    Ok(Directive { option: name, words, at: entry.span() })
}

/// The options that are keys.
pub fn keys(definitions: &clap::Command) -> impl Iterator<Item = &Arg> {
    definitions.get_arguments().filter(|option| option.get_long().is_some_and(|name| !NO_KEYS.contains(&name)))
}
