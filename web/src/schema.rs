//! Compares values with schemas: as much of JSON Schema as the document in `openapi/` uses. Each fault names the value and
//! what holds for it.

use serde_json::Value;

use crate::document::resolved;
use crate::problem::Fault;

/// Longest value that a fault shows, in characters.
const SHOWN: usize = 64;
/// Most faults that are told: a large body may have a million.
const FAULTS: usize = 32;
/// Most names of fields that a fault lists.
const NAMED: usize = 16;

/// Adds what is wrong with the value. `field`: its name, empty for the whole.
pub(crate) fn check(value: &Value, schema: &'static Value, field: &str, faults: &mut Vec<Fault>) {
    let schema = resolved(schema);
    if let Some(some) = schema["anyOf"].as_array() {
        let fits = |schema| {
            let mut faults = Vec::new();
            check(value, schema, field, &mut faults);
            faults.is_empty()
        };
        if !some.iter().any(fits) {
            refuse(field, format!("{} is of no possible form", shown(value)), faults);
        }
        return;
    }
    let types = types(schema);
    if !types.is_empty() && !types.iter().any(|kind| is_of(value, kind)) {
        let wanted = match schema["examples"].get(0) {
            Some(example) => format!("such as {example}"),
            None if types == ["boolean"] => "true or false".to_owned(),
            None => format!("a value of type {}", types.join(" or ")),
        };
        return refuse(field, format!("{}; it takes {wanted}", shown(value)), faults);
    }
    if schema["enum"].as_array().is_some_and(|words| !words.contains(value)) {
        return refuse(field, format!("{}{}", shown(value), choice(schema)), faults);
    }
    match value {
        Value::Number(_) => bounds(value, value.as_f64(), "", ["minimum", "maximum"], schema, field, faults),
        Value::String(text) => {
            let length = text.chars().count() as f64;
            bounds(value, Some(length), " characters", ["minLength", "maxLength"], schema, field, faults);
            if schema["format"] == "date-time" && text.parse::<jiff::Timestamp>().is_err() {
                refuse(field, format!("{}; it takes a time such as 2026-11-25T08:30:00Z", shown(value)), faults);
            }
        }
        Value::Array(items) => {
            bounds(value, Some(items.len() as f64), " items", ["minItems", "maxItems"], schema, field, faults);
            for (at, item) in items.iter().enumerate() {
                check(item, &schema["items"], &format!("{field}[{at}]"), faults);
            }
        }
        Value::Object(_) => object(value, schema, field, faults),
        Value::Null | Value::Bool(_) => {}
    }
}

/// The end of a fault, with the words that the schema takes; empty if it takes any.
fn choice(schema: &Value) -> String {
    let Some(words) = schema["enum"].as_array() else { return String::new() };
    format!("; it takes one of {}", words.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(", "))
}

fn object(value: &Value, schema: &'static Value, field: &str, faults: &mut Vec<Fault>) {
    let name = |key: &str| if field.is_empty() { key.to_owned() } else { format!("{field}.{key}") };
    for key in schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        if value.get(key).is_none() {
            refuse(&name(key), format!("it is missing{}", choice(&schema["properties"][key])), faults);
        }
    }
    let (known, others) = (&schema["properties"], &schema["additionalProperties"]);
    for (key, value) in value.as_object().into_iter().flatten() {
        match known.get(key) {
            Some(own) => check(value, own, &name(key), faults),
            None if others.is_object() => check(value, others, &name(key), faults),
            None if known.is_null() => {}
            None if faults.len() >= FAULTS => {}
            None => {
                let names: Vec<&str> = known.as_object().into_iter().flatten().map(|(name, _)| name.as_str()).collect();
                let key: String = key.chars().take(SHOWN).collect();
                refuse(&name(&key), format!("there is no such field; {}", instead(&key, &names)), faults);
            }
        }
    }
}

/// The name that was probably meant, or all if they are few.
fn instead(wrong: &str, names: &[&str]) -> String {
    let alike = names.iter().map(|name| (strsim::jaro_winkler(wrong, name), name));
    match alike.filter(|(likeness, _)| *likeness > 0.85).max_by(|a, b| a.0.total_cmp(&b.0)) {
        Some((_, name)) => format!("did you mean {name}?"),
        None if names.len() > NAMED => "/docs lists them".to_owned(),
        None => format!("there is {}", names.join(", ")),
    }
}

/// Makes `2.0` a `2` where an integer is wanted: to JSON Schema they are the same.
pub(crate) fn make_integers(value: &mut Value, schema: &'static Value) {
    /// Above this a float is not exact.
    const EXACT: f64 = (1u64 << 53) as f64;
    let schema = resolved(schema);
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| make_integers(item, &schema["items"])),
        Value::Object(keys) => {
            for (key, inner) in keys {
                make_integers(inner, schema["properties"].get(key).unwrap_or(&schema["additionalProperties"]));
            }
        }
        _ if value.is_f64() && types(schema).contains(&"integer") => {
            if let Some(whole) = value.as_f64().filter(|number| number.fract() == 0.0 && number.abs() <= EXACT) {
                *value = Value::from(whole as i64);
            }
        }
        _ => {}
    }
}

