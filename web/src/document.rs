//! The OpenAPI document: what may be asked of the HTTP API, and what it answers.

use std::sync::LazyLock;

use serde_json::Value;

const PATHS: &str = include_str!("../openapi/paths.json");
const SCHEMAS: &str = include_str!("../openapi/schemas.json");
/// The schema of a submission; and further paths, each file with the schemas that only they have.
const PARTS: [&str; 4] = [
    include_str!("../openapi/submission.json"),
    include_str!("../openapi/changes.json"),
    include_str!("../openapi/output.json"),
    include_str!("../openapi/operators.json"),
];

pub(crate) static DOCUMENT: LazyLock<Value> = LazyLock::new(|| {
    let read = |text: &str| serde_json::from_str::<Value>(text).expect("the tests read it");
    let mut document = read(PATHS);
    document["components"]["schemas"] = read(SCHEMAS);
    PARTS.into_iter().for_each(|part| merge(&mut document, read(part)));
    document
});

fn merge(into: &mut Value, part: Value) {
    match part {
        Value::Object(keys) if into.is_object() => keys.into_iter().for_each(|(key, part)| merge(&mut into[key], part)),
        part => *into = part,
    }
}

/// What the document says of a method of a path.
pub(crate) fn operation(path: &str, method: &str) -> &'static Value {
    &DOCUMENT["paths"][path][method]
}

/// Whether a submission has this field.
pub(crate) fn is_submitted(field: &str) -> bool {
    DOCUMENT["components"]["schemas"]["Submission"]["properties"].get(field).is_some()
}

/// What a reference of the document stands for; anything else as it is.
pub(crate) fn resolved(part: &'static Value) -> &'static Value {
    static NOTHING: Value = Value::Null;
    match part["$ref"].as_str() {
        Some(to) => DOCUMENT.pointer(to.trim_start_matches('#')).unwrap_or(&NOTHING),
        None => part,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn references(part: &Value, found: &mut Vec<String>) {
        match part {
            Value::Object(keys) => {
                found.extend(keys.get("$ref").and_then(Value::as_str).map(str::to_owned));
                keys.values().for_each(|part| references(part, found));
            }
            Value::Array(items) => items.iter().for_each(|part| references(part, found)),
            _ => {}
        }
    }

    #[test]
    fn each_field_of_a_job_is_described() {
        for schema in ["Job", "Submission"] {
            for (name, field) in DOCUMENT["components"]["schemas"][schema]["properties"].as_object().expect("fields") {
                assert!(field["description"].is_string(), "{schema}.{name}");
            }
        }
    }

    #[test]
    fn each_reference_leads_somewhere() {
        let mut found = Vec::new();
        references(&DOCUMENT, &mut found);
        assert!(found.len() > 50);
        for to in found {
            assert!(DOCUMENT.pointer(to.trim_start_matches('#')).is_some(), "{to}");
        }
    }
}
