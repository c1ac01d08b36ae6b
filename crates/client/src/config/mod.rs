//! The loader of all TOML files that users and operators write: job files, the site file, the services' files and the
//! clients' settings. [`Source`] decodes them, and every error names its line.
//!
//! Most files have a key for each option of a command. Their entries become flags, so that the command's own parser
//! validates them. The others are deserialized.

mod write;

use std::ops::Range;

use clap::error::{ContextKind, ContextValue};
use clap::{Arg, ArgAction};
use serde::de::DeserializeOwned;
pub use toml::de::{DeTable as Table, DeValue as Value};
pub use write::{format_key, format_value, with_key};

use crate::exit::Failure;
use crate::user_text::excerpt::Source;

/// A key with its value.
pub struct Entry<'a> {
    /// As written.
    pub key: String,
    pub value: Value<'a>,
    pub key_span: Range<usize>,
    pub value_span: Range<usize>,
}

/// The top-level entries, in file order.
pub fn parse(source: &Source) -> Result<Vec<Entry<'_>>, Failure> {
    let table = Table::parse(&source.text).map_err(|error| {
        let advice = "write KEY = VALUE, with strings in straight quotes, such as name = \"a b\"";
        slip(source, &error).unwrap_or_else(|| located(source, &error).advise(advice))
    })?;
    Ok(entries(table.get_ref()))
}

pub fn deserialize<T: DeserializeOwned>(source: &Source) -> Result<T, Failure> {
    toml::from_str(&source.text).map_err(|error| slip(source, &error).unwrap_or_else(|| located(source, &error)))
}

fn slip(source: &Source, error: &toml::de::Error) -> Option<Failure> {
    crate::user_text::slips::in_text(source, error.span()?.start)
}

fn located(source: &Source, error: &toml::de::Error) -> Failure {
    source.error_at(&error.span().unwrap_or(0..1), error.message())
}

fn entries<'a>(table: &Table<'a>) -> Vec<Entry<'a>> {
    let entries = table.iter().map(|(key, value)| Entry {
        key: key.get_ref().to_string(),
        value: value.get_ref().clone(),
        key_span: key.span(),
        value_span: value.span(),
    });
    let mut entries: Vec<_> = entries.collect();
    entries.sort_unstable_by_key(|entry| entry.key_span.start);
    entries
}

impl<'a> Entry<'a> {
    /// The key as an option's name.
    pub fn name(&self) -> String {
        self.key.replace('_', "-")
    }

    pub fn span(&self) -> Range<usize> {
        self.key_span.start..self.value_span.end
    }

    /// The entries of its table, in file order.
    pub fn children(&self, source: &Source) -> Result<Vec<Entry<'a>>, Failure> {
        let table = self.value.as_table();
        table.map(entries).ok_or_else(|| source.error_at(&self.span(), format!("{} must be a table", self.key)))
    }

    /// The option that the key names, among those of `ares COMMAND`.
    pub fn option<'o>(&self, source: &Source, options: &[&'o Arg], command: &str) -> Result<&'o Arg, Failure> {
        let name = self.name();
        options.iter().copied().find(|option| option.get_long() == Some(name.as_str())).ok_or_else(|| {
            self.unknown(source).advise(match nearest(options.iter().copied(), &name) {
                Some(near) => format!("did you mean {near}?"),
                None => format!("the keys are the options in ares help {command}"),
            })
        })
    }

    pub fn unknown(&self, source: &Source) -> Failure {
        source.error_at(&self.key_span, format!("unknown key {:?}", self.key))
    }

    /// TOML itself allows a key once with `-` and once with `_`.
    pub fn duplicate(&self, source: &Source) -> Failure {
        source.error_at(&self.key_span, format!("duplicate key {:?}", self.key))
    }
}

/// The text of a string, number or boolean.
pub fn scalar(value: &Value<'_>) -> Option<String> {
    match value {
        Value::String(text) => Some(text.to_string()),
        Value::Integer(number) => Some(number.to_string()),
        Value::Float(number) => Some(number.to_string()),
        Value::Boolean(is_on) => Some(is_on.to_string()),
        _ => None,
    }
}

/// A scalar, or a list of them.
pub fn scalars(name: &str, value: &Value<'_>) -> Result<Vec<String>, String> {
    let texts = match value {
        Value::Array(values) => values.iter().map(|value| scalar(value.get_ref())).collect(),
        value => scalar(value).map(|text| vec![text]),
    };
    texts.ok_or_else(|| not_a_list(name))
}

/// Each key of a table joined to its value, such as `LR=0.1`.
pub fn pairs(name: &str, table: &Table<'_>, separator: char) -> Result<Vec<String>, String> {
    let pairs = table.iter().map(|(key, value)| {
        let key = key.get_ref();
        let pair = scalar(value.get_ref()).map(|value| format!("{key}{separator}{value}"));
        pair.ok_or_else(|| not_a_scalar(&format!("{name}.{key}")))
    });
    pairs.collect()
}

/// The flags that give `option` this value.
pub fn flags(option: &Arg, value: &Value<'_>) -> Result<Vec<String>, String> {
    let name = option.get_long().unwrap_or_default();
    if !option.get_action().takes_values() {
        let is_on = value.as_bool().ok_or_else(|| format!("{name} must be true or false, without quotes"))?;
        return Ok(is_on.then(|| format!("--{name}")).into_iter().collect());
    }
    let is_repeatable = matches!(option.get_action(), ArgAction::Append);
    let flag = |value: &Value<'_>| match scalar(value).filter(|_| !value.is_bool() || takes_bool(option)) {
        Some(text) => Ok(format!("--{name}={text}")),
        None if is_repeatable => Err(not_a_list(name)),
        None => Err(not_a_scalar(name)),
    };
    match value {
        Value::Array(values) if is_repeatable => values.iter().map(|value| flag(value.get_ref())).collect(),
        value => flag(value).map(|flag| vec![flag]),
    }
}

/// Whether the option's value is `true` or `false`.
pub fn takes_bool(option: &Arg) -> bool {
    option.get_possible_values().iter().any(|value| value.get_name() == "true")
}

fn not_a_list(name: &str) -> String {
    format!("{name} must be a list of strings, such as {name} = [\"...\", \"...\"]")
}

fn not_a_scalar(name: &str) -> String {
    format!("{name} must be a single value, such as {name} = \"...\"")
}

/// The long names of the options that a parser's error is about.
pub fn refused_options(error: &clap::Error) -> impl Iterator<Item = &str> {
    let options: &[String] = match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(one)) => std::slice::from_ref(one),
        Some(ContextValue::Strings(all)) => all,
        _ => &[],
    };
    // `--gpus <N>`
    options.iter().filter_map(|option| option.trim_start_matches('-').split([' ', '=']).next())
}

/// The option whose name is most like a misspelled one.
pub fn nearest<'a>(options: impl Iterator<Item = &'a Arg>, wrong: &str) -> Option<&'a str> {
    let likeness = |name: &str| {
        let is_part = name.contains(wrong) || wrong.contains(name);
        strsim::jaro(name, wrong) + if is_part { 1.0 } else { 0.0 }
    };
    let visible = options.filter(|option| !option.is_hide_set()).filter_map(Arg::get_long);
    let near = visible.max_by(|one, other| likeness(one).total_cmp(&likeness(other)));
    near.filter(|near| likeness(near) > 0.6)
}
