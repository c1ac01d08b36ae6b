//! Keeps a leader of the previous release from silently ignoring a new option.

use api_model::request::{NeedsLevel, check_level};
use proto::{Client, v1};
use vocabulary::release::LEVEL;

use crate::exit::{CONFLICT, Failure};

/// Refuses a request with a field that the cluster's feature level lacks.
pub async fn require_level_of(client: &Client, request: &impl NeedsLevel) -> Result<(), Failure> {
    let Some(field) = request.new_field() else { return Ok(()) };
    let level = client.status(v1::StatusRequest {}).await?.level;
    check_level(field.flag, level).map_err(|what| {
        Failure::new(CONFLICT, what)
            .advise(format!("omit it, or ask an admin to upgrade all replicas and run ares cluster level {LEVEL}"))
    })
}