/// Compares the size of a value with its least and its most.
fn bounds(
    value: &Value,
    size: Option<f64>,
    unit: &str,
    [least, most]: [&str; 2],
    schema: &'static Value,
    field: &str,
    faults: &mut Vec<Fault>,
) {
    let (Some(size), least, most) = (size, &schema[least], &schema[most]) else { return };
    let told = if unit.is_empty() { shown(value) } else { format!("{size}{unit}") };
    if least.as_f64().is_some_and(|least| size < least) {
        refuse(field, format!("{told}; at least {least}"), faults);
    }
    if most.as_f64().is_some_and(|most| size > most) {
        refuse(field, format!("{told}; at most {most}"), faults);
    }
}

fn types(schema: &Value) -> Vec<&str> {
    match &schema["type"] {
        Value::Array(some) => some.iter().filter_map(Value::as_str).collect(),
        one => one.as_str().into_iter().collect(),
    }
}

fn is_of(value: &Value, kind: &str) -> bool {
    match kind {
        "null" => value.is_null(),
        "boolean" => value.is_boolean(),
        "integer" => value.is_i64() || value.is_u64(),
        "number" => value.is_number(),
        "string" => value.is_string(),
        "array" => value.is_array(),
        _ => value.is_object(),
    }
}

fn refuse(field: &str, what: String, faults: &mut Vec<Fault>) {
    if faults.len() < FAULTS {
        faults.push((if field.is_empty() { "body".to_owned() } else { field.to_owned() }, what));
    }
}

fn shown(value: &Value) -> String {
    let text = value.to_string();
    match text.char_indices().nth(SHOWN) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::document::DOCUMENT;

    fn faults(value: &Value, schema: &str) -> Vec<Fault> {
        let mut faults = Vec::new();
        check(value, &DOCUMENT["components"]["schemas"][schema], "", &mut faults);
        faults
    }

    #[test]
    fn a_fault_names_field_value_and_limit() {
        let wrong = json!({
            "command": [],
            "nodes": "two",
            "retries": -1,
            "begin": "tomorrow",
            "after": [{ "kind": "later", "job": 7 }, 17, { "job": 17 }],
            "hold": "yes",
            "gpuz": 8,
        });
        let told = faults(&wrong, "Submission");
        for (field, part) in [
            ("command", "0 items; at least 1"),
            ("nodes", "\"two\"; it takes a value of type integer"),
            ("retries", "-1; at least 0"),
            ("begin", "\"tomorrow\"; it takes a time"),
            ("after[0].kind", "afterok, afterany"),
            ("after[1]", r#"17; it takes such as {"job":17,"kind":"afterok"}"#),
            ("after[2].kind", "it is missing; it takes one of afterok, afterany"),
            ("hold", "it takes true or false"),
            ("gpuz", "no such field; did you mean gpus?"),
        ] {
            assert!(told.iter().any(|(its, what)| its == field && what.contains(part)), "{field}: {told:?}");
        }
        assert_eq!(told.len(), 9, "{told:?}");
        assert_eq!(faults(&json!({}), "Submission"), [("command".to_owned(), "it is missing".to_owned())]);
        assert_eq!(faults(&json!([1]), "Submission").len(), 1);
        let long = json!({ "command": "x".repeat(100_000) });
        assert!(faults(&long, "Submission")[0].1.len() < 200);
        assert_eq!(faults(&json!({ "command": vec![0; 100_000] }), "Submission").len(), FAULTS);
    }

    #[test]
    fn a_whole_number_is_an_integer_where_one_is_wanted() {
        let mut job = json!({ "gpus": 2.0, "nodes": 1.5, "array": [[0.0, 1]], "items": [{ "lr": 1.0 }] });
        make_integers(&mut job, &DOCUMENT["components"]["schemas"]["Submission"]);
        assert_eq!(job, json!({ "gpus": 2, "nodes": 1.5, "array": [[0, 1]], "items": [{ "lr": 1.0 }] }));
    }

    /// The documents that `-o json` prints are the answers. A new key needs a line in `openapi/schemas.json`.
    #[test]
    fn the_document_describes_what_is_printed() {
        for (name, schema) in [("job", "Job"), ("machine", "Node"), ("tenant", "Tenant")] {
            let path = format!("{}/../proto/tests/golden/{name}.json", env!("CARGO_MANIFEST_DIR"));
            let golden: Value = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
            let told = faults(&golden, schema);
            // A golden document may lack the newest keys.
            let wrong: Vec<_> = told.iter().filter(|(_, what)| !what.starts_with("it is missing")).collect();
            assert!(wrong.is_empty(), "openapi/schemas.json has another {schema}: {wrong:?}");
        }
    }
}
