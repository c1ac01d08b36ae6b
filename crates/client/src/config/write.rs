//! Writes TOML values, and edits a file without losing its comments.

use serde_json::Value;
use toml_writer::{ToTomlKey, ToTomlValue, TomlKeyBuilder, TomlStringBuilder};

use super::parse;
use crate::exit::Failure;
use crate::user_text::excerpt::Source;

pub fn format_key(key: &str) -> String {
    let key = TomlKeyBuilder::new(key);
    key.as_unquoted().unwrap_or(key.as_basic()).to_toml_key()
}

/// On one line.
pub fn format_value(value: &Value) -> String {
    match value {
        Value::Array(values) => format!("[{}]", values.iter().map(format_value).collect::<Vec<_>>().join(", ")),
        Value::Object(table) => {
            let pairs = table.iter().map(|(key, value)| format!("{} = {}", format_key(key), format_value(value)));
            format!("{{ {} }}", pairs.collect::<Vec<_>>().join(", "))
        }
        Value::String(text) => TomlStringBuilder::new(text).as_basic().to_toml_value(),
        scalar => scalar.to_string(),
    }
}

/// The text with a top-level key set, or removed for `None`. A new key goes before the first one, since after a table's
/// header it would be the table's.
pub fn with_key(source: &Source, key: &str, value: Option<&Value>) -> Result<String, Failure> {
    let (entries, text) = (parse(source)?, &source.text);
    let line_start = |at: usize| text[..at].rfind('\n').map_or(0, |newline| newline + 1);
    let line_end = |at: usize| text[at..].find('\n').map_or(text.len(), |newline| at + newline + 1);
    let mut edited = text.clone();
    match (entries.iter().find(|entry| entry.name() == key), value.map(format_value)) {
        // A header or a dotted key.
        (Some(old), _) if !text[old.key_span.end..].trim_start().starts_with('=') => {
            return Err(source.error_at(&old.key_span, format!("cannot replace the table {key}; edit the file")));
        }
        (Some(old), Some(value)) => edited.replace_range(old.value_span.clone(), &value),
        (Some(old), None) => edited.replace_range(line_start(old.key_span.start)..line_end(old.value_span.end), ""),
        (None, Some(value)) => {
            let first = entries.first().map_or(text.len(), |entry| entry.key_span.start);
            edited.insert_str(line_start(first), &format!("{key} = {value}\n"));
        }
        (None, None) => {}
    }
    Ok(edited)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn setting_and_removing_a_config_key_preserves_the_rest_of_the_file() {
        let text = "# mine\nlater = 3\n[more]\nserver = 1\n";
        let mut source = Source { text: text.to_owned(), ..Source::default() };
        for value in [json!("a \"b\" \\ \x7f\n"), json!({ "a.b": [1, true], "": 0.5 })] {
            source.text = with_key(&source, "server", Some(&value)).unwrap();
            assert_eq!(crate::config::deserialize::<Value>(&source).unwrap()["server"], value);
        }
        assert_eq!(with_key(&source, "server", None).unwrap(), text);
        assert!(with_key(&source, "more", None).is_err());
    }
}
