//! The JSON schema of job files, made from the definitions of the options. Editors complete and check a file by it.

use clap::{Arg, ArgAction};
use serde_json::{Map, Value, json};

use super::parse::keys;
use crate::config::takes_bool;
use crate::job::definitions;
use crate::job_sources::directives::ADDED;

pub fn schema() -> Value {
    let definitions = definitions();
    let shown = keys(&definitions).filter(|option| !option.is_hide_set());
    let property = |option: &Arg| Some((option.get_long()?.to_owned(), property(option)));
    let mut properties: Map<String, Value> = shown.filter_map(property).collect();
    let words = json!({ "type": ["string", "array"], "items": { "type": ["string", "number"] } });
    for (name, what) in [
        ("command", "The command and its arguments, unless one follows --"),
        ("script", "A script to store with the job, and its arguments"),
    ] {
        let mut command = words.clone();
        command["description"] = what.into();
        properties.insert(name.to_owned(), command);
    }
    let start = "Where a job without chdir starts: in the current directory, or in an empty one";
    properties.insert("start".to_owned(), json!({ "enum": ["here", "fresh"], "description": start }));
    json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "A job of Ares",
        "description": "The format of ares.toml and of ares submit --file. Keys may use _ instead of -.",
        "type": "object",
        "additionalProperties": false,
        "properties": properties,
    })
}

pub(crate) fn property(option: &Arg) -> Value {
    let name = option.get_long().unwrap_or_default();
    let values: Vec<String> = option.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect();
    let text = json!(["string", "number"]);
    let mut property = match option.get_action() {
        action if !action.takes_values() || takes_bool(option) => json!({ "type": "boolean" }),
        _ if !values.is_empty() => json!({ "enum": values }),
        _ if ADDED.contains(&name) => json!({ "type": ["string", "array", "object"], "items": { "type": "string" } }),
        _ if name == "export" => json!({ "type": ["string", "number", "array"], "items": { "type": "string" } }),
        _ if name == "upload" || name == "persist" => json!({ "type": ["boolean", "string"] }),
        ArgAction::Append => json!({ "type": ["string", "number", "array"], "items": { "type": text } }),
        _ => json!({ "type": text }),
    };
    property["description"] = option.get_help().map(ToString::to_string).unwrap_or_default().into();
    property
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_job_file_schema_has_types_and_descriptions_for_options() {
        let schema = super::schema();
        let types = |name: &str| schema["properties"][name]["type"].clone();
        assert_eq!(
            (types("hold"), types("gpus")),
            ("boolean".into(), serde_json::json!(["string", "number", "array"]))
        );
        assert_eq!(schema["properties"]["gpu-ids"]["enum"], serde_json::json!(["uuid", "index"]));
        assert!(types("env").as_array().is_some_and(|types| types.contains(&"object".into())));
        assert!(schema["properties"]["time-limit"]["description"].as_str().is_some_and(|help| help.contains("30m")));
        assert!(types("file").is_null());
    }
}
