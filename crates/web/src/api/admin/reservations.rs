//! Reservations: list, create, update and delete.

use std::collections::HashMap;

use api_model::view;
use axum::response::NoContent;
use proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::resource::{NamePath, Resource, accept_fields_of, fetch};
use crate::extract::{Context, JsonBody, Nullable, Params};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::{RpcClient, call};

/// 366 days.
const MAX_RESERVATION_MS: u64 = 31_622_400_000;

/// List the nodes in nodes, or select them with gpu_type, labels and count.
#[derive(Clone, Deserialize, JsonSchema)]
#[schemars(transform = accept_fields_of::<view::Reservation>)]
pub(super) struct NewReservation {
    /// Defaults to now.
    #[schemars(extend("format" = "date-time"))]
    start: Option<String>,
    #[schemars(range(min = 1, max = MAX_RESERVATION_MS))]
    duration_ms: u64,
    /// If given, it must equal start plus duration_ms.
    #[schemars(extend("format" = "date-time"))]
    end: Option<String>,
    /// No job may use the nodes.
    #[serde(default)]
    maintenance: bool,
    /// Together with users, who may use the reservation; "*" admits all. In a secure cluster, the default is nobody.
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
    type Reply = ();

    fn name(&self) -> &str {
        &self.name
    }

    async fn list(rpc: &RpcClient) -> Result<Vec<Self>, Problem> {
        let reply = rpc.read(call!(reservations, list_reservations, v1::ListReservationsRequest::default())).await?;
        Ok(reply.reservations.iter().map(Self::new).collect())
    }

    async fn set(cx: &Context, name: String, change: NewReservation, create: bool) -> Result<(), Problem> {
        let [start_ms, end_ms] = [change.start, change.end].map(unix_ms);
        let duration_ms = change.duration_ms;
        if end_ms.is_some() && end_ms != start_ms.map(|ms| ms.saturating_add_unsigned(duration_ms)) {
            return Err(Problem::invalid_field("end", "must equal start plus duration_ms".to_owned()));
        }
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
            start_unix_ms: start_ms.unwrap_or(0),
            duration_ms,
            requeue: change.requeue,
            reason: change.reason.null_as_empty().unwrap_or_default(),
        };
        if !create {
            let all =
                cx.rpc.read(call!(reservations, list_reservations, v1::ListReservationsRequest::default())).await?;
            if all.reservations.iter().any(|existing| is_described_by(existing, &request)) {
                return Ok(());
            }
        }
        cx.rpc.change(call!(reservations, create_reservation, request)).await.map(drop).map_err(with_body_keys)
    }
}

/// Omitted fields are unchanged. Any of nodes, gpu_type, labels and count replaces the whole selection of nodes.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ReservationUpdate {
    /// Only before the reservation has begun.
    #[schemars(extend("format" = "date-time"))]
    start: Option<String>,
    /// Counts from the start.
    #[schemars(range(min = 1, max = MAX_RESERVATION_MS))]
    duration_ms: Option<u64>,
    /// Alternative to duration_ms: added to the present duration, or subtracted if negative. Concurrent changes all count.
    duration_change_ms: Option<i64>,
    /// No job may use the nodes.
    maintenance: Option<bool>,
    /// Together with users, who may use the reservation; "*" admits all.
    tenants: Option<Vec<String>>,
    users: Option<Vec<String>>,
    nodes: Vec<String>,
    gpu_type: String,
    labels: HashMap<String, String>,
    /// 0 selects all matching nodes. Those that the reservation has come first.
    count: Option<u32>,
    /// Requeue jobs still running on the nodes when the reservation starts.
    requeue: Option<bool>,
    reason: Nullable<String>,
}

pub(super) async fn update(
    cx: Context,
    Params(NamePath { name }): Params<NamePath>,
    JsonBody(change, raw): JsonBody<ReservationUpdate>,
) -> Result<Json<view::Reservation>, Problem> {
    let (names, gpu_type, labels) = (change.nodes, change.gpu_type, change.labels);
    let nodes = v1::ReservationNodes { names, gpu_type, labels, count: change.count.unwrap_or(0) };
    let selects_nodes = change.count.is_some() || nodes != v1::ReservationNodes::default();
    let request = v1::SetReservationRequest {
        request_id: cx.request_id()?,
        name: name.clone(),
        maintenance: change.maintenance,
        tenants: change.tenants.map(|names| v1::Names { names }),
        users: change.users.map(|names| v1::Names { names }),
        nodes: selects_nodes.then_some(nodes),
        start_unix_ms: unix_ms(change.start),
        duration_ms: change.duration_ms,
        duration_change_ms: change.duration_change_ms.unwrap_or(0),
        requeue: change.requeue,
        reason: change.reason.null_as_empty(),
    };
    cx.rpc.require_level_of(&request).await?;
    let done = cx.rpc.change(call!(reservations, set_reservation, request)).await;
    done.map_err(|problem| with_body_keys(problem).with_fields_of(&raw.json))?;
    fetch(&cx.rpc, &name).await.map(Json)
}

fn unix_ms(time: Option<String>) -> Option<i64> {
    time?.parse().ok().map(jiff::Timestamp::as_millisecond)
}

/// Replaces the state machine's names of fields in a refusal.
fn with_body_keys(problem: Problem) -> Problem {
    let detail =
        problem.detail.replace("start_wall_ms is", "start (in ms) is").replace("machines names", "nodes names");
    Problem { detail, ..problem }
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
