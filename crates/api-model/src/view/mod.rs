//! The stable JSON form of messages: what `-o json` prints and the HTTP API returns.
//!
//! Keys are lower_snake, enums UPPER, times RFC 3339 in UTC, and tokens decimal strings. The doc comments of types that
//! derive `JsonSchema` are published in the OpenAPI document.

mod audit;
mod cluster;
mod diagnosis;
mod federation;
mod format;
#[cfg(test)]
mod golden;
mod job;
mod keys;
mod node;
mod queue_summary;
mod report;
mod rule;
mod service;
mod settings;
mod task_table;
mod usage;
mod why;

pub use audit::*;
pub use cluster::*;
pub use diagnosis::*;
pub use federation::*;
pub use format::*;
pub use job::*;
pub use keys::*;
pub use node::*;
pub use queue_summary::*;
pub use report::*;
pub use rule::*;
pub use service::*;
pub use settings::*;
pub use task_table::*;
pub use usage::*;
pub use why::*;

/// Print views through this function: it sorts the keys, as all releases do.
pub fn to_json(view: impl serde::Serialize) -> serde_json::Value {
    serde_json::to_value(view).expect("a view has only string keys")
}
