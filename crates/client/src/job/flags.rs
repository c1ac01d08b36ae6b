//! Parses and formats flag values.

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

type Pair = Input<(String, String)>;

/// Parses a repeated `NAME=VALUE`.
pub(super) fn parse_pairs(flag: &str, values: &[Pair]) -> Result<Vec<Pair>, Failure> {
    let bare = |name: &str| Err(Failure::usage(format!("{flag} {name:?} has no value; use NAME=VALUE")));
    Ok(pairs(flag, &texts(values), bare)?.into_iter().map(Input::Value).collect())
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
