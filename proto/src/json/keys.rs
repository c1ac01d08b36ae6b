use serde_json::{Value, json};

use super::token;
use crate::v1;

/// A key with its value as JSON, not as a string that holds JSON.
pub fn key_value(kv: &v1::KeyValue, keys_only: bool) -> Value {
    let mut value = json!({
        "key": kv.key,
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": kv.version,
    });
    if !keys_only && let Some(map) = value.as_object_mut() {
        map.insert("value".to_owned(), parsed(&kv.value));
    }
    value
}

pub fn key_event(event: &v1::KeyEvent) -> Value {
    json!({
        "key": event.key,
        "type": if event.deleted { "DELETE" } else { "PUT" },
        "value": parsed(&event.value),
        "mod_revision": event.mod_revision,
    })
}

fn parsed(text: &str) -> Value {
    if text.is_empty() {
        Value::Null
    } else {
        serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.to_owned()))
    }
}

/// Whether a token still holds its lock.
pub fn validated(reply: &v1::ValidateReply) -> Value {
    json!({
        "held": reply.held,
        "holder_token": token(reply.holder_token),
        "revision": reply.revision,
    })
}
