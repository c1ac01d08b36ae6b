//! Adapters for the fields whose JSON form differs from their Rust type, and the conventions of the request's schema.

use std::collections::HashMap;

use schemars::transform::transform_subschemas;
use schemars::{JsonSchema, Schema};
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::{GpuCount, Gpus, Input};

/// The largest integer that every JSON parser reads exactly.
pub(super) const MAX_SAFE_INTEGER: u64 = (1 << 53) - 1;

/// The schema of a map's values, which a field's `range` does not reach.
#[derive(JsonSchema)]
#[schemars(inline, description = "")]
#[allow(dead_code, reason = "only its schema is used")]
pub(super) struct SafeInteger(#[schemars(range(max = MAX_SAFE_INTEGER))] u64);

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

/// Removes what schemars derives from Rust's types but the API does not promise: a field may be absent but not null,
/// and a zero stands for "unset", not for the default. Integer formats become bounds, which validators enforce.
pub(super) fn normalize(schema: &mut Schema) {
    transform_subschemas(&mut normalize, schema);
    let keywords = match schema.as_bool() {
        Some(false) => return,
        _ => schema.ensure_object(),
    };
    keywords.remove("default");
    if keywords.contains_key("enum") {
        keywords.remove("type");
    }
    if let Some(nullable) = keywords.get_mut("type").filter(|types| types[1] == "null") {
        *nullable = nullable[0].take();
    }
    let bounds: Option<(i64, i64)> = match keywords.get("format").and_then(Value::as_str) {
        Some("int32") => Some((i32::MIN.into(), i32::MAX.into())),
        Some("uint32") => Some((0, u32::MAX.into())),
        Some("uint64" | "double") => None,
        _ => return,
    };
    keywords.remove("format");
    if let Some((minimum, maximum)) = bounds {
        keywords.entry("minimum").or_insert(minimum.into());
        keywords.entry("maximum").or_insert(maximum.into());
    }
}
