//! Derives schemas from types, with the API's conventions.

use api_model::schema::{request_conventions, response_conventions};
use schemars::generate::SchemaSettings;
use schemars::{Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

/// [`SchemaGenerator::subschema_for`] of some type.
pub(crate) type SchemaFn = fn(&mut SchemaGenerator) -> Schema;

/// Collects the document's named schemas.
pub(super) struct Components {
    pub(super) requests: SchemaGenerator,
    pub(super) responses: SchemaGenerator,
}

impl Components {
    pub(super) fn new() -> Self {
        let settings = SchemaSettings::draft2020_12().with(|it| it.definitions_path = "/components/schemas".into());
        Self {
            requests: settings.clone().with_transform(request_conventions).into(),
            responses: settings.for_serialize().with_transform(response_conventions).into(),
        }
    }

    pub(super) fn into_schemas(mut self) -> Map<String, Value> {
        let mut schemas = self.requests.take_definitions(true);
        for (name, schema) in self.responses.take_definitions(true) {
            assert!(!schemas.contains_key(&name), "a request and a response are both named {name}");
            schemas.insert(name, schema);
        }
        schemas
    }
}

/// The schema of a request body, without references.
pub(super) fn body(schema: SchemaFn) -> Value {
    inlined(schema, SchemaSettings::draft2020_12())
}

/// An OpenAPI parameter for each field of a struct.
pub(super) fn parameters(schema: SchemaFn, path: &str) -> Vec<Value> {
    // `properties` is sorted. For serialisation, `required` lists all fields in declaration order.
    let object = inlined(schema, SchemaSettings::draft2020_12().for_serialize());
    let parameter = |name: &str| {
        let mut schema = object["properties"][name].as_object().cloned().unwrap_or_default();
        let in_path = path.replace('*', "").contains(&format!("{{{name}}}"));
        let mut parameter = json!({ "name": name, "in": if in_path { "path" } else { "query" }, "required": in_path });
        if let Some(description) = schema.remove("description") {
            parameter["description"] = description;
        }
        parameter["schema"] = schema.into();
        parameter
    };
    object["required"].as_array().into_iter().flatten().filter_map(Value::as_str).map(parameter).collect()
}

fn inlined(schema: SchemaFn, settings: SchemaSettings) -> Value {
    let mut schema = schema(&mut settings.with(|it| it.inline_subschemas = true).into());
    request_conventions(&mut schema);
    schema.into()
}
