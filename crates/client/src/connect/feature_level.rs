//! Keeps an older leader from silently ignoring an option.

use api_model::request::{NeedsLevel, check_level};
use proto::{Client, v1};
use vocabulary::release::{FLOOR, LEVEL, PREVIOUS};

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

/// Refuses a cluster that this release does not support. It comes before a filter or a name selects the jobs to act on,
/// since a cluster that ignored them would list all jobs.
pub async fn require_supported_cluster(client: &Client) -> Result<(), Failure> {
    if client.status(v1::StatusRequest {}).await?.known_level < FLOOR.into() {
        let what = format!("the cluster is older than {PREVIOUS}, and may not understand filters and names");
        return Err(
            Failure::new(CONFLICT, what).advise("name the jobs by their IDs, or use the cluster's version of ares")
        );
    }
    Ok(())
}
