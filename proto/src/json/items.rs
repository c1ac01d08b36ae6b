//! The JSON values that the tasks of a sweep are about. They stay as their user wrote them: a `Value` would round long
//! integers.

use serde_json::value::RawValue;

/// The value as a line of `Attached.items`.
pub fn item_line(value: &RawValue) -> String {
    // Line breaks stand between the parts of a value alone, never in its texts.
    value.get().replace(['\r', '\n'], " ")
}
