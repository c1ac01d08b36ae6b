//! Transforms that adapt derived JSON schemas to the API's conventions.

use schemars::Schema;
use schemars::transform::transform_subschemas;
use serde_json::{Map, Value};

/// The largest integer that all JSON parsers read exactly.
const MAX_SAFE_INTEGER: i64 = (1 << 53) - 1;

/// Optional fields refuse null unless they are marked `nullable`, and integers are bounded by their types.
pub fn request_conventions(schema: &mut Schema) {
    transform_subschemas(&mut request_conventions, schema);
    let Some(schema) = keywords(schema) else { return };
    // A client that sent Rust's defaults would violate bounds.
    schema.remove("default");
    if schema.remove("nullable").is_none()
        && let Some(kind) = schema.get_mut("type")
        && kind[1] == "null"
    {
        *kind = kind[0].take();
    }
    // So that the error lists the choices, whatever was sent.
    if schema.contains_key("enum") {
        schema.remove("type");
    }
    let bounds = match schema.get("format").and_then(Value::as_str) {
        Some("int32") => Some((i32::MIN.into(), i32::MAX.into())),
        Some("uint32") => Some((0, u32::MAX.into())),
        Some("int64") => Some((-MAX_SAFE_INTEGER, MAX_SAFE_INTEGER)),
        Some("uint64") => Some((0, MAX_SAFE_INTEGER)),
        _ => None,
    };
    if let Some((minimum, maximum)) = bounds {
        schema.entry("minimum").or_insert(minimum.into());
        schema.entry("maximum").or_insert(maximum.into());
    }
    tidy(schema);
}

/// Responses promise no bounds.
pub fn response_conventions(schema: &mut Schema) {
    transform_subschemas(&mut response_conventions, schema);
    let Some(schema) = keywords(schema) else { return };
    schema.remove("minimum");
    schema.remove("maximum");
    tidy(schema);
}

/// Removes Rust's number formats and the line breaks of doc comments.
fn tidy(schema: &mut Map<String, Value>) {
    schema.retain(|key, value| key != "format" || value == "date-time");
    if let Some(Value::String(text)) = schema.get_mut("description") {
        *text = text.trim_end_matches('.').replace('\n', " ").replace('`', "");
    }
}

/// Turns the schema `true`, which some client generators reject, into `{}`. `None` for `false`.
fn keywords(schema: &mut Schema) -> Option<&mut Map<String, Value>> {
    (schema.as_bool() != Some(false)).then(|| schema.ensure_object())
}
