//! The documents of `--json`, in the schema of the announced version of Slurm.

use serde_json::{Map, Value, json};

use crate::error::SlurmError;
use crate::options::getopt::Line;

/// The schema of Slurm 23.02. Later ones changed the types of states and times.
const SCHEMA: &str = "v0.0.39";

/// Whether the line asks for JSON. Another schema is refused.
pub fn is_requested(line: &Line) -> Result<bool, SlurmError> {
    match line.value("json").map(|schema| schema.trim_start_matches("data_parser/")) {
        None => Ok(false),
        Some("" | SCHEMA) => Ok(true),
        Some(other) => Err(SlurmError::new(format!("--json={other} is not supported: the only schema is {SCHEMA}"))),
    }
}

/// An object whose fields are named by paths such as `time/start`.
#[derive(Debug, Default)]
pub struct Record(Map<String, Value>);

impl Record {
    pub fn set(&mut self, path: &str, value: impl Into<Value>) -> &mut Self {
        let mut names = path.split('/');
        let first = self.0.entry(names.next().unwrap_or_default()).or_insert(Value::Null);
        *names.fold(first, |parent, name| &mut parent[name]) = value.into();
        self
    }

    /// Gives the same value to fields that are separated by white space. Programs index the fields that Ares lacks too.
    pub fn fill(&mut self, paths: &str, value: impl Into<Value>) -> &mut Self {
        let value = value.into();
        for path in paths.split_whitespace() {
            self.set(path, value.clone());
        }
        self
    }
}

impl From<Record> for Value {
    fn from(record: Record) -> Self {
        Self::Object(record.0)
    }
}

/// A number that the schema allows to be unset or infinite.
pub fn number(value: impl Into<Value>) -> Value {
    json!({ "set": true, "infinite": false, "number": value.into() })
}

pub fn unset() -> Value {
    json!({ "set": false, "infinite": false, "number": 0 })
}

pub fn infinite() -> Value {
    json!({ "set": false, "infinite": true, "number": 0 })
}

pub fn optional(value: Option<impl Into<Value>>) -> Value {
    value.map_or_else(unset, number)
}

pub fn empty_list() -> Value {
    Value::Array(Vec::new())
}

/// A time limit in minutes, rounded up. 0 is no limit.
pub fn limit(ms: u64) -> Value {
    if ms == 0 { infinite() } else { number(ms.div_ceil(60_000)) }
}

pub fn seconds(unix_ms: i64) -> i64 {
    unix_ms / 1_000
}

/// A record as an element of a document's list. The text takes far less memory than the value.
pub fn element(record: Record) -> String {
    format!("    {}", indented(&record.into(), "    "))
}

fn indented(value: &Value, indent: &str) -> String {
    format!("{value:#}").replace('\n', &format!("\n{indent}"))
}

/// The lines of a document that lists these results of [`element`] under `key`.
pub fn document(key: &str, mut elements: Vec<String>) -> Vec<String> {
    let meta = json!({
        "plugins": { "data_parser": format!("data_parser/{SCHEMA}"), "accounting_storage": "" },
        "command": std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect::<Vec<_>>(),
        "Slurm": { "version": { "major": 23, "minor": 2, "micro": 0 }, "release": "23.02.0" },
    });
    elements.iter_mut().rev().skip(1).for_each(|element| element.push(','));
    let head = format!("{{\n  \"meta\": {},\n  \"{key}\": [", indented(&meta, "  "));
    let tail = "  ],\n  \"warnings\": [],\n  \"errors\": []\n}".to_owned();
    [head].into_iter().chain(elements).chain([tail]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_output_is_valid_for_any_number_of_records() {
        let record = |_| {
            let mut record = Record::default();
            record.fill("time/start time/end", 0).set("time/end", 7).set("name", "a\n\"b\x1b");
            element(record)
        };
        for count in 0..3 {
            let text = document("jobs", (0..count).map(record).collect()).join("\n");
            let parsed: Value = serde_json::from_str(&text).expect("JSON");
            let job = json!({ "name": "a\n\"b\x1b", "time": { "start": 0, "end": 7 } });
            assert_eq!(parsed["jobs"], Value::from(vec![job; count]));
        }
    }
}
