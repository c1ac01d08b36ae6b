//! A row of an array's table of tasks.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

/// An array's task with its parameters and the end of its output, as `ares show ARRAY --tasks -o json` prints it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, JsonSchema)]
pub struct TaskRow {
    /// The name that commands take, such as 17_5. For a task that was rerun, it names the rerun.
    pub task: String,
    /// The task's job ID.
    pub id: u64,
    pub index: u32,
    pub state: String,
    /// The run time of its latest attempt.
    pub run_ms: Option<i64>,
    /// Its line or JSON value in the sweep's file.
    pub item: Option<String>,
    /// The item by name, if it is a JSON object or consists of options or name=value pairs.
    pub parameters: BTreeMap<String, Value>,
    /// The last line that rank 0 of its latest attempt has written.
    pub last_line: Option<String>,
    /// The values in the last line that is a JSON object, a Python dict, or name=value pairs.
    pub values: BTreeMap<String, Value>,
    /// Why its output could not be read.
    pub unavailable: Option<String>,
}
