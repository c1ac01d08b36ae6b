//! The REST API. Each subject has a table of its operations, and a module of handlers for each resource.
//!
//! A handler's argument and result types define what it accepts and returns. Their doc comments are published in the
//! OpenAPI document.

mod admin;
mod job_ids;
pub(crate) mod jobs;
mod monitoring;
pub(crate) mod output;
mod params;
mod services;

use crate::openapi::Operation;

pub(crate) fn operations() -> Vec<Operation> {
    [jobs::operations(), output::operations(), services::operations(), admin::operations(), monitoring::operations()]
        .into_iter()
        .flatten()
        .collect()
}
