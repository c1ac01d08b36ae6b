//! Keys, their changes, and locks.

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use super::format::token;

/// A key and its value, as JSON rather than a JSON-encoded string.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct KeyValue {
    pub key: String,
    pub create_revision: u64,
    pub mod_revision: u64,
    pub version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
}

impl KeyValue {
    pub fn new(kv: &v1::KeyValue, keys_only: bool) -> Self {
        Self {
            key: kv.key.clone(),
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            value: (!keys_only).then(|| parsed(&kv.value)),
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct KeyEvent {
    pub key: String,
    #[schemars(extend("enum" = ["PUT", "DELETE"]))]
    pub r#type: &'static str,
    pub value: Value,
    pub mod_revision: u64,
}

impl KeyEvent {
    pub fn new(event: &v1::KeyEvent) -> Self {
        Self {
            key: event.key.clone(),
            r#type: if event.deleted { "DELETE" } else { "PUT" },
            value: parsed(&event.value),
            mod_revision: event.mod_revision,
        }
    }
}

fn parsed(text: &str) -> Value {
    if text.is_empty() {
        Value::Null
    } else {
        serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.to_owned()))
    }
}

/// Whether a token still holds its lock.
#[derive(Serialize)]
pub struct LockStatus {
    pub held: bool,
    pub holder_token: Option<String>,
    pub revision: u64,
}

impl LockStatus {
    pub fn new(reply: &v1::ValidateReply) -> Self {
        Self { held: reply.held, holder_token: token(reply.holder_token), revision: reply.revision }
    }
}
