//! Reservations: list, set and delete.

use std::collections::HashMap;

use api_model::view;
use axum::response::NoContent;
use proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::resource::{NamePath, Resource};
use crate::extract::{Context, Nullable, Params};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::{RpcClient, call};

/// List the nodes in nodes, or select them with gpu_type, labels and count.
#[derive(Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewReservation {
    /// Defaults to now.
    #[schemars(extend("format" = "date-time"))]
    start: Option<String>,
    #[schemars(range(min = 1, max = 31_622_400_000_u64))]
    duration_ms: u64,
    /// No job may use the nodes.
    #[serde(default)]
    maintenance: bool,
    /// Together with users, who may use the reservation. Defaults to everyone.
    #[serde(default)]
    tenants: Vec<String>,
    #[serde(default)]
    users: Vec<String>,
    #[serde(default)]
    nodes: Vec<String>,
    #[serde(default)]
    gpu_type: String,
    #[serde(default)]
    labels: HashMap<String, String>,
    /// 0 selects all matching nodes.
    #[serde(default)]
    count: u32,
    /// Requeue jobs still running on the nodes when the reservation starts.
    #[serde(default)]
    requeue: bool,
    #[serde(default)]
    reason: Nullable<String>,
}

impl Resource for view::Reservation {
    const SINGULAR: &str = "reservation";
    const PLURAL: &str = "reservations";
    type Change = NewReservation;

    fn name(&self) -> &str {
        &self.name
    }

    async fn list(rpc: &RpcClient) -> Result<Vec<Self>, Problem> {
        let reply = rpc.read(call!(reservations, list_reservations, v1::ListReservationsRequest::default())).await?;
        Ok(reply.reservations.iter().map(Self::new).collect())
    }

    async fn set(cx: &Context, name: String, change: NewReservation, _create: bool) -> Result<(), Problem> {
        let start = change.start.and_then(|time| time.parse::<jiff::Timestamp>().ok());
        let request = v1::CreateReservationRequest {
            request_id: cx.request_id()?,
            name,
            maintenance: change.maintenance,
            tenants: change.tenants,
            users: change.users,
            nodes: change.nodes,
            gpu_type: change.gpu_type,
            labels: change.labels,
            count: change.count,
            start_unix_ms: start.map_or(0, jiff::Timestamp::as_millisecond),
            duration_ms: change.duration_ms,
            requeue: change.requeue,
            reason: change.reason.null_as_empty().unwrap_or_default(),
        };
        let made = cx.rpc.change(call!(reservations, create_reservation, request)).await;
        made.map(drop).map_err(|problem| {
            let detail =
                problem.detail.replace("start_wall_ms is", "start (in ms) is").replace("machines names", "nodes names");
            Problem { detail, ..problem }
        })
    }
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Reservations {
    reservations: Vec<view::Reservation>,
}

pub(super) async fn list(cx: Context) -> Result<Json<Reservations>, Problem> {
    Ok(Json(Reservations { reservations: view::Reservation::list(&cx.rpc).await? }))
}

pub(super) async fn delete(cx: Context, Params(NamePath { name }): Params<NamePath>) -> Result<NoContent, Problem> {
    let request = v1::DeleteReservationRequest { request_id: cx.request_id()?, name };
    cx.rpc.change(call!(reservations, delete_reservation, request)).await.map(|_| NoContent)
}
