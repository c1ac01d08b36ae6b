//! The JSON Schema of the site file, derived from the options of the commands.

use api_model::request::site_defaults::KEYS;
use serde_json::{Value, json};
use vocabulary::site::{DEFAULTS, LICENSES, PARTITIONS, POLICY, PRIORITIES, ROLES, RULES, TENANTS};

use super::file::{self, COUNT_KEYS, LIST_KEYS};
use crate::commands::policies::object_key::DEFAULT_ROLE;
use crate::job_sources::job_file::schema::property;

pub(super) fn schema() -> Value {
    let by_name = |value: Value| json!({ "type": "object", "additionalProperties": value });
    let role = json!({ "enum": ["none", "viewer", "user", "operator", "admin"] });
    json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "An Ares site file",
        "description": "The format of ares site export, diff and apply.",
        "type": "object",
        "additionalProperties": false,
        "properties": {
            DEFAULT_ROLE: role,
            POLICY: table(POLICY),
            DEFAULTS: table(DEFAULTS),
            TENANTS: by_name(table(TENANTS)),
            PRIORITIES: by_name(table(PRIORITIES)),
            PARTITIONS: by_name(table(PARTITIONS)),
            RULES: by_name(super::rules::schema()),
            LICENSES: by_name(json!({ "type": "integer", "minimum": 1 })),
            ROLES: by_name(role.clone()),
        },
    })
}

fn table(section: &str) -> Value {
    let (mut properties, mut required) = (json!({}), Vec::new());
    let command = file::command(section);
    for option in command.get_arguments() {
        let is_key = |name: &&str| section != DEFAULTS || KEYS.iter().any(|key| key.name == *name);
        let Some(name) = option.get_long().filter(is_key) else { continue };
        let mut schema = property(option);
        if LIST_KEYS.contains(&name) {
            schema["type"] = json!(["array", "string"]);
            schema["items"] = json!({ "type": "string" });
        } else if COUNT_KEYS.contains(&name) {
            schema["type"] = json!(["object", "string"]);
            schema["additionalProperties"] = json!({ "type": "integer", "minimum": 0 });
        }
        properties[name] = schema;
        required.extend(option.is_required_set().then_some(name));
    }
    json!({ "type": "object", "additionalProperties": false, "properties": properties, "required": required })
}
