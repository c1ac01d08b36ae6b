//! The job request. [`JobRequest`] is its only definition: the flags of `submit`, `run` and `dev`, the keys of job
//! files, the HTTP body, its OpenAPI schema and the Python package's options all derive from it.
//!
//! A new field goes into `job.rs` (definition, request to gRPC), `spec.rs` (gRPC to flags) and `levels.rs`. They
//! destructure exhaustively, so the build fails until the field is in each.

pub mod child;
pub mod defaults;
mod gpus;
mod input;
mod job;
pub mod job_inputs;
mod json;
pub mod kept_fields;
mod levels;
pub mod mail;
pub mod pins;
#[cfg(test)]
mod python;
mod service;
pub mod site_defaults;
mod spec;
#[cfg(test)]
mod tests;
pub mod update;
mod values;

pub use gpus::{GpuCount, Gpus};
pub use input::Input;
pub use job::JobRequest;
pub use levels::{NeedsLevel, NewField, check_level};
pub use service::{InstanceRange, ServiceOptions};
pub use spec::{FIELD_FLAGS, FlagValue, Flags, field_key};
pub(crate) use values::MAX_DURATION_MS;
pub use values::{
    Dependency, Items, JobInput, Mount, ParentJob, RankVariables, Warning, format_mount, format_price, is_boolean_word,
    item_line, parse_device, parse_price,
};

/// The ID of a request that another one entails. It is the same whenever that one is repeated.
pub(crate) fn derived_request_id(outer_id: &[u8], name: &str) -> Vec<u8> {
    proto::named::digest(&format!("{}/{name}", proto::request_text(outer_id))).as_bytes().to_vec()
}
