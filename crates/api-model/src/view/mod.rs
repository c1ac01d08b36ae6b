//! The stable JSON form of messages: what `-o json` prints and the HTTP API returns.
//!
//! Keys are lower_snake, enums UPPER, times RFC 3339 in UTC, and tokens decimal strings. The doc comments of types that
//! derive `JsonSchema` are published in the OpenAPI document.

mod array;
mod attempt;
mod audit;
mod cluster;
mod diagnosis;
mod efficiency;
mod federation;
mod format;
#[cfg(test)]
mod golden;
mod job;
mod keys;
mod node;
mod note;
mod outcome;
mod queue_summary;
mod report;
mod retention;
mod rule;
mod run_time;
mod service;
mod settings;
mod task_table;
mod usage;
mod why;

pub use array::*;
pub use attempt::*;
pub use audit::*;
pub use cluster::*;
pub use diagnosis::*;
pub use efficiency::*;
pub use federation::*;
pub use format::*;
pub use job::*;
pub use keys::*;
pub use node::*;
pub use note::describe_hold;
pub use outcome::*;
pub use queue_summary::*;
pub use report::*;
pub use retention::*;
pub use rule::*;
pub use run_time::*;
pub use service::*;
pub use settings::*;
pub use task_table::*;
pub use usage::*;
pub use why::*;

/// Print views through this function: it sorts the keys, as all releases do.
pub fn to_json(view: impl serde::Serialize) -> serde_json::Value {
    serde_json::to_value(view).expect("a view has only string keys")
}
