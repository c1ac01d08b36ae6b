//! Reservations: list, set and delete.

use std::collections::HashMap;

use api_model::view;
use axum::response::NoContent;
use proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::resource::{NamePath, Resource, accept_fields_of};
use crate::extract::{Context, Nullable, Params};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::{RpcClient, call};

/// List the nodes in nodes, or select them with gpu_type, labels and count. An existing reservation keeps the
/// fields that are omitted.
#[derive(Clone, Deserialize, JsonSchema)]
#[schemars(transform = accept_fields_of::<view::Reservation>)]
pub(super) struct NewReservation {
    /// Defaults to now.
    #[schemars(extend("format" = "date-time"))]
    start: Option<String>,
    /// Counts from the start.
    #[schemars(range(min = 1, max = 31_622_400_000_u64))]
    duration_ms: u64,
    /// If given, it must equal start plus duration_ms.
    #[schemars(extend("format" = "date-time"))]
    end: Option<String>,
    /// No job may use the nodes.
    maintenance: Option<bool>,
    /// Together with users, who may use the reservation. Defaults to everyone.
    tenants: Option<Vec<String>>,
    users: Option<Vec<String>>,
    #[serde(default)]
    nodes: Vec<String>,
    #[serde(default)]
    gpu_type: String,
    #[serde(default)]
    labels: HashMap<String, String>,
    /// 0 selects all matching nodes.
    count: Option<u32>,
    /// Requeue jobs still running on the nodes when the reservation starts.
    requeue: Option<bool>,
    #[serde(default)]
    reason: Nullable<String>,
}

impl Resource for view::Reservation {
    const SINGULAR: &str = "reservation";
    const PLURAL: &str = "reservations";
    type Reply = ();
    type Change = NewReservation;

    fn name(&self) -> &str {
        &self.name
    }

    async fn list(rpc: &RpcClient) -> Result<Vec<Self>, Problem> {
        let reply = rpc.read(call!(reservations, list_reservations, v1::ListReservationsRequest::default())).await?;
        Ok(reply.reservations.iter().map(Self::new).collect())
    }

    async fn set(cx: &Context, name: String, change: NewReservation, create: bool) -> Result<(), Problem> {
        let [start_ms, end_ms] =
            [change.start, change.end].map(|time| time?.parse().ok().map(jiff::Timestamp::as_millisecond));
        let sum_ms = start_ms.map(|start_ms| start_ms.saturating_add_unsigned(change.duration_ms));
        if end_ms.is_some() && end_ms != sum_ms {
            return Err(Problem::invalid_field("end", "must equal start plus duration_ms".to_owned()));
        }
        let (names, gpu_type, labels) = (change.nodes, change.gpu_type, change.labels);
        let nodes = v1::ReservationNodes { names, gpu_type, labels, count: change.count.unwrap_or(0) };
        let request = v1::SetReservationRequest {
            request_id: cx.request_id()?,
            name,
            maintenance: change.maintenance,
            tenants: change.tenants.map(|names| v1::Names { names }),
            users: change.users.map(|names| v1::Names { names }),
            nodes: (change.count.is_some() || nodes != v1::ReservationNodes::default()).then_some(nodes),
            start_unix_ms: start_ms,
            duration_ms: Some(change.duration_ms),
            requeue: change.requeue,
            reason: change.reason.null_as_empty(),
        };
        let done = if create { create_new(cx, request).await } else { change_existing(cx, request).await };
        done.map_err(|problem| {
            let detail =
                problem.detail.replace("start_wall_ms is", "start (in ms) is").replace("machines names", "nodes names");
            Problem { detail, ..problem }
        })
    }
}

async fn create_new(cx: &Context, given: v1::SetReservationRequest) -> Result<(), Problem> {
    let request = with_defaults(given);
    cx.rpc.require_level_of(&request).await?;
    cx.rpc.change(call!(reservations, create_reservation, request)).await.map(drop)
}

async fn change_existing(cx: &Context, request: v1::SetReservationRequest) -> Result<(), Problem> {
    // Sending back what GET returned works at every feature level.
    let all = cx.rpc.read(call!(reservations, list_reservations, v1::ListReservationsRequest::default())).await?;
    let whole = with_defaults(request.clone());
    if all.reservations.iter().any(|existing| is_described_by(existing, &whole)) {
        return Ok(());
    }
    cx.rpc.require_level_of(&request).await?;
    cx.rpc.change(call!(reservations, set_reservation, request)).await.map(drop)
}

fn with_defaults(given: v1::SetReservationRequest) -> v1::CreateReservationRequest {
    let v1::ReservationNodes { names, gpu_type, labels, count } = given.nodes.unwrap_or_default();
    v1::CreateReservationRequest {
        request_id: given.request_id,
        name: given.name,
        maintenance: given.maintenance.unwrap_or_default(),
        tenants: given.tenants.unwrap_or_default().names,
        users: given.users.unwrap_or_default().names,
        nodes: names,
        gpu_type,
        labels,
        count,
        start_unix_ms: given.start_unix_ms.unwrap_or_default(),
        duration_ms: given.duration_ms.unwrap_or_default(),
        requeue: given.requeue.unwrap_or_default(),
        reason: given.reason.unwrap_or_default(),
    }
}

fn is_described_by(existing: &v1::Reservation, request: &v1::CreateReservationRequest) -> bool {
    let v1::Reservation {
        name, maintenance, tenants, users, nodes, start_unix_ms, end_unix_ms, requeue, reason, ..
    } = existing.clone();
    let equivalent = v1::CreateReservationRequest {
        request_id: request.request_id.clone(),
        duration_ms: end_unix_ms.abs_diff(start_unix_ms),
        name,
        maintenance,
        tenants,
        users,
        nodes,
        start_unix_ms,
        requeue,
        reason,
        ..Default::default()
    };
    equivalent == *request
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
