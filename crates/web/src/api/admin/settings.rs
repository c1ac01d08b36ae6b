//! The body of a PUT that changes a tenant or the policy, from the table of its settings.

use api_model::settings::Settings;
use schemars::Schema;
use serde_json::{Map, Value};

use crate::problem::Problem;

/// Adds a field for each setting to the schema of a body.
pub(super) fn add_fields_of<R: Settings>(body: &mut Schema) {
    let Some(fields) = body.get_mut("properties").and_then(Value::as_object_mut) else { return };
    for setting in R::table().iter().filter(|setting| !setting.http_name.is_empty()) {
        fields.insert(setting.http_name.to_owned(), setting.schema());
    }
}

/// The request with the settings that a validated body has.
pub(super) fn request_from<R: Settings>(mut body: Map<String, Value>) -> Result<R, Problem> {
    let mut request = R::default();
    for setting in R::table() {
        if let Some(value) = body.remove(setting.http_name) {
            setting.set(&mut request, value).map_err(|what| Problem::invalid_field(setting.http_name, what))?;
        }
    }
    Ok(request)
}
