//! Adapters for the fields whose JSON form differs from their Rust type.

use std::collections::HashMap;

use serde::de::Error;
use serde::{Deserialize, Deserializer};

use super::{GpuCount, Gpus, Input};

type Entry<T> = (String, T);

/// An object, where the command line repeats a flag.
pub(super) fn entries<'de, D: Deserializer<'de>, T: Deserialize<'de>>(json: D) -> Result<Vec<Entry<T>>, D::Error> {
    Ok(HashMap::<String, T>::deserialize(json)?.into_iter().collect())
}

pub(super) fn input_entries<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    json: D,
) -> Result<Vec<Input<Entry<T>>>, D::Error> {
    Ok(entries(json)?.into_iter().map(Input::Value).collect())
}

pub(super) fn gpus<'de, D: Deserializer<'de>>(json: D) -> Result<Vec<Gpus>, D::Error> {
    Ok(vec![Gpus::Count(GpuCount::exactly(u32::deserialize(json)?))])
}

/// An RFC 3339 timestamp.
pub(super) fn unix_ms<'de, D: Deserializer<'de>>(json: D) -> Result<Input<i64>, D::Error> {
    let time: jiff::Timestamp = String::deserialize(json)?.parse().map_err(D::Error::custom)?;
    Ok(Input::Value(time.as_millisecond()))
}

/// A price, in hundredths.
pub(super) fn price<'de, D: Deserializer<'de>>(json: D) -> Result<Option<u32>, D::Error> {
    Ok(Some((f64::deserialize(json)? * 100.0).round() as u32))
}
