//! Parses and formats flag values.

use std::collections::HashMap;

use api_model::request::{FlagValue, Flags, Input};
use proto::v1;

use crate::array::all_indexes;
use crate::exit::Failure;
use crate::output::humanize::{signal_name, spelled};
use crate::values::{pairs, spelled_mib};

/// The values of a repeated flag, as typed.
pub(super) fn texts<T>(values: &[Input<T>]) -> Vec<String> {
    values.iter().map(|value| value.text().to_owned()).collect()
}

type Pairs = HashMap<String, String>;

/// A repeated `NAME=VALUE`, of which `parse` reads those that are still text. A name's last value counts.
pub(super) fn parse_pairs(
    values: &[Input<(String, String)>],
    parse: fn(&[String]) -> Result<Pairs, Failure>,
) -> Result<Pairs, Failure> {
    let mut pairs = Pairs::new();
    for value in values {
        match value {
            Input::Text(text) => pairs.extend(parse(std::slice::from_ref(text))?),
            Input::Value(pair) => pairs.extend([pair.clone()]),
        }
    }
    Ok(pairs)
}

pub(super) fn parse_labels(texts: &[String]) -> Result<Pairs, Failure> {
    pairs("--label", texts, |name| Err(Failure::usage(format!("--label {name:?} has no value; use NAME=VALUE"))))
}

/// The flags as unquoted words of a command line.
pub fn to_words(flags: Flags) -> Vec<String> {
    flags.0.into_iter().filter_map(|(flag, value)| format_flag(flag, value)).flatten().collect()
}

/// `None` for a signal without a name.
fn format_flag(flag: &str, value: FlagValue) -> Option<Vec<String>> {
    let value = match value {
        FlagValue::Switch => return Some(vec![flag.to_owned()]),
        FlagValue::Text(text) => text,
        FlagValue::Mib(mib) => spelled_mib(mib),
        FlagValue::DataSets(sizes) => {
            let mut sets: Vec<String> =
                sizes.iter().map(|(name, mib)| format!("{name}:{}", spelled_mib(*mib))).collect();
            sets.sort_unstable();
            sets.join(",")
        }
        FlagValue::Signal(signal) => signal_name(signal)?.to_owned(),
        FlagValue::Warning { warning: v1::Warning { signal, before_ms }, batch } => {
            format!("{}{}@{}", if batch { "B:" } else { "" }, signal_name(signal)?, spelled(before_ms))
        }
        FlagValue::Indexes(v1::Array { ranges, throttle: 0 }) => all_indexes(&ranges),
        FlagValue::Indexes(v1::Array { ranges, throttle }) => format!("{}%{throttle}", all_indexes(&ranges)),
    };
    Some(vec![flag.to_owned(), value])
}
