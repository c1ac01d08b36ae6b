//! Reads a site file into objects whose settings are flags.

use std::ops::Range;

use api_model::request::site_defaults::KEYS;
use clap::{Arg, Args, Command};
use vocabulary::site::{DEFAULTS, LICENSES, PARTITIONS, POLICY, PRIORITIES, ROLES, RULES, TENANTS};

use crate::commands::policies::object_key::DEFAULT_ROLE;
use crate::commands::policies::{partition, policy, priority, tenant};
use crate::config::{self, Entry, Value};
use crate::exit::Failure;
use crate::job;
use crate::job_sources::directives::Directive;
use crate::job_sources::job_file::parse::directive;
use crate::user_text::excerpt::Source;

const SECTIONS: [&str; 8] = [POLICY, DEFAULTS, TENANTS, PRIORITIES, PARTITIONS, RULES, LICENSES, ROLES];
/// Comma-separated options that the file has as lists, and as tables of counts.
pub(super) const LIST_KEYS: [&str; 5] = ["owners", "members", "default-for", "tenants", "idle-exempt"];
pub(super) const COUNT_KEYS: [&str; 2] = ["guarantee", "limit-types"];

#[derive(Clone, Debug, Default)]
pub(super) struct Object {
    pub section: &'static str,
    /// Empty for the policy, the job defaults, the default role, and the table of all rules.
    pub name: String,
    pub span: Range<usize>,
    pub settings: Vec<Directive>,
    /// A license's count or a user's role.
    pub value: String,
}

/// The command whose options are the keys of a section's tables.
pub(super) fn command(section: &str) -> Command {
    let command = match section {
        POLICY => policy::Set::augment_args(Command::new("policy set")),
        TENANTS => tenant::Set::augment_args(Command::new("tenant set")),
        PRIORITIES => {
            priority::Set::augment_args(Command::new("priority set")).mut_arg("value", |it| it.required(true))
        }
        PARTITIONS => partition::SetArgs::augment_args(Command::new("partition set")),
        _ => return job::definitions(),
    };
    let mut command = command.no_binary_name(true).disable_help_flag(true);
    command.build();
    command
}

pub(super) fn parse(source: &Source) -> Result<Vec<Object>, Failure> {
    let mut objects = Vec::new();
    for entry in config::parse(source)? {
        match SECTIONS.into_iter().find(|section| *section == entry.key) {
            Some(section @ (POLICY | DEFAULTS)) => objects.push(table(source, section, "", &entry)?),
            Some(RULES) => {
                // Even an empty table replaces the cluster's rules.
                objects.push(Object { section: RULES, span: entry.key_span.clone(), ..Object::default() });
                for rule in entry.children(source)? {
                    if rule.key.is_empty() {
                        return Err(source.error_at(&rule.key_span, "a name cannot be empty"));
                    }
                    objects.push(super::rules::read(source, &rule)?);
                }
            }
            Some(section) => {
                let read = if [LICENSES, ROLES].contains(&section) { scalar } else { table };
                for child in entry.children(source)? {
                    if child.key.is_empty() {
                        return Err(source.error_at(&child.key_span, "a name cannot be empty"));
                    }
                    objects.push(read(source, section, &child.key, &child)?);
                }
            }
            None if entry.name() == DEFAULT_ROLE => objects.push(scalar(source, ROLES, "", &entry)?),
            None => return Err(entry.unknown(source).advise(format!("the tables are {}", SECTIONS.join(", ")))),
        }
    }
    // A failed `ares site export >FILE` leaves such a file, with which --prune would remove everything.
    if objects.is_empty() {
        return Err(Failure::usage(format!("{} is empty", source.name)).advise("ares site export prints a site file"));
    }
    Ok(objects)
}

fn scalar(source: &Source, section: &'static str, name: &str, entry: &Entry<'_>) -> Result<Object, Failure> {
    if !name.is_empty() && entry.name() == DEFAULT_ROLE {
        return Err(source.error_at(&entry.key_span, format!("{DEFAULT_ROLE} must come before the first table")));
    }
    let value = config::scalar(&entry.value).ok_or_else(|| {
        let example = if section == ROLES { "\"ann.lee\" = \"operator\"" } else { "\"solver.v2\" = 4" };
        source.error_at(&entry.span(), format!("expected a single value, such as {example}"))
    })?;
    Ok(Object { section, name: name.to_owned(), span: entry.span(), value, ..Object::default() })
}

fn table(source: &Source, section: &'static str, name: &str, table: &Entry<'_>) -> Result<Object, Failure> {
    let command = command(section);
    let options: Vec<&Arg> = command.get_arguments().collect();
    let mut settings: Vec<Directive> = Vec::new();
    for entry in table.children(source)? {
        let setting = if section == DEFAULTS {
            job_default(source, &command, &entry)?
        } else if entry.name() == "direct-members" {
            return Err(entry.unknown(source).advise(tenant::NO_DIRECT_MEMBERS));
        } else {
            let option = entry.option(source, &options, command.get_name())?;
            let words = flags(option, &entry).map_err(|message| source.error_at(&entry.span(), message))?;
            Directive { option: entry.name(), words, at: entry.span() }
        };
        if settings.iter().any(|other| other.option == setting.option) {
            return Err(entry.duplicate(source));
        }
        check_unit(source, entry.option(source, &options, command.get_name())?, &setting)?;
        settings.push(setting);
    }
    Ok(Object { section, name: name.to_owned(), span: table.key_span.clone(), settings, ..Object::default() })
}

fn flags(option: &Arg, entry: &Entry<'_>) -> Result<Vec<String>, String> {
    let name = entry.name();
    let items = match &entry.value {
        list @ Value::Array(_) if LIST_KEYS.contains(&name.as_str()) => config::scalars(&name, list)?,
        Value::Table(counts) if COUNT_KEYS.contains(&name.as_str()) => config::pairs(&name, counts, ':')?,
        value => return config::flags(option, value),
    };
    if let Some(item) = items.iter().find(|item| item.trim().is_empty() || item.contains(',')) {
        return Err(format!("{item:?} is not a valid entry of {name}"));
    }
    // The parser would split an empty value into one empty name.
    let is_omitted = items.is_empty() && option.get_value_delimiter().is_some();
    Ok(if is_omitted { Vec::new() } else { vec![format!("--{name}={}", items.join(","))] })
}

/// The command line reads `60` as seconds or MiB, which is rarely meant here and would affect every user.
fn check_unit(source: &Source, option: &Arg, setting: &Directive) -> Result<(), Failure> {
    let unit = match option.get_value_names().and_then(|names| names.first()).map(|name| name.as_str()) {
        Some("TIME") => "m",
        Some("SIZE") => "GiB",
        _ => return Ok(()),
    };
    match setting.values().find(|value| value.parse::<f64>().is_ok_and(|number| number > 0.0)) {
        Some(n) => Err(source.error_at(&setting.at, format!("{} needs a unit, such as \"{n}{unit}\"", setting.option))),
        None => Ok(()),
    }
}

fn job_default(source: &Source, definitions: &Command, entry: &Entry<'_>) -> Result<Directive, Failure> {
    let name = entry.name();
    let advice = match name.as_str() {
        name if KEYS.iter().any(|key| key.name == name) => return directive(source, definitions, entry),
        "lease-ttl" => "set lease in [policy]",
        "priority" | "priority-class" => "set default-priority-class in [policy]",
        "stall-timeout" | "stall-startup" => "set it in [policy]",
        "start" | "export" => "it depends on the submitter's machine: set it in /etc/ares/client.toml there",
        "command" | "script" => "set it in a project's ares.toml",
        _ => directive(source, definitions, entry).map(|_| "set it in a project's ares.toml")?,
    };
    Err(source.error_at(&entry.key_span, format!("{name} is not a key of [{DEFAULTS}]")).advise(advice))
}
